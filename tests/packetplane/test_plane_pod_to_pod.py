"""Which frames between Pods BPF forwards, and how it counts those that it drops."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from juneau.packetplane import RouteType
from juneau.packetplane.bpf import abi
from juneau.packetplane.maps import pinned_map_readers
from tests.packetplane.frames import BROADCAST, arp, ethernet, ipv4, udp
from tests.packetplane.plane_harness import GATEWAY_MAC, PYTHON, VIP_MAC, Pod, within
from tests.packetplane.plane_two_vpcs import ONE, OTHER, TwoVpcs

pytestmark = pytest.mark.root

LISTEN = """
import socket
s = socket.create_server(("0.0.0.0", 7000)); print("up", flush=True)
c, peer = s.accept(); c.sendall(("%s " % peer[0]).encode() + c.recv(99)); c.close()
"""
DIAL = """
import socket, sys
c = socket.create_connection(("%s", 7000), timeout=60); c.sendall(b"hello"); print(c.recv(99).decode())
"""


def tcp_output(server: Pod, client: Pod, serve: str = LISTEN, dial: str = DIAL) -> str:
    command = [*within(server.netns), *PYTHON, "-c", serve]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            process.stdout.readline()
            return client.python(dial % server.ip).stdout.strip()
        finally:
            process.kill()


def counter_changes(vpcs: TwoVpcs, *frames: bytes) -> dict[str, int]:
    before = vpcs.world.counts()
    vpcs.a1.emit(*frames)
    return dict(vpcs.world.counts() - before)


@contextmanager
def changed_entry(vpcs: TwoVpcs, spec: abi.MapSpec, key: bytes, value: bytes | None) -> Iterator[None]:
    """Replace or delete a map entry temporarily, as only a bug or a race could do."""
    opened = pinned_map_readers.open_map(vpcs.world.settings, spec)
    before = opened.get(key)
    try:
        opened.delete(key) if value is None else opened.set(key, value)
        yield
    finally:
        opened.delete(key) if before is None else opened.set(key, before)
        opened.close()


def test_pods_of_a_subnet_reach_one_another(vpcs: TwoVpcs) -> None:
    assert "ttl=64" in vpcs.a1.exec("ping", "-c1", "-W30", vpcs.a2.ip).stdout
    assert tcp_output(vpcs.a2, vpcs.a1) == "10.80.0.10 hello"


def test_pods_of_other_subnets_of_the_vpc_are_one_hop_away(vpcs: TwoVpcs) -> None:
    assert "ttl=63" in vpcs.a1.exec("ping", "-c1", "-W30", vpcs.b1.ip).stdout
    assert tcp_output(vpcs.b1, vpcs.a1) == "10.80.0.10 hello"
    assert tcp_output(vpcs.a1, vpcs.b1) == "10.80.1.10 hello"


def test_large_transfers_are_routed(vpcs: TwoVpcs) -> None:
    """The Pods' kernels send GSO packets with partial checksums, which BPF must route too."""
    answer = f"hello{'x' * 3_000_000}"
    serve = LISTEN.replace("c.recv(99)", "c.recv(99) + b'x' * 3000000")
    dial = DIAL.replace("c.recv(99).decode()", "len(b''.join(iter(lambda: c.recv(99999), b'')))")
    assert tcp_output(vpcs.b1, vpcs.a1, serve, dial) == str(len(f"{vpcs.a1.ip} {answer}"))


@pytest.mark.parametrize("ip", ["10.80.0.10", "10.80.1.10"])
def test_the_same_address_in_two_vpcs_is_two_pods(vpcs: TwoVpcs, ip: str) -> None:
    """Both for switched and for routed packets."""
    ours, theirs = (vpcs.c1, vpcs.a1) if ip == vpcs.a1.ip else (vpcs.d1, vpcs.b1)
    before = ours.snmp("Icmp", "InEchos"), theirs.snmp("Icmp", "InEchos")
    assert vpcs.c2.pings(ip)
    assert (ours.snmp("Icmp", "InEchos"), theirs.snmp("Icmp", "InEchos")) == (before[0] + 1, before[1])


def test_nothing_crosses_vpcs(vpcs: TwoVpcs) -> None:
    """Neither by ARP, nor with the MAC of the other Pod, nor through the gateway."""
    own = vpcs.a1.nic.mac
    probe = ipv4(vpcs.a1.ip, vpcs.c2.ip, udp())
    assert counter_changes(
        vpcs,
        ethernet(BROADCAST, own, 0x0806, arp(1, own, vpcs.a1.ip, vpcs.c2.ip)),
        ethernet(vpcs.c2.nic.mac, own, 0x0800, probe),
        ethernet(GATEWAY_MAC, own, 0x0800, probe),
    ) == {"arp_unknown": 1, "unknown_mac": 1, "no_neighbour": 1}


