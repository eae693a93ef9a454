"""Egress addresses on three nodes, with real daemons and keepalived. bench/peers/nodes.py has the topology.

Blue and green have an egress address each, and grey has a plain gateway. Each has a Pod on node one, all with
one address. Each Vpc has a server of its own, so the router counts every packet with a wrong source.
"""

import json
import re
import signal
import socket
import struct
import sys
from contextlib import ExitStack, closing, contextmanager, suppress

import dns.message
import dns.query
import pytest
from scapy.layers.inet import IP, UDP

from bench.netns import within
from bench.peers.nameserver import node_nameserver
from bench.peers.nodes import NODES, ROUTER, SERVER, three_nodes
from bench.peers.process import installed, serving
from juneau.control.api.resources import NATGateway, NetworkPolicy, Subnet, Vpc
from juneau.node.features.egress_addresses import vpc_tag
from juneau.node.observe import client
from juneau.packetplane.bpf import abi
from juneau.packetplane.maps.pinned_map_readers import open_map
from tests.docs.doc_blocks import ROOT, block
from tests.e2e.earlier_release import check_out
from tests.lab.gateway_lab import exchange
from tests.timing.waiting import WAIT_TIMEOUT_S, wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]

BLUE, GREEN, SPARE = "192.0.2.50", "192.0.2.51", "192.0.2.52"
PUBLIC = "198.51.100.50"
GUIDE = "docs/operate/egress-address.md"
POD = "10.80.0.9"
SERVERS = {"blue": "11.0.0.10", "green": "11.0.0.11", "grey": "11.0.0.12"}
NARROW = "11.0.0.13"
"""A server behind a path MTU of 1,200 bytes."""
TUNNEL_PORT = 14_789
SILENCE_S = 0.2
"""How long a test listens for a packet that must not arrive. The router's counter also sees a later one."""

COUNT_LEAKS = f"""table ip leaks {{
    counter leaks {{}}
    chain count {{
        type filter hook forward priority filter

        # A former holder forwards a late packet of a server, and reports after 3 s that ARP has failed.
        # That error comes from the node itself, and not from a Pod.
        icmp type destination-unreachable icmp code host-unreachable return

        ip daddr {SERVERS["blue"]} ip saddr != {BLUE} counter name leaks
        ip daddr {SERVERS["green"]} ip saddr != {GREEN} counter name leaks
        ip daddr {SERVERS["grey"]} ip saddr {{ {BLUE}, {GREEN} }} counter name leaks
    }}
}}"""
MASQUERADE = """table ip cluster {
    chain out { type nat hook postrouting priority srcnat; oif eth0 fib saddr type != local masquerade; }
}"""


@pytest.fixture(scope="module")
def running():
    with three_nodes() as nodes:
        for address in (*SERVERS.values(), NARROW):
            nodes.shell("servers", f"ip address add {address}/32 dev eth0")
        nodes.shell("router", f"nft '{COUNT_LEAKS}'; ip route add {NARROW} dev far mtu lock 1200")
        for node in NODES:
            nodes.shell(node, f"nft '{MASQUERADE}'; sysctl -qw net.ipv4.conf.all.rp_filter=1")

        for vpc, address in (("blue", BLUE), ("green", GREEN), ("grey", None)):
            nodes.add_vpc(vpc, address)
            nodes.add_pod(vpc, vpc, "one", POD)
        nodes.add_pod("blue-three", "blue", "three", "10.80.0.13")
        nodes.add_pod("grey-three", "grey", "three", "10.80.0.13")
        yield nodes


@pytest.fixture
def nodes(running):
    """Node two, which has no Pod, holds both addresses."""
    for vpc, address in (("green", GREEN), ("blue", BLUE)):
        running.add_vpc(vpc, address)
        running.move_address(address, "two")
    running.settle()
    yield running
    assert "packets 0 " in running.shell("router", "nft reset counter ip leaks leaks")


def open_socket(nodes, place, kind=socket.SOCK_DGRAM, at=("", 0)):
    opened = nodes.inside(place, lambda: socket.socket(type=kind))
    opened.settimeout(WAIT_TIMEOUT_S)
    opened.bind(at)
    return opened


def server_of(pod):
    return SERVERS[pod.partition("-")[0]]


