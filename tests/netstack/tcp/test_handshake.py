"""Options, MSS, window scale, timestamps and PAWS, listeners, backlog, SYN cookies, limits, ECN, ICMP."""

from __future__ import annotations

from collections import Counter

import pytest

from juneau.netstack.events import Accepted, Closed
from juneau.netstack.limits import Limits
from juneau.netstack.tcp import State, TcpConnection, TcpSettings
from juneau.netstack.tcp.cookies import SynCookies
from juneau.netstack.types import MILLISECOND, SECOND, CloseReason, FourTuple, Misuse, Refused
from juneau.netstack.wire.icmp import IcmpErrorKind
from juneau.testing import packets
from tests.netstack.tcp.tcp_kit import (
    NO_TIMESTAMPS,
    OURS,
    PLAIN,
    THEIRS,
    Endpoint,
    Host,
    Link,
    Pair,
    Peer,
    WireModel,
    adjusted,
    connected,
    established,
    read_all,
    syn_sent,
)


def syn_ack(host, options=b"", **fields):
    host.receive(packets.tcp(flags="S", seq=100, options=options, **fields))
    (answer,) = host.sent()
    return answer.tcp


def listening(options=None, link=None, limits=None, backlog=128, iss=1_000):
    host = Host(options or TcpSettings(), link or Link(mtu=1_450), limits or Limits(), iss)
    return host, host.tcp.listen(OURS, backlog=backlog)


# --- options ---


def test_a_syn_whose_only_option_is_the_timestamp():
    host, _listener = listening()
    peer = Peer(host)
    peer.inject("S", options=b"\1\1" + packets.timestamps(7, 0))
    (answer,) = host.sent()
    assert answer.tcp.timestamps[1] == 7


def test_syn_ack_offers_the_options_of_the_syn():
    host, _ = listening()
    everything = (
        packets.mss(1_460) + packets.SACK_OK + packets.timestamps(7, 0) + packets.NOP + packets.wscale(9)
    )
    tcp = syn_ack(host, everything)

    # The MTU of 1,450 less 40 bytes of headers, and the scale that a buffer of 1 MiB needs.
    assert (tcp.mss, tcp.sack_ok, tcp.wscale) == (1_410, True, 5)
    assert tcp.timestamps[1] == 7  # the echo of the SYN's timestamp


def test_syn_ack_offers_no_other_options():
    host, _ = listening()
    tcp = syn_ack(host)
    assert (tcp.mss, tcp.sack_ok, tcp.wscale, tcp.timestamps) == (1_410, False, None, None)


def test_our_syn_offers_all_options_in_the_order_of_linux():
    host = Host(TcpSettings())
    host.tcp.connect(THEIRS, local=Endpoint(OURS.ip, 0), path="p", now=host.now)
    (syn,) = host.sent()
    assert [option.kind for option in syn.tcp.options] == [2, 4, 8, 1, 3]  # MSS, SACK, timestamp, NOP, scale
    assert 32_768 <= syn.tcp.sport <= 60_999


@pytest.mark.parametrize(("offered", "used"), [(None, 536), (1_460, 1_000), (700, 700), (1, 48), (0, 536)])
def test_the_smaller_mss_is_used_above_a_minimum(offered, used):
    """Our own MSS is 1,000 and the minimum is 48. An offer of 0, or none, means TCP's default of 536."""
    host, listener = listening(PLAIN, Link(mtu=1_040))
    peer = Peer(host)
    peer.inject("S", options=b"" if offered is None else packets.mss(offered))
    peer.one()  # the SYN-ACK
    peer.inject("A", seq=1, ack=1)
    conn = listener.accept()
    conn.send(bytes(3_000), host.now)
    assert len(peer.got()[0].payload) == used


def test_timestamps_reduce_the_payload_by_12_bytes():
    host, _peer, conn = established(TcpSettings())
    conn.send(bytes(5_000), host.now)
    assert {len(tx.to_bytes()) for tx in host.take()[:3]} == {1_040}


def test_window_scale_applies_after_the_handshake_only(isns):
    host, peer, conn = established(NO_TIMESTAMPS, wscale=3, wnd=1_000, **isns)
    assert conn.snd.wnd == 8_000
    conn.send(bytes(20_000), host.now)
    assert sum(len(s.payload) for s in peer.got()) == 8_000


def test_the_window_of_a_syn_ack_is_not_scaled(isns):
    _host, peer, conn = syn_sent(**isns)
    peer.inject("SA", seq=0, ack=1, wnd=4_000, options=packets.mss(1_000) + packets.NOP + packets.wscale(7))
    assert conn.snd.wnd == 4_000
    peer.inject("A", seq=1, ack=1, wnd=4_000)
    assert conn.snd.wnd == 4_000 << 7


def test_a_window_scale_above_14_counts_as_14():
    _host, _peer, conn = established(NO_TIMESTAMPS, wscale=15)
    assert conn.snd.wscale == 14


def test_our_window_grows_to_the_whole_buffer():
    _host, peer, conn = established(NO_TIMESTAMPS, wscale=7)
    peer.inject("A", seq=1, ack=1, payload=bytes(2_000))
    read_all(conn)
    assert peer.one().wnd << 5 == pytest.approx(1 << 20, abs=5_000)


def test_without_scaling_the_window_is_at_most_65535():
    _host, peer, _conn = established(PLAIN)
    peer.inject("A", seq=1, ack=1, payload=bytes(2_000))
    assert peer.one().wnd <= 65_535


# --- timestamps ---


def test_paws_drops_an_old_segment_and_sends_an_ack(isns):
    """A segment is dropped if its timestamp is older than the last, although it is in order (RFC
    7323 5.3).
    """
    host, peer, conn = established(TcpSettings(), **isns)
    peer.ts = 100
    peer.inject("A", seq=1, ack=1, payload=b"new")
    host.advance(20 * MILLISECOND)
    peer.ts = 99
    peer.inject("A", seq=4, ack=1, payload=b"old")
    assert peer.one().ack == 4  # only the three bytes of "new"
    assert read_all(conn) == b"new"
    assert host.counters["tcp.drop.paws"] == 1


