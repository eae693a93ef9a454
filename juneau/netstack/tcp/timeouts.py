"""Timeouts (RFC 9293 3.10.8): retransmission, user timeout, delayed ACK, keepalive (3.8.4), FIN-WAIT-2.

That of TIME-WAIT is in `table`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from juneau.netstack.tcp import output, transitions
from juneau.netstack.tcp.sender import PERSIST, RTO
from juneau.netstack.tcp.states import CLOSED, SYN_SENT, SYNCHRONIZED
from juneau.netstack.tcp.transitions import KEEPALIVE
from juneau.netstack.types import MAX_IPV4, CloseReason, Micros
from juneau.netstack.wire import ipv6

if TYPE_CHECKING:
    from juneau.netstack.tcp.connection import TcpConnection

_FALLBACK_MTUS: Final = {1: 1_280, 3: 1_024, 4: 576}
"""The smaller MTU in bytes to try at a retransmission timeout, in case the path drops large packets.

The key is the number of earlier timeouts in a row, so the second timeout selects 1280.
"""


def handle_timeout(conn: TcpConnection, now: Micros) -> None:
    """Run the timers that are due at `now`; if none is, do nothing."""
    snd = conn.snd
    if conn.rcv.on_timer(now):
        conn._layer._ready(conn)
    if conn.user_timeout and now - snd.stalled_since >= conn.user_timeout:
        _give_up(conn, now)
        return
    if snd.timer_at <= now:
        _on_retransmission(conn, now)
    if conn._watch_at <= now and conn.state is not CLOSED:
        if conn._watch is KEEPALIVE:
            _on_keepalive(conn, now)
        else:
            conn._layer.counters.add("tcp.fin_wait_2_timeout")
            transitions.finish(conn, CloseReason.TIMEOUT)
    conn._rearm()


def _on_retransmission(conn: TcpConnection, now: Micros) -> None:
    snd = conn.snd
    settings = conn._layer.settings
    if conn.state < SYNCHRONIZED:
        limit = settings.syn_retries if conn.state is SYN_SENT else settings.synack_retries
        if snd.retries >= limit:
            _give_up(conn, now)
            return
        snd.on_syn_timeout(now)
        conn._syn_now = True
        conn._layer._ready(conn)
        return
    if conn.detached:
        limit = settings.orphan_retries
        unanswered = max(snd.retries, snd.rtt.backoff)
        # A peer that answers probes of its zero window is alive, but must not keep an orphaned connection for
        # ever. As on Linux, those probes count only once the time between them has reached its maximum.
        if snd.rtt.rto << min(snd.probes, 32) >= settings.rto_max:
            unanswered = max(unanswered, snd.probes)
    else:
        limit = settings.data_retries
        unanswered = snd.retries
    counted = snd.timer is RTO or snd.timer is PERSIST
    if counted and unanswered >= limit:
        _give_up(conn, now)
        return
    if snd.timer is RTO:
        conn._layer.counters.add("tcp.retransmission_timeouts")
        if settings.mtu_fallback:
            _suspect_black_hole(conn, now)
    snd.on_timer(now)
    conn._layer._ready(conn)


def _suspect_black_hole(conn: TcpConnection, now: Micros) -> None:
    """Use smaller packets if the ones that time out may be too large for the path (RFC 4821 7.7)."""
    snd = conn.snd
    is_ipv6 = conn.flow[2] > MAX_IPV4
    mtu = _FALLBACK_MTUS.get(snd.retries, 0)
    earlier = conn._fallback
    is_confirmed = False
    if earlier is not None and snd.una < earlier.probe_end:
        mtu = earlier.mtu or mtu
        is_confirmed = True
    if mtu and (mtu >= ipv6.MIN_MTU or not is_ipv6):
        mss = conn._layer._sizes(conn.peer_mss, mtu, conn._ts.on, is_ipv6)[0]
        if mss < min(snd.mss, snd.flight):
            conn._layer.counters.add("tcp.path_mtu_lowered")
            transitions.fall_back(conn, mtu, now, is_confirmed=is_confirmed)


def _give_up(conn: TcpConnection, now: Micros) -> None:
    """Reset the connection after too many retransmissions, the user timeout or unanswered keepalive probes.

    The close reason is TIMEOUT, or UNREACHABLE after an ICMP error (RFC 9293 3.8.3).
    """
    conn._layer.counters.add("tcp.timed_out")
    output.send_reset(conn, now)
    transitions.finish(conn, conn._soft_error or CloseReason.TIMEOUT)


def _on_keepalive(conn: TcpConnection, now: Micros) -> None:
    """Send a keepalive probe if the connection is idle, or end it if the probes have gone unanswered.

    Neither happens while data is unacknowledged or unsent: other timers detect a dead peer then.
    """
    keepalive = conn.keepalive
    last = conn._last_segment_at
    if last >= conn._watch_at - keepalive.interval:  # a reply to the latest probe
        conn._keep_probes = 0
    if now - last < keepalive.idle:
        transitions.watch(conn, KEEPALIVE, last + keepalive.idle)
        return
    if not conn.snd.flight and not conn.snd.has_unsent():
        if conn.user_timeout:
            # As on Linux, it replaces the count of probes (tcp(7)), but the peer gets at least one.
            is_dead = conn._keep_probes > 0 and now - last >= conn.user_timeout
        else:
            is_dead = conn._keep_probes >= keepalive.probes
        if is_dead:
            _give_up(conn, now)
            return
        conn._keep_probes += 1
        conn._layer._queue(output.bare(conn, conn.path, now, seq=conn.snd.una - 1))
    transitions.watch(conn, KEEPALIVE, now + keepalive.interval)
