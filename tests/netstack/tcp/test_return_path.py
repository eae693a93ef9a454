"""Replies take the path on which the peer's packets arrive, also after it has changed."""

from __future__ import annotations

import pytest

from juneau.netstack.events import Closed
from juneau.netstack.types import SECOND, CloseReason, Endpoint
from tests.netstack.tcp.tcp_kit import NO_TIMESTAMPS, OURS, THEIRS, Host, Peer, established


def paths(host: Host) -> list[object]:
    """Return the paths of the packets that the host sends now."""
    return [packet.path for packet in host.take()]


def test_predicted_segments_move_the_connection_to_their_path(isns):
    host, peer, conn = established(**isns)
    host.path = "new"
    peer.inject("A", 1, 1, bytes(2_000))
    assert paths(host) == ["new"]
    conn.send(b"answer", host.now)
    assert paths(host) == ["new"]


def test_duplicates_move_the_connection_to_their_path(isns):
    """The ACK was lost on the old path, and the peer sends the data again."""
    host, peer, conn = established(**isns)
    peer.inject("A", 1, 1, b"request")
    host.advance(SECOND)
    host.path = "new"
    peer.inject("A", 1, 1, b"request")
    assert paths(host) == ["new"]
    conn.send(b"answer", host.now)
    assert paths(host) == ["new"]


@pytest.mark.parametrize(("flags", "seq"), [("S", 2**31), ("A", 2**31), ("R", 100)])
def test_a_forged_segment_is_answered_on_its_own_path_only(isns, flags, seq):
    host, peer, conn = established(**isns)
    host.path = "other"
    peer.inject(flags, seq, 1)
    assert paths(host) == ["other"]
    conn.send(b"data", host.now)
    assert paths(host) == ["path"]


def test_the_connections_of_a_removed_path_end():
    """A new Pod can use the addresses and ports of the old one at once."""
    host = Host(NO_TIMESTAMPS)
    listener = host.tcp.listen(OURS)
    half_open, waiting, closed = (Peer(host, local=Endpoint(THEIRS.ip, 3_000 + n)) for n in range(3))
    for peer in (half_open, waiting, closed):
        peer.inject("S")
    for peer in (waiting, closed):
        peer.inject("A", 1, 1)
    conn, other = listener.accept(), listener.accept()
    conn.send(b"data", host.now)
    other.close(host.now)
    host.take()
    closed.inject("FA", 1, 2)
    host.take()
    host.take_events()
    host.tcp.remove_path("other")
    assert (host.tcp.half_open, host.tcp.time_wait_count, len(list(host.tcp.connections()))) == (1, 1, 1)
    host.tcp.remove_path("path")
    assert host.take_events() == [Closed(conn, CloseReason.ABORTED)]
    assert host.tcp._table == {}
    assert host.take() == []
    host.path = "new"
    for peer in (half_open, waiting, closed):
        peer.inject("S", 100)
        assert peer.one().flags == "SA"


def test_half_open_connections_and_time_wait_reply_where_the_segment_came_from():
    host = Host(NO_TIMESTAMPS)
    listener = host.tcp.listen(OURS)
    peer = Peer(host)
    peer.inject("S")
    assert paths(host) == ["path"]
    host.path = "new"
    peer.inject("S")
    assert paths(host) == ["new"]
    host.path = "newer"
    peer.inject("A", 2**31, 1)
    assert paths(host) == ["newer"]
    peer.inject("A", 1, 1)
    conn = listener.accept()
    conn.close(host.now)
    host.take()
    peer.inject("FA", 1, 2)
    assert paths(host) == ["newer"]
    host.path = "newest"
    peer.inject("FA", 1, 2)
    assert paths(host) == ["newest"]
