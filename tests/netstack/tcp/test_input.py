"""The effects of one arriving segment that a transfer does not show: accounts, events and rare replies."""

import pytest

from juneau.netstack.events import Readable, Writable
from juneau.netstack.limits import Limits
from juneau.netstack.tcp import TcpSettings
from juneau.netstack.types import MILLISECOND, SECOND
from juneau.testing import packets
from tests.netstack.tcp.tcp_kit import NO_TIMESTAMPS, adjusted, established, read_all, syn_sent

NOPS = b"\1\1\1\1"
"""Options that keep a segment off the fast path."""
both_paths = pytest.mark.parametrize("options", [b"", NOPS], ids=["predicted", "general"])


def replies(peer):
    return [(each.flags, each.ack) for each in peer.got()]


# Accounts, events and timers


@both_paths
def test_data_is_recorded_and_reported_once(options):
    host, peer, conn = established()
    before = conn.info().segs_in
    conn.want_writable = True
    host.now += SECOND
    host.path = "moved"
    for seq in (1, 2):
        peer.inject("A", seq, 1, b"x", options=options)

    assert [type(event) for event in host.take_events()] == [Readable]
    assert (conn.info().segs_in, conn.info().data_received_at) == (before + 2, host.now)
    assert conn.path == "moved"


@both_paths
def test_data_postpones_a_keepalive(options):
    host, peer, conn = established()
    conn.set_keepalive(True, host.now, idle_s=10)
    host.advance(6 * SECOND)
    peer.inject("A", 1, 1, b"x", options=options)
    host.advance(SECOND)  # the delayed ACK
    assert host.advance(8 * SECOND) == []


@both_paths
def test_acks_release_exactly_their_bytes_from_the_quota(options):
    host, peer, conn = established()
    conn.send(bytes(100), host.now)
    peer.got()
    conn.want_writable = True
    peer.inject("A", 1, 41, options=options)
    assert host.tcp.send_queue_bytes == 60
    assert [type(event) for event in host.take_events()] == [Writable]

    conn.shutdown(host.now)
    peer.got()
    peer.inject("A", 1, 102, options=options)
    assert host.tcp.send_queue_bytes == 0


@both_paths
def test_the_ack_of_a_second_full_segment_is_urgent(options):
    host, peer, conn = established()
    conn.send(b"x", host.now)  # so the connection already waits for its turn
    peer.inject("A", 1, 1, bytes(1_000), options=options)
    assert not host.tcp.has_urgent_ack
    peer.inject("A", 1_001, 1, bytes(1_000), options=options)
    assert host.tcp.has_urgent_ack
    assert host.tcp.send_queue_bytes == 1


@both_paths
def test_an_urgent_ack_of_another_connection_does_not_replace_ours(options):
    host, peer, _ = established()
    host.tcp.has_urgent_ack = True
    peer.inject("FA", 1, 1, options=options)
    assert replies(peer) == [("A", 2)]


def test_the_ack_of_a_gap_is_urgent():
    host, peer, _ = established()
    peer.inject("A", 2, 1, b"x")
    assert host.tcp.has_urgent_ack


def timeline(options, settings, window, data):
    """Return what follows the ACK of the first byte of `data`, and of nothing else."""
    host, peer, conn = established(settings, wnd=window)
    conn.send(data, host.now)
    conn.shutdown(host.now)
    host.advance(50 * MILLISECOND)
    peer.inject("A", 1, 2, wnd=window, options=options)
    return [(at, peer.see(packet)) for at, packet in host.advance(5 * SECOND)], conn.state


@pytest.mark.parametrize("window", [1, 2, 10_000])
@pytest.mark.parametrize("data", [b"x", b"xy"])
@pytest.mark.parametrize("changes", [{}, {"tlp": False}, {"user_timeout": 100 * MILLISECOND}])
def test_a_predicted_ack_sets_the_same_timers(window, data, changes):
    settings = adjusted(NO_TIMESTAMPS, **changes)
    assert timeline(b"", settings, window, data) == timeline(NOPS, settings, window, data)


@both_paths
def test_acks_that_lower_the_rto_bring_the_timer_forward(options):
    host, peer, conn = established(adjusted(NO_TIMESTAMPS, tlp=False), sack=False)
    conn.snd.rtt.sample(10 * SECOND, host.now)
    host.advance(60 * SECOND)
    for _ in range(60):
        conn.send(b"x", host.now)
        peer.got()
    for ack in range(2, 61):
        peer.inject("A", 1, ack, options=options)
    assert host.tcp.next_timeout() <= host.now + conn.info().rto


@both_paths
def test_a_fin_does_not_let_data_exceed_the_window(options):
    _, peer, conn = established(adjusted(NO_TIMESTAMPS, rcv_buf=2_000))
    peer.inject("FA", 1, 1, bytes(2_001), options=options)
    assert (conn.recv_queue_bytes, conn.peer_closed) == (2_000, False)


