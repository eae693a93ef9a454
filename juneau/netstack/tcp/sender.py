"""The sending half of a connection: how much may be sent, processing of ACKs, loss recovery, its timer.

Only its own methods change its fields. Sequence numbers are extended: they never wrap (see
`juneau.netstack.seq`). Loss recovery follows RFC 8985 (RACK-TLP) and RFC 6675 if the peer supports SACK,
otherwise RFC 6582. A GSO packet is a buffer of up to 64 KiB that the kernel splits into segments. A piece is
data that is sent at once: a segment, a short burst of segments, or a GSO packet. The scoreboard keeps a
record (`SentSegment`) of each piece until it is acknowledged.
"""

from __future__ import annotations

from enum import Enum
from typing import Final

from juneau.netstack.tcp.congestion import ALGORITHMS, CongestionControl, Reno
from juneau.netstack.tcp.congestion.base import INFINITE
from juneau.netstack.tcp.congestion.hystart import HyStart
from juneau.netstack.tcp.recovery.prr import Prr
from juneau.netstack.tcp.recovery.rack import DUP_THRESH, Rack
from juneau.netstack.tcp.recovery.sack_blocks import read_blocks
from juneau.netstack.tcp.recovery.scoreboard import SACKED, Scoreboard, SentSegment
from juneau.netstack.tcp.recovery.undo import CwndUndo
from juneau.netstack.tcp.rtt import RttEstimator
from juneau.netstack.tcp.segment import Segment
from juneau.netstack.tcp.sendqueue import SendQueue
from juneau.netstack.tcp.settings import TcpSettings
from juneau.netstack.tcp.timers import NEVER
from juneau.netstack.tcp.timestamps import Timestamps
from juneau.netstack.types import MILLISECOND, SECOND, Micros

_FEW_RECORDS: Final = 32
_RTO_AFTER_SYN_LOSS: Final[Micros] = 3 * SECOND
_SYN_AFTER_STALE_PEER: Final[Micros] = 10 * MILLISECOND
"""The time for our RST to take effect before the SYN is repeated. Linux waits two ticks: 2 to 20 ms."""
_NO_BLOCKS: Final[list[tuple[int, int]]] = []
_IDLE_PRR: Final = Prr(0)
"""The PRR state that all senders share until their first recovery. It is never modified."""
_UNOPENED: Final = Reno(536, 536)
"""The congestion control that all senders share before ESTABLISHED. It is never modified."""


class CongestionState(Enum):
    OPEN = "open"
    RECOVERY = "fast recovery"
    LOSS = "after a timeout"


class SendTimer(Enum):
    """The kind of timer that `Sender.timer_at` stands for. At most one of them is needed at a time."""

    NONE = "off"
    RTO = "rto"
    TLP = "tail loss probe"
    REORDER = "rack reordering"
    PERSIST = "persist"


NO_TIMER: Final = SendTimer.NONE
RTO: Final = SendTimer.RTO
TLP: Final = SendTimer.TLP
REORDER: Final = SendTimer.REORDER
PERSIST: Final = SendTimer.PERSIST
OPEN: Final = CongestionState.OPEN
RECOVERY: Final = CongestionState.RECOVERY
LOSS: Final = CongestionState.LOSS