def test_paws_survives_a_timestamp_wrap(isns):
    """The peer's 32-bit clock goes from 1 around to 0. Each step is below 2**31, and so counts as forward."""
    host, peer, conn = established(TcpSettings(), **isns)
    peer.ts = 2**31
    peer.inject("A", seq=1, ack=1, payload=b"a")
    host.advance(20 * MILLISECOND)
    peer.ts = 2**32 - 1
    peer.inject("A", seq=2, ack=1, payload=b"b")
    host.advance(20 * MILLISECOND)
    peer.ts = 0
    peer.inject("A", seq=3, ack=1, payload=b"c")
    assert read_all(conn) == b"abc"


def test_paws_expires_after_24_days():
    """After so long the peer's clock may have wrapped, so a lower timestamp is accepted (RFC 7323 5.5)."""
    host, peer, conn = established(TcpSettings())
    peer.ts = 1_000_000
    peer.inject("A", seq=1, ack=1, payload=b"a")
    host.advance(25 * 24 * 3_600 * SECOND)
    peer.ts = 5
    peer.inject("A", seq=2, ack=1, payload=b"b")
    assert read_all(conn) == b"ab"


def test_which_timestamp_is_echoed(isns):
    """An ACK echoes the timestamp of the first segment that it newly acknowledges (RFC 7323 4.3)."""
    host, peer, _conn = established(TcpSettings(), **isns)

    # One delayed ACK covers two segments. `timestamps` is the pair (value, echo).
    peer.ts = 10
    peer.inject("A", seq=1, ack=1, payload=bytes(100))
    peer.ts = 20
    peer.inject("A", seq=101, ack=1, payload=bytes(100))
    _, delayed_ack = host.advance(50 * MILLISECOND)[0]
    assert delayed_ack.tcp.timestamps[1] == 10

    # A segment out of order does not change the echo.
    peer.ts = 30
    peer.inject("A", seq=1_201, ack=1, payload=bytes(100))  # after a gap of 1,000 bytes
    (duplicate_ack,) = host.sent()
    assert duplicate_ack.tcp.timestamps[1] == 10


def test_a_segment_without_the_negotiated_timestamp_is_dropped_by_default():
    _host, peer, conn = established(TcpSettings())
    peer.ts = None  # the peer stops sending timestamps
    peer.inject("A", seq=1, ack=1, payload=b"x")
    assert conn.recv_queue_bytes == 0

    # With the setting, the same segment is accepted.
    _host, peer, conn = established(adjusted(TcpSettings(), tolerate_missing_timestamps=True))
    peer.ts = None
    peer.inject("A", seq=1, ack=1, payload=b"x")
    assert conn.recv_queue_bytes == 1


def test_a_reset_needs_no_timestamp():
    _host, peer, conn = established(TcpSettings())
    peer.ts = None
    peer.inject("R", seq=1)
    assert conn.state is State.CLOSED


# --- listeners ---


def test_an_endpoint_has_one_listener():
    host, listener = listening()
    with pytest.raises(Misuse):
        host.tcp.listen(OURS)
    listener.close(host.now)
    listener.close(host.now)
    host.tcp.listen(OURS)


def test_a_listener_on_one_address_precedes_one_on_any_address():
    host = Host(NO_TIMESTAMPS)
    wildcard_listener = host.tcp.listen(Endpoint(0, 80))
    specific_listener = host.tcp.listen(OURS)

    # Both have port 80. Connect to the specific listener's address, and then to another.
    for ip, listener in ((OURS.ip, specific_listener), (OURS.ip + 5, wildcard_listener)):
        peer = Peer(host, remote=Endpoint(ip, 80))
        peer.inject("S")
        peer.one()  # the SYN-ACK
        peer.inject("A", seq=1, ack=1)
        assert host.take_events() == [Accepted(listener)]
        assert listener.accept().local.ip == ip


def test_backlog_like_linux():
    """The accept queue takes `backlog` + 1 connections. While it is full, SYNs and last ACKs are dropped."""
    host, listener = listening(NO_TIMESTAMPS, backlog=2)
    peers = [Peer(host, local=Endpoint(THEIRS.ip, 3_000 + i)) for i in range(5)]

    # Four handshakes begin, but only three fit into the queue.
    for peer in peers[:4]:
        peer.inject("S")
        assert peer.one().flags == "SA"
    for peer in peers[:4]:
        peer.inject("A", seq=1, ack=1)
    assert (listener.waiting, host.tcp.half_open) == (3, 1)

    peers[4].inject("S")
    assert peers[4].got() == []
    assert host.counters["tcp.drop.accept_queue_full"] == 2  # the fourth ACK and the fifth SYN

    # Once there is room, the fourth peer's next segment completes its handshake.
    while listener.accept() is not None:
        pass
    peers[3].inject("A", seq=1, ack=1, payload=b"waited")
    assert read_all(listener.accept()) == b"waited"


def test_closing_a_listener_resets_peers_in_established():
    """A peer that has sent its last ACK may be waiting for data, so it gets a RST at once."""
    host, listener = listening(NO_TIMESTAMPS, backlog=0)
    queued, overflowed, silent = (Peer(host, local=Endpoint(THEIRS.ip, 3_000 + i)) for i in range(3))
    for peer in (queued, overflowed, silent):
        peer.inject("S")
        peer.one()  # the SYN-ACK

    # Two peers enter ESTABLISHED, but the accept queue has room for one.
    queued.inject("A", seq=1, ack=1)
    overflowed.inject("A", seq=1, ack=1)
    assert (listener.waiting, host.tcp.half_open) == (1, 2)

    listener.close(host.now)
    for peer, packet in zip((overflowed, queued), host.sent(), strict=True):
        assert peer.see(packet).short == ("RA", 1, 0, 1)  # flags, seq, length, ack
        assert packet.tcp.dport == peer.local.port

    # The peer that had sent only a SYN gets its RST in reply to its next segment.
    silent.inject("A", seq=1, ack=1)
    assert silent.one().short == ("R", 1, 0, 0)  # flags, seq, length, ack
    assert host.tcp.half_open == 0


