"""For which senders the kernel finds a route to the `routedCIDRs`."""

import secrets
import subprocess
from ipaddress import IPv4Network

import pytest

from juneau.lab.network import namespaces
from juneau.node.linux import host_link, routed_cidr_routes
from juneau.node.linux.netns import run_inside
from juneau.node.workers.daemon.egress_rules import BUILT_IN_UID

pytestmark = pytest.mark.root

SENDERS = {
    "Pod": "from 10.244.0.5 iif eth0",
    "Pod of a further range": "from 10.245.0.5 iif eth0",
    "machine": "from 192.0.2.9 iif eth0",
    "NAT gateway": f"from {host_link.GATEWAY_SOURCE} iif juneau0",
    "node": "uid 1000",
    "built-in services": f"uid {BUILT_IN_UID}",
}


def shell(node, script):
    return subprocess.check_output(["nsenter", f"--net={node}", "sh", "-ec", script], text=True)


@pytest.fixture
def node():
    name = f"jtest.{secrets.token_hex(4)}.node"
    namespaces.create(name)
    path = namespaces.path(name)
    shell(path, "ip link add eth0 up type bridge; ip address add 192.0.2.1/24 dev eth0")
    shell(path, "ip route add default via 192.0.2.254; echo 1 >/proc/sys/net/ipv4/ip_forward")
    run_inside(path, lambda: host_link.connect("jhtest", None, 1450))
    yield path
    namespaces.remove(name)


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
