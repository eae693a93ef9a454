"""Timeouts (RFC 9293 3.10.8): retransmission, user timeout, delayed ACK, keepalive (3.8.4), FIN-WAIT-2.

That of TIME-WAIT is in `table`.
"""

from __future__ import annotations

from juneau.netstack.tcp.control_block import KEEPALIVE
from juneau.netstack.tcp.output import TcpOutput
from juneau.netstack.tcp.sender import PERSIST, RTO
from juneau.netstack.tcp.states import CLOSED, SYN_SENT, SYNCHRONIZED
from juneau.netstack.types import CloseReason, Micros


class TcpTimeouts(TcpOutput):
    __slots__ = ()

    def handle_timeout(self, now: Micros) -> None:
        """Run the timers that are due at `now`; if none is, do nothing."""
        snd = self.snd
        if self.rcv.on_timer(now):
            self.env.ready(self)
        if self.user_timeout and now - snd.stalled_since >= self.user_timeout:
            self._give_up(now)
            return
        if snd.timer_at <= now:
            self._on_retransmission(now)
        if self._watch_at <= now and self.state is not CLOSED:
            if self._watch is KEEPALIVE:
                self._on_keepalive(now)
            else:
                self.env.counters.add("tcp.fin_wait_2_timeout")
                self.finish(CloseReason.TIMEOUT)
        self.rearm()

    def _on_retransmission(self, now: Micros) -> None:
        snd, settings = self.snd, self.env.settings
        if self.state < SYNCHRONIZED:
            limit = settings.syn_retries if self.state is SYN_SENT else settings.synack_retries
            if snd.retries >= limit:
                self._give_up(now)
                return
            snd.on_syn_timeout(now)
            self.syn_now = True
            self.env.ready(self)
            return
        limit = settings.orphan_retries if self.detached else settings.data_retries
        counted = snd.timer is RTO or snd.timer is PERSIST
        # A peer that advertises a zero window is alive, but must not keep an orphaned connection for ever.
        unanswered = max(snd.retries, snd.probes, snd.rtt.backoff) if self.detached else snd.retries
        if counted and unanswered >= limit:
            self._give_up(now)
            return
        if snd.timer is RTO:
            self.env.counters.add("tcp.retransmission_timeouts")
        snd.on_timer(now)
        self.env.ready(self)

    def _give_up(self, now: Micros) -> None:
        """End the connection after a timeout: R2 of RFC 9293 3.8.3, user timeout or keepalive."""
        self.env.counters.add("tcp.timed_out")
        self.send_reset(now)
        self.finish(self.soft_error or CloseReason.TIMEOUT)

    def _on_keepalive(self, now: Micros) -> None:
        """Send a keepalive probe if the connection is idle.

        Not while data is unacknowledged or unsent: other timers detect a dead peer then.
        """
        keepalive, last = self.keepalive, self.last_segment_at
        if last >= self._watch_at - keepalive.interval:  # a reply to the latest probe
            self._keep_probes = 0
        if now - last < keepalive.idle:
            self.watch(KEEPALIVE, last + keepalive.idle)
            return
        if not self.snd.flight and not self.snd.has_unsent():
            if self._keep_probes >= keepalive.probes:
                self._give_up(now)
                return
            self._keep_probes += 1
            self.env.queue(self.bare(self.path, now, seq=self.snd.una - 1))
        self.watch(KEEPALIVE, now + keepalive.interval)
