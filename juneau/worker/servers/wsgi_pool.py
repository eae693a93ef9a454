"""The threads of a WSGI application that serves all VPCs of a worker.

Frameworks keep a database connection in each thread. So the threads last, and their number does not depend on
that of the VPCs. A VPC gets a further thread only while it has fewer than half as many as are free, so that
its slow requests leave threads for the others.

A thread cannot be cancelled. So if all of a VPC's threads hang, the pool can only report that.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
import threading
import traceback
from collections import Counter, deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeVar

from juneau.services import readiness
from juneau.services.framework import CannotRun
from juneau.sockets.scope import BaseScope, current

log = logging.getLogger(__name__)

_T = TypeVar("_T")

SIZE_VARIABLE: Final = "JUNEAU_WSGI_THREADS"
DEFAULT_SIZE: Final = 30
"""One VPC alone gets ten of these."""
MAX_SIZE: Final = 256
STUCK_S: Final = 30.0
_CHECK_EVERY_S: Final = 1.0


@dataclass(slots=True)
class _Request:
    """A request that has a thread."""

    vpc: BaseScope | None
    began_at: float
    has_response: Callable[[], bool]
    thread_id: int = 0
    is_logged: bool = False

    def run(self, function: Callable[[], _T]) -> _T:
        self.thread_id = threading.get_ident()
        return function()

    def is_stuck(self, now: float) -> bool:
        return now - self.began_at >= STUCK_S and not self.has_response()

    def log_stack_once(self) -> None:
        frame = sys._current_frames().get(self.thread_id)
        if frame is not None and not self.is_logged:
            self.is_logged = True
            log.warning("the oldest stuck thread is at:\n%s", "".join(traceback.format_stack(frame)).rstrip())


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

        self._running: dict[ThreadPoolExecutor, _Request] = {}  # the oldest first
        self._stuck_vpcs: set[BaseScope | None] = set()
        self._next_check: asyncio.TimerHandle | None = None
        self._context = copy_context()  # of no VPC

    async def run(self, function: Callable[[], _T], has_response: Callable[[], bool]) -> _T:
        """Call `function` in a thread and in the caller's context, once the caller's VPC may have one.

        A call whose response has begun, such as an event stream, is never taken for stuck.
        """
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

        request = _Request(vpc, self._loop.time(), has_response)
        try:
            call = self._loop.run_in_executor(thread, partial(copy_context().run, request.run, function))
        except RuntimeError:  # the process cannot start a thread
            self._release(vpc, self._replace(thread))
            raise

        self._running[thread] = request
        self._schedule_check()

        # The thread stays busy if the request is cancelled.
        call.add_done_callback(lambda _: self._release(vpc, thread))
        return await asyncio.shield(call)

    def close(self) -> None:
        if self._next_check is not None:
            self._next_check.cancel()
        for thread in self._all:
            thread.shutdown(wait=False)

    def _replace(self, failed: ThreadPoolExecutor) -> ThreadPoolExecutor:
        """Discard an executor that has queued a call without a thread. It would run that call later."""
        failed.shutdown(wait=False, cancel_futures=True)
        thread = ThreadPoolExecutor(1, thread_name_prefix="WSGI")
        self._all[self._all.index(failed)] = thread
        return thread

    def _release(self, vpc: BaseScope | None, thread: ThreadPoolExecutor) -> None:
        self._running.pop(thread, None)
        self._free.append(thread)
        self._busy[vpc] -= 1
        if not self._busy[vpc]:
            del self._busy[vpc]
        self._assign_threads()

    def _is_at_quota(self, vpc: BaseScope | None) -> bool:
        return 2 * self._busy[vpc] >= len(self._free)

    def _assign_threads(self) -> None:
        while self._waiting:
            vpc = min(self._waiting, key=self._busy.__getitem__)
            if self._is_at_quota(vpc):
                return

            # The VPC moves to the end, so that those with equally many threads take turns.
            turns = self._waiting.pop(vpc)
            turn = turns.popleft()
            if turns:
                self._waiting[vpc] = turns

            if not turn.cancelled():
                self._busy[vpc] += 1
                turn.set_result(self._free.pop())

    # Stuck threads

    def _schedule_check(self) -> None:
        if self._next_check is None and any(map(self._is_at_quota, self._busy)):
            self._next_check = self._loop.call_later(_CHECK_EVERY_S, self._check, context=self._context)

    def _check(self) -> None:
        """Report the VPCs that can get no further thread, and whose threads are all stuck."""
        now = self._loop.time()
        of_all = list(self._running.values())
        stuck_vpcs = set()
        for vpc in filter(self._is_at_quota, dict.fromkeys([*self._busy, *self._waiting])):
            # A VPC without a thread waits for those of the others.
            requests = [request for request in of_all if request.vpc is vpc] or of_all
            if requests and all(request.is_stuck(now) for request in requests):
                stuck_vpcs.add(vpc)
                readiness.set_observed(vpc, f"all its WSGI threads have been stuck for {STUCK_S:g} s")
                requests[0].log_stack_once()

        for vpc in self._stuck_vpcs - stuck_vpcs:
            readiness.set_observed(vpc, "")
        self._stuck_vpcs = stuck_vpcs

        self._next_check = None
        self._schedule_check()
