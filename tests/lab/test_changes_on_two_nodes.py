"""What open connections and a stale node see of a change. bench/peers/nodes.py has the topology.

Clients are on node one, and servers on node two. After each change the server sends first, because a packet
of the client would repair its flow.
"""

import socket
from contextlib import ExitStack, closing, suppress

import pytest

from bench.peers.nodes import SERVER, Nodes
from juneau.control.api import resources as res
from juneau.control.apply import apply
from juneau.node.observe import client as control_socket
from juneau.packetplane.bpf import abi
from juneau.packetplane.maps.pinned_map_readers import open_map
from tests.stand_ins.refusing_nft import refuse
from tests.timing.waiting import WAIT_TIMEOUT_S, wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]

CLUSTER_IP, BACKEND = "10.96.0.20", "10.80.0.20"
TCP, UDP = socket.SOCK_STREAM, socket.SOCK_DGRAM


@pytest.fixture(scope="module")
def nodes():
    with ExitStack() as cleanup:
        made = Nodes(cleanup)
        made.connect()
        made.call(made.start_control_plane())
        for node in ("one", "two"):
            cleanup.callback(made.uninstall, node)
            made.start_daemon(node)

        made.add_vpc("red")
        made.apply(res.Vpc, "red", service={"consume": True})
        made.add_pod("red", "red", "one", "10.80.0.9")
        add_provider(made, "green")
        yield made


@pytest.fixture
def open_socket(nodes):
    def open_in(place, kind):
        opened = sockets.enter_context(nodes.inside(place, lambda: socket.socket(type=kind)))
        opened.settimeout(WAIT_TIMEOUT_S)
        opened.bind(("", 0))
        return opened

    with ExitStack() as sockets:
        yield open_in


@pytest.fixture
def connect(nodes, open_socket):
    def connect_to(place, kind):
        """Return both ends of a flow from red: through its gateway, or through a provider's Service."""
        client, server = open_socket("red", kind), open_socket(place, kind)
        _, port = server.getsockname()
        if kind == TCP:
            server.listen()
        if place != "servers":
            share_service(nodes, place, port)

        client.connect((SERVER if place == "servers" else CLUSTER_IP, port))
        if kind == TCP:
            server = accepted.enter_context(server.accept()[0])
            server.settimeout(WAIT_TIMEOUT_S)
        else:
            client.send(b"hello")
            server.connect(server.recvfrom(9)[1])
        return client, server

    with ExitStack() as accepted:
        yield connect_to


def add_provider(nodes, name):
    nodes.apply(res.Vpc, name, service={"provider": {"natSourceSubnet": name}})
    nodes.apply(res.Subnet, name, vpc=name, cidr="10.80.0.0/24")
    nodes.add_pod(name, name, "two", BACKEND)


def share_service(nodes, vpc, port, *, has_backend=True):
    """Write the Service and, as Kubernetes would, its EndpointSlice."""
    ports = [{"name": each.lower(), "protocol": each, "port": port} for each in ("TCP", "UDP")]
    annotations = {f"{res.ANNOTATION}vpc": vpc, f"{res.ANNOTATION}shared-service": "true"}
    name = {"name": "web", "namespace": "default"}
    spec = {"clusterIP": CLUSTER_IP, "ports": ports}
    nodes.call(apply(nodes.store, res.Service(metadata=name | {"annotations": annotations}, spec=spec)))

    labels = nodes.store.objects.get(res.Service, "web", "default").metadata.labels
    backend = {"addresses": [BACKEND], "targetRef": {"kind": "Pod", "namespace": "default", "name": vpc}}
    endpoints = res.EndpointSlice(
        metadata=name | {"labels": labels | {res.SERVICE_NAME_LABEL: "web"}},
        addressType="IPv4",
        endpoints=[backend] if has_backend else [],
        ports=ports,
    )
    nodes.call(apply(nodes.store, endpoints))

    backend_count = 2 if has_backend else 0  # for TCP and UDP
    address = abi.BackendAddress(socket.inet_aton(BACKEND), port)
    keys = [abi.ServiceKey(socket.inet_aton(CLUSTER_IP), port, proto).backend(address) for proto in (6, 17)]
    wait_until(lambda: len(entries(nodes, "one", abi.BACKEND_MAP).keys() & keys) == backend_count)
    nodes.settle()


