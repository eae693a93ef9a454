"""Opens outgoing connections: sends the SYN, waits for the handshake, and connects the protocol."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import copy_context
from socket import gaierror
from ssl import SSLContext
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

from juneau.netstack.aio.asyncio_internals import tls_transport_of
from juneau.netstack.aio.errors import close_error, os_error
from juneau.netstack.aio.server import ProtocolFactory
from juneau.netstack.aio.socket_options import OptionValues
from juneau.netstack.aio.tls import TlsTimeouts, is_context, ssl_protocol
from juneau.netstack.aio.transport import TcpTransport
from juneau.netstack.tcp import State
from juneau.netstack.types import CloseReason, Endpoint, Misuse, Path, Refused, is_multicast_or_broadcast

if TYPE_CHECKING:
    from juneau.netstack.aio.driver import Driver
    from juneau.netstack.tcp import TcpConnection


class Opening:
    """Waits for the TCP handshake of a connection. It receives the stack's events for the connection until a
    transport takes over.
    """

    __slots__ = ("_driver", "_what", "done")

    def __init__(self, driver: Driver, what: str) -> None:
        self.done: asyncio.Future[None] = driver.loop.create_future()
        self._driver = driver
        self._what = what

    async def wait(self, conn: TcpConnection) -> None:
        """Return once the connection is ESTABLISHED. If the caller is cancelled, close the connection.

        Raises OSError if the connection ends first, for example because it is refused.
        """
        driver = self._driver
        driver.resources[self] = None
        driver.wake()
        try:
            await self.done
        except asyncio.CancelledError:
            conn.user = None
            if conn.state is State.SYN_RECEIVED:  # the peer may already take it for open
                conn.abort(driver.clock())
            conn.close(driver.clock())
            driver.wake()
            raise
        except OSError:
            conn.user = None
            del self.done  # it has the error, whose traceback has `self`
            raise
        finally:
            driver.resources.pop(self, None)

    def on_connected(self) -> None:
        if not self.done.done():
            self.done.set_result(None)

    def on_closed(self, reason: CloseReason) -> None:
        if not self.done.done():  # otherwise the transport finds the reason when it starts
            error = close_error(reason, self._what) or os_error(errno.ECONNABORTED)
            self.done.set_exception(error)

    def abort(self) -> None:
        """Make `wait` raise ConnectionAbortedError. `Driver.close` calls this, and aborts the connection
        itself.
        """
        self.on_closed(CloseReason.ABORTED)

    def on_readable(self) -> None:
        """Do nothing: the transport reads the data when it starts."""


def check_protocol(proto: int, allowed: int) -> None:
    if proto not in (0, allowed):
        raise os_error(errno.EPROTONOSUPPORT, f"proto={proto}")


@contextmanager
def grouped_errors(all_errors: bool) -> Iterator[None]:
    """Wrap an OSError of the block in an ExceptionGroup if `all_errors` is true, as asyncio does. A
    `socket.gaierror` is never wrapped.
    """
    try:
        yield
    except OSError as error:
        if all_errors and not isinstance(error, gaierror):
            raise ExceptionGroup("create_connection failed", [error]) from None
        raise


async def connect(driver: Driver, remote: Endpoint, local: Endpoint, path: Path) -> TcpConnection:
    """Open a connection over the network interface `path`, and return once it is ESTABLISHED. Cancelling
    removes the half-open connection.

    Raises ConnectionRefusedError on RST, TimeoutError, and ConnectionAbortedError if the stack is closed
    meanwhile. Raises OSError EHOSTUNREACH after an ICMP error, ENETUNREACH for a multicast or broadcast
    address, and EADDRNOTAVAIL if the stack refuses to start the connection, for example because no port is
    free.
    """
    if is_multicast_or_broadcast(remote.ip):  # as on Linux
        raise os_error(errno.ENETUNREACH, f"connect {remote}: TCP needs a unicast address")
    opening = Opening(driver, f"connect {remote}")
    try:
        conn = driver.stack.tcp_connect(remote, local=local, path=path, now=driver.clock(), user=opening)
    except (Refused, Misuse) as exc:
        raise OSError(errno.EADDRNOTAVAIL, f"connect {remote} from {local}: {exc}") from exc
    await opening.wait(conn)
    return conn


async def start_protocol(
    driver: Driver,
    conn: TcpConnection,
    protocol_factory: ProtocolFactory,
    *,
    ssl: SSLContext | bool | None = None,
    server_hostname: str | None = None,
    timeouts: TlsTimeouts = TlsTimeouts(),  # noqa: B008 (a tuple)
    extra: Mapping[str, object] = MappingProxyType({}),
    transport_class: type[TcpTransport] = TcpTransport,
    options: OptionValues | None = None,
    server_side: bool = False,
) -> tuple[Any, Any]:
    """Create the protocol and the transport of an open connection, and wait until the protocol's
    `connection_made` has run.

    Return the transport and the protocol. With `ssl`, wait for the TLS handshake, and return the TLS
    transport. `extra` has further values for `get_extra_info`, and `options` has the socket options. If
    anything fails, the connection is ended.
    """
    loop = driver.loop
    waiter: asyncio.Future[None] = loop.create_future()
    try:
        protocol = protocol_factory()
        outer: Any = protocol
        made: asyncio.Future[None] | None = waiter
        if ssl:
            made = None
            context = ssl if is_context(ssl) else None
            outer = ssl_protocol(
                loop,
                protocol,
                context,
                waiter,
                timeouts,
                server_side=server_side,
                server_hostname=server_hostname,
            )
        transport = transport_class(
            driver, conn, outer, extra=extra, context=copy_context(), options=options, waiter=made
        )
    except BaseException:
        conn.user = None
        conn.abort(driver.clock())
        driver.wake()
        raise

    app_transport: asyncio.Transport = transport
    if ssl:
        app_transport = tls_transport_of(outer)
    else:
        loop.call_soon(wake, waiter)  # after connection_made, if the transport has no `waiter`
    try:
        await waiter
    except BaseException:
        transport.close()
        del waiter  # it has the error, whose traceback has this frame
        raise
    return app_transport, protocol


def wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)
