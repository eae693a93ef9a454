"""Closes a connection of uvicorn whose response has come before the end of the request's body.

A full close would reset a client that still uploads, before it reads a response such as 401 (RFC 9112, 9.6).
So only the sending side is closed at first, and the rest of the upload is discarded.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

from juneau.worker.servers.uvicorn_internals.protections import (
    H11_PROTOCOL,
    H11_REQUEST,
    HTTPTOOLS_PROTOCOL,
    HTTPTOOLS_REQUEST,
    Protection,
)

_OF_PROTOCOL: Final = (
    "_unset_keepalive_if_required() cycle loop timeout_keep_alive timeout_keep_alive_task transport"
)
_OF_REQUEST: Final = "more_body response_complete transport"
LINGERING: Final = Protection(
    "that an early response reaches a client that still uploads",
    {
        H11_PROTOCOL: _OF_PROTOCOL,
        H11_REQUEST: _OF_REQUEST,
        HTTPTOOLS_PROTOCOL: _OF_PROTOCOL,
        HTTPTOOLS_REQUEST: _OF_REQUEST,
    },
)

_MAX_LINGER_S: Final = 30.0
"""After this time, further data no longer keeps the connection open. As nginx's `lingering_time`."""


def enable(protocol: Any) -> None:
    """If the body of the connection's latest request is incomplete, let a close after its response linger."""
    cycle = protocol.cycle
    if cycle is not None and cycle.more_body:
        cycle.transport = _LingeringTransport(protocol)


def is_lingering(protocol: Any) -> bool:
    return getattr(protocol, "juneau_is_lingering", False)


class _LingeringTransport:
    """The transport for one request. It forwards everything but `close`."""

    def __init__(self, protocol: Any) -> None:
        self._protocol = protocol
        self._transport: asyncio.Transport = protocol.transport

    def __getattr__(self, name: str) -> object:
        return getattr(self._transport, name)

    def close(self) -> None:
        cycle = self._protocol.cycle
        is_early = cycle.response_complete and cycle.more_body
        if not is_early or self._transport.is_closing():
            self._transport.close()
            return

        self._transport.set_protocol(_DiscardingProtocol(self._protocol))
        self._transport.resume_reading()
        if self._transport.can_write_eof():  # TLS has no half-close
            self._transport.write_eof()


class _DiscardingProtocol(asyncio.Protocol):
    """Takes the place of uvicorn's protocol, until the client closes or uvicorn's keep-alive timer does."""

    def __init__(self, replaced: Any) -> None:
        self._replaced = replaced
        self._deadline = replaced.loop.time() + _MAX_LINGER_S
        replaced.juneau_is_lingering = True
        self._restart_timer()

    def data_received(self, data: bytes) -> None:
        if self._replaced.loop.time() < self._deadline:
            self._restart_timer()

    def _restart_timer(self) -> None:
        replaced = self._replaced
        replaced._unset_keepalive_if_required()
        timer = replaced.loop.call_later(replaced.timeout_keep_alive, replaced.transport.close)
        replaced.timeout_keep_alive_task = timer

    def connection_lost(self, exc: Exception | None) -> None:
        self._replaced.connection_lost(exc)
