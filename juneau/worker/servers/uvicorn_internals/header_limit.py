"""A limit on a request's header, for each HTTP/1.1 server of uvicorn. `pipelining` applies it.

httptools keeps a header of any size, so one tenant could fill the worker's memory. h11 has a limit, but
uvicorn answers 400 above it. With these classes, both answer 431 (RFC 6585, 5), and both obey uvicorn's
option `h11_max_incomplete_event_size`.

h11, which also parses for WSGI, checks the size only between two reads. So it may accept a header that is up
to 256 KiB above the limit.
"""

from __future__ import annotations

import sys
from typing import Any, Final

from juneau.worker.servers.uvicorn_internals.protections import (
    H11_PROTOCOL,
    H11_REQUEST,
    HTTPTOOLS_PROTOCOL,
    HTTPTOOLS_REQUEST,
    Protection,
)

_FOR_REFUSAL: Final = "send_400_response() cycle logger loop timeout_keep_alive_task transport"
WITH_H11: Final = Protection(
    "the status 431 for a request's header that is too large, with h11",
    {H11_PROTOCOL: _FOR_REFUSAL, H11_REQUEST: "response_complete"},
)
WITH_HTTPTOOLS: Final = Protection(
    "the limit on the size of a request's header, with httptools",
    {
        HTTPTOOLS_PROTOCOL: f"{_FOR_REFUSAL} on_body() on_headers_complete() headers url",
        HTTPTOOLS_REQUEST: "response_complete",
    },
)

DEFAULT_BYTES: Final = 256 * 1024
_BYTES_PER_FIELD: Final = 256
"""The number of fields is limited too, because one of a few bytes takes a hundred in memory."""
_LINGER_S: Final = 5.0
_REFUSAL: Final = (
    b"HTTP/1.1 431 Request Header Fields Too Large\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
)


class _TooLarge(Exception):
    pass


def uvicorn_options(parser: str = "auto", max_bytes: int = DEFAULT_BYTES) -> dict[str, Any]:
    """Return the arguments of `uvicorn.Config` that select this parser, with a limit."""
    return {"http": parser, "h11_max_incomplete_event_size": max_bytes}


def _refuse(protocol: Any) -> None:
    protocol.is_refused = True
    transport = protocol.transport
    if transport.is_closing() or (protocol.cycle is not None and not protocol.cycle.response_complete):
        transport.close()  # the application's response is due, so we cannot send another
        return

    protocol.logger.warning(
        "A request's header is too large (see max_header_bytes in server_options,"
        " or h11_max_incomplete_event_size of your own uvicorn)."
    )
    transport.write(_REFUSAL)

    # A full close would reset a client that still sends, before it has read the response.
    if transport.can_write_eof():
        transport.write_eof()
    protocol.timeout_keep_alive_task = protocol.loop.call_later(_LINGER_S, transport.close)


def limiting_h11(base: Any) -> type:
    """Return a subclass of this `H11Protocol`, or the class itself if the patch does not fit."""

    class LimitedH11(base):  # type: ignore[misc]
        is_refused = False

        def data_received(self, data: bytes) -> None:
            if not self.is_refused:
                super().data_received(data)

        def send_400_response(self, msg: str) -> None:
            if getattr(sys.exception(), "error_status_hint", None) == 431:
                _refuse(self)
            else:
                super().send_400_response(msg)

    chosen: type = LimitedH11 if WITH_H11.is_possible else base
    return chosen


def limiting_httptools(base: Any, max_bytes: int) -> type:
    """Return a subclass of this `HttpToolsProtocol`, or the class itself if the patch does not fit."""
    max_fields = max(max_bytes, DEFAULT_BYTES) // _BYTES_PER_FIELD

    class LimitedHttpTools(base):  # type: ignore[misc]
        """The methods for each request name their base class, which is faster than `super`."""

        is_refused = False
        _pending_bytes = 0
        """The size of the reads since the last that had body or the end of a header. Trailers count too."""

        def data_received(self, data: Any) -> None:  # bytes, and since uvicorn 0.59 also a memoryview
            if self.is_refused:
                return
            self._pending_bytes += len(data)
            base.data_received(self, data)

            if self.is_refused or self._pending_bytes > max_bytes or len(self.headers or ()) > max_fields:
                _refuse(self)
                if self.headers:
                    del self.headers[max_fields:]

        def on_headers_complete(self) -> None:
            # The last read may have a part of the body too, so its size alone proves nothing.
            is_too_long = self._pending_bytes > max_bytes and self._header_bytes() > max_bytes
            if is_too_long or len(self.headers) > max_fields:
                self.is_refused = True
                raise _TooLarge  # stops the parser
            self._pending_bytes = 0
            base.on_headers_complete(self)

        def on_body(self, body: bytes) -> None:
            self._pending_bytes = 0
            base.on_body(self, body)

        def send_400_response(self, msg: str) -> None:
            if not self.is_refused:
                super().send_400_response(msg)

        def _header_bytes(self) -> int:
            return len(self.url) + sum(
                len(name) + len(b": \r\n") + len(value) for name, value in self.headers
            )

    chosen: type = LimitedHttpTools if WITH_HTTPTOOLS.is_possible else base
    return chosen
