"""Timeouts for the heartbeats and the starts of workers.

A worker's CPU time and sleep time count towards a timeout, but its time on the run queue does not. Each
timeout also has a longer wall-clock limit.
"""

from __future__ import annotations

import asyncio
import time
from typing import Final

from juneau.linux import process_stat

_STEP_S: Final = 0.1
_WITHOUT_CPU_FACTOR: Final = 3
"""The wall-clock limit for the heartbeat of a process that is starved of CPU is its normal timeout times this
factor, but at least `_WITHOUT_CPU_S` (30 s).
"""
_WITHOUT_CPU_S: Final = 30.0
"""The floor, in seconds, of the wall-clock limit for the heartbeat of a process that is starved of CPU."""
_WANTS_TO_RUN: Final = ("R", "D", "T")
"""The states in /proc/PID/stat for runnable, uninterruptible sleep, and stopped by a signal."""


class UnstarvedTime:
    """Measures a process's CPU time plus sleep time, from the creation of this object."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._spent_s = 0.0
        _, self._cpu_s = _state(pid)

    def after(self, step_s: float) -> float:
        """Return the seconds measured so far.

        Call it after each sleep, with its planned length as `step_s`.
        """
        before_s = self._cpu_s
        wants_to_run, self._cpu_s = _state(self._pid)
        self._spent_s += self._cpu_s - before_s if wants_to_run else step_s
        return self._spent_s


class HeartbeatTimeout:
    """The timeout for a process's next heartbeat.

    It expires after `allowed_s` of the process's CPU time and sleep time. In any case, it expires after three
    times as much wall-clock time, or 30 s if that is longer.
    """

    def __init__(self, pid: int, allowed_s: float) -> None:
        self._own_time = UnstarvedTime(pid)
        self.spent_s = 0.0
        self._allowed_s = allowed_s
        self._end = time.monotonic() + max(_WITHOUT_CPU_FACTOR * allowed_s, _WITHOUT_CPU_S)

    def is_too_long(self, step_s: float) -> bool:
        """Return whether the timeout has expired. Call it after each sleep, with its planned length as
        `step_s`.
        """
        self.spent_s = self._own_time.after(step_s)
        return self.spent_s > self._allowed_s or time.monotonic() > self._end


async def sleep_for(pid: int, seconds: float) -> None:
    """Wait until a process has had `seconds` of CPU time and sleep time. If it is starved of CPU, give up
    after three times `seconds`, or 30 s if that is longer.
    """
    timeout = HeartbeatTimeout(pid, seconds)
    while not timeout.is_too_long(_STEP_S):  # noqa: ASYNC110 - /proc has no events
        await asyncio.sleep(_STEP_S)


def cpu_seconds(pid: int) -> float:
    return _state(pid)[1]


def is_stopped(pid: int) -> bool:
    stat = process_stat.read(pid)
    return stat is not None and stat.state == "T"


def _state(pid: int) -> tuple[bool, float]:
    """Return whether a process is runnable, in disk sleep or stopped, and its CPU time in seconds.

    A process that has exited gives (False, 0.0). See proc(5), stat.
    """
    stat = process_stat.read(pid)
    if stat is None:
        return False, 0.0
    return stat.state in _WANTS_TO_RUN, stat.cpu_s
