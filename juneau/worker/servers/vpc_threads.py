"""The threads of one VPC, for `asyncio.to_thread` or a WSGI application. A worker may have 512 for all VPCs.

A thread works for one VPC only, because programs keep connections to databases in thread-local variables. It
ends after 5 s without a call. When the VPCs of a worker approach 256 threads together, each gets fewer, but
always at least one. So slow calls in some VPCs cannot stop the others.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from typing import Any, Final, TypeVar
from weakref import WeakKeyDictionary

from juneau.base import forced_collections

_T = TypeVar("_T")

MAX_FOR_WSGI: Final = 10
MAX_FOR_EXECUTOR: Final = 32
"""As many as asyncio's default executor has at most."""
SHARED: Final = 256
"""The number of threads that all VPCs of a worker share. A VPC gets a further thread if it has no more than
an eighth of the unused part of this number. So it always gets a first one, and the total can exceed this
number.
"""
IDLE_S: Final = 5.0
_RETRY_S: Final = 0.5
_RETRIES: Final = 20
"""The number of retries, half a second apart, to start a VPC's first thread when the process cannot start any
more threads. Together they last longer than an idle thread does.
"""

_TOTALS: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, int]] = WeakKeyDictionary()
"""The number of threads of all VPCs together, for each event loop."""


class Threads:
    """The threads of one VPC. Each is an executor with one thread, because a larger executor never ends idle
    threads.
    """

    def __init__(self, name: str = "WSGI", limit: int = MAX_FOR_WSGI) -> None:
        self._name = name
        self._limit = limit
        self._loop = asyncio.get_running_loop()
        self._count = 0
        self._idle: dict[ThreadPoolExecutor, asyncio.TimerHandle] = {}
        self._waiting: deque[tuple[Callable[[], object], asyncio.Future[Any]]] = deque()
        self._retry: asyncio.TimerHandle | None = None
        self._failed_retries = 0
        self._is_closed = False

    async def run(self, function: Callable[[], _T]) -> _T:
        """Like `submit`, but in the caller's context."""
        return await self.submit(partial(copy_context().run, function))

    def submit(self, function: Callable[[], _T]) -> asyncio.Future[_T]:
        """Call the function in a thread, as soon as one is free. The future raises RuntimeError if the VPC
        has no thread, and the process has been unable to start one for about 10 s.
        """
        result: asyncio.Future[_T] = self._loop.create_future()
        self._waiting.append((function, result))
        self._dispatch()
        return result

    def close(self) -> None:
        """End the idle threads now, and the others when no call is left."""
        self._is_closed = True
        for thread in list(self._idle):
            self._end(thread)

    def _dispatch(self) -> None:
        while self._waiting:
            function, result = self._waiting[0]
            thread = None if result.done() else self._take(result)
            if thread is not None:
                # The thread stays busy if `result` is cancelled, so the call has a future of its own.
                call = self._loop.run_in_executor(thread, function)
                call.add_done_callback(partial(self._on_call_done, thread, result))
            elif not result.done():
                break
            self._waiting.popleft()

        # Threads of other VPCs may end.
        if self._waiting and self._count < self._limit and self._retry is None:
            self._retry = self._loop.call_later(_RETRY_S, self._on_retry)

    def _on_retry(self) -> None:
        self._retry = None
        self._failed_retries += 1
        self._dispatch()

    def _take(self, result: asyncio.Future[Any]) -> ThreadPoolExecutor | None:
        """Return a free thread, or None. Fail `result` if waiting for one is futile."""
        if self._idle:
            thread, timer = self._idle.popitem()  # the newest, so that the others can end
            timer.cancel()
            return thread

        unused = max(SHARED - _TOTALS.get(self._loop, 0), 0)
        if self._count >= self._limit or self._count > unused // 8:
            return None

        try:
            return self._start()
        except RuntimeError as error:  # the process has reached its limit
            if not self._count and self._failed_retries >= _RETRIES:
                result.set_exception(error)
            return None

    def _start(self) -> ThreadPoolExecutor:
        thread = ThreadPoolExecutor(1, thread_name_prefix=self._name)
        thread.submit(lambda: None)  # the first call starts it
        self._add(1)
        return thread

    def _on_call_done(
        self, thread: ThreadPoolExecutor, result: asyncio.Future[Any], call: asyncio.Future[Any]
    ) -> None:
        copy_outcome(call, result)

        self._idle[thread] = self._loop.call_later(IDLE_S, self._on_idle_timeout, thread)
        self._dispatch()
        if self._is_closed:
            self.close()

    def _on_idle_timeout(self, thread: ThreadPoolExecutor) -> None:
        # An ended thread's connections stay open until a collection, beside those that its successor opens.
        # So keep the thread until one is due, unless other VPCs need its place.
        pause_s = forced_collections.remaining_pause_s()
        if pause_s and _TOTALS[self._loop] < SHARED // 2:
            self._idle[thread] = self._loop.call_later(min(pause_s, IDLE_S), self._on_idle_timeout, thread)
        else:
            self._end(thread)

    def _end(self, thread: ThreadPoolExecutor) -> None:
        self._idle.pop(thread).cancel()
        thread.shutdown(wait=False)
        self._add(-1)
        forced_collections.request()

    def _add(self, number: int) -> None:
        self._count += number
        self._failed_retries = 0
        _TOTALS[self._loop] = _TOTALS.get(self._loop, 0) + number


def copy_outcome(call: asyncio.Future[_T], result: asyncio.Future[_T]) -> None:
    if call.cancelled():
        result.cancel()
        return

    error = call.exception()
    if result.cancelled():
        return
    if error is None:
        result.set_result(call.result())
    else:
        result.set_exception(error)


async def wait_until_ended() -> None:
    """Wait until the running loop has no threads of VPCs. Call it after all of them were closed."""
    while _TOTALS.get(asyncio.get_running_loop()):  # noqa: ASYNC110 - once, at the end of the process
        await asyncio.sleep(0.01)
