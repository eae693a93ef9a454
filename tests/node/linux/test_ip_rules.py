"""Our ip rules beside CNI plugins that route or filter Pod traffic. The other machine acts as such a Pod."""

from __future__ import annotations

import json
import socket
from ipaddress import IPv4Network

import pytest

from juneau.node.networking import host_link
from juneau.node.networking.netns import run_inside
from tests.node.linux.host_link_topology import LINK, NODE, POOL, PORT, SERVER, arrives
from tests.node.linux.host_link_topology import connected as connected
from tests.node.linux.host_link_topology import world as world

pytestmark = pytest.mark.root

EKS = f"""
ip link add eth1 type veth peer cloud
ip link set eth1 up
ip link set cloud up
ip route add default dev eth1 table 2
ip rule add priority 512 to {SERVER[0]} lookup main
ip rule add priority 1536 from {SERVER[0]} lookup 2
"""
"""What the plugin of EKS makes for a Pod whose address belongs to the node's second interface."""
CILIUM = "ip rule add priority 100 lookup local; ip rule delete priority 0"
"""Its agent moves the rule for the node's own addresses behind ours."""


@pytest.fixture
def node(connected):
    connected.in_node("sh", "-ec", EKS)
    host_link.set_routes(connected.node, [POOL])
    return connected


def destinations(node):
    rules = json.loads(node.in_node("ip", "-json", "rule", "show", "priority", "89"))
    return sorted(f"{rule['dst']}/{rule.get('dstlen', 32)}" for rule in rules)


def test_a_pod_with_its_own_routing_table_replies_to_a_vpc(node):
    with node.connection("169.254.77.2") as (client, server, seen):
        server.sendall(b"x")
        assert (client.recv(1), seen) == (b"x", (NODE, PORT))


def test_it_reaches_an_endpoint_of_the_default_vpc_only_with_our_rule(node):
    assert arrives(node.machine, node.plane, (str(POOL[1]), PORT))
    node.in_node("ip", "rule", "delete", "to", str(POOL))
    assert not arrives(node.machine, node.plane, (str(POOL[1]), PORT), wait_s=0.5)
    assert not run_inside(node.node, lambda: host_link.has_routes([POOL]))
    host_link.set_routes(node.node, [POOL])
    assert run_inside(node.node, lambda: host_link.has_routes([POOL]))


def test_the_node_gets_replies_if_the_rule_for_local_addresses_comes_later(node):
    """Replies to the kubelet's probes go to the address of `juneau0`."""
    node.in_node("sh", "-ec", CILIUM)
    to = ("169.254.77.2", PORT)
    with (
        run_inside(node.plane, lambda: socket.create_server(to)),
        run_inside(node.node, lambda: socket.create_connection(to, 60)) as client,
    ):
        assert client.getsockname()[0] == "169.254.77.1"


def test_the_rules_follow_the_routes_and_those_of_others_stay(node):
    node.in_node("ip", "rule", "add", "priority", "89", "to", "198.51.100.0/24", "lookup", "main")
    host_link.set_routes(node.node, [IPv4Network("10.9.2.0/28")])
    assert destinations(node) == ["10.9.2.0/28", "169.254.77.2/32", "169.254.77.4/32", "198.51.100.0/24"]
    run_inside(node.plane, lambda: host_link.remove(LINK, node.node))
    assert destinations(node) == ["198.51.100.0/24"]


def test_a_policy_on_the_clients_node_sees_the_source_that_the_guide_names(node):
    """Calico and kube-router filter forwarded packets before SNAT."""
    rules = "ct state established accept; ip saddr 169.254.77.2 accept"
    node.in_node(
        "nft",
        f"table ip plugin {{ chain a {{ type filter hook forward priority 0; policy drop; {rules}; }}; }}",
    )
    with node.connection("169.254.77.2") as (_, _, seen):
        assert seen == (NODE, PORT)