@contextmanager
def udp_flow(nodes, pod, server=None):
    address = server or server_of(pod)
    with open_socket(nodes, "servers", at=(address, 0)) as receiver, open_socket(nodes, pod) as sender:
        sender.connect(receiver.getsockname())
        yield sender, receiver


@contextmanager
def connection(nodes, pod, server=None, port=0):
    with (
        open_socket(nodes, "servers", socket.SOCK_STREAM, (server or server_of(pod), port)) as listener,
        open_socket(nodes, pod, socket.SOCK_STREAM) as sender,
    ):
        listener.listen()
        sender.connect(listener.getsockname())
        with listener.accept()[0] as receiver:
            receiver.settimeout(WAIT_TIMEOUT_S)
            yield sender, receiver


def echoed_from(sender, receiver, data=b"ping"):
    """Send one datagram there and back, and return the source that the server has seen."""
    sender.send(data)
    received, peer = receiver.recvfrom(65_535)
    receiver.sendto(received, peer)
    assert sender.recv(65_535) == data
    return peer[0]


def source(nodes, pod, server=None):
    with udp_flow(nodes, pod, server) as ends:
        return echoed_from(*ends)


def arrives(nodes, pod, server=None):
    with udp_flow(nodes, pod, server) as (sender, receiver), suppress(TimeoutError):
        receiver.settimeout(SILENCE_S)
        sender.send(b"ping")
        return receiver.recv(4) == b"ping"
    return False


