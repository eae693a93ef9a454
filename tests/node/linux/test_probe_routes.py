"""Which connections of the node the ip rules route to Pods of VPCs."""

from __future__ import annotations

import secrets
import subprocess
from collections.abc import Iterator
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from juneau.lab.network import namespaces
from juneau.node.networking import host_link, probe_routes
from juneau.node.networking.netns import run_inside

pytestmark = pytest.mark.root

POD, OTHER = IPv4Address("10.244.0.5"), IPv4Address("10.244.0.6")
TARGETS = {(POD, 20_020), (POD, 20_021), (OTHER, 20_030)}


def ip(node: Path, *commands: str) -> str:
    batch = ["nsenter", f"--net={node}", "ip", "-details", "-batch", "-"]
    return subprocess.check_output(batch, input="\n".join(commands) + "\n", text=True)


@pytest.fixture
def node() -> Iterator[Path]:
    """Its ordinary Pods are behind `cni0`."""
    name = f"jtest.{secrets.token_hex(4)}.node"
    namespaces.create(name)
    path = namespaces.path(name)
    ip(path, "link add cni0 up type bridge", "address add 10.244.0.1/24 dev cni0")
    run_inside(path, lambda: host_link.connect("jhtest", None, 1450))
    yield path
    namespaces.remove(name)


def keep(node: Path, targets: set[probe_routes.Target]) -> None:
    run_inside(node, lambda: probe_routes.keep(targets))
    assert run_inside(node, lambda: probe_routes.are_there(targets))


def route_of(node: Path, to: IPv4Address, port: int, proto: str = "tcp", uid: int = 0) -> str:
    return ip(node, f"route get {to} ipproto {proto} dport {port} uid {uid}").split(" dev ")[1].split()[0]


def test_only_the_probe_ports_of_each_pod_are_routed_to_it(node: Path):
    keep(node, {(OTHER, 20_030)})
    run_inside(node, lambda: probe_routes.add(TARGETS))
    assert {route_of(node, *target) for target in TARGETS} == {"juneau0"}
    assert {route_of(node, POD, port) for port in (80, 20_019, 20_022, 20_030, 27_017)} == {"cni0"}
    assert route_of(node, POD, 20_020, proto="udp") == route_of(node, POD, 20_020, uid=1000) == "cni0"
    keep(node, {(POD, 20_021)})
    assert [target for target in TARGETS if route_of(node, *target) == "juneau0"] == [(POD, 20_021)]


def test_all_rules_have_protocol_kernel_for_systemd_networkd(node: Path):
    keep(node, TARGETS)
    ours = [line for line in ip(node, "rule").splitlines() if "lookup 6976877" in line]
    assert len(ours) == len(TARGETS) + 1
    assert all("proto kernel" in line for line in ours)


def test_another_program_may_use_the_same_table_and_priority(node: Path):
    ip(node, "route add default dev cni0 table 77", "route add 10.9.9.9 dev cni0 table 77")
    ip(node, "rule add priority 90 fwmark 5 lookup 77", "rule add priority 91 from 10.9.9.1 lookup 77")
    before = ip(node, "rule", "route show table 77")
    keep(node, TARGETS)
    keep(node, set())
    run_inside(node, probe_routes.remove)
    assert ip(node, "rule", "route show table 77") == before
