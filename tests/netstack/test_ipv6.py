"""IPv6 (RFC 8200): header checks, extension headers, reassembly, ICMPv6, path MTU discovery, UDP and TCP."""

from __future__ import annotations

import socket
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st
from scapy.layers.inet import UDP
from scapy.layers.inet6 import ICMPv6EchoReply, ICMPv6EchoRequest, IPv6, defragment6

from juneau.netstack.events import DatagramError
from juneau.netstack.limits import Limits
from juneau.netstack.path_mtu import LIFETIME, MAX_ENTRIES
from juneau.netstack.types import (
    ANY_IPV6,
    LOOPBACK_IPV6,
    SECOND,
    CloseReason,
    Endpoint,
    Link,
    Misuse,
    Refused,
    format_ip,
    map_ipv4,
    pack_ip,
    parse_ip,
    unmap_ipv4,
    unpack_ip,
)
from juneau.netstack.udp import UdpSocket
from juneau.netstack.wire.icmp import IcmpErrorKind
from juneau.testing import oracle, packets, strategies
from juneau.testing.packets import (
    ExtensionHeader,
    decode,
    destination_options,
    echo,
    fragment,
    fragment_header,
    fragments,
    hop_by_hop,
    icmp,
    ipv6,
    routing,
    tcp,
    udp,
    with_headers,
)
from tests.netstack.ip_sim import CLIENT, ME, PEER, SERVER, Sim
from tests.timing.line_counter import LineCounter

SERVER6, CLIENT6 = "2001:db8::1", "2001:db8::2"
ME6, PEER6 = parse_ip(SERVER6), parse_ip(CLIENT6)
TO_US = {"src": CLIENT6, "dst": SERVER6}
FROM_US = {"src": SERVER6, "dst": CLIENT6}
DATAGRAM = udp(b"payload", **TO_US)
LONG = udp(bytes(range(200)), **TO_US)
UNREACHABLE, TOO_BIG, TIME_EXCEEDED, PARAMETER_PROBLEM = 1, 2, 3, 4


class DualStack(Sim):
    """A stack with an address of each family, and a UDP socket on [::]:53."""

    def __init__(self, *, link: Link | None = None, limits: Limits | None = None) -> None:
        super().__init__(link=link or Link(mtu=1500), limits=limits)
        self.stack.add_address(ME6)
        self.socket = self.stack.udp_bind(Endpoint(ANY_IPV6, 53))

    def receive_all(self, pieces: list[bytes]) -> list[bytes]:
        return [reply for piece in pieces for reply in self.receive(piece)]

    def datagrams(self) -> list[bytes]:
        return payloads(self.socket)

    def send(self, payload: bytes, to: int = PEER6) -> list[bytes]:
        self.socket.send(payload, Endpoint(to, 40_000), "pod-a", local_ip=ME6)
        return self.sent()


def payloads(udp_socket: UdpSocket) -> list[bytes]:
    return [bytes(datagram.payload) for datagram in iter(udp_socket.receive, None)]


def errors(replies: list[bytes], about: bytes) -> list[tuple[int, int, int]]:
    """Return type, code and pointer of ICMPv6 errors, which must quote `about`."""
    found = []
    for raw in replies:
        oracle.check(raw)
        packet = decode(raw)
        assert (packet.ip.src, packet.ip.dst, packet.icmp.payload) == (ME6, PEER6, about[:1232])
        found.append((packet.icmp.type, packet.icmp.code, packet.icmp.rest))
    return found


def too_big(packet: bytes, mtu: int) -> bytes:
    return icmp(packet[:1232], src="2001:db8::fe", dst=SERVER6, type=TOO_BIG, rest=mtu)


