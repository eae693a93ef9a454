"""What each transition of a connection means (RFC 9293 3.3), and the events that it gives the application."""

from __future__ import annotations

from enum import Enum
from typing import TYPE_CHECKING, Final

from juneau.netstack import path_mtu
from juneau.netstack.events import Closed, Readable, Writable
from juneau.netstack.tcp.handshake import Handshake
from juneau.netstack.tcp.states import CLOSED, SYNCHRONIZED, TIME_WAIT, TRANSITIONS, Cause, State
from juneau.netstack.tcp.timers import NEVER
from juneau.netstack.types import MAX_IPV4, SECOND, CloseReason, Micros, new_tuple

if TYPE_CHECKING:
    from juneau.netstack.tcp.connection import TcpConnection

_FALLBACK_LIFETIME: Final = 120 * SECOND
"""Time until full segments are tried again on a path that has dropped them twice."""
_PREDICTED: Final = frozenset(state for state in State if SYNCHRONIZED <= state < TIME_WAIT)


class IdleTimer(Enum):
    """The purpose of a connection's idle timer, which sends keepalive probes or limits the time in
    FIN-WAIT-2.
    """

    NONE = "off"
    KEEPALIVE = "keepalive"
    FIN_WAIT_2 = "fin-wait-2"


class MtuFallback:
    """The state of a connection that has sent smaller packets after timeouts.

    The cause is an MTU black hole or an outage, and both look the same until data gets through. So full
    segments are then tried again: only a black hole drops them a second time.
    """

    __slots__ = ("mtu", "probe_end", "recover")

    def __init__(self, mtu: int, recover: int) -> None:
        self.mtu = mtu
        """The reduced MTU to return to if the trial of full-sized segments times out too.

        It is 0 once that has happened: the number of timeouts in a row then selects the next reduced MTU.
        """
        self.recover = recover
        """The sequence number up to which data must be acknowledged before full segments are tried again."""
        self.probe_end = 0
        """The sequence number after the first full-sized segment that is sent after an MTU fallback, or 0 if
        none was sent yet. A timeout before that segment is acknowledged confirms an MTU black hole.
        """


NO_IDLE_TIMER: Final = IdleTimer.NONE
KEEPALIVE: Final = IdleTimer.KEEPALIVE


def move(conn: TcpConnection, cause: Cause) -> None:
    conn.state = state = TRANSITIONS[conn.state, cause]
    conn._fast = state in _PREDICTED and not conn._ecn_ok


def on_syn(conn: TcpConnection, hs: Handshake) -> None:
    """Copy the values that the two SYNs have negotiated, such as MSS, ECN and SACK, from `hs` to `conn`."""
    conn.peer_mss = hs.peer_mss
    conn._ecn_ok = hs.ecn
    conn.rcv.on_syn(hs.irs, hs.rcv_wscale, hs.syn_window, sack_ok=hs.sack)


def establish(
    conn: TcpConnection, window: int, wl1: int, now: Micros, *, rtt: Micros, syn_lost: bool
) -> None:
    """Enter ESTABLISHED, because both SYNs are acknowledged.

    `window` is the peer's window in bytes, and `wl1` is the sequence number of the segment that advertised it
    (SND.WL1). `rtt` is -1 if it is unknown. `syn_lost` says that our SYN had to be retransmitted.
    """
    handshake = conn._hs
    snd = conn.snd
    assert handshake is not None

    mss = _segment_size(conn, now)
    snd.establish(
        mss, handshake.snd_wscale, window, wl1, now, rtt=rtt, sack_ok=handshake.sack, syn_lost=syn_lost
    )
    conn._data_at = now  # the time since the last received data counts from here
    conn._hs = None
    move(conn, Cause.SYN_ACKED)

    # During the handshake, the application may have turned on keepalive or closed its sending half.
    if conn.keepalive.on:
        start_keepalive(conn, now)
    if snd.fin:
        move(conn, Cause.CLOSE)


def _segment_size(conn: TcpConnection, now: Micros, max_mtu: int = 0) -> int:
    """Return the payload bytes of a full segment for the current path MTU.

    This also sets the most bytes that `conn` sends at once (`_max_payload`), and the time at which it tries a
    larger MTU (`_resize_at`).

    `max_mtu` is a further limit, unless it is 0.
    """
    layer = conn._layer
    remote_ip = conn.flow.remote_ip
    mtu = layer.path_mtus.get(remote_ip, now)
    if 0 < max_mtu < mtu:
        mtu = max_mtu

    # The path may change, so a reduced MTU is tried again later (RFC 1191 6.3).
    conn._resize_at = NEVER if mtu == layer.link.mtu else now + path_mtu.LIFETIME

    is_ipv6 = remote_ip > MAX_IPV4
    mss, conn._max_payload = layer._sizes(conn.peer_mss, mtu, conn._ts.on, is_ipv6)
    return mss


def on_path_mtu(conn: TcpConnection, now: Micros, max_mtu: int = 0) -> None:
    """Fit the segment size to the current path MTU, and retransmit the segments that were too large.

    If `max_mtu` is not 0, packets are also limited to that many bytes.
    """
    if conn.state < SYNCHRONIZED:
        return
    mss = _segment_size(conn, now, max_mtu)
    if mss != conn.snd.mss:
        conn.snd.on_mss(mss)
        conn._layer._ready(conn)


