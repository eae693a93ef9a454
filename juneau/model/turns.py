"""Splits long work on an event loop into short turns, so that the loop handles packets and requests between.

All tasks of a loop share one time budget for each turn. Twenty busy watches therefore delay a DNS query no
longer than one does, except for the one step that each may always take.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from time import perf_counter
from typing import Final, TypeVar
from weakref import WeakKeyDictionary

BUDGET_S: Final = 0.002

_T = TypeVar("_T")
_deadlines: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, float]] = WeakKeyDictionary()
"""When the budget of the current turn ends. Without an entry, nobody has asked in this turn."""


async def checkpoint() -> None:
    """Call it before each step of long work. It yields to the loop if this turn's budget is used up."""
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
