"""uvicorn's HTTP/1.1 for WSGI applications, changed where a client would notice that it is not gunicorn's.

It parses with h11: httptools refuses unknown methods, and sends chunks to clients of HTTP/1.0.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import cache
from typing import Any, Final

from juneau.worker.servers.uvicorn_internals import lingering_close
from juneau.worker.servers.uvicorn_internals.protections import H11_PROTOCOL, H11_REQUEST, Protection

AS_GUNICORN: Final = Protection(
    "that WSGI applications get the requests that gunicorn accepts",
    {
        H11_PROTOCOL: "handle_events() on_response_complete() conn cycle headers transport",
        H11_REQUEST: "more_body response_complete waiting_for_100_continue",
        "h11:Connection": "_receive_buffer",
        "h11._receivebuffer:ReceiveBuffer": (
            "is_next_line_obviously_invalid_request_line() maybe_extract_lines() _data"
        ),
    },
)

MAX_HEADER_BYTES: Final = 64 * 1024
_NO_HOST: Final = b"missing.invalid"
"""The value that stands in for a missing Host header while h11 parses the request."""


def uvicorn_options(max_header_bytes: int = MAX_HEADER_BYTES) -> dict[str, Any]:
    """Return the arguments of `uvicorn.Config` for an application that `servers.wsgi` has wrapped."""
    http = _protocol_class() if AS_GUNICORN.is_possible else "h11"
    return {
        "http": http,
        "ws": "none",
        "lifespan": "off",
        "proxy_headers": False,
        "h11_max_incomplete_event_size": max_header_bytes,
    }


@cache
def _buffer_class() -> Callable[[Any], Any]:
    """Return a subclass of h11's receive buffer that accepts empty lines before a request, and a missing Host
    header. It is defined in a function, so that this module can be imported without h11.
    """
    import h11
    from h11._receivebuffer import ReceiveBuffer

    class TolerantBuffer(ReceiveBuffer):
        """A receive buffer that accepts what h11 refuses: empty lines before a request (RFC 9112, 2.2), and
        HTTP/1.1 without a Host header.
        """

        def __init__(self, connection: h11.Connection) -> None:
            super().__init__()
            self._connection = connection

        def maybe_extract_lines(self) -> list[bytearray] | None:
            lines = super().maybe_extract_lines()
            if self._connection.their_state is not h11.IDLE:  # the trailers of a body
                return lines
            while lines == []:
                lines = super().maybe_extract_lines()
            if lines and not any(line[:5].lower() == b"host:" for line in lines[1:]):
                lines.append(bytearray(b"Host: " + _NO_HOST))
            return lines

        def is_next_line_obviously_invalid_request_line(self) -> bool:
            is_half_of_empty_line = self._data == b"\r"
            return not is_half_of_empty_line and super().is_next_line_obviously_invalid_request_line()

    return TolerantBuffer


@cache
def _protocol_class() -> type[asyncio.Protocol]:
    """Return the subclass of uvicorn's `H11Protocol` that serves WSGI applications. It is defined in a
    function, so that this module can be imported without uvicorn.
    """
    import h11
    from uvicorn.protocols.http.h11_impl import H11Protocol

    buffer_class = _buffer_class()
    may_linger = lingering_close.LINGERING.is_possible
    base: Any = H11Protocol

    class WsgiProtocol(base):  # type: ignore[misc]
        _has_eof = False

        def __init__(self, *args: Any, **kwargs: Any) -> None:
            super().__init__(*args, **kwargs)
            self.conn._receive_buffer = buffer_class(self.conn)

        def handle_events(self) -> None:
            super().handle_events()
            if self.headers and self.headers[-1] == (b"host", _NO_HOST):
                self.headers.pop()  # the application's task has not begun yet
            # uvicorn sends "100 Continue" at the first read, which is too late if the response has begun.
            if self.conn.they_are_waiting_for_100_continue and not self.transport.is_closing():
                self.cycle.waiting_for_100_continue = False
                response = h11.InformationalResponse(status_code=100, headers=[], reason="Continue")
                self.transport.write(self.conn.send(response))
            if may_linger:
                lingering_close.enable(self)

        def eof_received(self) -> bool:
            """Keep the connection open if a response is due, because a client may half-close after its
            request, as `nc -N` does.
            """
            self._has_eof = True
            return self._owes_response() and self.transport.can_write_eof()

        def on_response_complete(self) -> None:
            super().on_response_complete()  # this begins the next pipelined request
            if self._has_eof and not self._owes_response():
                self.transport.close()

        def _owes_response(self) -> bool:
            return self.cycle is not None and not (self.cycle.more_body or self.cycle.response_complete)

    return WsgiProtocol