class Sender:
    __slots__ = (
        "_cwnd_full", "_delivered_at", "_delivered_end", "_dupacks", "_ecn_recover", "_has_timed_out",
        "_hystart", "_initial_cwnd", "_may_exceed_cwnd", "_may_probe", "_peak_end", "_peak_flight", "_prr",
        "_rack", "_recover", "_reno_sacked", "_rto_base", "_settings", "_tlp_end", "_tlp_was_retransmission",
        "_undo", "_undone_at", "_wl1", "_wl2", "board", "cc", "cwr_pending", "fin", "iss", "max_wnd", "mode",
        "mss", "nodelay", "nxt", "probe", "probes", "push", "queue", "retries", "rtt", "sack_ok",
        "stalled_since", "timer", "timer_at", "una", "wnd", "wscale",
    )  # fmt: skip

    def __init__(self, iss: int, settings: TcpSettings) -> None:
        self._settings = settings

        # The send sequence variables of RFC 9293 3.3.1
        self.iss = iss
        self.una = iss
        self.nxt = iss
        self.wnd = 0
        """SND.WND: the peer's receive window in bytes."""
        self._wl1 = self._wl2 = 0
        self.max_wnd = 0

        # What the handshake negotiates
        self.wscale = 0
        self.mss = settings.default_mss
        """Payload bytes of a full segment: MSS of the peer and the path, less the timestamp option."""
        self.sack_ok = False
        self._may_probe = False
        """Whether tail loss probes are enabled: SACK was negotiated, and `TcpSettings.tlp` is on.

        `arm` decides each time whether to schedule one.
        """

        # What the application has written
        self.nodelay = settings.nodelay
        self.queue = SendQueue(iss + 1)
        self.push = True
        """Whether the application's last send asked for PSH (RFC 9293 3.9.1.2)."""
        self.fin = False
        """Whether a FIN follows the queued data. Its sequence number is `queue.end`."""

        # Loss detection and congestion control
        self.board = Scoreboard()
        self._rack: Rack | None = None
        self._delivered_at: Micros = -1
        self._delivered_end = 0
        """The sequence number after the last whole record that was acknowledged outside loss recovery, on the
        fast path of ACKs. `_delivered_at` is the time at which that record was sent.

        Most connections lose nothing, and keep only these two values instead of RACK's full state, which
        starts from them.
        """
        self._prr = _IDLE_PRR
        self.rtt = RttEstimator(settings.rto_initial, settings.rto_min, settings.rto_max, settings.rto_margin)
        self.cc: CongestionControl = _UNOPENED
        self._hystart = HyStart() if settings.hystart else None
        self._initial_cwnd = 0
        self.mode = OPEN
        self._recover = iss  # a loss recovery ends when this sequence number is acknowledged

        # Timers
        self.retries = 0
        """The number of retransmission timeouts and unanswered window probes since new data was acknowledged.
        """
        self.probes = 0
        """The number of persist timeouts, each of which asks for a window probe, since the peer's window
        closed.
        """
        self.probe = NO_TIMER
        """The probe whose timer has expired and that is still to be sent: TLP or PERSIST, and otherwise NONE.
        """
        self.stalled_since: Micros = NEVER
        """The time since which data has waited for an ACK or an open window without progress, or NEVER."""
        self.timer = NO_TIMER
        self.timer_at: Micros = NEVER

        self.cwr_pending = False
        """Whether cwnd was reduced, so that the next new segment gets the CWR flag if ECN is in use (RFC
        3168).
        """
        self._may_exceed_cwnd = False
        """Whether one segment may be retransmitted even if cwnd does not allow it.

        That holds for the first one after a timeout, after entering recovery or after the MSS was lowered,
        and for one that serves as a tail loss probe.
        """
        self._rto_base: Micros = 0
        """The time from which the RTO counts; before ESTABLISHED, when the first SYN was sent."""
        self._dupacks = 0
        self._reno_sacked = 0
        """Without SACK, the bytes that have left the network, as estimated from duplicate ACKs."""
        self._cwnd_full = False
        """Whether cwnd has held back data since it last grew."""
        self._peak_flight = 0
        """The most bytes in flight in the last round trip. Slow start may grow cwnd while cwnd is below twice
        this.
        """
        self._peak_end = iss
        """SND.NXT at the time when the recent maximum of bytes in flight (`_peak_flight`) was recorded.

        Once all data before it is acknowledged, that maximum is a round trip old, and the next send replaces
        it.
        """

        # Tail loss probes, and reductions of cwnd
        self._tlp_end = 0
        """SND.NXT when the unanswered tail loss probe was sent, or 0 without one."""
        self._tlp_was_retransmission = False
        self._has_timed_out = False  # the current recovery has had an RTO
        self._undo: CwndUndo | None = None  # what to restore if the recovery proves spurious
        self._undone_at = iss
        """SND.UNA at the last undo of a loss recovery that an echoed timestamp showed to be spurious."""
        self._ecn_recover = iss  # ECE is ignored until this sequence number is acknowledged

    # --- calls of the application ---

    def write(self, data: bytes | bytearray | memoryview, push: bool) -> int:
        """Queue `data`; return its size in bytes."""
        before = self.queue.end
        self.queue.append(data)
        self.push = push
        return self.queue.end - before

    def close(self) -> None:
        """Let a FIN follow the queued data."""
        self.fin = True

    def truncate(self, keep: int, *, keeps_fin: bool) -> int:
        """Drop unsent data from the end until the queue has `keep` bytes; sent data always stays.

        Return how many bytes were dropped. If any were, a pending FIN is dropped too, unless `keeps_fin` is
        set.
        """
        new_end = max(self.una + keep, self.nxt)
        dropped = self.queue.end - new_end
        if dropped <= 0:
            return 0

        self.queue.truncate(new_end)
        self.fin = self.fin and keeps_fin
        return dropped

    def set_nodelay(self, on: bool) -> None:
        self.nodelay = on

    @property
    def unacked(self) -> int:
        """Bytes that the application queued and the peer has not acknowledged."""
        una = self.una if self.una > self.iss else self.iss + 1
        return max(self.queue.end - una, 0)

    @property
    def bytes_acked(self) -> int:
        return max(self.una - self.iss - 1, 0)

    # --- the handshake ---

    def on_syn_sent(self, now: Micros) -> None:
        """Record that a SYN was sent: start the retransmission timer, unless it is already running."""
        if self.timer_at == NEVER:
            self.nxt = self.iss + 1
            self._rto_base = now
            self.stalled_since = min(self.stalled_since, now)
            self.timer = RTO
            self.timer_at = now + self.rtt.current_rto()

    def on_syn_timeout(self, now: Micros) -> None:
        self.retries += 1
        self.rtt.on_timeout()
        self.timer_at = now + self.rtt.current_rto()

    def on_stale_peer(self, now: Micros) -> None:
        """Repeat our SYN soon, because the peer has answered it from an earlier connection, which our RST
        ends.
        """
        # As on Linux, only the first retransmission comes early, so that such segments cannot use up all.
        is_first_syn_out = self.timer is RTO and not self.retries
        if is_first_syn_out and self._settings.syn_retries and self._settings.early_syn_after_reset:
            self.timer_at = min(self.timer_at, now + _SYN_AFTER_STALE_PEER)

    def on_simultaneous_open(self) -> None:
        """Stop the timer for a simultaneous open. The SYN-ACK that follows starts it again."""
        self.timer = NO_TIMER
        self.timer_at = NEVER

    def syn_rtt(self, now: Micros) -> Micros:
        """Return how long ago our SYN was sent.

        Return -1 if it was not sent yet, or was retransmitted (Karn's algorithm).
        """
        return -1 if self.retries or self.nxt == self.iss else now - self._rto_base

    def establish(
        self,
        mss: int,
        wscale: int,
        window: int,
        wl1: int,
        now: Micros,
        *,
        rtt: Micros,
        sack_ok: bool,
        syn_lost: bool,
    ) -> None:
        """Set the values that the handshake determined, and start congestion control.

        `window` is the peer's window in bytes, and `wl1` the sequence number of the segment that advertised
        it. `rtt` is -1 if unknown. With `syn_lost`, cwnd starts at one segment and the RTO at 3 s or more.
        """
        # Our SYN is acknowledged, so its timer stops.
        self.una = self.iss + 1
        self.nxt = max(self.nxt, self.una)
        self.timer = NO_TIMER
        self.timer_at = NEVER
        self.stalled_since = NEVER
        self.retries = 0
        if rtt >= 0:
            self.rtt.sample(rtt, now)
        else:
            self.rtt.on_progress()  # no sample, but the RTO's backoff ends

        self.wnd = self.max_wnd = window
        self._wl1 = wl1
        self._wl2 = self.una
        self.wscale = wscale
        self.mss = mss
        self.sack_ok = sack_ok
        self._may_probe = sack_ok and self._settings.tlp

        self._initial_cwnd = self._settings.initial_cwnd * mss
        cwnd = mss if syn_lost else self._initial_cwnd  # RFC 5681 3.1
        algorithm = ALGORITHMS[self._settings.congestion_control]
        self.cc = algorithm(mss, cwnd)
        if syn_lost:
            self.rtt.after_syn_loss(_RTO_AFTER_SYN_LOSS)  # RFC 6298 5.7

    @property
    def rack(self) -> Rack:
        if self._rack is None:
            at = self._delivered_at
            self._rack = Rack(at, self._delivered_end, self.rtt.latest if at >= 0 else 0)
        return self._rack

    # --- sending ---

    @property
    def flight(self) -> int:
        return self.nxt - self.una

    def pipe(self) -> int:
        """Return the estimate of the bytes in the network (RFC 6675)."""
        board = self.board
        return self.nxt - self.una - board.sacked - board.lost - self._reno_sacked

    def has_unsent(self) -> bool:
        """Return whether there is data or a FIN that was never sent."""
        return self.queue.end > self.nxt or (self.fin and self.nxt == self.queue.end)

    def retransmission(self, limit: int, tso: bool) -> tuple[SentSegment, int] | None:
        """Return the next lost segment and how many of its bytes may be retransmitted now, at most `limit`.

        Return None if nothing is lost, or cwnd allows no retransmission. `tso` says whether the link takes
        GSO packets.
        """
        board = self.board
        if not board.lost:
            return None
        lost = board.next_lost()
        if lost is None:
            return None

        mss = self.mss
        size = lost.end - lost.seq
        cwnd_space = self.cc.cwnd - self.pipe()
        if self._may_exceed_cwnd:  # as for the first retransmission of a recovery
            cwnd_space = max(cwnd_space, mss)
        if cwnd_space < mss and cwnd_space < size:
            return None

        if tso:
            limit = min(limit, self._half_window())  # only a timer could detect the loss of a lone packet
        whole_segments = max(cwnd_space - cwnd_space % mss, mss)
        return lost, min(size, whole_segments, limit)

    def _half_window(self) -> int:
        """Return the size of the largest GSO packet to send: half of cwnd, in whole segments, but at least
        one.

        If only one packet were in flight, nothing but a timer could detect its loss.
        """
        half = self.cc.cwnd >> 1
        return max(half - half % self.mss, self.mss)

    def next_data(self, limit: int, count: int, tso: bool) -> tuple[int, int]:
        """Return `(size, count)`: the windows allow sending `count` pieces of new data, of `size` bytes each.

        A piece is what leaves at once: a segment, a short burst of segments, or a GSO packet.

        `limit` is the size of the largest piece, a multiple of the MSS, and `count` the most pieces. A size
        of 0 means that nothing may be sent. This runs for each packet, so it is not split into calls.
        """
        queued = self.queue.end - self.nxt
        if queued <= 0:
            return 0, 0

        mss = self.mss
        cwnd = self.cc.cwnd
        flight = self.nxt - self.una
        if tso and queued > mss and cwnd < 2 * limit:
            limit = self._half_window()  # only a timer could detect the loss of a lone packet

        # Both the peer's window and cwnd limit us.
        board = self.board
        wnd_space = self.wnd - flight
        cwnd_space = cwnd - flight + board.sacked + board.lost + self._reno_sacked  # cwnd - pipe()
        space = wnd_space if wnd_space < cwnd_space else cwnd_space

        # All queued data fits.
        if space >= queued:
            if queued > limit:
                # The last piece is left for another call, because it may need FIN or PSH.
                return limit, min((queued - 1) // limit, count)
            tail = queued % mss
            if tail and flight and not self.nodelay and not self.fin:
                return queued - tail, 1  # Nagle: a partial segment waits for an ACK (RFC 9293 3.7.4)
            return queued, 1

        # Only a part fits: send whole pieces, or else whole segments.
        if cwnd_space <= wnd_space:
            self._cwnd_full = True  # cwnd is the bottleneck, so the next ACK may grow it
        if space >= limit:
            return limit, min(space // limit, count)
        size = space - space % mss
        if size > 0:
            if tso and flight and self._should_defer(size, flight, limit, queued):
                return 0, 0  # ACKs will soon allow a larger GSO packet
            return size, 1

        # Less than a segment fits. That is sent only to a peer whose window has never been much larger
        # (silly window avoidance, condition 3 of RFC 9293 3.8.6.2.1).
        if space > 0 and space == wnd_space and not flight and space * 2 >= self.max_wnd:
            return space, 1
        return 0, 0

    def restart_after_idle(self, now: Micros) -> None:
        """Reduce cwnd to at most its initial size after an idle time of over one RTO (RFC 5681 4.1)."""
        if self.nxt == self.una and now - self._rto_base > self.rtt.current_rto():
            self.cc.on_idle(self._initial_cwnd)

    def _should_defer(self, size: int, flight: int, limit: int, queued: int) -> bool:
        """Return whether to wait for more window, instead of sending a small GSO packet of `size` bytes now.

        That pays if enough data is in flight (`flight`) that ACKs will soon open the window. `limit` is the
        size of the largest packet, and `queued` is the number of unsent bytes.
        """
        return (
            self._settings.tso_defer
            and self.mode is OPEN
            and size * 2 < min(limit, queued)
            and flight >= max(4 * size, 4 * self.mss)
        )

    def on_sent(self, size: int, now: Micros, count: int = 1) -> None:
        """Advance SND.NXT and set the timer, after new data was sent in `count` pieces of `size` bytes.

        A FIN counts as a byte.
        """
        start = self.nxt
        una = self.una
        end = start + count * size
        self.nxt = end

        # The scoreboard tracks each piece until it is acknowledged. Only the last can have had PSH.
        if count > 1:
            for seq in range(start, end - size, size):
                self.board.on_sent(seq, seq + size, now)
        has_push = self.push and end >= self.queue.end
        self.board.on_sent(end - size, end, now, has_push)

        # Track the most bytes in flight during the last round trip, which limits cwnd in slow start.
        flight = end - una
        if flight >= self._peak_flight or una >= self._peak_end:
            self._peak_flight = flight
            self._peak_end = end

        if start == una:  # nothing was in flight, so the timeouts count from now
            self._rto_base = now
            self.stalled_since = now
            self.probes = 0
        if self.mode is RECOVERY:
            self._prr.on_sent(count * size)
        self.arm(now)

    def on_retransmit(self, rec: SentSegment, size: int, now: Micros) -> None:
        """Record that the first `size` bytes of the segment `rec` were sent again, and set the timer."""
        self.board.on_retransmit(rec, size, now)
        self._may_exceed_cwnd = False  # that exception is for one segment only
        if self.mode is RECOVERY:
            self._prr.on_sent(size)
        if self.timer_at == NEVER or (self.mode is RECOVERY and rec.seq == self.una):
            self._rto_base = now  # restart the RTO, or it would expire before the ACK can arrive
        self.arm(now)

    # --- ACKs ---

    def receive(self, seg: Segment, ts: Timestamps, now: Micros) -> int:
        """Process ACK number, window and SACK blocks of an acceptable segment.

        Return how far SND.UNA has moved.
        """
        una = self.una
        ack = seg.ack
        acked = ack - una

        blocks = _NO_BLOCKS
        dsack_bytes = 0
        if seg.sack and self.sack_ok:
            blocks, dsack_bytes = read_blocks(seg.sack, una, ack, self.nxt)

        if acked < 0:  # an old ACK that arrives late; its SACK blocks may still be new
            blocks = [(max(left, una), right) for left, right in blocks if right > una]
            if blocks:
                self.on_ack(una, blocks, dsack=0, duplicate=False, echo=-1, now=now)
            return 0

        # A duplicate ACK says nothing new while data is in flight (RFC 5681 section 2).
        has_same_window = seg.window << self.wscale == self.wnd
        is_duplicate = not acked and not seg.length and has_same_window and self.nxt > una

        # `on_header` updates the window, and handles an ordinary ACK. Any other needs the loss recovery of
        # `on_ack`.
        is_plain = not (blocks or dsack_bytes or is_duplicate)
        if not self.on_header(seg.seq, ack, seg.window, now, is_plain):
            echo_age = ts.age(seg.ts_ecr, now) if seg.ts_val >= 0 else -1
            self.on_ack(ack, blocks, dsack_bytes, is_duplicate, echo_age, now)
        return acked

    def on_header(self, seq: int, ack: int, window_field: int, now: Micros, plain: bool = True) -> bool:
        """Process a segment's window, and its ACK number if that needs no loss recovery.

        Return False if the caller must still pass the ACK to `on_ack`, which does loss recovery. `plain` says
        that the segment has no SACK blocks and is no duplicate ACK.

        This is the fast path of nearly every ACK, so it is not split into calls.
        """
        # A segment older than the last window update must not undo it (SND.WL1 and SND.WL2 of RFC 9293).
        if seq > self._wl1 or (ack >= self._wl2 and seq == self._wl1):
            self._wl1 = seq
            self._wl2 = ack
            window = window_field << self.wscale
            if window != self.wnd:
                if window > self.wnd and self.timer is PERSIST:  # it has opened: stop probing it
                    self.timer = NO_TIMER
                    self.timer_at = NEVER
                    self.probes = 0
                    self.stalled_since = NEVER
                self.wnd = window
                if window >= self.max_wnd:  # also if equal: sharing one int object saves memory
                    self.max_wnd = window
        if self.retries and (self.timer is PERSIST or not self.wnd):
            self.retries = 0  # a peer that acknowledges window probes is alive (RFC 9293 3.8.6.1)

        if not plain:
            return False
        acked = ack - self.una
        if not acked:
            return True

        # Any sign of loss or reordering needs `on_ack`.
        board = self.board
        if (
            board.sacked
            or board.lost
            or self._tlp_end  # a tail loss probe is unanswered
            or self._reno_sacked  # a peer without SACK has sent duplicate ACKs
            or self.mode is not OPEN
            or self.timer is REORDER
        ):
            return False

        # Free the acknowledged data, and take an RTT sample from it.
        self.una = ack
        last_acked = board.ack_plain(ack)
        if last_acked is not None:
            self._delivered_at = last_acked.at
            self._delivered_end = last_acked.end
            if self._rack is not None:
                self._rack.on_plain(last_acked, now)
            self.rtt.sample(now - last_acked.at, now)
        elif self.rtt.backoff:
            self.rtt.on_progress()
        self.queue.release(ack)

        # cwnd grows only while it limits us, or in slow start up to twice what was in flight.
        cc = self.cc
        if self._cwnd_full or (cc.cwnd < cc.ssthresh and cc.cwnd < 2 * self._peak_flight):
            self._cwnd_full = False
            counted_bytes = acked if self._hystart is None else self._limit_growth(acked)
            cc.on_ack(counted_bytes, now, self.rtt.srtt)

        # After this progress, the timer starts again, or stops if nothing is in flight (RFC 6298 5.2, 5.3).
        self._dupacks = self.retries = self.probes = 0
        self._rto_base = now
        if self.nxt > ack:
            self.stalled_since = now
            self.arm(now)
        else:
            self.nxt = ack  # the same value, but sharing the int object of `una` saves memory
            self.stalled_since = self.timer_at = NEVER
            self.timer = NO_TIMER
        return True

    def on_ack(
        self, ack: int, sack: list[tuple[int, int]], dsack: int, duplicate: bool, echo: Micros, now: Micros
    ) -> None:
        """Process an acceptable ACK (una <= ack <= nxt) with loss detection, recovery and congestion control.

        `sack` has its SACK blocks between ack and nxt, extended, and `dsack` is the number of bytes that it
        reports by DSACK. `duplicate` says that it is a duplicate ACK as RFC 5681 defines it. `echo` is the
        age of the echoed timestamp, or -1 if there is none.
        """
        board = self.board
        acked = ack - self.una
        sacked_before = board.sacked
        lost_before = board.lost_ever

        # Find what the peer has newly got: by the ACK number, and then by SACK.
        delivered_records: list[SentSegment] = []
        if acked > 0:
            delivered_records = board.ack(ack)
            self.una = ack
            self.queue.release(min(ack, self.queue.end))
            self.retries = self.probes = 0
            self.rtt.on_progress()
            self._rto_base = now
            if self.mode is not OPEN:
                self._tlp_end = 0  # recovery continues, and may send another tail loss probe
            self.stalled_since = now if self.nxt > ack else NEVER
            if self._reno_sacked:
                # Without SACK, duplicate ACKs have counted bytes as delivered. This ACK covers such bytes,
                # and the one segment that was missing, so take them out of that count.
                self._reno_sacked = max(self._reno_sacked - acked + self.mss, 0)
        in_order_count = len(delivered_records)
        for start, end in sack:
            delivered_records += board.sack(start, end)
        self._update_rtt_and_rack(delivered_records, in_order_count, echo, now)
        delivered_bytes = acked + board.sacked - sacked_before

        # The ACK may end a recovery, or show that it was needless.
        if dsack:
            self.rack.on_dsack(self.nxt, self.una)
            if self._undo is not None:
                self._undo.on_dsack(dsack)
        if acked > 0:
            self._undo_by_echo(echo, now)
        self._count_duplicates(duplicate, acked)
        self._on_tlp_ack(ack, dsack > 0, duplicate and not sack, now)
        self._leave_recovery(acked, now)
        self._undo_by_dsack()

        # It may also show a new loss.
        self._find_losses(acked, now)
        if self.mode is OPEN and board.lost:
            self._enter_recovery(now)

        has_new_loss = board.lost_ever > lost_before
        self._update_cwnd(acked, delivered_bytes, has_new_loss, now)
        self.arm(now)

    def _update_rtt_and_rack(
        self, delivered: list[SentSegment], in_order_count: int, echo_age: Micros, now: Micros
    ) -> None:
        """Take an RTT sample (RFC 6298 section 3) and update RACK by the newly `delivered` segments.

        The first `in_order_count` of them were acknowledged, the others SACKed. `echo_age` is the age of the
        echoed timestamp, or -1.
        """
        rtt_sample = -1  # none yet
        last_resent_at = -1  # stays -1 if none of the segments was retransmitted
        for index, sent in enumerate(delivered):
            age = now - sent.at
            if not sent.retrans:
                rtt_sample = age
            else:
                if sent.at > last_resent_at:
                    last_resent_at = sent.at
                # RACK skips a retransmission if the echoed timestamp is older, by more than its resolution of
                # 1 ms: an earlier copy was delivered (RFC 8985 6.2 step 2). The echo says nothing about
                # SACKed segments.
                if index < in_order_count and echo_age > age + MILLISECOND:
                    continue
            self.rack.on_delivered(sent, self.rtt, now)

        if last_resent_at >= 0:
            # The ACK of the other segments has waited for the retransmission, so their age is no RTT. Use the
            # retransmission's age, but only if the echo shows that this ACK is for it (Karn's algorithm).
            age = now - last_resent_at
            is_for_retransmission = 0 <= echo_age <= age + MILLISECOND
            rtt_sample = age if is_for_retransmission else -1

        if rtt_sample >= 0:
            self.rtt.sample(rtt_sample, now)

    def _count_duplicates(self, duplicate: bool, acked: int) -> None:
        if acked > 0:
            self._dupacks = 0
        elif duplicate:
            self._dupacks += 1
            if not self.sack_ok:  # each duplicate ACK means that one segment has left the network
                self._reno_sacked = min(self._reno_sacked + self.mss, max(self.flight - self.mss, 0))

    def _find_losses(self, acked: int, now: Micros) -> None:
        """Mark segments as lost after an ACK: by RACK if the peer has SACK, otherwise by NewReno."""
        if self.sack_ok:
            self._run_rack(now)
        elif self.mode is OPEN and self._dupacks == DUP_THRESH and self.una > self._recover:
            self.board.mark_first_lost(self.mss)
        elif self.mode is RECOVERY and acked > 0:
            self.board.mark_first_lost(self.mss)  # a partial ACK (RFC 6582 3.2 step 3)

    def _run_rack(self, now: Micros) -> None:
        """Let RACK mark overdue segments as lost, and set a timer for those that may only be reordered."""
        recovering = self.mode is not OPEN
        reordering_window = self.rack.reo_wnd(self.rtt, recovering, self.board.sacked // self.mss)
        wait = self.rack.detect(self.board, reordering_window, now)
        if wait:
            self.timer = REORDER
            self.timer_at = now + wait
        elif self.timer is REORDER:
            self.timer = NO_TIMER

    def _enter_recovery(self, now: Micros) -> None:
        """Begin fast recovery, which lasts until all data that was sent so far is acknowledged."""
        self.mode = RECOVERY
        self._recover = self.nxt
        self._may_exceed_cwnd = True  # the first retransmission leaves at once
        self._prr = Prr(self.flight)
        self._save_window(now)  # to restore cwnd if the loss proves spurious
        self.cc.on_congestion(self.flight, now)
        self.cwr_pending = True
        self._tlp_end = 0  # forget any tail loss probe

    def _leave_recovery(self, acked: int, now: Micros) -> None:
        """End a loss recovery once all that was in flight at its start is acknowledged."""
        if self.mode is OPEN or self.una < self._recover:
            return

        if self.mode is RECOVERY:  # fast recovery, as opposed to recovery after a timeout
            self.cc.reduce()
            self.rack.on_recovered()
        if self._undo is not None:
            self._undo.on_recovered(self.nxt)

        self.mode = OPEN
        self._has_timed_out = False
        self._reno_sacked = 0

    def _update_cwnd(self, acked: int, delivered: int, new_loss: bool, now: Micros) -> None:
        """Adjust cwnd after an ACK: by PRR during fast recovery (RFC 6937), and otherwise by growth."""
        cc = self.cc
        if self.mode is RECOVERY:
            advanced = acked > 0 and not new_loss
            cc.set_cwnd(self._prr.window(self.pipe(), cc.ssthresh, delivered, self.mss, advanced))
        elif acked > 0:
            # A window that the application does not use must not grow.
            is_used = self._cwnd_full or (cc.cwnd < cc.ssthresh and cc.cwnd < 2 * self._peak_flight)
            if is_used or self.mode is LOSS:
                self._cwnd_full = False
                cc.on_ack(self._limit_growth(acked), now, self.rtt.srtt)

    def _limit_growth(self, acked: int) -> int:
        """Return how many of the `acked` bytes count for the growth of cwnd.

        That is all of them, unless HyStart++ slows down the first slow start. HyStart++ may also end that
        slow start here.
        """
        hystart = self._hystart
        if hystart is not None and self.cc.ssthresh == INFINITE:  # only in the first slow start
            acked = hystart.on_ack(acked, self.una, self.nxt, self.mss, self.rtt.latest)
            if hystart.is_over:
                self.cc.end_slow_start()
        return acked

    def on_ecn_echo(self, now: Micros) -> None:
        """Reduce cwnd after an ECE flag, at most once per round trip and not in loss recovery (RFC 3168
        6.1.2).
        """
        if self.mode is OPEN and self.una >= self._ecn_recover:
            self._ecn_recover = self.nxt
            self.cc.on_congestion(self.flight, now)
            self.cc.reduce()
            self.cwr_pending = True

    def take_cwr(self) -> bool:
        """Return whether the next new segment should have CWR, and clear that request."""
        pending = self.cwr_pending
        self.cwr_pending = False
        return pending

    # --- tail loss probe (RFC 8985 section 7) ---

    def probe_record(self) -> tuple[SentSegment, int] | None:
        """Return the segment to repeat as a tail loss probe, and its size: the one in flight that was sent
        last.

        Return None if nothing is in flight.
        """
        # The records in flight form a ring in the order of sending, with `ring` as its sentinel.
        board = self.board
        last = board.ring.older
        if last is board.ring:
            return None

        is_bare_fin = last.seq == self.queue.end
        if is_bare_fin and last.older is not board.ring:
            last = last.older  # few receivers SACK a FIN without data
        if last.end - last.seq > self.mss:
            last = board.split(last, last.end - self.mss)  # a probe is one segment
        return last, last.end - last.seq

    def on_probe_sent(self, retransmission: bool) -> None:
        self._tlp_end = self.nxt
        self._tlp_was_retransmission = retransmission

    def force_retransmission(self) -> None:
        """Let the next retransmission ignore cwnd. That retransmission serves as the tail loss probe if all
        data is already marked lost.
        """
        self.on_probe_sent(retransmission=False)
        self._may_exceed_cwnd = self.board.lost > 0

    def take_probe(self) -> SendTimer:
        """Return the kind of probe that is due now (TLP, PERSIST or NONE), and clear that request."""
        probe = self.probe
        self.probe = NO_TIMER
        return probe

    def _on_tlp_ack(self, ack: int, dsack: bool, duplicate: bool, now: Micros) -> None:
        """Process an ACK that may answer a tail loss probe: reduce cwnd if the probe has repaired a loss (RFC
        8985 7.4).

        `dsack` says that the ACK has a DSACK block, and `duplicate` that it is a duplicate ACK without SACK
        blocks.

        `_tlp_end` is SND.NXT at the time of the probe. Setting it to 0 marks the probe as answered.
        """
        if not self._tlp_end or ack < self._tlp_end:
            return  # there is no probe, or this ACK is from before it

        if not self._tlp_was_retransmission or dsack:
            self._tlp_end = 0  # the probe had new data, or was needless
        elif ack > self._tlp_end:
            # Later data is acknowledged, and the probe was not reported as a duplicate: the original was
            # lost.
            self._tlp_end = 0
            if self.mode is OPEN:
                self.cc.on_congestion(max(self.flight, self.cc.cwnd), now)
                self.cc.reduce()
        elif duplicate:
            self._tlp_end = 0  # both copies were delivered, and the peer sends no DSACK

    # --- timers ---

    def arm(self, now: Micros) -> None:
        """Choose and set the timer after data was sent or acknowledged; stop it if nothing is in flight.

        A tail loss probe precedes the RTO once per flight. As in RFC 9002 6.2, this includes recovery,
        because the last segment in flight may be a lost retransmission.
        """
        flight = self.nxt - self.una
        if not flight:
            self.timer = NO_TIMER
            self.timer_at = NEVER
            return
        if self.timer is REORDER:
            return  # RACK is about to decide whether data is lost

        rtt = self.rtt
        settings = self._settings
        if (
            not self._may_probe
            or rtt.backoff  # the RTO has already expired
            or self._tlp_end  # this flight has had its probe
            or not rtt.srtt  # there is no RTT sample yet
            or (self.board.sacked and self.mode is OPEN)  # RACK can detect this loss
        ):
            self.timer = RTO
            self.timer_at = self._rto_base + rtt.current_rto()
            return

        probe_timeout = 2 * rtt.srtt  # RFC 8985 7.2
        if flight <= self.mss:
            probe_timeout += settings.tlp_max_ack_delay  # the peer may delay the ACK of a single segment
        if probe_timeout < settings.tlp_min:
            probe_timeout = settings.tlp_min

        probe_at = now + probe_timeout
        rto_at = self._rto_base + rtt.rto
        self.timer = TLP
        self.timer_at = probe_at if probe_at < rto_at else rto_at

    def arm_persist(self, now: Micros) -> None:
        """Set the persist timer: data waits for the window to open, and the window update may get lost."""
        if self.timer is not PERSIST:
            if self.stalled_since == NEVER:
                self.stalled_since = now
            wait = min(self.rtt.rto << min(self.probes, 32), self._settings.rto_max)
            self.timer = PERSIST
            self.timer_at = now + wait

    def on_timer(self, now: Micros) -> None:
        """Process the expiry of the sender's one timer: RTO, tail loss probe, persist or RACK reordering.

        This sends nothing: it marks data as lost or requests a probe, for the next transmission.
        """
        timer = self.timer
        self.timer = NO_TIMER
        self.timer_at = NEVER

        if timer is RTO:
            self._on_rto(now)
        elif timer is TLP:
            self.probe = timer
        elif timer is PERSIST:
            self.probes += 1
            self.retries += 1
            self.probe = timer
        elif timer is REORDER:
            self._run_rack(now)
            if self.mode is OPEN and self.board.lost:
                self._enter_recovery(now)
                self._update_cwnd(acked=0, delivered=0, new_loss=True, now=now)
            self.arm(now)

    def _on_rto(self, now: Micros) -> None:
        """Process a retransmission timeout (RFC 6298 5.4 to 5.7, RFC 8985 6.3)."""
        board = self.board
        cc = self.cc

        # Only the first timeout of a recovery lowers ssthresh (RFC 5681 3.1).
        if not self._has_timed_out:
            self._save_window(now)
            cc.on_rto(self.flight, now)
        cc.set_cwnd(self.mss)
        self._has_timed_out = True
        self._may_exceed_cwnd = True

        self.mode = LOSS
        self._recover = self.nxt
        self.retries += 1
        self.rtt.on_timeout()
        self._rto_base = now
        self._dupacks = self._reno_sacked = self._tlp_end = 0
        self.cwr_pending = True

        # SACKed data at SND.UNA should have been acknowledged, so the peer has dropped it (RFC 2018 8).
        if board.records and board.records[0].state == SACKED:
            board.forget_sacks()

        # All data whose ACK is overdue counts as lost, and the first segment in any case.
        ring = board.ring  # the sentinel of a circular list of the segments in flight, by time of sending
        timeout = self.rack.rtt + self.rack.reo_wnd(self.rtt, True, 0)
        while (oldest := ring.newer) is not ring and oldest.at + timeout <= now:
            board.mark_lost(oldest)  # this takes it off the list
        board.mark_first_lost(self.mss)
        self.arm(now)

    # --- undoing needless reductions of cwnd ---

    def _save_window(self, now: Micros) -> None:
        self._undo = CwndUndo(self.cc.cwnd, self.cc.ssthresh, self.board.retrans_ever, now)

    def _undo_by_echo(self, echo_age: Micros, now: Micros) -> None:
        """End recovery and restore cwnd if the echoed timestamp, whose age is `echo_age`, shows that the
        retransmission was spurious (RFC 3522, RFC 4015).
        """
        undo = self._undo
        if undo is None or not undo.echo_is_older(echo_age, now) or self.mode is OPEN:
            return

        # An undo takes time for each segment that is marked lost, and a hostile peer must not force that with
        # each ACK. So skip it if many more are marked than were acknowledged since the last undo.
        acked_segments = (self.una - self._undone_at) // self.mss
        if self.board.marked > _FEW_RECORDS + acked_segments:
            return
        self._undone_at = self.una

        if self.mode is RECOVERY:
            self.rack.on_reordering()  # what looked like a loss was reordering
        self.mode = OPEN
        self._has_timed_out = False
        self._may_exceed_cwnd = False
        self.board.unmark_lost()
        self._restore(undo)

    def _undo_by_dsack(self) -> None:
        """Restore cwnd after a recovery, if DSACKs show that all its retransmissions were needless."""
        undo = self._undo
        if undo is None or self.mode is not OPEN:
            return
        if undo.all_were_duplicates(self.board.retrans_ever):
            self._restore(undo)
        elif undo.is_over(self.una):
            self._undo = None  # no more DSACKs are expected

    def _restore(self, undo: CwndUndo) -> None:
        self.cc.restore(undo.cwnd, undo.ssthresh)
        self._undo = None

    def on_mss(self, mss: int) -> None:
        """Use another MSS after the path MTU has changed; larger segments count as lost (RFC 1191 6.4)."""
        if mss == self.mss:
            return

        is_smaller = mss < self.mss
        self.mss = mss
        self.cc.on_mss(mss)

        # Segments that were too large are retransmitted at once. cwnd stays, as this loss is no congestion.
        if is_smaller and self.board.mark_larger_lost(mss):
            self.mode = LOSS
            self._recover = self.nxt
            self._may_exceed_cwnd = True

    def clear(self) -> None:
        self.board.clear()
        self.queue.clear()
        self.timer = NO_TIMER
        self.timer_at = NEVER
        self.stalled_since = NEVER
        self.probe = NO_TIMER