def test_accepted_is_reported_if_the_queue_was_empty():
    """Three handshakes complete and nobody accepts them, so only the first causes an event."""
    host, listener = listening(NO_TIMESTAMPS)
    for i in range(3):
        peer = Peer(host, local=Endpoint(THEIRS.ip, 3_000 + i))
        peer.inject("S")
        peer.one()  # the SYN-ACK
        peer.inject("A", seq=1, ack=1)
    assert host.take_events() == [Accepted(listener)]


def test_closing_a_listener_resets_connections_not_accepted_yet():
    host, listener = listening(NO_TIMESTAMPS)
    waiting, half_open = Peer(host), Peer(host, local=Endpoint(THEIRS.ip, 3_001))
    for peer in (waiting, half_open):
        peer.inject("S")
        peer.one()  # the SYN-ACK
    waiting.inject("A", seq=1, ack=1)  # only this peer completes its handshake
    host.take_events()

    listener.close(host.now)
    assert [p.tcp.flag_text for p in host.sent()] == ["RA"], (
        "the half-open connection gets no RST, as on Linux"
    )
    assert host.tcp._table == {}
    assert host.take_events() == []


def test_a_connection_reset_before_accept_is_not_returned():
    host, listener = listening(NO_TIMESTAMPS)
    peer = Peer(host)
    peer.inject("S")
    peer.one()  # the SYN-ACK
    peer.inject("A", seq=1, ack=1)
    peer.inject("R", seq=1)
    assert [type(e) for e in host.take_events()] == [Accepted]
    assert listener.accept() is None


# --- limits ---


def test_connection_limit():
    host, listener = listening(NO_TIMESTAMPS, limits=Limits(connections=1))
    peer = Peer(host)
    peer.inject("S")
    peer.one()  # the SYN-ACK
    peer.inject("A", seq=1, ack=1)

    # At the limit, no connection opens in either direction.
    other = Peer(host, local=Endpoint(THEIRS.ip, 3_001))
    other.inject("S")
    assert other.got() == []
    with pytest.raises(Refused):
        host.tcp.connect(THEIRS, local=Endpoint(OURS.ip, 0), path="p", now=host.now)

    # The end of the first makes room.
    listener.accept().abort(host.now)
    other.inject("S")
    assert other.got()[-1].flags == "SA"


def test_the_connection_limit_also_holds_when_handshakes_end():
    """SYNs that arrive below the limit may complete above it."""
    host, listener = listening(NO_TIMESTAMPS, limits=Limits(connections=1))
    peers = [Peer(host, local=Endpoint(THEIRS.ip, 3_000 + n)) for n in range(3)]
    for peer in peers:
        peer.inject("S")
        assert peer.one().flags == "SA"
    for peer in peers:
        peer.inject("A", seq=1, ack=1)
    assert listener.waiting == 1
    assert host.counters["tcp.drop.connection_limit"] == 2
    assert host.counters["tcp.drop.accept_queue_full"] == 0


def test_one_client_cannot_exhaust_the_connection_limit():
    host, listener = listening(NO_TIMESTAMPS, limits=Limits(connections=3, connections_per_client=2))

    # One address tries three connections, and gets two.
    for port in (3_000, 3_001, 3_002):
        peer = Peer(host, local=Endpoint(THEIRS.ip, port))
        peer.inject("S")
        peer.got()
        peer.inject("A", seq=1, ack=1)
    assert listener.waiting == 2
    assert host.counters["tcp.drop.connection_limit"] == 1

    # Another address still gets in.
    host.take()
    other = Peer(host, local=Endpoint(THEIRS.ip + 1, 3_000))
    other.inject("S")
    assert other.one().flags == "SA"

    # Our own connections to the first address count towards its limit too.
    with pytest.raises(Refused):
        host.tcp.connect(THEIRS, local=Endpoint(OURS.ip, 0), path="p", now=host.now)
    listener.accept().abort(host.now)
    host.tcp.connect(THEIRS, local=Endpoint(OURS.ip, 0), path="p", now=host.now)


@pytest.mark.parametrize("closed", [True, False])
def test_queued_bytes_of_many_connections_are_bounded(closed):
    """Send queues that are each of an allowed size must not add up beyond their client's share of memory.

    That also holds after `close`, because a closed connection keeps its unacknowledged data.
    """
    size = 900_000
    limit = 16 << 20
    host, listener = listening(NO_TIMESTAMPS, limits=Limits(send_queue_bytes=limit))

    def queue_for(ip, port):
        peer = Peer(host, local=Endpoint(ip, port))
        peer.inject("S")
        peer.inject("A", seq=1, ack=1)
        conn = listener.accept()
        conn.send(bytes(size), host.now)
        if closed:
            conn.close(host.now)
        return conn

    for port in range(3_000, 3_039):  # about twice the limit
        queue_for(THEIRS.ip, port)
    other_conn = queue_for(THEIRS.ip + 1, 3_039)

    # One client may hold half of the limit. The sum also has the other client's one queue.
    held = sum(conn.send_queue_bytes for conn in host.tcp.connections())
    assert limit / 2 - size < held <= limit / 2 + size
    assert other_conn.state >= State.ESTABLISHED, "another client has little"

    reasons = [event.reason for event in host.take_events() if isinstance(event, Closed)]
    if closed:
        assert reasons == [], "an application that has closed gets no events"
    else:
        assert reasons == [CloseReason.QUOTA] * 30, "9 of the 39 fit into 8 MiB"
        assert host.counters["tcp.unsent_quota"] == 30


