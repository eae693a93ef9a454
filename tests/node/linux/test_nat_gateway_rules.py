"""What the node's kernel does with packets of NATGateways that BPF has let pass."""

import socket
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from juneau.model.cluster import ClusterView
from juneau.node.networking import host_link, nat_gateway_rules, probe_routes
from juneau.node.networking.netns import run_inside
from tests.node.linux.host_link_topology import NODE, OTHER_NODE, POOL, PORT, SERVER, SOURCE, arrives
from tests.node.linux.host_link_topology import connected as connected
from tests.node.linux.host_link_topology import keeper as keeper
from tests.node.linux.host_link_topology import network as network
from tests.node.linux.host_link_topology import world as world
from tests.timing.waiting import until

pytestmark = pytest.mark.root


def send(netns, source, to):
    def once():
        with socket.socket(type=socket.SOCK_DGRAM) as client:
            client.bind((source, 0))
            client.sendto(b"x", (to, 53))

    run_inside(netns, once)


async def test_each_destination_in_the_cluster_is_dropped_and_counted(connected, network):
    rewrite = (
        "chain a { type nat hook prerouting priority dstnat; ip daddr 198.51.100.1 dnat to 192.0.2.2; };"
    )
    connected.in_node("nft", f"table ip balancer {{ {rewrite} }}")
    connected.in_node("ip", "route", "add", "198.51.100.2", "dev", "juneau0")
    assert arrives(connected.plane, connected.machine, (SERVER[0], 53), SOURCE)
    expected = dict.fromkeys((*nat_gateway_rules.COUNTERS, *probe_routes.RULES.counters), 0)
    for netns, source, to, counter in (
        (connected.plane, SOURCE, NODE, "gateway_to_node"),  # no Node has this address
        (connected.plane, SOURCE, "169.254.77.1", "gateway_to_node"),
        (connected.plane, SOURCE, OTHER_NODE, "gateway_never"),
        (connected.plane, SOURCE, str(POOL[7]), "gateway_never"),
        (connected.plane, SOURCE, "198.51.100.2", "gateway_never"),
        (connected.plane, SOURCE, "198.51.100.1", "gateway_rewritten"),
        (connected.machine, SERVER[0], SOURCE, "gateway_unasked"),
    ):
        send(netns, source, to)
        expected[counter] += 1

        async def is_counted():
            return await network.drops() == expected

        await until(is_counted)
    await network.update(ClusterView(), is_resync=True)
    assert await network.drops() == expected, "writing the rules again keeps the counters"


async def test_egress_is_snated_to_the_nodes_address_also_after_a_flush(connected, network, keeper):
    assert await keeper.restore(nullcontext()) == []
    connected.in_node("nft", "flush", "set", "ip", "juneau", "gateway_never")
    assert await keeper.restore(nullcontext()) == ["rules of the nftables table ip juneau"]
    connected.in_node("nft", "flush", "ruleset")
    connected.in_node("ip", "route", "del", SOURCE)
    assert not run_inside(connected.node, host_link.is_configured)
    connected.connect()
    await keeper.restore(nullcontext())
    with connected.connection(SOURCE) as (_, _, seen):
        assert seen == (NODE, PORT)


async def test_the_link_of_a_release_without_gateways_is_taken_over(connected, network):
    connected.in_node("nft", "flush", "ruleset")
    connected.in_node("ip", "route", "del", SOURCE)
    run_inside(connected.node, host_link.write_rules)
    addresses = connected.in_node("ip", "-4", "-o", "address")
    with connected.connection("169.254.77.2") as (client, server, _):
        connected.connect()
        await network.update(ClusterView(), is_resync=True)
        client.sendall(b"x")
        server.sendall(server.recv(1))
        assert client.recv(1) == b"x"
    assert connected.in_node("ip", "-4", "-o", "address") == addresses
    assert arrives(connected.plane, connected.machine, (SERVER[0], 53), SOURCE)


@pytest.mark.parametrize(
    ("damage", "what"),
    [
        ("nft flush ruleset", "rules of the nftables table ip juneau"),
        ("ip route delete 0.77.0.0/16", "routes through juneau0"),
        ("ip rule delete to 0.77.0.0/16", "routes through juneau0"),
        ("ip rule delete lookup 6976877", "routing rules or routes for probes"),
    ],
)
async def test_a_resync_reports_what_it_has_restored(connected, network, keeper, damage, what):
    """It may come between the damage and the next check for what is missing."""

    async def compare():
        await network.update(ClusterView(service_cidr=POOL), is_resync=True)
        await network.set_probed([SimpleNamespace(ip=POOL[5], probes=((20_020, 80),))])
        return await keeper.restore(nullcontext())

    assert await compare() == await compare() == []
    connected.in_node(*damage.split())
    assert await compare() == [what]
    assert await compare() == []
