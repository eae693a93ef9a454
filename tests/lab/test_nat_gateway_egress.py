"""Egress through NATGateways, with real packets. gateway_lab.py shows the topology."""

import errno
import os
import signal
import socket
import struct
from functools import partial
from pathlib import Path

import pytest

from juneau.node.networking.host_link import GATEWAY_SOURCE
from juneau.node.observe import client
from tests.harness.measurements import measure_seconds
from tests.lab.gateway_lab import (
    CLIENT,
    LISTED,
    MANIFESTS,
    METADATA,
    NARROW,
    NARROW_MTU,
    NODE,
    PUBLIC,
    ROUTER,
    UNLISTED,
    both_at_once,
    egress_manifests,
    gateway,
    routes,
    world_with,
)
from tests.lab.labcli import pod
from tests.manifests.manifest_text import vpc
from tests.node.observe.scraped_metrics import scrape, total
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root

ORDINARY, POOL = "10.244.0.9", "10.250.0.2"
IP_MTU = 14


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    default = "{service: {provider: {natSourceSubnet: default}}, endpointPool: {cidrs: [10.250.0.0/28]}}"
    more = f"---\n{vpc('default', default)}{pod('ordinary', 'default', ORDINARY)}"
    with world_with(tmp_path_factory.mktemp("gateway"), MANIFESTS + more) as made:
        yield made


def drops(world, reason):
    return client.get(world.lab.state.control, "drops")["plane"].get(reason, 0)


def trace(world, source, target):
    return client.get(world.lab.state.control, "trace", {"source": source, "target": target})


def dropped(world, reason, send):
    """Call `send` until a packet is dropped for this reason."""
    before = drops(world, reason)
    wait_until(lambda: (send(), drops(world, reason) > before)[1])


def has_conntrack_entry(world, server_address, client_address):
    reply_tuple = f"sport={server_address[1]} dport={client_address[1]} "
    entries = world.inside("node", Path("/proc/thread-self/net/nf_conntrack").read_text).splitlines()
    return any(reply_tuple in each and str(GATEWAY_SOURCE) in each for each in entries)


def reply_is_dropped(world, server, client_address):
    """BPF counts a reply to an ended flow only until the daemon has deleted the kernel's conntrack entry.

    That takes about 2 s. Afterwards the node does not reverse the SNAT, so the reply never reaches BPF.
    """
    before = drops(world, "bpf.no_flow")

    def is_decided():
        server.sendto(b"late", client_address)
        has_entry = has_conntrack_entry(world, server.getsockname(), client_address)
        return drops(world, "bpf.no_flow") > before or not has_entry

    wait_until(is_decided)


def change(world, text, target, result):
    world.apply(text)
    wait_until(lambda: trace(world, "green", target)["result"] == result)


@pytest.fixture
def restored(world):
    yield
    change(world, egress_manifests("green"), LISTED, "passes")
    wait_until(lambda: trace(world, "green", UNLISTED)["counter"] == "bpf.gateway_private")


def echoed(sender, server, data=b"x"):
    """Send a datagram there and back. Return the source that the server sees."""
    sender.sendto(data, server.getsockname())
    got, seen = server.recvfrom(65_535)
    while not got:  # the rest of a flood
        got, seen = server.recvfrom(65_535)
    server.sendto(got, seen)
    assert sender.recvfrom(65_535) == (data, server.getsockname())
    return seen


def has_nothing(receiver):
    receiver.setblocking(False)
    with pytest.raises(BlockingIOError):
        receiver.recv(1)
    return True


# Allowed traffic


@pytest.mark.parametrize("address", [PUBLIC, LISTED, NARROW])
def test_two_vpcs_with_one_address_and_port_reach_one_server_at_once(world, address):
    blue, green = both_at_once(world, address, 4 << 20)
    assert (blue[0], green[0]) == (NODE, NODE)
    assert blue != green


