"""Reads a client's request, and refuses it if it is invalid, or if the key could get back to the client."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final, NamedTuple

import h11

from juneau.services.forwarding.headers import METHOD_OVERRIDES, Headers, MessageHeaders, normalized
from juneau.services.forwarding.http_connection import (
    END_OF_HEAD,
    LARGEST_HEAD,
    ConnectionFailed,
    HttpConnection,
)
from juneau.services.forwarding.refusal import Reason, Refusal

WEBSOCKET: Final = "WEBSOCKET"
"""The name of a WebSocket's method in rules and in the log. It is not GET, because a WebSocket can write."""
_NEVER_FORWARDED: Final = ("TRACE", "CONNECT", WEBSOCKET)
"""The answer to TRACE contains the key, and CONNECT opens a tunnel in which nothing could be masked."""
_MOST_HEADERS: Final = 128
_MOST_EMPTY_LINES: Final = 8
_ABSOLUTE_FORM: Final = re.compile(rb"(?P<scheme>[A-Za-z]+)://(?P<authority>[^/?]*)/?(?P<rest>.*)")
_FRAMING_HEADERS: Final = (b"content-length", b"transfer-encoding")


@dataclass(frozen=True, slots=True)
class CheckedRequest:
    head: h11.Request
    headers: MessageHeaders
    method: str
    """The request's method, or WEBSOCKET for a WebSocket."""
    authority: bytes
    """The value of Host that the server gets."""
    target: bytes
    """The path and the query that the server gets."""
    framing: Headers
    """The header that says how long the body is, if the request has one."""
    max_forwards: int | None = None
    """The value of Max-Forwards for the server, if the proxy must change it."""

    @property
    def has_body(self) -> bool:
        return any(value != b"0" for _, value in self.framing)


class _Origin(NamedTuple):
    scheme: str
    host: str
    port: int

    @property
    def authority(self) -> str:
        is_default = self.port == (443 if self.scheme == "https" else 80)
        return self.host if is_default else f"{self.host}:{self.port}"

    def is_named_by(self, authority: bytes) -> bool:
        name, _, port = authority.lower().partition(b":")
        return name.removesuffix(b".") == self.host.encode() and port in (b"", b"%d" % self.port)


async def read_head(client: HttpConnection) -> h11.Request:
    """Wait for the next request. Raises Refusal, or ConnectionFailed if the client closes the connection."""
    await _wait_for_request_line(client)
    while True:
        # h11 would parse any number of headers at once, while all VPCs wait.
        head = END_OF_HEAD.split(client.parser.trailing_data[0], maxsplit=1)[0]
        if len(head.partition(b"\n")[0]) >= LARGEST_HEAD:
            raise Refusal(Reason.LONG_TARGET, f"the URL has more than {LARGEST_HEAD // 1024} KiB")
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


async def _wait_for_request_line(client: HttpConnection) -> None:
    """Some clients send an empty line after a body, which a server should ignore (RFC 9112 section 2.2)."""
    for _ in range(_MOST_EMPTY_LINES):
        if not client.parser.trailing_data[0]:
            await client.fill_parser()
        if client.parser.trailing_data[0] == b"\r":
            await client.fill_parser()
        if not client.skip_empty_line():
            return


def path_text(target: bytes) -> str:
    return target.partition(b"?")[0].decode("latin-1")