class TestAddresses:
    @given(st.lists(st.sampled_from([0, 0, 0, 1, 0xFFFF, 0xABC]), min_size=8, max_size=8))
    def test_text_is_that_of_inet_ntop(self, words: list[int]):
        raw = b"".join(word.to_bytes(2, "big") for word in words)
        ip = unpack_ip(raw)
        assert format_ip(ip) == socket.inet_ntop(socket.AF_INET6, raw)
        assert pack_ip(parse_ip(format_ip(ip))) == raw

    def test_the_families_share_no_address(self):
        assert len({parse_ip(text) for text in ("0.0.0.1", "::1", "::ffff:0.0.0.1", "0.0.0.0", "::")}) == 5
        assert (format_ip(map_ipv4(ME)), unmap_ipv4(map_ipv4(ME))) == ("::ffff:10.0.0.1", ME)
        assert str(Endpoint(ME6, 80)) == "[2001:db8::1]:80"

    @pytest.mark.parametrize("text", ["1::2::3", "[::1]", "fe80::1%eth0", ":", "::1/128"])
    def test_other_notations_are_refused(self, text: str):
        with pytest.raises(Misuse):
            parse_ip(text)

    @pytest.mark.parametrize("text", ["::", "::1", "ff02::1", "::ffff:10.0.0.9"])
    def test_martians_are_neither_local_addresses_nor_sources(self, text: str):
        sim = DualStack()
        with pytest.raises(Misuse, match=f"{text}: not a unicast"):
            sim.stack.add_address(parse_ip(text))
        assert sim.receive(echo(src=text, dst=SERVER6)) == []
        assert sim.drops() == {"ip.martian_source": 1}

    def test_the_link_must_carry_1280_bytes(self):
        sim = Sim(link=Link(mtu=1279))
        with pytest.raises(Misuse, match="IPv6 needs 1280"):
            sim.stack.add_address(ME6)
        sim.stack.loopback = True
        sim.stack.add_address(LOOPBACK_IPV6)
        assert len(sim.receive(echo(src="::1", dst="::1"))) == 1

    def test_a_stack_without_an_ipv6_address_processes_no_ipv6(self):
        sim = DualStack()
        sim.stack.answers_everywhere = True
        sim.stack.remove_address(ME6, sim.now)
        assert sim.receive(echo(**TO_US)) == []
        assert sim.drops() == {"ip.bad_version": 1}

    def test_multicast_gets_no_reply(self):
        sim = DualStack()
        sim.stack.answers_everywhere = True
        assert sim.receive(udp(src=CLIENT6, dst="ff02::1", dport=9)) == []
        assert sim.drops() == {"ip.not_ours": 1}

    def test_a_wildcard_is_for_one_family(self):
        sim = DualStack()
        (refusal,) = sim.receive(udp(b"4", src=CLIENT, dst=SERVER))
        assert decode(refusal).icmp.type == 3
        ipv4_socket = sim.stack.udp_bind(Endpoint(0, 53))
        sim.receive_all([udp(b"4", src=CLIENT, dst=SERVER), udp(b"6", **TO_US)])
        assert (payloads(ipv4_socket), sim.datagrams()) == ([b"4"], [b"6"])
        sim.stack.tcp_listen(Endpoint(0, 4))
        sim.stack.tcp_listen(Endpoint(ANY_IPV6, 6))
        syns = [tcp(flags="S", dport=port, **ends) for ends in ({}, TO_US) for port in (4, 6)]
        assert [decode(reply).tcp.flag_text for reply in sim.receive_all(syns)] == ["SA", "RA", "RA", "SA"]

    def test_a_flow_cannot_mix_the_families(self):
        sim = DualStack()
        with pytest.raises(Misuse, match="different families"):
            sim.stack.tcp_connect(Endpoint(PEER6, 80), local=Endpoint(ME, 0), path="a", now=sim.now)
        for local_ip in (ME, ME6):
            with pytest.raises(Misuse, match="different families"):
                sim.socket.send(b"", Endpoint(PEER, 9), "a", local_ip=local_ip)