A1, A1_MAC, A2 = "10.80.0.10", bytes.fromhex("02000a50000a"), "10.80.0.11"
A2_MAC = bytes.fromhex("02000a50000b")

BAD = {  # the first word of each key is the counter that must increase
    "spoofed_mac": ethernet(A2_MAC, b"\x02\0\0\0\0\x99", 0x0800, ipv4(A1, A2, udp())),
    "spoofed_mac of a neighbour": ethernet(GATEWAY_MAC, A2_MAC, 0x0800, ipv4(A1, "10.80.1.10", udp())),
    "spoofed_mac towards a vip": ethernet(VIP_MAC, A2_MAC, 0x0800, ipv4(A1, "10.80.0.3", udp())),
    "spoofed_ip": ethernet(A2_MAC, A1_MAC, 0x0800, ipv4("10.80.0.99", A2, udp())),
    "spoofed_ip of a neighbour towards a vip": ethernet(
        VIP_MAC, A1_MAC, 0x0800, ipv4(A2, "10.80.0.3", udp())
    ),
    "spoofed_ip 0.0.0.0": ethernet(BROADCAST, A1_MAC, 0x0800, ipv4("0.0.0.0", "255.255.255.255", udp())),
    "spoofed_arp ip": ethernet(BROADCAST, A1_MAC, 0x0806, arp(1, A1_MAC, A2, "10.80.0.1")),
    "spoofed_arp mac": ethernet(BROADCAST, A1_MAC, 0x0806, arp(1, A2_MAC, A1, "10.80.0.1")),
    "spoofed_mac arp": ethernet(BROADCAST, A2_MAC, 0x0806, arp(1, A2_MAC, A2, "10.80.0.1")),
    "arp_not_request": ethernet(A2_MAC, A1_MAC, 0x0806, arp(2, A1_MAC, A1, A2)),
    "arp_own_address announced": ethernet(BROADCAST, A1_MAC, 0x0806, arp(1, A1_MAC, A1, A1)),
    "arp_own_address probed": ethernet(BROADCAST, A1_MAC, 0x0806, arp(1, A1_MAC, "0.0.0.0", A1)),
    "arp_unknown": ethernet(BROADCAST, A1_MAC, 0x0806, arp(1, A1_MAC, A1, "10.80.0.77")),
    "arp_unknown of another subnet": ethernet(BROADCAST, A1_MAC, 0x0806, arp(1, A1_MAC, A1, "10.80.1.10")),
    "malformed arp": ethernet(BROADCAST, A1_MAC, 0x0806, arp(1, A1_MAC, A1, A2)[:20]),
    "malformed arp hardware": ethernet(BROADCAST, A1_MAC, 0x0806, arp(1, A1_MAC, A1, A2, hardware=6)),
    "malformed ihl": ethernet(A2_MAC, A1_MAC, 0x0800, ipv4(A1, A2, udp(), first=0x44)),
    "malformed version": ethernet(A2_MAC, A1_MAC, 0x0800, ipv4(A1, A2, udp(), first=0x65)),
    "malformed total": ethernet(A2_MAC, A1_MAC, 0x0800, ipv4(A1, A2, udp(), total=999)),
    "malformed total below header": ethernet(A2_MAC, A1_MAC, 0x0800, ipv4(A1, A2, udp(), total=19)),
    "malformed short": ethernet(A2_MAC, A1_MAC, 0x0800, ipv4(A1, A2)[:19]),
    "vlan": ethernet(A2_MAC, A1_MAC, 0x8100, b"\0\x05\x08\0" + ipv4(A1, A2, udp())),
    "vlan stacked": ethernet(A2_MAC, A1_MAC, 0x88A8, b"\0\x05\x08\0" + ipv4(A1, A2, udp())),
    "not_ip": ethernet(A2_MAC, A1_MAC, 0x88CC, bytes(40)),
    "not_ip length": ethernet(A2_MAC, A1_MAC, 0x0028, bytes(40)),
    "broadcast": ethernet(BROADCAST, A1_MAC, 0x0800, ipv4(A1, "10.80.0.255", udp())),
    "broadcast multicast": ethernet(b"\1\0\x5e\0\0\xfb", A1_MAC, 0x0800, ipv4(A1, "224.0.0.251", udp())),
    "broadcast to a vip": ethernet(BROADCAST, A1_MAC, 0x0800, ipv4(A1, "10.80.0.3", udp())),
    "ttl_exceeded": ethernet(GATEWAY_MAC, A1_MAC, 0x0800, ipv4(A1, "10.80.1.10", udp(), ttl=1)),
    "no_route": ethernet(GATEWAY_MAC, A1_MAC, 0x0800, ipv4(A1, "192.0.2.1", udp())),
    "to_gateway of another subnet": ethernet(GATEWAY_MAC, A1_MAC, 0x0800, ipv4(A1, "10.80.1.1", udp())),
    "foreign_vip": ethernet(GATEWAY_MAC, A1_MAC, 0x0800, ipv4(A1, "10.80.1.3", udp())),
    "no_neighbour": ethernet(GATEWAY_MAC, A1_MAC, 0x0800, ipv4(A1, "10.80.1.77", udp())),
    "unknown_mac": ethernet(b"\x02\0\0\0\0\x77", A1_MAC, 0x0800, ipv4(A1, A2, udp())),
    "unknown_mac own": ethernet(A1_MAC, A1_MAC, 0x0800, ipv4(A1, A2, udp())),
    "unknown_mac stamped": ethernet(
        bytes.fromhex("024a00010001"), A1_MAC, 0x0800, ipv4(A1, "10.80.0.99", udp())
    ),
}


