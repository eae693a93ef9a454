"""`clusterPorts` and `serveClusterIP` on three nodes with real daemons. routed_nodes.py has the topology."""

import ctypes
import re
import signal
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from ipaddress import IPv4Address, IPv4Network

import pytest

from bench.peers.nodes import NODES
from juneau.control.api.resources import NetworkPolicy, VpcEndpoint
from juneau.supervision.config import BUILT_IN_UID, FIRST_UID
from tests.lab.routed_nodes import (
    CLUSTER_IP,
    DB,
    NEAR,
    OVERLAPPING,
    PORT,
    RANGE,
    RED_DB,
    SNAT_CIDR,
    probe_port,
    routed_nodes,
    set_backends,
    set_endpoint,
    set_ports,
    set_ranges,
    set_service,
)
from tests.timing.waiting import WAIT_TIMEOUT_S, wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]

SILENCE_S = 0.2
"""How long a test listens for a packet that must not arrive."""
NOBODY = 65_534


@pytest.fixture(scope="module")
def running():
    with routed_nodes() as nodes:
        # The worst case: the network delivers these destinations to a node.
        nodes.shell(
            "router", f"ip route add {RANGE} via {NODES['two']}; ip route add {CLUSTER_IP} via {NODES['two']}"
        )
        yield nodes


@pytest.fixture
def nodes(running):
    set_ranges(running, RANGE)
    set_ports(running, "blue", PORT)
    set_ports(running, "red", PORT)
    set_service(running, has_backend=True)
    set_endpoint(running, serves_cluster_ip=True)
    return running


def open_socket(nodes, place, kind=socket.SOCK_STREAM, uid=0):
    def open_as_user():
        # `meta skuid` of nftables sees who has opened the socket, so `fchown` would not do.
        set_thread_uid = ctypes.CDLL(None).setfsuid
        set_thread_uid(uid)
        try:
            return socket.socket(type=kind)
        finally:
            set_thread_uid(0)

    opened = nodes.inside(place, open_as_user)
    opened.settimeout(WAIT_TIMEOUT_S)
    return opened


@contextmanager
def connection(nodes, client, server, address, port=PORT, *, dialled_port=0, uid=0):
    with nodes.inside(server, lambda: socket.create_server(("", port))) as listener:
        listener.settimeout(WAIT_TIMEOUT_S)
        with open_socket(nodes, client, uid=uid) as sender:
            sender.connect((address, dialled_port or port))
            with listener.accept()[0] as receiver:
                receiver.settimeout(WAIT_TIMEOUT_S)
                yield sender, receiver


def source(nodes, *ends, **options):
    """Connect, and return the client's address as the server sees it."""
    with connection(nodes, *ends, **options) as (_, receiver):
        return receiver.getpeername()[0]


def is_snat(address):
    return IPv4Address(address) in IPv4Network(SNAT_CIDR)


def syn_arrives(nodes, client, server, address, port=PORT, *, uid=0):
    """Return whether the server gets the client's SYN, at any port, even if no reply could return."""
    with (
        nodes.inside(server, lambda: socket.socket(type=socket.SOCK_RAW, proto=socket.IPPROTO_TCP)) as tap,
        open_socket(nodes, client, uid=uid) as sender,
        suppress(TimeoutError),
    ):
        sender.setblocking(False)
        sender.connect_ex((address, port))

        tap.settimeout(SILENCE_S)
        while not tap.recv(100)[20 + 13] & 0x02:  # the SYN flag, after an IP header of 20 bytes
            pass
        return True
    return False


def foreign_clients_that_arrive(nodes):
    """`servers` is a machine outside. The Pods of Vpc red are on the nodes one and three."""
    return [
        (client, address)
        for client in ("servers", "red", "red-db")
        for address in (DB, CLUSTER_IP)
        if syn_arrives(nodes, client, "db", address)
    ]


def kernel_state(nodes, node):
    return nodes.shell(node, "ip rule; ip route show table all; nft list ruleset")


def restart(nodes, node, *checkout):
    nodes.stop_daemon(node)
    nodes.start_daemon(node, *checkout)
    nodes.settle()


# What opens


@pytest.mark.parametrize("client", ["plain-one", "plain-two", "one", "three"])
def test_ordinary_pods_and_nodes_reach_two_vpcs_and_a_cluster_ip(nodes, client):
    for server, address in (("db", DB), ("near", NEAR), ("red-db", RED_DB), ("db", CLUSTER_IP)):
        assert is_snat(source(nodes, client, server, address, uid=NOBODY))


def test_inside_the_vpc_the_source_stays(nodes):
    assert source(nodes, "blue", "db", DB) == OVERLAPPING


def test_a_new_pod_is_reached(nodes):
    nodes.add_pod("late", "blue-db", "two", "100.80.1.12")
    assert is_snat(source(nodes, "plain-one", "late", "100.80.1.12"))


