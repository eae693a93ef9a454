"""Full garbage collections that juneau forces in a process of third-party services.

Python collects after so many allocations, however much the garbage holds. But juneau ends threads and VPCs,
which an ordinary server keeps, and their reference cycles hold caches and database connections. So it asks
for a collection then. One stops all VPCs, so the pause after it is a hundred times as long as it took.
"""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import Context
from time import thread_time
from typing import Final

MAX_SHARE_OF_TIME: Final = 0.01
_DELAY_S: Final = 0.5
"""A thread that was told to end needs a moment to drop its variables."""

_collector: _Collector | None = None


class _Collector:
    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._not_before = 0.0
        self._last_request = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def remaining_pause_s(self) -> float:
        return max(self._not_before - self._loop.time(), 0.0)

    def request(self) -> None:
        self._last_request = self._loop.time()
        if self._timer is None:
            # The caller's context would keep its VPC's objects alive.
            delay_s = self.remaining_pause_s() + _DELAY_S
            self._timer = self._loop.call_later(delay_s, self._collect, context=Context())

    def cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _collect(self) -> None:
        self._timer = None
        is_too_early_for_last_request = self._loop.time() - self._last_request < _DELAY_S / 2

        began = thread_time()
        gc.collect()
        took_s = thread_time() - began
        self._not_before = self._loop.time() + took_s / MAX_SHARE_OF_TIME

        if is_too_early_for_last_request:
            self.request()


@contextmanager
def enabled() -> Iterator[None]:
    """Within this context, `request` collects on the running loop. Elsewhere it does nothing."""
    global _collector
    collector = _Collector()
    _collector = collector
    try:
        yield
    finally:
        collector.cancel()
        _collector = None


def is_enabled() -> bool:
    return _collector is not None


def request() -> None:
    """Ask for a collection. All requests during a pause share the one at its end."""
    if _collector is not None:
        _collector.request()


def remaining_pause_s() -> float:
    return 0.0 if _collector is None else _collector.remaining_pause_s()