class TestHeaders:
    @pytest.mark.parametrize(
        "headers",
        [
            [],
            [hop_by_hop(b"\x05\x02\0\0")],
            [hop_by_hop(), destination_options(b"\x1e\x01x\0"), routing(bytes(20)), destination_options()],
            [fragment_header(), destination_options()],
            [destination_options(b"\x1e\0" * 8)] * 8,
        ],
    )
    def test_headers_and_options_without_a_function_are_skipped(self, headers: list[ExtensionHeader]):
        sim = DualStack()
        assert sim.receive(with_headers(DATAGRAM, *headers) + bytes(100)) == []
        assert (sim.datagrams(), sim.drops()) == ([b"payload"], {})

    @pytest.mark.parametrize(
        ("packet", "reason", "error"),
        [
            (DATAGRAM[:39], "ip.bad_header", None),
            (DATAGRAM[:-1], "ip.bad_total_length", None),
            (udp(src=CLIENT6, dst="2001:db8::9"), "ip.not_ours", None),
            (udp(src=SERVER6, dst=SERVER6), "ip.martian_source", None),
            (ipv6(b"x", proto=59, **TO_US), "ip.unknown_protocol", None),
            (ipv6(b"x", proto=132, **TO_US), "ip.unknown_protocol", (1, 6)),
            (ipv6(bytes(8), proto=1, headers=[routing()], **TO_US), "ip.unknown_protocol", (1, 40)),
            (with_headers(DATAGRAM, routing(), hop_by_hop()), "ip.bad_extension_header", (1, 40)),
            (with_headers(DATAGRAM, ExtensionHeader(60, bytes(6), 9)), "ip.bad_extension_header", None),
            (with_headers(DATAGRAM, *[routing()] * 9), "ip.bad_header_count", None),
            (with_headers(DATAGRAM, routing(type=0, segments_left=1)), "ip.bad_routing_header", (0, 42)),
            (with_headers(DATAGRAM, hop_by_hop(b"\x5e\0")), "ip.bad_option", None),
            (with_headers(DATAGRAM, hop_by_hop(b"\0\x9e\0")), "ip.bad_option", (2, 43)),
            (with_headers(DATAGRAM, destination_options(b"\xde\0")), "ip.bad_option", (2, 42)),
            (with_headers(DATAGRAM, hop_by_hop(b"\x1e\x05")), "ip.bad_option", None),
            (with_headers(DATAGRAM, hop_by_hop(b"\x1e\0" * 9)), "ip.bad_option_count", None),
            (with_headers(DATAGRAM, hop_by_hop(bytes(8))), "ip.bad_option_padding", None),
            (fragment(LONG, 8, bytes(9), mf=True), "ip.bad_fragment", (0, 4)),
            (fragment(LONG, 65_528, bytes(8), mf=False), "ip.fragment_too_long", (0, 42)),
            (fragments(tcp(bytes(9), **TO_US), 16)[0], "ip.bad_header_chain", (3, 0)),
            (fragments(with_headers(LONG, routing()), 8)[0], "ip.bad_header_chain", (3, 0)),
            (udp(checksum=0, **TO_US), "udp.bad_checksum", None),
            (udp(checksum=1, **TO_US), "udp.bad_checksum", None),
            (tcp(checksum=1, **TO_US), "tcp.drop.checksum", None),
            (icmp(type=128, checksum=1, **TO_US), "icmp.bad_checksum", None),
            (icmp(bytes(16), type=135, **TO_US), "icmp.ignored", None),
        ],
        ids=lambda value: value if isinstance(value, str) else "",
    )
    def test_invalid_packets_are_dropped_and_counted(
        self, packet: bytes, reason: str, error: tuple[int, int] | None
    ):
        sim, seen = DualStack(), []
        sim.stack.observer = lambda direction, pieces, path, now, why: seen.append((direction, why))
        assert errors(sim.receive(packet), packet) == ([(PARAMETER_PROBLEM, *error)] if error else [])
        assert sim.drops() == {reason: 1} | ({"icmp.errors_sent": 1} if error else {})
        assert (seen[0], sim.datagrams()) == (("in", reason), [])

    @given(strategies.extension_chains(strategies.udp_packets(dport=53, **TO_US)))
    def test_any_chain_is_delivered_or_counted_as_dropped(self, packet: bytes):
        sim = DualStack()
        for reply in map(decode, sim.receive(packet)):  # not scapy, which rewrites a malformed quotation
            assert (reply.l4_checksum_ok, reply.icmp.payload) == (True, packet[:1232])
        delivered, counters = sim.datagrams(), sim.stack.counters
        is_held = len(sim.stack._reassembler) == 1
        assert len(delivered) + (counters.last_drop is not None) + is_held == 1
        assert all(packet.endswith(payload) for payload in delivered)

    @given(strategies.damaged(strategies.extension_chains(strategies.any_packets(**TO_US))))
    def test_damaged_packets_cause_only_valid_replies(self, packet: bytes):
        sim = DualStack()
        for reply in sim.receive(packet) + sim.advance(60 * SECOND):
            assert decode(reply).l4_checksum_ok
        assert sim.stack._reassembler.held_bytes == 0

    @pytest.mark.interpreted
    @given(strategies.extension_chains(strategies.any_packets(**TO_US)))
    def test_the_work_for_any_chain_is_bounded(self, packet: bytes):
        assert lines_for(packet) < MOST_LINES

    @pytest.mark.interpreted
    def test_the_work_for_the_longest_valid_chain_is_bounded(self):
        options = destination_options((bytes(7) + b"\x1e\0") * 8)
        assert MOST_LINES / 2 < lines_for(with_headers(DATAGRAM, *[options] * 8)) < MOST_LINES


