"""The receiving half of a connection: received data, the receive window, and when to send which ACK.

Only its own methods change its fields. Sequence numbers are extended: they never wrap (see
`juneau.netstack.seq`).
"""

from __future__ import annotations

from typing import Final

from juneau.netstack.limits import Limits
from juneau.netstack.tcp.out_of_order_queue import OutOfOrderQueue
from juneau.netstack.tcp.receive_memory import ClientMemory
from juneau.netstack.tcp.receive_queue import ReceiveQueue
from juneau.netstack.tcp.settings import TcpSettings
from juneau.netstack.tcp.timers import NEVER
from juneau.netstack.types import MILLISECOND, Buffer, Micros
from juneau.netstack.wire.tcp import SackBlock

_EMPTY: Final = OutOfOrderQueue(0)
"""The queue that all receivers without out-of-order data share. It is never modified."""
_UNKNOWN_RTT: Final = 100 * MILLISECOND
_MAX_WINDOW_FIELD: Final = 65_535
_MAX_DSACKS: Final = 16


class ReceiveSettings:
    """Settings shared by the receiving halves of one stack."""

    __slots__ = (
        "_ack_every", "ack_threshold", "any_size", "buf", "by_buffer", "delayed_ack", "least", "max_buf",
        "mss", "ooo_ranges", "quickack", "seg_size", "sws", "update_fraction",
    )  # fmt: skip

    def __init__(self, limits: Limits, mss: int, settings: TcpSettings) -> None:
        buf = settings.rcv_buf or limits.rcv_buffer  # a size in `settings` is fixed, and never grows
        self.buf = buf
        """The initial size of a connection's receive buffer."""
        self.max_buf = settings.rcv_buf or max(limits.max_buffer, buf)
        """The size to which the buffer may grow."""
        self.least = min(buf, max(limits.min_rcv_buffer, 2 * mss))  # a smaller window could not reopen
        """The size to which the buffer may shrink while memory is short."""

        self.mss = mss
        """MSS that we advertise."""
        self.sws = settings.sws_bytes or max(min(mss, buf // 2), 1)
        """The smallest step by which the window opens, to avoid the silly window syndrome."""
        self.update_fraction = settings.update_fraction  # freeing 1/n of the buffer causes a window update
        self.any_size = settings.ack_any_size  # every second segment gets an ACK, however small
        self.by_buffer = settings.accept_up_to_buffer  # accept data beyond the window if the buffer has room
        self.ooo_ranges = settings.ooo_ranges  # the most separate ranges of out-of-order data

        self.delayed_ack = settings.delayed_ack
        self.quickack = settings.quickack
        self._ack_every = settings.ack_every
        self.seg_size = min(mss, 536)  # the peer's assumed segment size at first: TCP's default MSS
        self.ack_threshold = self.threshold_for(self.seg_size)

    def threshold_for(self, seg_size: int) -> int:
        """Return how many unacknowledged bytes cause an immediate ACK, if segments have `seg_size` bytes."""
        return 1 if self._ack_every <= 1 else self._ack_every * seg_size


class Receiver:
    __slots__ = (
        "_dsacks", "_dup_acks", "_quickack_end", "_read_before_round", "_round_began_at", "_seg_size",
        "ack_at", "ack_now", "ack_threshold", "adv", "buf", "chunks", "fin_seq", "irs", "last_ack", "memory",
        "nxt", "ooo", "rules", "sack_ok", "unacked", "wscale",
    )  # fmt: skip

    def __init__(self, rules: ReceiveSettings, memory: ClientMemory) -> None:
        self.rules = rules
        self.memory = memory
        self.buf = rules.buf
        """The size of the receive buffer in bytes. While memory is short, only a part of it is used."""
        self._round_began_at: Micros = 0
        self._read_before_round = 0
        """The total bytes that the application had read when the current round trip began (at
        `_round_began_at`).

        `grow` sizes the receive buffer by how much is read in each round trip.
        """

        # The receive sequence variables of RFC 9293 3.3.1
        self.irs = 0
        self.nxt = 1
        self.adv = 1
        """The advertised right edge of the window, which never moves left."""
        self.last_ack = 1
        """The acknowledgment number that was sent last (Last.ACK.sent in RFC 7323)."""
        self.wscale = 0

        # What has arrived
        self.chunks = ReceiveQueue()
        self.ooo = _EMPTY
        """The out-of-order queue. Until data arrives out of order, it is an empty one that receivers share.
        """
        self.sack_ok = False
        self.fin_seq: int | None = None
        """Sequence number of the peer's FIN, once received; data beyond it is dropped."""

        # When to send which ACK
        self._quickack_end = 0
        """The sequence number up to which data is acknowledged without delay (`TcpSettings.quickack`)."""
        self._seg_size = rules.seg_size
        """The size of the largest in-order segment so far, but at least 536 bytes and at most our MSS.

        `TcpSettings.ack_every` counts segments of this size.
        """
        self.ack_threshold = rules.ack_threshold
        """The number of received, unacknowledged in-order bytes at which an ACK is sent without delay."""
        self.unacked = 0
        """In-order bytes received since the last ACK."""
        self.ack_now = False
        self.ack_at: Micros = NEVER
        """The time at which the delayed ACK is due, or NEVER."""
        self._dup_acks = 0
        """Duplicate ACKs to send to a peer without SACK, one for each out-of-order segment."""
        self._dsacks: tuple[SackBlock, ...] = ()

    def on_syn(self, irs: int, wscale: int, window: int, *, sack_ok: bool) -> None:
        """Process the peer's SYN. `window` is the window that our own SYN advertised, in bytes."""
        self.irs = irs
        self.nxt = self.last_ack = nxt = irs + 1
        self.adv = nxt + (self._buffer_size() if self.rules.by_buffer else window)
        self._quickack_end = nxt + self.rules.quickack if self.rules.quickack else irs
        self.wscale = wscale
        self.sack_ok = sack_ok

    # --- window ---

    @property
    def wnd(self) -> int:
        """The receive window (RCV.WND): the number of bytes up to the advertised right edge."""
        return self.adv - self.nxt

    def acknowledge(self) -> int:
        """Record that a segment sent now acknowledges all data up to `nxt`, and return its window field.

        The window's right edge, `adv`, never moves left.
        """
        nxt = self.nxt
        adv = self.adv
        shift = self.wscale
        rules = self.rules

        self.last_ack = nxt
        self.unacked = 0
        self.ack_now = False
        self.ack_at = NEVER

        # Find the sequence number at which the buffer would be full. It shrinks while memory is short.
        stack_memory = self.memory.total
        buffer_size = self._buffer_size() if stack_memory.budget.held > stack_memory.plenty else self.buf
        buffer_end = nxt + buffer_size - self.chunks.size

        if buffer_end - adv >= rules.sws:
            # The window can open by a step that is worth advertising (RFC 9293 3.8.6.2.2).
            window_field = (buffer_end - nxt) >> shift
            if nxt + (window_field << shift) < adv:
                window_field += 1  # rounding down would move the edge left
        else:
            # The edge stays, but scaling forces us to round: up if the buffer allows it. Otherwise down, and
            # then bytes up to `adv` are still accepted (RFC 7323 2.4).
            window_field = -((nxt - adv) >> shift)  # rounded up
            if nxt + (window_field << shift) > buffer_end + rules.sws:
                window_field = (adv - nxt) >> shift

        if window_field > _MAX_WINDOW_FIELD:
            window_field = _MAX_WINDOW_FIELD
        elif window_field < 0:
            window_field = 0  # a FIN was accepted beyond the right edge

        # With `by_buffer`, we accept all that fits the buffer, even beyond what the field can advertise.
        right_edge = buffer_end if rules.by_buffer else nxt + (window_field << shift)
        if right_edge > adv:
            self.adv = right_edge
        return window_field

    def _buffer_size(self) -> int:
        """Return the current size of the receive buffer, which is less than `buf` while memory is short.

        A smaller buffer does not take back the advertised window, which only shrinks as data arrives.
        """
        return max(self.memory.share(self.buf), self.rules.least)

    def grow(self, now: Micros, rtt: Micros) -> None:
        """Once per round trip, enlarge the buffer to four times what the application has read in that time.

        The buffer never shrinks here, and never exceeds `ReceiveSettings.max_buf`. An `rtt` of 0 counts as
        100 ms. The factor is four because a sender in slow start doubles its rate before it sees the new
        window, and a queue on the path can double the RTT.
        """
        if now - self._round_began_at >= (rtt or _UNKNOWN_RTT):
            total_read = self.bytes_received - self.chunks.size
            wanted_size = 4 * (total_read - self._read_before_round)
            self.buf = max(self.buf, min(wanted_size, self.rules.max_buf))

            self._round_began_at = now
            self._read_before_round = total_read

    def _has_opened(self) -> bool:
        """Return whether the application has read enough data to send a window update."""
        # The buffer is smaller than `buf` only while the stack is short of memory.
        stack_memory = self.memory.total
        buffer_size = self._buffer_size() if stack_memory.budget.held > stack_memory.plenty else self.buf
        possible_window = min(buffer_size - self.chunks.size, _MAX_WINDOW_FIELD << self.wscale)
        window = self.adv - self.nxt

        gain = possible_window - window
        if gain < self.rules.sws:
            return False  # too small a step (silly window avoidance)
        # An update is worth a packet if it doubles the window, or opens a large part of the buffer.
        return gain >= window or gain * self.rules.update_fraction >= buffer_size

    # --- text ---

    def take(self, limit: int) -> list[Buffer]:
        """Remove and return up to `limit` bytes of data in order. Request an ACK if this opens the window
        enough.
        """
        chunks = self.chunks
        size_before = chunks.size
        data = chunks.take(limit)
        size = size_before - chunks.size

        # Release the bytes from the client, the stack and the budget (`memory.add`, inlined for speed).
        memory = self.memory
        total = memory.total
        budget = total.budget
        memory.held -= size
        total.held -= size
        budget.held -= size

        if self.ack_now or self.fin_seq is not None:
            return data  # an ACK is due anyway, or the peer has nothing more to send

        # The window update can wait for a delayed ACK that is pending, as long as the peer has enough window
        # left to send the data that triggers this ACK.
        can_wait = self.ack_at != NEVER and self.adv - self.nxt >= 2 * self.ack_threshold
        if not can_wait and self._has_opened():
            self.ack_now = True
        return data

    def acceptable(self, seq: int, length: int) -> bool:
        """Return whether a segment is acceptable (RFC 9293 3.10.7.4, first step).

        Unlike in the RFC, a segment with data or FIN is acceptable while the window is 0, if it starts at
        RCV.NXT: its data is dropped, but its ACK is processed, and a FIN without data needs no buffer.
        """
        nxt = self.nxt
        window_end = self.adv
        if not length:
            return nxt <= seq < window_end or seq == nxt
        if window_end == nxt:
            return seq == nxt

        end = seq + length
        begins_in_window = nxt <= seq < window_end
        ends_in_window = nxt < end <= window_end
        covers_window = seq < nxt and end > window_end
        return begins_in_window or ends_in_window or covers_window

    def is_recent(self, seq: int) -> bool:
        """Return whether `seq` is before RCV.NXT by at most one receive buffer, as a retransmission's would
        be.
        """
        return self.nxt - self.buf <= seq < self.nxt

    def on_text(self, seq: int, data: Buffer, now: Micros) -> int:
        """Store the new data of an acceptable segment; return how far rcv_nxt advanced."""
        start = seq
        end = seq + len(data)

        # Cut off what is beyond the window or the FIN. An immediate ACK tells the peer.
        limit = self.adv if self.fin_seq is None else min(self.adv, self.fin_seq)
        if end > limit:
            data = data[: max(limit - start, 0)]
            end = start + len(data)
            self.ack_now = True
            if not data:
                return 0

        # Cut off what we already have.
        nxt = self.nxt
        if start < nxt:
            self.on_duplicate(start, end)
            self.ack_now = True
            if end <= nxt:
                return 0
            data = data[nxt - start :]
            start = nxt

        if start > nxt or self.ooo.size:
            self._out_of_order(start, data, has_dsack=seq < nxt)
        else:
            self.on_next(data, now)
        return self.nxt - nxt

    def on_next(self, data: Buffer, now: Micros) -> None:
        """Store data that begins at RCV.NXT, and decide when to acknowledge it (RFC 5681 4.2, RFC 9293
        3.8.6.3).
        """
        self.chunks.append(data)
        size = len(data)
        rules = self.rules
        self.nxt += size
        self.unacked += size

        # Charge the bytes to the client, the stack and the budget (`memory.add`, inlined for speed).
        memory = self.memory
        total = memory.total
        budget = total.budget
        memory.held += size
        total.held += size
        budget.held += size

        # The threshold counts full segments, whose size we learn from the largest so far.
        if size > self._seg_size and self._seg_size < rules.mss:
            self._seg_size = min(size, rules.mss)
            self.ack_threshold = rules.threshold_for(self._seg_size)

        # Acknowledge at once after enough data, after a GSO packet (which is several segments), and at the
        # start of the connection (quickack). Otherwise delay the ACK.
        if self.unacked >= self.ack_threshold or size > rules.mss or self.nxt <= self._quickack_end:
            self.ack_now = True
        elif self.ack_at == NEVER:
            self.ack_at = now + rules.delayed_ack
        elif rules.any_size:  # this is the second segment, and small ones count too
            self.ack_now = True

    def _out_of_order(self, start: int, data: Buffer, *, has_dsack: bool) -> None:
        """Store data in the out-of-order queue, and move what is now in order to the receive queue.

        `has_dsack` says that a duplicate part of this segment is already recorded for DSACK. Only a segment's
        first duplicate part is reported (RFC 2883 section 4).
        """
        queue = self.ooo
        if queue is _EMPTY:  # the placeholder that all receivers share must not be changed
            queue = OutOfOrderQueue(self.rules.ooo_ranges)
            self.ooo = queue

        size_before = queue.size
        duplicate = queue.insert(start, data, self.nxt)
        self.memory.add(queue.size - size_before)
        if duplicate and not has_dsack:
            self._add_dsack(duplicate[0], duplicate[1])
        self.ack_now = True  # both for a new gap and for data that fills one (RFC 5681 4.2)

        in_order = queue.take(self.nxt)
        if in_order is not None:
            self.nxt, chunks = in_order
            self.chunks.extend(chunks)
        elif not self.sack_ok and data:
            # Without SACK, the peer learns of the gap by a duplicate ACK for each segment.
            self._dup_acks += len(data) // self._seg_size or 1  # a GSO packet counts as its segments

    def on_duplicate(self, seq: int, end: int) -> None:
        """Record the part of the data `seq`..`end` that is before RCV.NXT, for a DSACK (RFC 2883)."""
        if seq < self.nxt and end > seq:
            self._add_dsack(seq, min(end, self.nxt))

    def _add_dsack(self, start: int, end: int) -> None:
        """Record that the data `start`..`end` has arrived twice, to report it in a DSACK block (RFC 2883)."""
        dsacks = self._dsacks
        if dsacks:
            # An adjacent duplicate extends the last block, unless that would then reach across RCV.NXT.
            last_start, last_end = dsacks[-1]
            if last_end == start and (end <= self.nxt or start > self.nxt):
                self._dsacks = (*dsacks[:-1], (last_start, end))
                return

        if len(dsacks) < _MAX_DSACKS and self.sack_ok:
            self._dsacks = (*dsacks, (start, end))

    # --- ACKs ---

    def sack_reports(self, limit: int) -> list[tuple[SackBlock, ...]]:
        """Return the SACK blocks for each ACK that is to be sent now, up to `limit` blocks for each.

        Each pending DSACK is the first block of one of these ACKs, and is reported only once.
        """
        dsacks = self._dsacks
        self._dsacks = ()
        if not dsacks:
            return [tuple(blocks) for blocks in self.ooo.reports(limit)]

        # Each report leaves room for a DSACK.
        reports = self.ooo.reports(limit - 1) if self.ooo.size else [[]]
        while len(reports) < len(dsacks):  # each DSACK needs an ACK of its own
            reports.append(reports[-1])

        # The slice is empty for the reports after the last DSACK.
        return [(*dsacks[index : index + 1], *blocks) for index, blocks in enumerate(reports)]

    def has_loss_report(self) -> bool:
        """Return whether SACK blocks or duplicate ACKs are due, besides the ACK of RCV.NXT."""
        return self._dup_acks > 0 or (self.sack_ok and (bool(self._dsacks) or self.ooo.size > 0))

    def take_duplicates(self) -> int:
        """Return how many duplicate ACKs are due to a peer without SACK, and reset that count."""
        count = self._dup_acks
        self._dup_acks = 0
        return count

    def request_ack(self) -> None:
        """Request an immediate ACK."""
        self.ack_now = True

    def on_timer(self, now: Micros) -> bool:
        """Return whether the delayed ACK is due. If it is, request an immediate ACK."""
        if self.ack_at > now:
            return False
        self.ack_at = NEVER
        self.ack_now = True
        return True

    # --- the application, FIN, and the end ---

    def on_fin(self, seq: int) -> bool:
        """Record the peer's FIN, although data before it may still be missing.

        Return False if there is a FIN already, or if this one is outside the window.
        """
        if self.fin_seq is not None or not self.nxt <= seq <= self.adv:
            return False
        self.fin_seq = seq
        self.ack_now = True
        return True

    def take_fin(self) -> None:
        """Process the FIN, which is next in order; data beyond it is invalid."""
        self.fin_seq = self.nxt
        self.nxt += 1
        self.ack_now = True
        if self.ooo.size:
            self.drop_out_of_order(self.ooo.size)
        self.ooo = _EMPTY

    @property
    def has_fin(self) -> bool:
        """Whether the peer's FIN has been processed in order, by `take_fin`."""
        return self.fin_seq is not None and self.nxt > self.fin_seq

    @property
    def bytes_received(self) -> int:
        """The number of data bytes that have arrived in order since the SYN."""
        received = self.nxt - self.irs - 1
        return received - 1 if self.has_fin else received

    def drop_out_of_order(self, size: int) -> None:
        """Drop at least `size` bytes of out-of-order data, or all there is.

        That is allowed because only SACK has reported it (RFC 2018 section 8).
        """
        before = self.ooo.size
        self.ooo.drop_last(size)
        self.memory.add(self.ooo.size - before)

    def clear(self, unread: bool) -> None:
        """Free the out-of-order data and cancel pending ACKs, because the connection ends.

        With `unread`, also free the in-order data that the application has not read.
        """
        freed = self.ooo.size + (self.chunks.size if unread else 0)
        if freed:
            self.memory.add(-freed)
        self.ooo = _EMPTY
        if unread:
            self.chunks.clear()

        self.ack_now = False
        self.ack_at = NEVER
        self._dup_acks = 0
