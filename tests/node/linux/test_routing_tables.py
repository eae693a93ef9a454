"""Our routing tables beside kube-router's 77 and 78."""

from ipaddress import IPv4Address, IPv4Network

import pytest

from juneau.node.networking import host_link, probe_routes, routed_cidr_routes
from juneau.node.networking.netns import run_inside
from tests.node.linux.routing_node import node as node
from tests.node.linux.routing_node import shell

pytestmark = pytest.mark.root

KUBE_ROUTER = """
ip rule add priority 32765 from 10.244.0.0/24 lookup 77
ip route add 192.0.2.7 dev eth0 table 77
ip rule add priority 32764 fwmark 7 lookup 78
ip route add local default dev lo table 78
"""
FROM_POD = "from 10.244.0.5 iif eth0"
INTO_VPCS = ("10.80.0.10 ipproto tcp dport 20000", "100.80.0.9", f"100.80.0.9 {FROM_POD}")


def write_ours():
    probe_routes.keep([(IPv4Address("10.80.0.10"), 20_000)])
    routed_cidr_routes.keep([IPv4Network("100.80.0.0/16")], [IPv4Network("10.244.0.0/16")])


def interfaces(node, lookups):
    printed = shell(node, "\n".join(f"ip -oneline route get {lookup}" for lookup in lookups))
    return [line.partition(" dev ")[2].split()[0] for line in printed.splitlines()]


def test_other_destinations_keep_their_routes_beside_kube_router(node):
    shell(node, KUBE_ROUTER)
    run_inside(node, write_ours)

    # The API server, a Pod of another node, and a machine that has the address of a probed Pod.
    others = ("192.0.2.10", f"10.244.1.7 {FROM_POD}", f"10.80.0.10 {FROM_POD}")
    assert interfaces(node, others) == ["eth0"] * 3
    assert interfaces(node, INTO_VPCS) == ["juneau0"] * 3


def test_an_uninstall_removes_our_rules_and_no_others(node):
    shell(node, KUBE_ROUTER)
    before = shell(node, "ip -details rule")
    run_inside(node, write_ours)

    run_inside(node, lambda: host_link.remove("jhtest"))
    run_inside(node, probe_routes.remove)
    run_inside(node, lambda: routed_cidr_routes.keep((), ()))
    assert shell(node, "ip -details rule") == before
