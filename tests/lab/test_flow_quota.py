"""A Vpc that floods the BPF flow tables does not evict the entries of other Vpcs."""

from __future__ import annotations

import socket
from collections import Counter
from contextlib import closing
from functools import partial

import pytest

from juneau.control.api.resources import Service, Vpc
from juneau.packetplane.bpf import abi
from juneau.packetplane.maps import pinned_map_readers
from tests.lab.endpoint_lab import EndpointLab, pod, service
from tests.manifests.manifest_text import subnet, vpc

pytestmark = pytest.mark.root

FLOODERS, SERVER = ("a", "b", "c"), "10.80.0.10"
PORTS, SOCKETS = range(1_000, 1_128), 520
"""Together more than the 65,536 flows that a Vpc may have."""
ISOLATION = """{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: flooders},
  spec: {podSelector: {matchLabels: {app: flooder}}, policyTypes: [Egress], egress: [{}]}}"""


def objects():
    ports = ", ".join(f"{{name: p{port}, protocol: UDP, port: {port}}}" for port in PORTS)
    for name in (*FLOODERS, "quiet"):
        yield from (
            vpc(name, "{service: {consume: true}}"),
            subnet(name, name),
            pod(name, name, app="flooder"),
        )
        yield from (pod(f"{name}-server", name, SERVER, app=name), service(name, name, ports=f"[{ports}]"))
    yield from (pod(f"sticky-{number}", "quiet", app="sticky") for number in range(2))
    yield from (service("sticky", "quiet", more=", sessionAffinity: ClientIP"), ISOLATION)


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with EndpointLab(tmp_path_factory.mktemp("flow-quota"), *objects()).running() as lab:
        yield lab


def opened(lab, spec):
    return closing(pinned_map_readers.open_map(lab.cli.settings.plane, spec))


def flood(to, sockets):
    for number in range(sockets):
        with socket.socket(type=socket.SOCK_DGRAM) as sender:
            sender.bind(("", 40_000 + number))
            for port in PORTS:
                sender.sendto(b"x", (to, port))


def test_a_client_keeps_its_backend_when_its_affinity_is_evicted(lab):
    with (
        lab.listen("sticky-0") as one,
        lab.listen("sticky-1") as other,
        opened(lab, abi.AFFINITY_MAP) as last,
    ):
        backends = set()
        for _ in range(20):
            with lab.connection("quiet", lab.get(Service, "sticky").spec.cluster_ip, one, other) as flow:
                backends.add(flow.backend)
            [key] = last.items()
            last.delete(key)
    assert len(backends) == 1


@pytest.mark.parametrize(
    ("spec", "struct"),
    [(abi.ENDPOINT_FLOW_MAP, "endpoint_flow"), (abi.POLICY_FLOW_MAP, "policy_flow")],
    ids=["endpoint", "policy"],
)
def test_a_flooding_vpc_gets_no_more_flows_than_are_left_for_others(lab, spec, struct):
    def send(name, sockets):
        to = lab.get(Service, name).spec.cluster_ip if spec == abi.ENDPOINT_FLOW_MAP else SERVER
        lab.inside(name, partial(flood, to, sockets))

    def flows():
        with opened(lab, spec) as table:
            vpcs = abi.column(struct, "vpc_id")
            return Counter(vpc_id for _, values in table.batches(4_096) for vpc_id in vpcs(values))

    for name in FLOODERS:
        send(name, SOCKETS)
    flooded = flows()
    last = flooded[lab.get(Vpc, FLOODERS[-1]).status.vpc_id]
    left = spec.max_entries * 3 // 4 - flooded.total()
    assert spec.max_entries // 16 < last <= left + len(PORTS)
    send("quiet", 4)
    assert flows()[lab.get(Vpc, "quiet").status.vpc_id] >= 4 * len(PORTS)