# Handshakes


@pytest.mark.parametrize(("flags", "ack"), [("A", 1), ("SR", 0), ("SFA", 1)])
def test_syn_sent_ignores(flags, ack):
    _, peer, conn = syn_sent()
    peer.inject(flags, 0, ack)
    assert (conn.state.name, replies(peer)) == ("SYN_SENT", [])


def test_a_syn_ack_sets_the_path_and_may_have_a_fin():
    host, peer, conn = syn_sent(adjusted(NO_TIMESTAMPS, drop_syn_fin=False))
    host.path = "moved"
    peer.inject("SFA", 0, 1, b"all")
    assert (read_all(conn), conn.at_eof, conn.path) == (b"all", True, "moved")


def test_one_lost_syn_gives_a_window_of_one_segment():
    host, peer, conn = syn_sent()
    assert len(host.advance(SECOND)) == 1
    peer.inject("SA", 0, 1)
    assert conn.info().cwnd == conn.info().snd_mss


@pytest.mark.parametrize(
    ("ecn", "flags", "is_on"),
    [("active", "SAE", True), ("active", "SA", False), ("active", "SAEC", False), ("passive", "SAE", False)],
)
def test_ecn_needs_our_offer_and_its_acceptance(ecn, flags, is_on):
    _, peer, conn = syn_sent(adjusted(NO_TIMESTAMPS, ecn=ecn))
    peer.inject(flags, 0, 1)
    assert conn.info().ecn == is_on

    conn.send(b"x")
    peer.got()
    peer.inject("A", 1, 2)
    before = conn.info().ssthresh
    peer.inject("AE", 1, 1)  # an old ACK
    assert conn.info().ssthresh == before
    peer.inject("AE", 1, 2)
    assert (conn.info().ssthresh != before) == is_on