def test_a_write_ends_as_many_connections_as_the_limit_needs():
    """A client's share of send memory shrinks as others queue data. Its next write may then reset several of
    its connections, beginning with the one that writes.
    """
    unit = 1 << 19  # 512 KiB
    host, listener = listening(NO_TIMESTAMPS, limits=Limits(send_queue_bytes=32 * unit))

    def open_with_one_unit_queued(ip: int, count: int) -> list[TcpConnection]:
        conns = []
        for port in range(count):
            peer = Peer(host, local=Endpoint(ip, 3_000 + port))
            peer.inject("S")
            peer.inject("A", seq=1, ack=1)
            conns.append(listener.accept())
            conns[-1].send(bytes(unit), host.now)
        return conns

    first_client = open_with_one_unit_queued(THEIRS.ip, 15)
    second_client = open_with_one_unit_queued(THEIRS.ip + 1, 8)
    assert host.counters["tcp.unsent_quota"] == 0  # counts the connections that this limit has reset

    # A client may hold half of what the others leave: (32 - 8) / 2 = 12 units, and the first has 15.
    first_client[0].send(b"x", host.now)
    assert host.counters["tcp.unsent_quota"] == 3
    assert {conn.state for conn in second_client} == {State.ESTABLISHED}


def test_every_connection_of_many_that_are_aborted_sends_a_rst():
    host, listener = listening(NO_TIMESTAMPS, backlog=3_000)
    for port in range(3_000):
        peer = Peer(host, local=Endpoint(THEIRS.ip, 3_000 + port))
        peer.inject("S")
        peer.inject("A", seq=1, ack=1)
    host.take(10_000)  # discard the handshakes' packets; 10,000 is the most to take

    while (conn := listener.accept()) is not None:
        conn.abort(host.now)
    assert len(host.take(10_000)) == 3_000


@pytest.mark.parametrize("tolerant", [True, False])
def test_the_last_ack_of_a_handshake_must_be_in_the_window(tolerant):
    """Tolerating an ACK without a timestamp must not skip the check of its sequence number."""
    host, listener = listening(adjusted(TcpSettings(), tolerate_missing_timestamps=tolerant))
    peer = Peer(host)

    # The SYN negotiates timestamps, but neither ACK below has one.
    peer.inject("S", options=packets.timestamps(1, 0) + packets.NOP + packets.NOP)
    peer.got()  # discard the SYN-ACK

    # An ACK far outside the window never completes the handshake.
    peer.inject("A", seq=2**31, ack=1)
    assert listener.accept() is None

    # An ACK in the window does, if its missing timestamp is tolerated.
    peer.inject("A", seq=1, ack=1)
    assert (listener.accept() is not None) == tolerant


@pytest.mark.parametrize("port", [-1, 65_536])
def test_ports_outside_the_range_are_refused(port):
    host = Host()
    with pytest.raises(Misuse, match=f"port {port}"):
        host.tcp.listen(Endpoint(OURS.ip, port))

    # Port 0 is valid as the local port, where it means any, but not as the remote one.
    for remote, local in ((port, 0), (80, port), (0, 0)):
        with pytest.raises(Misuse, match="port"):
            host.tcp.connect(
                Endpoint(THEIRS.ip, remote), local=Endpoint(OURS.ip, local), path="p", now=host.now
            )


@pytest.mark.parametrize(
    ("wrong", "message"),
    [({"congestion_control": "vegas"}, "vegas.*cubic, reno"), ({"ephemeral_low": 60_999}, "ephemeral")],
)
def test_wrong_settings_are_refused_at_once(wrong, message):
    with pytest.raises(Misuse, match=message):
        Host(adjusted(TcpSettings(), **{"ephemeral_high": 60_998, **wrong}))


def test_ephemeral_ports_run_out():
    options = adjusted(TcpSettings(), ephemeral_low=50_000, ephemeral_high=50_002)
    host = Host(options)
    ports = set()
    for _ in range(3):
        conn = host.tcp.connect(THEIRS, local=Endpoint(OURS.ip, 0), path="p", now=host.now)
        ports.add(conn.local.port)
    assert ports == {50_000, 50_001, 50_002}
    with pytest.raises(Refused):
        host.tcp.connect(THEIRS, local=Endpoint(OURS.ip, 0), path="p", now=host.now)

    # The same local ports are still free for another destination.
    host.tcp.connect(Endpoint(THEIRS.ip, 81), local=Endpoint(OURS.ip, 0), path="p", now=host.now)


def test_buffered_bytes_of_all_connections_are_bounded():
    limits = Limits(buffered_bytes=50_000)
    host, listener = listening(NO_TIMESTAMPS, Link(mtu=1_040), limits)

    # 20 peers send 10,000 bytes each, which is four times the limit.
    for i in range(20):
        peer = Peer(host, local=Endpoint(THEIRS.ip, 3_000 + i))
        peer.inject("S", options=packets.mss(1_000))
        peer.got()
        peer.inject("A", seq=1, ack=1)
        for n in range(10):
            peer.inject("A", seq=1 + 1_000 * n, ack=1, payload=bytes(1_000))
    assert host.tcp.buffered <= 50_000
    assert host.counters["tcp.drop.buffer_limit"] > 0

    while (conn := listener.accept()) is not None:
        read_all(conn)
    assert host.tcp.buffered == 0


def test_sending_continues_at_the_buffer_limit():
    host, peer, conn = established(limits=Limits(buffered_bytes=0))
    conn.snd.cc.cwnd = 1_000  # one segment, so the second must wait for an ACK
    conn.send(bytes(2_000), host.now)
    assert peer.one().seq == 1

    # There is no memory for this segment's data, but its ACK still releases our second segment.
    peer.inject("A", seq=1, ack=1_001, payload=b"refused")
    assert peer.one().short == ("A", 1_001, 1_000, 1)  # flags, seq, length, ack
    assert host.counters["tcp.drop.buffer_limit"] == 1


def connections(count, limits):
    """Yield host, peer and connection of `count` connections whose peers send GSO packets."""
    host, listener = listening(NO_TIMESTAMPS, Link(mtu=1_040, tso=True, checksum_offload=True), limits)
    for i in range(count):
        peer = Peer(host, local=Endpoint(THEIRS.ip, 3_000 + i))
        peer.inject("S", options=packets.mss(1_000) + packets.SACK_OK)
        peer.got()
        peer.inject("A", seq=1, ack=1)
        yield host, peer, listener.accept()


