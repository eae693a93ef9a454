"""Forwards a connection of the command call by call: to a host of --key, or in plain HTTP to a proxy.

For --key, the forwarding is that of the credential proxy, without its rules, quotas and log. Because no rule
restricts the method, `X-HTTP-Method-Override` passes.

Each connection of the command has its own connection to the server, and neither has an idle timeout.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from typing import Final

from juneau.run import advice, say_once
from juneau.run.gateway.keepalive import Keepalive
from juneau.run.gateway.uploads import Uploads, unacknowledged_bytes
from juneau.services.forwarding import request_checks, upstream
from juneau.services.forwarding.client_connection import ClientConnection
from juneau.services.forwarding.exchange import Route
from juneau.services.forwarding.http_connection import ConnectionFailed
from juneau.services.forwarding.masking import with_escaped_forms, with_stars
from juneau.services.forwarding.refusal import Reason, Refusal
from juneau.services.forwarding.request_checks import CheckedRequest
from juneau.services.forwarding.upstream import Upstream

_PIECE_BYTES: Final = 256 * 1024
"""Large pieces of a body save CPU time. The credential proxy has smaller ones, because its tenants share one
worker's memory and time.
"""
_AFTER_CLOSE_S: Final = 2.0
"""How long a call goes on after the command has closed its connection, so that a request which the command
has sent completely still arrives. The time is renewed while the server has not taken all data.
"""


class Calls:
    def __init__(
        self,
        server: Upstream,
        route: Callable[[CheckedRequest], Route],
        uploads: Uploads,
        resolve: upstream.Resolve | None = None,
    ) -> None:
        """Only calls for `server` pass. `route` may raise Refusal."""
        self._server = server
        self._route = route
        self._uploads = uploads
        self._resolve = resolve

    async def serve(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, tcp: asyncio.Transport
    ) -> None:
        """Forward the calls of one connection, and then close it. `tcp` is its transport below any TLS."""
        with ExitStack() as keepalive, self._uploads.track() as upload:

            async def connect(server: Upstream) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
                streams = await upstream.connect(server, self._resolve)
                keepalive.close()  # that of the previous upstream connection
                upload.sock = sock = streams[1].get_extra_info("socket")
                keepalive.callback(Keepalive(tcp, sock).close)
                return streams

            connection = ClientConnection(reader, writer, connect=connect, piece_bytes=_PIECE_BYTES)
            upload.has_buffered_data = lambda: connection.has_unsent_body
            async with asyncio.TaskGroup() as tasks:
                calls = tasks.create_task(self._forward_all(connection, writer))
                # While the server is silent, only this wait notices that the command has given up.
                with suppress(OSError):
                    await writer.wait_closed()
                keepalive.close()
                if not calls.done():
                    await asyncio.wait([calls], timeout=_AFTER_CLOSE_S)
                while not calls.done() and (connection.has_unsent_body or unacknowledged_bytes(upload.sock)):
                    await asyncio.wait([calls], timeout=_AFTER_CLOSE_S)
                calls.cancel()

    async def _forward_all(self, connection: ClientConnection, writer: asyncio.StreamWriter) -> None:
        server = self._server
        with suppress(ConnectionFailed), closing(connection), closing(writer):
            while True:
                try:
                    head = await connection.read_head()
                    request = request_checks.check(
                        head,
                        server.host,
                        port=server.port,
                        is_plain=server.is_plain,
                        allows_every_method=True,
                    )
                    await connection.forward(request, self._route(request))
                except Refusal as refusal:
                    if connection.has_unsent_body and refusal.reason is Reason.UPSTREAM:
                        self._uploads.on_loss()
                    say_once(advice.with_remedy(str(refusal)))
                    # SDKs show the message of an error, and look for it in one of these two places.
                    error = {"message": f"juneau: {refusal}"}
                    body = json.dumps({**error, "error": error}) + "\n"
                    await connection.refuse(refusal.reason, body.encode(), "application/json")
                if not await connection.finish_call():
                    return


def plain_route(server: Upstream) -> Route:
    """Return the route of the calls in plain HTTP to the server's proxy."""
    proxy = server.proxy
    assert proxy is not None, "a direct connection is forwarded as bytes"
    masks = with_escaped_forms(with_stars(proxy.credential)) if proxy.credential else ()
    return Route(server, proxy.headers, masks, report=say_once)
