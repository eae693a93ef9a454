"""Makes a `uvicorn.Server` stop with its service, and runs an application's hooks through `lifespans`.

A program may start uvicorn in many ways, so its classes are patched.
"""

from __future__ import annotations

import asyncio
import inspect
import sys
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING, Any, Final, NoReturn

from juneau.services.framework import CannotRun
from juneau.services.limits import GRACE_S
from juneau.worker.servers.pending_shutdowns import (
    Method,
    MethodPatches,
    pending_shutdowns,
    start_lifespan,
)
from juneau.worker.servers.uvicorn_internals.protections import CONFIG, SERVER, Protection

if TYPE_CHECKING:
    import socket

    import uvicorn
    from uvicorn.lifespan.on import LifespanOn

STOP: Final = Protection(
    "that a server stops with its service, and leaves the worker's signals alone",
    {SERVER: "capture_signals() serve() lifespan should_exit started", CONFIG: "timeout_graceful_shutdown"},
)
LIFESPANS: Final = Protection(
    "that an application which VPCs share is shut down only after the last VPC",
    {
        "uvicorn.lifespan.on:LifespanOn": (
            "main() send() shutdown() startup() config error_occurred|error_occured should_exit"
        ),
        CONFIG: "loaded_app",
    },
)
BLOCKING_RUN: Final = Protection(
    "that `uvicorn.run` uses the worker's event loop, and starts no further processes",
    {SERVER: "run()", CONFIG: "bind_socket()"},
)
RUN: Final = f"{SERVER}.run"
"""The method that blocks until the server ends. `servers.apps` replaces it."""
BEFORE_FURTHER_PROCESSES: Final = f"{CONFIG}.bind_socket"
"""A method that uvicorn calls only with `reload` or `workers`. `servers.apps` lets it raise."""


async def serve_app(app: Any, port: int, **options: Any) -> None:
    """Serve an ASGI application with a server of its own, until this is cancelled."""
    import uvicorn

    config = uvicorn.Config(app, host="0.0.0.0", port=port, interface="asgi3", log_config=None, **options)
    await serve_uvicorn(uvicorn.Server(config))


async def serve_uvicorn(server: uvicorn.Server, sockets: list[socket.socket] | None = None) -> None:
    """Run a uvicorn server. If this is cancelled, the server stops as after SIGTERM, and the application's
    lifespan ends. Raises CannotRun if the application fails to start.
    """
    await _serve(inspect.unwrap(type(server).serve), server, sockets)


async def _serve(real: Method, server: uvicorn.Server, sockets: list[socket.socket] | None = None) -> None:
    ignore_signals(server)
    server.config.timeout_graceful_shutdown = GRACE_S

    async def run() -> None:
        with suppress(SystemExit):  # the application has failed to start
            await real(server, sockets)

    async def stop() -> None:
        server.should_exit = True
        if not server.started:
            await asyncio.wait([serving], timeout=GRACE_S)
        if not server.started and serving.cancel():  # its startup hangs, and does not look at the flag
            await asyncio.wait([serving])
        else:
            await serving

    serving = asyncio.ensure_future(run())
    pending = pending_shutdowns()
    pending[server] = stop
    try:
        await asyncio.shield(serving)
    except asyncio.CancelledError:
        await stop()
        raise
    finally:
        pending.pop(server, None)
    if not server.started:
        raise_startup_failure(getattr(server, "lifespan", server))


def ignore_signals(server: uvicorn.Server) -> None:
    """Keep a uvicorn server from handling SIGINT and SIGTERM, because the node decides when a service
    stops.
    """
    server.capture_signals = nullcontext  # type: ignore[method-assign,assignment]


def raise_startup_failure(lifespan: object) -> NoReturn:
    """Raise CannotRun from the error with which a lifespan of uvicorn has failed."""
    cause = vars(lifespan).pop("juneau_error", None)
    why = "" if cause is None else f": {type(cause).__name__}: {cause}"
    raise CannotRun(f"the application failed to start (see the lines above){why}") from cause


async def _startup(real: Method, lifespan: LifespanOn) -> None:
    hooks: asyncio.Task[object] | None = None

    async def main() -> None:
        nonlocal hooks
        hooks = asyncio.current_task()
        await type(lifespan).main(lifespan)

    async def send(message: Any) -> None:
        if message["type"] == "lifespan.startup.failed":  # frameworks send it while they handle the error
            vars(lifespan)["juneau_error"] = sys.exception()
        await type(lifespan).send(lifespan, message)

    async def startup() -> None:
        vars(lifespan).update(main=main, send=send)
        try:
            await real(lifespan)
        except asyncio.CancelledError:
            if hooks is not None:  # uvicorn would leave it running
                hooks.cancel()
            raise
        if lifespan.should_exit:
            raise _StartupFailed

    with suppress(_StartupFailed):  # the server looks at `should_exit`
        end = await start_lifespan(lifespan, lifespan.config.loaded_app, startup, lifespan.shutdown)
        if _has_raised(lifespan):  # the application has no hooks
            await end()
        vars(lifespan)["shutdown"] = end


def _has_raised(lifespan: object) -> bool:
    """Return whether the application has raised in a lifespan of uvicorn."""
    attributes = vars(lifespan)
    return bool(attributes.get("error_occurred") or attributes.get("error_occured"))  # so spelt up to 0.40


class _StartupFailed(Exception):
    pass


PATCHES: Final[MethodPatches] = {
    "uvicorn.server": [("Server", "serve", _serve)],
    "uvicorn.lifespan.on": [("LifespanOn", "startup", _startup)],
}
"""`server_shutdown` applies these when a service first runs."""
