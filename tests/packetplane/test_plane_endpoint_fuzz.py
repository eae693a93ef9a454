"""Random frames of Pods: backends get NATed packets only, other tenants get nothing."""

from __future__ import annotations

import time
from collections import ChainMap
from collections.abc import Iterator
from itertools import product
from struct import pack
from typing import Any, NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.packetplane.frames import ethernet, ipv4
from tests.packetplane.plane_attack_scenario import (
    CLUSTER_IP,
    ENDPOINT,
    NAT_SOURCE,
    TALK,
    UNUSED,
    Tenants,
    tenants,
)
from tests.packetplane.plane_endpoints import PORT, TARGET, flows, running, say
from tests.packetplane.plane_harness import GATEWAY_MAC
from tests.packetplane.plane_raw_sockets import ACK, FIN, RST, SYN, Packet, Wire, icmp, tcp

pytestmark = pytest.mark.root

ICMP, TCP, UDP = 1, 6, 17
NODE_PORTS = range(1_024, 20_000)
US, NEIGHBOUR = "10.80.0.10", "10.80.0.11"
"""Addresses of the Pods of each VPC."""
ADDRESSES = (US, NEIGHBOUR, ENDPOINT, UNUSED, NAT_SOURCE, CLUSTER_IP, "10.80.0.1", "169.254.77.2")
LAST = b"the last one"


class Victim(NamedTuple):
    """Ports of a connection."""

    client: int
    translated: int


@pytest.fixture
def scene() -> Iterator[Tenants]:
    """Not shared: kernels answer lone fragments only after 30 s."""
    with tenants() as found:
        yield found


@pytest.fixture
def victim(scene: Tenants) -> Iterator[Victim]:
    """It must survive the test."""
    with running(scene.victim.pod, TALK) as process:
        assert process.stdout is not None
        translated = int(process.stdout.readline().split()[1].partition(":")[2])
        [client] = [key.client_port for key, flow in flows(scene.world) if flow.nat_port == translated]
        scene.drain()
        yield Victim(client, translated)
        assert say(process, "still here") == "still here"


def payloads(victim: Victim) -> list[tuple[int, bytes]]:
    """Return protocols and payloads: of clients, of servers, and errors about packets of either."""
    ports = list(product((PORT, TARGET, 61_000, *victim), repeat=2))
    found = [(TCP, tcp(US, ENDPOINT, *pair, flags)) for pair in ports for flags in (SYN, ACK, RST, FIN | ACK)]
    found += [(UDP, pack("!HHHH", *pair, 12, 0) + b"data") for pair in ports]
    as_client = ipv4(ENDPOINT, US, pack("!HHI", PORT, victim.client, 1), proto=TCP)
    as_server = ipv4(NAT_SOURCE, US, pack("!HHI", victim.translated, TARGET, 1), proto=TCP)
    errors = product(((3, 1), (3, 4), (5, 1), (11, 0)), (as_client, as_server))
    found += [(ICMP, icmp(*kind, about, 552)) for kind, about in errors]
    return found + [(proto, bytes(20)) for proto in (0, 4, 132)]


def changes(scene: Tenants) -> list[dict[str, Any]]:
    """Return what can be wrong with a frame."""
    macs = [wire.pod.nic.mac for wire in scene.everyone]
    values = {
        "source": ADDRESSES,
        "target": ADDRESSES,
        "ttl": (0, 1, 2),
        "first": (0x44, 0x46, 0x4F, 0x65),
        "fragment": (0x2000, 0x2001, 0x0001, 0x0002, 0x1FFF, 0x4000),
        "total": (0, 20, 24, 1_400),
        "ident": (1,),
        "size": (0, 4, 8, 12, 16, 24),
        "to": (*macs, b"\xff" * 6),
        "by": macs,
        "kind": (0x0806, 0x86DD, 0x8100),
    }
    return [{name: value} for name, several in values.items() for value in several]


def frames(scene: Tenants, sender: Wire, victim: Victim) -> st.SearchStrategy[bytes]:
    """At most three fields are wrong: a frame with more would always be dropped for the same ones."""
    usual = {
        "source": sender.pod.ip,
        "target": ENDPOINT if sender is scene.attacker else NAT_SOURCE,
        "to": GATEWAY_MAC,
        "by": sender.pod.nic.mac,
        "kind": 0x0800,
        "size": 99,
    }

    def build(payload: tuple[int, bytes], wrong: list[dict[str, Any]]) -> bytes:
        fields = dict(ChainMap(*wrong, usual))
        source, target, to, by, kind, size = (fields.pop(name) for name in usual)
        proto, content = payload
        return ethernet(to, by, kind, ipv4(source, target, content[:size], proto=proto, **fields))

    wrong = st.lists(st.sampled_from(changes(scene)), max_size=3)
    return st.builds(build, st.sampled_from(payloads(victim)), wrong)


def handle(scene: Tenants, sender: Wire, sent: list[bytes]) -> dict[Wire, list[Packet]]:
    """Send frames, then one that reaches the backend. Return what has arrived where until then."""
    target = ENDPOINT if sender is scene.attacker else scene.backend.pod.ip
    found: dict[Wire, list[Packet]] = {other: [] for other in scene.everyone}
    sender.send(*sent, sender.ip(target, pack("!HHHH", 9, PORT, 8 + len(LAST), 0) + LAST))
    deadline = time.monotonic() + 60
    while not any(packet.raw.endswith(LAST) for packet in found[scene.backend]):
        assert time.monotonic() < deadline, "nothing passes any more"
        for other, packets in found.items():
            packets += other.arrived()
    return found


def test_frames_of_a_client(scene: Tenants, victim: Victim) -> None:
    backend, attacker = scene.backend.pod, scene.attacker.pod

    def is_translated(packet: Packet) -> bool:
        """An ICMP error has the ports of the reply that it quotes."""
        ports = packet.src_port, packet.dst_port
        translated, target = reversed(ports) if packet.proto == ICMP else ports
        is_later_fragment = packet.raw[20:22] not in (b"\0\0", b"\x20\0", b"\x40\0")
        return (
            packet.ethernet == (backend.nic.mac, GATEWAY_MAC)
            and (packet.src, packet.dst) == (NAT_SOURCE, backend.ip)
            and (is_later_fragment or (target == TARGET and translated in NODE_PORTS))
            and (is_later_fragment or translated != victim.translated)
        )

    @settings(max_examples=400)
    @given(st.lists(frames(scene, scene.attacker, victim), min_size=1, max_size=4))
    def check(sent: list[bytes]) -> None:
        found = handle(scene, scene.attacker, sent)
        assert found[scene.victim] == found[scene.bystander] == []
        assert all(map(is_translated, found[scene.backend]))
        assert {packet.src for packet in found[scene.accomplice]} <= {attacker.ip}
        assert {packet.src for packet in found[scene.attacker]} <= {ENDPOINT, US, NEIGHBOUR}

    check()


def test_frames_of_a_neighbour_of_the_backend(scene: Tenants, victim: Victim) -> None:
    """It knows all addresses and ports, and tries to answer in the place of the backend."""

    @settings(max_examples=200)
    @given(st.lists(frames(scene, scene.bystander, victim), min_size=1, max_size=4))
    def check(sent: list[bytes]) -> None:
        found = handle(scene, scene.bystander, sent)
        assert found[scene.victim] == found[scene.attacker] == found[scene.accomplice] == []
        assert {packet.src for packet in found[scene.backend]} == {scene.bystander.pod.ip}
        assert {packet.src for packet in found[scene.bystander]} <= {US, NEIGHBOUR}

    check()