def fall_back(conn: TcpConnection, mtu: int, now: Micros, *, is_confirmed: bool) -> None:
    """Limit packets to `mtu` bytes after timeouts, as the path may drop larger ones (an MTU black hole).

    Full-sized segments are tried again once the data in flight is acknowledged. With `is_confirmed`, such a
    try has already failed, and the next one waits for two minutes.
    """
    on_path_mtu(conn, now, mtu)  # lowers the MSS

    if is_confirmed and conn._fallback is not None:
        conn._fallback.mtu = 0  # from now on, the number of timeouts selects the MTU
        conn._resize_at = now + _FALLBACK_LIFETIME  # when to try full-sized segments again
    else:
        conn._fallback = MtuFallback(mtu, recover=conn.snd.nxt)
        conn._resize_at = now  # no delay: the try waits only for the ACK of `recover`


def try_larger_segments(conn: TcpConnection, now: Micros) -> None:
    """Raise a reduced MSS again, to the largest that the path MTU allows.

    This runs before each send of new data, once the time `conn._resize_at` has come. The MSS was reduced
    either by an ICMP error, or after timeouts that suggested an MTU black hole.
    """
    snd = conn.snd
    black_hole = conn._fallback  # None unless timeouts caused the reduction
    if black_hole is not None and snd.una < black_hole.recover:
        return  # the data that timed out must first get through in small segments

    # Recompute the MSS from the path MTU alone. This also postpones or cancels `_resize_at`.
    on_path_mtu(conn, now)
    if black_hole is None:
        return

    # The next full segment tests the suspicion: if it times out too, the black hole is real.
    unsent_bytes = snd.queue.end - snd.nxt
    if unsent_bytes >= snd.mss:
        black_hole.probe_end = snd.nxt + snd.mss
    else:
        conn._resize_at = now  # too little data for a full segment, so run again at the next send


def take_fin(conn: TcpConnection, now: Micros) -> None:
    """Process the peer's FIN, which is next in order."""
    conn.rcv.take_fin()
    move(conn, Cause.FIN)
    notify_readable(conn, eof=True)
    if conn.state is TIME_WAIT:
        _enter_time_wait(conn, now)


def on_fin_acked(conn: TcpConnection, now: Micros) -> None:
    """Move to the state that follows the ACK of our FIN: TIME-WAIT, CLOSED or FIN-WAIT-2."""
    move(conn, Cause.FIN_ACKED)
    if conn.state is TIME_WAIT:
        _enter_time_wait(conn, now)
    elif conn.state is CLOSED:
        _end(conn, CloseReason.NORMAL)
    elif conn.detached:
        # The application has closed both halves, so limit the wait for the peer's FIN.
        watch(conn, IdleTimer.FIN_WAIT_2, now + conn._layer.settings.fin_wait_2)


def _enter_time_wait(conn: TcpConnection, now: Micros) -> None:
    """Replace this connection by a small `TimeWait` record; the application gets Closed, unless it closed."""
    conn._layer._enter_time_wait(conn, now)
    _end(conn, CloseReason.NORMAL)


def finish(conn: TcpConnection, reason: CloseReason) -> None:
    """Enter CLOSED after a RST, an abort, a timeout or a limit. Do nothing if the connection has ended.

    The application gets a Closed event with `reason`, unless it has closed, aborted or never accepted the
    connection.
    """
    if conn.state is CLOSED or conn.state is TIME_WAIT:
        return
    move(conn, Cause.END)
    _end(conn, reason)


def _end(conn: TcpConnection, reason: CloseReason) -> None:
    conn.close_reason = reason
    conn._layer._remove(conn)
    release(conn)
    conn._layer._leave(conn)
    if conn._accepted and not conn.detached:
        conn._layer.events.append(Closed(conn, reason))


def release(conn: TcpConnection) -> None:
    """Free the buffers and stop the timers of a connection that has ended.

    Unread data stays readable, unless the application has called `close` or `abort`.
    """
    conn._fast = conn._syn_now = False
    conn.snd.clear()
    conn.rcv.clear(unread=conn.detached)
    conn._watch = NO_IDLE_TIMER
    conn._watch_at = NEVER


# --- events for the application ---


def notify_readable(conn: TcpConnection, *, eof: bool = False) -> None:
    if not conn.detached and (eof or not conn._readable_notified):
        conn._readable_notified = True
        conn._layer.events.append(new_tuple(Readable, (conn,)))


def notify_writable(conn: TcpConnection) -> None:
    if conn.want_writable and not conn.detached:
        conn.want_writable = False
        conn._layer.events.append(new_tuple(Writable, (conn,)))


# --- the idle timer ---


def watch(conn: TcpConnection, purpose: IdleTimer, at: Micros) -> None:
    conn._watch = purpose
    conn._watch_at = at
    conn._rearm()


def start_keepalive(conn: TcpConnection, now: Micros) -> None:
    conn._keep_probes = 0
    if conn.keepalive.on:
        watch(conn, KEEPALIVE, now + conn.keepalive.idle)
    elif conn._watch is KEEPALIVE:
        conn._watch = NO_IDLE_TIMER
        conn._watch_at = NEVER
