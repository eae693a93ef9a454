"""An upgrade from the latest release and back, with kustomize. It runs first, because of its name.

With JUNEAU_KEEP_STORED=FOLDER, it also writes there what the release has stored (CONTRIBUTING.md).
"""

from __future__ import annotations

import json
import os
import platform
import re
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterator
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from typing import Any, Final

import images
import node_state
import pytest
import traffic
from doc_blocks import ROOT
from doc_commands import follow
from objects import ours, pod, service
from stored_data import by_name, lost
from waiting import wait_until, wait_until_gone

from e2e.cluster.client import Client
from juneau.control.api import generated_names

pytestmark = pytest.mark.cluster

EARLIER: Final = "28287f016bc72da72f258ec8e840fc095d5c9e10"
_LOADABLE: Final = "f34993d56a3f97fb197365e9446ff61de8144f2b"
"""0.5.0 with a simpler BPF program. It stands in on a kernel whose verifier rejects that of 0.5.0."""
_PLATFORM: Final = "10.90.0.0/24"
_TO_PLATFORM: Final = "10.80.255.9"
_RECORDS: Final = "/var/lib/juneau/cni"
_BUILD: Final = "import sys, pathlib, juneau.packetplane.bpf.loader as l; l.build(pathlib.Path(sys.argv[1]))"


@pytest.fixture
def earlier(
    cluster: Client, image: Path, untouched: set[str], say: Callable[[str], None], tmp_path: Path
) -> Iterator[Client]:
    """Install the earlier version. Afterwards, remove juneau without Helm."""
    source = tmp_path / "source"
    say(f"the earlier release is {check_out_earlier(source)}")
    below = images.layers(image, tmp_path)[:-1]
    cluster.load(images.pack("juneau:earlier", _top_layer(source, tmp_path / "layer"), *below))
    abi = source / "juneau/packetplane/bpf/abi.py"  # so this version must copy the flows of the downloads
    abi.write_text(
        abi.read_text().replace("_ENDPOINT_FLOW.size, ENDPOINT_FLOWS", "_ENDPOINT_FLOW.size, 100_000")
    )
    cluster.load(images.pack("juneau:resized", _top_layer(source, tmp_path / "resized"), *below))
    _install(cluster, source, "resized")
    cluster.kubectl("wait", "--for=create", "subnet/default")
    yield cluster
    cluster.kubectl("delete", "namespace", traffic.NAMESPACE, "--wait=false", "--ignore-not-found")
    follow(cluster, "kustomize remove")
    follow(cluster, "purge")
    wait_until_gone(lambda: node_state.read(cluster) ^ untouched)


@pytest.mark.measures
@pytest.mark.timeout(1500)  # it also starts the cluster, builds the earlier image, and purges juneau
def test_an_upgrade_interrupts_no_traffic_and_keeps_what_was_stored(
    earlier: Client, say: Callable[[str], None], tmp_path: Path
) -> None:
    traffic.create(earlier)
    manifests = str(Path(__file__).with_name("every_kind.yaml"))
    earlier.kubectl("apply", "--server-side", "-f", manifests)
    earlier.kubectl("wait", "--for=condition=Ready", "-f", manifests)
    for what in (
        ("--for=create", *_nat_attachments(earlier)),
        ("--for=condition=Ready", *_nat_attachments(earlier)),
    ):
        earlier.kubectl("wait", *what)
    wait_until(lambda: traffic.call_back(earlier) == "red")
    traffic.isolate(earlier)
    wait_until(lambda: "timed out" in traffic.call_back(earlier))
    objects, records = _objects(earlier, "juneau"), _records(earlier)
    assert len({item["kind"] for item in objects}) == 17
    assert all(records.values())
    if folder := os.environ.get("JUNEAU_KEEP_STORED"):
        _keep(earlier, Path(folder))
    with traffic.undisturbed(earlier, say, new_pods=True):
        follow(earlier, "kustomize install")
        _wait_for_rollouts(earlier)
        traffic.wait_for_daemons(earlier)
    assert "timed out" in traffic.call_back(earlier)
    logs = earlier.kubectl("logs", "-n=juneau-system", "-l=app=juneau-node", "--tail=-1").splitlines()
    assert sum("converted" in line and "endpoint_flow_map" in line for line in logs) == len(earlier.nodes)
    _wait_for_new_controllers(earlier)
    assert not list(lost(by_name(objects), by_name(_objects(earlier, "juneau"))))
    assert _records(earlier) == records
    earlier.apply(ours("NATGateway", "shop", vpc="shop"))  # it gets an id from a pool of the earlier release
    earlier.kubectl("wait", "--for=condition=Ready", "natgateway/shop")
    for node in earlier.nodes:  # the route and the SNAT rule of NATGateways
        assert "juneau0" in node.run("ip", "route", "show", "169.254.77.4").stdout
        assert "169.254.77.4" in node.run("nft", "list", "chain", "ip", "juneau", "gateway_source").stdout
    record = _use_caller_addresses(earlier)
    records = _records(earlier)
    with traffic.undisturbed(earlier, say, new_pods=True):  # the rollback
        _install(earlier, tmp_path / "source", "earlier")
        traffic.wait_for_daemons(earlier)
    assert _records(earlier) == records
    assert _source_at_platform(earlier) in IPv4Network(_PLATFORM)  # SNATed, and in no tenant's range
    assert _caller_record(earlier) == record
    lease = f"caller-range--{record.partition('=')[2].partition('/')[0]}"
    assert earlier.kubectl("get", "allocationlease", lease, "-o=name").strip().endswith(lease)


