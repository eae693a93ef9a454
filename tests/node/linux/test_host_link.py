"""The veth pair between the packet plane and the host network: forwarding and SNAT."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from types import SimpleNamespace
from typing import Any, cast

import pytest

from juneau.model.cluster import ClusterView, Machine
from juneau.model.ids import Mac
from juneau.node.networking import host_link, underlay_firewall
from juneau.node.networking.host_network import HostNetwork
from juneau.node.networking.netns import run_inside
from juneau.node.networking.rule_keeper import RuleKeeper
from juneau.node.process import doctor
from juneau.node.workers import egress_rules
from juneau.packetplane import PlaneError, PlaneSettings
from tests.node.linux.host_link_topology import (
    LINK,
    MTU,
    NODE,
    POOL,
    PORT,
    SERVER,
    HostLinkTopology,
    arrives,
    run,
)
from tests.node.linux.host_link_topology import connected as connected
from tests.node.linux.host_link_topology import world as world
from tests.stand_ins.refusing_nft import refuse

pytestmark = pytest.mark.root


def test_snated_packets_are_masqueraded_to_the_node_address_and_keep_their_port(connected: HostLinkTopology):
    with connected.connection("169.254.77.2") as (_, _, seen):
        assert seen == (NODE, PORT)


def test_packets_from_endpoints_keep_their_address(connected: HostLinkTopology):
    host_link.set_routes(connected.node, [POOL])
    with connected.connection(str(POOL[1])) as (_, _, seen):
        assert seen == (str(POOL[1]), PORT)


def test_connections_continue_when_the_next_daemon_takes_over(connected: HostLinkTopology):
    rules = connected.in_node("nft", "list", "ruleset")
    with connected.connection("169.254.77.2") as (client, server, _):
        first, second = connected.connect(), connected.connect()
        client.sendall(b"x")
        assert server.recv(1) == b"x"
        server.sendall(b"y")
        assert client.recv(1) == b"y"
    assert first == second
    assert connected.in_node("nft", "list", "ruleset") == rules


def routes(world: HostLinkTopology) -> set[str]:
    lines = world.in_node("ip", "route", "show", "dev", "juneau0").splitlines()
    return {line.split()[0] for line in lines}


def test_routes_are_exactly_those_of_the_pool(world: HostLinkTopology):
    world.connect()
    before = routes(world)
    assert before == {"169.254.77.0/30", "169.254.77.4"}
    for pool in (["10.9.0.0/24", "10.9.1.5/32"], ["10.9.0.0/24", "10.9.2.0/28"], []):
        for _ in range(2):
            host_link.set_routes(world.node, map(IPv4Network, pool))
            assert routes(world) == before | {cidr.removesuffix("/32") for cidr in pool}


def test_a_new_node_network_gets_a_new_link(world: HostLinkTopology):
    """A lab that was killed leaves the packet plane's end, while its namespace is being removed."""
    old = world.connect()
    world.node = world.machine
    new = world.connect()
    assert new.ifindex != old.ifindex
    assert "juneau0" in world.in_node("ip", "link")


def test_a_second_packet_plane_cannot_take_the_link(world: HostLinkTopology):
    world.connect()
    other: Callable[[], object] = lambda: host_link.connect("jhother", world.node, MTU)  # noqa: E731
    with pytest.raises(PlaneError, match="connect juneau0: it is connected elsewhere"):
        run_inside(world.plane, other)
    assert "jhother" not in run(world.plane, "ip", "link")
    run_inside(world.plane, lambda: host_link.remove("jhother", world.node))
    assert "masquerade" in world.in_node("nft", "list", "ruleset"), "the first one still needs its rules"


def test_a_link_that_another_daemon_has_left_is_deleted_as_advised(world: HostLinkTopology):
    world.connect()
    other = partial(host_link.connect, "jhother", world.node, MTU)
    with pytest.raises(PlaneError, match=r"stop the other node daemon.*then try: ip link delete juneau0"):
        run_inside(world.plane, other)

    world.in_node("ip", "link", "delete", "juneau0")
    run_inside(world.plane, other)
    assert "jhother" in run(world.plane, "ip", "link")


def remains(world: HostLinkTopology) -> tuple[list[str], str, str]:
    """Return the names of interfaces, the routes and the rules of the node."""
    names = [line.split()[0] for line in world.in_node("ip", "-br", "link").splitlines()]
    return names, world.in_node("ip", "route"), world.in_node("nft", "list", "ruleset")


def test_remove_leaves_nothing(world: HostLinkTopology):
    before = remains(world)
    world.connect()
    host_link.set_routes(world.node, [POOL])
    for _ in range(2):
        run_inside(world.plane, lambda: host_link.remove(LINK, world.node))
    after = remains(world)
    assert after == before


def test_a_cidr_that_the_node_routes_elsewhere_is_named(world: HostLinkTopology):
    world.connect()
    world.in_node("ip", "route", "add", str(POOL), "dev", "out")
    expected = r"add route 10.9.0.0/24 dev juneau0: .*File exists.* \(try: ip route show 10.9.0.0/24\)"
    with pytest.raises(PlaneError, match=expected):
        host_link.set_routes(world.node, [POOL])