def test_the_buffer_limit_is_exact():
    limits = Limits(buffered_bytes=50_000)
    everyone = list(connections(20, limits))  # (host, peer, connection), all on the same host
    host = everyone[0][0]

    # Out-of-order data: 40,000 bytes in all, each part behind a gap.
    for _, peer, _ in everyone:
        peer.inject("A", seq=1_001, ack=1, payload=bytes(2_000))
        assert host.tcp.buffered <= 37_500, "the last quarter is for in-order data"

    # In-order data, far above the limit.
    for _, peer, _ in everyone:
        peer.inject("A", seq=1, ack=1, payload=bytes(30_000))
        assert host.tcp.buffered <= 50_000
    assert host.counters["tcp.drop.buffer_limit"] > 20
    assert host.tcp.buffered >= 43_750, "only the reserve, one eighth of the limit, may be unused"

    # Reading frees all but the out-of-order data, and an abort frees that too.
    for _, _, conn in everyone:
        read_all(conn)
        assert conn.rcv.ooo.size + conn.recv_queue_bytes <= 2_000
    for _, _, conn in everyone:
        conn.abort(host.now)
    assert host.tcp.buffered == 0


def test_the_part_within_the_buffer_limit_is_accepted_and_acknowledged():
    # One eighth of the limit is a reserve, which leaves 10,000 bytes.
    ((host, peer, conn),) = connections(1, Limits(buffered_bytes=11_429))
    stream = bytes(range(250)) * 120  # 30,000 bytes

    # In each round the peer sends all remaining data and a FIN, of which 10,000 bytes fit. The FIN is
    # accepted only in the last round, where it adds 1 to the ACK.
    received = b""
    for offset, expected_ack in ((0, 10_001), (10_000, 20_001), (20_000, 30_002)):
        peer.inject("FA", seq=1 + offset, ack=1, payload=stream[offset:])
        assert peer.one().ack == expected_ack
        received += read_all(conn)

    assert received == stream
    assert conn.at_eof
    assert host.counters["tcp.drop.buffer_limit"] == 2


def test_in_order_data_replaces_out_of_order_data_at_the_limit():
    limits = Limits(buffered_bytes=11_429)  # 10,000 bytes, and a reserve of one eighth
    (_, other_peer, other_conn), (_, peer, conn) = connections(2, limits)

    # 4,000 bytes wait behind two gaps.
    peer.inject("A", seq=1_001, ack=1, payload=b"b" * 2_000)
    peer.inject("A", seq=4_001, ack=1, payload=b"d" * 2_000)

    # Another connection takes the rest of the memory.
    other_peer.inject("A", seq=1, ack=1, payload=bytes(30_000))
    assert other_conn.recv_queue_bytes == 6_000

    # The segment that fills the first gap must be accepted even so.
    peer.got()
    peer.inject("A", seq=1, ack=1, payload=b"a" * 1_000)
    assert read_all(conn) == b"a" * 1_000 + b"b" * 2_000
    assert peer.got()[-1].ack == 3_001

    # The last data was dropped to make room, so the peer sends it again.
    peer.inject("A", seq=3_001, ack=1, payload=b"c" * 1_000 + b"d" * 2_000)
    assert read_all(conn) == b"c" * 1_000 + b"d" * 2_000


def test_a_window_probe_is_answered_at_the_buffer_limit():
    limits = Limits(rcv_buffer=4_000, buffered_bytes=9_143)  # two full buffers, and a reserve of one eighth
    (_, peer, conn), (host, other, _) = connections(2, limits)
    peer.inject("A", seq=1, ack=1, payload=bytes(4_000))
    other.inject("A", seq=1, ack=1, payload=bytes(4_000))
    assert host.tcp.buffered == 8_000

    # The probe's byte is refused, but it gets an ACK.
    peer.got()
    peer.inject("A", seq=4_001, ack=1, payload=b"p")
    (ack,) = peer.got()
    assert (ack.ack, ack.wnd) == (4_001, 0)

    # Reading opens the window again.
    read_all(conn)
    assert peer.got()[-1].wnd >= 4_000 - 31  # allows for rounding by a window scale of up to 5
    peer.inject("A", seq=4_001, ack=1, payload=b"p")
    assert read_all(conn) == b"p"


# --- SYN cookies ---


@pytest.mark.parametrize("timestamps", [True, False])
def test_a_client_connects_by_syn_cookie(timestamps):
    host, listener = listening(TcpSettings(), limits=Limits(half_open=1), iss=None)
    flood = Peer(host, local=Endpoint(THEIRS.ip, 2_000))
    flood.inject("S")  # this fills the SYN queue
    host.take()

    options = packets.mss(1_400) + packets.SACK_OK + packets.NOP + packets.wscale(9)
    if timestamps:
        options += packets.timestamps(50, 0)
    client = Peer(host)
    client.inject("S", options=options)
    (answer,) = host.sent()
    assert host.counters["tcp.syn_cookies_sent"] == 1
    assert host.tcp.half_open == 1

    # The client's ACK returns the cookie.
    client.remote_iss = answer.tcp.seq
    if timestamps:
        client.ts, client.ts_ecr = 51, answer.tcp.timestamps[0]
    client.inject("A", seq=1, ack=1, payload=b"request")
    conn = listener.accept()
    assert read_all(conn) == b"request"

    # The cookie rounds the MSS down to 1,360. SACK and window scale survive only inside a timestamp, and that
    # option takes 12 bytes of each segment.
    info = conn.info()
    if timestamps:
        assert (info.timestamps, info.sack, info.snd_wscale, info.snd_mss) == (True, True, 9, 1_348)
    else:
        assert (info.timestamps, info.sack, info.snd_wscale, info.snd_mss) == (False, False, 0, 1_360)

    conn.send(b"reply", host.now)
    (reply,) = host.sent()
    assert reply.tcp.payload == b"reply"


def test_cookies_expire(monkeypatch):
    """No cookie is accepted, not even a valid one, once 192 s have passed since the last was sent."""
    monkeypatch.setattr(SynCookies, "check", lambda *_: 1_360)  # every cookie is valid, with this MSS

    # Without room for half-open connections, every SYN gets a cookie.
    host, listener = listening(TcpSettings(), limits=Limits(half_open=0), iss=None)
    for ack_delay, accepted in ((130 * SECOND, 1), (193 * SECOND, 0)):
        client = Peer(host)
        client.inject("S", options=packets.mss(1_400))
        client.remote_iss = host.sent()[0].tcp.seq  # the cookie
        host.now += ack_delay
        client.inject("A", seq=1, ack=1)
        assert listener.waiting == accepted
        # Clean up for the next round.
        while (conn := listener.accept()) is not None:
            conn.abort(host.now)
        host.take()


