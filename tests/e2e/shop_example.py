"""Runs the example of examples/shop/README.md: its image, a server outside, Traefik and the two shops."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from e2e.cluster.client import prepare
from tests.docs.doc_blocks import ROOT
from tests.e2e import external_server, images
from tests.e2e.doc_commands import follow

PAGE = "examples/shop/README.md"
FIRST = [f"10.80.0.{number}" for number in range(4, 8)]
"""The shops get one of these addresses. On the cluster network, another host has them."""
UNCHECKED = b"\1\0\0\0"
"""Flags of a compiled module that is used without a look at its source (PEP 552)."""
LIBRARIES = """
import json, sys, kubernetes.config
from kubernetes.client import CoreV1Api
loaded = (module for name, module in list(sys.modules.items()) if "." not in name)
paths = (getattr(each, "__path__", [getattr(each, "__file__", None) or ""]) for each in loaded)
print(json.dumps(list({path for each in paths for path in each if "-packages/" in path})))
"""


def image(folder):
    """What examples/shop/Dockerfile makes, from the tools and this Python's packages."""
    site = folder / "shop/usr/lib/python3/dist-packages"
    site.mkdir(parents=True)
    for path in map(Path, json.loads(subprocess.check_output([sys.executable, "-c", LIBRARIES]))):
        if path.is_dir():
            shutil.copytree(path, site / path.name, ignore=shutil.ignore_patterns("aio"))
        else:
            shutil.copy(path, site)
    for compiled in site.rglob("*.pyc"):  # a layer has no times, and compiling would take each Pod long
        with compiled.open("r+b") as file:
            file.seek(4)
            file.write(UNCHECKED)
    shutil.copy(ROOT / "examples/shop/shop.py", folder / "shop")
    (tools,) = (each for each in prepare()[1] if each.name == "tools.tar")
    return images.pack("docker.io/library/shop:1", folder / "shop", *images.layers(tools, folder))


@contextmanager
def outside(juneau, folder):
    """The server that the shops download from."""
    (folder / "index.html").write_text("another host\n")
    (folder / "file").write_bytes(bytes(1_000_000))
    with external_server.server(juneau, folder, *FIRST) as server:
        yield server


@contextmanager
def traefik(juneau):
    """The address and port of Traefik."""
    node = juneau.nodes[0]
    with Path(subprocess.check_output([ROOT / "scripts/traefik"], text=True).strip()).open("rb") as program:
        node.run("sh", "-c", "cat >/opt/traefik && chmod +x /opt/traefik", stdin=program)
    text = Path(__file__).with_name("traefik.yaml").read_text().replace("NODE", node.name)
    juneau.kubectl("delete", "namespace", "traefik", "--ignore-not-found")  # it may still be terminating
    juneau.kubectl("apply", "-f", "-", text=text)
    juneau.kubectl("wait", "--for=condition=Ready", "-n=traefik", "pod/traefik")
    port = juneau.kubectl("get", "-n=traefik", "service/traefik", "-o=jsonpath={.spec.ports[0].nodePort}")
    try:
        yield f"{node.address}:{port}"
    finally:
        juneau.kubectl("delete", "--wait=false", "-f", "-", text=text)
        node.run("rm", "/opt/traefik")


@contextmanager
def running(juneau, ingress):
    """Follow the page up to its requests, and remove the shops afterwards. The nodes need `image`."""
    given = {
        "NODE": juneau.nodes[1].address,
        "INGRESS": ingress,
        "URL": f"http://{external_server.ADDRESS}/file",
    }
    with pytest.MonkeyPatch.context() as environment:
        for name, value in given.items():
            environment.setenv(name, str(value))
        try:
            assert "Warning" not in follow(juneau, "operator", PAGE) + follow(juneau, "tenants", PAGE)
            yield juneau
        finally:
            follow(juneau, "remove", PAGE)


def check_requests(shops):
    """Send the requests of the page, and compare the responses."""
    address = shops.kubectl("get", "-n=north", "pods", "-o=jsonpath={.items[0].status.podIP}")
    assert address in FIRST
    printed = re.sub(r"shop-\S+", "shop", follow(shops, "calls", PAGE))
    assert [line for line in printed.splitlines() if line.startswith(("north", "south", "I am"))] == [
        line
        for tenant in ("north", "south")
        for line in (f"{tenant}/shop {address}", f"{tenant} downloaded 1000000 bytes", f"I am {tenant}")
    ]
