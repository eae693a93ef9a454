"""Builds the segments that a connection sends, in this order: SACK blocks, probes, lost data, new data, FIN,
a plain ACK.

`TcpLayer.take_packets` calls `transmit` for each connection in its ready queue. Every segment has the current
ACK number and window. With TSO, data is sent in GSO packets: buffers of up to 64 KiB that the kernel splits
into segments.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from juneau.netstack.tcp import transitions
from juneau.netstack.tcp.recovery.scoreboard import SentSegment
from juneau.netstack.tcp.sender import NO_TIMER, TLP
from juneau.netstack.tcp.states import CLOSED, LISTEN, SYN_RECEIVED, SYN_SENT, SYNCHRONIZED, TIME_WAIT
from juneau.netstack.tcp.timers import NEVER
from juneau.netstack.types import Micros, Path, TxPacket
from juneau.netstack.wire import tcp
from juneau.netstack.wire.tcp import ACK, CWR, ECE, FIN, PSH, RST, SYN

if TYPE_CHECKING:
    from juneau.netstack.tcp.connection import TcpConnection

_ECT0: Final = 2
_MAX_DUPLICATES: Final = 8
_RST_UNSENT: Final = frozenset({CLOSED, LISTEN, SYN_SENT, TIME_WAIT})
"""States in which abort sends no RST (RFC 9293 3.10.5). The RFC sends none in CLOSING and LAST-ACK either;
here the peer gets one, so that it does not wait for retransmissions."""


def transmit(conn: TcpConnection, now: Micros, out: list[TxPacket], quantum: int) -> bool:
    """Append the segments that `conn` has to send to `out`, up to about `quantum` packets.

    Return whether more new data could be sent at once.
    """
    snd = conn.snd
    rcv = conn.rcv
    if conn.state < SYNCHRONIZED:  # still in the handshake
        if conn._syn_now:
            _send_syn(conn, now, out)
        elif rcv.ack_now and conn.state is SYN_RECEIVED:
            out.append(bare(conn, conn.path, now))
        return False

    # Loss recovery comes before new data.
    max_packets = len(out) + quantum
    if rcv.ack_now and rcv.has_loss_report():
        _send_loss_report(conn, now, out)
    if snd.probe is not NO_TIMER:  # a tail loss probe or a window probe is due
        _send_probe(conn, now, out)
    if snd.board.lost:
        _send_lost(conn, now, out, max_packets)

    has_more = snd.queue.end > snd.nxt and _send_new(conn, now, out, max_packets)

    # A FIN that no data segment has carried is sent alone, once the peer's window has room for it.
    if snd.fin and snd.nxt == snd.queue.end and snd.una + snd.wnd > snd.nxt:
        _send_fin(conn, snd.nxt, now, out)
        snd.on_sent(1, now)  # a FIN takes one sequence number

    # Send a plain ACK if one is still due. Any segment above would have carried it, and cleared the flag.
    if rcv.ack_now:
        out.append(bare(conn, conn.path, now))

    # With nothing in flight, no ACK will come to release the unsent data. The persist timer must.
    if snd.nxt == snd.una and snd.timer_at == NEVER and not has_more and snd.has_unsent():
        snd.arm_persist(now)

    # Tell the stack's timer heap if our next deadline may be earlier than the one that it has.
    if snd.timer_at < conn._heap_at or conn.user_timeout:
        conn._rearm()
    return has_more


# --- data ---


def _send_new(conn: TcpConnection, now: Micros, out: list[TxPacket], max_packets: int) -> bool:
    """Send new data until `out` has `max_packets` packets; return whether more can be sent now.

    Data is taken in pieces of one or more segments. With TSO each piece is one packet, which the kernel
    splits.
    """
    snd = conn.snd
    layer = conn._layer
    if now >= conn._resize_at:  # the MSS was reduced, and it is time to try a larger one
        transitions.try_larger_segments(conn, now)
    if layer.settings.slow_start_after_idle:
        snd.restart_after_idle(now)

    tso = layer.link.tso
    max_bytes = conn._max_payload
    queue_end = snd.queue.end
    while (max_pieces := max_packets - len(out)) > 0:
        if not tso:
            # Take one piece, which `_send_data` cuts into a packet for each MSS.
            max_bytes = min(max_bytes, snd.mss * max_pieces)
            max_pieces = 1
        piece_bytes, piece_count = snd.next_data(max_bytes, max_pieces, tso)
        if not piece_bytes:
            return False

        # The last data carries our FIN, if the peer's window has room for that too.
        seq = snd.nxt
        fin = FIN if snd.fin and seq + piece_bytes == queue_end and snd.una + snd.wnd > queue_end else 0
        _send_data(conn, seq, piece_bytes, piece_count, fin, now, out)
        snd.on_sent(piece_bytes + fin, now, piece_count)  # FIN is 1, and takes one sequence number
        if snd.nxt >= queue_end:
            return False
    return True


def _send_lost(conn: TcpConnection, now: Micros, out: list[TxPacket], max_packets: int) -> None:
    """Retransmit data that is marked lost, while cwnd allows it and `out` has fewer than `max_packets`."""
    snd = conn.snd
    tso = conn._layer.link.tso
    while len(out) < max_packets:
        retransmission = snd.retransmission(conn._max_payload, tso)
        if retransmission is None:
            return
        segment, size = retransmission
        _resend(conn, segment, size, now, out)


def _resend(conn: TcpConnection, sent: SentSegment, size: int, now: Micros, out: list[TxPacket]) -> None:
    """Retransmit the first `size` sequence numbers of `sent`. The last of them may be that of our FIN."""
    conn._layer.counters.add("tcp.retransmitted_segments")
    end = sent.seq + size
    fin = FIN if end > conn.snd.queue.end else 0
    push = PSH if sent.push and end == sent.end else 0

    data_bytes = size - 1 if fin else size
    if data_bytes:
        _send_data(conn, sent.seq, data_bytes, 1, fin | push, now, out, is_retransmission=True)
    else:
        _send_fin(conn, sent.seq, now, out)
    conn.snd.on_retransmit(sent, size, now)


def _send_fin(conn: TcpConnection, seq: int, now: Micros, out: list[TxPacket]) -> None:
    out.append(bare(conn, conn.path, now, ACK | FIN, seq))


def _send_data(
    conn: TcpConnection,
    seq: int,
    size: int,
    count: int,
    last_flags: int,
    now: Micros,
    out: list[TxPacket],
    is_retransmission: bool = False,
) -> None:
    """Append packets to `out` for the `count * size` bytes of the send queue that begin at `seq`.

    With TSO, each `size` bytes become one large (GSO) packet. Without it, each packet has at most one MSS.

    Only the last segment gets the FIN and PSH of `last_flags`.
    """
    snd = conn.snd
    rcv = conn.rcv
    layer = conn._layer
    mss = snd.mss
    queue = snd.queue
    first_seq = seq
    end = seq + size * count
    if end == queue.end and snd.push and not is_retransmission:
        last_flags |= PSH

    # The fast path: a single segment, which needs neither ECN nor a periodic PSH.
    if size <= mss and count == 1 and not (conn._ecn_ok or layer._push_segments):
        conn._segs_out += 1
        window = rcv.acknowledge()
        data = queue.slice(seq, end)
        flags = ACK | last_flags
        out.append(conn._builder.packet(conn.path, seq, rcv.nxt, flags, window, now, data, size, layer._tos))
        return

    # With TSO the kernel cuts a piece into segments. Otherwise we do.
    packet_bytes = size
    gso_size = 0
    if size > mss:
        if layer.link.tso:
            gso_size = mss
        else:
            packet_bytes = mss

    common_flags = ACK | ECE if conn._ece_now else ACK
    next_flags = common_flags
    tos = layer._tos
    if conn._ecn_ok and not is_retransmission:
        # ECT is for new data only, and CWR is sent once after cwnd was reduced (RFC 3168 6.1).
        tos |= _ECT0
        if snd.take_cwr():
            next_flags |= CWR

    builder = conn._builder
    path = conn.path
    ack = rcv.nxt
    window = rcv.acknowledge()
    push_every = layer._push_segments  # if not 0, every n-th full segment gets PSH

    # Without offload, the full segments of a long piece share one header template, which is faster.
    if (
        not gso_size
        and packet_bytes == mss
        and end - seq > 2 * mss
        and not (layer.link.checksum_offload or push_every or conn._ecn_ok)
    ):
        # The last segment is left to the loop below, because its size and flags may differ.
        last_segment_seq = end - 1 - (end - 1 - seq) % mss
        pieces = queue.slice(seq, last_segment_seq)
        payload = pieces[0] if len(pieces) == 1 else b"".join(pieces)
        template = builder.packet(path, 0, ack, next_flags, window, now, (), mss, tos)
        builder.repeat(template, seq, payload, mss, out)
        conn._segs_out += (last_segment_seq - seq) // mss
        seq = last_segment_seq

    # Build the remaining packets one by one.
    while seq < end:
        packet_end = seq + packet_bytes
        if packet_end >= end:
            packet_end = end
            next_flags |= last_flags
        if push_every:
            counted_from = seq if gso_size else first_seq
            if (packet_end - counted_from) % (push_every * mss) == 0:
                next_flags |= PSH

        data = queue.slice(seq, packet_end)
        out.append(
            builder.packet(path, seq, ack, next_flags, window, now, data, packet_end - seq, tos, gso_size)
        )
        conn._segs_out += 1
        next_flags = common_flags
        seq = packet_end


# --- ACKs and probes ---


def _send_loss_report(conn: TcpConnection, now: Micros, out: list[TxPacket]) -> None:
    """Send ACKs with SACK blocks or, without SACK, a duplicate ACK per out-of-order segment (up to 8)."""
    rcv = conn.rcv
    if rcv.sack_ok:
        max_blocks = 3 if conn._ts.on else 4  # what fits into 40 bytes of options
        for blocks in rcv.sack_reports(max_blocks):
            options = tcp.build_sack(blocks) if blocks else b""
            out.append(bare(conn, conn.path, now, options=options))
        return

    for _ in range(min(rcv.take_duplicates(), _MAX_DUPLICATES)):
        out.append(bare(conn, conn.path, now))


def _send_probe(conn: TcpConnection, now: Micros, out: list[TxPacket]) -> None:
    """Send the probe whose timer has expired: a tail loss probe, or that of the persist timer."""
    snd = conn.snd
    if snd.take_probe() is TLP:
        _send_tail_probe(conn, now, out)
        return
    if snd.flight:
        return  # no window probe is needed: the ACK of the data in flight will report the window

    usable_window = snd.una + snd.wnd - snd.nxt
    unsent_bytes = snd.queue.end - snd.nxt
    size = min(usable_window, unsent_bytes, snd.mss)
    if size > 0:
        # Silly window avoidance has held back this small segment for long enough (RFC 9293 3.8.6.2.1).
        _send_data(conn, snd.nxt, size, 1, 0, now, out)
        snd.on_sent(size, now)
    elif snd.has_unsent():
        # The window is closed. The peer must answer an old sequence number, and so report its window.
        out.append(bare(conn, conn.path, now, ACK, snd.una - 1))
        snd.arm_persist(now)


def _send_tail_probe(conn: TcpConnection, now: Micros, out: list[TxPacket]) -> None:
    """Send a tail loss probe: new data if possible, or else the last segment again (RFC 8985 7.3)."""
    snd = conn.snd
    conn._layer.counters.add("tcp.tail_loss_probes")

    usable_window = snd.una + snd.wnd - snd.nxt
    unsent_bytes = snd.queue.end - snd.nxt
    size = min(usable_window, unsent_bytes, snd.mss)
    if size > 0:
        _send_data(conn, snd.nxt, size, 1, 0, now, out)
        snd.on_probe_sent(retransmission=False)
        snd.on_sent(size, now)
    else:
        last_sent = snd.probe_record()
        if last_sent is None:
            snd.force_retransmission()  # all is marked lost or SACKed; a retransmission serves as the probe
        else:
            snd.on_probe_sent(retransmission=True)
            segment, size = last_sent
            _resend(conn, segment, size, now, out)

    snd.arm(now)


# --- SYN ---


def _send_syn(conn: TcpConnection, now: Micros, out: list[TxPacket]) -> None:
    """Send a SYN, or a SYN-ACK in a simultaneous open."""
    conn._syn_now = False
    snd = conn.snd
    handshake = conn._hs
    settings = conn._layer.settings
    assert handshake is not None

    if conn.state is SYN_RECEIVED:
        ack = conn.rcv.nxt
        flags = SYN | ACK | (ECE if handshake.ecn else 0)
    else:
        ack = 0
        flags = SYN
        # A repeated SYN does not ask for ECN, which may be why the first was dropped (RFC 3168 6.1.1.1).
        if settings.ecn == "active" and not snd.retries:
            flags |= ECE | CWR

    offer = handshake.offer(conn._ts.value(now))
    options = tcp.build_syn_options(offer, settings.syn_option_style)
    window = handshake.syn_window
    out.append(conn._builder.packet(conn.path, snd.iss, ack, flags, window, now, options=options))

    conn._segs_out += 1
    snd.on_syn_sent(now)
    conn._rearm()


# --- segments without data ---


def bare(
    conn: TcpConnection, path: Path, now: Micros, flags: int = ACK, seq: int = -1, options: bytes = b""
) -> TxPacket:
    """Build a segment without data: an ACK, which may also have FIN or RST. `seq` defaults to SND.NXT."""
    snd = conn.snd
    rcv = conn.rcv
    if conn._ece_now and not flags & RST:
        flags |= ECE

    if seq < 0:
        seq = snd.nxt
        # The setting `repeat_fin` imitates BSD, where an ACK of new data also retransmits our FIN.
        only_fin_is_unacked = seq > snd.queue.end and seq == snd.una + 1
        if only_fin_is_unacked and rcv.nxt > rcv.last_ack and conn._layer.settings.repeat_fin:
            flags |= FIN
            seq = snd.una

    conn._segs_out += 1
    window = rcv.acknowledge()  # also for a RST, because this cancels the pending ACK
    if flags & RST:
        window = 0
    return conn._builder.packet(path, seq, rcv.nxt, flags, window, now, options=options, tos=conn._layer._tos)


def send_reset(conn: TcpConnection, now: Micros) -> None:
    if conn.state not in _RST_UNSENT:
        conn._layer._queue(bare(conn, conn.path, now, RST | ACK))
