"""Serves the two HTTP/1.1 routes of the caller lookup on one connection."""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from http import HTTPStatus
from ipaddress import IPv4Address, IPv6Address
from typing import Final
from urllib.parse import unquote

import h11

from juneau.services.built_in.caller_lookup.answers import Answer, Quota, look_up, refusal
from juneau.services.framework import VirtualService

_BY_PATH: Final = b"/v1/callers/"
_BY_HEADER: Final = b"/v1/authorize"
"""The path prefix for Envoy's external authorization. Envoy appends the client's path to it and keeps the
client's method, so the header Juneau-Caller-Address has the address to look up.
"""
_ORIGIN: Final = re.compile(rb"^https?://[^/]*", re.IGNORECASE)
"""The scheme and the authority of a request target in absolute form (RFC 9112 section 3.2.2)."""
_HEADER: Final = b"juneau-caller-address"
_MAX_HEAD_BYTES: Final = 64 << 10
"""The limit for a request's line and headers. It is large because nginx passes the client's own headers on by
default.
"""


class _BadRequest(Exception):
    def __init__(self, status: HTTPStatus, message: str) -> None:
        self.answer = refusal(status, "bad_request", message)


async def serve(
    service: VirtualService, quota: Quota, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    """Answer requests until the backend closes the connection, or sends a request after which it cannot be
    reused.
    """
    connection = h11.Connection(h11.SERVER, max_incomplete_event_size=_MAX_HEAD_BYTES)
    events = service.events_of(writer.get_extra_info("tenant"))
    with suppress(ConnectionError):
        while True:
            request = None
            try:
                request = await _next_request(connection, reader)
                if request is None:
                    return
                address = _address_in(request)
            except _BadRequest as error:
                answer = error.answer
            else:
                context = service._juneau_context
                backend = writer.get_extra_info("pod")
                answer = await look_up(address, backend, context.calls, context.view, quota)
            events[f"{service.name}.{answer.event}"] += 1
            writer.write(_response(connection, request, answer))
            await writer.drain()
            if connection.states != {h11.CLIENT: h11.DONE, h11.SERVER: h11.DONE}:
                return
            connection.start_next_cycle()
            await asyncio.sleep(0)  # pipelined requests must not delay other services


async def _next_request(connection: h11.Connection, reader: asyncio.StreamReader) -> h11.Request | None:
    """Return the next request, or None at EOF. A body is not awaited: nginx may announce one and omit it."""
    try:
        while (event := connection.next_event()) is h11.NEED_DATA:
            connection.receive_data(await reader.read(_MAX_HEAD_BYTES))
        if not isinstance(event, h11.Request):
            return None
        connection.next_event()  # the end of a request without a body
    except h11.RemoteProtocolError as error:
        raise _BadRequest(HTTPStatus(error.error_status_hint), "not a valid HTTP/1.1 request") from None
    return event


def _path_of(target: bytes) -> bytes:
    """Return the path of a request target. The query is ignored, because Caddy appends that of its client."""
    without_query = target.partition(b"?")[0]
    return _ORIGIN.sub(b"", without_query)


def _address_in(request: h11.Request) -> IPv4Address:
    path = _path_of(request.target)
    if path == _BY_HEADER or path.startswith(_BY_HEADER + b"/"):
        values = [value for name, value in request.headers if name == _HEADER]
        if len(values) != 1:
            raise _BadRequest(HTTPStatus.BAD_REQUEST, "send exactly one header Juneau-Caller-Address")
        return _parsed(values[0].decode("latin-1"))
    if not path.startswith(_BY_PATH):
        raise _BadRequest(HTTPStatus.NOT_FOUND, "the paths are /v1/callers/ADDRESS and /v1/authorize/")
    if request.method not in (b"GET", b"HEAD"):
        raise _BadRequest(HTTPStatus.BAD_REQUEST, "use GET or HEAD")
    return _parsed(unquote(path.removeprefix(_BY_PATH)))


def _parsed(text: str) -> IPv4Address:
    """Parse an IPv4 address, also in the form ::ffff:240.0.8.1, in which a dual-stack socket reports it."""
    with suppress(ValueError):
        return IPv4Address(text)
    with suppress(ValueError):
        mapped = IPv6Address(text).ipv4_mapped
        if mapped is not None:
            return mapped
    raise _BadRequest(HTTPStatus.BAD_REQUEST, "not an IPv4 address (leave out the port)")


def _response(connection: h11.Connection, request: h11.Request | None, answer: Answer) -> bytes:
    headers = [
        *answer.headers,
        ("Content-Type", "application/json"),
        ("Content-Length", str(len(answer.body))),
    ]
    if connection.their_state is not h11.DONE:
        headers.append(("Connection", "close"))
    head = h11.Response(status_code=answer.status, reason=answer.status.phrase, headers=headers)
    parts: list[h11.Event] = [head]
    if request is None or request.method != b"HEAD":
        parts.append(h11.Data(answer.body))
    parts.append(h11.EndOfMessage())
    return b"".join(connection.send(part) or b"" for part in parts)