MOST_LINES = 6_000


def lines_for(packet: bytes) -> int:
    sim, lines = DualStack(), LineCounter()
    with lines:
        sim.stack.receive(packet, "pod-a", sim.now)
    return lines.count


class TestReassembly:
    @given(st.data(), st.integers(2, 30))
    def test_any_fragmentation_in_any_order(self, data: st.DataObject, units: int):
        sim = DualStack()
        pieces = fragments(with_headers(LONG, destination_options()), 8 * units)
        sim.receive_all([with_headers(piece, hop_by_hop()) for piece in data.draw(st.permutations(pieces))])
        assert (sim.datagrams(), sim.drops()) == ([bytes(range(200))], {})

    def test_the_largest_datagram_in_both_directions(self):
        sim, payload = DualStack(), (bytes(range(251)) * 262)[:65_527]
        sim.receive_all(fragments(udp(payload, **TO_US), 1448))
        assert sim.datagrams() == [payload]
        sent = sim.send(payload)
        assert max(map(len, sent)) == 1496
        whole = defragment6([*map(IPv6, sent)])
        assert bytes(whole[UDP].payload) == payload
        assert decode(bytes(whole)).l4_checksum_ok
        with pytest.raises(Refused, match=r"65528 bytes, allowed 0\.\.65527"):
            sim.send(payload + b"x")

    def test_headers_of_the_first_fragment_count_towards_the_length(self):
        sim = DualStack()
        first, *others = fragments(udp(bytes(65_527), **TO_US), 1448)
        sim.receive_all([with_headers(first, hop_by_hop()), *others])
        assert (sim.datagrams(), sim.drops()) == ([], {"ip.fragment_too_long": 1})

    def test_only_the_next_header_of_the_first_fragment_counts(self):
        sim = DualStack()
        first, second = fragments(LONG, 104)
        sim.receive_all([second[:40] + b"\x06" + second[41:], first])
        assert sim.datagrams() == [bytes(range(200))]

    def test_an_overlap_discards_the_datagram(self):
        sim = DualStack()
        first, second = fragments(LONG, 104)
        assert sim.receive_all([first, fragment(LONG, 96, bytes(16), mf=True), second]) == []
        assert sim.advance(60 * SECOND) == []
        assert (sim.datagrams(), sim.drops()) == ([], {"ip.fragment_overlap": 2})

    def test_an_atomic_fragment_is_processed_in_isolation(self):
        sim = DualStack()
        first, second = fragments(LONG, 104, ident=7)
        sim.receive_all([first, with_headers(DATAGRAM, fragment_header(ident=7)), second])
        assert (sim.datagrams(), sim.drops()) == ([b"payload", bytes(range(200))], {})

    def test_fragments_inside_fragments_are_dropped(self):
        sim = DualStack()
        sim.receive_all(fragments(fragments(LONG, 104)[0], 64, ident=2))
        assert (sim.drops(), len(sim.stack._reassembler)) == ({"ip.bad_fragment": 1}, 0)

    def test_a_timeout_is_reported_if_the_first_fragment_arrived(self):
        sim = DualStack()
        first = fragments(LONG, 104)[0]
        sim.receive_all([first, fragments(LONG, 104, ident=2)[1]])
        assert errors(sim.advance(30 * SECOND), first) == [(TIME_EXCEEDED, 1, 0)]

    def test_both_families_share_the_limits(self):
        sim = DualStack(limits=Limits(fragment_datagrams=3))
        sim.receive_all([fragments(p, 104, ident=n)[0] for n in range(3) for p in (LONG, udp(bytes(200)))])
        assert (len(sim.stack._reassembler), sim.drops()) == (3, {"ip.fragment_limit": 3})

    @given(strategies.overlapping_fragments(strategies.udp_packets(dport=53, **TO_US)))
    def test_any_overlaps_give_a_valid_datagram_or_a_counted_drop(self, pieces: list[bytes]):
        sim = DualStack(limits=Limits(fragment_bytes=8_192))
        for piece in pieces:
            sim.receive(piece)
            assert sim.stack._reassembler.held_bytes <= 8_192
        sim.advance(60 * SECOND)
        delivered = sim.datagrams()
        assert delivered or sim.drops()
        assert sim.stack._reassembler.held_bytes == 0
        sent = Counter(byte for piece in pieces for byte in piece[48:])
        assert all(Counter(payload) <= sent for payload in delivered)

    def test_identifications_are_not_consecutive(self):
        sim = DualStack()
        idents = [decode(sim.send(bytes(2000))[0]).ip.ident for _ in range(20)]
        assert len({ident >> 8 for ident in idents}) == 20


