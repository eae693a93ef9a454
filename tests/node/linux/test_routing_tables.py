"""Our routing tables beside kube-router's 77 and 78, which 0.8.0 used too: its upgrade, and the rollback."""

import sys
from ipaddress import IPv4Address, IPv4Network

import pytest
from pyroute2 import IPRoute

from juneau.node.linux import host_link, probe_routes, routed_cidr_routes
from juneau.node.linux.netns import run_inside
from tests.docs.doc_blocks import block
from tests.node.linux.routing_node import node as node
from tests.node.linux.routing_node import shell

pytestmark = pytest.mark.root

KUBE_ROUTER = """
ip rule add priority 32765 from 10.244.0.0/24 lookup 77
ip route add 192.0.2.7 dev eth0 table 77
ip rule add priority 32764 fwmark 7 lookup 78
ip route add local default dev lo table 78
"""
LIKE_OURS = """
ip rule add priority 92 from 10.244.0.0/16 lookup 78
ip route add 100.80.0.0/16 dev eth0 table 78 metric 5
"""
"""Of another program. They differ from those of 0.8.0 in the protocol and in the interface."""
OF_0_8_0 = """
ip route add 10.80.0.10 dev juneau0 src 169.254.77.1 table 77 proto static scope global
ip rule add priority 90 to 10.80.0.10 iif lo ipproto tcp dport 20000 uidrange 0-0 lookup 77 protocol kernel
ip rule add priority 91 from 169.254.77.1 iif lo lookup 77 protocol kernel
ip route add 100.80.0.0/16 dev juneau0 table 78 proto static scope global
ip rule add priority 92 iif lo uidrange 0-1999999998 lookup 78 protocol kernel
ip rule add priority 92 from 10.244.0.0/16 lookup 78 protocol kernel
"""
FROM_POD = "from 10.244.0.5 iif eth0"
INTO_VPCS = ("10.80.0.10 ipproto tcp dport 20000", "100.80.0.9", f"100.80.0.9 {FROM_POD}")


def write_ours():
    probe_routes.keep([(IPv4Address("10.80.0.10"), 20_000)])
    routed_cidr_routes.keep([IPv4Network("100.80.0.0/16")], [IPv4Network("10.244.0.0/16")])


def interfaces(node, lookups):
    printed = shell(node, "\n".join(f"ip -oneline route get {lookup}" for lookup in lookups))
    return [line.partition(" dev ")[2].split()[0] for line in printed.splitlines()]


def rules_and_routes(node):
    # The kernel reports the carrier of a new interface with a delay.
    printed = shell(node, "ip -details rule; ip -4 route show table all").replace("linkdown ", "")
    return sorted(printed.splitlines())


def test_other_destinations_keep_their_routes_beside_kube_router(node):
    shell(node, KUBE_ROUTER)
    run_inside(node, write_ours)

    # The API server, a Pod of another node, and a machine that has the address of a probed Pod.
    others = ("192.0.2.10", f"10.244.1.7 {FROM_POD}", f"10.80.0.10 {FROM_POD}")
    assert interfaces(node, others) == ["eth0"] * 3
    assert interfaces(node, INTO_VPCS) == ["juneau0"] * 3


def test_an_upgrade_removes_our_old_rules_and_routes_and_no_others(node):
    shell(node, KUBE_ROUTER + LIKE_OURS)
    run_inside(node, write_ours)
    without_0_8_0 = rules_and_routes(node)

    shell(node, OF_0_8_0)
    run_inside(node, write_ours)
    assert rules_and_routes(node) == without_0_8_0


def test_pods_have_a_route_after_each_step_of_an_upgrade(node, monkeypatch):
    shell(node, OF_0_8_0)
    after_each_step = []

    class Observed(IPRoute):
        def rule(self, *arguments, **fields):
            with IPRoute() as ipr:
                ipr.rule(*arguments, **fields)
            after_each_step.append(interfaces(node, INTO_VPCS))

        def route(self, *arguments, **fields):
            with IPRoute() as ipr:
                ipr.route(*arguments, **fields)
            after_each_step.append(interfaces(node, INTO_VPCS))

    monkeypatch.setattr("pyroute2.IPRoute", Observed)
    run_inside(node, write_ours)

    # Each of the six lines of OF_0_8_0 is replaced in two steps.
    assert after_each_step == [["juneau0"] * 3] * 12


def test_an_uninstall_removes_the_rules_of_both_releases(node):
    shell(node, KUBE_ROUTER + LIKE_OURS)
    before = shell(node, "ip -details rule")
    run_inside(node, write_ours)
    shell(node, OF_0_8_0)

    run_inside(node, lambda: host_link.remove("jhtest"))
    run_inside(node, probe_routes.remove)
    run_inside(node, lambda: routed_cidr_routes.keep((), ()))
    assert shell(node, "ip -details rule") == before


@pytest.mark.slow
def test_the_command_of_the_changelog_removes_only_what_a_rollback_leaves(node):
    kubectl = f"""
    kubectl() {{
      if [ $1 = get ]; then echo pod/juneau-node; return; fi
      while [ $1 != python3 ]; do shift; done
      shift
      {sys.executable} "$@"
    }}
    """
    clean_up = kubectl + block("CHANGELOG.md", "after a rollback to 0.8.0", "sh")
    shell(node, KUBE_ROUTER + OF_0_8_0)
    before = rules_and_routes(node)

    # On a node that the upgrade has not reached, the tables do not exist.
    shell(node, clean_up)
    assert rules_and_routes(node) == before

    run_inside(node, write_ours)
    shell(node, OF_0_8_0)
    shell(node, clean_up)
    assert rules_and_routes(node) == before