def test_a_wrong_cookie_gets_a_rst():
    # Without room for half-open connections, every SYN gets a cookie.
    host, listener = listening(TcpSettings(), limits=Limits(half_open=0), iss=None)
    client = Peer(host)
    client.inject("S")
    (answer,) = host.sent()
    client.remote_iss = answer.tcp.seq  # the cookie, to which `ack` below is relative
    client.inject("A", seq=1, ack=2)  # 1 would be right
    assert [p.tcp.flag_text for p in host.sent()] == ["R"]
    assert listener.accept() is None


def test_without_cookies_a_full_syn_queue_drops_syns():
    host, _listener = listening(adjusted(TcpSettings(), syn_cookies=False), limits=Limits(half_open=0))
    client = Peer(host)
    client.inject("S")
    assert host.sent() == []


# --- ICMP (RFC 5927) ---


def flow(conn):
    return FourTuple(conn.local.ip, conn.local.port, conn.remote.ip, conn.remote.port)


def test_frag_needed_lowers_the_mss_and_retransmits(isns):
    host, peer, conn = established(**isns)
    conn.send(bytes(5_000), host.now)
    first = peer.got()
    assert len(first[0].payload) == 1_000

    host.tcp.receive_icmp_error(flow(conn), IcmpErrorKind.FRAG_NEEDED, 700, conn.snd.una, host.now)
    resent = peer.got()
    assert sum(len(s.payload) for s in resent) == 5_000
    assert max(len(s.payload) for s in resent) == 660  # 700 less 40 bytes of headers
    assert conn.info().pmtu == 700


@pytest.mark.parametrize(("offset", "mtu"), [(-1, 700), (90_000, 700), (0, 9_000)])
def test_an_invalid_frag_needed_is_ignored(offset, mtu):
    """The error quotes a sequence number before or after the data in flight, or would raise the MTU."""
    host, peer, conn = established()
    conn.send(bytes(500), host.now)
    peer.got()
    host.tcp.receive_icmp_error(flow(conn), IcmpErrorKind.FRAG_NEEDED, mtu, conn.snd.una + offset, host.now)
    assert conn.snd.mss == 1_000
    assert peer.got() == []


def test_frag_needed_cannot_lower_the_mtu_below_the_minimum():
    host, peer, conn = established()
    conn.send(bytes(500), host.now)
    peer.got()
    host.tcp.receive_icmp_error(flow(conn), IcmpErrorKind.FRAG_NEEDED, 68, conn.snd.una, host.now)
    assert conn.snd.mss == 552 - 40


def test_port_unreachable_ends_a_handshake_but_not_a_connection():
    host, peer, conn = syn_sent()
    host.tcp.receive_icmp_error(flow(conn), IcmpErrorKind.PORT, 0, conn.snd.iss, host.now)
    assert host.take_events() == [Closed(conn, CloseReason.REFUSED)]

    # An established connection survives the same error, although it quotes data that is in flight.
    host, peer, conn = established()
    conn.send(b"x", host.now)
    peer.got()
    host.tcp.receive_icmp_error(flow(conn), IcmpErrorKind.PORT, 0, conn.snd.una, host.now)
    assert conn.state is State.ESTABLISHED


# --- ECN (RFC 3168) ---


def test_ecn_end_to_end():
    options = adjusted(TcpSettings(), ecn="active")
    pair = Pair(options, wire=WireModel(delay=1_000))
    conn, _client, server = pair.connect(bytes(500_000))
    pair.run()
    assert conn._ecn_ok
    assert len(server.received) == 500_000


def test_congestion_experienced_is_echoed_until_cwr(isns):
    host = Host(adjusted(NO_TIMESTAMPS, ecn="passive"), iss=isns["host_iss"])
    listener = host.tcp.listen(OURS)
    peer = Peer(host, iss=isns["peer_iss"], remote_iss=isns["host_iss"])

    # E is the flag ECE, and C is CWR. A SYN with both asks for ECN.
    peer.inject("SEC", options=packets.mss(1_000))
    assert peer.one().flags == "SAE"
    peer.inject("A", seq=1, ack=1)
    conn = listener.accept()

    # A router marks one packet with CE (3). All ACKs echo that until the peer sends CWR.
    peer.inject("A", seq=1, ack=1, payload=b"a", tos=3)
    assert peer.one().flags == "AE"
    peer.inject("A", seq=2, ack=1, payload=b"b" * 2_000)
    assert peer.got()[-1].flags == "AE"
    peer.inject("AC", seq=2_002, ack=1, payload=b"c" * 2_000)
    assert peer.got()[-1].flags == "A"

    # Our own data has ECT(0) (2) in its IP header, and an echo reduces our cwnd.
    conn.send(bytes(8_000), host.now)
    (first, *_) = host.take()
    assert first.header[1] & 3 == 2
    cwnd_before = conn.snd.cc.cwnd
    peer.inject("AE", seq=4_002, ack=1_001)
    assert conn.snd.cc.cwnd < cwnd_before

    # Sending and the timers must not raise after the reduction.
    conn.send(bytes(100), host.now)
    host.advance(SECOND)


def test_ecn_is_off_by_default():
    host, _ = listening()
    host.receive(packets.tcp(flags="SEC"))
    (answer,) = host.sent()
    assert answer.tcp.flag_text == "SA"


# --- urgent data (RFC 6093) ---


def test_urgent_data_stays_in_the_stream(isns):
    _host, peer, conn = established(**isns)
    peer.inject("AU", seq=1, ack=1, payload=b"abc", urg=2)
    peer.inject("A", seq=4, ack=1, payload=b"def")
    assert read_all(conn) == b"abcdef"


# --- timers ---


