"""Moves data between a TCP connection and an asyncio protocol, with flow control in both directions.

Programs that were written for kernel sockets depend on the order of asyncio's callbacks, also where no
document promises it. The stack has no socket between itself and the protocol, so the pump imitates one:

- The first `snd_limit` bytes of the send queue stand for the kernel's send buffer. Only the rest counts as
  the transport's write buffer, which pauses the protocol.
- The protocol learns of EOF or of a reset by a read or a write: after all data, and after the tasks that
  this data woke have run once.

A change must keep that order, which tests/netstack/test_like_kernel.py compares with kernel sockets.

The pump does the work of `transport.TcpTransport`, because a subclass of asyncio's classes is not safe to
compile (docs/decisions/0008-compiled.md). To save calls, reads and writes use the connection's fields.
"""

from __future__ import annotations

import asyncio
import errno
import logging
from contextvars import Context
from typing import Any, Final, TypeAlias

from juneau.netstack.aio.asyncio_internals import pauses_only_drain, reader_of, unread_bytes
from juneau.netstack.aio.cpu_account import MAX_PORTION, MIN_PORTION, CpuAccount, Portions, is_turn_over
from juneau.netstack.aio.delayed_reset import DelayedReset
from juneau.netstack.aio.errors import close_error, os_error
from juneau.netstack.aio.io_scheduler import Scheduler
from juneau.netstack.tcp import TcpConnection, send_quota
from juneau.netstack.tcp.send_quota import WRITE_ALLOWANCE
from juneau.netstack.types import SECOND, CloseReason, Misuse

_log = logging.getLogger(__name__)

BytesLike: TypeAlias = bytes | bytearray | memoryview

SND_LIMIT: Final = 1024 * 1024
"""The default number of bytes of a connection's send queue that stand for the kernel's send buffer. Only the
rest counts as the transport's write buffer. The send buffer shrinks if memory is short. If a transport keeps
this default, it can also grow: see `TcpConnection.send_buffer`.
"""
STALLED_READER_BYTES: Final = 128 * 1024
"""What a protocol is assumed to hold while it leaves received data in the stack: a full StreamReader. That
counts for the stack's memory budget.
"""
MIN_COUNTED_BYTES: Final = 4 * 1024
MAX_COUNTED_BYTES: Final = 2 * STALLED_READER_BYTES
"""While memory is short, a protocol is assumed to hold the data that it has not answered, if that is within
these limits. Thousands of uploads would otherwise fill their protocols' buffers before the first one pauses.
A protocol that has taken more without a pause must be consuming its data.
"""
MAX_STALLED_WRITER_BYTES: Final = 1024 * 1024
"""A paused writer is assumed to hold its next piece, of the size of the write buffer, but at most this much.
"""
READ_CHUNK: Final = 256 * 1024
"""The most bytes that a protocol's `data_received` gets in one call by default, as in asyncio's transports.
"""
QUICK_US: Final = 500
"""The microseconds for which `read_ahead` may deliver more data to a StreamReader at once, without waiting
for the next loop iteration. They start at a delivery for which more than READ_CHUNK bytes were waiting.
"""
MANY_PIECES: Final = 8
"""The most pieces (segment payloads) of one delivery that are fed to a StreamReader one by one. If there are
more, all are joined and fed in one call.
"""
HIGH_WATER: Final = 64 * 1024
LOW_WATER: Final = HIGH_WATER // 4
"""The default limits of the write buffer in bytes, which are those of asyncio. The protocol's writing is
paused above HIGH_WATER, and resumed at or below LOW_WATER.
"""
BURST_WRITES: Final = 256
BURST_US: Final = 10_000
"""A stream's `drain` yields after this many writes in one loop iteration, or if they take this long."""
MIN_BURST_US: Final = 250
"""The least time from the start of such a burst until `drain` returns. Real writes take about that long, but
virtual time would stand still, so that no packet would ever arrive.
"""
WRITES_PER_CHECK: Final = 8
"""Only one of this many writes looks for a burst, so that an ordinary reply does not read the clock."""
LOST_WRITES: Final = 5
"""The number of the write to a closed transport that logs a warning, as in asyncio. All such writes are
discarded. A TCP transport warns only once, and a UDP transport also at each later write.
"""


