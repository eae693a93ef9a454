"""docs/a-real-application.md, and what else holds for its two tenants. The tests build on each other."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import external_server
import images
import pytest
from doc_blocks import ROOT
from doc_commands import follow
from objects import ours, service
from waiting import wait_until

from e2e.cluster.client import prepare

pytestmark = pytest.mark.cluster

PAGE = "docs/a-real-application.md"
FIRST = [f"10.80.0.{number}" for number in range(4, 8)]
"""The shops get one of these addresses. On the cluster network, another host has them."""
BALANCER = "192.0.2.80"
UNCHECKED = b"\1\0\0\0"
"""Flags of a compiled module that is used without a look at its source (PEP 552)."""
LIBRARIES = """
import json, sys, kubernetes.config
from kubernetes.client import CoreV1Api
loaded = (module for name, module in list(sys.modules.items()) if "." not in name)
paths = (getattr(each, "__path__", [getattr(each, "__file__", None) or ""]) for each in loaded)
print(json.dumps(list({path for each in paths for path in each if "-packages/" in path})))
"""


def shop_image(folder):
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


@pytest.fixture(scope="module")
def far(juneau, tmp_path_factory):
    folder = tmp_path_factory.mktemp("outside")
    (folder / "index.html").write_text("another host\n")
    (folder / "file").write_bytes(bytes(1_000_000))
    with external_server.server(juneau, folder, *FIRST) as server:
        yield server


@pytest.fixture(scope="module")
def ingress(juneau):
    """The address and port of Traefik."""
    node = juneau.nodes[0]
    with Path(subprocess.check_output([ROOT / "scripts/traefik"], text=True).strip()).open("rb") as program:
        node.run("sh", "-c", "cat >/opt/traefik && chmod +x /opt/traefik", stdin=program)
    text = Path(__file__).with_name("traefik.yaml").read_text().replace("NODE", node.name)
    juneau.kubectl("apply", "-f", "-", text=text)
    juneau.kubectl("wait", "--for=condition=Ready", "-n=traefik", "pod/traefik")
    port = juneau.kubectl("get", "-n=traefik", "service/traefik", "-o=jsonpath={.spec.ports[0].nodePort}")
    yield f"{node.address}:{port}"
    juneau.kubectl("delete", "--wait=false", "-f", "-", text=text)
    node.run("rm", "/opt/traefik")


@pytest.fixture(scope="module")
def shops(juneau, far, ingress, tmp_path_factory):
    juneau.load(shop_image(tmp_path_factory.mktemp("shop")))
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


def get(host, url, *options):
    return host.run("curl", "-sS", "--max-time", "3", *options, url, check=False).stdout.strip()


def in_shop(cluster, *command):
    return cluster.kubectl("exec", "-n=north", "deployment/shop", "--", *command, check=False).strip()


def node_port(cluster, name="shop"):
    return cluster.kubectl("get", "-n=north", f"service/{name}", "-o=jsonpath={.spec.ports[0].nodePort}")


def test_the_walk_through(shops):
    address = shops.kubectl("get", "-n=north", "pods", "-o=jsonpath={.items[0].status.podIP}")
    assert address in FIRST
    printed = re.sub(r"shop-\S+", "shop", follow(shops, "calls", PAGE))
    assert [line for line in printed.splitlines() if line.startswith(("north", "south", "I am"))] == [
        line
        for tenant in ("north", "south")
        for line in (f"{tenant}/shop {address}", f"{tenant} downloaded 1000000 bytes", f"I am {tenant}")
    ]


def test_the_api_server_answers_by_name_and_nothing_else_of_the_cluster_does(shops):
    authority = "--cacert", "/var/run/secrets/kubernetes.io/serviceaccount/ca.crt"
    assert "gitVersion" in in_shop(shops, "curl", "-sS", *authority, "https://kubernetes.default.svc/version")
    path = "-o=jsonpath={.endpoints[0].addresses[0]}:{.ports[0].port}"
    behind = shops.kubectl("get", "endpointslice/kubernetes", path)
    for address in ("10.96.0.10:53", "10.96.0.1:80", behind, f"{shops.nodes[0].address}:10250"):
        assert in_shop(shops, "nc", "-z", "-w1", *address.split(":")).endswith("exit code 1"), address


def test_every_node_answers_a_client_outside_and_itself(shops, far):
    for node in shops.nodes:
        url = f"http://{node.address}:{node_port(shops)}/"
        wait_until(lambda: get(far, url) == get(node, url) == "I am north")  # noqa: B023


def test_an_ingress_that_names_the_vpc_service_is_warned_that_it_reaches_another_host(shops, ingress):
    shops.apply(service("direct", "north", selector={"app": "shop"}, ports=[{"port": 80}]))
    create = "create", "-n=north", "ingress", "direct", "--rule=direct.example/*=direct:80"
    warning = "a host with a Pod's address (name direct-juneau"  # the API server waits only 1 s for it
    wait_until(lambda: warning in shops.kubectl(*create, "--dry-run=server"))
    shops.kubectl(*create)
    url = f"http://{ingress}/"
    wait_until(lambda: get(shops.nodes[0], url, "-H", "Host: direct.example") == "another host")
    assert get(shops.nodes[0], url, "-H", "Host: north.example", "--max-time", "60") == "I am north"


def test_a_load_balancer_answers_the_clients_of_its_ranges(shops, far):
    ranges = [f"{external_server.ADDRESS}/32"]
    spec = {"type": "LoadBalancer", "selector": {"app": "shop"}, "loadBalancerSourceRanges": ranges}
    shops.apply(service("balanced", "north", **spec))
    status = json.dumps({"status": {"loadBalancer": {"ingress": [{"ip": BALANCER}]}}})
    shops.kubectl(
        "patch", "-n=north", "service/balanced", "--subresource=status", "--type=merge", "-p", status
    )
    shops.router.run("ip", "route", "add", BALANCER, "via", str(shops.nodes[0].address))
    try:
        wait_until(lambda: get(far, f"http://{BALANCER}/") == "I am north")
        assert "timed out" in get(far, f"http://{BALANCER}/", "--interface", FIRST[0]).lower()
    finally:
        shops.router.run("ip", "route", "delete", BALANCER)


def test_the_owner_of_the_vpc_disables_ingress_again(shops, far):
    url = f"http://{shops.nodes[0].address}:{node_port(shops)}/"
    shops.apply(ours("Vpc", "north", service={"provider": {"natSourceSubnet": "north-nodes"}}))
    wait_until(lambda: "curl: (7)" in get(far, url))
    wait_until(lambda: in_shop(shops, "nc", "-z", "-w1", "10.96.0.1", "443").endswith("exit code 1"))
    change = "patch", "-n=north", "service/direct", "--dry-run=server", "-p", '{"spec": {"type": "NodePort"}}'
    wait_until(lambda: "Warning: Service north/direct: Vpc north does not allow" in shops.kubectl(*change))
