"""Reads the TAP, one batch per queue and event loop iteration; reattaches if the device fails.

Waking a sleeping CPU, with cold caches, takes longer than the work for a small packet. So when a batch comes
within 200 µs of the previous batch, the event loop busy-polls for the next one, by default for 100 µs. That
is the time in which a peer on the same machine answers; with 50 µs, many replies come just too late. When
polling finds a frame, only that frame is read, because a second frame is unlikely, and another read would
delay the reply.

The price is that polling takes two thirds of a CPU if a packet comes every 150 µs. Unlike with
`SO_BUSY_POLL`, only one process spends this CPU time. Infrequent packets never start polling.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections import Counter, deque
from collections.abc import Callable
from typing import Final

from juneau.base.backoff import Backoff
from juneau.netstack.aio.io_scheduler import PAUSE, QUIET_STEPS, monotonic_us
from juneau.netstack.types import SECOND, Micros
from juneau.packetplane.io.dispatcher import Dispatcher
from juneau.packetplane.io.tap import Tap
from juneau.packetplane.types import PlaneError, PlaneSettings

_log = logging.getLogger(__name__)

_RETRIES: Final = Backoff(0.05, 5.0)
_MAX_POLL_GAP_US: Final = 200
"""The most microseconds between two batches after which the event loop polls for the next one instead of
sleeping. That also needs `busy_poll_us` above 0, and a last frame of at most `_SMALL_BYTES`.
"""
_SMALL_BYTES: Final = 2_048
"""The size of the largest frame after which the event loop busy-polls for the next one.

