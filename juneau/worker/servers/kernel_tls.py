"""TLS on the kernel's sockets, such as those to upstream servers, with the TLS protocol of the stack.

So a service's TLS connections behave alike in a worker and in the test kit, and none loses data. uvloop's own
TLS discards all unread data if the peer's FIN arrives while reading is paused. And both uvloop and asyncio
drop what a slow peer has not taken 30 s after `close`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from ssl import SSLContext
from typing import TYPE_CHECKING, Any

from juneau.netstack.aio import tls
from juneau.netstack.aio.asyncio_internals import tls_transport_of
from juneau.netstack.aio.server import ProtocolFactory
from juneau.sockets.scope import Connection

if TYPE_CHECKING:
    _Loop = asyncio.BaseEventLoop
else:
    _Loop = object


class KernelTls(_Loop):
    """A mixin for an event loop class. The loop opens each connection without TLS, and this class adds it."""

    async def create_connection(  # type: ignore[override]
        self, protocol_factory: ProtocolFactory, host: Any = None, port: Any = None, **options: Any
    ) -> Connection:
        if options.get("ssl") and options.get("server_hostname") is None:
            options["server_hostname"] = host or None
        connect = partial(super().create_connection, host=host, port=port)
        return await self._open(connect, protocol_factory, options)

    async def create_unix_connection(  # type: ignore[override]
        self, protocol_factory: ProtocolFactory, path: Any = None, **options: Any
    ) -> Connection:
        connect = partial(super().create_unix_connection, path=path)
        return await self._open(connect, protocol_factory, options)

    async def connect_accepted_socket(  # type: ignore[override]
        self, protocol_factory: ProtocolFactory, sock: Any, **options: Any
    ) -> Connection:
        adopt = partial(super().connect_accepted_socket, sock=sock)
        return await self._open(adopt, protocol_factory, options, server_side=True)

    async def _open(
        self,
        open_plain: Callable[..., Awaitable[Connection]],
        factory: ProtocolFactory,
        options: dict[str, Any],
        *,
        server_side: bool = False,
    ) -> Connection:
        if not options.get("ssl"):
            return await open_plain(factory, **options)

        context = options.pop("ssl")
        name = None if server_side else options.pop("server_hostname", None)
        if name is None and not server_side:
            raise ValueError("You must set server_hostname when using ssl without a host")

        protocol = factory()
        handshake: asyncio.Future[None] = self.create_future()
        secure = tls.ssl_protocol(
            self,
            protocol,
            None if context is True else context,
            handshake,
            tls.take_timeouts(options),
            server_side=server_side,
            server_hostname=name,
        )
        transport = tls_transport_of(secure)
        try:
            await open_plain(lambda: secure, **options)
            await handshake
        except BaseException:
            handshake.cancel()  # or its error would be logged as never retrieved
            transport.abort()
            raise
        return transport, protocol

    async def start_tls(  # type: ignore[override]
        self,
        transport: asyncio.Transport,
        protocol: asyncio.BaseProtocol,
        sslcontext: SSLContext,
        **options: Any,
    ) -> asyncio.Transport | None:
        if not (hasattr(transport, "write") and hasattr(transport, "pause_reading")):
            raise TypeError(f"transport {transport!r} is not supported by start_tls()")
        timeouts = tls.take_timeouts(options)
        return await tls.start_tls(transport, protocol, sslcontext, timeouts=timeouts, **options)

    async def create_unix_server(
        self, protocol_factory: ProtocolFactory, *args: Any, **options: Any
    ) -> asyncio.Server:
        # A service's TCP servers are on the stack, so only this kind of server is in the kernel.
        if not tls.is_context(options.get("ssl")):
            return await super().create_unix_server(protocol_factory, *args, **options)

        context = options.pop("ssl")
        timeouts = tls.take_timeouts(options)
        return await super().create_unix_server(
            lambda: tls.server_protocol(self, protocol_factory(), context, timeouts), *args, **options
        )
