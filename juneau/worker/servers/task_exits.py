"""Keeps SystemExit and KeyboardInterrupt of one task or callback from ending the process, and logs the errors
of a start's tasks. Its task factory also notes what `juneau tasks` cannot find out later.
"""

from __future__ import annotations

import asyncio
import logging
import weakref
from collections.abc import Coroutine
from time import monotonic
from types import CoroutineType
from typing import TYPE_CHECKING, Any, Final, TypeVar

from juneau.netstack.aio.asyncio_internals import unretrieved_error
from juneau.services.tcp_handler_runner import SERVE_CODE
from juneau.sockets.scope import current, in_start
from juneau.worker.servers import own_tasks
from juneau.worker.servers.uvicorn_internals.connections import REQUEST_COROUTINE

if TYPE_CHECKING:
    _Loop = asyncio.BaseEventLoop
else:
    _Loop = object

log = logging.getLogger(__name__)

_T = TypeVar("_T")

_AWAITED_WITHIN_S: Final = 1.0
_AIOHTTP_TASKS: Final = frozenset({"RequestHandler._handle_request", "RequestHandler.start"})
"""The coroutines of a request and of a connection in aiohttp. The second awaits the first, and closes the
connection whatever that has raised.
"""


class TaskExit(Exception):
    """A task raised SystemExit or KeyboardInterrupt, which must not terminate the process."""


class RestartingLoop(_Loop):
    """A mixin for a loop that goes on after SystemExit or KeyboardInterrupt, once `contain_exits` was called.

    That covers callbacks, and tasks that are made without the loop's factory, as aiohttp's are from Python
    3.12 on.
    """

    restarts = False

    def run_until_complete(self, future: Any) -> Any:
        main = asyncio.ensure_future(future, loop=self)
        while True:
            try:
                return super().run_until_complete(main)
            except (SystemExit, KeyboardInterrupt) as error:
                # `asyncio.Runner` cancels the main task at the first Ctrl-C, and raises at the second.
                is_interrupted = isinstance(main, asyncio.Task) and main.cancelling()
                is_of_main = main.done() and (main.cancelled() or main.exception() is not None)
                if is_interrupted or is_of_main or not self.restarts:
                    raise
                log.error("%r is ignored, because other VPCs use this process", error, exc_info=error)


def contain_exits(loop: asyncio.AbstractEventLoop) -> None:
    """Turn SystemExit and KeyboardInterrupt raised in a task into TaskExit.

    Otherwise they would stop the loop, and with it the services of all tenants.
    """
    # The tasks of handlers and requests need no wrapper, which would slow down each of them.
    # Our handlers and uvicorn's requests catch both exceptions themselves.
    unwrapped = {REQUEST_COROUTINE}
    if isinstance(loop, RestartingLoop):
        loop.restarts = True
        unwrapped |= _AIOHTTP_TASKS

    def factory(loop: asyncio.AbstractEventLoop, coro: Any, **options: Any) -> asyncio.Task[object]:
        task: Any
        if type(coro) is CoroutineType:
            if coro.__qualname__ in unwrapped:
                task = asyncio.Task(coro, loop=loop, **options)
                task.juneau_created_at = monotonic()
                return task  # type: ignore[no-any-return]
            if coro.cr_code is SERVE_CODE:  # its connection has the time of its creation
                return asyncio.Task(coro, loop=loop, **options)
        elif not asyncio.iscoroutine(coro):
            return asyncio.Task(coro, loop=loop, **options)  # it raises TypeError

        wrapper: Any = _contained(_Unstarted((coro,)))
        wrapper.__qualname__ = getattr(coro, "__qualname__", "coroutine")
        task = asyncio.Task(wrapper, loop=loop, **options)
        task.juneau_created_at = monotonic()
        parent = asyncio.current_task(loop)
        if parent is not None:  # it may be a request, whose client is then this task's too
            task.juneau_parent = weakref.ref(parent)
        watch_if_of_start(task)
        return task  # type: ignore[no-any-return]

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