def test_a_port_in_the_range_of_probe_ports_can_be_opened(nodes):
    mongodb = 27_017
    set_ports(nodes, "blue", mongodb)
    for client in ("plain-one", "one"):
        assert is_snat(source(nodes, client, "near", NEAR, mongodb))


def test_a_client_with_a_larger_mtu_sends_and_receives_2_mb(nodes):
    data = bytes(2_000_000)
    with connection(nodes, "plain-two", "db", DB) as ends, ThreadPoolExecutor() as pool:
        for sender, receiver in (ends, reversed(ends)):
            pool.submit(sender.sendall, data)
            with receiver.makefile("rb") as stream:
                assert stream.read(len(data)) == data


# What stays closed


def test_no_other_port_protocol_or_subnet_opens(nodes):
    wait_until(lambda: syn_arrives(nodes, "plain-one", "db", DB))
    assert not syn_arrives(nodes, "plain-one", "db", DB, 5432)
    assert not syn_arrives(nodes, "plain-one", "db", CLUSTER_IP, 5432)
    assert not syn_arrives(nodes, "plain-one", "blue", OVERLAPPING)

    with (
        open_socket(nodes, "db", socket.SOCK_DGRAM) as server,
        open_socket(nodes, "plain-one", socket.SOCK_DGRAM) as client,
    ):
        server.bind(("", PORT))
        server.settimeout(SILENCE_S)
        client.sendto(b"ping", (DB, PORT))
        with pytest.raises(TimeoutError):
            server.recv(10)


def test_the_pod_cannot_connect_back(nodes):
    with connection(nodes, "plain-one", "near", NEAR) as (_, receiver):
        assert not syn_arrives(nodes, "near", "plain-one", *receiver.getpeername())
        assert not syn_arrives(nodes, "near", "plain-one", "10.244.1.2")


def test_nothing_opens_for_another_tenant_or_a_machine_outside(nodes):
    assert foreign_clients_that_arrive(nodes) == []


@pytest.mark.parametrize("uid", [BUILT_IN_UID, FIRST_UID])
def test_nothing_opens_for_the_processes_that_connect_for_tenants(nodes, uid):
    assert not syn_arrives(nodes, "one", "db", DB, uid=uid)


def test_only_root_on_the_node_reaches_a_probe_port(nodes):
    set_ports(nodes, "blue")
    port = probe_port(nodes)
    assert source(nodes, "one", "near", NEAR, dialled_port=port) == "100.80.1.1"
    assert not syn_arrives(nodes, "one", "near", NEAR, port, uid=NOBODY)
    assert not syn_arrives(nodes, "plain-one", "near", NEAR, port)


def test_a_network_policy_needs_an_ip_block(nodes):
    def allow_only(peer):
        nodes.apply(NetworkPolicy, "db", podSelector={}, ingress=[{"from": [peer]}])
        nodes.settle()

    targets = (("db", DB), ("near", NEAR), ("db", CLUSTER_IP))
    try:
        allow_only({"namespaceSelector": {}})
        assert not any(syn_arrives(nodes, "plain-one", *target) for target in targets)

        allow_only({"ipBlock": {"cidr": SNAT_CIDR}})
        assert all(is_snat(source(nodes, "plain-one", *target)) for target in targets)
    finally:
        nodes.call(nodes.store.delete(NetworkPolicy, "db", "default"))


# Changes


def test_a_removed_port_resets_its_connections(nodes):
    with connection(nodes, "plain-two", "db", DB) as (sender, _):
        set_ports(nodes, "blue", 9187)
        with pytest.raises(ConnectionResetError):
            sender.recv(1)
    assert not syn_arrives(nodes, "plain-two", "db", DB)


def test_readers_behind_the_nodes_dnat_are_reset_when_their_backend_leaves(nodes):
    # What conntrack makes of a segment depends on the connection's sequence numbers, so take many.
    with ExitStack() as opened:
        opened.enter_context(nodes.inside("db", lambda: socket.create_server(("", PORT))))
        readers = [opened.enter_context(open_socket(nodes, "plain-two")) for _ in range(20)]
        for reader in readers:
            reader.connect((CLUSTER_IP, PORT))

        set_service(nodes, has_backend=False)
        for reader in readers:
            with pytest.raises(ConnectionResetError):
                reader.recv(1)


def test_a_deleted_endpoint_closes_the_cluster_ip(nodes):
    with connection(nodes, "plain-two", "db", CLUSTER_IP) as (sender, receiver):
        nodes.call(nodes.store.delete(VpcEndpoint, "db"))
        nodes.settle()

        with suppress(ConnectionError):
            sender.send(b"late")
        receiver.settimeout(SILENCE_S)
        with pytest.raises((TimeoutError, ConnectionResetError)):
            receiver.recv(10)
    assert CLUSTER_IP not in kernel_state(nodes, "two")


