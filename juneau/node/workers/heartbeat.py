"""The event loop of a process of services writes heartbeats to a pipe, and the daemon watches them."""

from __future__ import annotations

import _thread
import asyncio
import faulthandler
import logging
import os
import re
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from juneau.node.workers.cpu_aware_timeouts import HeartbeatTimeout, is_stopped

log = logging.getLogger(__name__)

BEAT_S: Final = 0.25
BLOCKED_S: Final = 1.0
"""After this many seconds without a heartbeat, a process counts as blocked. After up to twice as long, it
dumps the tracebacks of its threads to stderr.
"""
START_S: Final = 60.0
"""The seconds that a process has to load its services and send its first heartbeat, before it is killed. Its
time on the run queue does not count, up to a wall-clock limit of three times as long.
"""
MAX_BUSY_S: Final = 300.0
"""The longest iteration of a worker's event loop, even if it goes from task to task."""
_BEAT = b"b"
_BUSY = b"t"
_PAUSED = b"p"
_STARTING = re.compile(rb"s([0-9]{1,9})\Z")
"""A heartbeat with the seconds for which a start may block the event loop from now on."""
_FOREVER_S: Final = 999_999_999


class Heartbeat:
    def __init__(self, fd: int) -> None:
        self.fd = fd
        self.time_to_start_s: Callable[[], float | None] = lambda: None
        """Returns the time left for a start that may block the event loop, or None if there is none."""
        self._armed_at = 0.0

    async def run(self) -> None:
        while True:
            self.beat()
            await asyncio.sleep(BEAT_S)

    def beat(self) -> None:
        seconds = self.time_to_start_s()
        if seconds is None:
            self._write(_BEAT)
        else:
            self._write(b"s%.0f" % min(max(seconds, 0), _FOREVER_S))

        now = time.monotonic()
        if now - self._armed_at >= BLOCKED_S:
            self._armed_at = now
            # A thread in C writes the dump, also if Python code never lets other threads run.
            with suppress(RuntimeError, MemoryError):  # at a limit, the process can start no thread
                faulthandler.dump_traceback_later(2 * BLOCKED_S)

    def report_task_switches(self) -> None:
        """Start a thread that tells the daemon when the running loop has gone on to another task.

        The tasks of many VPCs can wake in one iteration, for example when their database is back. Together
        they may take longer than the timeout, although none hangs, and would do so again after a restart.
        """
        loop = asyncio.get_running_loop()

        def sample() -> None:
            previous = id(None)  # not the task itself, which must be freed in the loop's thread
            while not loop.is_closed():
                with suppress(MemoryError):
                    time.sleep(BLOCKED_S)
                    current = id(asyncio.current_task(loop))
                    if current != previous:
                        self._write(_BUSY)
                    previous = current

        _thread.start_new_thread(sample, ())  # hidden from programs that join all of `threading.enumerate()`

    def pause(self) -> None:
        """Tell the daemon to expect no heartbeats for now, because a debugger stops the event loop."""
        faulthandler.cancel_dump_traceback_later()
        self._armed_at = 0.0
        self._write(_PAUSED)

    def _write(self, byte: bytes) -> None:
        with suppress(BlockingIOError, BrokenPipeError):  # the daemon is busy, or has exited
            os.write(self.fd, byte)


def _read(fd: int) -> bytes:
    try:
        return os.read(fd, 1 << 16)
    except BlockingIOError:
        return b""


def read_last(fd: int, set_starting: Callable[[bool], None]) -> None:
    """Read what `watch` has missed of a process that has exited, which may have been early in a start."""
    beats = _read(fd).replace(_BUSY, b"")
    if beats:
        set_starting(_STARTING.search(beats) is not None)


async def watch(
    name: str,
    fd: int,
    pid: int,
    kill_after_s: float,
    count: Callable[[str], None],
    *,
    kills_stopped: bool = False,
    on_beat: Callable[[], None] = lambda: None,
    set_starting: Callable[[bool], None] = lambda is_starting: None,
) -> None:
    """Read the heartbeats of process `pid` from the pipe `fd`, and return when the caller must kill it.

    That is after `kill_after_s` without a heartbeat, or START_S before the first one, but never while a
    debugger has paused the heartbeats. Time in which the process waits for a CPU or is stopped counts only
    towards a wall-clock limit: three times as long, and at least 30 s. With `kills_stopped`, a process that a
    signal has stopped gets no such extension. The timeout begins anew when the process reports a task switch.

    A heartbeat may ask for more time, for a start. `set_starting` is told whether the last one has.

    `count` gets the events `worker.blocked` and `worker.killed`.
    """
    last = time.monotonic()
    allowed = START_S
    is_blocked = False
    silence: HeartbeatTimeout | None = None
    while True:
        await asyncio.sleep(BEAT_S)
        beats = _read(fd)
        now = time.monotonic()
        if _BUSY in beats and now - last < MAX_BUSY_S:
            silence = None
        beats = beats.replace(_BUSY, b"")

        if beats:
            on_beat()
            if is_blocked:
                log.warning("worker %s was blocked for %.1f s", name, now - last)
            last = now
            is_blocked = False
            silence = None
            allowed = float("inf") if beats.endswith(_PAUSED) else kill_after_s
            starting = _STARTING.search(beats)
            set_starting(starting is not None)
            if starting:
                allowed = max(allowed, int(starting[1]))
            continue
        if silence is None:
            silence = HeartbeatTimeout(pid, allowed)
        is_stopped_too_long = kills_stopped and now - last > allowed and is_stopped(pid)
        if silence.is_too_long(BEAT_S) or is_stopped_too_long:
            log.error("worker %s: blocked for %.0f s, it is killed", name, now - last)
            count("worker.killed")
            return
        if now - last > BLOCKED_S and allowed == kill_after_s and not is_blocked:
            is_blocked = True
            count("worker.blocked")
