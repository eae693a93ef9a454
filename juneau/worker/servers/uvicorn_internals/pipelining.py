"""Flow control for pipelined HTTP/1.1 requests (RFC 9112, 9.3.2) on uvicorn.

uvicorn resumes reading for each request, however many others wait behind it. With httptools it also parses
all that it reads, and a parsed request of 30 bytes takes 2.7 kB. So one client could fill the memory of a
worker that all VPCs share.

With this module, waiting requests stay unparsed, and reading stays paused while they exceed `_BACKLOG_BYTES`.
TCP then holds the client back, so no request is refused.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import cache, partial
from typing import Any, Final

from juneau.worker.servers.uvicorn_internals import declined_upgrades, header_limit
from juneau.worker.servers.uvicorn_internals.protections import (
    CONFIG,
    H11_PROTOCOL,
    H11_REQUEST,
    HTTPTOOLS_PROTOCOL,
    HTTPTOOLS_REQUEST,
    Protection,
    report_missing,
)

_WHAT: Final = "the limit on the memory that a client's pipelined requests take"
_FLOW_CONTROL: Final = "uvicorn.protocols.http.flow_control:FlowControl"
OF_CONFIG: Final = Protection(
    "the limits on the size of a request's header, and on pipelined requests",
    {CONFIG: "h11_max_incomplete_event_size http_protocol_class"},
)
WITH_H11: Final = Protection(
    f"{_WHAT}, with h11",
    {
        H11_PROTOCOL: "handle_events() on_response_complete() conn cycle flow",
        H11_REQUEST: "body disconnected more_body",
        _FLOW_CONTROL: "resume_reading() read_paused",
        "h11:Connection": "_receive_buffer",
    },
)
WITH_HTTPTOOLS: Final = Protection(
    f"{_WHAT}, with httptools",
    {
        HTTPTOOLS_PROTOCOL: "on_response_complete() connections cycle flow pipeline transport",
        HTTPTOOLS_REQUEST: "body disconnected more_body scope",
        _FLOW_CONTROL: "pause_reading() resume_reading()",
    },
)

_BACKLOG_BYTES: Final = 64 * 1024
"""Up to this backlog, reading goes on, so that a server notices when its client closes."""
_MIN_SLICE_BYTES: Final = 512
"""httptools gets at least this much at once, or a body of empty lines would cost a call for each."""
_END_OF_HEADER: Final = b"\r\n\r\n"
_MAX_LENGTH_DIGITS: Final = 20  # of 2**64


def add_limits(config: Any) -> None:
    """Let a loaded `uvicorn.Config` make connections that have flow control and a limit on headers. A second
    call does nothing.
    """
    if not OF_CONFIG.is_possible:
        return
    create = config.http_protocol_class
    header_bytes = config.h11_max_incomplete_event_size or header_limit.DEFAULT_BYTES
    if isinstance(create, type):
        config.http_protocol_class = _limited_class(create, header_bytes)
    elif getattr(create, "func", None) is not _create_limited:
        config.http_protocol_class = partial(_create_limited, create, header_bytes)


def _create_limited(
    create: Callable[..., asyncio.Protocol], header_bytes: int, *args: Any, **kwargs: Any
) -> asyncio.Protocol:
    """Call a program's own factory of protocols. Only its result shows which class needs the limits."""
    protocol = create(*args, **kwargs)
    original: type = type(protocol)
    limited = _limited_class(original, header_bytes)
    if limited is not original:
        protocol.__class__ = limited  # this slows down each access to an attribute
    return protocol


@cache
def _limited_class(original: type, header_bytes: int) -> type:
    if any(each.__module__ in (__name__, header_limit.__name__) for each in original.__mro__):
        return original  # it is limited already
    if _is_subclass(original, HTTPTOOLS_PROTOCOL):
        limited = declined_upgrades.keeping_bodies(header_limit.limiting_httptools(original, header_bytes))
        return _httptools_class(limited) if WITH_HTTPTOOLS.is_possible else limited
    if _is_subclass(original, H11_PROTOCOL):
        limited = header_limit.limiting_h11(original)
        return _h11_class(limited) if WITH_H11.is_possible else limited

    if original.__module__.startswith("uvicorn."):  # a program's own protocol is the program's matter
        cause = f"a server uses {original.__name__}, which juneau cannot patch"
        report_missing(OF_CONFIG.what, cause, "choose another parser with uvicorn's option `http`")
    return original


