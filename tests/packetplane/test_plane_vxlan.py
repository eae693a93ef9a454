"""Two nodes, each with a packet plane in a network namespace of its own, and the VXLAN overlay between
them."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network

import pytest

from juneau.model import cluster as model
from juneau.model.addressing import pod_mac
from juneau.model.ids import DEFAULT_VPC_ID, Protocol, TenantId
from juneau.node.features.node_ports import NodePortSpec, NodePortVpc, Port
from juneau.node.networking import node_port_rules
from tests.packetplane.plane_endpoints import PORT, TARGET, ask, echo, hello
from tests.packetplane.plane_two_nodes import (
    NAT_SOURCES,
    ONE,
    PROVIDER,
    TWO,
    UPSTAIRS,
    Cluster,
    cluster,
)
from tests.stand_ins import plane_objects as objects

pytestmark = pytest.mark.root

ENDPOINT, CLUSTER_IP = IPv4Address("10.80.255.2"), IPv4Address("10.96.0.1")
POOL = IPv4Network("10.80.255.0/28")

EXCHANGE = """
import socket, threading
link = socket.create_connection(("10.80.0.11", 7070), 60); lines = link.makefile("rb"); lines.readline()
data = bytes(range(256)) * 4096
threading.Thread(target=lambda: [link.sendall(data) for _ in range(50)]).start()
print(all(lines.read(len(data)) == data for _ in range(50)))
"""
"""Sends 50 MB to an echo server, and checks what comes back."""


class Pods:
    def __init__(self, made: Cluster) -> None:
        self.cluster = made
        first, second = made.nodes
        self.client, self.server = first.pod(ONE, "10.80.0.10"), second.pod(ONE, "10.80.0.11")
        self.upstairs = second.pod(UPSTAIRS, "10.80.1.10")
        self.unknown_peer, self.twin = first.pod(TWO, "10.80.0.10"), second.pod(TWO, "10.80.0.11")
        self.provider = second.pod(PROVIDER, "10.80.0.10")
        made.apply()


@pytest.fixture(scope="module")
def pods() -> Iterator[Pods]:
    with cluster() as made:
        yield Pods(made)


def test_vpcs_with_equal_addresses_are_separate_networks_across_nodes(pods: Pods) -> None:
    with echo(pods.server, "one"), echo(pods.twin, "two"):
        assert hello(pods.client, "10.80.0.11", TARGET)[:2] == ["one", "10.80.0.10"]
        assert hello(pods.unknown_peer, "10.80.0.11", TARGET)[:2] == ["two", "10.80.0.10"]


def test_subnets_of_a_vpc_reach_each_other_across_nodes(pods: Pods) -> None:
    assert pods.client.pings("10.80.1.10")
    assert pods.upstairs.pings("10.80.0.10")
    assert not pods.unknown_peer.pings("10.80.1.10", "-W1")


def test_large_packets_fit_and_much_data_arrives(pods: Pods) -> None:
    assert pods.client.pings("10.80.0.11", "-s", "1422", "-M", "do")
    with echo(pods.server, "one"):
        assert pods.client.python(EXCHANGE, timeout=120).stdout.strip() == "True"


@pytest.mark.parametrize(
    ("tenant", "name", "seen"),
    [
        (PROVIDER, "provider", NAT_SOURCES[0]),
        (ONE, "server", "10.80.0.10"),
    ],
    ids=["in another VPC", "in the same VPC"],
)
def test_an_endpoint_forwards_to_a_backend_on_another_node(
    pods: Pods, tenant: TenantId, name: str, seen: str
) -> None:
    backend = getattr(pods, name)
    for node in pods.cluster.nodes:
        node.world.put(*objects.service(tenant, CLUSTER_IP, (PORT, TARGET), [backend.ip]))
        node.world.put(objects.endpoint(ONE, ENDPOINT, CLUSTER_IP))
        node.world.put(objects.route_table(ONE, objects.route(POOL, "vpcEndpoint")))
    with echo(backend, name):
        assert hello(pods.client, str(ENDPOINT))[:2] == [name, seen]
        assert ask(pods.client, str(ENDPOINT))[:2] == [name, seen]
        assert ask(pods.client, str(ENDPOINT), 3_000)[-1] == str(3_000 + len(f"{name} {seen} "))


def test_a_reply_arrives_if_the_backend_takes_the_snat_address_for_a_deleted_pod(pods: Pods) -> None:
    for node in pods.cluster.nodes:
        node.world.put(*objects.service(PROVIDER, CLUSTER_IP, (PORT, TARGET), [pods.provider.ip]))
        node.world.put(objects.endpoint(ONE, ENDPOINT, CLUSTER_IP))
        node.world.put(objects.route_table(ONE, objects.route(POOL, "vpcEndpoint")))

    source = NAT_SOURCES[0]
    earlier_mac = str(pod_mac(IPv4Address(source)))
    pods.provider.exec("ip", "neighbour", "replace", source, "lladdr", earlier_mac, "dev", "eth0")
    try:
        with echo(pods.provider, "provider"):
            assert hello(pods.client, str(ENDPOINT))[:2] == ["provider", source]
            assert ask(pods.client, str(ENDPOINT))[:2] == ["provider", source]
    finally:
        pods.provider.exec("ip", "neighbour", "delete", source, "dev", "eth0")


def test_a_client_is_snated_if_the_endpoint_slice_names_the_wrong_node(pods: Pods) -> None:
    """The backend's node has no flow entry for a reply to the client's own address."""
    first, node_port = pods.cluster.nodes[0], 30_001
    default = first.world.subnet(TenantId(DEFAULT_VPC_ID, 1), "198.51.100.1/24")
    host = first.do(lambda: first.world.pod(default, "198.51.100.7"))
    host.nic = host.nic._replace(is_host=True)
    local = first.pod(PROVIDER, "10.80.0.12")
    first.do(first.world.apply)
    for backend, source in ((local, host.ip), (pods.provider, NAT_SOURCES[0])):
        found, service = objects.service(PROVIDER, "10.96.0.2", (PORT, TARGET))
        found = replace(found, addresses=(model.SliceAddress(backend.nic.ip, node=first.machine.name),))
        ports = (Port(PORT, Protocol.TCP, node_port),)
        spec = NodePortSpec(service.namespace, service.name, ports, (), (), service.vpc, is_local=True)
        first.world.put(NodePortVpc(service.vpc), found, service, spec)
        with echo(backend, "web"):
            assert hello(host, str(node_port_rules.RANGE[node_port]), node_port)[:2] == ["web", source]
    first.do(lambda: first.world.remove_pod(host))


def test_only_known_nodes_may_send(pods: Pods) -> None:
    first, second = pods.cluster.nodes
    before = second.world.plane.drops()["bpf.unknown_node"]
    second.world.remove(first.machine)
    assert not pods.client.pings("10.80.0.11", "-W1")
    assert second.world.plane.drops()["bpf.unknown_node"] > before
    second.world.put(first.machine)
    assert pods.client.pings("10.80.0.11")


def test_a_pod_moves_to_another_node(pods: Pods) -> None:
    first, second = pods.cluster.nodes
    old = first.pod(ONE, "10.80.0.30")
    pods.cluster.apply()
    assert pods.client.pings("10.80.0.30")
    new = second.pod(ONE, "10.80.0.30")
    moved = second.object_of(new)
    second.world.put(moved)
    second.do(lambda: second.world.plane.put_nic(new.nic))
    first.world.put(moved)
    assert pods.client.pings("10.80.0.30"), "the old Pod still has the address here"
    first.do(lambda: first.world.remove_pod(old))
    first.world.plane.remove_nic(old.nic.ifindex)
    assert pods.client.pings("10.80.0.30")
    first.world.remove(moved)
    assert not pods.client.pings("10.80.0.30", "-W1")
