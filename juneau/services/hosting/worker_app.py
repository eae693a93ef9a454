"""Runs the application of `class Flags(VpcService, app=app)`: once for the worker, with a site in each VPC.

A web application expects one process with one lifespan. So only its connections belong to a VPC here. A
*site* makes their protocols, which put the VPC's object into each request. See
docs/decisions/0106-one-application-for-a-worker.md.
"""

from __future__ import annotations

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, closing
from contextvars import ContextVar, copy_context
from dataclasses import replace
from email.utils import formatdate
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, Final, TypeAlias
from weakref import WeakSet

from juneau.model.ids import Protocol
from juneau.netstack.aio.asyncio_internals import context_of
from juneau.services.framework import CannotRun, Listener, VirtualService, VpcService
from juneau.services.hosting import apps, interfaces, own_tasks, vpc_in_log, web_servers
from juneau.services.hosting.interfaces import Interface
from juneau.services.hosting.server_shutdown import raise_startup_failure
from juneau.services.hosting.wsgi import UVICORN_OPTIONS, Wsgi
from juneau.services.hosting.wsgi_pool import WsgiPool
from juneau.services.hosting.wsgi_protocol import protocol_class
from juneau.services.limits import GRACE_S

if TYPE_CHECKING:
    import uvicorn
    from aiohttp import web

SiteFactory: TypeAlias = Callable[[VpcService], "Site"]

_STATE_KEYS: Final = frozenset({"service", "pod", "vpc", "storage_key"})
_in_request: Final = ContextVar("in_request", default=False)
_started_before: Final[WeakSet[type]] = WeakSet()
"""The classes whose application object has had a start in this process, also a failed one."""


def is_of_request(task: asyncio.Task[Any]) -> bool:
    """Return whether a request has started the task, directly or not."""
    context = context_of(task)
    return context is not None and context.get(_in_request, False)


@asynccontextmanager
async def running(service_class: type[VpcService]) -> AsyncIterator[SiteFactory]:
    """Run the lifespan of the class's application during the block."""
    given = service_class._juneau_app
    assert given is not None
    is_factory = _is_factory(given)
    made = await apps.call_program(given) if is_factory else given
    app = interfaces.as_application(made)
    if app is None:
        raise CannotRun(f"`app` gives {made!r:.80}, allowed an ASGI, WSGI or aiohttp application")

    is_second_start = service_class in _started_before and not is_factory
    _started_before.add(service_class)
    async with AsyncExitStack() as lifespan:
        try:
            make_site = await lifespan.enter_async_context(_lifespan_of(app))
        except Exception as error:
            if not is_second_start:
                raise
            is_ours = isinstance(error, CannotRun)
            problem = str(error) if is_ours else f"{type(error).__name__}: {error}"
            advice = "if it cannot start twice in a process, give `app` a function that makes it"
            raise CannotRun(f"{problem} ({advice})") from (error.__cause__ if is_ours else error)

        vpc_in_log.add_to_web_servers()
        yield make_site


def _is_factory(given: Callable[..., object]) -> bool:
    if interfaces.interface_of(given) is not None:
        return False
    # With `*args`, it is a middleware that hides the application's signature.
    return interfaces.takes(given, 0) and not interfaces.takes_any_number(given)


def _lifespan_of(app: Any) -> AbstractAsyncContextManager[SiteFactory]:
    match interfaces.interface_of(app):
        case Interface.AIOHTTP:
            return _run_aiohttp(app)
        case Interface.WSGI:
            return _run_wsgi(app)
        case _:
            return _run_asgi(app)


@asynccontextmanager
async def _run_asgi(app: Any, **options: Any) -> AsyncIterator[SiteFactory]:
    import uvicorn

    config = uvicorn.Config(app, interface="asgi3", log_config=None, **options)
    config.load()
    lifespan = config.lifespan_class(config)
    await lifespan.startup()
    if lifespan.should_exit:
        raise_startup_failure(lifespan)

    try:
        taken = _STATE_KEYS.intersection(lifespan.state)
        if taken:
            raise CannotRun(
                f"the lifespan yields {min(taken)!r}, which juneau sets for each request (rename it)"
            )
        yield partial(_UvicornSite, config, lifespan.state, _Requests(config.loaded_app))
    finally:
        await lifespan.shutdown()


@asynccontextmanager
async def _run_wsgi(app: Any) -> AsyncIterator[SiteFactory]:
    with closing(Wsgi(app, WsgiPool())) as wsgi:
        async with _run_asgi(wsgi, http=protocol_class(), **UVICORN_OPTIONS) as make_site:
            yield make_site


@asynccontextmanager
async def _run_aiohttp(app: web.Application) -> AsyncIterator[SiteFactory]:
    from aiohttp import web

    web_servers.detach_from_closed_loop(app)  # each test has a loop of its own
    runner = web.AppRunner(app)
    await runner.setup()
    try:
        assert runner.server is not None
        yield partial(_AiohttpSite, runner.server)
    finally:
        await runner.cleanup()


