"""The private parts of uvicorn, aiohttp and Django that juneau reads. `server_shutdown` replaces further
ones.

tests/services/test_web_server_internals.py checks each against the installed versions.
"""

from __future__ import annotations

import inspect
import sys
from contextlib import nullcontext
from typing import TYPE_CHECKING, cast

from juneau.netstack.aio.server import ProtocolFactory

if TYPE_CHECKING:
    import uvicorn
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


def has_client_left(send: object) -> bool:
    """Return whether the client of a request has disconnected, so that uvicorn would discard data for it.

    `send` is the callable that uvicorn has passed to the ASGI application.
    """
    cycle = getattr(send, "__self__", None)
    if cycle is None:
        return False
    return bool(cycle.disconnected or cycle.transport.is_closing())  # the flag misses pipelined requests


def _is_of_uvicorn(factory: ProtocolFactory) -> bool:
    return getattr(factory, "__module__", "") == "uvicorn.server" and inspect.isfunction(factory)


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
        config = inspect.getclosurevars(factory).nonlocals.get("config")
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

    def make() -> H11Protocol:
        protocol = cast("H11Protocol", factory())  # the other protocols have the same attributes
        if hasattr(protocol, "app_state"):  # old versions have no lifespan state
            protocol.app_state = _ConnectionState(protocol)
        return protocol

    return make


class _ConnectionState(dict[str, object]):
    """The lifespan state for one connection. uvicorn calls `copy` for each request and WebSocket, and that
    copy also has the calling Pod under "pod", and the name of its VPC under "vpc".
    """

    def __init__(self, protocol: H11Protocol) -> None:
        super().__init__(protocol.app_state)
        self._protocol = protocol
        self._lifespan = protocol.app_state

    def copy(self) -> dict[str, object]:
        info = self._protocol.transport.get_extra_info
        return {"pod": info("pod"), "vpc": info("vpc"), **self._lifespan}
