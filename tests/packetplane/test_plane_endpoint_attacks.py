"""A tenant with raw sockets attacks an endpoint and the connections that others have through it.

The attacker has the same address as its victim, in another VPC. Both use the same backend in a third one.
"""

from __future__ import annotations

from collections.abc import Iterator
from struct import pack

import pytest

from tests.packetplane.frames import ethernet, ipv4
from tests.packetplane.plane_attack_scenario import ENDPOINT, NAT_SOURCE, TALK, Tenants, tenants
from tests.packetplane.plane_endpoints import PORT, TARGET, flows, running, say
from tests.packetplane.plane_harness import GATEWAY_MAC
from tests.packetplane.plane_raw_sockets import ACK, CWR, ECE, FIN, RST, SYN, Wire, icmp, settle, tcp
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root


@pytest.fixture(scope="module")
def scene() -> Iterator[Tenants]:
    with tenants() as found:
        yield found


@pytest.fixture
def ports(scene: Tenants) -> Iterator[tuple[int, int]]:
    """Source ports of a connection of the victim, which must survive: of the client, and after SNAT."""
    with running(scene.victim.pod, TALK) as process:
        assert process.stdout is not None
        nat_port = int(process.stdout.readline().split()[1].partition(":")[2])
        [client_port] = [key.client_port for key, flow in flows(scene.world) if flow.nat_port == nat_port]
        yield client_port, nat_port
        assert say(process, "still here") == "still here"
        assert say(process) == "closed"


@pytest.mark.parametrize("flags", [RST, RST | ACK, FIN | ACK, ACK])
def test_segments_of_others_do_not_reach_a_connection(
    scene: Tenants, ports: tuple[int, int], flags: int
) -> None:
    """They have the addresses and ports that the victim or the backend would use."""
    client, translated = ports
    backend, bystander = scene.backend.pod, scene.bystander.pod
    as_victim = scene.attacker.tcp(ENDPOINT, client, PORT, flags)
    assert scene.changes(scene.attacker, as_victim) == {"to_service": 1}
    as_itself = scene.bystander.tcp(NAT_SOURCE, TARGET, translated, flags)
    assert scene.changes(scene.bystander, as_itself) == {"no_flow": 1}
    for source, mac, target, reason in (
        (backend.ip, bystander.nic.mac, NAT_SOURCE, "spoofed_ip"),
        (backend.ip, backend.nic.mac, NAT_SOURCE, "spoofed_mac"),
        (NAT_SOURCE, bystander.nic.mac, backend.ip, "spoofed_ip"),
    ):
        pair = (translated, TARGET) if target == backend.ip else (TARGET, translated)
        packet = ipv4(source, target, tcp(source, target, *pair, flags), proto=6)
        assert scene.changes(scene.bystander, ethernet(GATEWAY_MAC, mac, 0x0800, packet)) == {reason: 1}


def test_icmp_errors_about_connections_of_others_are_dropped(scene: Tenants, ports: tuple[int, int]) -> None:
    client, translated = ports
    victim, backend = scene.victim.pod.ip, scene.backend.pod.ip
    answer = ipv4(ENDPOINT, victim, pack("!HHI", PORT, client, 1), proto=6)
    segment = ipv4(NAT_SOURCE, backend, pack("!HHI", translated, TARGET, 1), proto=6)
    for code, rest in ((1, 0), (3, 0), (4, 68)):  # host unreachable, port unreachable, packet too big
        lie = scene.attacker.ip(ENDPOINT, icmp(3, code, answer, rest), proto=1)
        assert scene.changes(scene.attacker, lie) == {"no_flow": 1}
        lie = scene.bystander.ip(NAT_SOURCE, icmp(3, code, segment, rest), proto=1)
        assert scene.changes(scene.bystander, lie) == {"no_flow": 1}


def open_udp(scene: Tenants, wire: Wire, port: int) -> int:
    """Send a datagram to the endpoint. Return the port from which the backend gets it.

    Its answer has come by then, so it does not disturb what the test counts.
    """
    wire.send(wire.ip(ENDPOINT, pack("!HHHH", port, PORT, 8, 0)))
    wait_until(lambda: any((each.proto, each.dst_port) == (17, port) for each in wire.arrived()))
    settle()
    [flow] = [
        f for key, f in flows(scene.world) if (key.ifindex, key.client_port) == (wire.pod.nic.ifindex, port)
    ]
    return flow.nat_port


def test_a_client_cannot_shrink_the_packets_to_other_clients(scene: Tenants) -> None:
    """For the backend, all clients of a node have one address, so it would cache one path MTU for all."""
    translated = open_udp(scene, scene.attacker, 5_000)
    answer = ipv4(ENDPOINT, scene.attacker.pod.ip, pack("!HHHH", PORT, 5_000, 8, 0))
    unreachable = scene.attacker.ip(ENDPOINT, icmp(3, 3, answer), proto=1)
    [[packet]] = scene.after(scene.attacker, unreachable).values()
    assert (packet.proto, packet.src_port, packet.dst_port) == (1, TARGET, translated)
    too_big = scene.attacker.ip(ENDPOINT, icmp(3, 4, answer, 552), proto=1)
    assert scene.after(scene.attacker, too_big) == {}
    assert "mtu" not in scene.backend.pod.exec("ip", "route", "get", NAT_SOURCE).stdout