def check(
    head: h11.Request,
    host: str,
    *,
    port: int = 443,
    is_plain: bool = False,
    allows_every_method: bool = False,
) -> CheckedRequest:
    """The client has connected to `host` and `port`, with TLS unless `is_plain`. Raises Refusal.

    A caller without rules for methods sets `allows_every_method`, and then puts the headers that override the
    method into its route. In plain HTTP, such headers and Max-Forwards are left to the company's proxy.
    """
    if not head.http_version.startswith(b"1."):
        raise Refusal(Reason.BAD_REQUEST, "the proxy speaks only HTTP/1.1, not HTTP/2")
    is_http_1_0 = head.http_version == b"1.0"
    headers = MessageHeaders(head.headers.raw_items())
    origin = _Origin("http" if is_plain else "https", host, port)
    target = _origin_form(head, headers, origin)

    framing = [(name, value) for name in _FRAMING_HEADERS if (value := headers.get(name))]
    if len(framing) > 1:
        raise Refusal(Reason.BAD_REQUEST, "the request has both Content-Length and Transfer-Encoding")
    if is_http_1_0 and headers.get(b"transfer-encoding"):  # RFC 9112 section 6.1
        raise Refusal(Reason.BAD_REQUEST, "the request has Transfer-Encoding, which HTTP/1.0 lacks")

    method = head.method.decode()
    if method in _NEVER_FORWARDED:
        raise Refusal(Reason.NO_RULE, f"no rule can allow the method {method:.16}")
    max_forwards = None
    if not is_plain:
        _refuse_method_override(head, allows_every_method)
        max_forwards = _count_hop(method, headers)
    elif {b"host", *_FRAMING_HEADERS}.intersection(headers.get_list(b"connection")):
        # The proxy would remove that header, and could then take the body for a request to any host.
        raise Refusal(Reason.BAD_REQUEST, "Connection lists Host, Content-Length or Transfer-Encoding")
    # In HTTP/1.0, Upgrade must be ignored (RFC 9110 section 7.8).
    if method == "GET" and b"websocket" in headers.get_list(b"upgrade") and not is_http_1_0:
        method = WEBSOCKET

    request = CheckedRequest(head, headers, method, origin.authority.encode(), target, framing, max_forwards)
    if method == WEBSOCKET and request.has_body:
        raise Refusal(Reason.BAD_REQUEST, "the request for a WebSocket has a body")
    return request


def _origin_form(head: h11.Request, headers: MessageHeaders, origin: _Origin) -> bytes:
    """Return the request's path and query, or raise Refusal unless the request is for `origin`."""
    target = head.target
    if b"#" in target:
        raise Refusal(Reason.BAD_REQUEST, "the request's target has a fragment (#)")

    # A server with many hosts chooses by the name in the request, so it could hand the key to another host.
    url = _ABSOLUTE_FORM.fullmatch(target)
    if url is not None:  # then Host must be ignored (RFC 9112 section 3.2.2)
        if url["scheme"].lower() != origin.scheme.encode() or not origin.is_named_by(url["authority"]):
            beginning = f"{origin.scheme}://{origin.authority}/"
            raise Refusal(Reason.WRONG_HOST, f"the request's URL must begin with {beginning}")
        return b"/" + url["rest"]

    authority = headers.get(b"host")
    may_omit_host = head.http_version == b"1.0"
    if (authority or not may_omit_host) and not origin.is_named_by(authority):
        source = "in the TLS handshake" if origin.scheme == "https" else "that the client has looked up"
        raise Refusal(Reason.WRONG_HOST, f"the header Host must be {origin.authority}, the name {source}")
    if not target.startswith(b"/"):
        raise Refusal(Reason.BAD_REQUEST, "the request's target does not begin with /")
    return target


def _refuse_method_override(head: h11.Request, allows_every_method: bool) -> None:
    """With such a header, the server may use another method than was allowed. But without it, a POST that
    was meant as a GET would create something. So the request can be forwarded in neither form.
    """
    for name, value in head.headers.raw_items():
        if normalized(name) not in METHOD_OVERRIDES or value.upper() in (b"", head.method):
            continue
        if not allows_every_method or value.upper().decode("latin-1") in _NEVER_FORWARDED:
            cause = f"the header {name.decode()} overrides the method (send the request with that method)"
            raise Refusal(Reason.BAD_REQUEST, cause)


def _count_hop(method: str, headers: MessageHeaders) -> int | None:
    """Return the next value of Max-Forwards, or None if it stays as it is (RFC 9110 section 7.6.2)."""
    given = headers.get(b"max-forwards")
    if method != "OPTIONS" or not re.fullmatch(rb"[0-9]{1,18}", given):
        return None
    if int(given) == 0:
        raise Refusal(Reason.NO_RULE, "the request has Max-Forwards: 0, so the proxy must not forward it")
    return int(given) - 1
