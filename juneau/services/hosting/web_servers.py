"""The private parts of uvicorn, aiohttp and Django that juneau reads. `server_shutdown` replaces further
ones.

tests/services/test_web_server_internals.py checks each against the installed versions.
"""

from __future__ import annotations

import asyncio
import inspect
import sys
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import nullcontext
from contextvars import Context, copy_context
from functools import cache, partial
from typing import TYPE_CHECKING, cast

from juneau.netstack.aio.server import ProtocolFactory
from juneau.services import http_pipelining

if TYPE_CHECKING:
    import uvicorn
    from aiohttp import web
    from uvicorn.protocols.http.h11_impl import H11Protocol


def ignore_signals(server: uvicorn.Server) -> None:
    """Keep a uvicorn server from handling SIGINT and SIGTERM, because the node decides when a service
    stops.
    """
    server.capture_signals = nullcontext  # type: ignore[method-assign,assignment]


def reset_failed_django_setup() -> None:
    """Let `django.setup()` run again after it has raised. Django would refuse that for the rest of the
    process.
    """
    registry = getattr(sys.modules.get("django.apps"), "apps", None)
    if registry is None or registry.ready or not registry._lock.acquire(blocking=False):
        return
    registry.app_configs = {}
    registry.apps_ready = registry.models_ready = registry.loading = False
    registry._lock.release()


def has_client_left(receive: object) -> bool:
    """Return whether the client of a request has disconnected, so that uvicorn would discard data for it.

    `receive` is the callable that uvicorn has passed to the ASGI application.
    """
    cycle = getattr(receive, "__self__", None)
    if cycle is None:
        return False
    return bool(cycle.disconnected or cycle.transport.is_closing())  # the flag misses pipelined requests


def has_responded(send: object) -> bool:
    """Return whether the application has given its whole response to uvicorn's `send`."""
    cycle = getattr(send, "__self__", None)
    return cycle is not None and bool(cycle.response_complete)


def is_idle_in_uvicorn(connection: object) -> bool:
    """Return whether an HTTP connection has no open request. A WebSocket is never idle."""
    if not hasattr(connection, "cycle"):
        return False
    return connection.cycle is None or bool(connection.cycle.response_complete)


def tasks_in_uvicorn(server: object) -> Collection[asyncio.Task[None]]:
    """Return the tasks of the requests of a `uvicorn.Server`, and none for any other object."""
    state = getattr(server, "server_state", None)
    return () if state is None else state.tasks


def is_idle_in_aiohttp(connection: web.RequestHandler) -> bool:
    return connection._waiter is not None and not connection._waiter.done()


def _is_of_uvicorn(factory: ProtocolFactory) -> bool:
    return getattr(factory, "__module__", "") == "uvicorn.server" and inspect.isfunction(factory)


def _config_of(factory: ProtocolFactory) -> uvicorn.Config | None:
    return inspect.getclosurevars(factory).nonlocals.get("config")


def unwrapped(app: object) -> object:
    """Return the user's web application inside `app`, without the wrappers that juneau has put around it,
    such as the adapter from WSGI to ASGI. Any other object is returned unchanged.
    """
    while hasattr(app, "juneau_wraps"):
        app = app.juneau_wraps
    return app


def app_of(factory: ProtocolFactory) -> object:
    """Return the application object of the uvicorn or aiohttp server that has this protocol factory. Return
    None if the application is unknown, if uvicorn creates it itself (`factory=True`), or if it is a function,
    which has no state.
    """
    app: object
    if _is_of_uvicorn(factory):
        config = _config_of(factory)
        if config is None or config.factory:
            return None
        app = unwrapped(config.app)
    else:
        app = getattr(getattr(factory, "request_handler", None), "__self__", None)
    return None if inspect.isroutine(app) else app


