"""The threads of a WSGI application that serves all VPCs of a worker.

Frameworks keep a database connection in each thread. So the threads last, and their number does not depend on
that of the VPCs. A VPC gets a further thread only while it has fewer than half as many as are free, so that
its slow requests leave threads for the others.
"""

from __future__ import annotations

import asyncio
import os
from collections import Counter, deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from typing import Final, TypeVar

from juneau.services.framework import CannotRun
from juneau.sockets.scope import BaseScope, current

_T = TypeVar("_T")

SIZE_VARIABLE: Final = "JUNEAU_WSGI_THREADS"
DEFAULT_SIZE: Final = 30
"""One VPC alone gets ten of these."""
MAX_SIZE: Final = 256


class WsgiPool:
    def __init__(self) -> None:
        text = os.environ.get(SIZE_VARIABLE) or str(DEFAULT_SIZE)
        if not (text.isdecimal() and 1 <= int(text) <= MAX_SIZE):
            raise CannotRun(f"the variable {SIZE_VARIABLE} is {text!r}, allowed 1 to {MAX_SIZE}")

        self._loop = asyncio.get_running_loop()
        # Each executor has one thread, which its first call starts. The last to become free is used first, so
        # no more threads start than were ever busy at once.
        self._all = [ThreadPoolExecutor(1, thread_name_prefix="WSGI") for _ in range(int(text))]
        self._free = self._all.copy()
        self._busy: Counter[BaseScope | None] = Counter()
        self._waiting: dict[BaseScope | None, deque[asyncio.Future[ThreadPoolExecutor]]] = {}

    async def run(self, function: Callable[[], _T]) -> _T:
        """Call `function` in a thread and in the caller's context, once the caller's VPC may have one."""
        vpc = current.get()
        turn: asyncio.Future[ThreadPoolExecutor] = self._loop.create_future()
        self._waiting.setdefault(vpc, deque()).append(turn)
        self._assign_threads()

        try:
            thread = await turn
        except asyncio.CancelledError:
            if not turn.cancelled():  # it has got its thread in the same iteration of the loop
                self._release(vpc, turn.result())
            raise

        try:
            call = self._loop.run_in_executor(thread, partial(copy_context().run, function))
        except RuntimeError:  # the process cannot start a thread
            self._release(vpc, self._replace(thread))
            raise

        # The thread stays busy if the request is cancelled.
        call.add_done_callback(lambda _: self._release(vpc, thread))
        return await asyncio.shield(call)

    def close(self) -> None:
        for thread in self._all:
            thread.shutdown(wait=False)

    def _replace(self, failed: ThreadPoolExecutor) -> ThreadPoolExecutor:
        """Discard an executor that has queued a call without a thread. It would run that call later."""
        failed.shutdown(wait=False, cancel_futures=True)
        thread = ThreadPoolExecutor(1, thread_name_prefix="WSGI")
        self._all[self._all.index(failed)] = thread
        return thread

    def _release(self, vpc: BaseScope | None, thread: ThreadPoolExecutor) -> None:
        self._free.append(thread)
        self._busy[vpc] -= 1
        if not self._busy[vpc]:
            del self._busy[vpc]
        self._assign_threads()

    def _assign_threads(self) -> None:
        while self._waiting:
            vpc = min(self._waiting, key=self._busy.__getitem__)
            if 2 * self._busy[vpc] >= len(self._free):
                return

            # The VPC moves to the end, so that those with equally many threads take turns.
            turns = self._waiting.pop(vpc)
            turn = turns.popleft()
            if turns:
                self._waiting[vpc] = turns

            if not turn.cancelled():
                self._busy[vpc] += 1
                turn.set_result(self._free.pop())
