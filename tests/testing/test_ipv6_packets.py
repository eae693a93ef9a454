"""The packet builders, matchers, strategies and the simulated wire for IPv6, checked against scapy."""

from __future__ import annotations

import pytest
from hypothesis import find, given, settings
from scapy.layers import inet6
from scapy.layers.inet import UDP  # type: ignore[attr-defined]

from juneau.netstack.types import MILLISECOND, Misuse, TxPacket, parse_ip
from juneau.testing import match, oracle, packets, strategies
from juneau.testing.clock import VirtualClock
from juneau.testing.wire import Impairment, SimulatedWire

ENDS = {"src": "2001:db8::2", "dst": "2001:db8::1"}
DATAGRAM = packets.udp(bytes(range(100)), dport=7, **ENDS)


@pytest.mark.parametrize(
    "raw",
    [
        packets.tcp(b"odd", options=packets.mss(1440), **ENDS),
        DATAGRAM,
        packets.echo(b"ping", **ENDS),
        packets.icmp(DATAGRAM, type=2, rest=1280, **ENDS),
        packets.with_headers(DATAGRAM, packets.hop_by_hop(), packets.destination_options(b"\x1e\x05hello")),
    ],
)
def test_checksums_agree_with_scapy_and_both_find_a_wrong_one(raw):
    oracle.check(raw)
    assert packets.decode(raw).l4_checksum_ok
    other_source = raw[:23] + b"\x09" + raw[24:]
    assert oracle.rebuilt(other_source) != other_source
    assert not packets.decode(other_source).l4_checksum_ok


def test_scapy_and_decode_read_the_fields_and_headers_that_were_built():
    chain = [packets.hop_by_hop(), packets.routing(bytes(20), type=0), packets.fragment_header(ident=9)]
    raw = packets.ipv6(DATAGRAM[40:], proto=packets.UDP, ttl=3, tos=0xB9, flow_label=0xABCDE, headers=chain)
    seen = oracle.dissect(raw)
    assert (seen.src, seen.dst, seen.hlim, seen.tc, seen.fl) == (*ENDS.values(), 3, 0xB9, 0xABCDE)
    assert seen.layers()[1:4] == [inet6.IPv6ExtHdrHopByHop, inet6.IPv6ExtHdrRouting, inet6.IPv6ExtHdrFragment]
    assert (seen[inet6.IPv6ExtHdrFragment].id, seen[UDP].dport) == (9, 7)
    fields = {"ttl": 3, "tos": 0xB9, "ecn": 1, "flow_label": 0xABCDE, "headers": (0, 43, 44), "ident": 9}
    match.check([raw], [match.ip(match.udp(dport=7), version=6, header_length=80, **fields, **ENDS)])


def test_scapy_reassembles_the_fragments():
    pieces = packets.fragments(DATAGRAM, 40, ident=5)
    assert pieces == [match.ip(frag_offset=at, mf=at < 80, ident=5) for at in (0, 40, 80)]
    assert bytes(inet6.defragment6([oracle.dissect(piece) for piece in pieces])) == DATAGRAM
    for piece in pieces:
        oracle.check(piece)


def test_udp_needs_a_checksum():
    assert packets.decode(packets.udp(checksum=0)).l4_checksum_ok
    assert not packets.decode(packets.udp(checksum=0, **ENDS)).l4_checksum_ok


def test_a_gso_packet_is_cut_into_segments():
    whole = packets.tcp(b"abcde", flags="PA", seq=1, **ENDS)
    assert packets.to_wire(TxPacket("path", whole[:60], (whole[60:],), gso_size=3)) == [
        packets.tcp(b"abc", flags="A", seq=1, **ENDS),
        packets.tcp(b"de", flags="PA", seq=4, **ENDS),
    ]


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (lambda: packets.tcp(dst="::1"), "one family"),
        (lambda: packets.ipv6(src="10.0.0.1", dst="10.0.0.2"), "pass IPv6 addresses"),
        (lambda: packets.decode(DATAGRAM[:39]), "not an IPv6 packet"),
        (lambda: packets.decode(DATAGRAM[:-1]), "ipv6 lengths"),
        (
            lambda: packets.decode(packets.ipv6(headers=[packets.ExtensionHeader(60, bytes(6), 1)])),
            "16 bytes",
        ),
    ],
)
def test_bad_input_names_its_cause(call, words):
    with pytest.raises(ValueError, match=words):
        call()


def test_matchers_explain_a_difference_of_family():
    assert match.ip(version=6, flow_label=0, dst="::1").differences(packets.decode(packets.tcp())) == [
        "ip.dst: expected ::1, got 10.0.0.1",
        "ip.version: expected 6, got 4",
        "ip.flow_label: expected, but the packet is IPv4",
    ]
    assert match.describe(DATAGRAM) == "2001:db8::2 > 2001:db8::1 udp 40000 > 7 (100)"


@given(strategies.any_packets(**ENDS))
def test_drawn_packets_are_valid(raw):
    assert inet6.in6_chksum(raw[6], inet6.IPv6(raw[:40]), raw[40:]) == 0
    assert packets.Ipv6.decode(raw).total_length == len(raw)


def test_the_strategies_reach_long_chains_and_conflicting_fragments():
    def is_long_and_valid(raw):
        try:
            seen = packets.decode(raw)
        except ValueError:
            return False
        return len(seen.ip.headers) > 100 and seen.udp is not None

    def conflict(pieces):
        first = {piece[48:56] for piece in pieces if not packets.Ipv6.decode(piece).frag_offset}
        return len(first) > 1

    base = strategies.udp_packets(**ENDS)
    search = settings(max_examples=2_000, database=None, derandomize=True, phases=["generate"])
    assert find(strategies.extension_chains(base), is_long_and_valid, settings=search)
    assert find(strategies.overlapping_fragments(base), conflict, settings=search)


def arrivals(impairment, family):
    """Send an IPv6 and then an IPv4 packet of 125 bytes; return each arrival's version and time in ms."""
    clock, seen = VirtualClock(), []
    wire = SimulatedWire(clock)
    wire.attach("a", print)
    wire.attach("b", lambda packet, *_: seen.append((packet[0] >> 4, clock.now // MILLISECOND)))
    for ip in ("10.0.0.1", ENDS["dst"]):
        wire.add_address("b", parse_ip(ip))
    wire.impair(impairment, source="a", target="b", family=family)
    wire.send("a", packets.udp(bytes(77), **ENDS))
    wire.send("a", packets.udp(bytes(97)))
    clock.advance(100 * MILLISECOND)
    return seen


@pytest.mark.parametrize(
    ("impairment", "family", "expected"),
    [
        (Impairment(down=True), "ipv6", [(4, 0)]),
        (Impairment(down=True), "ipv4", [(6, 0)]),
        (Impairment(down=True), None, []),
        (Impairment(delay=5 * MILLISECOND), "ipv6", [(4, 0), (6, 5)]),
        (Impairment(bandwidth=100_000), "ipv6", [(4, 0), (6, 10)]),
        (Impairment(bandwidth=100_000), None, [(6, 10), (4, 20)]),
    ],
)
def test_the_wire_impairs_one_family_or_both(impairment, family, expected):
    assert arrivals(impairment, family) == expected


def test_an_unknown_family_is_refused():
    with pytest.raises(Misuse, match='pass "ipv4" or "ipv6"'):
        arrivals(None, 6)
