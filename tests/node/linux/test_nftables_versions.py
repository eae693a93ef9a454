"""Our nftables tables beside those of other programs, with the real nft 1.0.6 and 1.1.3."""

from __future__ import annotations

import os
import secrets
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from juneau.lab.network import namespaces
from juneau.model.egress_destinations import SPECIAL
from juneau.node.networking import (
    egress_address_rules,
    host_link,
    nat_gateway_rules,
    nft_elements,
    node_port_rules,
    underlay_firewall,
)
from juneau.node.networking.netns import run_inside
from juneau.node.workers import egress_rules
from juneau.packetplane import PlaneError

pytestmark = pytest.mark.root

OLD, NEW = "1.0.6", "1.1.3"
SUITES = {OLD: "bookworm", NEW: "trixie"}
SCRIPT = Path(__file__).parents[3] / "scripts/nft-of"
NODES = [IPv4Address("192.0.2.1"), IPv4Address("192.0.2.2")]
ALL = (
    host_link.RULES + nat_gateway_rules.rules(SPECIAL),
    underlay_firewall.rules(14_789, NODES),
    egress_rules.rules("juneau-svc0", 14_789),
)
OF_ANOTHER = "table ip other { set s { type ipv4_addr; }; }; table inet other { set s { type ifname; }; }"
OF_AN_EARLIER_JUNEAU = """table ip juneau {
  set nodes { type ipv4_addr; elements = { 192.0.2.9 }; }
  chain forward { type filter hook forward priority filter; ip daddr @nodes udp dport 14789 drop; }
  chain input { type filter hook input priority filter; ip daddr != @nodes udp dport 14789 drop; }
}"""


@pytest.fixture(scope="module")
def directories(require: Callable[[str], None]) -> dict[str, str]:
    """Where each version of nft is."""
    found = {}
    for version, suite in SUITES.items():
        if version in subprocess.check_output(["nft", "--version"], text=True):
            found[version] = str(Path(shutil.which("nft")).parent)
            continue
        done = subprocess.run([SCRIPT, suite], capture_output=True, text=True, check=False)
        require(f"no nft of Debian {suite}: {done.stderr}" if done.returncode else "")
        found[version] = done.stdout.strip()
    return found


class Machine:
    def __init__(self, netns: Path, directories: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
        self.netns, self._folders, self._monkeypatch = netns, directories, monkeypatch

    def nft(self, version: str, commands: str) -> subprocess.CompletedProcess[str]:
        command = ["nsenter", f"--net={self.netns}", f"{self._folders[version]}/nft", commands]
        return subprocess.run(command, capture_output=True, text=True, check=False)

    def use(self, version: str) -> None:
        self._monkeypatch.setenv("PATH", self._folders[version], prepend=os.pathsep)

    def write_ours(self, version: str) -> None:
        self.use(version)
        for rules in ALL:
            run_inside(self.netns, rules.write)
        assert self.have() == [True] * len(ALL)

    def have(self) -> list[bool]:
        return [run_inside(self.netns, rules.are_there) for rules in ALL]


@pytest.fixture
def machine(directories: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> Iterator[Machine]:
    name = f"jtest.{secrets.token_hex(4)}.node"
    namespaces.create(name)
    yield Machine(namespaces.path(name), directories, monkeypatch)
    namespaces.remove(name)


def test_an_old_nft_reads_what_our_new_one_writes(machine: Machine):
    machine.write_ours(NEW)
    assert "elements = { 192.0.2.1, 192.0.2.2 }" in machine.nft(OLD, "list ruleset").stdout


@pytest.mark.parametrize("earlier", [OLD, NEW])
@pytest.mark.parametrize("ours", [OLD, NEW])
def test_each_nft_reads_the_maps_for_node_ports(machine: Machine, earlier: str, ours: str):
    balancer = node_port_rules.balancer(NODES[1], (6, 80), 30_080, is_restricted=True)
    elements = dict([node_port_rules.node_address(NODES[0]), node_port_rules.node_port(17, 30_053), balancer])
    machine.use(earlier)
    assert run_inside(machine.netns, node_port_rules.declare) == {}
    run_inside(machine.netns, lambda: nft_elements.commit(node_port_rules.TABLE, [], elements))
    run_inside(machine.netns, node_port_rules.RULES.write)
    machine.use(ours)
    assert run_inside(machine.netns, node_port_rules.declare) == elements
    run_inside(machine.netns, node_port_rules.RULES.write)
    listed = machine.nft(ours, "list ruleset").stdout
    assert "udp . 30053 : 0.77.117.101 . 30053" in listed
    assert "192.0.2.2 . tcp . 80 : 0.77.0.0 . 30080" in listed


@pytest.mark.parametrize("ours", [OLD, NEW])
def test_ours_works_beside_sets_that_crash_an_old_nft(machine: Machine, ours: str):
    machine.nft(NEW, OF_ANOTHER).check_returncode()
    assert machine.nft(OLD, "list ruleset").returncode == -signal.SIGSEGV
    before = machine.nft(NEW, "list ruleset").stdout
    machine.write_ours(ours)
    written = machine.nft(NEW, "list ruleset").stdout
    machine.write_ours(ours)
    assert machine.nft(NEW, "list ruleset").stdout == written
    for rules in ALL:
        run_inside(machine.netns, rules.table.remove)
    assert machine.nft(NEW, "list ruleset").stdout == before


@pytest.mark.parametrize("earlier", [OLD, NEW])
@pytest.mark.parametrize("ours", [OLD, NEW])
def test_the_set_of_an_earlier_version_is_replaced(machine: Machine, earlier: str, ours: str):
    machine.nft(earlier, OF_AN_EARLIER_JUNEAU).check_returncode()
    machine.write_ours(ours)
    listed = machine.nft(OLD, "list ruleset").stdout
    assert "typeof ip daddr\n\t\telements = { 192.0.2.1, 192.0.2.2 }" in listed


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("flush ruleset", [False, False, False]),
        ("flush table ip juneau", [False, False, True]),
        ("flush chain ip juneau answers", [False, True, True]),
        ("flush set ip juneau nodes", [True, False, True]),
        (f"delete table {ALL[2].table}", [True, True, False]),
        ("add table ip other; flush table ip other", [True, True, True]),
    ],
)
def test_what_another_process_removes_is_detected(machine: Machine, command: str, expected: list[bool]):
    machine.write_ours(OLD)
    machine.nft(NEW, command).check_returncode()
    assert machine.have() == expected


def test_a_crash_of_nft_is_named(machine: Machine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    (tmp_path / "nft").write_text("#!/bin/sh\nkill -SEGV $$\n")
    (tmp_path / "nft").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    with pytest.raises(PlaneError, match="table ip juneau: nft was ended by signal 11, Segmentation fault"):
        run_inside(machine.netns, host_link.write_rules)


def test_an_old_nft_reads_the_rules_for_egress_addresses(machine: Machine):
    sources = {IPv4Address(f"192.0.2.{last}"): IPv4Address(f"169.254.77.{last}") for last in (200, 201)}
    machine.use(NEW)
    run_inside(machine.netns, egress_address_rules.rules(sources).write)
    run_inside(machine.netns, underlay_firewall.rules(14_789, NODES, egress_addresses=sources).write)

    assert "192.0.2.200 . 169.254.77.200" in machine.nft(OLD, "list ruleset").stdout
