"""The event loop of a process of services writes heartbeats to a pipe, and its parent watches them."""

from __future__ import annotations

import _thread
import asyncio
import faulthandler
import logging
import math
import os
import re
import signal
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Final

from juneau.linux.thread_cpu_timer import ThreadCpuTimer
from juneau.supervision.cpu_aware_timeouts import HeartbeatTimeout, is_stopped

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
_STDERR: Final = 2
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
        self.reports_task_switches = False
        """Whether to tell the parent when a blocked loop has gone on to another task.

        The tasks of many VPCs can wake in one iteration, for example when their database is back. Together
        they may take longer than the timeout, although none hangs, and would do so again after a restart.
        """
        self._silent_samples: float = 0  # since the last heartbeat

    async def run(self) -> None:
        # C code may keep the GIL from the thread below. This timer then expires, and dumps its traceback.
        faulthandler.register(signal.SIGRTMAX, _STDERR, all_threads=False)
        timer = ThreadCpuTimer(signal.SIGRTMAX)
        timer.set(2 * BLOCKED_S)

        # This thread is hidden from programs that join all of `threading.enumerate()`.
        _thread.start_new_thread(self._sample, (asyncio.get_running_loop(), timer))
        while True:
            self.beat()
            await asyncio.sleep(BEAT_S)

    def beat(self) -> None:
        self._silent_samples = 0
        seconds = self.time_to_start_s()
        if seconds is None:
            self._write(_BEAT)
        else:
            self._write(b"s%.0f" % min(max(seconds, 0), _FOREVER_S))

    def _sample(self, loop: asyncio.AbstractEventLoop, timer: ThreadCpuTimer) -> None:
        """Watch the loop from another thread, and dump the tracebacks once if it is blocked.

        `faulthandler.dump_traceback_later` would read the frames without the GIL. That can crash a process
        whose code runs meanwhile, as it does right after a pause.
        """
        previous = id(None)  # not the task itself, which must be freed in the loop's thread
        while not loop.is_closed():
            with suppress(MemoryError):
                time.sleep(BLOCKED_S)
                timer.set(2 * BLOCKED_S)

                self._silent_samples += 1
                if self._silent_samples == 2:
                    os.write(_STDERR, b"The event loop is blocked.\n")
                    faulthandler.dump_traceback(_STDERR)

                current = id(asyncio.current_task(loop))
                if self.reports_task_switches and current != previous:
                    self._write(_BUSY)
                previous = current
        timer.set(0)

    def pause(self) -> None:
        """Tell the parent to expect no heartbeats for now, because a debugger stops the event loop."""
        self._silent_samples = math.inf
        self._write(_PAUSED)

    def _write(self, byte: bytes) -> None:
        with suppress(BlockingIOError, BrokenPipeError):  # the parent is busy, or has exited
            os.write(self.fd, byte)


def open_pipe(ours: ExitStack, theirs: ExitStack) -> tuple[int, int]:
    """Return the parent's and the process's end of a pipe for heartbeats, which the two stacks close."""
    ends = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    ours.callback(os.close, ends[0])
    theirs.callback(os.close, ends[1])
    return ends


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
    set_silent: Callable[[bool, bool], None] = lambda is_silent, is_blocked: None,
    set_starting: Callable[[bool], None] = lambda is_starting: None,
) -> None:
    """Read the heartbeats of process `pid` from the pipe `fd`, and return when the caller must kill it.

    That is after `kill_after_s` without a heartbeat, or START_S before the first one, but never while a
    debugger has paused the heartbeats. Time in which the process waits for a CPU or is stopped counts only
    towards a wall-clock limit: three times as long, and at least 30 s. With `kills_stopped`, a process that a
    signal has stopped gets no such extension. The timeout begins anew when the process reports a task switch.

    A heartbeat may ask for more time, for a start. `set_starting` is told whether the last one has.

    `set_silent` gets the values for `ProcessStatus.is_silent` and `is_blocked`. `count` gets the events
    `worker.blocked` and `worker.killed`.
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
            set_silent(beats.endswith(_PAUSED), False)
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
        if now - last > BLOCKED_S:
            set_silent(True, silence.spent_s >= BLOCKED_S)
        if now - last > BLOCKED_S and allowed == kill_after_s and not is_blocked:
            is_blocked = True
            count("worker.blocked")
