"""Turn a simulated socket into an asyncio transport."""

from __future__ import annotations

import asyncio
from asyncio import selector_events
from collections.abc import Callable
from typing import Any

from juneau.netstack.aio.connect import start_protocol
from juneau.netstack.aio.tls import TlsTimeouts
from juneau.testing.network.aio.sock_argument_handling import claim_connection
from juneau.testing.network.stdlib.sockets import SimSocket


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
    file.pass_to_transport()
    return await start_protocol(
        file.machine.aio,
        file.connection(),
        protocol_factory,
        ssl=ssl,
        server_hostname=server_hostname,
        timeouts=timeouts,
        extra={"family": file.family} if file.ipv6 else {},
        options=file.options.given,
        server_side=server_side,
    )


class _DatagramTransport(selector_events._SelectorDatagramTransport):  # type: ignore[name-defined,misc]
    """asyncio's own transport, for dual-stack AF_INET6 sockets: the stack's has only one address family."""

    def __init__(self, sock: SimSocket, *args: Any, **kwargs: Any) -> None:
        self._aio = sock.open_file().machine.aio
        super().__init__(self._aio.loop, sock, *args, **kwargs)
        self._aio.resources[self] = None  # a crash of the host aborts it

    def __repr__(self) -> str:
        return f"<DatagramTransport {self.get_extra_info('sockname')}>"

    def _call_connection_lost(self, exc: Exception | None) -> None:
        self._aio.resources.pop(self, None)
        super()._call_connection_lost(exc)


async def adopt_datagram(
    sock: SimSocket, protocol_factory: Callable[[], asyncio.BaseProtocol], remote: Any = None
) -> tuple[Any, Any]:
    """Return the transport and the protocol, after `connection_made`. `remote`: the only destination."""
    sock.setblocking(False)
    waiter = asyncio.get_running_loop().create_future()
    protocol = protocol_factory()
    transport = _DatagramTransport(sock, protocol, remote, waiter)
    try:
        await waiter
    except BaseException:
        transport.close()
        raise
    return transport, protocol
