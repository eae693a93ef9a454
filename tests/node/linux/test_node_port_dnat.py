"""DNAT for node ports and load balancers in a real kernel: what it translates, and what a change costs."""

from __future__ import annotations

import asyncio
import socket
from collections import Counter
from contextlib import nullcontext
from functools import partial
from ipaddress import IPv4Address
from itertools import repeat

import pytest

from juneau.linux import netlink_dumps
from juneau.node.features import node_port_dnat
from juneau.node.features.node_port_dnat import Dnat
from juneau.node.features.node_ports import BALANCER_PORTS, NodePortSpec, Port
from juneau.node.networking import (
    conntrack,
    host_link,
    nft_elements,
    nftables,
    node_port_rules,
    underlay_firewall,
)
from juneau.node.networking.netns import run_inside
from juneau.node.networking.rule_keeper import RuleKeeper
from tests.node.linux.host_link_topology import NODE, SERVER
from tests.node.linux.host_link_topology import connected as connected
from tests.node.linux.host_link_topology import world as world
from tests.timing.waiting import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.root

TCP, UDP = 6, 17
BALANCER = IPv4Address("198.51.100.80")
OWN = [IPv4Address(NODE)]
EARLIER_RULES = nftables.Rules(
    node_port_rules.TABLE,
    [
        nftables.Chain(
            hook,
            f"nat hook {hook} priority -99",
            [f"ip daddr {BALANCER} tcp dport 80 ip saddr {SERVER[0]} dnat to 0.77.117.48:30000"],
        )
        for hook in ("prerouting", "output")
    ],
)
"""As release 129327f writes them."""


def exposure(name, *ports, balancers=(), clients=()):
    return NodePortSpec("default", name, tuple(Port(*each) for each in ports), tuple(balancers), clients)


def large(proto=TCP):
    ports = [(1 + number, proto, 31_000 + number) for number in range(1_000)]
    return exposure("large", *ports, balancers=[BALANCER + number for number in range(1, 100)])


class DnatHarness:
    def __init__(self, places):
        self.places, self.admitted = places, True
        self.keeper = RuleKeeper()
        self.dnat = Dnat(self.inside, lambda node_port, client: self.admitted, self.keeper)

    async def inside(self, work):
        return await asyncio.to_thread(run_inside, self.places.node, work)

    async def put(self, *exposures, own=OWN):
        changed = await self.dnat.put(node_port_dnat.NODE, map(node_port_rules.node_address, own))
        for each in exposures:
            changed += await self.dnat.put((each.namespace, each.name), each.elements(OWN))
        await self.dnat.write(changed)
        await until(lambda: self.dnat.is_idle)

    def call(self, address, port, proto=TCP):
        """Send a first packet from the other machine, and return its destination after DNAT."""
        kind = socket.SOCK_STREAM if proto == TCP else socket.SOCK_DGRAM
        with run_inside(self.places.machine, partial(socket.socket, type=kind)) as client:
            client.setblocking(False)
            client.connect_ex((str(address), port))
            if proto == UDP:
                client.send(b"x")
            return self.reached().get(client.getsockname()[1])

    def reached(self):
        """Return the destinations after DNAT, by the client's port."""
        return {
            int.from_bytes(original.src_port): f"{IPv4Address(reply.src)}:{int.from_bytes(reply.src_port)}"
            for original, reply, _ in run_inside(self.places.node, lambda: list(conntrack.entries()))
        }

    def dialled(self):
        """Return the destinations of all entries before DNAT."""
        return {
            (str(IPv4Address(original.dst)), int.from_bytes(original.dst_port), original.proto)
            for original, _, _ in run_inside(self.places.node, lambda: list(conntrack.entries()))
        }

    def rules(self):
        return self.places.in_node("nft", "--terse", "list", "table", "ip", "juneau_in")


@pytest.fixture
async def harness(connected, monkeypatch):
    monkeypatch.setattr(node_port_dnat, "_REPEAT_AFTER_S", ())
    host_link.set_routes(connected.node, [node_port_rules.RANGE])
    made = DnatHarness(connected)
    yield made
    await made.dnat.close()


@pytest.fixture
def work(monkeypatch):
    """Counts runs of nft, elements written, and entries read from the kernel."""
    counted = Counter()

    def count(owner, name, amount):
        real = getattr(owner, name)

        def counting(*args):
            counted[name] += amount(*args)
            return real(*args)

        monkeypatch.setattr(owner, name, counting)

    count(nftables.Rules, "write", lambda _: 1)
    count(nft_elements, "commit", lambda _, deleted, added: len(deleted) + len(added))
    count(conntrack, "entries", lambda *_: 1)
    count(netlink_dumps, "nested", lambda _: 1)
    return counted