def test_without_the_fields_nothing_is_open_and_nothing_is_left(nodes):
    traces = (RANGE, "lookup 6976878", "cluster_ips")
    assert all(each in kernel_state(nodes, "two") for each in traces)

    set_ranges(nodes)
    set_endpoint(nodes, serves_cluster_ip=False)
    assert not syn_arrives(nodes, "plain-two", "db", DB)
    assert not syn_arrives(nodes, "plain-two", "db", CLUSTER_IP)
    assert [each for each in traces if each in kernel_state(nodes, "two")] == []


# ClusterIPs without a VpcEndpoint


@pytest.fixture
def served(nodes):
    """Port 80 of the ClusterIP leads to a listed port of `db`, and 81 to another."""
    set_endpoint(nodes, serves_cluster_ip=False)
    for vpc in "blue", "red":
        set_ports(nodes, vpc, PORT, serveClusterIPs=True)
    set_backends(nodes, {80: PORT, 81: 5432}, DB)
    wait_until(lambda: all(dnat_targets(nodes, node) == [DB] for node in NODES))
    return nodes


def dnat_targets(nodes, node="two"):
    return re.findall(rf"{CLUSTER_IP} \. \w+ \. \d+ : (\S+)", kernel_state(nodes, node))


def test_a_cluster_ip_opens_only_what_its_clients_reach_anyway(served):
    for client in "plain-one", "plain-two", "three":
        assert is_snat(source(served, client, "db", CLUSTER_IP, dialled_port=80, uid=NOBODY))

    assert not syn_arrives(served, "plain-two", "db", CLUSTER_IP, 81)
    for client in "servers", "red", "red-db":
        assert not syn_arrives(served, client, "db", CLUSTER_IP, 80)
    for uid in BUILT_IN_UID, FIRST_UID:
        assert not syn_arrives(served, "one", "db", CLUSTER_IP, 80, uid=uid)

    set_ports(served, "blue", PORT)
    assert not syn_arrives(served, "plain-two", "db", CLUSTER_IP, 80)


def test_a_client_gets_the_first_backend_that_is_ready_and_routed_in_the_vpc(served):
    # A private Pod, another tenant's, and an ordinary one.
    set_backends(served, {80: PORT}, OVERLAPPING, RED_DB, "10.244.1.2", unready=[DB])
    wait_until(lambda: dnat_targets(served) == [])

    set_backends(served, {80: PORT}, NEAR, OVERLAPPING, unready=[DB])
    wait_until(lambda: dnat_targets(served) == [NEAR])
    assert is_snat(source(served, "plain-two", "near", CLUSTER_IP, dialled_port=80))


def test_a_client_that_has_dialled_too_early_connects_with_a_retransmission(served):
    with served.inside("db", lambda: socket.create_server(("", PORT))) as listener:
        listener.settimeout(WAIT_TIMEOUT_S)
        served.shell("router", f"ip route replace blackhole {CLUSTER_IP}")  # or an ICMP error would end it
        try:
            with open_socket(served, "plain-two") as early:
                early.setblocking(False)
                early.connect_ex((CLUSTER_IP, 82))
                set_backends(served, {80: PORT, 82: PORT}, DB)
                with listener.accept()[0] as accepted:
                    assert is_snat(accepted.getpeername()[0])
        finally:
            served.shell("router", f"ip route replace {CLUSTER_IP} via {NODES['two']}")


def test_a_service_gets_sixteen_ports_and_more_only_by_an_endpoint(served):
    set_backends(served, dict.fromkeys(range(80, 97), PORT), DB)
    wait_until(lambda: dnat_targets(served) == [DB] * 16)
    wait_until(lambda: "reaches only 16 of its ports" in served.log("two").read_text())

    set_endpoint(served, serves_cluster_ip=True)
    assert is_snat(source(served, "plain-two", "db", CLUSTER_IP, dialled_port=96))


# Failures


@pytest.mark.parametrize(
    "damage",
    ["nft flush ruleset", "ip rule flush table 6976878", "ip route flush table 6976878"],
)
def test_removed_rules_open_nothing_and_are_restored(nodes, damage):
    nodes.daemons["two"].send_signal(signal.SIGSTOP)
    try:
        nodes.shell("two", damage)
        assert foreign_clients_that_arrive(nodes) == []
    finally:
        nodes.daemons["two"].send_signal(signal.SIGCONT)

    wait_until(lambda: all(syn_arrives(nodes, "plain-two", "db", address) for address in (DB, CLUSTER_IP)))


def test_it_works_while_the_daemon_is_down_and_through_its_start(nodes):
    nodes.stop_daemon("two")
    with (
        connection(nodes, "plain-two", "near", NEAR) as one,
        connection(nodes, "plain-two", "db", CLUSTER_IP) as other,
    ):
        nodes.start_daemon("two")
        nodes.settle()

        for sender, receiver in (one, other):
            sender.send(b"ping")
            assert receiver.recv(10) == b"ping"


def test_uninstalling_leaves_no_rule(nodes):
    nodes.uninstall("two")  # the last test of this file
    left = kernel_state(nodes, "two")
    assert [each for each in (RANGE, "lookup 6976878", "juneau") if each in left] == []