@pytest.mark.parametrize(("address", "size"), [(PUBLIC, 10), (PUBLIC, 20_000), (NARROW, 20_000)])
def test_datagrams_and_their_fragments_return_to_their_own_vpc(world, address, size):
    with (
        world.udp("servers", (address, 0)) as server,
        world.udp("blue", (CLIENT, 5000)) as blue,
        world.udp("green", (CLIENT, 5000)) as green,
    ):
        seen = [echoed(blue, server, b"b" * size), echoed(green, server, b"g" * size)]
        assert [each[0] for each in seen] == [NODE, NODE]
        server.sendto(b"for blue", seen[0])
        assert blue.recv(100) == b"for blue"
        assert has_nothing(green)


@pytest.mark.parametrize("size", [56, 5000])
def test_ping_is_answered_by_the_server(world, size):
    def echoes():
        return int(world.shell("servers", "nstat -asz IcmpInEchos").split()[-2])

    before = echoes()
    for place in ("blue", "green"):
        assert f"bytes from {PUBLIC}" in world.shell(place, f"ping -nc1 -W60 -s{size} {PUBLIC}")
    assert echoes() == before + 2


def test_icmp_errors_reach_the_sender_with_the_address_of_the_router(world):
    assert f"From {ROUTER} icmp_seq=1 Time to live" in world.shell("blue", f"! ping -nc1 -W60 -t3 {PUBLIC}")
    with world.udp("blue") as sender:
        sender.connect((PUBLIC, 9))
        sender.send(b"x")
        with pytest.raises(ConnectionRefusedError):
            sender.recv(1)


def test_path_mtu_discovery_works_through_the_gateway(world):
    world.shell("green", "ip route flush cache")
    with world.udp("green") as sender:
        sender.connect((NARROW, 9))
        assert sender.getsockopt(socket.IPPROTO_IP, IP_MTU) > NARROW_MTU + 28
        sender.send(bytes(NARROW_MTU))
        with pytest.raises(OSError, match="Message too long"):
            sender.recv(1)
        assert sender.getsockopt(socket.IPPROTO_IP, IP_MTU) == NARROW_MTU


def test_metrics_count_for_each_gateway(world):
    before = scrape(world.lab)
    with world.udp("servers", (PUBLIC, 0)) as server, world.udp("blue") as sender:
        echoed(sender, server, bytes(1000))
    after = scrape(world.lab)

    def grown(name, vpc="blue", **labels):
        name, labels = f"gateway_{name}_total", labels | {"vpc": vpc, "gateway": vpc}
        return total(after, name, **labels) - total(before, name, **labels)

    assert (grown("connections"), grown("connections", "green")) == (1, 0)
    assert grown("bytes", direction="to_backend") >= 1028 <= grown("bytes", direction="to_client")


# Denied traffic


def test_nothing_in_the_cluster_is_reachable_even_if_it_is_listed(world, restored):
    change(world, gateway("green", "0.0.0.0/0"), UNLISTED, "passes")
    advice = {
        NODE: "spec.apiServer: true in Vpc green",  # in a lab, the node has the API server
        "10.96.0.1": "spec.apiServer: true in Vpc green",
        "10.96.9.9": "juneau get services",
        ORDINARY: "behind a Service",
        POOL: "create a VpcEndpoint",
        **dict.fromkeys((METADATA, "169.254.77.1", "100.100.100.200", "168.63.129.16", "240.0.0.1"), ""),
    }
    with (
        world.udp("green") as sender,
        world.udp("servers", (METADATA, 80)) as metadata,
        world.udp("node", ("", 80)) as node,
        world.udp("ordinary", ("", 80)) as ordinary,
    ):
        for address, expected in advice.items():
            before = drops(world, "bpf.gateway_forbidden")
            sender.sendto(b"x", (address, 80))
            with world.socket("green") as caller:
                caller.setblocking(False)
                assert caller.connect_ex((address, 80)) == errno.EINPROGRESS
            wait_until(lambda: drops(world, "bpf.gateway_forbidden") >= before + 2)  # noqa: B023
            found = trace(world, "green", f"{address}:80")
            assert (found["result"], found["counter"]) == ("dropped", "bpf.gateway_forbidden")
            assert f"no NATGateway forwards to {address}" in found["cause"]
            assert expected in found["advice"]
        assert all(map(has_nothing, (metadata, node, ordinary)))