async def test_node_ports_and_load_balancers_are_dnated_to_their_endpoints(harness):
    web = exposure("web", (80, TCP, 30_000), (53, UDP, 30_001), balancers=[BALANCER])
    closed = exposure("closed", (81, TCP, 30_002), balancers=[BALANCER], clients=("10.0.0.0/8",))
    await harness.put(web, closed)
    assert harness.call(NODE, 30_000) == harness.call(BALANCER, 80) == "0.77.117.48:30000"
    assert harness.call(NODE, 30_001, UDP) == harness.call(BALANCER, 53, UDP) == "0.77.117.49:30001"
    assert (harness.call(NODE, 30_002), harness.call(BALANCER, 81)) == ("0.77.117.50:30002", "0.77.0.0:30002")
    assert harness.call(NODE, 30_000, UDP) == f"{NODE}:30000"
    assert harness.call(BALANCER, 30_000) is None


async def test_a_node_port_wins_and_then_the_first_service_by_name(harness):
    first = exposure("a", (80, TCP, 30_000), (30_001, TCP, 30_002), balancers=[BALANCER, *OWN])
    await harness.put(exposure("b", (80, TCP, 30_001), balancers=[BALANCER]), first)
    assert (harness.call(BALANCER, 80), harness.call(NODE, 30_001)) == (
        "0.77.117.48:30000",
        "0.77.117.49:30001",
    )
    await harness.put(exposure("a"))
    assert harness.call(BALANCER, 80) == "0.77.117.49:30001"
    await harness.put(exposure("b"))
    assert "juneau_in" not in harness.places.in_node("nft", "list", "tables")


async def test_another_service_adds_nothing_to_the_rules_to_a_change_or_to_the_check(harness, work):
    async def costs(number):
        work.clear()
        await harness.put(exposure("small", (80, TCP, number), balancers=[BALANCER]))
        assert await harness.dnat.is_there()
        assert harness.call(BALANCER, 80).endswith(f":{number}")
        return harness.rules(), work["write"], work["commit"], work["nested"] < 100

    await costs(30_000)
    alone = await costs(30_001)
    await harness.put(large())
    assert await costs(30_002) == alone == (harness.rules(), 0, 4, True)


@pytest.mark.parametrize("is_first", [True, False])
async def test_a_change_waits_for_one_transaction_of_a_large_service_at_most(harness, work, is_first):
    async def write(found):
        await harness.dnat.write(await harness.dnat.put((found.namespace, found.name), found.elements(OWN)))

    await harness.put(*([] if is_first else [exposure("earlier", (80, TCP, 30_001))]))
    work.clear()
    await write(large())
    await write(exposure("small", (80, TCP, 30_000)))
    assert work["commit"] <= 4 * nft_elements.AT_ONCE
    assert harness.call(NODE, 30_000) == "0.77.117.48:30000"
    await until(lambda: harness.dnat.is_idle)
    assert harness.call(BALANCER + 4, 1_000) == "0.77.124.255:31999"


def test_the_elements_of_a_service_are_bounded_and_have_the_nodes_own_address():
    found = exposure("large", *large().ports, balancers=[*large().balancers, *OWN])
    assert len(list(found.elements(OWN))) == 5_000 <= len(found.ports) + BALANCER_PORTS
    assert OWN[0] in found.served_balancers(OWN)


async def test_a_thousand_changed_ports_share_their_conntrack_dumps(harness, work):
    await harness.put(exposure("small", (80, TCP, 30_000)))
    assert harness.call(NODE, 31_999, UDP) == f"{NODE}:31999"
    assert harness.call(NODE, 32_000, UDP) == f"{NODE}:32000"
    work.clear()
    await harness.put(large(UDP))
    assert work["entries"] <= work["commit"] / nft_elements.AT_ONCE + 1
    assert list(harness.reached().values()) == [f"{NODE}:32000"]


@pytest.mark.parametrize(
    "damage", ["flush ruleset", "flush table ip juneau_in", "flush map ip juneau_in balancers"]
)
async def test_what_another_process_flushes_is_restored_also_after_a_later_change(harness, damage):
    await harness.put(exposure("web", (80, TCP, 30_000), balancers=[BALANCER]))
    harness.places.in_node("nft", damage)
    assert not await harness.dnat.is_there()
    await harness.put(exposure("later", (81, TCP, 30_001), balancers=[BALANCER]))
    await harness.keeper.restore(nullcontext())
    assert await harness.dnat.is_there()
    assert [harness.call(BALANCER, port) for port in (80, 81)] == ["0.77.117.48:30000", "0.77.117.49:30001"]


async def test_upgrade_and_rollback_keep_the_connections_of_clients_in_range(harness):
    web = exposure("web", (80, TCP, 30_000), balancers=[BALANCER], clients=(SERVER[0],))
    await harness.inside(EARLIER_RULES.write)
    running = harness.call(BALANCER, 80)
    await harness.put(web, exposure("gone", (81, TCP, 30_001)))
    assert list(harness.reached().values()) == [running] == ["0.77.117.48:30000"]
    assert harness.call(BALANCER, 80) == "0.77.0.0:30000"

    await harness.inside(EARLIER_RULES.write)
    assert (harness.call(BALANCER, 80), harness.call(NODE, 30_001)) == (running, None)

    again = DnatHarness(harness.places)
    again.admitted = False
    await again.put(web)
    assert list(again.reached().values()) == ["0.77.0.0:30000"]
    assert again.call(NODE, 30_001) is None


