"""An upgrade from the latest release and back, with kustomize.

With JUNEAU_KEEP_STORED=FOLDER, it also writes there what the release has stored (tests/README.md).
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from typing import Any, Final

import pytest

from e2e.cluster.client import Client
from juneau.control.api import generated_names
from juneau.control.api.cluster_settings import INIT_IMAGE
from tests.docs.doc_blocks import ROOT
from tests.e2e import images, node_state, traffic
from tests.e2e.doc_commands import follow
from tests.e2e.earlier_release import (
    check_out,
    list_objects,
    top_layer,
    wait_for_new_controllers,
    wait_for_rollouts,
)
from tests.e2e.objects import ours, pod, service
from tests.e2e.phases import Phase
from tests.manifests.stored_data import by_name, lost, without_rollback_guards
from tests.timing.waiting import wait_until, wait_until_gone

pytestmark = pytest.mark.cluster
PHASE = Phase.EARLIER_RELEASE

_PLATFORM: Final = "10.90.0.0/24"
_TO_PLATFORM: Final = "10.80.255.9"
_ROUTED_POD: Final = "100.80.1.20"
_TRAFFIC: Final = {"matchLabels": {"kubernetes.io/metadata.name": traffic.NAMESPACE}}
_PRIVATE_CIDR: Final = "192.0.2.0/24"
"""The NATGateway of every_kind.yaml opens it."""
_RECORDS: Final = "/var/lib/juneau/cni"


@pytest.fixture
def earlier(
    cluster: Client, image: Path, earlier_image: Path, untouched: set[str], tmp_path: Path
) -> Iterator[Client]:
    """Install the earlier version. Afterwards, remove juneau without Helm."""
    source = tmp_path / "source"
    check_out(source)
    below = images.layers(image, tmp_path)[:-1]
    abi = source / "juneau/packetplane/bpf/abi.py"  # so this version must copy the flows of the downloads
    abi.write_text(
        abi.read_text().replace("_ENDPOINT_FLOW.size, ENDPOINT_FLOWS", "_ENDPOINT_FLOW.size, 100_000")
    )
    cluster.load(images.pack("juneau:resized", top_layer(source, tmp_path / "resized"), *below))
    images.tag_tools(cluster, f"docker.io/library/{INIT_IMAGE}")
    _install(cluster, source, "resized")
    cluster.kubectl("wait", "--for=create", "subnet/default")
    cluster.kubectl("api-resources")  # kubectl may have cached the kinds of a later release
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
    traffic.create(earlier, allowedNamespaces=_TRAFFIC)  # its Pods name their Subnets in annotations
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
    record = _use_caller_addresses(earlier)
    caller_address = _source_at_platform(earlier)
    _use_routed_subnet(earlier)
    ready_since = _ready_since(earlier)
    assert _routing_tables(earlier) == {6976877, 6976878}
    objects, records = list_objects(earlier, "juneau"), _records(earlier)
    assert len({item["kind"] for item in objects}) == 17
    assert all(records.values())

    if folder := os.environ.get("JUNEAU_KEEP_STORED"):
        _keep(earlier, Path(folder))

    with _all_programs_replaced(earlier), traffic.undisturbed(earlier, say, new_pods=True):
        _write_overlay(tmp_path / "overlay/deploy", ROOT / "deploy")
        follow(earlier, "kustomize install", folder=tmp_path / "overlay")
        wait_for_rollouts(earlier)
        traffic.wait_for_daemons(earlier)
    assert _ready_since(earlier) == ready_since
    assert _routing_tables(earlier) == {6976877, 6976878}
    assert _nodes_reach_routed_pod(earlier)
    assert "timed out" in traffic.call_back(earlier)
    logs = earlier.kubectl("logs", "-n=juneau-system", "-l=app=juneau-node", "--tail=-1").splitlines()
    assert sum("converted" in line and "endpoint_flow_map" in line for line in logs) == len(earlier.nodes)

    wait_for_new_controllers(earlier)
    assert not list(lost(by_name(without_rollback_guards(objects)), by_name(list_objects(earlier, "juneau"))))
    assert _records(earlier) == records
    assert _source_at_platform(earlier) == caller_address
    earlier.apply(ours("NATGateway", "shop", vpc="shop"))  # it gets an id from a pool of the earlier release
    earlier.kubectl("wait", "--for=condition=Ready", "natgateway/shop")
    for node in earlier.nodes:  # the route and the SNAT rule of NATGateways
        assert "juneau0" in node.run("ip", "route", "show", "169.254.77.4").stdout
        assert "169.254.77.4" in node.run("nft", "list", "chain", "ip", "juneau", "gateway_source").stdout

    with _all_programs_replaced(earlier), traffic.undisturbed(earlier, say, new_pods=True):  # the rollback
        _install(earlier, tmp_path / "source", "earlier")
        traffic.wait_for_daemons(earlier)
    assert _ready_since(earlier) == ready_since
    assert _routing_tables(earlier) == {6976877, 6976878}
    assert _nodes_reach_routed_pod(earlier)
    assert _records(earlier) == records
    assert _source_at_platform(earlier) == caller_address
    assert _caller_record(earlier) == record
    lease = f"caller-range--{record.partition('=')[2].partition('/')[0]}"
    assert earlier.kubectl("get", "allocationlease", lease, "-o=name").strip().endswith(lease)


@contextmanager
def _all_programs_replaced(cluster: Client) -> Iterator[None]:
    """Check that no BPF program that was attached before this block is attached after it."""
    before = _attached_programs(cluster)
    yield
    after = _attached_programs(cluster)
    assert before.isdisjoint(after)
    assert len(before) == len(after) == 3 * len(cluster.nodes)  # for Pods, the overlay and workers


def _attached_programs(cluster: Client) -> set[int]:
    script = Path(__file__).with_name("attached_programs.py").read_text()
    ids: set[int] = set()
    for daemon in cluster.kubectl("get", "pods", "-n=juneau-system", "-l=app=juneau-node", "-o=name").split():
        printed = cluster.kubectl("exec", "-q", "-n=juneau-system", daemon, "--", "python3", "-c", script)
        ids.update(map(int, printed.split()))
    return ids


def _use_caller_addresses(cluster: Client) -> str:
    """Let Vpc red call a backend on the other node. Return the record of its caller range."""
    provider = {"natSourceSubnet": "platform", "callerAddresses": True}
    cluster.apply(
        ours("Vpc", "platform", service={"provider": provider}, allowedNamespaces=_TRAFFIC),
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


def _use_routed_subnet(cluster: Client) -> None:
    """Open a Pod of Vpc platform to the cluster network, at its own address and at a ClusterIP."""
    ranges = {"routedCIDRs": ["100.80.0.0/16"], "endpointPool": {"cidrs": ["10.79.0.0/24"]}}
    cluster.kubectl("patch", "vpc/default", "--type=merge", f"-p={json.dumps({'spec': ranges})}")
    cluster.apply(ours("Subnet", "routed", vpc="platform", cidr="100.80.1.0/24", clusterPorts=[8080]))
    cluster.kubectl("wait", "--for=condition=Routed", "subnet/routed")

    server = pod("routed", cluster.nodes[1].name, traffic.NAMESPACE, subnet="routed", address=_ROUTED_POD)
    server["metadata"]["labels"] = {"app": "routed"}
    # It requests no CPU time, so its probes could time out while juneau's Pods start.
    del server["spec"]["containers"][0]["readinessProbe"]
    target = {"namespace": traffic.NAMESPACE, "name": "routed"}
    cluster.apply(
        server,
        service("routed", traffic.NAMESPACE, vpc="platform", selector={"app": "routed"}),
        ours("VpcEndpoint", "routed", vpc="default", service=target, serveClusterIP=True),
    )
    cluster.kubectl("wait", "--for=condition=Ready", "vpcendpoint/routed")
    wait_until(lambda: _nodes_reach_routed_pod(cluster))


def _nodes_reach_routed_pod(cluster: Client) -> bool:
    cluster_ip = cluster.kubectl(
        "get", "service/routed", f"-n={traffic.NAMESPACE}", "-o=jsonpath={.spec.clusterIP}"
    )
    curl = "curl", "-s", "--noproxy", "*", "--max-time", "30"
    return all(
        node.run(*curl, f"http://{target}/hostname", check=False).stdout == "routed"
        for node in cluster.nodes
        for target in (f"{_ROUTED_POD}:8080", cluster_ip)
    )


def _routing_tables(cluster: Client) -> set[int]:
    """Return the numbered tables that have a rule or a route on any node."""
    return set(map(int, re.findall(r"(?:lookup|table) (\d+)", "\n".join(node_state.read(cluster)))))


def _ready_since(cluster: Client) -> list[str]:
    """Return since when a Pod on each node has been ready. The kubelet probes them every second."""
    since = '-o=jsonpath={.items[*].status.conditions[?(@.type=="Ready")].lastTransitionTime}'
    times = cluster.kubectl("get", "pod/red", "pod/red-server", f"-n={traffic.NAMESPACE}", since).split()
    assert len(times) == 2
    return times


def _caller_record(cluster: Client) -> str:
    return cluster.kubectl(
        "get", "vpc/red", r"-o=jsonpath={.metadata.annotations.juneau\.loutres\.me/allocated}"
    )


def _source_at_platform(cluster: Client) -> IPv4Address:
    curl = f"until curl -s --max-time 2 {_TO_PLATFORM}/clientip; do sleep 0.2; done"
    seen = cluster.kubectl(
        "exec", "-q", f"-n={traffic.NAMESPACE}", "red", "--", "timeout", "180", "sh", "-c", curl
    )
    return IPv4Address(seen.partition(":")[0])


def _install(cluster: Client, source: Path, tag: str) -> None:
    _write_overlay(source / tag, source / "deploy", images=[{"name": "juneau", "newTag": tag}])
    cluster.kubectl("apply", "--server-side", "-k", str(source / tag))
    wait_for_rollouts(cluster)


def _write_overlay(overlay: Path, base: Path, **fields: Any) -> None:
    """Write a kustomization with these fields that allows _PRIVATE_CIDR, as the installation guide says."""
    overlay.mkdir(parents=True)
    changes = (
        (
            {"kind": "Deployment"},
            "/spec/template/spec/containers/0/args/-",
            f"--allowed-server={_PRIVATE_CIDR}",
        ),
        ({"kind": "ConfigMap", "name": "juneau-tenancy"}, "/data/allowed-servers", _PRIVATE_CIDR),
    )
    patches = [
        {"target": target, "patch": json.dumps([{"op": "add", "path": path, "value": value}])}
        for target, path, value in changes
    ]
    kustomization = {"resources": [os.path.relpath(base, overlay)], "patches": patches} | fields
    (overlay / "kustomization.yaml").write_text(json.dumps(kustomization))


def _nat_attachments(cluster: Client) -> list[str]:
    return [
        f"servicenatattachment/{generated_names.nat_attachment(node.name, 'shop')}" for node in cluster.nodes
    ]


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
        *list_objects(cluster, "juneau"),
        *list_objects(cluster, "nodes"),
        *list_objects(cluster, "namespaces"),
        *list_objects(cluster, "pods,services,endpointslices,networkpolicies", f"-n={traffic.NAMESPACE}"),
    ]
    for item in items:
        if item["kind"] == "Node":  # the rest describes the machine that ran the test
            item["status"] = {"addresses": item["status"]["addresses"]}
    node = cluster.nodes[0].name
    (folder / "cni" / node).mkdir(parents=True)
    (folder / "objects.jsonl").write_text("".join(f"{json.dumps(item)}\n" for item in items))
    for name, text in _records(cluster)[node].items():
        (folder / "cni" / node / name).write_text(text)
