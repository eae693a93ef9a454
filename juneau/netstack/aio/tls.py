"""TLS with asyncio's SSLProtocol, on every loop.

uvloop's `start_tls` and `create_server(ssl=)` accept only uvloop's transports, so this module does not use
them. asyncio's SSLProtocol only needs the loop's `call_soon` and `call_later`.
"""

from __future__ import annotations

import asyncio
from ssl import SSLContext
from typing import Any, NamedTuple, TypeGuard

from juneau.netstack.aio.asyncio_internals import (
    SSLProtocol,
    feed_buffered_protocol,
    mark_over_tls,
    reader_of,
    take_unread,
    tls_transport_of,
)
from juneau.netstack.aio.tls_protocol import TlsProtocol


class TlsTimeouts(NamedTuple):
    """The timeouts of TLS in seconds. None means asyncio's default: 60 for the handshake, 30 for the
    shutdown.
    """

    handshake: float | None = None
    shutdown: float | None = None


def take_timeouts(options: dict[str, Any]) -> TlsTimeouts:
    """Remove the two timeouts of TLS from the keyword arguments of a loop's method, and return them."""
    return TlsTimeouts(options.pop("ssl_handshake_timeout", None), options.pop("ssl_shutdown_timeout", None))


def is_context(value: object) -> TypeGuard[SSLContext]:
    """Return whether `value` is a TLS context. Libraries such as truststore replace `ssl.SSLContext`, so no
    one class covers those that were made before and after.
    """
    return hasattr(value, "wrap_bio") and not isinstance(value, type)


def server_protocol(
    loop: asyncio.AbstractEventLoop,
    protocol: asyncio.BaseProtocol,
    context: SSLContext,
    timeouts: TlsTimeouts,
) -> SSLProtocol:
    """Return the TLS protocol for an accepted connection. It closes the connection if the handshake fails."""
    return ssl_protocol(loop, protocol, context, None, timeouts, server_side=True)


def ssl_protocol(
    loop: asyncio.AbstractEventLoop,
    protocol: asyncio.BaseProtocol,
    context: SSLContext | None,
    waiter: asyncio.Future[None] | None,
    timeouts: TlsTimeouts,
    *,
    server_side: bool = False,
    server_hostname: str | None = None,
    call_connection_made: bool = True,
) -> SSLProtocol:
    """Return the TLS protocol that goes between a transport and the application's `protocol`. `waiter` gets
    the result of the handshake. A `context` of None means the default one of a client.
    """
    return TlsProtocol(
        loop,
        protocol,
        context,
        waiter,
        server_side,
        server_hostname,
        call_connection_made=call_connection_made,
        ssl_handshake_timeout=timeouts.handshake,
        ssl_shutdown_timeout=timeouts.shutdown,
    )


async def start_tls(
    transport: asyncio.Transport,
    protocol: asyncio.BaseProtocol,
    context: SSLContext,
    *,
    server_side: bool = False,
    server_hostname: str | None = None,
    timeouts: TlsTimeouts = TlsTimeouts(),  # noqa: B008 (a tuple)
    received: bytes = b"",
) -> asyncio.Transport:
    """Upgrade a connection to TLS as `loop.start_tls` does, on every loop. TLS inside TLS works too.

    `received` has the first bytes of the peer's handshake, if `protocol` has already read them from
    `transport`.
    """
    if not is_context(context):
        raise TypeError(f"sslcontext is expected to be an instance of ssl.SSLContext, got {context!r}")
    loop = asyncio.get_running_loop()
    waiter: asyncio.Future[None] = loop.create_future()
    tls = ssl_protocol(
        loop,
        protocol,
        context,
        waiter,
        timeouts,
        server_side=server_side,
        server_hostname=server_hostname,
        call_connection_made=False,
    )
    transport.pause_reading()  # no data may arrive before SSLProtocol.connection_made
    transport.set_protocol(tls)
    # The peer's close_notify may arrive with the end of the handshake, before this function returns. A stream
    # would then ask to stay half-open, which TLS cannot, and asyncio would log a warning.
    mark_over_tls(protocol)

    # A client need not wait for this call, so its ClientHello may be in a stream's reader already.
    reader = reader_of(protocol) if server_side else None
    if reader is not None:
        received += take_unread(reader)

    def connect() -> None:
        tls.connection_made(transport)
        if received:
            feed_buffered_protocol(tls, received)

    begin = loop.call_soon(connect)
    resume = loop.call_soon(transport.resume_reading)
    try:
        await waiter
    except BaseException:
        transport.close()
        begin.cancel()
        resume.cancel()
        del waiter  # it has the error, whose traceback has this frame
        raise
    return tls_transport_of(tls)