def test_a_private_address_is_denied_until_it_is_listed(world, restored):
    with world.udp("servers", (UNLISTED, 0)) as server, world.udp("green") as sender:
        dropped(world, "bpf.gateway_private", lambda: sender.sendto(b"early", server.getsockname()))
        found = trace(world, "green", f"{UNLISTED}:80")
        assert f"add {UNLISTED}/32 to its spec.allowedPrivateCIDRs" in found["advice"]
        assert "NATGateway green" in found["cause"]
        change(world, gateway("green", f"{UNLISTED}/32"), UNLISTED, "passes")
        echoed(sender, server)
    assert trace(world, "blue", UNLISTED)["result"] == "dropped"


@pytest.mark.parametrize(("target", "reason"), [(ORDINARY, "rewritten"), (NODE, "to_node")])
def test_packets_that_the_node_dnats_into_the_cluster_are_dropped(world, target, reason):
    """As kube-proxy does for the address of a load balancer."""
    chain = f"type nat hook prerouting priority dstnat; ip daddr 11.0.0.99 dnat to {target};"
    world.shell("node", f"nft 'table ip balancer {{ chain a {{ {chain} }}; }}'")
    try:
        with world.udp("blue") as sender, world.udp("ordinary" if target == ORDINARY else "node") as inside:
            to = "11.0.0.99", inside.getsockname()[1]
            dropped(world, f"nft.gateway_{reason}", lambda: sender.sendto(b"x", to))
            assert has_nothing(inside)
    finally:
        world.shell("node", "nft delete table ip balancer")


def test_other_protocols_are_dropped(world):
    with world.inside("blue", lambda: socket.socket(type=socket.SOCK_RAW, proto=socket.IPPROTO_GRE)) as raw:
        dropped(world, "bpf.gateway_protocol", lambda: raw.sendto(bytes(20), (PUBLIC, 0)))


def test_only_the_destination_server_and_port_can_reply(world):
    with (
        world.udp("servers", (PUBLIC, 0)) as server,
        world.udp("servers", (PUBLIC, 0)) as other_port,
        world.udp("servers", (LISTED, server.getsockname()[1])) as other_address,
        world.udp("blue") as sender,
    ):
        seen = echoed(sender, server)
        other_port.sendto(b"stranger", seen)
        other_address.sendto(b"stranger", seen)
        echoed(sender, server)
        assert has_nothing(sender)


def test_an_egress_policy_selects_servers_and_allows_their_replies(world):
    allowed = f"[{{to: [{{ipBlock: {{cidr: {PUBLIC}/32}}}}], ports: [{{protocol: UDP, port: 53}}]}}]"
    policy = (
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {name: out}\n"
        f"spec: {{podSelector: {{}}, policyTypes: [Ingress, Egress], egress: {allowed}}}\n"
    )
    with (
        world.udp("servers", (PUBLIC, 53)) as server,
        world.udp("servers", (PUBLIC, 54)) as other_port,
        world.udp("servers", (LISTED, 53)) as other_address,
        world.udp("green") as sender,
    ):
        echoed(sender, other_address)
        try:
            change(world, policy, f"{LISTED}:53/udp", "dropped")
            for closed in (other_port, other_address):
                dropped(world, "bpf.policy_egress", partial(sender.sendto, b"x", closed.getsockname()))
            echoed(sender, server)
            assert all(map(has_nothing, (other_port, other_address)))
            assert "NetworkPolicy out" in trace(world, "green", f"{LISTED}:53/udp")["cause"]
        finally:
            world.lab.ok("delete", "networkpolicy", "out")
            wait_until(
                lambda: {trace(world, each, LISTED)["result"] for each in ("blue", "green")} == {"passes"}
            )