def entries(nodes, node, spec):
    with closing(open_map(nodes.plane(node), spec)) as opened:
        return opened.items()


def count(nodes, node, counter):
    with closing(open_map(nodes.plane(node), abi.COUNTER_MAP)) as opened:
        return sum(memoryview(opened.get(abi.u32(counter))).cast("Q"))


def table_id_of_red(nodes):
    vni = nodes.store.objects.get(res.Subnet, "red").status.vni
    return abi.SubnetValue.unpack(entries(nodes, "one", abi.SUBNET_MAP)[abi.u32(vni)]).table_id


def test_a_client_that_reads_a_stream_is_reset_when_its_backend_leaves(nodes, connect):
    client, server = connect("green", TCP)
    server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    share_service(nodes, "green", server.getsockname()[1], has_backend=False)
    server.send(b"event")
    with pytest.raises(ConnectionResetError):
        client.recv(9)


@pytest.mark.parametrize("kind", [TCP, UDP], ids=["tcp", "udp"])
@pytest.mark.parametrize("place", ["green", "servers"])
def test_a_flow_survives_a_route_table_that_arrives_after_its_subnet(nodes, connect, place, kind):
    client, server = connect(place, kind)
    table = f"{place}-{kind}"

    # The Subnet has no routes until the table exists, so the server's packet is dropped.
    nodes.apply(res.Subnet, "red", vpc="red", cidr="10.80.0.0/24", routeTable=table)
    wait_until(lambda: table_id_of_red(nodes) == 0)
    nodes.settle()
    dropped = count(nodes, "one", abi.PlaneCounter.DROP_NO_FLOW)
    server.send(b"1")
    wait_until(lambda: count(nodes, "one", abi.PlaneCounter.DROP_NO_FLOW) > dropped)

    nodes.apply(res.NATGateway, table, vpc="red")
    route = {"dst": "0.0.0.0/0", "via": {"type": "natGateway", "natGateway": table}}
    nodes.apply(res.RouteTable, table, vpc="red", routes=[route])
    nodes.settle()
    if kind == TCP:
        assert client.recv(1) == b"1"
    server.send(b"2")
    assert client.recv(1) == b"2"
    client.send(b"3")
    assert server.recv(1) == b"3"


def test_a_node_that_has_missed_a_deletion_reaches_no_later_tenant(nodes, connect):
    client, server = connect("green", UDP)
    nodes.stop_daemon("one")

    for kind, name in (
        (res.EndpointSlice, "web"),
        (res.Service, "web"),
        (res.NetworkEndpoint, "green.eth0"),
        (res.Pod, "green"),
        (res.Subnet, "green"),
        (res.Vpc, "green"),
    ):
        nodes.call(nodes.store.delete(kind, name, "default" if kind.namespaced else ""))
        nodes.apply(res.Vpc, "red", service={"consume": True})  # only to wait for the controllers
    add_provider(nodes, "blue")
    nodes.settle()

    with nodes.inside("blue", lambda: socket.socket(type=UDP)) as blue:
        blue.bind(server.getsockname())
        dropped = count(nodes, "two", abi.PlaneCounter.DROP_UNKNOWN_SUBNET)
        client.send(b"for green")
        wait_until(lambda: count(nodes, "two", abi.PlaneCounter.DROP_UNKNOWN_SUBNET) > dropped)
        with pytest.raises(BlockingIOError):
            blue.recv(9, socket.MSG_DONTWAIT)


def test_an_egress_address_works_once_its_rules_can_be_written(nodes, monkeypatch, tmp_path):
    def problem():
        with suppress(control_socket.NodeError):  # the daemon is starting
            return control_socket.get(nodes.control("two"), "progress")["problem"]

    nodes.stop_daemon("two")
    nodes.add_vpc("yellow", "192.0.2.50")
    refuse(monkeypatch, tmp_path, "juneau_egress")
    nodes.start_daemon("two")
    wait_until(problem)
    assert "write the nftables table ip juneau_egress" in problem()
    assert not entries(nodes, "two", abi.EGRESS_MAP)

    (tmp_path / "refusing/nft").unlink()
    wait_until(lambda: entries(nodes, "two", abi.EGRESS_MAP))
    assert "snat to 192.0.2.50" in nodes.shell("two", "nft list table ip juneau_egress")
    assert problem() == ""