def upload(sender, receiver, size):
    for _ in range(size // 10_000):
        sender.sendall(bytes(10_000))
        with receiver.makefile("rb") as stream:
            assert stream.read(10_000) == bytes(10_000)


def drops(nodes, node, reason):
    return client.get(nodes.control(node), "drops")["plane"].get(reason, 0)


@contextmanager
def counted(nodes, node, reason):
    before = drops(nodes, node, reason)
    yield
    wait_until(lambda: drops(nodes, node, reason) > before)


@contextmanager
def paused(nodes, *names):
    """These daemons apply no change and restore nothing."""
    with ExitStack() as resume:
        for name in names:
            nodes.daemons[name].send_signal(signal.SIGSTOP)
            resume.callback(nodes.daemons[name].send_signal, signal.SIGCONT)
        yield


def holders(nodes, address=BLUE):
    """Return the nodes that hold blue's address, according to their metrics."""
    line = f'juneau_egress_address_held{{vpc="blue",address="{address}"}} 1'
    return [
        node for node in NODES if line in nodes.shell(node, "curl -s --noproxy '*' 127.0.0.1:9477/metrics")
    ]


def relayed_flows(nodes, node):
    with closing(open_map(nodes.plane(node), abi.ENDPOINT_FLOW_MAP)) as flows:
        keys = map(abi.EndpointFlowKey.unpack, flows.items())
        return [key for key in keys if key.ifindex >= abi.EGRESS_FIRST_SOURCE]


# Traffic


@pytest.mark.parametrize("holder", ["one", "two"], ids=["the Pod's node holds it", "another node holds it"])
def test_servers_see_the_address_for_tcp_udp_and_ping(nodes, holder):
    nodes.move_address(BLUE, holder)

    for pod in ("blue", "blue-three"):
        assert source(nodes, pod) == BLUE
        assert " 1 received" in nodes.shell(pod, f"ping -c 1 {SERVERS['blue']}")
        with connection(nodes, pod) as ends:
            assert ends[1].getpeername()[0] == BLUE
            exchange([ends], 2_000_000)
    assert source(nodes, "grey") == NODES["one"]


def test_the_first_packet_of_a_vpcs_first_pod_on_a_node_has_the_address(nodes):
    nodes.add_pod("green-three", "green", "three", "10.80.0.13")
    assert source(nodes, "green-three") == GREEN


def test_two_tenants_with_one_pod_address_and_port_stay_apart(nodes):
    with ExitStack() as sockets:
        server = sockets.enter_context(open_socket(nodes, "servers", at=(SERVER, 0)))
        blue, green = (
            sockets.enter_context(open_socket(nodes, pod, at=(POD, 4000))) for pod in ("blue", "green")
        )
        for sender in (blue, green):
            sender.connect(server.getsockname())

        assert [echoed_from(sender, server) for sender in (blue, green, blue)] == [BLUE, GREEN, BLUE]


def test_an_older_udp_flow_follows_each_change_of_the_gateway(nodes):
    nodes.apply(Vpc, "blue", egressAddresses=[BLUE, SPARE])
    nodes.move_address(SPARE, "three")

    seen = []
    with udp_flow(nodes, "blue", SERVER) as ends:
        for address in (None, BLUE, SPARE, None):
            nodes.apply(NATGateway, "blue", vpc="blue", egressAddress=address)
            nodes.settle()
            seen.append(echoed_from(*ends))
    assert seen == [NODES["one"], BLUE, SPARE, NODES["one"]]


def test_a_waiting_client_is_reset_when_the_address_changes(nodes):
    with connection(nodes, "blue") as (sender, _):
        nodes.apply(Vpc, "blue", egressAddresses=[BLUE, SPARE])
        nodes.apply(NATGateway, "blue", vpc="blue", egressAddress=SPARE)
        with pytest.raises(ConnectionResetError):
            sender.recv(1)


def test_fragments_a_smaller_path_mtu_and_icmp_errors_pass(nodes):
    with udp_flow(nodes, "blue") as (sender, receiver):
        assert echoed_from(sender, receiver, bytes(range(250)) * 20) == BLUE

        receiver.close()
        sender.send(b"ping")
        with pytest.raises(ConnectionRefusedError):
            sender.recv(4)

    with connection(nodes, "blue", NARROW) as ends:
        exchange([ends], 2_000_000)
    assert "mtu 1200" in nodes.shell("blue", f"ip route get {NARROW}")


def test_policies_and_flow_logs_apply(nodes):
    nodes.apply(Vpc, "blue", egressAddresses=[BLUE], flowLog="DenialsAndEgress")
    allowed = [{"to": [{"ipBlock": {"cidr": f"{SERVERS['blue']}/32"}}]}]
    nodes.apply(NetworkPolicy, "one-server", podSelector={}, policyTypes=["Egress"], egress=allowed)
    nodes.settle()
    try:
        assert source(nodes, "blue") == BLUE
        with counted(nodes, "one", "bpf.policy_egress"):
            assert not arrives(nodes, "blue", SERVER)
    finally:
        nodes.call(nodes.store.delete(NetworkPolicy, "one-server", "default"))

    def logged():
        lines = nodes.log("one").read_text().splitlines()
        flows = (json.loads(line) for line in lines if line.startswith('{"type":"flow"'))
        return [(flow["pod"], flow["destination"], flow["verdict"]) for flow in flows]

    wait_until(lambda: ("default/blue", SERVERS["blue"], "allowed") in logged())


def test_allowed_domains_apply(nodes, tmp_path):
    nodes.apply(NATGateway, "blue", vpc="blue", egressAddress=BLUE, allowedDomains=["partner.test:8443"])
    nodes.settle()
    with pytest.raises(ConnectionRefusedError), connection(nodes, "blue", port=8443):
        pass

    with node_nameserver(nodes.netns["one"], tmp_path, {"partner.test": SERVERS["blue"]}):
        query = dns.message.make_query("partner.test", "A")
        nodes.inside("blue", lambda: dns.query.udp(query, "10.80.0.2", timeout=WAIT_TIMEOUT_S))
    with connection(nodes, "blue", port=8443) as (_, receiver):
        assert receiver.getpeername()[0] == BLUE


def test_a_tenant_that_fills_its_quota_on_the_holder_stops_no_other(nodes):
    # The daemon is paused, because it would restore the quota.
    with (
        counted(nodes, "two", "bpf.conntrack_quota"),
        paused(nodes, "two"),
        closing(open_map(nodes.plane("two"), abi.CONFIG_MAP)) as config,
        open_socket(nodes, "green") as flood,
    ):
        usual = config.get(abi.u32(0))
        config.set(abi.u32(0), abi.PlaneConfig.unpack(usual)._replace(max_conntrack=1_000).pack())
        try:
            for port in range(1, 1_000):
                flood.sendto(b"", (SERVERS["green"], port))
            assert not arrives(nodes, "green")
            assert source(nodes, "blue") == BLUE
        finally:
            config.set(abi.u32(0), usual)


def test_the_holder_limits_all_nodes_together_and_only_in_the_tenants_direction(nodes):
    nodes.apply(Vpc, "blue", egressAddresses=[BLUE], bandwidth={"egress": "1k", "ingress": "1k"})
    nodes.settle()

    # A bucket holds 65,536 bytes: enough for the 42,000 of each node, but not for both on the holder.
    with udp_flow(nodes, "blue") as (sender, receiver), udp_flow(nodes, "blue-three") as (other_sender, _):
        with counted(nodes, "two", "bpf.vpc_bandwidth"):
            for _ in range(30):
                sender.send(bytes(1_400))
                other_sender.send(bytes(1_400))

        receiver.sendto(b"acknowledged", receiver.recvfrom(1_400)[1])
        assert sender.recv(100) == b"acknowledged"


@pytest.mark.parametrize(("vpc", "addresses", "node"), [("blue", [BLUE], "two"), ("grey", [], "one")])
def test_a_bandwidth_limit_leaves_no_incomplete_datagram_on_the_node(nodes, vpc, addresses, node):
    nodes.apply(Vpc, vpc, egressAddresses=addresses, bandwidth={"egress": "2M"})
    nodes.settle()
    try:
        with counted(nodes, "one", "bpf.vpc_bandwidth"), udp_flow(nodes, vpc) as (sender, receiver):
            for _ in range(2_000):
                sender.send(bytes(8_000))
            assert len(receiver.recv(9_000)) == 8_000
        assert "FRAG: inuse 0 " in nodes.shell(node, "cat /proc/net/sockstat")
    finally:
        nodes.apply(Vpc, vpc, egressAddresses=addresses)


# The holder


def test_nothing_leaves_without_a_holder(nodes):
    wait_until(lambda: holders(nodes) == ["two"])
    nodes.move_address(BLUE)

    assert not arrives(nodes, "blue")
    assert source(nodes, "green") == GREEN
    wait_until(lambda: holders(nodes) == [])


def test_an_address_on_another_interface_counts_as_no_holder(nodes):
    wait_until(lambda: holders(nodes) == ["two"])
    nodes.shell("two", "ip link add vrrp.50 up link eth0 type macvlan")  # as keepalived's use_vmac does
    try:
        nodes.shell("two", f"ip address add {BLUE}/32 dev vrrp.50; ip address delete {BLUE}/32 dev eth0")
        wait_until(lambda: holders(nodes) == [])
    finally:
        nodes.shell("two", "ip link delete vrrp.50")


def test_two_holders_use_no_wrong_source(nodes):
    nodes.move_address(BLUE, "three", "two")

    # Node three uses its own copy, but the router sends all replies to node two.
    assert source(nodes, "blue") == BLUE
    wait_until(lambda: arrives(nodes, "blue-three"))
    wait_until(lambda: holders(nodes) == ["two", "three"])


def test_without_a_gratuitous_arp_nothing_leaves_until_arp_entries_expire(nodes):
    assert source(nodes, "blue") == BLUE
    nodes.move_address(BLUE, "three", announce=False)
    assert not arrives(nodes, "blue")

    for place in ("one", "router"):
        nodes.shell(place, f"ip neighbour flush to {BLUE}")
    assert source(nodes, "blue") == BLUE


def test_a_holder_that_does_not_know_the_address_yet_relays_nothing(nodes):
    nodes.move_address(SPARE, "two")
    with paused(nodes, "two"):
        nodes.add_vpc("blue", SPARE)
        nodes.settle("one")
        assert not arrives(nodes, "blue", SERVER)

    nodes.settle()
    assert source(nodes, "blue", SERVER) == SPARE


@pytest.mark.parametrize(("lagging", "sender"), [("one", "blue"), ("two", "green")])
def test_nothing_leaves_while_two_nodes_disagree_about_the_owner(nodes, lagging, sender):
    with counted(nodes, "two", "bpf.egress_address"), paused(nodes, lagging):
        nodes.apply(Vpc, "blue")
        nodes.add_vpc("green", BLUE)
        nodes.settle(*NODES.keys() - {lagging})
        assert not arrives(nodes, sender, SERVER)

    nodes.settle()
    assert source(nodes, "green", SERVER) == BLUE
    assert not arrives(nodes, "blue", SERVER)
    assert holders(nodes) == [], "the alert must fire for blue's gateway, which still names the address"


def test_a_connection_survives_when_the_address_moves_away_and_back(nodes):
    with connection(nodes, "blue") as ends:
        for old, new in (("two", "three"), ("three", "two")):
            wait_until(lambda old=old: holders(nodes) == [old])
            for address in (BLUE, GREEN):
                nodes.move_address(address, new)

            upload(*ends, 2_000_000)  # more than the window that the old holder's conntrack remembers
            wait_until(lambda old=old: relayed_flows(nodes, old) == [])


def test_a_pod_that_only_reads_gets_its_data_or_a_reset_after_a_failover(nodes):
    with connection(nodes, "blue") as (reader, server), connection(nodes, "blue") as (orphan, closing_server):
        # The server must send before a keepalive has opened the flow on the new holder.
        with paused(nodes, "one"), counted(nodes, "three", "nft.egress_no_flow"):
            nodes.move_address(BLUE, "three")
            server.send(b"result")
            closing_server.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            closing_server.close()

        with pytest.raises(ConnectionResetError):
            orphan.recv(1)
        assert reader.recv(6) == b"result"


def test_the_pods_keepalives_postpone_the_idle_timeout_but_those_of_the_node_do_not(nodes):
    def flow_on(node):
        with closing(open_map(nodes.plane(node), abi.ENDPOINT_FLOW_MAP)) as flows:
            values = map(abi.EndpointFlowValue.unpack, flows.items().values())
            [flow] = (each for each in values if each.backend_port == 5432)
        return flow

    with connection(nodes, "blue", port=5432) as (reader, _):
        before = {node: flow_on(node) for node in ("one", "two")}
        wait_until(lambda: flow_on("two").packets > before["two"].packets)
        for node, flow in before.items():
            assert flow_on(node).last_seen_ns == flow.last_seen_ns

        reader.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)
        reader.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        wait_until(lambda: all(flow_on(node).last_seen_ns > before[node].last_seen_ns for node in before))