def test_a_new_gateway_in_a_lab_without_uplink_gets_a_warning(world):
    assert "--uplink" in world.apply(gateway("blue").replace("name: blue", "name: second"))


@pytest.mark.measures
@pytest.mark.parametrize(
    ("revoked", "reason", "advice"),
    [
        (routes("green"), "no_route", "natGateway: green}} to its spec.routes"),
        (gateway("green", ""), "gateway_private", "spec.allowedPrivateCIDRs"),
        (None, "blackhole", "create it"),
    ],
    ids=["route", "range", "gateway"],
)
def test_established_flows_stop_when_their_permission_is_revoked(world, restored, revoked, reason, advice):
    with (
        world.connection("green", LISTED) as (caller, called),
        world.connection("blue", LISTED) as (other, other_called),
        world.udp("servers", (LISTED, 0)) as server,
        world.udp("green") as sender,
    ):
        seen = echoed(sender, server)
        ends = called.getsockname(), called.getpeername()
        assert has_conntrack_entry(world, *ends)
        world.apply(revoked) if revoked else world.lab.ok("delete", "natgateway", "green")
        with measure_seconds("change.revoked_gateway"):
            dropped(world, f"bpf.{reason}", lambda: sender.sendto(b"x", server.getsockname()))
        reply_is_dropped(world, server, seen)
        if reason == "gateway_private":
            called.send(b"late")
            with pytest.raises(ConnectionResetError):
                caller.recv(1)
        else:
            dropped(world, "bpf.no_flow", lambda: called.send(b"late"))
            dropped(world, f"bpf.{reason}", lambda: caller.send(b"late"))
            assert has_nothing(caller)
        assert advice in trace(world, "green", LISTED)["advice"]
        other.sendall(b"still")
        assert other_called.recv(5) == b"still"
        for end in (caller, called):  # or they would send again during later tests
            end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        assert has_nothing(sender)
        try:
            assert has_nothing(called)
        except ConnectionResetError:  # without the entry, the node's kernel resets a retransmission
            assert not has_conntrack_entry(world, *ends)


def test_one_vpc_cannot_use_up_the_source_ports(world):
    with (
        world.udp("servers", (PUBLIC, 0)) as server,
        world.inside("blue", lambda: socket.socket(type=socket.SOCK_RAW, proto=socket.IPPROTO_UDP)) as raw,
    ):
        port = server.getsockname()[1]
        server.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)
        for source in range(1, 30_000):
            raw.sendto(struct.pack("!HHHH", source, port, 8, 0), (PUBLIC, 0))
        assert drops(world, "bpf.no_source_port") > 5_000
        server.close()
        with world.udp("servers", (PUBLIC, port)) as server:
            for place in ("green", "node") * 20:
                with world.udp(place) as sender:
                    seen = echoed(sender, server)
                    if place == "node":
                        assert seen == (NODE, sender.getsockname()[1])
                    else:
                        assert seen[1] < 20_000, "the node has the ports above for itself"


def test_flows_continue_while_the_node_daemon_restarts(world):
    with world.connection("blue", PUBLIC) as (caller, called):
        before = world.lab.status()["nodePid"]
        os.kill(before, signal.SIGKILL)
        echo(caller, called)
        wait_until(lambda: world.lab.status()["nodePid"] != before)
        wait_until(lambda: client.get(world.lab.state.control, "progress").get("idle"))
        echo(caller, called)


def echo(caller, called):
    caller.sendall(b"?")
    called.sendall(called.recv(1))
    assert caller.recv(1) == b"?"
