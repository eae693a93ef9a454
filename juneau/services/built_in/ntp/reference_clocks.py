"""Reference clocks: their offsets and error bounds, and the selection among them.

All clocks here are relative to `steady_ns`, the monotonic clock in nanoseconds. That never jumps, even if the
node's clock is stepped.
"""

from __future__ import annotations

import ctypes
import time
from collections.abc import Sequence
from typing import Final, NamedTuple

from juneau.linux.libc import libc
from juneau.services.built_in.ntp.message import SECOND

NODE_STRATUM: Final = 5
"""The stratum in our replies when they have the time of the node's clock, because the kernel does not report
one. A data centre's servers have a lower one.
"""
MAX_DISTANCE: Final = 3 * SECOND
"""The largest root distance at which chronyd uses a server, by the default of its `maxdistance`."""
_TIME_ERROR: Final = 5
_LEAPS: Final = {1: 1, 2: 2}
"""The NTP leap indicator for the kernel's clock states TIME_INS and TIME_DEL."""


def steady_ns() -> int:
    return int(time.monotonic() * SECOND)


class ClockReading(NamedTuple):
    """A reading of a clock. Times are in nanoseconds."""

    offset: int
    """The nanoseconds to add to `steady_ns` to get this clock's time since 1970."""
    updated: int
    """The time at which the clock was last synchronised, as a value of `steady_ns`."""
    stratum: int
    leap: int = 0
    root_delay: int = 0
    root_dispersion: int = 0

    @property
    def distance(self) -> int:
        """The root distance, which is the reading's largest possible error in nanoseconds: half the root
        delay plus the root dispersion.
        """
        return self.root_delay // 2 + self.root_dispersion

    @property
    def warning(self) -> str:
        """Why clients ignore this clock's time although it is served, or "" if they take it."""
        if self.distance <= MAX_DISTANCE:
            return ""
        return (
            f"its root distance is {self.distance / SECOND:.1f} s, and chronyd takes no time above"
            f" {MAX_DISTANCE // SECOND} s (use a more accurate server, or raise the clients' maxdistance)"
        )


def agreeing(found: Sequence[ClockReading]) -> list[ClockReading]:
    """Return the largest group of clocks that agree (the truechimers), smallest error bound first. Return an
    empty list unless they are more than half of `found`.

    Like RFC 5905 section 11.2.1, this looks for a time that lies within the error bounds of most clocks.
    """
    best: list[ClockReading] = []
    for start in (each.offset - each.distance for each in found):
        around = [each for each in found if abs(each.offset - start) <= each.distance]
        if len(around) > len(best):
            best = around
    if 2 * len(best) <= len(found):
        return []
    return sorted(best, key=lambda each: each.distance)


class _Timeval(ctypes.Structure):
    _fields_ = (("sec", ctypes.c_long), ("usec", ctypes.c_long))


class _Timex(ctypes.Structure):
    """`struct timex` of Linux, see adjtimex(2)."""

    _fields_ = (
        ("modes", ctypes.c_uint),
        ("offset", ctypes.c_long),
        ("freq", ctypes.c_long),
        ("maxerror", ctypes.c_long),
        ("esterror", ctypes.c_long),
        ("status", ctypes.c_int),
        ("constant", ctypes.c_long),
        ("precision", ctypes.c_long),
        ("tolerance", ctypes.c_long),
        ("time", _Timeval),
        ("rest", ctypes.c_long * 20),
    )


def adjtimex() -> tuple[int, int]:
    """Return the state of the node's clock as adjtimex(2) reports it, such as 0 for TIME_OK or -1 if the call
    fails, and its largest possible error in µs. Outside Linux the state is TIME_ERROR. Changes nothing.
    """
    if not hasattr(libc, "adjtimex"):  # only Linux has it
        return _TIME_ERROR, 0
    found = _Timex(modes=0)
    return libc.adjtimex(ctypes.byref(found)), found.maxerror


def node_clock() -> ClockReading | None:
    """Return a reading of the node's clock; None if it is not synchronised."""
    state, error_us = adjtimex()
    if state < 0 or state == _TIME_ERROR:
        return None
    now = steady_ns()
    offset = time.time_ns() - now
    error = error_us * 1000 + steady_ns() - now  # this thread may have waited between reading the two clocks
    return ClockReading(offset, now, NODE_STRATUM, _LEAPS.get(state, 0), root_dispersion=error)