class Site(ABC):
    """The application's connections and requests in one VPC."""

    _default_port: int

    def listeners(self, declared: Collection[Listener]) -> list[Listener]:
        """Return `declared` with the application on each TCP port that has no handler. If there is no such
        port, add the default one.
        """
        of_app = [listener for listener in declared if _lacks_handler(listener)]
        listeners = [listener for listener in declared if not _lacks_handler(listener)]
        if not of_app:
            of_app = [Listener(Protocol.TCP, self._default_port)]

        context = copy_context()
        context.run(_in_request.set, True)
        for listener in of_app:
            options = {**listener.options, "context": context}
            listeners.append(replace(listener, handle=None, protocol_factory=self._protocol, options=options))
        return listeners

    async def drain(self) -> None:
        """Close the idle connections, give open requests `GRACE_S`, and then cancel them."""
        self._close_when_idle()
        if self._tasks():
            await asyncio.wait(self._tasks(), timeout=GRACE_S)

        # Work after a response, such as Starlette's `BackgroundTasks`, goes on: no client would repeat it.
        await own_tasks.cancel([task for task in self._tasks() if not self._has_responded(task)])

    def _has_responded(self, task: asyncio.Task[None]) -> bool:
        return False

    @abstractmethod
    def _protocol(self) -> asyncio.BaseProtocol: ...

    @abstractmethod
    def _close_when_idle(self) -> None: ...

    @abstractmethod
    def _tasks(self) -> list[asyncio.Task[None]]: ...


def _lacks_handler(listener: Listener) -> bool:
    if listener.proto != Protocol.TCP or listener.protocol_factory is not None:
        return False
    return listener.handle is None or getattr(listener.handle, "__func__", None) is VirtualService.handle_tcp


class _Requests:
    """The running HTTP requests of an ASGI application, in all VPCs."""

    def __init__(self, app: Callable[..., Awaitable[None]]) -> None:
        self._app = app
        self.sends: dict[asyncio.Task[Any] | None, object] = {}
        """The `send` of each task. This also keeps a task from the garbage collector after its site's end."""

    async def run(self, scope: object, receive: object, send: object) -> None:
        task = asyncio.current_task()
        self.sends[task] = send
        try:
            return await self._app(scope, receive, send)
        finally:
            del self.sends[task]


class _UvicornSite(Site):
    """It has no `uvicorn.Server`, which would wake ten times a second in each VPC, for the Date header."""

    _default_port = Interface.ASGI.port

    def __init__(
        self, config: uvicorn.Config, lifespan_state: dict[str, Any], requests: _Requests, service: VpcService
    ) -> None:
        self._config = config
        self._lifespan_state = lifespan_state
        self._requests = requests
        self._service = service
        self._state = _state_class()()
        self._state.default_headers = config.encoded_headers

    def _protocol(self) -> asyncio.BaseProtocol:
        create: Callable[..., Any] = self._config.http_protocol_class
        protocol = create(config=self._config, server_state=self._state, app_state=self._lifespan_state)
        protocol.app = self._requests.run
        return web_servers.attach_caller(protocol, service=self._service)

    def _close_when_idle(self) -> None:
        for connection in list(self._state.connections):
            connection.shutdown()

    def _tasks(self) -> list[asyncio.Task[None]]:
        return list(self._state.tasks)

    def _has_responded(self, task: asyncio.Task[None]) -> bool:
        return web_servers.has_responded(self._requests.sends.get(task))


@lru_cache(maxsize=1)
def _state_class() -> type[uvicorn.server.ServerState]:
    from uvicorn.server import ServerState

    class DatedState(ServerState):
        @property
        def default_headers(self) -> list[tuple[bytes, bytes]]:
            return [(b"date", _http_date(int(time.time()))), *self._headers]

        @default_headers.setter
        def default_headers(self, headers: list[tuple[bytes, bytes]]) -> None:
            self._headers = headers

    return DatedState


@lru_cache(maxsize=1)
def _http_date(seconds: int) -> bytes:
    return formatdate(seconds, usegmt=True).encode()


class _AiohttpSite(Site):
    _default_port = Interface.AIOHTTP.port

    def __init__(self, of_worker: web.Server, service: VpcService) -> None:
        self._service = service
        self._create_request = of_worker.request_factory
        self._server = web_servers.copy_aiohttp_server(of_worker, self._request)
        # aiohttp itself forgets the task of a request whose client has left.
        self._connection_tasks: WeakSet[asyncio.Task[None]] = WeakSet()

    def _request(self, *arguments: Any) -> web.BaseRequest:
        request = self._create_request(*arguments)
        self._connection_tasks.add(request.task)

        vpc = self._service.vpc
        pod = request.get_extra_info("pod")
        web_servers.store_in_request(
            request, service=self._service, pod=pod, vpc=vpc.name, storage_key=vpc.storage_key
        )
        return request

    def _protocol(self) -> asyncio.BaseProtocol:
        return self._server()

    def _close_when_idle(self) -> None:
        self._server.pre_shutdown()

    def _tasks(self) -> list[asyncio.Task[None]]:
        return [task for task in self._connection_tasks if not task.done()]
