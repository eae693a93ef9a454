"""Timeouts of equal length, on one timer.

With a timer each, the thousands of queries of a burst would time out in one event loop iteration.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from typing import Final, Generic, TypeVar

EXPIRED_AT_ONCE: Final = 16

Item = TypeVar("Item")


class Timeouts(Generic[Item]):
    def __init__(self, seconds: float, expire: Callable[[Item], None]) -> None:
        self._seconds = seconds
        self._expire = expire
        self._loop = asyncio.get_running_loop()
        self._deadlines: OrderedDict[Item, float] = OrderedDict()
        self._timer: asyncio.TimerHandle | None = None
        """The timer for the earliest deadline. It is not cancelled when its item leaves, because the next
        item would need a new one.
        """

    def add(self, item: Item) -> None:
        self._deadlines[item] = self._loop.time() + self._seconds
        if self._timer is None:
            self._arm()

    def discard(self, item: Item) -> None:
        self._deadlines.pop(item, None)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def expire_if_due(self, item: Item) -> bool:
        is_due = self._deadlines[item] <= self._loop.time()
        if is_due:
            self.discard(item)
            self._expire(item)
        return is_due

    def _arm(self) -> None:
        self._timer = None
        if self._deadlines:
            wait_s = next(iter(self._deadlines.values())) - self._loop.time()
            # At least a tick: a timer may fire early by less, and a virtual clock would then stand still.
            self._timer = self._loop.call_later(max(wait_s, 0.001), self._on_timer)

    def _on_timer(self) -> None:
        try:
            for _ in range(EXPIRED_AT_ONCE):
                if not self._deadlines or not self.expire_if_due(next(iter(self._deadlines))):
                    break
        finally:
            self._arm()
