"""Datagrams to one client are sent as one GSO packet, which the link cuts into packets.

Here `udp_gso_split` cuts them, which does the same for GSO packets from Pods.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import TypeAlias

import pytest
from hypothesis import given
from hypothesis import strategies as st
from scapy.layers.inet import IP, UDP

from juneau.netstack.datagram_output import MAX_GSO_SEGMENTS
from juneau.netstack.limits import Limits
from juneau.netstack.observer import complete_pieces
from juneau.netstack.types import Endpoint, Link, TxPacket
from juneau.netstack.wire import udp_gso_split
from juneau.netstack.wire.checksum import checksum
from tests.netstack.ip_sim import ME, PEER, Sim

DNS = Endpoint(ME, 53)
PODS = [Endpoint(PEER, 40_000), Endpoint(PEER, 40_001), Endpoint(PEER + 1, 40_000)]
OFFLOAD = Link(checksum_offload=True, uso=True)


def sending(
    *payloads: bytes, link: Link = OFFLOAD, limits: Limits | None = None, unordered: bool = False
) -> list[TxPacket]:
    sim = Sim(link=link, limits=limits)
    socket = sim.stack.udp_bind(DNS)
    socket.unordered = unordered
    for payload in payloads:
        socket.send(payload, PODS[0], "pod-a")
    return sim.stack.take_packets(sim.now)


def cut(packet: TxPacket) -> list[bytes]:
    """The datagrams of a packet, as complete IPv4 packets."""
    if not packet.gso_size:
        return [b"".join(complete_pieces(packet))]
    pieces = udp_gso_split.split(memoryview(packet.to_bytes()), packet.gso_size)
    assert pieces is not None
    return pieces


SENDS = st.tuples(st.sampled_from(PODS), st.sampled_from("ab"), st.sampled_from([0, 1, 7, 8, 1422, 1423]))


Flow: TypeAlias = tuple[Endpoint, object]


def exchanged(
    sends: list[tuple[Endpoint, str, int]], budget: int, *, unordered: Sequence[bool]
) -> tuple[dict[Flow, list[bytes]], dict[Flow, list[bytes]]]:
    """Send datagrams and check each packet. Return the payloads sent and received, by flow.

    Datagrams that need fragments are left out.
    """
    sim = Sim(link=OFFLOAD)
    socket = sim.stack.udp_bind(DNS)
    wanted, got = defaultdict(list), defaultdict(list)
    for number, (pod, path, size) in enumerate(sends):
        payload = bytes([number & 0xFF]) * size
        socket.unordered = unordered[number % len(unordered)]
        socket.send(payload, pod, path)
        if size <= 1422:  # larger ones are fragmented
            wanted[pod, path].append(payload)
    while packets := sim.stack.take_packets(sim.now, budget):
        assert len(packets) <= budget
        for packet in packets:
            assert len(packet.to_bytes()) <= OFFLOAD.gso_max_size
            assert len(packet.payload) <= MAX_GSO_SEGMENTS
            for piece in cut(packet):
                parsed = IP(piece)
                if parsed.flags.MF or parsed.frag:
                    continue
                size = parsed[UDP].len - 8
                assert parsed.len == 28 + size == len(piece)
                assert checksum(piece[:20]) == 0
                pod = Endpoint(int.from_bytes(piece[16:20], "big"), parsed.dport)
                got[pod, packet.path].append(piece[28:])
    assert (sim.stack._output.queued_bytes, sim.stack._output._datagrams) == (0, 0)
    return wanted, got


@given(st.lists(SENDS), st.integers(2, 64))
def test_every_flow_gets_its_datagrams_in_order(sends: list[tuple[Endpoint, str, int]], budget: int) -> None:
    wanted, got = exchanged(sends, budget, unordered=[False])
    assert got == wanted


@given(st.lists(SENDS, max_size=200), st.integers(2, 64), st.sampled_from([[True], [True, True, False]]))
def test_every_flow_gets_its_datagrams_in_any_order(
    sends: list[tuple[Endpoint, str, int]], budget: int, unordered: list[bool]
) -> None:
    wanted, got = exchanged(sends, budget, unordered=unordered)
    assert {flow: Counter(sent) for flow, sent in got.items()} == {
        flow: Counter(sent) for flow, sent in wanted.items()
    }


@given(st.lists(st.integers(1, 12), min_size=1, max_size=MAX_GSO_SEGMENTS))
def test_unordered_needs_one_gso_packet_per_length_at_most(sizes: list[int]) -> None:
    payloads = [bytes([number]) * size for number, size in enumerate(sizes)]
    packets = sending(*payloads, unordered=True)
    assert len(packets) <= len(set(sizes))
    assert sorted(piece for packet in packets for piece in packet.payload) == sorted(payloads)


def test_unordered_puts_the_shortest_after_the_longest() -> None:
    packets = sending(b"bb", b"aaa", b"b2", b"a2a", b"c", unordered=True)
    assert [(packet.gso_size, packet.payload) for packet in packets] == [
        (3, (b"aaa", b"a2a", b"c")),
        (2, (b"bb", b"b2")),
    ]


def test_unordered_has_the_same_idents_and_limits() -> None:
    packets = sending(
        *(b"x" * (1 + n % 3) for n in range(25)), limits=Limits(output_packets=10), unordered=True
    )
    idents = [int.from_bytes(piece[4:6], "big") for packet in packets for piece in cut(packet)]
    assert idents == [(idents[0] + n) & 0xFFFF for n in range(10)]
    room = 5 * (28 + 3)
    packets = sending(*(b"x" * 3 for _ in range(25)), limits=Limits(output_bytes=room), unordered=True)
    assert sum(len(packet.payload) for packet in packets) == 5


def test_batches_not_yet_taken_keep_their_place_in_the_queue() -> None:
    sim = Sim(link=OFFLOAD)
    socket = sim.stack.udp_bind(DNS)
    socket.unordered = True
    for size in (1, 2, 3, 4):
        socket.send(bytes(size), PODS[0], "pod-a")
    socket.send(b"later", PODS[1], "pod-a")
    taken = [packet.payload for _ in range(3) for packet in sim.stack._output.take(1)]
    assert taken == [(bytes(4), bytes(1)), (bytes(3), bytes(2)), (b"later",)]


def test_equal_sizes_share_a_gso_packet_and_a_shorter_one_ends_it() -> None:
    packets = sending(b"aaaa", b"bbbb", b"cc", b"dd", b"eeee")
    assert [(packet.gso_size, packet.payload) for packet in packets] == [
        (4, (b"aaaa", b"bbbb", b"cc")),
        (0, (b"dd",)),
        (0, (b"eeee",)),
    ]


def test_an_empty_datagram_is_sent_alone() -> None:
    packets = sending(b"aa", b"", b"bb", b"cc")
    assert [packet.payload for packet in packets] == [(b"aa",), (), (b"bb", b"cc")]


def test_a_single_datagram_is_sent_as_a_normal_packet() -> None:
    (packet,) = sending(b"alone")
    assert packet.gso_size == 0
    assert b"".join(complete_pieces(packet)) == b"".join(complete_pieces(sending(b"alone", link=Link())[0]))


@pytest.mark.parametrize("link", [Link(), Link(checksum_offload=True, tso=True)])
def test_a_link_that_cannot_cut_gets_datagrams(link: Link) -> None:
    assert [packet.payload for packet in sending(b"aa", b"bb", link=link)] == [(b"aa",), (b"bb",)]


def test_idents_differ_across_gso_packets() -> None:
    packets = sending(b"aa", b"bb", b"c", b"dd", b"ee")
    idents = [int.from_bytes(piece[4:6], "big") for packet in packets for piece in cut(packet)]
    assert idents == [(idents[0] + n) & 0xFFFF for n in range(5)]


@pytest.mark.parametrize("unordered", [False, True])
@pytest.mark.parametrize(("size", "most"), [(2, MAX_GSO_SEGMENTS), (1_422, 46)])
def test_a_gso_packet_is_bounded(size: int, most: int, unordered: bool) -> None:
    packets = sending(*(bytes(size) for _ in range(2 * MAX_GSO_SEGMENTS)), unordered=unordered)
    assert len(packets[0].payload) == most
    assert all(len(packet.to_bytes()) <= 65_535 for packet in packets)


def test_the_output_limit_counts_datagrams() -> None:
    packets = sending(*(b"x" for _ in range(25)), limits=Limits(output_packets=10))
    assert [len(packet.payload) for packet in packets] == [10]


def test_datagrams_do_not_join_a_packet_already_taken() -> None:
    sim = Sim(link=OFFLOAD)
    socket = sim.stack.udp_bind(DNS)
    for payload in (b"aa", b"bb"):
        socket.send(payload, PODS[0], "pod-a")
        (packet,) = sim.stack.take_packets(sim.now)
        assert packet.payload == (payload,)


@pytest.mark.parametrize("unordered", [False, True])
def test_a_capture_sees_datagrams(unordered: bool) -> None:
    sim = Sim(link=OFFLOAD)
    seen = []
    sim.stack.observer = lambda direction, pieces, path, now, reason: seen.append(b"".join(pieces)[28:])
    socket = sim.stack.udp_bind(DNS)
    socket.unordered = unordered
    for payload in (b"aa", b"bb"):
        socket.send(payload, PODS[0], "pod-a")
    sim.stack.take_packets(sim.now)
    assert seen == [b"aa", b"bb"]


@given(
    st.lists(st.lists(st.sampled_from([0, 1, 7, 8, 8, 1422, 1423]), max_size=4), max_size=5),
    st.sampled_from([1, 16, 33]),
    st.sampled_from([Limits(), Limits(output_packets=20), Limits(output_bytes=5_000)]),
)
def test_a_batch_sends_what_single_calls_send(batches: list[list[int]], times: int, limits: Limits) -> None:
    def sent(*, together: bool) -> tuple[list[bytes], dict[str, int]]:
        sim = Sim(link=OFFLOAD, limits=limits)
        socket = sim.stack.udp_bind(DNS)
        socket.unordered = True
        flow = socket.flow(PODS[0], "pod-a")
        for sizes in batches:
            payloads = [bytes([number]) * size for number, size in enumerate(sizes * times)]
            if not (together and socket.send_batch(flow, payloads)):
                for payload in payloads:
                    socket.send_on(flow, payload)
        counted, packets = sim.stack.counters.snapshot(), sim.stack.take_packets(sim.now, 10_000)
        assert (sim.stack._output.queued_bytes, sim.stack._output._datagrams) == (0, 0)
        assert all(len(packet.payload) <= MAX_GSO_SEGMENTS for packet in packets)
        return sorted(piece[28:] for packet in packets for piece in cut(packet)), counted

    assert sent(together=True) == sent(together=False)
