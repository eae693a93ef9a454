"""Resets the connection of an HTTP/1.0 response that was cut, on uvicorn, hypercorn and aiohttp.

HTTP/1.0 has no chunks, so only the close ends a body without a length. These servers also close normally if
the application raises or is cancelled, or if the client half-closes. The client, such as a reverse proxy,
would then take a part of the body for the whole. With a later version of HTTP, it notices by itself.

The patches use private names of hypercorn and aiohttp. tests/servers/test_cut_streams.py tries each.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from functools import partial, wraps
from types import ModuleType
from typing import Any, TypeAlias

from juneau.base.import_patches import ImportPatches, Patch
from juneau.base.splice import reset_on_close
from juneau.services.resets import reset
from juneau.worker.servers.pending_shutdowns import Method, is_in_service, patch_for_services
from juneau.worker.servers.wsgi_output import Message, Send

_App: TypeAlias = Callable[..., Awaitable[None]]


def patch_libraries() -> None:
    """Patch hypercorn and aiohttp for the rest of the process. uvicorn's connections use `call_asgi`."""
    protection = "that a client of HTTP/1.0 notices a cut response"
    patch_for_services({"hypercorn.asyncio.tcp_server": [("TCPServer", "run", _hypercorn_run)]}, protection)
    ImportPatches({"aiohttp.web_protocol": _aiohttp_patches}, protection).apply_permanently()


# ASGI, and with it WSGI


def call_asgi(
    app: _App, transport: asyncio.Transport, scope: Message, receive: object, send: Send, *more: object
) -> Awaitable[None]:
    if scope.get("http_version") != "1.0":
        return app(scope, receive, send, *more)
    return _call_for_http_1_0(app, transport, scope, receive, send, *more)


async def _call_for_http_1_0(
    app: _App, transport: asyncio.Transport, scope: Message, receive: object, send: Send, *more: object
) -> None:
    body = _Body(transport, send)
    try:
        await app(scope, receive, body, *more)
    finally:
        if body.is_open:
            body.set_open(False)  # so that the reset comes after the data
            reset(transport)


class _Body:
    """Stands for the server's `send`, and knows whether a body without a length has begun and not ended."""

    def __init__(self, transport: asyncio.Transport, send: Send) -> None:
        self.is_open = False
        self._transport = transport
        self._send = send

    def __getattr__(self, name: str) -> object:
        return getattr(self._send, name)  # `__self__` leads to uvicorn's state of the request

    async def __call__(self, message: Message) -> None:
        if message["type"] == "http.response.start":
            headers = list(message.get("headers", ()))  # it may be an iterator
            await self._send({**message, "headers": headers})
            if all(bytes(name).lower() != b"content-length" for name, _ in headers):
                self.set_open(True)
            return

        is_last = message["type"] == "http.response.body" and not message.get("more_body")
        if is_last and self.is_open and not self._transport.is_closing():
            self.set_open(False)
        await self._send(message)

    def set_open(self, is_open: bool) -> None:
        self.is_open = is_open
        sock = self._transport.get_extra_info("socket")
        if sock is not None:
            reset_on_close(sock, is_open)  # the server closes by itself if the client half-closes


async def _hypercorn_run(real: Method, connection: Any) -> None:
    connection.app = partial(call_asgi, connection.app, connection.writer.transport)
    await real(connection)


# aiohttp


def _aiohttp_patches(module: ModuleType) -> Iterator[Patch]:
    yield module.RequestHandler, "_handle_request", _resetting_after_failure
    yield module.RequestHandler, "eof_received", _resetting_at_eof


def _reset_if_cut(request: Any) -> None:
    writer = request.writer
    has_open_body = writer.output_size and writer.length is None and not writer._eof
    if has_open_body and request.transport is not None:
        reset(request.transport)


def _resetting_after_failure(real: Callable[..., Awaitable[object]]) -> Callable[..., Awaitable[object]]:
    async def for_http_1_0(connection: object, request: Any, start_time: object, handler: Any) -> object:
        async def handle(request: Any) -> object:
            try:
                return await handler(request)
            except BaseException:
                _reset_if_cut(request)  # aiohttp would send an HTTPException as the rest of the body
                raise

        try:
            return await real(connection, request, start_time, handle)
        finally:
            _reset_if_cut(request)  # a body that is a generator fails after its handler has returned

    @wraps(real)
    def handle_request(connection: object, request: Any, *args: Any) -> Awaitable[object]:
        if request.version == (1, 0) and is_in_service():
            return for_http_1_0(connection, request, *args)
        return real(connection, request, *args)

    return handle_request


def _resetting_at_eof(real: Callable[[Any], object]) -> Callable[[Any], object]:
    @wraps(real)
    def eof_received(connection: Any) -> object:
        request = connection._current_request
        if request is not None and request.version == (1, 0) and is_in_service():
            _reset_if_cut(request)
        return real(connection)

    return eof_received
