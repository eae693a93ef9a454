"""For which senders the kernel finds a route to the `routedCIDRs`."""

from ipaddress import IPv4Network

import pytest

from juneau.node.networking import host_link, routed_cidr_routes
from juneau.node.networking.netns import run_inside
from juneau.supervision.config import BUILT_IN_UID
from tests.node.linux.routing_node import node as node
from tests.node.linux.routing_node import shell

pytestmark = pytest.mark.root

SENDERS = {
    "Pod": "from 10.244.0.5 iif eth0",
    "Pod of a further range": "from 10.245.0.5 iif eth0",
    "machine": "from 192.0.2.9 iif eth0",
    "NAT gateway": f"from {host_link.GATEWAY_SOURCE} iif juneau0",
    "node": "uid 1000",
    "built-in services": f"uid {BUILT_IN_UID}",
}


def keep(node, routed, pod_cidrs):
    wanted = list(map(IPv4Network, routed)), list(map(IPv4Network, pod_cidrs))
    run_inside(node, lambda: routed_cidr_routes.keep(*wanted))
    assert run_inside(node, lambda: routed_cidr_routes.are_there(*wanted))


def senders_to(node, address):
    return [
        name for name, how in SENDERS.items() if "dev juneau0" in shell(node, f"ip route get {address} {how}")
    ]


def test_the_routes_follow_both_lists(node):
    before = shell(node, "ip rule")
    keep(node, ["100.80.0.0/16"], ["10.244.0.0/16"])
    assert senders_to(node, "100.80.1.9") == ["Pod", "node"]
    assert "src 192.0.2.1 " in shell(node, "ip route get 100.80.1.9")

    keep(node, ["100.81.0.0/16"], ["10.245.0.0/16"])
    assert senders_to(node, "100.80.1.9") == []
    assert senders_to(node, "100.81.1.9") == ["Pod of a further range", "node"]

    keep(node, [], ["10.245.0.0/16"])
    assert shell(node, "ip rule") == before
