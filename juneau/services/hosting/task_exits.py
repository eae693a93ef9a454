"""Keeps SystemExit and KeyboardInterrupt of one task from ending the process, and logs the errors of a
start's tasks.
"""

from __future__ import annotations

import asyncio
import logging
import weakref
from collections.abc import Coroutine
from types import CoroutineType
from typing import Any, Final, TypeVar

from juneau.netstack.aio.asyncio_internals import unretrieved_error
from juneau.services.hosting import own_tasks
from juneau.services.tcp_handler_runner import SERVE_CODE
from juneau.sockets.scope import current, in_start

log = logging.getLogger(__name__)

_T = TypeVar("_T")

_AWAITED_WITHIN_S: Final = 1.0


class TaskExit(Exception):
    """A task raised SystemExit or KeyboardInterrupt, which must not terminate the process."""


def contain_exits(loop: asyncio.AbstractEventLoop) -> None:
    """Turn SystemExit and KeyboardInterrupt raised in a task into TaskExit.

    Otherwise they would stop the loop, and with it the services of all tenants.
    """

    def factory(
        loop: asyncio.AbstractEventLoop, coro: Coroutine[object, object, object], **options: Any
    ) -> asyncio.Task[object]:
        if type(coro) is CoroutineType:
            # A handler's task catches them itself, because a wrapper would slow down each request.
            is_wrapped = coro.cr_code is not SERVE_CODE
        else:
            is_wrapped = asyncio.iscoroutine(coro)  # otherwise the task raises TypeError
        if is_wrapped:
            wrapper: Any = _contained(_Unstarted((coro,)))
            wrapper.__qualname__ = getattr(coro, "__qualname__", "coroutine")
            coro = wrapper

        task = asyncio.Task(coro, loop=loop, **options)
        if is_wrapped:
            watch_if_of_start(task)
        return task

    loop.set_task_factory(factory)  # type: ignore[arg-type]


def watch_if_of_start(task: asyncio.Task[object]) -> None:
    """If a start is creating this task, log its error unless something awaits it.

    asyncio logs an error only when its task is freed, and a service keeps its tasks in attributes.
    """
    if in_start.get():
        task.add_done_callback(_on_task_of_start_done)


def _on_task_of_start_done(task: asyncio.Task[object]) -> None:
    if unretrieved_error(task) is not None:
        task.get_loop().call_later(_AWAITED_WITHIN_S, _log_unless_awaited, weakref.ref(task))


def _log_unless_awaited(reference: weakref.ref[asyncio.Task[object]]) -> None:
    task = reference()
    if task is None or unretrieved_error(task) is None:
        return

    router = getattr(current.get(), "router", None)
    place = "" if router is None else f" in VPC {router.vpc.name}"
    log.warning(
        "the task %s of a start has failed%s (run lasting work in `serve`, which is restarted)",
        *(own_tasks.function_name(task), place),
        exc_info=unretrieved_error(task),
    )


class _Unstarted(list[Coroutine[object, object, _T]]):
    """Holds a coroutine until its task starts, and closes the coroutine if the task is cancelled before
    that.
    """

    __slots__ = ()

    def __del__(self) -> None:
        if self:
            self[0].close()


async def _contained(unstarted: _Unstarted[_T]) -> _T:
    try:
        return await unstarted.pop()
    except (SystemExit, KeyboardInterrupt) as error:
        raise TaskExit(f"a task ended with {error!r}") from error
