"""The work for each packet is bounded, whatever a hostile peer sends. Counts lines of code, not time."""

from __future__ import annotations

from typing import NamedTuple

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from juneau.netstack.tcp import TcpSettings
from juneau.netstack.types import MILLISECOND
from juneau.testing import packets
from tests.harness.example_counts import scaled
from tests.netstack.tcp.tcp_kit import MTU_1040, adjusted, established
from tests.timing.line_counter import LineCounter

SEGMENTS = 600
"""In flight when the attack begins, each sent on its own."""
LINES = 1_200
"""For each packet received or sent; a segment that is not expected next takes up to 300."""
pytestmark = pytest.mark.interpreted


class Move(NamedTuple):
    """A segment of the peer; numbers count segments of ours."""

    acked: int = 0
    """Acknowledged in addition to what was before."""
    blocks: tuple[tuple[int, int], ...] = ()
    """SACKed, from the acknowledgement on."""
    old_echo: bool = False
    """The segment echoes a timestamp from before any retransmission."""
    data: int = -1
    """Offset of a byte of data in the receive window; -1: no data."""
    wait: int = 0


distance = st.one_of(st.integers(0, 8), st.integers(0, SEGMENTS), st.just(SEGMENTS - 1))
moves = st.builds(
    Move,
    acked=st.sampled_from([0, 0, 1, 1, 2, 10]),
    blocks=st.lists(st.tuples(distance, st.sampled_from([1, 1, 2, 300])), max_size=3).map(tuple),
    old_echo=st.booleans(),
    data=st.sampled_from([-1, -1, 0, 1, 100, 60_000]),
    wait=st.sampled_from([0, 0, 1, 50, 300]),
)
UNDO = (Move(acked=1, blocks=((SEGMENTS - 40, 1),), old_echo=True, wait=2),)
"""Each ACK makes the sender reduce its window, or undo that."""
UNDO_FEW = (Move(acked=1, blocks=((33, 1),), old_echo=True, wait=2),)
"""The same, with few records that change their state each time."""


@given(attack=st.lists(moves, min_size=1, max_size=4).map(tuple), sack=st.booleans(), rounds=st.just(30))
@example(attack=UNDO, sack=True, rounds=200)
@example(attack=UNDO_FEW, sack=True, rounds=200)
@settings(max_examples=scaled(100), deadline=None, suppress_health_check=[HealthCheck.too_slow])
def test_the_work_for_each_packet_is_bounded(attack, sack, rounds):
    host, peer, conn = established(adjusted(TcpSettings(), sack=sack), link=MTU_1040, wscale=7)
    size = conn.snd.mss
    conn.snd.cc.cwnd = 2 * SEGMENTS * size
    for _ in range(SEGMENTS):
        conn.send(bytes(size), host.now)
        host.take()
    peer.ts_ecr = old = host.now // 1_000
    acked, handled, work = 0, 0, LineCounter()
    for _ in range(rounds):
        for move in attack:
            host.now += move.wait * MILLISECOND
            acked = min(acked + move.acked, SEGMENTS)
            peer.ts_ecr = old if move.old_echo else host.now // 1_000
            blocks = [(1_001 + (acked + at) * size, 1_001 + (acked + at + n) * size) for at, n in move.blocks]
            data = b"" if move.data < 0 else b"x"
            packet = {"options": b"\1\1" + packets.sack(*blocks)} if blocks and sack else {}
            with work:
                peer.inject("A", 1 + max(move.data, 0), 1 + acked * size, data, wnd=20_000, **packet)
                if (due := host.tcp.next_timeout()) is not None and due <= host.now:
                    host.tcp.handle_timeout(host.now)
                handled += 1 + len(host.take())
    assert work.count < LINES * handled + 100 * SEGMENTS
