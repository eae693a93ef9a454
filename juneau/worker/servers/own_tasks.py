"""In the code of a service, `asyncio.all_tasks` has only the tasks of that service in that VPC.

Many programs cancel all tasks when they end. That must not reach other VPCs, or juneau itself.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import Any, Final

from juneau.base.import_patches import ImportPatches, Patch
from juneau.netstack.aio.asyncio_internals import context_of, running_loop
from juneau.sockets.scope import BaseScope, current
from juneau.worker.servers.anyio_threads import with_limiter_of_vpc

END_S: Final = 1.0
"""The number of seconds that `cancel_rest` waits for the tasks that it has cancelled."""

_hidden: Final[set[asyncio.Task[Any] | None]] = set()


def all_tasks(loop: asyncio.AbstractEventLoop | None = None) -> set[asyncio.Task[Any]]:
    """Return the unfinished tasks that the running code may see: in a service, those of that service in its
    VPC, and elsewhere all. For the loop of a blocking `def main()`, they are the tasks that were created
    through that loop. This replaces `asyncio.all_tasks`.
    """
    made = getattr(loop, "program_tasks", None)
    if made is not None:  # the loop of a blocking function
        return {task for task in made if not task.done()}
    tasks = asyncio.tasks.all_tasks(loop)
    scope = current.get()
    if scope is None:
        return tasks
    visible = {task for task in tasks - _hidden if scope_of(task) is scope}
    if running_loop() is not None:
        visible |= tasks & {asyncio.current_task()}  # a callback's context need not be that of its task
    return visible


def _patch_anyio(backend: Any) -> Iterator[Patch]:
    yield backend, "all_tasks", lambda _: lambda loop=None: asyncio.tasks.all_tasks(loop)
    yield backend.AsyncIOBackend, "run_sync_in_worker_thread", with_limiter_of_vpc


ANYIO_SEES_ALL: Final = ImportPatches(
    {"anyio._backends._asyncio": _patch_anyio}, "that each VPC has its own share of anyio's threads"
)
"""A patch that lets anyio see all tasks of the event loop. anyio ties its worker threads to the loop's main
task. If it could not find that task, it would start a thread for each request. It also installs
`anyio_threads`.
"""


async def cancel_rest(is_ended: Callable[[BaseScope | None], bool]) -> None:
    """Cancel the tasks, except the current one, for whose scope `is_ended` returns True, and wait up to
    `END_S` for them. A scope is one service in one VPC; it is None for a task of no service.
    """
    others = asyncio.tasks.all_tasks() - {asyncio.current_task()}
    await cancel([task for task in others if is_ended(scope_of(task))])


async def cancel(tasks: Collection[asyncio.Task[Any]]) -> None:
    """Cancel the tasks, and wait up to `END_S` for them."""
    if tasks:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks, timeout=END_S)


@contextmanager
def hidden() -> Iterator[None]:
    """Hide the current task from a service's `all_tasks` during this block.

    The current task waits for a service's blocking function. If that function waited for all tasks, including
    this one, the two would deadlock.
    """
    task = asyncio.current_task()
    _hidden.add(task)
    try:
        yield
    finally:
        _hidden.discard(task)


def scope_of(source: object) -> BaseScope | None:
    """Return the scope (one service in one VPC) in which `source`, a task or a callback's handle, runs.
    Return None if it belongs to no service, or is a plain future.
    """
    context = context_of(source)
    return context.get(current) if context is not None else None


def of_scope(scope: BaseScope) -> list[asyncio.Task[Any]]:
    return [task for task in asyncio.tasks.all_tasks() if scope_of(task) is scope]


def move(task: asyncio.Task[Any], scope: BaseScope) -> None:
    """Make another task than the current one belong to `scope`."""
    context = context_of(task)
    if context is not None:
        context.run(scope.enter)


def function_name(task: asyncio.Task[Any]) -> str:
    """Return the qualified name of what a task runs. Task factories that wrap it keep that name."""
    coroutine = task.get_coro()
    return str(getattr(coroutine, "__qualname__", type(coroutine).__qualname__))
