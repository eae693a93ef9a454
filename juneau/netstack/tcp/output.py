"""Segments to send, in this order: SACK blocks, probes, lost data, new data, FIN, a plain ACK.

`TcpContext` calls `transmit` for each connection in its ready queue. Every segment has the current ACK
number and window. With TSO, data is sent in GSO packets: buffers of up to 64 KiB that the kernel splits into
segments.
"""

from __future__ import annotations

from typing import Final

from juneau.netstack.tcp.input import TcpInput
from juneau.netstack.tcp.recovery.scoreboard import SentSegment
from juneau.netstack.tcp.sender import NO_TIMER, TLP
from juneau.netstack.tcp.states import SYN_RECEIVED, SYNCHRONIZED
from juneau.netstack.tcp.timers import NEVER
from juneau.netstack.types import Micros, TxPacket
from juneau.netstack.wire import tcp
from juneau.netstack.wire.tcp import ACK, CWR, ECE, FIN, PSH, SYN

_ECT0: Final = 2
_MAX_DUPLICATES: Final = 8


class TcpOutput(TcpInput):
    __slots__ = ()

    def transmit(self, now: Micros, out: list[TxPacket], quantum: int) -> bool:
        """Append up to about `quantum` packets to `out`; return whether more can be sent now."""
        snd, rcv = self.snd, self.rcv
        if self.state < SYNCHRONIZED:
            if self.syn_now:
                self._send_syn(now, out)
            elif rcv.ack_now and self.state is SYN_RECEIVED:
                out.append(self.bare(self.path, now))
            return False
        stop = len(out) + quantum
        if rcv.ack_now and rcv.has_loss_report():
            self._send_loss_report(now, out)
        if snd.probe is not NO_TIMER:
            self._send_probe(now, out)
        if snd.board.lost:
            self._send_lost(now, out, stop)
        more = snd.queue.end > snd.nxt and self._send_new(now, out, stop)
        if snd.fin and snd.nxt == snd.queue.end and snd.una + snd.wnd > snd.nxt:
            self._send_fin(snd.nxt, now, out)
            snd.on_sent(1, now)
        if rcv.ack_now:
            out.append(self.bare(self.path, now))
        if snd.nxt == snd.una and snd.timer_at == NEVER and not more and snd.has_unsent():
            snd.arm_persist(now)
        if snd.timer_at < self.heap_at or self.user_timeout:
            self.rearm()
        return more

    # --- data ---

    def _send_new(self, now: Micros, out: list[TxPacket], stop: int) -> bool:
        """Send new data until `out` has `stop` packets; return whether more can be sent now."""
        snd, env = self.snd, self.env
        tso, limit, end = env.link.tso, self.max_payload, snd.queue.end
        if env.settings.slow_start_after_idle:
            snd.restart_after_idle(now)
        while (space := stop - len(out)) > 0:
            if not tso:
                limit, space = min(limit, snd.mss * space), 1
            size, count = snd.next_data(limit, space, tso)
            if not size:
                return False
            seq = snd.nxt
            fin = FIN if snd.fin and seq + size == end and snd.una + snd.wnd > end else 0
            self._send_data(seq, size, count, fin, now, out)
            snd.on_sent(size + fin, now, count)
            if snd.nxt >= end:
                return False
        return True

    def _send_lost(self, now: Micros, out: list[TxPacket], stop: int) -> None:
        snd, tso = self.snd, self.env.link.tso
        while len(out) < stop and (work := snd.retransmission(self.max_payload, tso)) is not None:
            self._resend(*work, now, out)

    def _resend(self, rec: SentSegment, size: int, now: Micros, out: list[TxPacket]) -> None:
        self.env.counters.add("tcp.retransmitted_segments")
        fin = FIN if rec.seq + size > self.snd.queue.end else 0
        push = PSH if rec.push and rec.seq + size == rec.end else 0
        if size > fin:
            self._send_data(rec.seq, size - fin, 1, fin | push, now, out, again=True)
        else:
            self._send_fin(rec.seq, now, out)
        self.snd.on_retransmit(rec, size, now)

    def _send_fin(self, seq: int, now: Micros, out: list[TxPacket]) -> None:
        out.append(self.bare(self.path, now, ACK | FIN, seq))

    def _send_data(
        self,
        seq: int,
        size: int,
        count: int,
        flags: int,
        now: Micros,
        out: list[TxPacket],
        again: bool = False,
    ) -> None:
        """Send `count` pieces of `size` bytes each, as GSO packets or, without TSO, as segments.

        Only the last segment gets the FIN and PSH of `flags`. `again`: it is a retransmission.
        """
        snd, rcv, env = self.snd, self.rcv, self.env
        mss, queue, first, end = snd.mss, snd.queue, seq, seq + size * count
        if end == queue.end and snd.push and not again:
            flags |= PSH
        if size <= mss and count == 1 and not (self.ecn_ok or env.push_segments):  # nothing below applies
            self.segs_out += 1
            window, data = rcv.acknowledge(), queue.slice(seq, end)
            out.append(
                self.emitter.packet(self.path, seq, rcv.nxt, ACK | flags, window, now, data, size, env.tos)
            )
            return
        step, gso_size = size, 0
        if size > mss:
            if env.link.tso:
                gso_size = mss
            else:
                step = mss
        mark = usual = ACK | ECE if self.ece_now else ACK
        tos, every = env.tos, env.push_segments
        if self.ecn_ok and not again:  # ECT on new data only, CWR once after cwnd was reduced (RFC 3168 6.1)
            tos |= _ECT0
            if snd.take_cwr():
                mark |= CWR
        emitter, path, ack, window = self.emitter, self.path, rcv.nxt, rcv.acknowledge()
        while seq < end:
            stop = seq + step
            if stop >= end:
                stop, mark = end, mark | flags
            if every and not (stop - (seq if gso_size else first)) % (every * mss):
                mark |= PSH
            data = queue.slice(seq, stop)
            out.append(emitter.packet(path, seq, ack, mark, window, now, data, stop - seq, tos, gso_size))
            self.segs_out += 1
            mark = usual
            seq = stop

    # --- ACKs and probes ---

    def _send_loss_report(self, now: Micros, out: list[TxPacket]) -> None:
        """Send an ACK with SACK blocks or, without SACK, a duplicate ACK for each out-of-order segment."""
        rcv = self.rcv
        if rcv.sack_ok:
            blocks = rcv.sack_blocks(3 if self.ts.on else 4)
            options = tcp.build_sack(blocks) if blocks else b""
            out.append(self.bare(self.path, now, options=options))
            return
        for _ in range(min(rcv.take_duplicates(), _MAX_DUPLICATES)):
            out.append(self.bare(self.path, now))

    def _send_probe(self, now: Micros, out: list[TxPacket]) -> None:
        snd = self.snd
        if snd.take_probe() is TLP:
            self._send_tail_probe(now, out)
            return
        space = min(snd.una + snd.wnd - snd.nxt, snd.queue.end - snd.nxt, snd.mss)
        if snd.flight:
            return
        if space > 0:  # override timeout of sender SWS avoidance
            self._send_data(snd.nxt, space, 1, 0, now, out)
            snd.on_sent(space, now)
        elif snd.has_unsent():  # a window probe, outside the peer's window: the peer must acknowledge it
            out.append(self.bare(self.path, now, ACK, snd.una - 1))
            snd.arm_persist(now)

    def _send_tail_probe(self, now: Micros, out: list[TxPacket]) -> None:
        """Send new data or else the last segment again (RFC 8985 7.3)."""
        snd = self.snd
        self.env.counters.add("tcp.tail_loss_probes")
        size = min(snd.queue.end - snd.nxt, snd.mss, snd.una + snd.wnd - snd.nxt)
        if size > 0:
            self._send_data(snd.nxt, size, 1, 0, now, out)
            snd.on_probe_sent(retransmission=False)
            snd.on_sent(size, now)
        elif (work := snd.probe_record()) is not None:
            snd.on_probe_sent(retransmission=True)
            self._resend(*work, now, out)
        else:
            snd.force_retransmission()
        snd.arm(now)

    # --- SYN ---

    def _send_syn(self, now: Micros, out: list[TxPacket]) -> None:
        """Send a SYN, or a SYN-ACK in a simultaneous open."""
        self.syn_now = False
        snd, hs, settings = self.snd, self.hs, self.env.settings
        assert hs is not None
        if self.state is SYN_RECEIVED:
            ack, flags = self.rcv.nxt, SYN | ACK
        else:
            ack, flags = 0, SYN
            if settings.ecn == "active" and not snd.retries:
                flags |= ECE | CWR
        options = tcp.build_syn_options(hs.offer(self.ts.value(now)), settings.syn_option_style)
        self.segs_out += 1
        out.append(self.emitter.packet(self.path, snd.iss, ack, flags, hs.syn_window, now, options=options))
        snd.on_syn_sent(now)
        self.rearm()
