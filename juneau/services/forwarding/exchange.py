"""Passes one call to its upstream server, with the key, and the answer back to the client without it.

A call in plain HTTP has no key, and goes to a company's proxy. So that call and its answer pass as they are.
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Final

import h11

from juneau.services.forwarding.headers import Headers, MessageHeaders, date_header
from juneau.services.forwarding.http_connection import ConnectionFailed, HttpConnection
from juneau.services.forwarding.masking import Mask, StreamMasker, mask
from juneau.services.forwarding.refusal import Reason, Refusal
from juneau.services.forwarding.request_checks import WEBSOCKET, CheckedRequest
from juneau.services.forwarding.upstream import Upstream
from juneau.services.forwarding.websocket_masking import FrameMasker, InvalidFrame

_UPGRADE: Final = [(b"Connection", b"Upgrade"), (b"Upgrade", b"websocket")]
_METHODS_WITH_BODY: Final = ("POST", "PUT", "PATCH")
_END_OF_MESSAGE: Final = h11.EndOfMessage()
_UPLOAD_PER_TURN: Final = 16 * 1024
_LARGEST_COMPRESSED_ERROR: Final = 1024 * 1024
_HEADERS_OF_BODY: Final = (b"content-length", b"transfer-encoding", b"content-encoding")
_PLAIN_ENCODINGS: Final = frozenset(b"identity none binary 7bit 8bit utf-8 utf8 aws-chunked".split())
"""Values of Content-Encoding that servers send with a plain body. Any other value may hide a key.

Only `identity` is standard. `none` keeps middleware from compressing a stream, and object stores repeat the
label that an upload had.
"""


@dataclass(frozen=True, slots=True)
class Route:
    """Where a call goes, and with which credentials."""

    upstream: Upstream
    headers: Headers = field(repr=False)
    """They replace the client's headers of the same names. Over TLS, the server gets the client's
    `Authorization` or `Cookie` only if it is listed here.
    """
    masks: tuple[Mask, ...]
    """Each form in which the server gets a key, with what the client sees of it in the answer.

    Without any, the answer may be compressed. In plain HTTP, they are for the password of the proxy, and
    apply only to errors: the server does not get it, but a proxy's error page may quote the request.
    """
    watch_body: Callable[[bytes], None] | None = None
    """It is called with each piece of the request's body."""
    report: Callable[[str], None] = lambda _: None
    """It gets a line for the user about an error answer in plain HTTP."""