def with_pod_state(factory: ProtocolFactory) -> ProtocolFactory:
    """Return a protocol factory that gives ASGI applications on uvicorn the calling Pod in
    `scope["state"]["pod"]`.

    They need this because they see no transport. The factory of any other server is returned unchanged.
    """
    if not _is_of_uvicorn(factory):
        return factory

    http_pipelining.prepare(_config_of(factory))
    # The other protocols have the same attributes.
    return lambda: attach_caller(cast("H11Protocol", factory()))


def attach_caller(protocol: H11Protocol, **further_state: object) -> H11Protocol:
    """Let the requests of a new connection of uvicorn have their caller, and run in its VPC's scope. Limit
    how many of them wait in memory.
    """
    http_pipelining.limit_backlog(protocol)
    if hasattr(protocol, "app_state"):  # old versions have no lifespan state
        protocol.app_state = _ConnectionState(protocol, further_state)

    config = getattr(protocol, "config", None)  # a program may bring its own protocol
    loses_context = _always_empties_context() or getattr(config, "reset_contextvars", False)
    if loses_context and hasattr(protocol, "app"):
        protocol.app = partial(_call_in_context, copy_context(), protocol.app)
    return protocol


@cache
def _always_empties_context() -> bool:
    """Return whether this version of uvicorn starts each request without context variables."""
    import uvicorn

    major, minor = map(int, uvicorn.__version__.split(".")[:2])
    return (0, 39) <= (major, minor) < (0, 45)


async def _call_in_context(context: Context, app: Callable[..., Awaitable[object]], *args: object) -> object:
    for variable, value in context.items():
        variable.set(value)
    return await app(*args)


class _ConnectionState(dict[str, object]):
    """The lifespan state for one connection. uvicorn calls `copy` for each request and WebSocket, and that
    copy also has the calling Pod under "pod", and its VPC's name and key under "vpc" and "storage_key".
    """

    def __init__(self, protocol: H11Protocol, further_state: dict[str, object]) -> None:
        super().__init__(protocol.app_state)
        self._protocol = protocol
        self._lifespan = protocol.app_state
        self._further_state = further_state

    def copy(self) -> dict[str, object]:
        info = self._protocol.transport.get_extra_info
        return {
            "pod": info("pod"),
            "vpc": info("vpc"),
            "storage_key": info("storage_key"),
            **self._lifespan,
            **self._further_state,
        }


def has_raised(lifespan: object) -> bool:
    """Return whether the application has raised in a lifespan of uvicorn."""
    attributes = vars(lifespan)
    return bool(attributes.get("error_occurred") or attributes.get("error_occured"))  # so spelt up to 0.40


def copy_aiohttp_server(
    server: web.Server,
    handler: Callable[..., Awaitable[web.StreamResponse]],
    request_factory: Callable[..., web.BaseRequest],
) -> web.Server:
    """Return a server with the same options, but with connections of its own."""
    return type(server)(
        handler,
        request_factory=request_factory,
        handler_cancellation=server.handler_cancellation,
        **server._kwargs,
    )


def store_in_request(request: web.BaseRequest, **values: object) -> None:
    """Like `request.update`, which would warn the application's author of our keys, because they are text."""
    request._state.update(values.items())


def take_cleanup_contexts(app: web.Application) -> Iterator[Callable[[], Awaitable[object]]]:
    """Yield a function for an aiohttp application and for each sub-application, the last started first. It
    exits their entered `cleanup_ctx`, which the application itself then no longer does.
    """
    for subapp in reversed(app._subapps):
        yield from take_cleanup_contexts(subapp)

    taken = type(app.cleanup_ctx)()
    taken._exits = app.cleanup_ctx._exits
    app.cleanup_ctx._exits = []
    yield partial(taken._on_cleanup, app)


def detach_from_closed_loop(app: web.Application) -> None:
    """Let an aiohttp application start again, if the event loop of its last start is closed."""
    if app._loop is not None and app._loop.is_closed():
        app._loop = None
    for subapp in app._subapps:
        detach_from_closed_loop(subapp)
