"""How tests wait for something that nobody reports: `wait_until` blocks, `until` is awaited.

Both return the condition's first true value. They look often at first, and less often the longer it takes.
"""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Callable, Iterator
from typing import Any, Final, TypeVar

WAIT_TIMEOUT_S: Final = 180
"""Enough for a very busy machine, and less than the timeout of a test, which could not name the condition."""

_SHORTEST_PAUSE_S: Final = 0.001
_LONGEST_PAUSE_S: Final = 2.0
_T = TypeVar("_T")


def wait_until(condition: Callable[[], _T], timeout_s: float = WAIT_TIMEOUT_S) -> _T:
    for pause in _pauses(timeout_s, time.monotonic):
        time.sleep(pause)
        if found := condition():
            return found
    raise AssertionError(f"not true within {timeout_s:g} s: {_source(condition)}")


def wait_until_gone(find: Callable[[], object], timeout_s: float = WAIT_TIMEOUT_S) -> None:
    """Wait until `find` finds nothing. A failure shows what is left."""
    for pause in _pauses(timeout_s, time.monotonic):
        time.sleep(pause)
        if not (left := find()):
            return
    raise AssertionError(f"left after {timeout_s:g} s: {left!r:.2000}")


async def until(condition: Callable[[], Any], timeout_s: float = WAIT_TIMEOUT_S) -> Any:
    """`condition` may return a coroutine. The deadline is in real time, also if the loop's is simulated."""
    for pause in _pauses(timeout_s, asyncio.get_running_loop().time):
        if pause:
            await asyncio.sleep(pause)
        found = condition()
        if found := await found if inspect.iscoroutine(found) else found:
            return found
    raise AssertionError(f"not true within {timeout_s:g} s: {_source(condition)}")


def _pauses(timeout_s: float, clock: Callable[[], float]) -> Iterator[float]:
    """Yield the time to sleep before each look."""
    began, end = clock(), time.monotonic() + timeout_s
    yield 0
    while time.monotonic() < end:
        yield min(max((clock() - began) / 10, _SHORTEST_PAUSE_S), _LONGEST_PAUSE_S)


def _source(condition: Callable[[], object]) -> str:
    return inspect.getsource(condition).strip() if inspect.isfunction(condition) else repr(condition)


async def settle(iterations: int = 20) -> None:
    """Run the event loop until callbacks and tasks that are ready have finished."""
    for _ in range(iterations):
        await asyncio.sleep(0)