def fragments(
    wire: Wire, ident: int, payload: bytes, at: int, *, first: int = 16, checksum: int = 1
) -> tuple[bytes, bytes]:
    """Return a fragmented datagram for the endpoint, whose second fragment is at the offset `at`."""
    head = pack("!HHHH", 5_001, PORT, 8 + len(payload), checksum)
    whole = head + payload
    return (
        wire.ip(ENDPOINT, whole[:first], ident=ident, fragment=0x2000),
        wire.ip(ENDPOINT, whole[at:], ident=ident, fragment=at // 8),
    )


def test_fragments_of_others_with_the_same_identification_stay_apart(scene: Tenants) -> None:
    """A later fragment has no ports: it must not get those of another client's first fragment."""
    open_udp(scene, scene.attacker, 5_001)
    first, _ = fragments(scene.victim, 7, bytes(24), 16)
    _, later = fragments(scene.attacker, 7, bytes(24), 16)
    assert scene.changes(scene.victim, first) == {"opened": 1, "to_backend": 1}
    assert scene.changes(scene.attacker, later) == {"lost_fragment": 1}


def test_a_first_fragment_that_the_backend_discards_admits_no_later_ones(scene: Tenants) -> None:
    """Otherwise the backend would reassemble the attacker's later fragment with a first fragment of its
    victim."""
    first, later = fragments(scene.attacker, 8, b"wrong" * 8, 16)
    broken = first[:24] + b"\xbe\xef" + first[26:]
    assert scene.changes(scene.attacker, broken, later) == {"malformed": 1, "lost_fragment": 1}


def test_fragments_without_a_checksum_are_dropped(scene: Tenants) -> None:
    """A backend could reassemble them with a fragment of another VPC: both come from the same address."""
    first, later = fragments(scene.attacker, 9, bytes(24), 16, checksum=0)
    assert scene.changes(scene.attacker, first, later) == {"malformed": 1, "lost_fragment": 1}


@pytest.mark.parametrize(("size", "reason"), [(8, "malformed"), (0, "malformed"), (16, "to_backend")])
def test_tcp_flags_must_be_in_the_first_fragment(scene: Tenants, size: int, reason: str) -> None:
    """RFC 1858 section 3: a filter would otherwise pass a segment without seeing its flags."""
    segment = tcp(scene.attacker.pod.ip, ENDPOINT, 5_002, PORT, SYN)[:size]
    frame = scene.attacker.ip(ENDPOINT, segment, 6, ident=9, fragment=0x2000)
    assert scene.changes(scene.attacker, frame)[reason] == 1


def test_a_fragment_that_looks_like_an_icmp_error_is_none(scene: Tenants) -> None:
    """Its bytes are somewhere in the middle of a packet."""
    open_udp(scene, scene.attacker, 5_003)
    about = ipv4(ENDPOINT, scene.attacker.pod.ip, pack("!HHHH", PORT, 5_003, 8, 0))
    frame = scene.attacker.ip(ENDPOINT, icmp(3, 3, about), 1, ident=10, fragment=100)
    assert scene.backend not in scene.after(scene.attacker, frame)


def test_a_retransmitted_syn_goes_to_the_same_port(scene: Tenants) -> None:
    """If the backend still has an old connection there, the client sends RST, and then its SYN again."""
    frames = [scene.attacker.tcp(ENDPOINT, 5_004, PORT, flags) for flags in (SYN, RST, SYN)]
    assert scene.changes(scene.attacker, *frames)["opened"] == 1


def test_packets_that_expire_here_open_no_connection(scene: Tenants) -> None:
    frame = scene.attacker.tcp(ENDPOINT, 5_005, PORT, ttl=1)
    assert scene.changes(scene.attacker, frame) == {"ttl_exceeded": 1}


@pytest.mark.parametrize("flags", [SYN, SYN | ECE | CWR])
def test_a_port_can_be_used_again_after_its_connection(scene: Tenants, flags: int) -> None:
    frames = [scene.attacker.tcp(ENDPOINT, 5_100 + flags, PORT, sent) for sent in (SYN, ACK, RST, flags)]
    assert scene.changes(scene.attacker, *frames)["opened"] == 2


def test_half_open_connections_are_not_open(scene: Tenants) -> None:
    """Otherwise a SYN flood would keep all source ports for hours, because the backend answers each SYN."""
    scene.attacker.send(scene.attacker.tcp(ENDPOINT, 5_007, PORT))
    settle()
    [flow] = [flow for flow in scene.world.plane.endpoint_flows() if flow.client_port == 5_007]
    assert flow.reply_packets
    assert flow.state == "unanswered"


def test_data_of_a_syn_stays_as_it_is(scene: Tenants) -> None:
    """With TCP Fast Open, data follows the options, in which the MSS is clamped."""
    frame = scene.attacker.tcp(ENDPOINT, 5_008, PORT)
    largest = b"\x02\x04\xff\xff"
    packet = ipv4(scene.attacker.pod.ip, ENDPOINT, frame[34:] + largest, proto=6)
    arrived = scene.after(scene.attacker, frame[:14] + packet)[scene.backend]
    assert arrived[0].raw[54:58] == largest
