"""Passes one call to its upstream server, with the key, and the answer back to the client without it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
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
    """They replace the client's headers of the same names. The server gets the client's `Authorization` or
    `Cookie` only if it is listed here.
    """
    masks: tuple[Mask, ...]
    """Each form in which the server gets a key, with what the client sees of it in the answer.

    Without any, the answer may be compressed. In plain HTTP, they are for the password of the proxy, and
    apply only to errors: the server does not get it, but a proxy's error page may quote the request.
    """
    watch_body: Callable[[bytes], None] | None = None
    """It is called with each piece of the request's body."""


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
        self._masks = () if route.upstream.is_plain else route.masks
        self._must_close = must_close
        self._client_failure: ConnectionFailed | None = None
        self._has_ambiguous_framing = False

    async def run(self) -> None:
        """Raises ConnectionFailed, or Refusal if the server's answer must not reach the client."""
        self._server.send(self._upstream_request())
        if not self._request.has_body:
            self._client.skip_empty_body()
            self._server.send(_END_OF_MESSAGE)
            await self._server.flush()
            await self._answer()
            return

        # A server may answer before it has read the body, so both directions must run at once.
        if self._client.parser.they_are_waiting_for_100_continue:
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
        target = request.target
        if route.upstream.is_plain:
            target = b"http://" + request.authority + target
        return h11.Request(method=request.head.method, target=target, headers=headers)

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
        self._server.send(_END_OF_MESSAGE)  # without trailers, which a server may treat as headers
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
            if type(head) is h11.InformationalResponse and head.status_code == 101:
                await self._relay_websocket(head)
                return

        self._client.send(self._response_for_client(head))

        masker = StreamMasker(self._masks)
        while type(event := await self._server.receive(flushing=self._client)) is h11.Data:
            self._send_body(masker.feed(bytes(event.data)))
        if self._client_failure:
            raise self._client_failure  # our own abort looks like the end of a body without a length
        self._send_body(masker.finish())
        self._client.send(_END_OF_MESSAGE)
        await self._client.flush()

    def _send_body(self, data: bytes) -> None:
        if data:  # an empty chunk would end the body
            self._client.send(h11.Data(data=data))

    def _response_for_client(self, head: h11.Response) -> h11.Response:
        given = MessageHeaders(head.headers.raw_items())
        is_from_proxy = self._route.upstream.is_plain
        if is_from_proxy and head.status_code >= 400:
            self._check_error_of_proxy(head.status_code, given)

        length = given.get(b"content-length")
        is_chunked = bool(given.get(b"transfer-encoding"))
        self._has_ambiguous_framing = is_chunked and bool(length)
        if is_chunked or head.status_code == 204:  # RFC 9112 section 6.3, and RFC 9110 section 8.6
            length = b""

        has_no_body = self._request.method == "HEAD" or head.status_code in (204, 304) or length == b"0"
        is_plain = _PLAIN_ENCODINGS.issuperset(given.get_list(b"content-encoding"))
        if self._masks and not is_plain and not has_no_body:
            raise Refusal(Reason.UPSTREAM, "the server's answer is compressed, so it could hide the key")

        headers = self._masked(given)
        if is_from_proxy:  # no key was sent, so a cookie is the client's own
            headers += [each for each in head.headers.raw_items() if each[0].lower() == b"set-cookie"]
        if not given.get(b"date"):
            headers.append(date_header())  # RFC 9110 section 6.6.1
        if length:
            headers.append((b"Content-Length", length))
        # After an early answer, the rest of the request's body is in the way of a next call.
        if self._must_close() or self._client.parser.their_state is h11.SEND_BODY:
            headers.append((b"Connection", b"close"))
        return h11.Response(
            status_code=head.status_code, reason=mask(head.reason, self._masks), headers=headers
        )

    def _check_error_of_proxy(self, status: int, given: MessageHeaders) -> None:
        """Raise Refusal if the error is surely the proxy's own. Any other may be, so it is masked."""
        upstream = self._route.upstream
        is_own = status == 407 or given.get(b"x-squid-error") or b"error=" in given.get(b"proxy-status")
        if upstream.proxy is not None and is_own:
            raise Refusal(Reason.UPSTREAM, f"connect to {upstream.host}: {upstream.proxy.refusal(status)}")
        self._masks = self._route.masks

    def _masked(self, headers: MessageHeaders) -> Headers:
        masks = self._masks
        return [(mask(name, masks), mask(value, masks)) for name, value in headers.passed_on()]

    # WebSockets

    async def _relay_websocket(self, head: h11.InformationalResponse) -> None:
        given = MessageHeaders(head.headers.raw_items())
        if given.get(b"upgrade") != b"websocket" or given.get(b"sec-websocket-extensions"):
            raise Refusal(Reason.UPSTREAM, "the server has switched to a protocol that could hide the key")
        headers = self._masked(given) + _UPGRADE
        self._client.send(
            h11.InformationalResponse(status_code=101, reason=b"Switching Protocols", headers=headers)
        )

        async def copy_from_client() -> None:
            try:
                await _copy(self._client, self._server, lambda data: (data,))
            except ConnectionFailed as failure:
                if failure.connection is self._server:
                    return  # its last frames may still wait to be read
            self._server.close()  # this ends the other direction

        sending = asyncio.create_task(copy_from_client())
        try:
            await _copy(self._server, self._client, FrameMasker(self._masks).feed_in_parts)
        except InvalidFrame as error:
            raise Refusal(Reason.UPSTREAM, f"the server's WebSocket could hide the key: {error}") from None
        finally:
            await _cancel(sending)


async def _copy(
    source: HttpConnection, target: HttpConnection, convert: Callable[[bytes], Iterable[bytes]]
) -> None:
    """Copy all that `source` sends after its HTTP header, until it closes. Other VPCs get a turn between the
    parts that `convert` makes of one read.
    """
    data = source.parser.trailing_data[0]
    while True:
        for number, part in enumerate(convert(data)):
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