class TestIcmp:
    @given(st.binary(max_size=1452), st.integers(0, 2**16 - 1))
    def test_reply_to_a_request_from_scapy(self, payload: bytes, ident: int):
        request = IPv6(tc=0xB9, **TO_US) / ICMPv6EchoRequest(id=ident, seq=3, data=payload)
        expected = IPv6(tc=0xB8, **FROM_US) / ICMPv6EchoReply(id=ident, seq=3, data=payload)
        assert DualStack().receive(bytes(request)) == [bytes(expected)]

    def test_port_unreachable_fits_the_minimum_mtu(self):
        packet = udp(bytes(1400), dport=9, **TO_US)
        replies = DualStack().receive(packet)
        assert (errors(replies, packet), len(replies[0])) == ([(UNREACHABLE, 4, 0)], 1280)

    @pytest.mark.parametrize("kind", [UNREACHABLE, 100, 137])
    def test_no_error_about_an_error_or_a_redirect(self, kind: int):
        sim = DualStack()
        assert sim.receive(with_headers(icmp(type=kind, **TO_US), hop_by_hop(b"\x9e\0"))) == []
        assert sim.drops() == {"ip.bad_option": 1, "icmp.error_about_error": 1}

    def test_both_families_share_the_rate_limits(self):
        sim = DualStack(limits=Limits(icmp_errors_burst=2, echo_replies_burst=2))
        assert len(sim.receive_all([udp(dport=9), udp(dport=9, **TO_US), echo(), echo(**TO_US)] * 2)) == 4

    @pytest.mark.parametrize(
        ("kind", "code", "meaning"),
        [
            (UNREACHABLE, 0, IcmpErrorKind.UNREACHABLE),
            (UNREACHABLE, 1, IcmpErrorKind.PROHIBITED),
            (UNREACHABLE, 4, IcmpErrorKind.PORT),
            (TOO_BIG, 9, IcmpErrorKind.FRAG_NEEDED),
            (TIME_EXCEEDED, 0, IcmpErrorKind.TTL),
            (TIME_EXCEEDED, 1, IcmpErrorKind.REASSEMBLY),
            (PARAMETER_PROBLEM, 0, IcmpErrorKind.PARAMETER),
            (PARAMETER_PROBLEM, 1, IcmpErrorKind.PROTOCOL),
            (100, 0, IcmpErrorKind.UNREACHABLE),
        ],
    )
    def test_errors_reach_the_socket(self, kind: int, code: int, meaning: IcmpErrorKind):
        sim = DualStack()
        quoted = sim.send(bytes(2000))[0][:100]
        sim.receive(icmp(quoted, type=kind, code=code, rest=1400, **TO_US))
        assert sim.stack.take_events() == [DatagramError(sim.socket, Endpoint(PEER6, 40_000), meaning)]

    @given(strategies.damaged(strategies.extension_chains(strategies.any_packets(**FROM_US))))
    def test_any_quotation_is_processed_or_counted_as_dropped(self, quoted: bytes):
        sim = DualStack()
        assert sim.receive(too_big(quoted, 1300)) == []
        assert sim.stack.counters.last_drop or sim.stack.counters["icmp.in_frag_needed"]


