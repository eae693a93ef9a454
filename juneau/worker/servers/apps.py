"""Services that were not written for juneau: web applications, factories, and functions that run a server."""

from __future__ import annotations

import asyncio
import dis
import importlib
import importlib.util
import inspect
import sys
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Final

from juneau.model.cluster import Vpc
from juneau.services.framework import (
    HANDLER_OFFSET,
    USE_DAEMONSET,
    CannotRun,
    FunctionService,
    VirtualService,
    VpcService,
)
from juneau.services.limits import GRACE_S
from juneau.sockets.scope import service_scope
from juneau.worker.servers import blocking_main
from juneau.worker.servers.interfaces import HINT, Interface, as_application, takes_any_number
from juneau.worker.servers.interfaces import interface_of as interface_of
from juneau.worker.servers.interfaces import required_arguments as required_arguments
from juneau.worker.servers.uvicorn_internals import header_limit, wsgi_protocol
from juneau.worker.servers.uvicorn_internals import server as uvicorn_server
from juneau.worker.servers.wsgi import Wsgi

if TYPE_CHECKING:
    from aiohttp import web

GRPC: Final = f"grpcio has its sockets in C, where a service cannot listen (use grpclib, or {USE_DAEMONSET})"


def may_return(function: Callable[..., object]) -> bool:
    """Return whether `function` may return something other than None, and so may be a factory. It is False
    only if the bytecode of a Python function shows no such `return`.
    """
    function = getattr(function, "func", function)  # a partial
    if not inspect.isfunction(function):
        return True
    for before, now in pairwise(dis.get_instructions(function)):
        if now.opname == "RETURN_CONST" and now.argrepr != "None":
            return True
        if now.opname == "RETURN_VALUE" and before.argrepr != "None":
            return True
    return False


class AppService(VpcService):
    """The base of the class that juneau writes for a web application that has none."""


def service_of_app(app: Callable[..., object], *, name: str, port: int | None, offset: int) -> AppService:
    """Return a service that runs an ASGI, WSGI or aiohttp application as the class keyword `app` does."""
    members = {"name": name, "offset": offset, "tcp_ports": () if port is None else (port,)}
    service: AppService = type(AppService.__name__, (AppService,), members, app=app)()
    return service