def keepalived(nodes, node, config):
    folder = config.parent
    files = f"--use-file={config}", f"--pid={folder}/{node}.pid", f"--vrrp_pid={folder}/{node}.vrrp"
    options = "--dont-fork", "--vrrp", "--log-console", "--no-syslog"
    return serving([*within(nodes.netns[node]), installed("keepalived"), *options, *files])


@pytest.fixture
def public_interfaces(nodes):
    """Each node has its default route on eth1, and blue has an address of that network."""
    with ExitStack() as undo:
        nodes.shell("router", "ip link add public address 02:00:00:00:01:fe up type bridge")
        undo.callback(nodes.shell, "router", "ip link delete public")
        nodes.shell("router", "ip address add 198.51.100.254/24 dev public")

        for number, node in enumerate(NODES, 1):
            peer = f"eth1 netns {nodes.netns[node]}"
            nodes.shell("router", f"ip link add public-{node} up master public type veth peer {peer}")
            undo.callback(nodes.shell, node, f"ip route replace default via {ROUTER}; ip link delete eth1")
            undo.callback(nodes.shell, node, f"ip route flush {PUBLIC}; ip address flush to {PUBLIC}")
            nodes.shell(node, f"ip link set eth1 up; ip address add 198.51.100.{number}/24 dev eth1")
            nodes.shell(node, "ip route replace default via 198.51.100.254")

        nodes.add_vpc("blue", PUBLIC)
        nodes.settle()
        wait_until(lambda: holders(nodes, PUBLIC) == [])  # the metric may still name the last test's holder
        yield


