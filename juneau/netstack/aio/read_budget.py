"""Limits how long the tasks that read one stack's streams can keep the event loop from other stacks.

A read does not suspend while its StreamReader has data. So a handler that gets thousands of short messages at
once would process all of them in one iteration of the loop, and every other VPC would wait. All readers of a
stack share one budget, because a tenant could otherwise multiply it by opening more connections. See
docs/decisions/0062-transports.md.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final

from juneau.netstack.types import Micros

READS_PER_CHECK: Final = 8
"""The budget is checked once in this many reads that find data waiting, because a check reads the clock."""
BUDGET_US: Final = 2_000
"""The microseconds from the first check in a loop iteration until the budget is used up."""
MAX_CHECKS: Final = 128
"""The checks in one loop iteration after which the budget is used up too. Virtual time stands still while a
task runs, so without this limit a read would never yield in a test.
"""
READERS_PER_ITERATION: Final = 8
"""How many of the waiting readers continue in one loop iteration. Each of them gets at least one read."""


class Countdown:
    """The reads that are left until a reader must call `ReadBudget.is_used_up`."""

    __slots__ = ("reads_left",)

    def __init__(self, reads_left: int) -> None:
        self.reads_left = reads_left


class ReadBudget:
    def __init__(self, loop: asyncio.AbstractEventLoop, clock: Callable[[], Micros]) -> None:
        self.countdown = Countdown(READS_PER_CHECK)
        self._loop = loop
        self._clock = clock
        self._ends_at: Micros | None = None  # None until the first check of a loop iteration
        self._checks = 0
        self._waiting: deque[asyncio.Future[None]] = deque()
        self._is_renewal_scheduled = False

    def is_used_up(self) -> bool:
        """Return whether a reader must await `renewed` before its next read."""
        now = self._clock()
        if self._ends_at is None:
            self._ends_at = now + BUDGET_US
            self._checks = 0
            self._schedule_renewal()

        self._checks += 1
        is_used_up = now >= self._ends_at or self._checks >= MAX_CHECKS

        # Once the budget is used up, every reader of the stack must learn that at its next read.
        self.countdown.reads_left = 0 if is_used_up else READS_PER_CHECK
        return is_used_up

    def renewed(self) -> asyncio.Future[None]:
        """Return a future that is done when the caller may read again. Readers continue in the order in which
        they began to wait.
        """
        waiter: asyncio.Future[None] = self._loop.create_future()
        self._waiting.append(waiter)
        self._schedule_renewal()
        return waiter

    def _schedule_renewal(self) -> None:
        if not self._is_renewal_scheduled:
            self._is_renewal_scheduled = True
            self._loop.call_soon(self._renew)

    def _renew(self) -> None:
        self._is_renewal_scheduled = False
        self._ends_at = None

        for _ in range(min(READERS_PER_ITERATION, len(self._waiting))):
            waiter = self._waiting.popleft()
            if not waiter.done():  # its task may have been cancelled
                waiter.set_result(None)
        if self._waiting:
            self._schedule_renewal()