def _is_subclass(cls: type, place: str) -> bool:
    return any(f"{each.__module__}:{each.__name__}" == place for each in cls.__mro__)


def _set_backlog(flow: Any, size: int) -> None:
    """Keep uvicorn's `FlowControl` from resuming while `size` bytes are too many."""
    if size > _BACKLOG_BYTES:
        flow.resume_reading = _stay_paused
    elif flow.resume_reading is _stay_paused:
        del flow.resume_reading


def _stay_paused() -> None:
    pass


def _free_body(cycle: Any) -> None:
    """Free the body of a request whose client has left. uvicorn no longer passes it on, but would keep it for
    as long as the application runs.
    """
    if cycle is not None and cycle.disconnected:
        cycle.body = cycle.body[:0]


def _h11_class(base: Any) -> type:
    class PipelinedH11(base):  # type: ignore[misc]
        """h11 parses one request at a time, and keeps the rest in its buffer."""

        def handle_events(self) -> None:
            base.handle_events(self)
            if self.flow.read_paused and not self.cycle.more_body:
                _set_backlog(self.flow, len(self.conn._receive_buffer))

        def on_response_complete(self) -> None:
            # The next request may be incomplete. If it is not, `handle_events` pauses again before any read.
            _set_backlog(self.flow, 0)
            base.on_response_complete(self)

        def connection_lost(self, exc: Exception | None) -> None:
            base.connection_lost(self, exc)
            _free_body(self.cycle)

    return PipelinedH11


def _httptools_class(base: Any) -> type:
    class PipelinedHttpTools(base):  # type: ignore[misc]
        """httptools cannot pause, so it gets slices, until a request waits in uvicorn's `pipeline`."""

        _unparsed = b""
        _body_bytes_due = 0
        """At least this many of the next bytes are body, so they need not be searched for a header."""

        def data_received(self, data: bytes) -> None:
            if len(data) > _MIN_SLICE_BYTES or self.pipeline:
                self._parse(self._unparsed + data)
                return

            # The usual case: one slice, and nothing waits. Most requests have no body to count either.
            previous = self.cycle
            base.data_received(self, data)
            if self._body_bytes_due or (self.cycle is not previous and self.cycle.more_body):
                self._count_body(previous, len(data))

        def on_response_complete(self) -> None:
            base.on_response_complete(self)  # this begins the next request, which will resume reading
            if self._unparsed and not self.pipeline and not self.transport.is_closing():
                self._parse(self._unparsed)

        def connection_lost(self, exc: Exception | None) -> None:
            base.connection_lost(self, exc)
            _free_body(self.cycle)

        def _parse(self, data: bytes) -> None:
            start = 0
            while start < len(data) and not self.pipeline:
                found = data.find(_END_OF_HEADER, start + self._body_bytes_due + _MIN_SLICE_BYTES)
                end = len(data) if found < 0 else found + len(_END_OF_HEADER)
                previous = self.cycle
                base.data_received(self, data[start:end])
                self._count_body(previous, end - start)
                start = end

                # After an invalid request or an upgrade to WebSocket, uvicorn drops the rest of a read.
                if start < len(data) and (self.transport.is_closing() or self not in self.connections):
                    start = len(data)

            self._unparsed = data[start:]
            _set_backlog(self.flow, len(self._unparsed))
            if self._unparsed:
                self.flow.pause_reading()

        def _count_body(self, previous: object, parsed_bytes: int) -> None:
            """Update `_body_bytes_due` after a slice. `previous` is the request before that slice."""
            if self.cycle is not previous and self.cycle.more_body:
                self._body_bytes_due = _content_length(dict(self.cycle.scope["headers"]))
            if self._body_bytes_due:
                self._body_bytes_due = max(0, self._body_bytes_due - parsed_bytes)

    return PipelinedHttpTools


def _content_length(headers: dict[bytes, bytes]) -> int:
    """Return the size of a request's body, or 0 if that is not certain."""
    value = headers.get(b"content-length", b"")
    if b"transfer-encoding" in headers or not value.isdigit() or len(value) > _MAX_LENGTH_DIGITS:
        return 0
    return int(value)
