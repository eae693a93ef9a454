"""The connections and requests of a worker's application in one VPC.

A *site* makes the protocols of its VPC's connections. They put the VPC's object into each request, and count
it. While the worker drains, they move clients to its successor: see
docs/decisions/0125-one-drain.md. The site for ASGI and WSGI is in `uvicorn_internals.site`.
"""

from __future__ import annotations

import asyncio
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Collection
from contextvars import ContextVar, copy_context
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, TypeAlias
from weakref import WeakSet

from juneau.model.ids import Protocol, TenantId
from juneau.netstack.aio.asyncio_internals import context_of
from juneau.services import http_metrics
from juneau.services.framework import Listener, VirtualService, VpcService
from juneau.services.limits import GRACE_S
from juneau.services.metrics import NO_TENANT
from juneau.worker.servers import own_tasks, web_servers
from juneau.worker.servers.interfaces import Interface

if TYPE_CHECKING:
    from aiohttp import web
    from aiohttp.abc import AbstractStreamWriter

_IDLE_WHILE_DRAINING_S: Final = 5.0
"""As uvicorn's default for keep-alive. It leaves a request that comes just before most of the drain time."""
_in_request: Final = ContextVar("in_request", default=False)


def is_of_request(task: asyncio.Task[Any]) -> bool:
    """Return whether a request has started the task, directly or not."""
    context = context_of(task)
    return context is not None and context.get(_in_request, False)


class Site(ABC):
    """The application's connections and requests in one VPC."""

    _default_port: int

    def __init__(self, service: VpcService) -> None:
        self._service = service
        self._metrics = service._juneau_context.metrics
        self.durations = self._metrics.request_durations[service.name]
        self.is_draining = False
        self._idle_timer: asyncio.TimerHandle | None = None
        self._context = copy_context()  # the VPC's, so that a timer does not overtake its requests

    def events_of(self, tenant: TenantId | None) -> Counter[str]:
        return self._metrics.of(tenant or NO_TENANT, self._service.name)  # a lost TLS connection has none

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

    def drain(self) -> None:
        """From now on, end each connection after its response, and tell the client so in that response."""
        if not self.is_draining:
            self.is_draining = True
            self._close_if_still_idle(set())

    def _close_if_still_idle(self, idle_before: set[Any]) -> None:
        """Closing a connection races with its next request. So spare those that are only briefly idle."""
        idle = self._idle_connections()
        for connection in idle:
            if connection in idle_before and connection.transport is not None:
                connection.transport.close()

        loop = asyncio.get_running_loop()
        self._idle_timer = loop.call_later(
            _IDLE_WHILE_DRAINING_S, self._close_if_still_idle, set(idle), context=self._context
        )

    def on_worker_stop(self) -> None:  # noqa: B027 - most servers need nothing
        """Prepare for a `stop` that concerns all VPCs."""

    async def stop(self) -> None:
        """Close the idle connections, give open requests `GRACE_S`, and then cancel them."""
        self.is_draining = True
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        self._close_when_idle()
        if self.tasks():
            await asyncio.wait(self.tasks(), timeout=GRACE_S)

        # Work after a response, such as Starlette's `BackgroundTasks`, goes on: no client would repeat it.
        await own_tasks.cancel([task for task in self.tasks() if not self._has_responded(task)])

    def _has_responded(self, task: asyncio.Task[None]) -> bool:
        return False

    @abstractmethod
    def _protocol(self) -> asyncio.BaseProtocol: ...

    @abstractmethod
    def _idle_connections(self) -> list[Any]: ...

    @abstractmethod
    def _close_when_idle(self) -> None: ...

    @abstractmethod
    def tasks(self) -> list[asyncio.Task[None]]: ...


SiteFactory: TypeAlias = Callable[[VpcService], Site]


def _lacks_handler(listener: Listener) -> bool:
    if listener.proto != Protocol.TCP or listener.protocol_factory is not None:
        return False
    return listener.handle is None or getattr(listener.handle, "__func__", None) is VirtualService.handle_tcp


class AiohttpSite(Site):
    _default_port = Interface.AIOHTTP.port

    def __init__(
        self, of_worker: web.Server, begin_shutdown: Callable[[], None], service: VpcService
    ) -> None:
        from aiohttp import web

        super().__init__(service)
        self._response_class = web.StreamResponse
        self._call_app = of_worker.request_handler
        self._create_request = of_worker.request_factory
        self._server = web_servers.copy_aiohttp_server(of_worker, self._handle, self._request)
        # aiohttp itself forgets the task of a request whose client has left.
        self._connection_tasks: WeakSet[asyncio.Task[None]] = WeakSet()
        self._begin_shutdown = begin_shutdown
        self._writers: set[AbstractStreamWriter] = set()
        """The writer of each request whose handler runs."""

    def on_worker_stop(self) -> None:
        # `on_shutdown` ends WebSockets and streams, so it must run before they are cancelled. Without one, it
        # waits for the objects' `stop`, because some applications close their pools in it.
        if any(writer.output_size for writer in self._writers):
            self._begin_shutdown()

    def _request(self, message: Any, *arguments: Any) -> web.BaseRequest:
        if self.is_draining:
            message = message._replace(should_close=True)  # also reaches a response that its handler streams
        request = self._create_request(message, *arguments)
        self._connection_tasks.add(request.task)

        vpc = self._service.vpc
        pod = request.get_extra_info("pod")
        web_servers.store_in_request(
            request, service=self._service, pod=pod, vpc=vpc.name, storage_key=vpc.storage_key
        )
        return request

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        events = self.events_of(request.get_extra_info("tenant"))
        events[http_metrics.REQUESTS] += 1
        began_at = time.monotonic()
        outcome: object = None
        self._writers.add(request.writer)
        try:
            outcome = response = await self._call_app(request)
        except Exception as error:
            outcome = error  # an HTTPException is a response too
            raise
        finally:
            self._writers.discard(request.writer)
            status = self._finish(request, outcome)
            if status >= 500:
                events[http_metrics.SERVER_ERRORS] += 1
            if status != 101:  # a WebSocket lasts as long as its client likes
                http_metrics.add_duration(self.durations, time.monotonic() - began_at)
        return response

    def _finish(self, request: web.BaseRequest, outcome: object) -> int:
        """Return the status that the client gets for what a handler has returned or raised, or 0 for none."""
        has_client_left = request.transport is None or request.transport.is_closing()
        if isinstance(outcome, self._response_class):
            if has_client_left and not outcome.prepared:
                return 0
            if self.is_draining and not outcome.prepared:
                outcome.force_close()
            return outcome.status

        return 0 if has_client_left or request.writer.output_size else 500

    def _protocol(self) -> asyncio.BaseProtocol:
        return self._server()

    def _idle_connections(self) -> list[Any]:
        return list(filter(web_servers.is_idle_in_aiohttp, self._server.connections))

    def _close_when_idle(self) -> None:
        self._server.pre_shutdown()

    def tasks(self) -> list[asyncio.Task[None]]:
        return [task for task in self._connection_tasks if not task.done()]
