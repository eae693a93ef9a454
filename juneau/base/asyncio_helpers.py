"""Helpers for the steps of long operations: progress reports, failed steps, and cancellation."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from functools import wraps
from typing import Any, Final, ParamSpec, TypeAlias, TypeVar

log = logging.getLogger(__name__)

Report: TypeAlias = Callable[[str], None]
"""A progress callback. It gets a short lower-case text when a step begins, and "" after the last step."""

_POLL_S: Final = 0.01
_P = ParamSpec("_P")
_T = TypeVar("_T")
_Error = TypeVar("_Error", bound=Exception)


def silent(_: str) -> None:
    pass


def is_uvloop_tls(transport: asyncio.BaseTransport) -> bool:
    return type(transport).__module__.startswith("uvloop") and hasattr(transport, "set_read_buffer_limits")


def keep_tls_data_until_read(transport: Any) -> None:
    """Prevent a TLS transport of uvloop from losing the end of its data. Other transports stay unchanged.

    While its protocol has paused reading, such a transport still reads up to 256 KiB from its socket. If it
    then reads the peer's FIN, it discards all that. With a limit of one byte, it stops reading instead.
    """
    if is_uvloop_tls(transport) and not transport.is_closing():
        transport.set_read_buffer_limits(high=1, low=0)


async def until(condition: Callable[[], bool]) -> None:
    """Poll until `condition` holds."""
    while True:
        if condition():
            return
        await asyncio.sleep(_POLL_S)


class Changes:
    """Lets tasks wait for conditions, which are checked again after each `notify`."""

    def __init__(self) -> None:
        self._changed = asyncio.Event()

    def notify(self) -> None:
        self._changed.set()

    async def until(self, condition: Callable[[], object], timeout_s: float | None = None) -> bool:
        """Wait until `condition` holds, or for `timeout_s` seconds. Return whether it holds."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not condition():
                    self._changed.clear()
                    await self._changed.wait()
        return bool(condition())


class BackgroundTasks:
    """Tasks that nobody awaits. The error of one is logged."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work, name=self._name)
        self._tasks.add(task)
        task.add_done_callback(self._forget)

    def _forget(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:
            log.error("%s has failed", self._name, exc_info=task.exception())

    async def cancel(self) -> None:
        """Cancel the tasks and wait for them, also for those that they start as they end."""
        while self._tasks:
            for task in self._tasks:
                task.cancel()
            await asyncio.wait(self._tasks)


async def first_of(*steps: Awaitable[object]) -> None:
    """Run the steps concurrently until one ends, then cancel and await the others. If the step that ended has
    raised an error, raise it.
    """
    tasks = [asyncio.ensure_future(step) for step in steps]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    for task in done:
        task.result()


async def attempt(what: str, step: Awaitable[object]) -> None:
    """Await `step`, and log its error with the message `what` instead of raising it, so that a tear-down
    continues.
    """
    try:
        await step
    except Exception:
        log.exception("%s", what)


@contextmanager
def postponed(kind: type[_Error], errors: list[_Error]) -> Iterator[None]:
    """Catch an exception of type `kind` in this block and append it to `errors`, so that the caller can raise
    it after other steps.
    """
    try:
        yield
    except kind as error:
        errors.append(error)


async def finish(step: Awaitable[_T], then: Callable[[_T], object] = lambda _: None) -> _T:
    """Await `step` to its end and return its result. If the caller is cancelled meanwhile, CancelledError is
    raised only after `step` has ended.

    If `step` succeeds, `then` is called with the result, also after a cancellation, so that what `step` made
    can be removed later.
    """
    future = asyncio.ensure_future(step)
    try:
        result = await asyncio.shield(future)
    except asyncio.CancelledError:
        await asyncio.wait([future])
        if not future.cancelled() and future.exception() is None:
            then(future.result())
        raise
    then(result)
    return result


def uninterrupted(work: Callable[_P, Coroutine[Any, Any, _T]]) -> Callable[_P, Coroutine[Any, Any, _T]]:
    """Decorate a function that must not stop halfway: it runs to its end even if its caller is cancelled."""

    @wraps(work)
    async def run(*args: _P.args, **kwargs: _P.kwargs) -> _T:
        return await finish(work(*args, **kwargs))

    return run


class HandoverLock(asyncio.Lock):
    """A lock that its holder can release to waiters between the steps of long work."""

    async def hand_over(self) -> None:
        """Let the event loop and all waiters run. The caller holds the lock again afterwards."""
        self.release()
        await finish(self.acquire())


async def in_thread(work: Callable[[], _T]) -> _T:
    """Run blocking `work` in a thread, and wait for its end even if the caller is cancelled."""
    return await finish(asyncio.get_running_loop().run_in_executor(None, work))
