"""Tasks for asynchronous UDP handlers, with limits for running and for waiting jobs."""

from __future__ import annotations

import asyncio
import types
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Generator
from typing import Any, NamedTuple, cast

from juneau.services.limits import STOP_GRACE_S


class JobTimeout(TimeoutError):
    """The queue has cancelled a job. A plain TimeoutError is the job's own."""


class Job(NamedTuple):
    work: Awaitable[object]
    done: Callable[[object], None]
    """Called with the result of `work`."""
    failed: Callable[[BaseException], None]
    """Called with the exception that `work` or `done` raised."""


class JobQueue:
    """Runs jobs in tasks. A task ends when no job is waiting, so an idle queue has no tasks."""

    def __init__(self, *, at_once: int, depth: int, timeout_s: float) -> None:
        self._limit, self._depth, self._timeout_s = at_once, depth, timeout_s
        self._waiting: deque[Job] = deque()
        self._tasks: dict[asyncio.Task[None], Job] = {}
        """Those that will still look at `_waiting`, each with its first job."""
        self._is_closed = False

    def submit(self, job: Job) -> bool:
        """Start or queue `job`. If the queue is full, discard it and return False."""
        if len(self._tasks) < self._limit and not self._is_closed:
            self._start(job)
            return True
        if len(self._waiting) < self._depth and not self._is_closed:
            self._waiting.append(job)
            return True
        _discard(job)
        return False

    async def close(self) -> None:
        self._is_closed = True
        while self._waiting:
            _discard(self._waiting.popleft())
        await cancel_and_wait(set(self._tasks))

    def _start(self, job: Job) -> None:
        task = asyncio.get_running_loop().create_task(self._run(job))
        if not task.done():  # a task factory may have run it eagerly
            self._tasks[task] = job
            task.add_done_callback(self._replace_cancelled)

    def _replace_cancelled(self, task: asyncio.Task[None]) -> None:
        """A handler may cancel its own task, or all tasks. The jobs that wait must run nevertheless."""
        if (first := self._tasks.pop(task, None)) is None:
            return
        _discard(first)  # the task may never have begun it
        if self._waiting:
            self._start(self._waiting.popleft())

    async def _run(self, job: Job) -> None:
        while True:
            limit = asyncio.timeout(self._timeout_s)
            try:
                async with limit:
                    result = await job.work
                job.done(result)
            except asyncio.CancelledError as error:
                if _being_cancelled():
                    raise
                job.failed(error)  # the handler raised it: this task was not cancelled
            except BaseException as error:  # noqa: BLE001 - a failing handler must not affect others
                if isinstance(error, TimeoutError) and limit.expired():
                    timeout = JobTimeout(f"it was cancelled after {self._timeout_s:g} s")
                    timeout.__cause__ = error.__cause__  # which shows where it waited
                    job.failed(timeout)
                else:
                    job.failed(error)
            if not self._waiting:
                # Not in a done callback: a job that is submitted before that runs would wait for no task.
                self._tasks.pop(cast("asyncio.Task[None]", asyncio.current_task()), None)
                return
            job = self._waiting.popleft()


async def cancel_and_wait(tasks: set[asyncio.Task[None]]) -> int:
    """Cancel all tasks but the current one. Return how many have not ended after STOP_GRACE_S."""
    others = {task for task in tasks if task is not asyncio.current_task()}
    for task in others:
        task.cancel()
    if not others:
        return 0
    _, still_running = await asyncio.wait(others, timeout=STOP_GRACE_S)
    return len(still_running)


def _being_cancelled() -> bool:
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def _discard(job: Job) -> None:
    """Close the job's coroutine. Otherwise Python warns that it was never awaited."""
    close = getattr(job.work, "close", None) or getattr(job.work, "cancel", None)
    if close is not None:
        close()


def begun(work: Coroutine[Any, Any, None]) -> Coroutine[Any, Any, None]:
    """Run `work` until it first waits, as an eager task of Python 3.12 does. Return the rest."""

    @types.coroutine
    def resume(waits_for: object) -> Generator[object, None, None]:
        while True:
            try:
                try:
                    yield waits_for
                except BaseException as error:  # noqa: BLE001 - `work` gets it
                    waits_for = work.throw(error)
                else:
                    waits_for = work.send(None)
            except StopIteration:
                return

    async def rest(waits_for: object) -> None:
        await resume(waits_for)

    try:
        return rest(work.send(None))
    except StopIteration:
        return asyncio.sleep(0)