class TestPathMtu:
    def test_datagrams_are_fragmented_to_the_path_mtu_until_it_expires(self):
        sim = DualStack()
        (packet,) = sim.send(bytes(1452))
        sim.receive_all([too_big(packet, 1280), too_big(packet, 1400)])
        assert [*map(len, sim.send(bytes(1452)))] == [1280, 276]
        assert len(sim.send(bytes(1452), to=PEER6 + 1)) == 1
        sim.advance(LIFETIME - SECOND)
        assert len(sim.sent() + sim.send(bytes(1452))) == 2
        sim.advance(SECOND)
        assert len(sim.sent() + sim.send(bytes(1452))) == 1

    def test_echo_replies_follow_the_path_mtu(self):
        sim, request = DualStack(), echo(bytes(1400), **TO_US)
        (reply,) = sim.receive(request)
        sim.receive(too_big(reply, 1280))
        assert len(sim.receive(request)) == 2

    @pytest.mark.parametrize(
        ("message", "reason"),
        [
            (too_big(udp(sport=53, **FROM_US), 1279), "icmp.bad_mtu"),
            (too_big(echo(b"", **FROM_US), 1280), "icmp.not_our_packet"),  # the stack sends no requests
            (too_big(udp(sport=54, **FROM_US), 1280), "udp.icmp_error_unknown"),
            (too_big(udp(sport=53, src="2001:db8::9", dst=CLIENT6), 1280), "icmp.not_our_packet"),
            (too_big(udp(sport=53, src=SERVER, dst=CLIENT) + bytes(20), 1280), "icmp.bad_quoted_header"),
        ],
        ids=lambda value: value if isinstance(value, str) else "",
    )
    def test_invalid_messages_change_nothing(self, message: bytes, reason: str):
        sim = DualStack()
        sim.receive(message)
        assert (sim.stack.counters.last_drop, len(sim.send(bytes(1452)))) == (reason, 1)

    def test_the_cache_is_bounded(self):
        sim = DualStack()
        sim.receive_all(
            [too_big(udp(sport=53, src=ME6, dst=PEER6 + n), 1280) for n in range(MAX_ENTRIES + 9)]
        )
        assert len(sim.stack._output.path_mtus.entries) == MAX_ENTRIES

    def test_a_connection_retransmits_in_smaller_segments(self):
        sim = DualStack()
        accept(sim, packets.mss(1440)).send(bytes(1440))
        (segment,) = sim.sent()
        assert len(segment) == 1500
        again = sim.receive(too_big(segment, 1280))
        assert len(again[0]) == 1280
        assert len(sim.send(bytes(1452))) == 2, "datagrams use what TCP has validated"

    @pytest.mark.parametrize(
        "quoted", [udp(sport=53, **FROM_US), icmp(type=129, **FROM_US)], ids=["udp", "echo"]
    )
    def test_a_message_that_anybody_can_forge_does_not_affect_tcp(self, quoted: bytes):
        sim = DualStack()
        connection = accept(sim, packets.mss(1440))
        connection.send(bytes(1440))
        sim.sent()
        assert sim.receive(too_big(quoted, 1280)) == []
        connection.send(bytes(1440))
        assert [*map(len, sim.sent())] == [1500]
        assert len(sim.send(bytes(1452))) == 2