def test_a_delayed_ack_is_sent_after_its_delay(isns):
    host, peer, _conn = established(**isns)
    peer.inject("A", seq=1, ack=1, payload=b"x")
    assert peer.got() == []
    ((at, packet),) = host.advance(50 * MILLISECOND)
    assert at == host.tcp.settings.delayed_ack
    assert peer.see(packet).ack == 2


def test_every_second_full_segment_is_acknowledged_at_once(isns):
    _host, peer, _conn = established(**isns)
    peer.inject("A", seq=1, ack=1, payload=bytes(1_000))
    peer.got()

    # The first segment has shown that a full one has 1,000 bytes. Eight more get four ACKs.
    acks = []
    for n in range(1, 9):
        peer.inject("A", seq=1 + 1_000 * n, ack=1, payload=bytes(1_000))
        acks += [s.ack for s in peer.got()]
    assert len(acks) == 4


def test_a_gso_packet_has_a_bounded_number_of_segments():
    """The kernel would cut 64 KiB into 1,800 segments for a peer with the smallest MSS."""
    link = Link(mtu=1_450, checksum_offload=True, tso=True)
    host, _peer, conn = established(link=link, mss=48)
    conn.snd.cc.cwnd = 1_000_000  # so that cwnd is not the limit
    conn.send(bytes(60_000), host.now)
    sizes = [sum(map(len, packet.payload)) for packet in host.take()]
    assert sum(sizes) == 60_000
    assert max(sizes) <= 128 * 48  # at most 128 segments of the peer's MSS


def test_only_acks_of_bulk_data_are_urgent(isns):
    """An urgent ACK is sent before the application runs, instead of waiting to travel with its response."""
    host, peer, _conn = established(**isns)
    peer.inject("A", seq=1, ack=1, payload=b"x")
    assert not host.tcp.has_urgent_ack

    # Two full segments count as bulk data.
    peer.inject("A", seq=2, ack=1, payload=bytes(1_000))
    peer.inject("A", seq=1_002, ack=1, payload=bytes(1_000))
    assert host.tcp.has_urgent_ack
    peer.got()  # sends the ACK
    assert not host.tcp.has_urgent_ack

    peer.inject("A", seq=4_002, ack=1, payload=bytes(1_000))  # a gap: the peer's loss recovery needs the ACK
    assert host.tcp.has_urgent_ack


def test_data_carries_the_delayed_ack(isns):
    host, peer, conn = established(**isns)
    peer.inject("A", seq=1, ack=1, payload=b"ping")
    conn.send(b"pong", host.now)
    assert peer.one().short == ("A", 1, 4, 5)  # flags, seq, length, ack
    assert conn.rcv.ack_at > host.now + SECOND


def test_nagle_delays_small_segments(isns):
    host, peer, conn = established(adjusted(NO_TIMESTAMPS, nodelay=False), **isns)
    conn.send(b"a", host.now)
    assert peer.one().payload == b"a"

    # While that is unacknowledged, only full segments of 1,000 bytes leave.
    conn.send(b"b", host.now)
    conn.send(b"c", host.now)
    assert peer.got() == []
    conn.send(bytes(1_500), host.now)
    assert [len(s.payload) for s in peer.got()] == [1_000]

    # The ACK releases the rest of the 1,502 bytes.
    peer.inject("A", seq=1, ack=1_002)
    assert [len(s.payload) for s in peer.got()] == [502]

    conn.nodelay = True
    conn.send(b"d", host.now)
    assert peer.one().payload == b"d"


def test_keepalive(isns):
    host, peer, conn = established(**isns)
    conn.set_keepalive(True, host.now, idle=10 * SECOND, interval=2 * SECOND, probes=3)

    # The first probe follows the idle time. It is an empty segment with an old sequence number.
    ((at, probe),) = host.advance(11 * SECOND)
    assert at == 10 * SECOND
    assert peer.see(probe).short == ("A", 0, 0, 1)  # flags, seq, length, ack

    # An answer restarts the idle time. Then three probes go unanswered.
    peer.inject("A", seq=1, ack=1)
    assert host.advance(9 * SECOND) == []
    seen = host.advance(60 * SECOND)
    assert [p.tcp.flag_text for _, p in seen] == ["A", "A", "A", "RA"]
    assert host.take_events() == [Closed(conn, CloseReason.TIMEOUT)]


def test_answered_keepalive_probes_do_not_count(isns):
    """A connection that allows three unanswered probes survives ten answered ones.

    The interval equals the idle time, so that the connection looks idle each time the timer fires.
    """
    host, peer, conn = established(**isns)
    conn.set_keepalive(True, host.now, idle=10 * SECOND, interval=10 * SECOND, probes=3)
    for _ in range(10):
        ((_, probe),) = host.advance(10 * SECOND)
        assert peer.see(probe).short == ("A", 0, 0, 1)  # flags, seq, length, ack
        peer.inject("A", seq=1, ack=1)
    assert conn.state is State.ESTABLISHED


@pytest.mark.parametrize(
    ("probes", "user_timeout_s", "ends_at_s"),
    [(2, 0, 3), (9, 3, 3), (2, 8, 8), (9, 0.5, 2), (9, 3.5, 4)],  # Linux ends them at the same times
)
def test_the_user_timeout_replaces_the_count_of_keepalive_probes(probes, user_timeout_s, ends_at_s):
    host, _peer, conn = established()
    conn.set_keepalive(True, host.now, idle=SECOND, interval=SECOND, probes=probes)
    conn.set_user_timeout(timeout_s=user_timeout_s)

    at, last = host.advance(60 * SECOND)[-1]
    assert (at, last.tcp.flag_text) == (ends_at_s * SECOND, "RA")
    assert host.take_events() == [Closed(conn, CloseReason.TIMEOUT)]


def test_user_timeout_starts_with_unacknowledged_data():
    """Idle time does not count towards the user timeout (the bug smoltcp#1202)."""
    host, _peer, conn = established(adjusted(NO_TIMESTAMPS, user_timeout=5 * SECOND))
    host.advance(60 * SECOND)
    assert conn.state is State.ESTABLISHED

    # The peer never acknowledges this byte, so the last packet is a RST, 5 s later.
    conn.send(b"x", host.now)
    started = host.now
    seen = host.advance(60 * SECOND)
    last_sent_after, last_packet = seen[-1]
    assert last_packet.tcp.flag_text == "RA"
    assert last_sent_after == 5 * SECOND
    assert host.now - started == 60 * SECOND
    assert host.take_events() == [Closed(conn, CloseReason.TIMEOUT)]