Larger frames are GSO packets. They carry bulk data, for which larger batches are better.
"""


class TapReader:
    """Reads the queues of a TAP. It counts `rx.frames`, `rx.batches`, `rx.read_error` and `rx.reopened`."""

    def __init__(
        self,
        tap: Tap,
        dispatcher: Dispatcher,
        settings: PlaneSettings,
        counters: Counter[str],
        on_reopened: Callable[[Tap], None],
    ) -> None:
        """Pass the frames of `tap` to `dispatcher`. After a failure, `on_reopened` gets the new Tap, whose
        ifindex may differ.
        """
        self.tap = tap
        self._dispatcher = dispatcher
        self._settings = settings
        self._counters = counters
        self._on_reopened = on_reopened
        self._loop: asyncio.AbstractEventLoop | None = None
        self._reads: list[Callable[[], bytes | None]] = []  # one for each queue, while the TAP is being read
        self._retry: asyncio.TimerHandle | None = None  # the next attempt to reopen a failed TAP
        self._retry_s = _RETRIES.first_s

        # Busy polling keeps the event loop awake while batches follow each other closely.
        self._last_at: Micros = 0  # when the last batch was read
        self._quiet_batches = 0
        """How many more batches must follow the last pause before busy polling may begin."""
        self._max_poll_gap_us = _MAX_POLL_GAP_US if settings.busy_poll_us else -1  # -1: never poll
        self._is_polling = False
        self._polls_since_batch = 0
        """The number of event loop iterations since the last batch, while busy polling."""

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._add_readers(loop)

    def stop(self) -> None:
        """Stop reading the TAP, or stop trying to reopen it if it has failed."""
        if self._loop is None:
            return
        if self._retry is not None:
            self._retry.cancel()
            self._retry = None
        else:
            self._remove_readers(self._loop)
        self._loop = None

    def _add_readers(self, loop: asyncio.AbstractEventLoop) -> None:
        for fd, read in self.tap.reads():
            loop.add_reader(fd, self._on_readable, read)
            self._reads.append(read)

    def _remove_readers(self, loop: asyncio.AbstractEventLoop) -> None:
        for fd in self.tap.fds:
            loop.remove_reader(fd)
        self._reads = []

    def read_queued(self, limit_s: float) -> None:
        """Deliver the frames that wait in the TAP now, one batch of each queue after the other, for at most
        about `limit_s` seconds.

        The kernel does not tell how many frames a queue has. But they are all read once the queue was found
        empty, or has given as many frames as it can hold. So later frames cannot keep a queue in this loop.
        """
        dispatcher = self._dispatcher
        deadline = monotonic_us() + int(limit_s * SECOND)
        queues = deque((read, self._settings.tap_queue_frames) for read in self._reads)
        while queues and self._reads and monotonic_us() < deadline:
            read, frames_left = queues.popleft()
            unfinished_reads = dispatcher.unfinished_reads
            frames_left -= self._read_frames(read, is_alone=False)
            if frames_left > 0 and dispatcher.unfinished_reads != unfinished_reads:
                queues.append((read, frames_left))

    def _read_frames(self, read: Callable[[], bytes | None], *, is_alone: bool) -> int:
        """Deliver one batch of a queue, or only one frame. Return the number of frames."""
        try:
            if is_alone:
                frames_read = self._dispatcher.read_one(read)
            else:
                frames_read = self._dispatcher.read_batch(read, self._settings.frame_budget)
        except OSError as err:
            self._on_broken(err)
            return 0
        self._counters["rx.frames"] += frames_read
        self._counters["rx.batches"] += 1
        return frames_read

    def _on_readable(self, read: Callable[[], bytes | None]) -> None:
        """Deliver the frames of one queue of the TAP, and start busy polling if traffic is dense."""
        # If the last poll has found nothing, this frame is probably alone.
        self._read_frames(read, is_alone=self._polls_since_batch > 1)

        # The first few batches after an idle time never start polling. They may be a single request, whose
        # packets are close together although nothing follows.
        now = monotonic_us()
        gap = now - self._last_at
        if gap > PAUSE:
            self._quiet_batches = QUIET_STEPS
        elif self._quiet_batches:
            self._quiet_batches -= 1
        elif (
            gap <= self._max_poll_gap_us
            and not self._is_polling
            and self._dispatcher.last_bytes <= _SMALL_BYTES  # bulk data gains more from larger batches
        ):
            self._schedule_poll()
        self._last_at = now
        self._polls_since_batch = 0

    def _schedule_poll(self) -> None:
        self._is_polling = self._loop is not None
        if self._loop is not None:
            self._loop.call_soon(self._poll)

    def _poll(self) -> None:
        """Keep the event loop from sleeping, by scheduling this callback again until `busy_poll_us` have
        passed since the last batch.

        Sleeping and waking up take as long as all the work of a round trip.
        """
        self._is_polling = False
        if monotonic_us() - self._last_at < self._settings.busy_poll_us:
            self._polls_since_batch += 1
            self._schedule_poll()
        else:
            self._polls_since_batch = 0

    def _on_broken(self, err: OSError) -> None:
        """Handle a failed read, such as EBADFD or EIO after the device was removed.

        Close the TAP and open it again, with growing delays, until that works.
        """
        if not self.tap.fds:
            return  # another queue already reported the failure
        self._counters["rx.read_error"] += 1
        _log.error("read tap %s: %s (attaching again)", self.tap.name, err.strerror)
        if self._loop is None:
            return
        self._remove_readers(self._loop)
        self.tap.close()
        self._retry = self._loop.call_later(self._retry_s, self._reopen)

    def _reopen(self) -> None:
        """Try to open the failed TAP again and resume reading. If that fails, retry after a longer delay."""
        loop = self._loop
        self._retry = None
        if loop is None:
            return  # the reader was stopped
        try:
            self.tap = Tap.open(self._settings)
            self._on_reopened(self.tap)
        except PlaneError as err:
            self.tap.close()  # the new TAP is open if it was the callback that failed
            self._retry_s = _RETRIES.after(self._retry_s)
            _log.error("%s; trying again in %.1f s", err, self._retry_s)
            self._retry = loop.call_later(self._retry_s, self._reopen)
            return
        self._retry_s = _RETRIES.first_s
        self._counters["rx.reopened"] += 1
        self._add_readers(loop)


class WorkerTapReader(TapReader):
    def _on_broken(self, err: OSError) -> None:
        """Log the error, and end this worker process at once. It cannot reopen the TAP itself, so the node
        daemon starts a new process.
        """
        _log.error("read the TAP: %s", err)
        os._exit(1)