@pytest.mark.parametrize("case", BAD)
def test_a_bad_frame_is_dropped_and_counted(vpcs: TwoVpcs, case: str) -> None:
    reason = case.split()[0]
    assert counter_changes(vpcs, BAD[case]) == {reason: 1}


def test_the_own_gateway_gets_packets_only_while_the_stack_answers_there(vpcs: TwoVpcs) -> None:
    probe = ethernet(GATEWAY_MAC, A1_MAC, 0x0800, ipv4(A1, "10.80.0.1", udp()))
    assert counter_changes(vpcs, probe) == {"to_service": 1}
    key = abi.VirtualServiceKey(ONE.subnet_id, bytes([10, 80, 0, 1]), 0, 0).pack()
    with changed_entry(vpcs, abi.VIRTUAL_SERVICE_MAP, key, None):
        assert counter_changes(vpcs, probe) == {"to_gateway": 1}


def test_arp_replies_come_from_the_table(vpcs: TwoVpcs) -> None:
    for ip, mac in (("10.80.0.1", GATEWAY_MAC), ("10.80.0.3", VIP_MAC), (vpcs.a2.ip, vpcs.a2.nic.mac)):
        vpcs.a1.exec("ip", "neigh", "flush", "dev", "eth0")
        vpcs.a1.pings(ip, "-W", "0.1")
        assert f"{ip} lladdr {mac}" in vpcs.a1.exec("ip", "neigh", "show", "dev", "eth0").stdout


def test_ipv6_is_dropped_and_counted(vpcs: TwoVpcs) -> None:
    before = vpcs.world.plane.drops()["bpf.ipv6"]
    vpcs.a1.emit(ethernet(A2_MAC, A1_MAC, 0x86DD, bytes(60)))
    assert vpcs.world.plane.drops()["bpf.ipv6"] > before


def test_a_wrong_route_into_another_vpc_is_not_followed(vpcs: TwoVpcs) -> None:
    """BPF compares the VPCs even if a route exists."""
    key = abi.RouteKey(32 + 24, ONE.vpc_id, bytes([10, 90, 0, 0])).pack()
    probe = ethernet(GATEWAY_MAC, A1_MAC, 0x0800, ipv4(A1, "10.90.0.12", udp()))
    wrong = abi.RouteValue(RouteType.CONNECTED, OTHER.subnet_id).pack()
    with changed_entry(vpcs, abi.ROUTE_MAP, key, wrong):
        assert counter_changes(vpcs, probe) == {"cross_vpc": 1}


def test_packets_of_a_removed_subnet_are_dropped(vpcs: TwoVpcs) -> None:
    probe = ethernet(A2_MAC, A1_MAC, 0x0800, ipv4(A1, A2, udp()))
    with changed_entry(vpcs, abi.SUBNET_MAP, abi.u32(ONE.subnet_id), None):
        assert counter_changes(vpcs, probe) == {"unknown_subnet": 1}


def test_packets_for_services_are_dropped_without_a_tap(vpcs: TwoVpcs) -> None:
    probe = ethernet(VIP_MAC, A1_MAC, 0x0800, ipv4(A1, "10.80.0.3", udp()))
    with changed_entry(vpcs, abi.CONFIG_MAP, abi.u32(0), abi.PlaneConfig(0).pack()):
        assert counter_changes(vpcs, probe) == {"no_tap": 1}
    assert counter_changes(vpcs, probe) == {"to_service": 1}


def test_a_pod_that_the_node_does_not_know_can_send_nothing(vpcs: TwoVpcs) -> None:
    made = vpcs.world
    made.pods.remove(vpcs.a2)
    try:
        made.apply()
        before = vpcs.world.counts()["unknown_nic"]
        assert not vpcs.a2.pings(vpcs.a1.ip, "-W", "0.1")
        assert not vpcs.a1.pings(vpcs.a2.ip, "-W", "0.1")
        assert vpcs.world.counts()["unknown_nic"] > before
    finally:
        made.pods.append(vpcs.a2)
        made.apply()
    vpcs.a2.exec("ip", "neigh", "flush", "all")  # a lookup that fails would take the next packet along
    assert vpcs.a2.pings(vpcs.a1.ip)