class Exchange:
    """One request and its answer. No redirect is followed, so the key reaches only one host."""

    def __init__(
        self,
        client: HttpConnection,
        server: HttpConnection,
        request: CheckedRequest,
        route: Route,
        must_close: Callable[[], bool],
        on_body_sent: Callable[[], None],
    ) -> None:
        """`on_body_sent` is called when the server's transport has taken the request's whole body."""
        self._on_body_sent = on_body_sent
        self._client = client
        self._server = server
        self._request = request
        self._route = route
        self._is_plain = route.upstream.is_plain
        # HTTP/1.0 has neither trailers nor informational answers.
        self._passes_extras = self._is_plain and request.head.http_version != b"1.0"
        self._masks = () if self._is_plain else route.masks
        self._must_close = must_close
        self._client_failure: ConnectionFailed | None = None
        self._has_ambiguous_framing = False

    async def run(self) -> None:
        """Raises ConnectionFailed, or Refusal if the server's answer must not reach the client."""
        self._server.send(self._request_for_proxy() if self._is_plain else self._upstream_request())
        if not self._request.has_body:
            self._client.skip_empty_body()
            self._server.send(_END_OF_MESSAGE)
            await self._server.flush()
            await self._answer()
            return

        # A server may answer before it has read the body, so both directions must run at once.
        if self._client.parser.they_are_waiting_for_100_continue and not self._is_plain:
            self._client.send(h11.InformationalResponse(status_code=100, reason=b"Continue", headers=[]))
        uploading = asyncio.create_task(self._upload_beside_answer())
        try:
            await self._answer()
        except ConnectionFailed as failure:
            raise self._client_failure or failure from None
        finally:
            await _cancel(uploading)

    @property
    def may_reuse_server(self) -> bool:
        """Whether the server surely agrees with the proxy on where the next call begins.

        A server that ignores a body may take it for the beginning of the next request. A client could use
        that to make the server store the next request's header, with the key, as a forged request's body.
        """
        if self._has_ambiguous_framing:
            return False  # the server may disagree on where its answer has ended (RFC 9112 section 6.3)
        if not self._request.has_body:
            return True
        return self._request.method in _METHODS_WITH_BODY and 200 <= (self._client.sent_status or 0) < 300

    # From the client to the server

    def _upstream_request(self) -> h11.Request:
        request = self._request
        route = self._route
        replacing = list(route.headers)
        if request.max_forwards is not None:
            replacing.append((b"Max-Forwards", b"%d" % request.max_forwards))

        accepted = b"identity"  # a key could not be found in a compressed answer
        if not route.masks:
            accepted = request.headers.get(b"accept-encoding") or accepted

        headers = [
            (b"Host", request.authority),
            *request.headers.passed_on(also_without=[name for name, _ in replacing]),
            *replacing,
            (b"Accept-Encoding", accepted),
            (b"Via", request.head.http_version + b" juneau"),  # RFC 9110 section 7.6.3
            *request.framing,
        ]
        if request.method == WEBSOCKET:
            headers += _UPGRADE
        return h11.Request(method=request.head.method, target=request.target, headers=headers)

    def _request_for_proxy(self) -> h11.Request:
        request = self._request
        left_out = {b"host", *(name.lower() for name, _ in self._route.headers)}
        if request.method != WEBSOCKET:
            left_out.add(b"upgrade")  # if the proxy switched to HTTP/2, the client could ask it for any host
        given = [each for each in request.head.headers.raw_items() if each[0].lower() not in left_out]
        headers = [(b"Host", request.authority), *given, *self._route.headers]
        url = b"http://" + request.authority + request.target
        return h11.Request(method=request.head.method, target=url, headers=headers)

    def _end_of_message(self, received: h11.Event) -> h11.EndOfMessage:
        if self._passes_extras and type(received) is h11.EndOfMessage:
            return h11.EndOfMessage(headers=self._masked(received.headers.raw_items()))
        return _END_OF_MESSAGE  # without trailers, which a server may treat as headers

    async def _upload(self) -> None:
        sent = 0
        while type(event := await self._client.receive(flushing=self._server)) is h11.Data:
            self._server.send(event)
            if self._route.watch_body is not None:
                self._route.watch_body(event.data)
            sent += len(event.data)
            if sent >= _UPLOAD_PER_TURN:
                # A server may answer early and close. If a write then fails, asyncio discards the answer that
                # it has not read yet, so the event loop must get to read between the writes.
                await asyncio.sleep(0)
                sent = 0
        self._server.send(self._end_of_message(event))
        await self._server.flush()
        await asyncio.sleep(0)  # uvloop writes at the end of an iteration, and only then finds a reset
        if self._server.is_open():
            self._on_body_sent()

    async def _upload_beside_answer(self) -> None:
        try:
            await self._upload()
        except ConnectionFailed as failure:
            # If it is the server that has stopped reading, its answer may still say why.
            if failure.connection is self._client:
                self._client_failure = failure
                self._server.abort()  # this ends `_answer`, and the server sees an incomplete request

    # From the server to the client

    async def _answer(self) -> None:
        while type(head := await self._server.receive(flushing=self._client)) is not h11.Response:
            assert type(head) is h11.InformationalResponse
            if head.status_code == 101:
                await self._relay_websocket(head)
                return
            if self._passes_extras:
                self._client.send(replace(head, http_version=b"1.1"))  # h11 sends no other version

        given = MessageHeaders(head.headers.raw_items())
        self._has_ambiguous_framing = bool(given.get(b"transfer-encoding") and given.get(b"content-length"))
        if self._is_plain and head.status_code >= 400:
            self._masks = self._route.masks
            self._explain_error_of_proxy(head.status_code, given)

        if not self._could_hide_secret(head, given):
            headers = head.headers.raw_items() if self._is_plain else self._passed_on(head, given)
            self._send_head(head, headers)
            await self._pass_body()
        elif self._is_plain:
            await self._pass_compressed_error(head, given)
        else:
            raise Refusal(Reason.UPSTREAM, "the server's answer is compressed, so it could hide the key")
        await self._client.flush()

    def _passed_on(self, head: h11.Response, given: MessageHeaders) -> Headers:
        headers = given.passed_on()
        if not given.get(b"date"):
            headers.append(date_header())  # RFC 9110 section 6.6.1
        length = given.get(b"content-length")
        if length and not self._has_ambiguous_framing and head.status_code != 204:  # RFC 9110 section 8.6
            headers.append((b"Content-Length", length))
        return headers

    def _could_hide_secret(self, head: h11.Response, given: MessageHeaders) -> bool:
        is_empty = given.get(b"content-length") == b"0" and not self._has_ambiguous_framing
        if not self._masks or is_empty or self._request.method == "HEAD" or head.status_code in (204, 304):
            return False
        return not _PLAIN_ENCODINGS.issuperset(given.get_list(b"content-encoding"))

    def _send_head(self, head: h11.Response, headers: Headers) -> None:
        headers = self._masked(headers)
        # After an early answer, the rest of the request's body is in the way of a next call.
        if self._must_close() or self._client.parser.their_state is h11.SEND_BODY:
            headers.append((b"Connection", b"close"))
        reason = mask(head.reason, self._masks)
        self._client.send(h11.Response(status_code=head.status_code, reason=reason, headers=headers))

    async def _pass_body(self) -> None:
        masker = StreamMasker(self._masks)
        while type(event := await self._server.receive(flushing=self._client)) is h11.Data:
            self._send_body(masker.feed(bytes(event.data)))
        if self._client_failure:
            raise self._client_failure  # our own abort looks like the end of a body without a length
        self._send_body(masker.finish())
        self._client.send(self._end_of_message(event))

    def _send_body(self, data: bytes) -> None:
        if data:  # an empty chunk would end the body
            self._client.send(h11.Data(data=data))

    def _masked(self, headers: Headers) -> Headers:
        masks = self._masks
        return [(mask(name, masks), mask(value, masks)) for name, value in headers]

    # Errors in plain HTTP

    def _explain_error_of_proxy(self, status: int, given: MessageHeaders) -> None:
        upstream = self._route.upstream
        is_own = status == 407 or given.get(b"x-squid-error") or b"error=" in given.get(b"proxy-status")
        if upstream.proxy is not None and is_own:
            self._route.report(f"connect to {upstream.host}: {upstream.proxy.refusal(status)}")

    async def _pass_compressed_error(self, head: h11.Response, given: MessageHeaders) -> None:
        """Nothing can be masked in the body, so it passes only if it surely lacks the proxy's password."""
        body = bytearray()
        while type(event := await self._server.receive(flushing=self._client)) is h11.Data:
            body += event.data
            if len(body) > _LARGEST_COMPRESSED_ERROR:
                break

        headers = head.headers.raw_items()
        text = _decompressed(body, given.get(b"content-encoding"))
        if type(event) is h11.Data or text is None or any(each.secret in text for each in self._masks):
            host = self._route.upstream.host
            self._route.report(f"removed a compressed error page of {host}: it may have the proxy's password")
            headers = [each for each in headers if each[0].lower() not in _HEADERS_OF_BODY]
            body.clear()
        self._send_head(head, headers)
        self._send_body(mask(bytes(body), self._masks))  # gzip's header may have text
        self._client.send(self._end_of_message(event))

    # WebSockets

    async def _relay_websocket(self, head: h11.InformationalResponse) -> None:
        given = MessageHeaders(head.headers.raw_items())
        if given.get(b"upgrade") != b"websocket":
            raise Refusal(Reason.UPSTREAM, "the server has switched to another protocol than WebSocket")
        if self._is_plain:
            self._client.send(replace(head, http_version=b"1.1"))
        elif given.get(b"sec-websocket-extensions"):
            raise Refusal(Reason.UPSTREAM, "the server has switched to a protocol that could hide the key")
        else:
            headers = self._masked(given.passed_on()) + _UPGRADE
            self._client.send(
                h11.InformationalResponse(status_code=101, reason=b"Switching Protocols", headers=headers)
            )

        async def copy_from_client() -> None:
            try:
                await _copy(self._client, self._server, None)
            except ConnectionFailed as failure:
                if failure.connection is self._server:
                    return  # its last frames may still wait to be read
            self._server.close()  # this ends the other direction

        sending = asyncio.create_task(copy_from_client())
        try:
            await _copy(self._server, self._client, None if self._is_plain else FrameMasker(self._masks))
        except InvalidFrame as error:
            raise Refusal(Reason.UPSTREAM, f"the server's WebSocket could hide the key: {error}") from None
        finally:
            await _cancel(sending)


def _decompressed(body: bytearray, encoding: bytes) -> bytes | None:
    """Return the whole text of a body, or None if that is too long or cannot be decoded."""
    decompressor = zlib.decompressobj(32 + zlib.MAX_WBITS)  # with 32, zlib recognizes both formats
    with suppress(zlib.error):
        text = decompressor.decompress(body, _LARGEST_COMPRESSED_ERROR)
        if encoding in (b"gzip", b"deflate") and decompressor.eof and not decompressor.unused_data:
            return text
    return None


async def _copy(source: HttpConnection, target: HttpConnection, masker: FrameMasker | None) -> None:
    """Copy all that `source` sends after its HTTP header, until it closes. Other VPCs get a turn between the
    parts that `masker` makes of one read.
    """
    data = source.parser.trailing_data[0]
    while True:
        for number, part in enumerate(masker.feed_in_parts(data) if masker else [data]):
            if number:
                await asyncio.sleep(0)
            target.send_bytes(part)
        await target.flush()
        data = await source.read_bytes()
        if not data:
            return


async def _cancel(task: asyncio.Task[None]) -> None:
    """End a task, and raise its error if it has failed."""
    if task.cancel():
        await asyncio.wait([task])
    if not task.cancelled():
        task.result()