def test_tunnel_packets_on_the_public_interface_are_dropped_and_counted(nodes, public_interfaces):
    # With a strict rp_filter, the holder would ignore the ARP request, which has the private source.
    nodes.shell("one", "sysctl -qw net.ipv4.conf.eth1.arp_announce=2")
    nodes.move_address(PUBLIC, "two")
    with counted(nodes, "two", "nft.egress_interface"):
        assert not arrives(nodes, "blue", SERVER)


def test_the_recipe_for_two_interfaces_works_and_fails_over(nodes, public_interfaces, tmp_path):
    addresses = block(GUIDE, "two interfaces: keepalived", "text")
    config = tmp_path / "keepalived.conf"
    config.write_text(re.sub(r"virtual_ipaddress \{[^}]*\}", addresses, block(GUIDE, "keepalived", "text")))
    for node in NODES:
        nodes.shell(node, block(GUIDE, "two interfaces: route", "sh"))

    def check_holder(node):
        wait_until(lambda: holders(nodes, PUBLIC) == [node])
        assert client.get(nodes.control(node), "addresses")[PUBLIC] == "eth0"  # `describe` asks this
        for pod in ("blue", "blue-three"):
            with connection(nodes, pod, SERVER) as ends:
                assert ends[1].getpeername()[0] == PUBLIC
                exchange([ends], 200_000)
        assert source(nodes, "grey-three") == "198.51.100.3"

    with keepalived(nodes, "two", config):
        check_holder("two")
        with keepalived(nodes, "three", config):
            # VRRP still passes on eth0, so keepalived must notice this by itself.
            nodes.shell("router", "ip link set public-two down")
            check_holder("three")