def accept(sim: DualStack, options: bytes):
    listener = sim.stack.tcp_listen(Endpoint(ANY_IPV6, 80))
    (reply,) = sim.receive(tcp(flags="S", options=options, **TO_US))
    oracle.check(reply)
    syn_ack = decode(reply).tcp
    assert syn_ack.mss == 1440
    echoed = packets.timestamps(2, syn_ack.timestamps[0]) if syn_ack.timestamps else b""
    sim.receive(tcp(seq=1, ack=syn_ack.seq + 1, options=echoed, **TO_US))
    return listener.accept()


class TestTcp:
    @pytest.mark.parametrize("offload", [False, True])
    @pytest.mark.parametrize(
        ("options", "size"),
        [(b"", 1220), (packets.mss(9000), 1440), (packets.mss(1440) + packets.timestamps(1, 0), 1428)],
        ids=["default", "link", "timestamps"],
    )
    def test_segments_have_the_mss_and_scapy_reads_them(self, options: bytes, size: int, offload: bool):
        sim = DualStack(link=Link(1500, checksum_offload=offload, tso=offload))
        conn = accept(sim, options)
        assert (conn.local, conn.remote) == ((ME6, 80), (PEER6, 40_000))
        conn.send(b"abc" * size + b"x")
        wire = [raw for packet in sim.stack.take_packets(sim.now) for raw in packets.to_wire(packet)]
        assert [len(decode(raw).tcp.payload) for raw in wire] == [size, size, size, 1]
        for raw in wire:
            oracle.check(raw)

    def test_syn_cookies(self):
        sim = DualStack(limits=Limits(half_open=0))
        assert accept(sim, packets.mss(1220)).peer_mss == 1220
        assert sim.stack.counters["tcp.syn_cookies_accepted"] == 1

    def test_port_unreachable_refuses_a_connection(self):
        sim = DualStack()
        sim.stack.tcp_connect(Endpoint(PEER6, 80), local=Endpoint(ME6, 0), path="pod-a", now=sim.now)
        (syn,) = sim.sent()
        sim.receive(icmp(syn, type=UNREACHABLE, code=4, **TO_US))
        assert [event.reason for event in sim.stack.take_events()] == [CloseReason.REFUSED]


@pytest.mark.parametrize("link", [Link(), Link(checksum_offload=True, uso=True)])
def test_datagrams_have_a_complete_checksum_on_any_link(link: Link):
    sim = DualStack(link=link)
    sim.socket.unordered = True
    assert not sim.socket.send_batch(sim.socket.flow(Endpoint(PEER6, 9), "a", local_ip=ME6), [b"a", b"b"])
    assert sim.send(b"odd") == [bytes(IPv6(**FROM_US) / UDP(sport=53, dport=40_000) / b"odd")]