def crossed_syns():
    host, peer, conn = syn_sent()
    host.advance(SECOND // 2)
    peer.inject("S", 0, options=b"\1" + packets.wscale(3))
    assert replies(peer) == [("SA", 1)]
    return host, peer, conn


@pytest.mark.parametrize(
    ("segment", "state", "reply"),
    [
        (("S", 0), "SYN_RECEIVED", "SA"),
        (("SA", 0, 1), "ESTABLISHED", "A"),
        (("FA", 1, 1), "CLOSE_WAIT", "A"),
        (("FA", 1, 0), "SYN_RECEIVED", "R"),
        (("FA", 1, 2), "SYN_RECEIVED", "R"),
    ],
)
def test_after_crossed_syns(segment, state, reply):
    host, peer, conn = crossed_syns()
    peer.inject(*segment)
    assert (conn.state.name, peer.one().flags) == (state, reply)
    assert (conn.rcv.fin_seq is not None) == (state == "CLOSE_WAIT")
    assert host.counters["tcp.drop.out_of_window"] == 0


@pytest.mark.parametrize("segment", [("A", 0, 1), ("SA", 5, 1)])
def test_only_the_known_syn_completes_a_simultaneous_open(segment):
    _, peer, conn = crossed_syns()
    peer.inject(*segment)
    assert conn.state.name == "SYN_RECEIVED"


def test_a_simultaneous_open_restarts_the_timer_and_scales_the_window():
    host, peer, conn = crossed_syns()
    assert host.advance(SECOND - 1) == []
    peer.inject("A", 1, 1, wnd=100)
    assert conn.info().snd_wnd == 800


# Segments that may be forged


@pytest.mark.parametrize(
    ("segment", "counter"),
    [
        (("S", 0), "tcp.drop.out_of_window"),
        (("RA", 2, 1, b"x"), "tcp.challenge_acks"),
        (("SA", 1, 1, b"x"), "tcp.challenge_acks"),
        (("A", 1, 2, b"x"), "tcp.drop.unacceptable_ack"),
        (("A", 1, -70_000, b"x"), "tcp.drop.unacceptable_ack"),
    ],
)
def test_a_refused_segment_is_counted_and_its_data_dropped(segment, counter):
    host, peer, conn = established(host_iss=100_000)
    peer.inject(*segment)
    assert (host.counters[counter], conn.rcv.memory.held) == (1, 0)
    assert replies(peer) == [("A", 1)]


@pytest.mark.parametrize(("flags", "expected"), [("S", ["RA"]), ("RSA", [])])
def test_without_challenges_a_syn_resets_but_a_rst_gets_no_reply(flags, expected):
    _, peer, conn = established(adjusted(NO_TIMESTAMPS, challenge_syn=False))
    peer.inject(flags, 1, 1)
    assert (conn.state.name, [each.flags for each in peer.got()]) == ("CLOSED", expected)


@pytest.mark.parametrize(
    ("ack", "data", "path"),
    [(1, b"x", "moved"), (-99, b"x", "moved"), (-100, b"x", "path"), (2, b"x", "path"), (1, b"", "path")],
)
def test_only_a_plausible_retransmission_moves_the_path(ack, data, path):
    host, peer, conn = established(wnd=100)
    peer.inject("A", 1, 1, b"x", wnd=100)
    host.path = "moved"
    peer.inject("A", 1, ack, data)
    assert conn.path == path


def test_each_repeated_fin_is_acknowledged():
    _, peer, _ = established()
    for _ in range(2 * NO_TIMESTAMPS.challenge_acks):
        peer.inject("FA", 1, 1)
        assert replies(peer) == [("A", 2)]


@pytest.mark.parametrize("tolerates", [False, True])
def test_a_timestamp_of_0_differs_from_none(tolerates):
    host, peer, conn = established(TcpSettings(tolerate_missing_timestamps=tolerates))
    for seq, timestamp in enumerate([2**31 - 1, 2**32 - 9, 0, None], 1):
        peer.ts = timestamp
        peer.inject("A", seq, 1, b"x", options=NOPS)
        host.advance(SECOND)

    assert len(read_all(conn)) == 3 + tolerates
    assert host.counters["tcp.drop.no_timestamp"] == 1 - tolerates
    conn.send(b"x", host.now)
    assert host.sent()[0].tcp.timestamps[1] == 0


# Data that is not stored


def test_the_data_of_a_rst_is_dropped():
    host, peer, conn = established()
    peer.inject("RA", 1, 2, b"x")
    assert (conn.state.name, conn.rcv.memory.held) == ("CLOSED", 0)
    assert host.counters["tcp.drop.unacceptable_ack"] == 0


def test_new_data_after_close_is_reset_behind_our_last_data():
    host, peer, conn = established()
    conn.send(b"bye", host.now)
    conn.close(host.now)
    peer.inject("FA", 1, 1, b"x")
    assert [(each.flags, each.payload) for each in peer.got()] == [("FA", b"bye"), ("R", b"")]
    assert host.counters["tcp.data_after_close"] == 1
    assert conn.rcv.fin_seq is None


@pytest.mark.parametrize(("first", "seq"), [("A", 1), ("FA", 3)], ids=["repeated", "behind the FIN"])
def test_other_data_after_close_is_not_reset(first, seq):
    host, peer, conn = established()
    peer.inject(first, 1, 1, b"x")
    read_all(conn)
    conn.close(host.now)
    peer.inject("FA", seq, 1, b"x")
    assert conn.state.name != "CLOSED"


def short_of_memory():
    """Others hold so much that 100 more bytes fit out of order, and 1,100 in order."""
    host, peer, conn = established(limits=Limits(buffered_bytes=8_000, buffered_bytes_per_client=8_000))
    conn.rcv.memory.add(5_900)
    return host, peer, conn


@pytest.mark.parametrize(("size", "kept"), [(100, 100), (101, 0)])
def test_out_of_order_data_and_its_fin_are_kept_only_together(size, kept):
    host, peer, conn = short_of_memory()
    peer.inject("FA", 2, 1, bytes(size))
    assert (conn.rcv.ooo.size, conn.rcv.fin_seq is not None) == (kept, bool(kept))
    assert host.counters["tcp.out_of_order"] == bool(kept)


@pytest.mark.parametrize(
    ("size", "in_order", "out_of_order", "drops"),
    [(1_000, 1_000, 100, 0), (1_050, 1_050, 50, 0), (1_100, 1_100, 0, 0), (1_101, 1_100, 0, 1)],
)
def test_data_in_order_displaces_no_more_than_it_needs(size, in_order, out_of_order, drops):
    host, peer, conn = short_of_memory()
    for seq in (2_000, 2_100):
        peer.inject("A", seq, 1, bytes(50))
    peer.inject("A", 1, 1, bytes(size))
    assert (conn.recv_queue_bytes, conn.rcv.ooo.size) == (in_order, out_of_order)
    assert host.counters["tcp.drop.buffer_limit"] == drops


def test_a_cut_segment_is_acknowledged_at_once_and_no_further_byte_fits():
    _, peer, conn = short_of_memory()
    conn.rcv.memory.add(1_000)
    peer.inject("A", 1, 1, bytes(500))
    assert replies(peer) == [("A", 101)]
    peer.inject("A", 101, 1, b"x")
    assert conn.recv_queue_bytes == 100


def test_only_the_part_inside_the_window_needs_memory():
    _, peer, conn = short_of_memory()
    peer.inject("A", 1 + conn.rcv.wnd - 100, 1, bytes(500))
    assert conn.rcv.ooo.size == 100