@pytest.mark.parametrize("sack", [True, False])
def test_a_user_timeout_can_end_before_the_first_retransmission(sack):
    host, _peer, conn = established(adjusted(NO_TIMESTAMPS, user_timeout=50 * MILLISECOND, sack=sack))
    conn.send(b"x", host.now)
    seen = host.advance(SECOND)
    assert (seen[-1][0], seen[-1][1].tcp.flag_text) == (50 * MILLISECOND, "RA")


def test_a_closed_connection_with_a_zero_window_times_out():
    host, peer, conn = established()
    peer.inject("A", seq=1, ack=1, wnd=0)
    conn.send(b"x", host.now)
    conn.close(host.now)

    # The peer keeps answering for up to 300 s, but never opens its window for our last byte.
    for _ in range(30):
        host.advance(10 * SECOND)
        peer.inject("A", seq=1, ack=1, wnd=0)
        if conn.state is State.CLOSED:
            break
    assert conn.state is State.CLOSED

    # No timer is left behind.
    host.advance(SECOND)
    assert host.tcp.next_timeout() is None


@pytest.mark.parametrize(
    ("rto_max_s", "peer_answers", "seconds"), [(60, True, 162), (120, True, 324), (120, False, 102)]
)
def test_a_closed_connection_waits_longer_for_a_peer_that_answers_probes(rto_max_s, peer_answers, seconds):
    host, peer, conn = established(adjusted(NO_TIMESTAMPS, rto_max=rto_max_s * SECOND))
    peer.inject("A", seq=1, ack=1, wnd=0)
    conn.send(b"x", host.now)
    conn.close(host.now)

    for _ in range(seconds):
        if host.advance(SECOND) and peer_answers:
            peer.inject("A", seq=1, ack=1, wnd=0)
    assert conn.state is not State.CLOSED
    host.advance(SECOND)
    assert conn.state is State.CLOSED


# --- fairness ---


def test_connections_send_in_round_robin_order():
    host, listener = listening(NO_TIMESTAMPS, Link(mtu=1_040))
    conns = []
    for i in range(4):
        peer = Peer(host, local=Endpoint(THEIRS.ip, 3_000 + i))
        peer.inject("S", options=packets.mss(1_000))
        peer.one()  # the SYN-ACK
        peer.inject("A", seq=1, ack=1)
        conns.append(listener.accept())

    # Each has 60 packets to send, so any one could use up the budget of 32.
    for conn in conns:
        conn.snd.cc.cwnd = 60_000
        conn.send(bytes(60_000), host.now)
    packets_by_port = Counter(packets.decode(tx.to_bytes()).tcp.dport for tx in host.take(32))

    assert packets_by_port == {3_000: 8, 3_001: 8, 3_002: 8, 3_003: 8}
    assert host.tcp.next_timeout() == 0, "more packets are ready"


def test_one_connection_may_use_the_whole_budget():
    host, _peer, conn = established(wscale=7)
    conn.snd.cc.cwnd = 1_000_000
    conn.send(bytes(500_000), host.now)
    assert len(host.take(64)) == 64


# --- writable ---


def test_writable_is_reported_once():
    host, peer, conn = connected()
    conn.send(bytes(2_000), host.now)
    peer.got()

    # Two ACKs each free half of the send queue, but one request gives only one event.
    conn.want_writable = True
    peer.inject("A", seq=1, ack=1_001)
    assert [type(e).__name__ for e in host.take_events()] == ["Writable"]
    peer.inject("A", seq=1, ack=2_001)
    assert host.take_events() == []
    assert conn.send_queue_bytes == 0


def fill_window(peer, conn, right_edge):
    """Let `peer` send until our receive window, which now ends at `right_edge`, stays closed.

    Return the peer's next sequence number, and the window's final right edge.
    """
    rounding = 31  # with our window scale of 5, windows are multiples of 32
    seq = 1
    while right_edge - seq > rounding and seq < 2 << 20:  # stop at 2 MiB if it never closes
        size = min(20_000, right_edge - seq)
        peer.inject("A", seq=seq, ack=1, payload=bytes(size))
        seq += size

        for ack in peer.got():
            advertised = ack.ack + (ack.wnd << conn.rcv.wscale)
            assert advertised >= right_edge - rounding, "the edge never moves left"
            right_edge = max(right_edge, advertised)
    return seq, right_edge


def test_windows_shrink_once_half_of_the_buffer_limit_is_used():
    limits = Limits(rcv_buffer=1 << 20, buffered_bytes=2 << 20)
    host, listener = listening(NO_TIMESTAMPS, Link(mtu=1_040), limits)

    # Eight peers in turn send all that they may, and nobody reads.
    conns = []
    edges = []  # where each window finally ends, which is about the bytes that its peer could send
    for i in range(8):
        peer = Peer(host, local=Endpoint(THEIRS.ip, 3_000 + i))
        peer.inject("S", options=packets.mss(1_000) + packets.NOP + packets.wscale(7))
        edge = 1 + peer.got()[-1].wnd
        peer.inject("A", seq=1, ack=1)
        conn = listener.accept()
        conns.append(conn)
        next_seq, edge = fill_window(peer, conn, edge)
        edges.append(edge)

    assert host.counters["tcp.drop.buffer_limit"] == 0, "nothing inside a window is dropped"
    assert host.tcp.buffered < 2 << 20
    assert edges[0] > 1_000_000, "the first gets its whole buffer"
    assert edges[-1] < 100_000

    # The last peer's window grows again after the data was read.
    for conn in conns:
        read_all(conn)
    host.take()
    peer.inject("A", seq=next_seq, ack=1, payload=bytes(2_000))
    assert peer.got()[-1].wnd << conns[-1].rcv.wscale > 1_000_000