def _use_caller_addresses(cluster: Client) -> str:
    """Let Vpc red, which the earlier release stored, call a backend on the other node. Return its record."""
    provider = {"natSourceSubnet": "platform", "callerAddresses": True}
    cluster.apply(
        ours("Vpc", "platform", service={"provider": provider}),
        ours("Subnet", "platform", vpc="platform", cidr=_PLATFORM),
    )
    cluster.kubectl("wait", "--for=condition=Ready", "subnet/platform")
    backend = service("platform", traffic.NAMESPACE, vpc="platform")
    backend["metadata"]["annotations"]["juneau.loutres.me/caller-addresses"] = "true"
    target = {"namespace": traffic.NAMESPACE, "name": "platform"}
    cluster.apply(
        backend,
        pod("platform", cluster.nodes[1].name, traffic.NAMESPACE, subnet="platform"),
        ours("VpcEndpoint", "platform", vpc="red", service=target, address=_TO_PLATFORM),
    )
    cluster.kubectl("wait", "--for=condition=Ready", "vpcendpoint/platform")
    record = wait_until(lambda: _caller_record(cluster))
    assert _source_at_platform(cluster) in IPv4Network(record.removeprefix("red="))
    return record


def _caller_record(cluster: Client) -> str:
    return cluster.kubectl(
        "get", "vpc/red", r"-o=jsonpath={.metadata.annotations.juneau\.loutres\.me/allocated}"
    )


def _source_at_platform(cluster: Client) -> IPv4Address:
    curl = f"until curl -s --max-time 2 {_TO_PLATFORM}/clientip; do sleep 0.2; done"
    seen = cluster.kubectl("exec", f"-n={traffic.NAMESPACE}", "red", "--", "timeout", "180", "sh", "-c", curl)
    return IPv4Address(seen.partition(":")[0])


def check_out_earlier(source: Path) -> str:
    """Write the files of the earlier release into the new folder `source`, and return their commit."""
    source.mkdir()
    _extract(EARLIER, source)
    build = [sys.executable, "-c", _BUILD, source.with_name("programs.bpf")]
    built = subprocess.run(build, cwd=source, capture_output=True, text=True, check=False)
    if "Argument list too long" not in built.stderr:  # E2BIG: the verifier has reached its limit
        return EARLIER
    _extract(_LOADABLE, source)
    return _LOADABLE


def _extract(commit: str, folder: Path) -> None:
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, stdout=subprocess.PIPE, check=False)
    assert archive.returncode == 0, "this clone lacks an earlier commit (try: git fetch --unshallow)"
    subprocess.run(["tar", "-x"], input=archive.stdout, cwd=folder, check=True)


def _install(cluster: Client, source: Path, tag: str) -> None:
    overlay = source / tag
    overlay.mkdir(exist_ok=True)
    kustomization = {"resources": ["../deploy"], "images": [{"name": "juneau", "newTag": tag}]}
    (overlay / "kustomization.yaml").write_text(json.dumps(kustomization))
    cluster.kubectl("apply", "--server-side", "-k", str(overlay))
    _wait_for_rollouts(cluster)


def _nat_attachments(cluster: Client) -> list[str]:
    return [
        f"servicenatattachment/{generated_names.nat_attachment(node.name, 'shop')}" for node in cluster.nodes
    ]


def _wait_for_new_controllers(cluster: Client) -> None:
    """They have seen all old objects once they have judged a new one. This one takes nothing from a pool."""
    cluster.apply(ours("DNSRecord", "later", zone="none", name="a", sources=[{"ip": "192.0.2.1"}]))
    cluster.kubectl("wait", "--for=condition=Ready=False", "dnsrecord/later")


def _objects(cluster: Client, *what: str) -> list[dict[str, Any]]:
    scope = () if any(each.startswith("-n") for each in what) else ("--all-namespaces",)
    printed = cluster.kubectl("get", *what, *scope, "--output=json")
    return json.loads(printed[printed.index("{") :])["items"]  # warnings come first


def _records(cluster: Client) -> dict[str, dict[str, str]]:
    """Return the CNI records of each node, by the names of their files."""
    return {
        node.name: {
            name: node.run("cat", f"{_RECORDS}/{name}").stdout
            for name in node.run("ls", _RECORDS).stdout.split()
        }
        for node in cluster.nodes
    }


def _keep(cluster: Client, folder: Path) -> None:
    """Write juneau's objects, those of Kubernetes that they depend on, and the first node's records."""
    items = [
        *_objects(cluster, "juneau"),
        *_objects(cluster, "nodes"),
        *_objects(cluster, "namespaces"),
        *_objects(cluster, "pods,services,endpointslices,networkpolicies", f"-n={traffic.NAMESPACE}"),
    ]
    for item in items:
        if item["kind"] == "Node":  # the rest describes the machine that ran the test
            item["status"] = {"addresses": item["status"]["addresses"]}
    node = cluster.nodes[0].name
    (folder / "cni" / node).mkdir(parents=True)
    (folder / "objects.jsonl").write_text("".join(f"{json.dumps(item)}\n" for item in items))
    for name, text in _records(cluster)[node].items():
        (folder / "cni" / node / name).write_text(text)


def _wait_for_rollouts(cluster: Client) -> None:
    cluster.kubectl("rollout", "status", "-n=juneau-system", "daemonset,deployment")


def _top_layer(source: Path, layer: Path) -> Path:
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
