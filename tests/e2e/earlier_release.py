"""The latest release, from which the tests of an upgrade start: its source, its image and its replacement."""

from __future__ import annotations

import json
import os
import platform
import re
import subprocess
import sys
import tomllib
from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest

from e2e.cluster.client import Client
from tests.docs.doc_blocks import ROOT
from tests.e2e import images, node_state
from tests.e2e.deleted_pods import wait_for_deleted_pods
from tests.e2e.doc_commands import follow
from tests.e2e.objects import ours
from tests.timing.waiting import wait_until_gone

EARLIER: Final = "b10f6cf2084695c9fdd318bb5e2f45096a5ef555"
_BUILD: Final = "import sys, pathlib, juneau.packetplane.bpf.loader as l; l.build(pathlib.Path(sys.argv[1]))"


def check_out(source: Path) -> str:
    """Write the files of the latest release into the new folder `source`, and return their commit."""
    source.mkdir()
    archive = subprocess.run(["git", "archive", EARLIER], cwd=ROOT, stdout=subprocess.PIPE, check=False)
    assert archive.returncode == 0, "this clone lacks an earlier commit (try: git fetch --unshallow)"
    subprocess.run(["tar", "-x"], input=archive.stdout, cwd=source, check=True)
    _declare_services(source)
    return EARLIER


def _declare_services(source: Path) -> None:
    """Write the metadata of an editable install. Without it, a daemon that runs from `source` finds the entry
    points of today's built-in services, whose modules it may lack.
    """
    project = tomllib.loads((source / "pyproject.toml").read_text())["project"]
    points = "".join(f"{name} = {to}\n" for name, to in project["entry-points"]["juneau.services"].items())
    (info := source / "juneau.egg-info").mkdir()
    (info / "PKG-INFO").write_text(f"Name: {project['name']}\n")
    (info / "entry_points.txt").write_text(f"[juneau.services]\n{points}")


@pytest.fixture
def install_earlier(cluster, earlier_image, untouched, tmp_path):
    """Yield a function that installs the earlier release with some values. Afterwards, remove juneau, and the
    tenants ada and bob.
    """
    source = tmp_path / "source"
    check_out(source)
    images.tag_tools(cluster, images.PYTHON)
    subprocess.run([ROOT / "scripts" / "helm", "version"], check=True)  # the cluster cannot download it
    yield partial(follow, cluster, "install", folder=source, image={"repository": "juneau", "tag": "earlier"})
    for name in ("ada", "bob"):
        cluster.kubectl("delete", "pods", "--all", f"-n={name}", "--now")
    cluster.kubectl("delete", "namespaces", "--ignore-not-found", "ada", "bob", "juneau-tenants")
    follow(cluster, "remove")
    follow(cluster, "purge")
    for node in cluster.nodes:  # 0.13.0 cannot remove this; see "What a removal leaves" in the manual
        node.run("sh", "-c", "cd /run; rm -rf juneau/workers; test ! -e juneau || rmdir juneau")
    wait_until_gone(lambda: node_state.read(cluster) ^ untouched)


def wait_for_one_release(cluster: Client) -> None:
    wait_for_rollouts(cluster)
    wait_for_deleted_pods(cluster, "-n=juneau-system")


def wait_for_new_controllers(cluster: Client) -> None:
    """They have seen all old objects once they have judged a new one. This one takes nothing from a pool."""
    cluster.apply(ours("DNSRecord", "later", zone="none", name="a", sources=[{"ip": "192.0.2.1"}]))
    cluster.kubectl("wait", "--for=condition=Ready=False", "dnsrecord/later")


def list_objects(cluster: Client, *what: str) -> list[dict[str, Any]]:
    scope = () if any(each.startswith("-n") for each in what) else ("--all-namespaces",)
    printed = cluster.kubectl("get", *what, *scope, "--output=json")
    return json.loads(printed[printed.index("{") :])["items"]  # warnings come first


def wait_for_rollouts(cluster: Client) -> None:
    cluster.kubectl("rollout", "status", "-n=juneau-system", "daemonset,deployment")


def top_layer(source: Path, layer: Path) -> Path:
    """Install juneau as scripts/image does, but without the minutes for compiling the stack."""
    run = partial(subprocess.run, cwd=source, env=os.environ | {"PYTHONPATH": str(source)}, check=True)
    site = layer / "usr/local/lib/python{}.{}/dist-packages".format(*sys.version_info)
    options = ("-q", "--no-deps", "--no-build-isolation", "--no-compile", f"--target={site}")
    run([sys.executable, "-m", "pip", "install", *options, "-c", "constraints.txt", ".", *_dropped(source)])
    run([sys.executable, "-m", "compileall", "-q", "--invalidation-mode=unchecked-hash", site])
    run([sys.executable, "-c", _BUILD, site / f"juneau/packetplane/bpf/compiled/{platform.machine()}.bpf"])
    run(["make", "-s", "-C", "cni"])
    for program, folder in (("cni/juneau-cni", "usr/lib/juneau"), ("deploy/image/juneau", "usr/local/bin")):
        run(["install", "-D", "-t", layer / folder, program])
    run(["install", "-m644", "deploy/image/services.pth", site])
    return layer


def _dropped(source: Path) -> set[str]:
    """Return the packages that the earlier release needs, and that today's layer of dependencies lacks."""

    def needed(root: Path) -> set[str]:
        project = tomllib.loads((root / "pyproject.toml").read_text())["project"]
        extras = (
            each for name in ("control", "cluster", "node") for each in project["optional-dependencies"][name]
        )
        return {re.split(r"[^\w.-]", each)[0] for each in (*project["dependencies"], *extras)}

    return needed(source) - needed(ROOT)
