"""Reads a client's request, and refuses it if it is invalid, or if the key could get back to the client."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

import h11

from juneau_credential_proxy.headers import Headers, MessageHeaders
from juneau_credential_proxy.http_connection import (
    END_OF_HEAD,
    LARGEST_HEAD,
    ConnectionFailed,
    HttpConnection,
)
from juneau_credential_proxy.refusal import Reason, Refusal

WEBSOCKET: Final = "WEBSOCKET"
"""The name of a WebSocket's method in rules and in the log. It is not GET, because a WebSocket can write."""
_NEVER_FORWARDED: Final = ("TRACE", "CONNECT", WEBSOCKET)
"""The answer to TRACE contains the key, and CONNECT opens a tunnel in which nothing could be masked."""
_MOST_HEADERS: Final = 128
_FRAMING_HEADERS: Final = (b"content-length", b"transfer-encoding")


@dataclass(frozen=True, slots=True)
class CheckedRequest:
    head: h11.Request
    headers: MessageHeaders
    method: str
    """The request's method, or WEBSOCKET for a WebSocket."""
    target: bytes
    """The path and the query that the server gets."""
    framing: Headers
    """The header that says how long the body is, if the request has one."""

    @property
    def has_body(self) -> bool:
        return any(value != b"0" for _, value in self.framing)


async def read_head(client: HttpConnection) -> h11.Request:
    """Wait for the next request. Raises Refusal, or ConnectionFailed if the client closes the connection."""
    if not client.parser.trailing_data[0]:
        await client.fill_parser()
    while True:
        # h11 would parse any number of headers at once, while all VPCs wait.
        head = END_OF_HEAD.split(client.parser.trailing_data[0], maxsplit=1)[0]
        if client.is_head_too_large() or head.count(b"\n") > _MOST_HEADERS:
            limits = f"{LARGEST_HEAD // 1024} KiB or {_MOST_HEADERS} lines"
            raise Refusal(Reason.LARGE_HEADER, f"the request's header has more than {limits}")

        try:
            event = client.parsed_event()
        except ConnectionFailed as failure:
            if not failure.is_malformed:
                raise
            cause = "the request is not valid HTTP/1.1"
            if not head.partition(b"\n")[0].isascii():  # curl sends a query as it was typed
                cause = "the URL has characters outside ASCII (percent-encode them)"
            raise Refusal(Reason.BAD_REQUEST, cause) from None
        if type(event) is h11.Request:
            return event
        await client.fill_parser()


def path_text(target: bytes) -> str:
    return target.partition(b"?")[0].decode("latin-1")


def check(head: h11.Request, host: str) -> CheckedRequest:
    """`host` is the name for which the client has asked in TLS. Raises Refusal."""
    if head.http_version not in (b"1.0", b"1.1"):
        raise Refusal(Reason.BAD_REQUEST, "the proxy speaks only HTTP/1.1, not HTTP/2")
    headers = MessageHeaders(head.headers.raw_items())

    # A server with many hosts chooses by this header, so it could hand the key to another of them.
    if headers.get(b"host").removesuffix(b":443").removesuffix(b".") != host.encode():
        raise Refusal(Reason.WRONG_HOST, f"the header Host must be {host}, the name in the TLS handshake")

    if b"#" in head.target:
        raise Refusal(Reason.BAD_REQUEST, "the request's target has a fragment (#)")
    target = head.target
    if not target.startswith(b"/"):
        raise Refusal(Reason.BAD_REQUEST, "the request's target does not begin with /")

    framing = [(name, value) for name in _FRAMING_HEADERS if (value := headers.get(name))]
    if len(framing) > 1:
        raise Refusal(Reason.BAD_REQUEST, "the request has both Content-Length and Transfer-Encoding")

    method = head.method.decode()
    if method in _NEVER_FORWARDED:
        raise Refusal(Reason.NO_RULE, f"no rule can allow the method {method:.16}")
    if method == "GET" and headers.get(b"upgrade") == b"websocket":
        method = WEBSOCKET

    request = CheckedRequest(head, headers, method, target, framing)
    if method == WEBSOCKET and request.has_body:
        raise Refusal(Reason.BAD_REQUEST, "the request for a WebSocket has a body")
    return request
