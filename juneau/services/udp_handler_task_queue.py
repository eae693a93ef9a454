"""Tasks for asynchronous UDP handlers, with limits for running and for waiting jobs.

A job is the awaitable that a handler has returned for one datagram (`work`), with callbacks for its outcome.
"""

from __future__ import annotations

import asyncio
import types
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Generator
from typing import Any, NamedTuple

from juneau.services.limits import STOP_GRACE_S


class JobTimeout(TimeoutError):
    """The error that a job's `failed` callback gets when the queue has cancelled the job for taking too long.
    A plain TimeoutError comes from the job itself.
    """


class Job(NamedTuple):
    work: Awaitable[object]
    done: Callable[[object], None]
    """A callback that gets the result of `work`."""
    failed: Callable[[BaseException], None]
    """A callback that gets the exception that `work` or `done` has raised, or a JobTimeout if `work` has
    taken too long. Neither callback is called for a job that the queue discards, or cancels when it closes.
    """


class JobQueue:
    """Runs up to `at_once` jobs concurrently, in the order of their arrival, while up to `depth` more wait. A
    job is cancelled when it has run for `timeout_s`. An idle queue has no tasks.
    """

    def __init__(self, *, at_once: int, depth: int, timeout_s: float) -> None:
        self._limit = at_once
        self._timeout_s = timeout_s
        self._room = at_once + depth
        """How many more jobs may run or wait."""
        self._waiting: deque[Job] = deque()
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_closed = False

    @property
    def is_busy(self) -> bool:
        return bool(self._tasks)

    def submit(self, job: Job) -> bool:
        """Queue `job` and return True. If the queue is full or closed, discard the job and return False."""
        if self._room <= 0 or self._is_closed:
            _discard(job)
            return False
        self._room -= 1
        self._waiting.append(job)
        if len(self._tasks) < self._limit:
            self._add_task()
        return True

    async def close(self) -> None:
        self._is_closed = True
        while self._waiting:
            _discard(self._waiting.popleft())
        await cancel_and_wait(self._tasks)

    def _add_task(self) -> None:
        task = asyncio.get_running_loop().create_task(self._work())
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        """Forget the task, and start another if jobs wait."""
        self._tasks.remove(task)
        if self._waiting:
            self._add_task()

    async def _work(self) -> None:
        """Run one job. In the same task, the next one would see its context variables."""
        if not self._waiting:
            return

        job = self._waiting.popleft()
        limit = asyncio.timeout(self._timeout_s)
        try:
            async with limit:
                result = await job.work
            job.done(result)
        except asyncio.CancelledError as error:
            if _being_cancelled():
                raise
            job.failed(error)  # the handler raised it: this task was not cancelled
        except TimeoutError as error:
            job.failed(self._timeout(error) if limit.expired() else error)
        except BaseException as error:  # noqa: BLE001 - a failing handler must not affect others
            job.failed(error)
        finally:
            self._room += 1

    def _timeout(self, error: TimeoutError) -> JobTimeout:
        timeout = JobTimeout(f"it was cancelled after {self._timeout_s:g} s")
        timeout.__cause__ = error.__cause__  # which shows where the job waited
        return timeout


async def cancel_and_wait(tasks: set[asyncio.Task[None]]) -> int:
    """Cancel `tasks`, except the current task, and wait for them. Return how many have not ended after
    `STOP_GRACE_S` seconds.
    """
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
    """Run `work` until it first waits, as an eager task of Python 3.12 does. Return a coroutine that runs the
    rest.
    """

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
