"""Turn a connected socket, which the program created itself, into an asyncio transport."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from juneau.netstack.aio import TcpTransport
from juneau.netstack.aio.connect import handed_over
from juneau.netstack.aio.tls import TlsTimeouts, ssl_protocol
from juneau.testing.network.aio.socket_takeover import claim_connection


async def adopt_connection(
    sock: Any,
    protocol_factory: Callable[[], asyncio.BaseProtocol],
    *,
    ssl: Any,
    timeouts: TlsTimeouts,
    server_side: bool = False,
    server_hostname: str | None = None,
) -> tuple[Any, Any]:
    """Return the transport and the protocol, after `connection_made` and, with `ssl`, the TLS handshake."""
    file = claim_connection(sock)
    aio = file.boot.aio
    loop = aio.loop
    waiter: asyncio.Future[None] = loop.create_future()
    protocol = outer = protocol_factory()
    if ssl:
        context = None if isinstance(ssl, bool) else ssl
        outer = ssl_protocol(
            loop,
            protocol,
            context,
            waiter,
            timeouts,
            server_side=server_side,
            server_hostname=server_hostname,
        )
    transport: Any = TcpTransport(aio, file.connection(), outer, extra={})
    file.pass_to_transport(transport)
    return await handed_over(transport, outer, waiter, tls=bool(ssl)), protocol
