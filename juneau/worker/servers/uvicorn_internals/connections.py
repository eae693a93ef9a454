"""Gives each connection of uvicorn its caller, and reads the state of its requests.

A program may bring its own protocol class, or wrap `receive` and `send`. So the functions here accept objects
that lack uvicorn's attributes. That would also hide a renamed attribute, which is why each is listed below.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Collection
from contextvars import Context, copy_context
from functools import cache, partial
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any, Final, cast

from juneau.netstack.aio.server import ProtocolFactory
from juneau.worker.servers import cut_responses
from juneau.worker.servers.uvicorn_internals import lingering_close, pipelining
from juneau.worker.servers.uvicorn_internals.protections import (
    H11_PROTOCOL,
    H11_REQUEST,
    HTTPTOOLS_PROTOCOL,
    HTTPTOOLS_REQUEST,
    SERVER,
    Protection,
    code_of,
)
from juneau.worker.servers.web_servers import unwrapped

if TYPE_CHECKING:
    import uvicorn
    from uvicorn.protocols.http.h11_impl import H11Protocol


def _lacking_for_config_of() -> str:
    """Return what keeps `_config_of` from finding a server's `Config`, or ""."""
    constants = (each for method in code_of(resolve_name(SERVER)) for each in method.co_consts)
    for nested in filter(inspect.iscode, constants):
        if "http_protocol_class" in nested.co_names and "config" in nested.co_freevars:
            return ""
    return "a protocol factory in Server that is a closure over `config`"


_OF_PROTOCOL: Final = "app app_state config transport"
_OF_REQUEST: Final = "receive() send() disconnected response_complete transport"
CALLER: Final = Protection(
    "that each request has its Pod and VPC, and runs in that VPC's scope",
    {H11_PROTOCOL: _OF_PROTOCOL, HTTPTOOLS_PROTOCOL: _OF_PROTOCOL},
)
OWN_SERVERS: Final = Protection(
    "the callers and the limits on requests, for all applications but that of a VpcService",
    {SERVER: "config"},
    _lacking_for_config_of,
)
REQUEST_COROUTINE: Final = "RequestResponseCycle.run_asgi"
"""It catches all that the application raises, so `task_exits` need not wrap it."""
CHEAP_TASKS: Final = Protection(
    "that the task of a request needs no wrapper against `sys.exit`",
    {H11_REQUEST: "run_asgi()", HTTPTOOLS_REQUEST: "run_asgi()"},
)
END_OF_REQUESTS: Final = Protection(
    "that a drain waits for open requests, and that an application notices a client that has left",
    {
        SERVER: "server_state",
        "uvicorn.server:ServerState": "tasks",
        H11_PROTOCOL: "cycle",
        H11_REQUEST: _OF_REQUEST,
        HTTPTOOLS_PROTOCOL: "cycle",
        HTTPTOOLS_REQUEST: _OF_REQUEST,
    },
)


# The protocol factory of a `uvicorn.Server`


def is_of_uvicorn(factory: ProtocolFactory) -> bool:
    return inspect.isfunction(factory) and str(factory.__module__).startswith("uvicorn.")


def _config_of(factory: ProtocolFactory) -> uvicorn.Config | None:
    return inspect.getclosurevars(factory).nonlocals.get("config")


def app_of(factory: ProtocolFactory) -> object:
    """Return the application of the server that has this factory, or None if uvicorn creates it itself."""
    config = _config_of(factory)
    if config is None or config.factory:
        return None
    return unwrapped(config.app)


def with_pod_state(factory: ProtocolFactory) -> ProtocolFactory:
    """Return a protocol factory whose connections have our limits, and give the application the calling Pod
    in `scope["state"]["pod"]`. An ASGI application needs this because it sees no transport.
    """
    config = _config_of(factory)
    if config is not None:
        pipelining.add_limits(config)
    # The other protocols have the same attributes.
    return lambda: attach_caller(cast("H11Protocol", factory()))


# A new connection


def attach_caller(protocol: H11Protocol, **further_state: object) -> H11Protocol:
    """Let the requests of a new connection of uvicorn have their caller, and run in its VPC's scope.
    A response that is cut resets the connection, if its client could not tell otherwise.
    """
    if hasattr(protocol, "app_state"):
        protocol.app_state = _ConnectionState(protocol, further_state)

    if hasattr(protocol, "app"):
        may_linger = lingering_close.LINGERING.is_possible and hasattr(protocol, "cycle")
        protocol.app = partial(_call_app, protocol.app, protocol, may_linger)

    config = getattr(protocol, "config", None)
    loses_context = _always_empties_context() or getattr(config, "reset_contextvars", False)
    if loses_context and hasattr(protocol, "app"):
        protocol.app = partial(_call_in_context, copy_context(), protocol.app)
    return protocol


def _call_app(
    app: Any, protocol: H11Protocol, may_linger: bool, scope: Any, receive: object, send: Any
) -> Awaitable[None]:
    if may_linger and protocol.cycle.more_body:
        lingering_close.enable(protocol)
    if scope.get("http_version") != "1.0":  # the usual case, which saves a call
        return app(scope, receive, send)  # type: ignore[no-any-return]
    return cut_responses.call_asgi(app, protocol.transport, scope, receive, send)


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
        self._of_vpc: dict[str, object] = {}

    def copy(self) -> dict[str, object]:
        info = self._protocol.transport.get_extra_info
        if not self._of_vpc:
            self._of_vpc = {"vpc": info("vpc"), "storage_key": info("storage_key")}

        # The Pod's labels and the lifespan's state can change while a connection is open.
        return {"pod": info("pod"), **self._of_vpc, **self._lifespan, **self._further_state}


# Requests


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


def is_idle(connection: object) -> bool:
    """Return whether an HTTP connection has no open request. A WebSocket is never idle."""
    if not hasattr(connection, "cycle"):
        return False
    return connection.cycle is None or bool(connection.cycle.response_complete)


def request_tasks_of(server: object) -> Collection[asyncio.Task[None]]:
    """Return the tasks of the requests of a `uvicorn.Server`, and none for any other object."""
    state = getattr(server, "server_state", None)
    return () if state is None else state.tasks