def test_keepalived_replaces_an_unplugged_holder_without_any_daemon(nodes, tmp_path):
    config = tmp_path / "keepalived.conf"
    config.write_text(block(GUIDE, "keepalived", "text"))

    nodes.move_address(BLUE)
    wait_until(lambda: holders(nodes) == [])
    with ExitStack() as running:
        running.enter_context(keepalived(nodes, "two", config))
        wait_until(lambda: holders(nodes) == ["two"])
        running.enter_context(keepalived(nodes, "three", config))
        assert source(nodes, "blue") == BLUE

        running.enter_context(paused(nodes, *NODES))
        nodes.shell("router", "ip link set two nomaster")
        running.callback(nodes.shell, "router", "ip link set two master br0")
        wait_until(lambda: arrives(nodes, "blue"))
        with connection(nodes, "blue") as (_, receiver):
            assert receiver.getpeername()[0] == BLUE


def test_connections_go_on_while_the_holders_daemon_restarts(nodes):
    with connection(nodes, "blue") as (sender, receiver):
        nodes.stop_daemon("two")
        try:
            upload(sender, receiver, 10_000)
            assert source(nodes, "blue") == BLUE
        finally:
            nodes.start_daemon("two")
            nodes.settle()

        wait_until(lambda: holders(nodes) == ["two"])
        upload(receiver, sender, 10_000)  # the server first: that needs the holder's flow


# The holder's firewall


@pytest.mark.parametrize(
    "reload",
    ["nft delete table ip juneau_egress", f"nft flush ruleset; nft '{MASQUERADE}'"],
    ids=["table", "all"],
)
def test_nothing_leaves_after_a_firewall_reload_until_the_rules_are_restored(nodes, reload):
    with paused(nodes, "two"):
        nodes.shell("two", reload)
        assert not arrives(nodes, "blue")
    wait_until(lambda: arrives(nodes, "blue"))


def test_a_change_that_keeps_the_addresses_rewrites_no_rule(nodes):
    def rewrites(flow_log):
        listing = "nft --handle list chain ip juneau_egress source"  # a rewritten rule has a new handle
        before = nodes.shell("two", listing)
        nodes.apply(Vpc, "blue", egressAddresses=[BLUE], flowLog=flow_log)
        nodes.settle()
        return nodes.shell("two", listing) != before

    # The periodic resync also writes the rules, and may coincide with one of the changes.
    assert sum(map(rewrites, ["DenialsAndEgress", None] * 2)) <= 1


def test_the_ip_rule_is_restored(nodes):
    nodes.shell("two", "ip rule delete priority 88")
    wait_until(lambda: "fwmark 0x10/0x10 blackhole" in nodes.shell("two", "ip rule list priority 88"))


def test_an_earlier_snat_rule_of_another_program_leaks_nothing(nodes):
    nodes.shell(
        "two", "nft '{}'".format(MASQUERADE.replace("cluster", "early").replace("srcnat", "srcnat - 50"))
    )
    try:
        with counted(nodes, "two", "nft.egress_mismatch"):
            assert not arrives(nodes, "blue")
    finally:
        nodes.shell("two", "nft delete table ip early")


