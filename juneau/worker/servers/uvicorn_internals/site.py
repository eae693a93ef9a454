"""Runs the application of a `VpcService` on uvicorn's protocols, without a `uvicorn.Server`: see `sites`."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from email.utils import formatdate
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, Final

from juneau.services import http_metrics
from juneau.services.framework import CannotRun, VpcService
from juneau.worker.servers.interfaces import Interface
from juneau.worker.servers.sites import Site, SiteFactory
from juneau.worker.servers.uvicorn_internals import connections, lingering_close, pipelining
from juneau.worker.servers.uvicorn_internals.protections import (
    CONFIG,
    H11_PROTOCOL,
    HTTPTOOLS_PROTOCOL,
    Protection,
)
from juneau.worker.servers.uvicorn_internals.server import raise_startup_failure
from juneau.worker.servers.wsgi_output import Message, Send

if TYPE_CHECKING:
    import uvicorn

_OF_PROTOCOL: Final = "shutdown() access_log app transport"
SITES: Final = Protection(
    "that the application of a VpcService is served, counted and drained in each VPC",
    {
        CONFIG: "load() access_log encoded_headers http_protocol_class lifespan_class",
        "uvicorn.lifespan.on:LifespanOn": "shutdown() startup() should_exit state",
        "uvicorn.server:ServerState": "connections default_headers tasks",
        H11_PROTOCOL: _OF_PROTOCOL,
        HTTPTOOLS_PROTOCOL: _OF_PROTOCOL,
    },
)
_STATE_KEYS: Final = frozenset({"service", "pod", "vpc", "storage_key"})


@asynccontextmanager
async def running(app: Any, *, access_log: bool = True, **options: Any) -> AsyncIterator[SiteFactory]:
    """Run the lifespan of an ASGI application during the block. `options` are those of `uvicorn.Config`."""
    import uvicorn

    config = uvicorn.Config(app, interface="asgi3", log_config=None, **options)
    config.access_log = access_log  # the constructor would turn it off for all applications of the worker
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
        yield partial(UvicornSite, config, lifespan.state, {})
    finally:
        await lifespan.shutdown()


class _AsgiConnection:
    """Stands between one connection of uvicorn and the application."""

    __slots__ = ("_app", "_events", "_protocol", "_site")

    def __init__(self, site: UvicornSite, protocol: Any) -> None:
        self._site = site
        self._protocol = protocol
        self._app: Callable[..., Awaitable[None]] = protocol.app
        self._events: Counter[str] | None = None

    async def run_request(self, scope: object, receive: object, send: Send) -> None:
        site = self._site
        if self._events is None:
            self._events = site.events_of(self._protocol.transport.get_extra_info("tenant"))
        events = self._events
        events[http_metrics.REQUESTS] += 1
        began_at = time.monotonic()
        has_status = False
        is_complete = False

        async def count_and_send(message: Message) -> None:
            nonlocal has_status, is_complete
            if message["type"] == "http.response.start":
                has_status = True
                if message["status"] >= 500 and not connections.has_client_left(receive):
                    events[http_metrics.SERVER_ERRORS] += 1
                if site.is_draining:
                    message = _with_connection_close(message)
            elif not message.get("more_body"):  # background tasks may follow, for which no client waits
                is_complete = True
                http_metrics.add_duration(site.durations, time.monotonic() - began_at)
            elif connections.has_client_left(receive):
                await asyncio.sleep(0)  # uvicorn's `send` would never wait again, however long the stream is
            await send(message)

        task = asyncio.current_task()
        site.sends[task] = send
        try:
            return await self._app(scope, receive, count_and_send)
        finally:
            del site.sends[task]
            if not is_complete:
                http_metrics.add_duration(site.durations, time.monotonic() - began_at)
            if not has_status and not connections.has_client_left(receive):
                events[http_metrics.SERVER_ERRORS] += 1  # uvicorn answers with 500


def _with_connection_close(start: Message) -> Message:
    headers = [(name, value) for name, value in start.get("headers", ()) if name.lower() != b"connection"]
    return {**start, "headers": [*headers, (b"connection", b"close")]}


class UvicornSite(Site):
    """It has no `uvicorn.Server`, which would wake ten times a second in each VPC, for the Date header."""

    _default_port = Interface.ASGI.port

    def __init__(
        self,
        config: uvicorn.Config,
        lifespan_state: dict[str, Any],
        sends: dict[object, Send],
        service: VpcService,
    ) -> None:
        """`sends` has uvicorn's `send` for the task of each running request, in all VPCs. That also keeps a
        task from the garbage collector after its site's end.
        """
        super().__init__(service)
        self._config = config
        pipelining.add_limits(config)
        self._lifespan_state = lifespan_state
        self.sends = sends
        self._state = _state_class()()
        self._state.default_headers = config.encoded_headers

    def _protocol(self) -> asyncio.BaseProtocol:
        create: Callable[..., Any] = self._config.http_protocol_class
        protocol = create(config=self._config, server_state=self._state, app_state=self._lifespan_state)
        protocol.app = _AsgiConnection(self, protocol).run_request
        if not self._config.access_log:
            protocol.access_log = False
        return connections.attach_caller(protocol, service=self._service)

    def _idle_connections(self) -> list[Any]:
        without_request = filter(connections.is_idle, self._state.connections)
        return [each for each in without_request if not lingering_close.is_lingering(each)]

    def _close_when_idle(self) -> None:
        for connection in list(self._state.connections):
            connection.shutdown()

    def tasks(self) -> list[asyncio.Task[None]]:
        return list(self._state.tasks)

    def _has_responded(self, task: asyncio.Task[None]) -> bool:
        return connections.has_responded(self.sends.get(task))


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