def test_routes_without_a_link_are_an_error(world: HostLinkTopology):
    with pytest.raises(PlaneError, match="set the routes through juneau0: there is no juneau0"):
        host_link.set_routes(world.node, [POOL])


@pytest.mark.parametrize("lacking", ["nothing", "fib"])
def test_ordinary_pods_reach_no_end_of_the_overlay(
    connected: HostLinkTopology, lacking, monkeypatch, tmp_path
):
    """Otherwise they could send packets into any VPC."""
    tunnel, other, second = 14_789, 14_790, "192.0.2.9"
    run(connected.machine, "ip", "addr", "add", f"{second}/24", "dev", "eth0")
    connected.in_node("ip", "addr", "add", "192.0.2.8/24", "dev", "out")
    nodes = [IPv4Address(NODE), IPv4Address(SERVER[0])]
    pod, node, machine = connected.plane, connected.node, connected.machine

    assert arrives(pod, machine, (SERVER[0], tunnel))
    assert arrives(pod, node, (NODE, tunnel), SERVER[0])
    refuse(monkeypatch, tmp_path, lacking)
    run_inside(node, lambda: underlay_firewall.write(partial(underlay_firewall.rules, tunnel, nodes), nodes))
    assert not arrives(pod, machine, (SERVER[0], tunnel), wait_s=0.5)
    assert not arrives(pod, node, (NODE, tunnel), SERVER[0], wait_s=0.5)
    assert not arrives(machine, node, ("192.0.2.8", tunnel), wait_s=0.5)

    assert arrives(machine, node, (NODE, tunnel))
    assert arrives(pod, machine, (SERVER[0], other))
    assert arrives(pod, machine, (second, tunnel)), "it is no node"


async def test_flushed_rules_are_restored(connected: HostLinkTopology):
    plane = SimpleNamespace(settings=PlaneSettings(tunnel_name="tunnel"), put_nic=lambda _: None)
    link = host_link.HostLink(1, LINK, Mac("02:00:00:00:00:01"))
    network = HostNetwork(cast(Any, plane), link, connected.node, RuleKeeper())
    view = ClusterView()
    view.put(Machine("here", IPv4Address(NODE)))

    async def compare() -> str:
        await network.update(view, is_resync=True)
        return connected.in_node("nft", "list", "ruleset")

    before = await compare()
    assert "masquerade" in before
    assert f"elements = {{ {NODE} }}" in before
    connected.in_node("nft", "flush", "ruleset")
    assert await compare() == before


@pytest.mark.slow
async def test_without_fib_a_new_node_may_send_through_each_next_hop(connected, monkeypatch, tmp_path):
    refuse(monkeypatch, tmp_path, "fib")
    connected.in_node("sh", "-ec", """
        ip link add left up type veth peer right; ip link set right up
        ip route add 198.51.100.0/24 nexthop dev left nexthop dev right
    """)  # fmt: skip
    plane = SimpleNamespace(settings=PlaneSettings(tunnel_name="tunnel"))
    keeper = RuleKeeper()
    network = HostNetwork(
        plane, host_link.HostLink(1, LINK, Mac("02:00:00:00:00:01")), connected.node, keeper
    )
    view = ClusterView()
    for address, more in ((SERVER[0], ()), ("203.0.113.1", ()), ("198.51.100.1", ("left", "right"))):
        view.put(joined := Machine(address, IPv4Address(address)))
        await network.update(view, changed=[joined])
        chain = connected.in_node("nft", "list chain ip juneau input")
        assert set(chain.split('"')[1::2]) == {"lo", "out", *more}
    assert not keeper.problems


@pytest.mark.slow
@pytest.mark.parametrize("lacking", ["fib", "gateway_never", "notrack", "skgid", "dnat ip"])
def test_the_doctor_tries_all_rules(lacking, monkeypatch, tmp_path):
    refuse(monkeypatch, tmp_path, lacking)
    check = doctor._nft()
    assert (check.ok, lacking in check.found) == ((True, False) if lacking == "fib" else (False, True))


_AS_A_WORKER = """
import os, socket, sys
from juneau.linux import seccomp
os.setgid(int(sys.argv[1]))
seccomp.restrict()
for address in sys.argv[2:]:
    link = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM)
    link.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
    try:
        link.sendto(b"x", (address, 9))
        print(address)
    except PermissionError:
        pass
"""


@pytest.mark.slow
def test_a_worker_sends_nothing_that_the_node_would_receive(world):
    world.in_node(
        "sh",
        "-ec",
        "ip link set lo up; ip route add default dev out; ip addr add 2001:db8::1/64 dev out nodad",
    )
    run_inside(world.node, egress_rules.rules("tap", 14_789).write)
    own = NODE, "127.0.0.1", "192.0.2.255", "255.255.255.255", "224.0.0.1", "2001:db8::1", "ff05::1"
    sent = world.in_node(sys.executable, "-c", _AS_A_WORKER, str(egress_rules.FIRST_UID), *own, SERVER[0])
    assert sent.split() == [SERVER[0]]