GAME = exposure("game", (5_060, UDP, 30_001), (5_060, TCP, 30_001), balancers=[BALANCER])
OTHER = exposure("other", (80, TCP, 30_000))
KUBE_PROXY = nftables.Table("ip", "kube_proxy")


def serve_in_kube_proxy():
    """Write rules like those of kube-proxy for GAME on the cluster network, and for an unrelated Service."""
    lines = ["meta l4proto { tcp, udp } th dport { 5060, 30001, 30002 } dnat to 192.0.2.2:7"]
    nftables.Rules(
        KUBE_PROXY, [nftables.Chain("services", "nat hook prerouting priority -100", lines)]
    ).write()


async def test_udp_entries_of_kube_proxy_are_deleted_when_a_service_moves_into_a_vpc(harness):
    await harness.put(OTHER)
    await harness.inside(serve_in_kube_proxy)
    calls = (NODE, 30_001, UDP), (BALANCER, 5_060, UDP), (NODE, 30_001, TCP), (NODE, 30_002, UDP)
    assert {harness.call(*each) for each in calls} == {"192.0.2.2:7"}
    await harness.inside(KUBE_PROXY.remove)
    await harness.put(GAME)
    assert harness.dialled() == {(NODE, 30_001, TCP), (NODE, 30_002, UDP)}


async def test_udp_entries_that_kube_proxy_makes_after_the_move_are_deleted_too(harness, monkeypatch):
    monkeypatch.setattr(node_port_dnat, "_REPEAT_AFTER_S", repeat(0.05))
    await harness.put(OTHER)
    await harness.inside(serve_in_kube_proxy)
    await harness.put(GAME)
    await until(lambda: harness.call(NODE, 30_001, UDP) == "192.0.2.2:7")
    await harness.inside(KUBE_PROXY.remove)
    await until(lambda: not harness.dialled())


async def test_udp_entries_follow_the_addresses_of_the_node(harness):
    await harness.put(GAME, own=[BALANCER + 1])
    assert harness.call(NODE, 30_001, UDP) == f"{NODE}:30001"
    await harness.put(GAME)
    assert not harness.dialled()
    assert harness.call(NODE, 30_001, UDP) == "0.77.117.49:30001"
    await harness.put(GAME, own=[BALANCER + 1])
    assert not harness.dialled()


@pytest.mark.parametrize("remaining", [(), (OTHER,)], ids=["the last Service", "the table was flushed"])
async def test_udp_entries_of_a_service_that_was_deleted_while_no_daemon_ran_are_deleted(harness, remaining):
    await harness.put(GAME, *remaining)
    assert harness.call(NODE, 30_001, UDP) == harness.call(BALANCER, 5_060, UDP) == "0.77.117.49:30001"
    assert harness.call(NODE, 30_002, UDP)
    if remaining:
        harness.places.in_node("nft", "delete table ip juneau_in")
    again = DnatHarness(harness.places)
    await again.put(*remaining)
    await again.dnat.close()
    assert harness.dialled() == {(NODE, 30_002, UDP)}


@pytest.mark.parametrize("more", [(), ((40_000, UDP, 30_002),)], ids=["one port", "several ports"])
async def test_a_udp_entry_that_the_former_server_has_opened_is_deleted(harness, more):
    await harness.put(OTHER)
    for port in (30_001, 40_000):
        with await harness.inside(partial(socket.socket, type=socket.SOCK_DGRAM)) as server:
            server.bind((NODE, port))
            server.sendto(b"x", (SERVER[0], port))
    assert len(harness.dialled()) == 2
    await harness.put(exposure("sip", (30_001, UDP, 30_001), *more, balancers=OWN))
    assert harness.dialled() == {(SERVER[0], 40_000, UDP)}, "an ephemeral port is that of a client"


def test_packets_of_the_overlay_make_no_conntrack_entries(connected):
    run_inside(connected.node, underlay_firewall.rules(14_789, [*OWN, IPv4Address(SERVER[0])]).write)
    udp = partial(socket.socket, type=socket.SOCK_DGRAM)
    for port in (14_789, 14_790):
        with run_inside(connected.node, udp) as here, run_inside(connected.machine, udp) as there:
            for end, address in ((here, NODE), (there, SERVER[0])):
                end.settimeout(WAIT_TIMEOUT_S)
                end.bind((address, port))
            for sender, receiver in ((here, there), (there, here)):
                sender.sendto(b"x", receiver.getsockname())
                assert receiver.recv(1) == b"x"
    found = run_inside(connected.node, lambda: list(conntrack.entries()))
    assert [int.from_bytes(each.original.dst_port) for each in found] == [14_790]
