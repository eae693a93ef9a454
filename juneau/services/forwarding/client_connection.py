"""The entry to the core: one client's connection, whose calls are forwarded or refused one after the other.

    connection = ClientConnection(reader, writer)
    with suppress(ConnectionFailed), closing(connection):
        while True:
            try:
                request = request_checks.check(await connection.read_head(), host)
                await connection.forward(request, choose_route(request))
            except Refusal as refusal:
                await connection.refuse(refusal.reason, f"{refusal}\\n".encode())
            if not await connection.finish_call():
                break

A connection to a server belongs to one client's connection, and ends with it. If clients shared it, a server
that misjudges where a message ends would give one client the answer for another.

The core has no timeouts other than for connecting. To end a call, cancel its task.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from typing import Final

import h11

from juneau.services.forwarding import request_checks, upstream
from juneau.services.forwarding.exchange import Exchange, Route
from juneau.services.forwarding.headers import date_header
from juneau.services.forwarding.http_connection import (
    BUFFER_BYTES,
    LARGEST_HEAD,
    AnswerHeadTooLarge,
    ConnectionFailed,
    HttpConnection,
)
from juneau.services.forwarding.refusal import Reason, Refusal
from juneau.services.forwarding.request_checks import CheckedRequest

_LINGER_S: Final = 5.0


class ClientConnection:
    """The methods that wait raise ConnectionFailed if the client has gone."""

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        *,
        connect: upstream.Connect | None = None,
        must_close: Callable[[], bool] = lambda: False,
        piece_bytes: int = BUFFER_BYTES,
    ) -> None:
        """The streams carry plain HTTP, so the caller ends TLS. `connect` replaces `upstream.connect`.

        If `must_close` returns True when an answer begins, that answer is the connection's last. A body with
        Content-Length passes in pieces of at most `piece_bytes`.
        """
        self._writer = writer
        self._connect = connect or upstream.connect
        self._must_close = must_close
        self._piece_bytes = piece_bytes
        self._client = HttpConnection(h11.SERVER, reader, writer, piece_bytes)
        self._server: HttpConnection | None = None
        self._server_purpose: object = None
        self._is_head_request = False
        self.has_unsent_body = False
        """Whether some of the current request's body has yet to reach the server's socket. If `forward`
        raises Refusal, it keeps its value until `refuse`.
        """

    @property
    def status(self) -> int | None:
        """The status that the client has got for the current call, or None if it has got no answer."""
        return self._client.sent_status

    async def read_head(self) -> h11.Request:
        """Wait for the next request. Raises Refusal if it is not valid HTTP."""
        self._is_head_request = False
        head = await request_checks.read_head(self._client)
        self._is_head_request = head.method == b"HEAD"
        return head

    async def forward(self, request: CheckedRequest, route: Route) -> None:
        """Pass the request on, and its answer back. Raises Refusal, which the caller gives to `refuse`."""
        self.has_unsent_body = request.has_body
        try:
            await self._forward(request, route)
        except Refusal:
            raise
        except BaseException:
            self._end_body()
            self._client.abort()  # half an answer must not look complete
            raise
        self._end_body()  # a server that has answered needs no more

    def _end_body(self) -> None:
        self.has_unsent_body = False

    async def _forward(self, request: CheckedRequest, route: Route) -> None:
        # An answer is masked only for its own route, so a connection never carries a key of another route.
        purpose = route.upstream, route.masks
        if self._server is not None and not (purpose == self._server_purpose and self._server.is_quiet()):
            self.close()
        is_reused = self._server is not None
        if self._server is None:
            reader, writer = await self._connect(route.upstream)
            self._server = HttpConnection(h11.CLIENT, reader, writer, self._piece_bytes)
            self._server_purpose = purpose

        host = route.upstream.host
        exchange = Exchange(self._client, self._server, request, route, self._must_close, self._end_body)
        keeps_server = False
        try:
            await exchange.run()
            keeps_server = exchange.may_reuse_server and self._server.start_next_call()
        except AnswerHeadTooLarge:
            cause = f"the answer of {host} has a header of more than {LARGEST_HEAD // 1024} KiB"
            raise Refusal(Reason.UPSTREAM, cause) from None
        except ConnectionFailed as failure:
            if failure.connection is self._client:
                if failure.is_malformed:
                    raise Refusal(Reason.BAD_REQUEST, "the request's body is not valid HTTP/1.1") from None
                raise
            if failure.is_malformed:
                raise Refusal(Reason.UPSTREAM, f"the answer of {host} is not valid HTTP/1.1") from None
            if is_reused and self.status is None:
                # The server may have closed an idle connection just now. Only the client knows whether it may
                # repeat the request, so it gets what it would get without a proxy.
                self._client.close()
            raise Refusal(Reason.UPSTREAM, f"{host} has closed the connection too early") from None
        finally:
            if not keeps_server:
                self.close()

    async def refuse(self, reason: Reason, body: bytes, content_type: str = "text/plain") -> None:
        """Answer the call with an error. If the server's answer has begun, reset the connection instead."""
        self._end_body()
        client = self._client
        if self.status is not None:
            client.abort()  # half an answer must not look complete
        if self._writer.is_closing():
            raise ConnectionFailed(client)

        status = HTTPStatus(reason.status)
        headers = [
            date_header(),
            (b"Content-Type", content_type.encode()),
            (b"Content-Length", b"%d" % len(body)),
        ]
        if status == HTTPStatus.TOO_MANY_REQUESTS:
            headers.append((b"Retry-After", b"1"))
        may_continue = reason is not Reason.BAD_REQUEST and client.skip_empty_body()
        if not may_continue or self._must_close():
            headers.append((b"Connection", b"close"))

        client.send(h11.Response(status_code=status, reason=status.phrase, headers=headers))
        if not self._is_head_request:
            client.send(h11.Data(data=body))
        client.send(h11.EndOfMessage())
        await client.flush()

    async def finish_call(self) -> bool:
        """Call this after each answer. Return whether the connection can carry a further call."""
        if self._client.start_next_call():
            return True

        # Many clients read no answer until they have sent their request, so discard its rest for a while.
        if self._client.parser.their_state in (h11.IDLE, h11.SEND_BODY, h11.ERROR):
            with suppress(TimeoutError):
                async with asyncio.timeout(_LINGER_S):
                    while await self._client.read_bytes():
                        pass
        return False

    def close(self) -> None:
        """End the connection to the server. The client's streams stay open, so a later call may follow."""
        if self._server is not None:
            self._server.abort()
            self._server = None
