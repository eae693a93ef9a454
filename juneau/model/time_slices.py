"""Splits long work on an event loop into short turns, so that the loop handles packets and requests between.

All tasks of a loop share one time budget for each turn. Twenty busy watches therefore delay a DNS query no
longer than one does, except for the one step that each may always take.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import count
from time import perf_counter
from typing import Final, TypeVar
from weakref import WeakKeyDictionary

BUDGET_S: Final = 0.002
_STEPS: Final = 100
"""The budget under `reproducible`."""

_T = TypeVar("_T")
_deadlines: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, float]] = WeakKeyDictionary()
"""When the budget of the current turn ends. Without an entry, nobody has asked in this turn."""
_counted: Final[ContextVar[Iterator[int] | None]] = ContextVar("steps", default=None)


@contextmanager
def reproducible() -> Iterator[None]:
    """Count steps instead of time, also in new tasks, so that their order does not depend on speed."""
    token = _counted.set(count(1))
    try:
        yield
    finally:
        _counted.reset(token)


async def checkpoint() -> None:
    """Call it before each step of long work. It yields to the loop if this turn's budget is used up."""
    if (steps := _counted.get()) is not None:
        if not next(steps) % _STEPS:
            await asyncio.sleep(0)
        return
    loop = asyncio.get_running_loop()
    if perf_counter() >= _deadline(loop):
        await asyncio.sleep(0)
        _deadline(loop)  # the step that follows counts against the new turn


async def paced(items: Iterable[_T]) -> AsyncIterator[_T]:
    """Yield `items`, each after a `checkpoint`. Other tasks run meanwhile: pass a copy of shared data."""
    for item in items:
        await checkpoint()
        yield item


def _deadline(loop: asyncio.AbstractEventLoop) -> float:
    found = _deadlines.get(loop)
    if found is None:
        found = _deadlines[loop] = perf_counter() + BUDGET_S
        loop.call_soon(_deadlines.pop, loop)
    return found
