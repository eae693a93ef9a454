"""Garbage collection and memory of a node: collect rarely, and return memory after many connections closed.

Once many have closed, timed checks decide whether a full collection is worth it, to return memory to the
kernel. A full collection stops all tenants: for 100 ms with ten thousand connections. Nothing here is needed
for correctness: reference counts free a closed connection, unless its handler made a reference cycle.
"""

from __future__ import annotations

import asyncio
import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from juneau.base import forced_collections
from juneau.linux import glibc_heap

_YOUNG: Final = 5_000
"""The number of new container objects that starts a collection of the youngest generation, which takes 0.2
ms. Python's default of 700 is reached by a dozen connections.
"""
_MIDDLE: Final = 20
_OLD: Final = 50

MANY_CLOSED: Final = 1_000
"""The number of closed connections after which checks for free memory begin.

That many connections leave up to 6 MiB of freed memory in the process.
"""
STILL_CLOSING: Final = 100
"""If at least this many connections have closed since the last check, a check returns no memory and is
repeated later, because more are probably about to close.
"""
MAX_IN_USE: Final = 4 / 5
"""Memory is returned only if Python's allocated memory blocks have fallen to at most this share of their
number when the checks began.
"""
FIRST_CHECK_S: Final = 1.0
LAST_CHECK_S: Final = 32.0
"""The longest delay between two checks for free memory. After memory was returned, the delay doubles with
each check, because some connections close late. The checks end when it would exceed this.
"""
TRIM_EVERY_S: Final = 30.0
_ANSWER_SENT_S: Final = 0.1


@contextmanager
def no_collections() -> Iterator[None]:
    """Disable garbage collection during imports, whose objects stay but would trigger hundreds of
    collections.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.unfreeze()  # all objects are in the oldest generation now, without a traversal
        if was_enabled:
            gc.enable()


@contextmanager
def rare_collections() -> Iterator[None]:
    """Within this context, collect garbage rarely, and skip the objects that existed before (`gc.freeze`).

    Enter it once the node has started. It first runs a full collection, and makes glibc keep freed buffers.
    """
    before = gc.get_threshold()
    return_memory()
    glibc_heap.keep_buffers()
    gc.freeze()
    gc.set_threshold(_YOUNG, _MIDDLE, _OLD)
    try:
        yield
    finally:
        gc.set_threshold(*before)
        gc.unfreeze()


@contextmanager
def ordinary_collections() -> Iterator[None]:
    """The counterpart of `rare_collections` for third-party code, whose reference cycles may hold much.

    The thresholds stay those of Python, or those that the code has set, and none of its objects is frozen.
    """
    return_memory()
    glibc_heap.keep_buffers()
    with forced_collections.enabled():
        yield


def freeze_own_objects() -> None:
    """Make all collections skip what juneau has imported. Call it before third-party code is loaded."""
    gc.collect()
    gc.freeze()


def return_memory() -> None:
    """Run a full garbage collection, and return the free part of glibc's heap to the kernel.

    Python frees memory by arenas of 1 MiB, and a few objects on free lists, which only a full collection
    empties, keep most arenas in use. glibc keeps freed memory that lies below memory in use: 50 MiB after BPF
    was loaded.
    """
    if forced_collections.is_enabled():
        forced_collections.request()  # a third-party heap may be large
    else:
        gc.collect()
    glibc_heap.trim()


async def trim_regularly() -> None:
    """Return the free part of glibc's heap to the kernel every TRIM_EVERY_S, until cancelled. Otherwise the
    buffers of the largest burst so far stay there.
    """
    while True:
        await asyncio.sleep(TRIM_EVERY_S)
        glibc_heap.trim()
        glibc_heap.keep_buffers()


def collect_recent() -> None:
    """Collect all but the oldest generation, which has the objects of long connections.

    pyroute2 leaves each netlink message in a cycle: 35 KB for each interface in a list. Some outlive a young
    collection, and would pile up for a long time.
    """
    gc.collect(1)


def collect_soon(loop: asyncio.AbstractEventLoop) -> None:
    """Collect the youngest generation after a short delay: aiohttp leaves each HTTP response, which may be
    megabytes, in a reference cycle.
    """
    loop.call_later(_ANSWER_SENT_S, gc.collect, 0)


class ClosedConnections:
    """Counts closed connections, and returns memory to the kernel after many have closed.

    It runs no timer until the count reaches MANY_CLOSED.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._closed = 0  # since the last check
        self._blocks_before = 0  # memory blocks in use
        self._wait_s = FIRST_CHECK_S
        self._timer: asyncio.TimerHandle | None = None

    def add(self) -> None:
        """Count a connection that has closed."""
        self._closed += 1
        if self._closed >= MANY_CLOSED and self._timer is None:
            self._blocks_before = sys.getallocatedblocks()
            self._wait_s = FIRST_CHECK_S
            self._start_timer()

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _start_timer(self) -> None:
        self._timer = self._loop.call_later(self._wait_s, self._check)

    def _check(self) -> None:
        closed = self._closed
        self._closed = 0
        self._timer = None
        if closed >= STILL_CLOSING:
            self._wait_s = FIRST_CHECK_S
        elif sys.getallocatedblocks() > MAX_IN_USE * self._blocks_before:
            return
        else:
            if closed or self._wait_s == FIRST_CHECK_S:
                return_memory()
            self._wait_s *= 2
        if self._wait_s <= LAST_CHECK_S:
            self._start_timer()
