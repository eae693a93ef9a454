"""Small uses of the private parts of aiohttp and Django.

`server_shutdown` and `sites` use further private parts of aiohttp. All that concerns uvicorn is in
`uvicorn_internals`.
"""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Iterator
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, Final

from juneau.base.import_patches import ImportPatches, Patch
from juneau.netstack.aio.cpu_account import yield_if_turn_is_over
from juneau.netstack.aio.server import ProtocolFactory

if TYPE_CHECKING:
    from aiohttp import web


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


def _patch_aiohttp_writer(module: Any) -> Iterator[Patch]:
    """Let other VPCs run between the parts of a streamed body. aiohttp waits only after each 64 KiB."""

    def replace(real: Callable[..., Awaitable[None]]) -> Callable[..., Awaitable[None]]:
        @wraps(real)
        async def write(*args: object, **options: object) -> None:
            await real(*args, **options)
            await yield_if_turn_is_over()

        return write

    yield module.StreamWriter, "write", replace


AIOHTTP_YIELDS: Final = ImportPatches(
    {"aiohttp.http_writer": _patch_aiohttp_writer}, "that other VPCs run during a streamed response"
)


def is_idle_in_aiohttp(connection: web.RequestHandler) -> bool:
    return connection._waiter is not None and not connection._waiter.done()


def unwrapped(app: object) -> object:
    """Return the user's web application inside `app`, without the wrappers that juneau has put around it,
    such as the adapter from WSGI to ASGI. Any other object is returned unchanged.
    """
    while hasattr(app, "juneau_wraps"):
        app = app.juneau_wraps
    return app


def aiohttp_app_of(factory: ProtocolFactory) -> object:
    """Return the application of the aiohttp server that is this protocol factory, or None."""
    return getattr(getattr(factory, "request_handler", None), "__self__", None)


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