def test_the_only_address_of_a_second_interface_is_given_to_no_other_tenant(nodes):
    nodes.move_address(BLUE)
    nodes.shell(
        "router", f"ip link add second up master br0 type veth peer eth1 netns {nodes.netns['three']}"
    )
    try:
        nodes.shell("three", f"ip link set eth1 up; ip address add {BLUE}/32 dev eth1")
        nodes.shell("three", f"ip route add {SERVERS['grey']} via 192.0.2.254 dev eth1 onlink")
        with counted(nodes, "three", "nft.egress_foreign"):
            assert not arrives(nodes, "grey-three")

        # The HTTP proxy and workers have sockets on the node, and do not run as root.
        with counted(nodes, "three", "nft.egress_foreign"):
            nodes.shell("three", f"! setpriv --reuid=65534 bash -c 'echo >/dev/udp/{SERVERS['grey']}/9'")
        assert client.get(nodes.control("three"), "addresses")[BLUE] == "eth1"
    finally:
        nodes.shell("router", "ip link delete second")


def tunnel_packet(nodes, vni, inner):
    stamp = vpc_tag(nodes.store.objects.get(Vpc, "blue").metadata.uid) + socket.inet_aton(BLUE)
    return b"\x08\0\0\0" + (vni << 8).to_bytes(4) + stamp + b"\x08\x00" + bytes(inner)


def test_only_nodes_reach_the_tunnel(nodes):
    ordinary = nodes.add_namespace("ordinary")
    nodes.shell(
        "one",
        f"ip link add cni0 up type veth peer eth0 netns {ordinary}; ip address add 10.244.0.1/24 dev cni0",
    )
    nodes.shell(
        "ordinary",
        "ip link set eth0 up; ip address add 10.244.0.2/24 dev eth0; ip route add default via 10.244.0.1",
    )

    with (
        open_socket(nodes, "servers", at=(SERVER, 0)) as server,
        counted(nodes, "one", "bpf.gateway_forbidden"),
    ):
        header = IP(src="169.254.77.4", dst=SERVER) / UDP(sport=2000, dport=server.getsockname()[1])
        for place in ("grey", "blue", "ordinary", "servers", "one"):
            with open_socket(nodes, place) as sender:
                sender.sendto(tunnel_packet(nodes, 0, header / place), (BLUE, TUNNEL_PORT))
        assert server.recv(100) == b"one"


def test_the_address_leads_into_no_subnet(nodes):
    nodes.move_address(BLUE, "one")
    vni = nodes.store.objects.get(Subnet, "grey").status.vni
    mac = bytes.fromhex(nodes.shell("grey", "ip -brief link show eth0").split()[2].replace(":", ""))

    with open_socket(nodes, "grey") as pod, open_socket(nodes, "two") as sender:
        header = IP(src="10.80.0.13", dst=POD) / UDP(sport=2000, dport=pod.getsockname()[1])
        for address in (BLUE, NODES["one"]):
            packet = tunnel_packet(nodes, vni, header / address)
            sender.sendto(packet[:8] + mac + packet[14:], (address, TUNNEL_PORT))
        assert pod.recv(100) == NODES["one"].encode()


# A rollback, and an uninstall


def test_the_earlier_release_can_rewrite_the_table(nodes, tmp_path):
    check_out(tmp_path / "earlier")
    nodes.add_namespace("rollback")
    for checkout, package in (ROOT, "networking"), (tmp_path / "earlier", "linux"):
        write = f"from juneau.node.{package} import egress_address_rules as rules;"
        write += f"rules.write({{'{BLUE}': '169.254.77.200'}})"
        nodes.shell("rollback", f'cd {checkout}; {sys.executable} -c "{write}"')
    assert f"snat to {BLUE}" in nodes.shell("rollback", "nft list table ip juneau_egress")


def test_uninstalling_leaves_no_rule(nodes):
    nodes.uninstall("two")
    try:
        left = nodes.shell("two", "nft list tables; ip rule")
        assert "juneau" not in left
        assert "169.254.77" not in left
    finally:
        nodes.start_daemon("two")
