"""Event loops whose clocks stand still while the process does not run.

With an ordinary loop, a pause of the process lets a timer of 50 ms fire before an answer that needs three
turns. Here a turn counts for one millisecond at most, and one in which nothing happens for ten.
"""

from __future__ import annotations

import asyncio
import heapq
import selectors
import time
import warnings
from collections.abc import Callable
from typing import Any, Final

import uvloop

_TURN_S: Final = 0.001
_WAIT_S: Final = 0.01


def micros_of(loop: asyncio.AbstractEventLoop) -> Callable[[], int]:
    """Return the loop's clock for an AsyncStack. With the real one, TCP takes a pause for lost packets."""
    return lambda: round(loop.time() * 1e6)


class _Selector(selectors.DefaultSelector):
    def __init__(self) -> None:
        super().__init__()
        self.now = self._left_at = time.monotonic()

    def select(self, timeout: float | None = None) -> Any:
        began = time.monotonic()
        self.now += min(began - self._left_at, _TURN_S)
        events = super().select(timeout and min(timeout, _WAIT_S))
        self._left_at = time.monotonic()
        if timeout is not None:
            self.now += min(self._left_at - began, timeout, _TURN_S if events else _WAIT_S)
        return events


class SteadyAsyncio(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self._steady = _Selector()
        super().__init__(self._steady)

    def time(self) -> float:
        return self._steady.now


class SteadyUvloop(uvloop.Loop):
    """libuv's clock cannot be replaced, so one of its timers drives all of ours."""

    def __init__(self) -> None:
        super().__init__()
        self._now = time.monotonic()
        self._waiting: list[asyncio.TimerHandle] = []
        self._tick()

    def time(self) -> float:
        return self._now

    def call_later(self, delay: float, callback: Callable[..., Any], *args: Any, context: Any = None) -> Any:
        return self.call_at(self._now + delay, callback, *args, context=context)

    def call_at(self, when: float, callback: Callable[..., Any], *args: Any, context: Any = None) -> Any:
        if when <= self._now:
            return self.call_soon(callback, *args, context=context)
        timer = asyncio.TimerHandle(when, callback, args, self, context)
        heapq.heappush(self._waiting, timer)
        return timer

    def close(self) -> None:
        """uvloop warns of an open socket, then closes it. If the warning raised, it would wait forever."""
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            super().close()
        for each in caught:
            warnings.warn(each.message, stacklevel=2)

    def _timer_handle_cancelled(self, timer: asyncio.TimerHandle) -> None:
        """It stays in the heap until it is due."""

    def _tick(self) -> None:
        self._now += _TURN_S
        super().call_later(_TURN_S, self._tick)
        while self._waiting and self._waiting[0].when() <= self._now:
            if not (timer := heapq.heappop(self._waiting)).cancelled():
                timer._run()
