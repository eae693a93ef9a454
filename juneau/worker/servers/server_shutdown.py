"""Makes web servers stop with their service, and run their hooks through `lifespans`.

A program may start them in many ways, so their classes are patched. This module has the patches of hypercorn
and aiohttp, and `uvicorn_internals.server` those of uvicorn. tests/servers/test_lifespans.py checks the
private names against the installed versions.
"""

from __future__ import annotations

import asyncio
import inspect
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final

from juneau.services.limits import GRACE_S
from juneau.worker.servers import cut_responses, own_tasks, web_servers
from juneau.worker.servers.lifespans import Hook, Lifespan, run_logged
from juneau.worker.servers.pending_shutdowns import (
    Method,
    MethodPatches,
    patch_for_services,
    pending_shutdowns,
    start_lifespan,
)
from juneau.worker.servers.uvicorn_internals import server as uvicorn_server

if TYPE_CHECKING:
    from aiohttp import web
    from hypercorn.asyncio.lifespan import Lifespan as HypercornLifespan


class Shutdowns:
    """The web servers and lifespans that a service has started in one VPC and not stopped yet. juneau shuts
    them down if the service's code ends without doing so.
    """

    def __init__(self) -> None:
        self.pending: dict[object, Hook] = {}
        """The hooks that shut down each running server and lifespan, by the library's object. A server comes
        before its lifespan.
        """
        _patch_libraries()

    async def run(self) -> None:
        while self.pending:
            await run_logged(self.pending.pop(next(iter(self.pending))))


# hypercorn, which Quart uses


async def _hypercorn_handle(real: Method, lifespan: HypercornLifespan) -> None:
    """Do nothing, in place of hypercorn's `Lifespan.handle_lifespan`. hypercorn cancels the task of that
    method when the server ends, so `_hypercorn_startup` runs the real method in another task.
    """


async def _hypercorn_startup(real: Method, lifespan: HypercornLifespan) -> None:
    lifespan.config.graceful_timeout = min(lifespan.config.graceful_timeout, GRACE_S)
    handle = inspect.unwrap(type(lifespan).handle_lifespan)
    wait_for_shutdown = lifespan.wait_for_shutdown
    task: asyncio.Task[None]

    async def startup() -> None:
        nonlocal task
        task = asyncio.create_task(handle(lifespan))
        try:
            await real(lifespan)
        except BaseException:
            task.cancel()
            raise
        if task.done():
            task.result()

    async def shutdown() -> None:
        try:
            await wait_for_shutdown()
        finally:
            task.cancel()
        if task.done():
            task.result()

    vars(lifespan)["wait_for_shutdown"] = await start_lifespan(lifespan, lifespan.app, startup, shutdown)


# aiohttp


async def _aiohttp_setup(real: Method, runner: web.AppRunner) -> None:
    """Set up an aiohttp runner so that the application's hooks run through a `Lifespan`.

    aiohttp has two signals: `on_shutdown` before it waits for open requests, and `on_cleanup` after that.
    """
    lifespan = Lifespan(runner.app)
    pending = pending_shutdowns()
    base = type(runner)
    is_shut_down = False
    failure: BaseException | None = None
    early_shutdown: asyncio.Task[None] | None = None

    async def startup() -> None:
        nonlocal is_shut_down, failure
        try:
            await real(runner)
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 (raised below, after the cleanup)
            is_shut_down = True
            failure = error

    def begin_shutdown(self: web.AppRunner) -> None:
        nonlocal is_shut_down, early_shutdown
        if not is_shut_down:
            is_shut_down = True
            early_shutdown = asyncio.create_task(run_logged(partial(base.shutdown, self)))

    async def on_shutdown(self: web.AppRunner) -> None:
        nonlocal is_shut_down
        if early_shutdown is not None:
            await early_shutdown
        elif lifespan.is_alone:
            is_shut_down = True
            await base.shutdown(self)

    async def on_cleanup(self: web.AppRunner) -> None:
        pending.pop(self, None)
        await lifespan.end()

    async def shutdown() -> None:
        if not is_shut_down:
            await run_logged(partial(base.shutdown, runner))
        if failure is not None:
            # aiohttp skips the contexts of sub-applications, so each attempt would leave their pools open.
            for exit_contexts in web_servers.take_cleanup_contexts(runner.app):
                await run_logged(exit_contexts)
        await base._cleanup_server(runner)

    runner._shutdown_timeout = min(runner._shutdown_timeout, GRACE_S)
    methods = {
        "__slots__": (),
        "shutdown": on_shutdown,
        "_cleanup_server": on_cleanup,
        "juneau_begin_shutdown": begin_shutdown,
    }
    runner.__class__ = type(base.__name__, (base,), methods)  # it has no `__dict__`
    await lifespan.start(startup, shutdown)
    if failure is not None:
        await lifespan.end()
        raise failure
    pending[runner] = runner.cleanup


def begin_aiohttp_shutdown(runner: Any) -> None:
    """Start `on_shutdown` of a service's runner in a task, once. The runner's `cleanup` waits for it."""
    runner.juneau_begin_shutdown()


# The patches

_PATCHES: Final[MethodPatches] = {
    "hypercorn.asyncio.lifespan": [
        ("Lifespan", "handle_lifespan", _hypercorn_handle),
        ("Lifespan", "wait_for_startup", _hypercorn_startup),
    ],
    "aiohttp.web_runner": [("AppRunner", "setup", _aiohttp_setup)],
}


@cache
def _patch_libraries() -> None:
    """Patch uvicorn, hypercorn and aiohttp for the rest of the process, also if they are imported later."""
    patch_for_services(uvicorn_server.PATCHES)  # `uvicorn_internals.check` reports what these lack
    patch_for_services(_PATCHES, "that an application which VPCs share is shut down only after the last VPC")
    cut_responses.patch_libraries()
    own_tasks.ANYIO_SEES_ALL.check()
    web_servers.AIOHTTP_YIELDS.check()