class ConnectionDataPump:
    __slots__ = (
        "_burst_began_at", "_burst_writes", "_context", "_delivered_portions", "_delivers_after_iteration",
        "_eof_received", "_in_context", "_is_buffered_protocol", "_is_reader_stalled", "_is_writer_stalled",
        "_is_yielding", "_read_ahead_until", "_read_portions", "_read_scheduled", "_scheduler", "_started",
        "_takes_views", "_tcp", "_transport", "_unconsumed_bytes", "_wakes_at_burst", "_wakes_at_delivery",
        "_writes_since_read", "_yielding_readers", "closing", "conn", "eof_written", "high_water",
        "is_like_kernel", "lost", "low_water", "paused", "protocol", "protocol_paused", "read_chunk",
        "resets_on_close", "snd_limit",
    )  # fmt: skip

    def __init__(
        self,
        scheduler: Scheduler,
        conn: TcpConnection,
        protocol: asyncio.BaseProtocol,
        transport: Any,
        snd_limit: int,
        context: Context | None = None,
    ) -> None:
        """Attach `protocol` to `conn`. The protocol gets `transport` as the argument of `connection_made`.

        The pump calls `transport.on_lost` after the protocol's `connection_lost`. The protocol runs in a copy
        of `context`. If `context` is None, it runs in the context of the code that passes packets to the
        stack.
        """
        self._scheduler = scheduler
        self._tcp = scheduler.stack.tcp
        self._context = None if context is None else context.copy()
        self._in_context = False  # a callback of the protocol is running in `_context`
        self.conn = conn
        self._transport = transport

        # Reading
        self.read_chunk = READ_CHUNK
        self.paused = False
        self._started = False  # connection_made has run
        self._read_scheduled = False
        self._read_ahead_until = 0  # until this time, a StreamReader may fetch data without waiting
        self._wakes_at_delivery = 0  # tells whether the loop has run since the last data or connection_made
        self._delivers_after_iteration = False  # further data waits until it has
        self._eof_received = False
        self._is_reader_stalled = False  # reading is paused, and data waits
        self._unconsumed_bytes = 0  # an estimate of the delivered bytes that the protocol holds
        self._delivered_portions: Portions | None = None  # most connections never need these two
        self._read_portions: Portions | None = None
        self._yielding_readers = 0  # the tasks between `begin_read_yield` and `end_read_yield`

        # Writing
        self.snd_limit = snd_limit
        self.high_water: Any = HIGH_WATER  # asyncio accepts floats too
        self.low_water: Any = LOW_WATER
        self.protocol_paused = False
        self.eof_written = False
        self._writes_since_read = 0
        self._wakes_at_burst = -1  # identifies the loop iteration of the last burst of writes
        self._burst_writes = 0  # the number of writes in that iteration
        self._burst_began_at = 0
        self._is_yielding = False  # the protocol was paused only to let the event loop run
        self._is_writer_stalled = False  # it was paused by a full write buffer
        conn.allowed_end = conn.snd.queue.end + WRITE_ALLOWANCE

        # Ending
        self.closing = False
        self.resets_on_close = False  # SO_LINGER is 0
        self.is_like_kernel = False  # if set, an abort ends with FIN instead of RST
        self.lost = 0  # 1 once connection_lost is scheduled; each later write adds 1

        self.set_protocol(protocol)
        conn.user = self  # the connection's events now come to this object

    def start(self, waiter: asyncio.Future[None] | None = None) -> None:
        """Call the protocol's `connection_made`, and start reading. As in asyncio, a callback does so later.

        `waiter` is completed between the two, so that its task can start TLS before the first read.
        """
        protocol: Any = self.protocol
        if waiter is not None:
            self._scheduler.call_soon(self._begin_for_task, protocol, waiter)
        elif self._takes_views and getattr(protocol, "starts_at_once", False):
            self._begin(protocol)  # this stream protocol has declared that it cannot tell the difference
        else:
            self._scheduler.call_soon(self._begin, protocol)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        if self._is_yielding:
            self._end_yield()  # the new protocol knows of no pause

        self.protocol: asyncio.BaseProtocol | None = protocol
        self._is_buffered_protocol = isinstance(protocol, asyncio.BufferedProtocol)
        # A StreamReader copies the data itself.
        self._takes_views = type(protocol) is asyncio.StreamReaderProtocol or bool(
            getattr(protocol, "takes_views", False)
        )

    def _call(self, method: Any, *args: Any) -> Any:
        """Call a method of the protocol in the protocol's context."""
        if self._context is None:
            return method(*args)
        if self._in_context:  # a context cannot be entered twice, as by `pause_writing` in `data_received`
            return self._context.copy().run(method, *args)

        self._in_context = True
        try:
            return self._context.run(method, *args)
        finally:
            self._in_context = False

    # Reading

    def is_reading(self) -> bool:
        return not self.paused and not self.closing

    def pause_reading(self) -> None:
        """Leave received data in the stack, which closes the window once its receive buffer is full."""
        if not self.closing:
            self.paused = True
            self._note_stalled_reader()

    def _note_stalled_reader(self) -> None:
        if self.conn.rcv.chunks.size and not self._is_reader_stalled:
            self._is_reader_stalled = True
            self._count_protocols_buffers()

    def _note_delivery(self, size: int) -> None:
        """Estimate what the protocol holds, just before it gets `size` more bytes."""
        if self._takes_views:  # a StreamReader tells what it has kept, and `relay` keeps nothing
            protocol: Any = self.protocol
            reader = reader_of(protocol)
            self._unconsumed_bytes = 0 if reader is None else unread_bytes(reader)
        else:
            self._unconsumed_bytes += size
        if self._unconsumed_bytes > MIN_COUNTED_BYTES or self.conn.application_bytes:
            self._count_protocols_buffers()

    def _count_protocols_buffers(self) -> None:
        size = 0
        if self._is_reader_stalled:
            size = STALLED_READER_BYTES
        elif MIN_COUNTED_BYTES < self._unconsumed_bytes <= MAX_COUNTED_BYTES:
            size = self._unconsumed_bytes
        if self._is_writer_stalled:
            size += min(self.buffered(), MAX_STALLED_WRITER_BYTES)
        self.conn.set_application_bytes(0 if self.lost else size)

    def resume_reading(self) -> None:
        if self.closing or not self.paused:
            return
        self.paused = False
        self._eof_received = False  # asyncio and uvloop report it again; `start_tls` then fails at once
        self._is_reader_stalled = False
        self._unconsumed_bytes = 0
        if self.conn.application_bytes:
            self._count_protocols_buffers()

        rcv = self.conn.rcv
        if rcv.fin_seq is not None and not rcv.chunks.size and not self._read_scheduled:
            # An event loop reports a kernel socket's EOF at the end of the next iteration, which is after the
            # callbacks that the rest of this iteration schedules.
            self._read_scheduled = True
            self._scheduler.call_soon(self._scheduler.call_soon, self._read_scheduled_now)
        else:
            self._schedule_read()

    def begin_read_yield(self) -> None:
        """Deliver nothing until `end_read_yield`, because a task has yielded although its reader has data.

        On a kernel socket, that task would have read all its data before it could learn of a reset. A
        StreamReader raises an error before it returns its data, so an earlier report would lose messages.
        """
        self._yielding_readers += 1

    def end_read_yield(self) -> None:
        self._yielding_readers -= 1
        self._schedule_read()

    def on_readable(self) -> None:
        """Pass newly received data, EOF or an error to the protocol, unless it cannot take any now."""
        if self.paused:
            self._note_stalled_reader()
            return
        if not self._started or self.closing or self._read_scheduled or self._yielding_readers:
            return

        # As with a kernel socket, the tasks that the last data has woken run before EOF is reported. And
        # asyncio calls `data_received` once in a loop iteration, which a StreamReader hides.
        has_data = self.conn.rcv.chunks.size > 0
        must_wait = not has_data or self._delivers_after_iteration
        if must_wait and not self._scheduler.has_iterated_since(self._wakes_at_delivery):
            self._schedule_read()
        elif has_data:
            self._read_data()
        else:
            self._read_end()

    def _begin(self, protocol: asyncio.BaseProtocol) -> None:
        try:
            self._call(protocol.connection_made, self._transport)
        finally:
            self._start_reading()

    def _begin_for_task(self, protocol: asyncio.BaseProtocol, waiter: asyncio.Future[None]) -> None:
        """Call `connection_made`, wake the task that awaits `waiter`, and then start reading."""
        try:
            self._call(protocol.connection_made, self._transport)
        finally:
            if not waiter.done():
                waiter.set_result(None)
            self._read_soon()  # holds back data until that task has run, as it may start TLS
            self._start_reading()

    def _start_reading(self) -> None:
        """Begin to deliver data after `connection_made`, and catch up on what has happened before it."""
        self._started = True
        self._wakes_at_delivery = self._scheduler.wakes

        if getattr(self.protocol, "takes_views", False):
            self.on_readable()  # juneau's own streams read at once, as on uvloop
        else:  # as on asyncio's loop, a task that `connection_made` has started runs first
            self._read_soon()

        # If the connection ended before `connection_made`, that event was ignored. Repeat it.
        if self.conn.close_reason is not None:
            self.on_closed(self.conn.close_reason)

    def _schedule_read(self) -> None:
        conn = self.conn
        if conn.rcv.chunks.size or conn.rcv.has_fin or conn.close_reason is not None:
            self._read_soon()

    def _read_soon(self) -> None:
        """Schedule a read behind the callbacks that are scheduled now. No data is delivered until then."""
        if not self._read_scheduled:
            self._read_scheduled = True
            self._scheduler.call_soon(self._read_scheduled_now)

    def _read_scheduled_now(self) -> None:
        """Do the read that `_read_soon` has scheduled: deliver data, or else report EOF or an error."""
        self._read_scheduled = False
        if self.paused or self.closing or self._yielding_readers:
            return

        conn = self.conn
        if conn.rcv.chunks.size:
            self._read_data()
        elif conn.rcv.fin_seq is not None or conn.close_reason is not None:
            self._read_end()

    def read_ahead(self) -> None:
        """Deliver waiting data now, if a delivery has left some behind within the last QUICK_US.

        A scheduled delivery takes two loop iterations. A fast peer sends more in that time, and fills the
        window.
        """
        deadline = self._read_ahead_until
        if self.conn.rcv.chunks.size and self.is_reading() and self._scheduler.clock() < deadline:
            self._read_data()
            self._read_ahead_until = deadline  # `_read_data` has renewed it, which could starve other tasks

    def _read_data(self) -> None:
        """Deliver one chunk of received data to the protocol, and schedule the next read.

        A chunk is up to `read_chunk` bytes, or what fits the buffer of a BufferedProtocol. Further data and
        EOF wait for the next loop iteration.
        """
        conn = self.conn
        scheduler = self._scheduler
        rcv = conn.rcv

        size = self.read_chunk
        waiting_bytes = rcv.chunks.size
        if waiting_bytes > MIN_PORTION and scheduler.account is not None:
            size = self._portion_to_deliver(scheduler.account, waiting_bytes)

        # If much data waits, a StreamReader may for a short time fetch more by itself (`read_ahead`), unless
        # its portion is less than a whole chunk.
        may_read_ahead = waiting_bytes > READ_CHUNK and size == self.read_chunk
        self._read_ahead_until = scheduler.clock() + QUICK_US if may_read_ahead else 0

        tcp = self._tcp
        if tcp.budget.held > tcp.budget.plenty or self._unconsumed_bytes:
            self._note_delivery(min(size, waiting_bytes))
            if not rcv.chunks.size:
                return  # the connection was reset, to keep the budget

        # A protocol that has answered the last data with one write will probably do so again.
        if self._writes_since_read == 1:
            scheduler.expect_one_write()
        self._writes_since_read = 0

        # The protocol may resume reading before it wakes its task. That must not schedule a read yet, which
        # would run ahead of the task.
        was_scheduled = self._read_scheduled
        self._read_scheduled = True
        try:
            self._deliver(conn, size)
        finally:
            self._read_scheduled = was_scheduled
        self._wakes_at_delivery = scheduler.wakes

        if conn.in_ready_queue:
            scheduler.wake()  # the window has opened, so a window update may be due

        # Any protocol but that of a StreamReader gets further data in a later iteration of the loop. The
        # scheduler can tell when that has come if it wakes. Otherwise a scheduled read holds the data back.
        self._delivers_after_iteration = not self._takes_views and scheduler.will_wake()
        if self.paused:
            return
        if not self._takes_views and not self._delivers_after_iteration:
            self._read_soon()
        elif rcv.chunks.size or rcv.fin_seq is not None or conn.close_reason is not None:
            self._schedule_read()

    def _portion_to_deliver(self, account: CpuAccount, waiting_bytes: int) -> int:
        """Return the most bytes to deliver now, on a loop that VPCs share."""
        if self._delivered_portions is None:
            self._delivered_portions = Portions(account)

        # A StreamReader only stores the data, and `relay` only forwards it.
        most = self.read_chunk if self._takes_views else min(self.read_chunk, MAX_PORTION)
        return self._delivered_portions.take(waiting_bytes, MIN_PORTION, most)

    def portion_to_read(self, wanted_bytes: int, least: int) -> int:
        """Return how many of `wanted_bytes`, which a StreamReader holds, its `read` may return now.

        Reads have their own portions, because deliveries pile up in a reader while its task waits.
        """
        account = self._scheduler.account
        if account is None:
            return wanted_bytes
        if self._read_portions is None:
            self._read_portions = Portions(account)
        return self._read_portions.take(wanted_bytes, least, min(wanted_bytes, MAX_PORTION))

    def _read_end(self) -> None:
        """Report EOF to the protocol, or else the error that has ended the connection, if there is one. As on
        Linux, no read reports an error that follows EOF.
        """
        if self.conn.at_eof:
            if not self._eof_received:
                self._on_eof()
        elif self.conn.close_reason is not None:
            self._fail()

    def _deliver(self, conn: TcpConnection, size: int) -> None:
        """Move received data from the connection to the protocol. If that raises, abort the connection."""
        protocol: Any = self.protocol
        try:
            if self._is_buffered_protocol:
                self._call(self._fill_buffer, conn, protocol, size)
                return

            pieces = conn.read(size)
            if self._takes_views and len(pieces) <= MANY_PIECES:
                # A StreamReader takes the pieces as they are, which saves the copy of joining them.
                for piece in pieces:
                    protocol.data_received(piece)
            else:
                self._call(protocol.data_received, b"".join(pieces))
        except (SystemExit, KeyboardInterrupt):
            raise
        except BaseException as exc:  # noqa: BLE001 (whatever the application raises)
            self._fatal_error(exc, "Fatal error: the protocol failed to process received data.")

    def _fill_buffer(self, conn: TcpConnection, protocol: asyncio.BufferedProtocol, size: int) -> None:
        """Copy as much received data as fits into the buffer of a BufferedProtocol."""
        buffer: Any = protocol.get_buffer(-1)  # any size will do
        if not len(buffer):
            raise RuntimeError("get_buffer() returned an empty buffer")

        filled = 0
        with memoryview(buffer) as view:
            is_portion = size < self.read_chunk
            for piece in conn.read(min(len(view), size) if is_portion else len(view)):
                end = filled + len(piece)
                view[filled:end] = piece
                filled = end
        protocol.buffer_updated(filled)

    def _on_eof(self) -> None:
        """Call the protocol's `eof_received`, and close the transport unless that returns a true value."""
        self._eof_received = True
        protocol: Any = self.protocol
        try:
            keep_open = self._call(protocol.eof_received)
        except (SystemExit, KeyboardInterrupt):
            raise
        except BaseException as exc:  # noqa: BLE001 (whatever the application raises)
            self._fatal_error(exc, "Fatal error: protocol.eof_received() call failed.")
            return

        if keep_open:
            self._eof_received = True  # as in asyncio, a `resume_reading` within the call does not repeat it
        else:
            self.close()

    # Writing

    def buffered(self) -> int:
        """Return the size of asyncio's write buffer: the part of the send queue (unsent and unacknowledged
        data) that would not fit into a kernel's send buffer.
        """
        if self.lost:
            return 0

        conn = self.conn
        tcp = self._tcp
        if tcp.budget.held <= tcp.send_plenty:  # the usual case, which saves two calls
            send_buffer_bytes = self.snd_limit
        elif self.snd_limit == SND_LIMIT:
            send_buffer_bytes = conn.send_buffer(SND_LIMIT)
        else:  # a size that the application has chosen does not grow
            send_buffer_bytes = send_quota.send_buffer(conn, self.snd_limit)
        excess = conn.snd.unacked - send_buffer_bytes
        return excess if excess > 0 else 0

    def send(self, data: BytesLike) -> None:
        """Queue `data` on the connection, and pause the protocol if too much is queued."""
        if self.lost:
            # As in asyncio, the data is discarded. `lost` also counts such writes.
            if self.lost == LOST_WRITES:  # only once: a handler may write in a loop that never awaits
                _log.warning("write to %r, whose connection is lost", self.conn)
            self.lost += 1

            # uvicorn learns of the loss only from `connection_lost`, and a loop of sends never lets that run.
            if not self.lost % WRITES_PER_CHECK:
                self._let_drain_yield(0.0)
            return

        conn = self.conn
        try:
            conn.send(data)
        except Misuse:  # the connection has ended
            self._fail()
            return
        self._writes_since_read += 1
        self._scheduler.on_write()
        if self._unconsumed_bytes:
            self._unconsumed_bytes = 0
            if conn.application_bytes:
                self._count_protocols_buffers()

        queue_end = conn.snd.queue.end
        tcp = self._tcp
        if queue_end - conn.snd.una > self.snd_limit or tcp.budget.held > tcp.send_plenty:
            self._maybe_pause()
        if not self._is_writer_stalled:
            conn.allowed_end = queue_end + WRITE_ALLOWANCE

        if not self._writes_since_read % WRITES_PER_CHECK:
            self._check_burst()

    def send_all(self, pieces: list[BytesLike]) -> None:
        """Queue one or more pieces as a single write, so that they can share packets."""
        if not self.lost:
            conn = self.conn
            try:
                for piece in pieces[:-1]:
                    conn.send(piece)
            except Misuse:  # the connection has ended
                self._fail()
                return

        # Only the last piece triggers output and flow control.
        self.send(pieces[-1])

    def _check_burst(self) -> None:
        """Let `drain` yield if a task has written for long without doing so.

        A kernel sends the data, and learns that the peer is gone, while such a task runs. The stack needs the
        event loop for both (docs/decisions/0062-transports.md).
        """
        now = self._scheduler.clock()
        if self._wakes_at_burst != self._scheduler.wakes:  # it changes from one loop iteration to the next
            self._wakes_at_burst = self._scheduler.wakes
            self._burst_began_at = now
            self._burst_writes = 0
        self._burst_writes += WRITES_PER_CHECK

        elapsed_us = now - self._burst_began_at
        if self._burst_writes >= BURST_WRITES or elapsed_us >= BURST_US or is_turn_over():
            self._wakes_at_burst = -1
            self._let_drain_yield(max(0, MIN_BURST_US - elapsed_us) / SECOND)

    def _let_drain_yield(self, delay_s: float) -> None:
        if self.protocol_paused:
            return

        protocol: Any = self.protocol
        if hasattr(protocol, "let_drain_yield"):  # TLS has its own flow control, and knows the application
            protocol.let_drain_yield(delay_s)
        elif pauses_only_drain(protocol):
            self.protocol_paused = True
            self._is_yielding = True
            self._scheduler.loop.call_later(delay_s, self._end_yield)
            self._call_protocol("pause_writing")

    def _end_yield(self) -> None:
        """Resume the protocol, unless its write buffer has passed the high-water mark meanwhile."""
        if self._is_yielding and self.protocol_paused and not self.lost:
            if self.buffered() <= self.high_water:
                self._resume_writing()
            else:
                self._maybe_pause()  # if the send buffer has shrunk, no write has asked for `on_writable`
        self._is_yielding = False

    def is_paused_for_room(self) -> bool:
        """Return whether the protocol is paused by a full write buffer, and not only to let `drain` yield."""
        if self._is_yielding and self.buffered() <= self.high_water:
            return False
        return self.protocol_paused

    def set_limits(self, high: Any, low: Any) -> None:
        self.high_water = high
        self.low_water = low
        self._maybe_pause()

    def _maybe_pause(self) -> None:
        write_buffer_bytes = self.buffered()
        if write_buffer_bytes:
            self.conn.want_writable = True  # asks for `on_writable` when the queue shrinks
        if write_buffer_bytes <= self.high_water:
            return

        if not self._is_writer_stalled:
            self._is_writer_stalled = True
            tcp = self._tcp
            if tcp.budget.held > tcp.send_plenty:  # otherwise few writers wait, and counting would cost time
                self._count_protocols_buffers()
        if not self.protocol_paused:
            self.protocol_paused = True
            self._call_protocol("pause_writing")

    def _maybe_resume(self) -> None:
        if self.protocol_paused and self.buffered() <= self.low_water:
            self._resume_writing()

    def _resume_writing(self) -> None:
        self._is_writer_stalled = False
        if self.conn.application_bytes:
            self._count_protocols_buffers()
        self.conn.allowed_end = self.conn.snd.queue.end + WRITE_ALLOWANCE
        self.protocol_paused = False
        self._call_protocol("resume_writing")

    def _call_protocol(self, method: str) -> None:
        try:
            self._call(getattr(self.protocol, method))
        except (SystemExit, KeyboardInterrupt):
            raise
        except BaseException as exc:  # noqa: BLE001 (whatever the application raises)
            self._report(exc, f"protocol.{method}() failed")

    def on_writable(self) -> None:
        """Resume the protocol's writing or finish a pending `close`, now that the send queue has shrunk."""
        self._maybe_resume()  # the protocol may write or close here
        if self.lost:
            return
        if self.buffered():
            self.conn.want_writable = True  # each request gives only one event
        elif self.closing:
            self._close_connection(None)

    def write_eof(self) -> None:
        if self.closing or self.eof_written:
            return
        self.eof_written = True
        self.conn.shutdown(self._scheduler.clock())
        self._scheduler.wake()

    # Ending

    def close(self) -> None:
        """Stop reading, and close the connection once the write buffer is empty."""
        if self.closing:
            return
        self.closing = True

        if not self.buffered():
            self._close_connection(None)
        elif self.conn.close_reason is None:
            self.conn.want_writable = True  # `on_writable` closes it once the write buffer is empty
        else:
            self._fail()  # the write buffer can never be sent

    def abort(self, error: BaseException | None, *, sends_fin: bool) -> None:
        """End the connection without waiting for the transport's write buffer, which is dropped.

        The front of the send queue stands for data that a kernel would have accepted, so it is still sent.

        FIN follows if `sends_fin` is true, otherwise RST. If SO_LINGER is 0, the connection is reset at once
        in both cases. The protocol's `connection_lost` gets `error`.
        """
        if self.lost:
            return

        conn = self.conn
        write_buffer_bytes = self.buffered()
        if write_buffer_bytes:
            kept_bytes = conn.send_queue_bytes - write_buffer_bytes
            conn.drop_unsent(kept_bytes, keeps_fin=sends_fin)

        if sends_fin:
            self._close_connection(error)
        elif self.resets_on_close or not conn.send_queue_bytes or conn.close_reason is not None:
            self._reset(error)  # there is no data to wait for
        else:
            self._finish(error)
            DelayedReset(self._scheduler, conn)  # it takes over the connection until the data is sent

    def on_closed(self, reason: CloseReason) -> None:
        """Tell the protocol that an error has ended the connection. A normal end needs nothing here."""
        if self.lost or not self._started or reason is CloseReason.NORMAL:
            return

        has_blocked_writer = (self.protocol_paused and not self._is_yielding) or self.buffered() > 0
        if reason is CloseReason.ABORTED or reason is CloseReason.QUOTA or has_blocked_writer:
            # Our side has ended it, or a writer would wait for ever. Fail now, after the received data.
            while self.is_reading() and self.conn.recv_queue_bytes:
                self._read_data()
                if self._scheduler.account is not None:  # other VPCs run between the portions
                    self._scheduler.call_soon(self.on_closed, reason)
                    return
            self._fail()
        elif self.paused and self._is_drained_stream():
            # Reading is paused, so no read will find the error. No data is at stake, so tell the handler
            # now that its client has left.
            self._fail()
        else:
            # As with a kernel socket, the next read or write gets the error.
            self.on_readable()

    def _is_drained_stream(self) -> bool:
        """Return whether the protocol is that of juneau's asyncio streams (`streams.StreamProtocol`), its
        task has read all that arrived, and the peer has sent no FIN.
        """
        protocol: Any = self.protocol
        is_our_stream = getattr(protocol, "takes_views", False)
        if not is_our_stream or self.conn.recv_queue_bytes or self.conn.peer_closed:
            return False

        reader = reader_of(protocol)
        return reader is None or not unread_bytes(reader)

    def error(self) -> OSError | None:
        """Return the error that has ended the connection, even if the protocol has not got it yet.

        Return None if the connection is open or has ended normally.
        """
        reason = self.conn.close_reason
        if reason is CloseReason.RESET and self.conn.peer_closed:
            return os_error(errno.EPIPE)  # as on Linux after the peer's FIN
        return None if reason is None else close_error(reason)

    def _fail(self) -> None:
        if not self.lost:
            self._close_connection(self.error() or os_error(errno.EPIPE))

    def _reset(self, error: BaseException | None) -> None:
        """Send the queued data that may be sent now, as a kernel would have done within `write`, and then
        RST. Schedule `connection_lost(error)`.
        """
        now = self._scheduler.clock()
        self.conn.flush(now)
        self.conn.abort(now)
        self._finish(error)

    def _close_connection(self, error: BaseException | None) -> None:
        """Close the connection, and schedule `connection_lost(error)`.

        The stack goes on to send the queued data and then FIN. If SO_LINGER is 0, the connection is reset
        instead.
        """
        if self.resets_on_close:
            self._reset(error)
        else:
            self.conn.close(self._scheduler.clock())
            self._finish(error)

    def _finish(self, error: BaseException | None) -> None:
        """Detach from the stack's connection, and schedule `connection_lost(error)`."""
        self.closing = True
        self.lost += 1
        self.conn.user = None
        if self.conn.application_bytes:
            self._count_protocols_buffers()
        self._scheduler.wake()
        self._scheduler.call_soon(self._call_connection_lost, error)

    def _call_connection_lost(self, error: BaseException | None) -> None:
        """Call the protocol's `connection_lost`, and then let go of the protocol and the transport."""
        try:
            if self.protocol is not None:
                self._call(self.protocol.connection_lost, error)
        finally:
            self.protocol = None
            transport = self._transport
            self._transport = None  # no cycle is left for the garbage collector
            transport.on_lost()

    def _fatal_error(self, exc: BaseException, message: str) -> None:
        if not isinstance(exc, OSError):
            self._report(exc, message)
        elif self._scheduler.loop.get_debug():
            _log.debug("%r: %s", self._transport, message, exc_info=exc)
        self.force_close(exc)

    def force_close(self, exc: BaseException | None) -> None:
        """Abort the connection after the error `exc`, which `connection_lost` gets. As on a kernel socket,
        the data in the send buffer, such as a TLS alert, is still sent. FIN follows it, or RST if a write
        buffer had to be dropped. A transport that sets `is_like_kernel` gets FIN in that case too.
        """
        self.abort(exc, sends_fin=self.is_like_kernel or not self.buffered())

    def _report(self, exc: BaseException, message: str) -> None:
        self._scheduler.loop.call_exception_handler(
            {"message": message, "exception": exc, "transport": self._transport, "protocol": self.protocol}
        )