class UncertainHandler(FunctionService):
    """A service whose TCP handler is not `async`, and so may be a WSGI application that was mistaken for a
    handler. If the handler raises or returns nothing to await, the error suggests `--interface`.
    """

    async def handle_tcp(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            result = self._handle(reader, writer)
        except Exception as error:
            error.add_note(f"It was called as a TCP handler ({HINT}).")
            raise
        if not inspect.isawaitable(result):
            raise CannotRun(f"a TCP handler returned {type(result).__name__}, not a coroutine ({HINT})")
        await result


class ProgramService(FunctionService):
    """A service that calls a function without arguments, async or blocking, once for each VPC.

    The function opens its own servers, or it is a factory: it returns a web application, which is served at
    `port`.
    """

    def __init__(
        self,
        function: Callable[[], object],
        *,
        name: str = "",
        port: int | None = None,
        offset: int | None = HANDLER_OFFSET,
    ) -> None:
        super().__init__(function, name=name, offset=offset)
        self._port = port

    async def serve(self, vpc: Vpc) -> None:
        scope = service_scope()
        assert scope is not None
        scope.exposes_loopback = True  # its only server may bind loopback by default, as uvicorn does

        try:
            result = await call_program(self._handle)
        except Exception as error:
            if takes_any_number(self._handle):  # it may be a decorator that hides the real signature
                error.add_note(f"It was called without arguments ({HINT}).")
            raise
        if isinstance(result, VirtualService):
            raise CannotRun("it returns a service (name the class, or an instance)")
        app = as_application(result)
        if app is not None:
            await serve_app(app, self._port)
        elif self._port is not None:
            raise CannotRun(f"it returns {type(result).__name__}, not a web application (omit --tcp)")


async def call_program(function: Callable[[], object]) -> object:
    """Call a function without arguments, async or blocking, and return its result."""
    result = await blocking_main.call(function, _REPLACED)
    if inspect.iscoroutine(result) or asyncio.isfuture(result):
        return await result
    return result


def will_use_uvicorn(services: Iterable[VirtualService]) -> bool:
    """Return whether one of the services is an ASGI or WSGI application, or their package has imported
    uvicorn. What a factory makes is not known before it is called.
    """
    apps = [service._juneau_app for service in services if isinstance(service, VpcService)]
    has_app = any(interface_of(app) in (Interface.ASGI, Interface.WSGI) for app in apps)
    return has_app or "uvicorn" in sys.modules


def probe(function: Callable[[], object]) -> object:
    """Call a function that may be a factory of a web application, and return its result.

    Return None if it is `async`, never returns a value, returns a coroutine, or begins to use an event loop,
    as a program that runs a server does. Such a program is ended before its server starts.
    """
    if inspect.iscoroutinefunction(function) or not may_return(function):
        return None
    with suppress(blocking_main.WouldBlock):
        result = blocking_main.call_unless_it_blocks(function, _REPLACED)
        if not inspect.iscoroutine(result):
            return result
        result.close()
    return None


async def serve_app(app: Any, port: int | None) -> None:
    """Serve an ASGI, WSGI or aiohttp application at `port` until this is cancelled. The default port is 8080
    for aiohttp, and otherwise 8000.
    """
    interface = interface_of(app)
    assert interface is not None
    if interface is Interface.AIOHTTP:
        await _serve_aiohttp(app, port or interface.port)
    elif interface is Interface.ASGI:
        await uvicorn_server.serve_app(app, port or interface.port, **header_limit.uvicorn_options())
    else:
        with closing(Wsgi(app)) as wsgi:
            await uvicorn_server.serve_app(wsgi, port or interface.port, **wsgi_protocol.uvicorn_options())


async def _serve_aiohttp(app: web.Application, port: int) -> None:
    from aiohttp import web

    runner = web.AppRunner(app, shutdown_timeout=GRACE_S)
    await runner.setup()
    try:
        await web.TCPSite(runner, "0.0.0.0", port).start()
        await asyncio.Event().wait()
    finally:
        await runner.cleanup()


def _run_uvicorn(real: object, server: Any, sockets: Any = None) -> None:
    blocking_main.own_loop().run_until_complete(uvicorn_server.serve_uvicorn(server, sockets))


_REPLACED: dict[str, Callable[..., object]] = {
    uvicorn_server.RUN: _run_uvicorn,
    uvicorn_server.BEFORE_FURTHER_PROCESSES: blocking_main.refuse(
        "uvicorn would start further processes", f"omit `reload` and `workers`, or {USE_DAEMONSET}"
    ),
    "hypercorn.run:run": blocking_main.refuse(
        "hypercorn would start further processes", f"await hypercorn.asyncio.serve, or {USE_DAEMONSET}"
    ),
}
_BLOCKS = "uses blocking sockets"
_FORKS = "would start further processes"
_REPLACED |= {
    place: blocking_main.refuse(f"{place.partition('.')[0]} {why}")
    for place, why in {
        "cheroot.server:HTTPServer.prepare": _BLOCKS,
        "pyftpdlib.servers:FTPServer.__init__": _BLOCKS,
        "waitress.server:BaseWSGIServer.__init__": _BLOCKS,
        "gevent.baseserver:BaseServer.start": "has an event loop of its own",
        "granian.server.common:AbstractServer.__init__": "has its sockets in Rust",
        "gunicorn.arbiter:Arbiter.__init__": _FORKS,
        "sanic.worker.manager:WorkerManager.__init__": _FORKS,
    }.items()
}
_LAZY: Final = {"uvloop", "grpc", "trio", "socketserver", "twisted", "daphne", "zmq"}.union(
    place.partition(".")[0] for place in _REPLACED
)
"""The packages, such as uvloop and gunicorn, in which juneau replaces functions while a service's blocking
function runs. They must be imported before that function is called.
"""


def import_lazy(function: object) -> None:
    """Import now the modules of server libraries, such as uvicorn and gunicorn, that `function` would import
    in its body, so that juneau can patch them before it runs. A module that is not installed is skipped.
    """
    names = getattr(getattr(function, "__code__", None), "co_names", ())
    for module in (name for name in names if name.partition(".")[0] in _LAZY):
        with suppress(ImportError):
            importlib.import_module(module)
