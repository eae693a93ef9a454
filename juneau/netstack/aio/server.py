"""A server with the interface of `asyncio.Server`."""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextvars import Context
from ipaddress import IPv4Address, IPv6Address
from ssl import SSLContext
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol, TypeAlias

from juneau.netstack.aio.asyncio_internals import app_transport
from juneau.netstack.aio.errors import os_error
from juneau.netstack.aio.socket_options import OptionValues
from juneau.netstack.aio.tls import TlsTimeouts, server_protocol
from juneau.netstack.aio.transport import TcpTransport
from juneau.netstack.aio.transport_socket import StackSocket, address, ip_text
from juneau.netstack.types import LOOPBACK_IPV6, Endpoint, Misuse, is_wildcard, parse_ip, unmap_ipv4

if TYPE_CHECKING:
    from juneau.netstack.aio.driver import Driver
    from juneau.netstack.tcp import TcpConnection, TcpListener

Host: TypeAlias = str | IPv4Address | IPv6Address
SocketAddress: TypeAlias = tuple[Host, int] | tuple[Host, int, int, int]
ProtocolFactory: TypeAlias = Callable[[], asyncio.BaseProtocol]


def local_endpoints(
    driver: Driver, host: Host | Iterable[Host] | None, port: int | None, family: int = socket.AF_UNSPEC
) -> list[Endpoint]:
    """Return the endpoints for `host` and `port`. "0.0.0.0" and "::" mean every address of their family.

    None and "" mean "0.0.0.0", and also "::" if the stack has an IPv6 address other than `::1`.
    With `family`, they mean only its wildcard.
    Raises OSError EADDRNOTAVAIL for an address that the stack does not have.
    """
    hosts: Iterable[Host]
    if host is None or host == "":
        if family == socket.AF_INET6:
            hosts = ["::"]
        # As integers, only IPv6 addresses are above ::1.
        elif not family and any(ip > LOOPBACK_IPV6 for ip in driver.stack.addresses):
            hosts = ["0.0.0.0", "::"]
        else:
            hosts = ["0.0.0.0"]
    elif isinstance(host, str | IPv4Address | IPv6Address):
        hosts = [host]
    else:
        hosts = host

    endpoints = []
    for local_host in hosts:
        check_family(local_host or "", family)
        endpoints.append(endpoint_of(local_host or "", port or 0))

    for endpoint in endpoints:
        if not is_wildcard(endpoint.ip) and not driver.stack.is_local(endpoint.ip):
            raise os_error(errno.EADDRNOTAVAIL, f"bind {endpoint}")
    return endpoints


def check_family(host: Host, family: int) -> None:
    """Raise `socket.gaierror` if the IP address `host` is not of `family`, as `getaddrinfo` does. AF_UNSPEC
    allows every address, and the host "" fits every family.
    """
    host_family = socket.AF_INET6 if ":" in str(host) else socket.AF_INET
    if host != "" and family not in (socket.AF_UNSPEC, host_family):
        raise socket.gaierror(socket.EAI_FAMILY, f"{host} is no address of the family {family!r}")


def endpoint_of(host: Host, port: int, flowinfo: int = 0, scope_id: int = 0) -> Endpoint:
    """Return the endpoint for the members of a socket address.

    Raises OSError EADDRNOTAVAIL if `host` is no address, OSError EINVAL for flowinfo or a scope id, and
    OverflowError for a port that is out of range.
    """
    if flowinfo or scope_id:
        raise OSError(errno.EINVAL, f"{host}: flowinfo {flowinfo} and scope id {scope_id}, allowed 0 and 0")
    return Endpoint(resolve(host), checked(port))


def checked(port: int | str) -> int:
    """Return the number of a port or a service name. Raises OverflowError if it is out of range, as sockets
    do.
    """
    if isinstance(port, str):
        port = int(port) if port.isdecimal() else socket.getservbyname(port)
    if not 0 <= port < 65_536:
        raise OverflowError(f"port must be 0-65535, not {port}")
    return port


def resolve(host: Host) -> int:
    """Return an address as a number: 0 for "", and the IPv4 address for an IPv4-mapped one.

    Raises OSError EADDRNOTAVAIL for any other text, also for a host name.
    """
    try:
        return unmap_ipv4(parse_ip(str(host))) if host != "" else 0
    except Misuse as exc:
        raise OSError(errno.EADDRNOTAVAIL, str(exc)) from exc


_ACCEPT_BURST: Final = 8
_LAST_DATA_S: Final = 5.0
"""How long a cancelled `serve_forever` waits for clients that have yet to take their data."""


class ConnectionLimiter(Protocol):
    """Limits the connections of a server. They count from the end of the TCP handshake, before TLS begins."""

    def enter(self, client: str) -> bool:
        """Return whether to accept a connection from the IP address `client`, and count it if so. Otherwise
        the server resets it.
        """

    def leave(self, client: str) -> None:
        """Stop counting an accepted connection from this address, because it has ended."""


class ServerOptions(NamedTuple):
    protocol_factory: ProtocolFactory
    ssl: SSLContext | None
    timeouts: TlsTimeouts
    backlog: int
    extra: Mapping[str, object]
    gate: ConnectionLimiter | None
    context: Context | None = None
    socket_options: OptionValues | None = None
    transport_class: type[TcpTransport] = TcpTransport


class _Acceptor:
    """Accepts the connections of one listener of a server, when the stack reports them."""

    __slots__ = ("_server", "listener")

    def __init__(self, server: Server, listener: TcpListener) -> None:
        self._server = server
        self.listener = listener
        listener.user = self
        if listener.queue:
            server.driver.scheduler.call_soon(self.on_accepted)

    def on_accepted(self) -> None:
        """Accept the queued connections, a few in each loop iteration: with TLS, each takes 0.3 ms."""
        listener: TcpListener = self.listener
        for _ in range(_ACCEPT_BURST):
            if not self._server.is_serving():
                return
            conn = listener.accept(even_if_reset=True)
            if conn is None:
                return
            self._server.connect(conn)
            if not listener.queue:
                return

        # The stack sends no further event while the queue has connections.
        self._server.driver.scheduler.call_soon(self.on_accepted)


def _with_port(driver: Driver, endpoint: Endpoint) -> Endpoint:
    """Return `endpoint` with port 0 replaced by the highest ephemeral port that no listener and no server
    has. The port stays 0 if all are taken.
    """
    if endpoint.port:
        return endpoint

    tcp = driver.stack.tcp
    taken_ports = {listener.local.port for listener in tcp.listeners()}
    for server in driver.resources:
        if isinstance(server, Server):  # it may have a port without listening yet
            taken_ports.update(bound.port for bound in server._endpoints or ())

    for port in range(tcp.settings.ephemeral_high, tcp.settings.ephemeral_low - 1, -1):
        if port not in taken_ports:
            return Endpoint(endpoint.ip, port)
    return endpoint


def listen(driver: Driver, endpoint: Endpoint, backlog: int, user: object) -> TcpListener:
    try:
        return driver.stack.tcp_listen(endpoint, backlog=backlog, user=user)
    except Misuse as exc:
        raise OSError(errno.EADDRINUSE, f"listen {endpoint}: {exc}") from exc


class Server(asyncio.AbstractServer):
    """Behaves as `asyncio.Server` of CPython 3.13.16, on every Python version and loop.

    `close` stops accepting and leaves open connections alone, and `wait_closed` waits for them to end.
    """

    _waits_for_clients = True
    """Whether `wait_closed` of a closed server waits for its connections, so that `serve_forever` must close
    them. Before Python 3.12.1, it did not.
    """

    def __init__(self, driver: Driver, endpoints: list[Endpoint], options: ServerOptions) -> None:
        self.driver = driver
        self._options = options._replace(context=driver.scheduler.with_account(options.context))

        # `_endpoints` becomes None when the server is closed.
        self._endpoints: list[Endpoint] | None = [_with_port(driver, endpoint) for endpoint in endpoints]
        self._given = {} if options.socket_options is None else options.socket_options
        self._acceptors: list[_Acceptor] = []
        self._transports: dict[TcpTransport, str] = {}
        """The open connections, each with the address of its client."""
        # Tasks in `wait_closed`; None once they were woken.
        self._waiters: list[asyncio.Future[None]] | None = []
        self._serve_forever_future: asyncio.Future[None] | None = None
        self._serving = False

    def __repr__(self) -> str:
        return f"<{type(self).__name__} sockets={self.sockets!r}>"

    @property
    def sockets(self) -> tuple[StackSocket, ...]:
        endpoints = self._endpoints or ()
        return tuple(
            StackSocket(socket.SOCK_STREAM, address(local), given=self._given) for local in endpoints
        )

    def get_loop(self) -> asyncio.AbstractEventLoop:
        return self.driver.loop

    def is_serving(self) -> bool:
        return self._serving

    async def start_serving(self) -> None:
        self.listen()
        await asyncio.sleep(0)

    def bind(self) -> None:
        """Check that the ports are free, by listening and stopping again at once.

        The ports are not reserved: only servers that ask for port 0 avoid them. Raises OSError EADDRINUSE if
        a port already has a listener.
        """
        self.listen()
        self._stop_listening()

    def listen(self) -> None:
        """Listen on all of the server's endpoints, or on none if one fails.

        Raises OSError EADDRINUSE if a port already has a listener, and RuntimeError if the server is closed.
        """
        if self._serving:
            return
        if self._endpoints is None:
            raise RuntimeError(f"server {self!r} is closed")

        self._serving = True
        try:
            for listener in self._open_listeners():
                self._acceptors.append(_Acceptor(self, listener))
        except BaseException:
            self._stop_listening()
            raise
        self.driver.resources[self] = None  # the driver closes the members of this set when it ends

    def _open_listeners(self) -> Iterator[TcpListener]:
        for endpoint in self._endpoints or ():
            yield listen(self.driver, endpoint, self._options.backlog, None)

    def connect(self, conn: TcpConnection) -> None:
        """Create the protocol and the transport of an accepted connection. Reset the connection instead if
        the server's ConnectionLimiter refuses it, or if the protocol factory raises.
        """
        options = self._options
        driver = self.driver
        local_ip, _, remote_ip, _ = conn.flow
        client = ip_text(remote_ip)

        limiter = options.gate
        if limiter is not None and not limiter.enter(client):
            conn.abort(driver.clock())
            return

        on_peer = driver.on_peer
        if on_peer is not None:
            on_peer(remote_ip, local_ip, conn.path)

        try:
            factory = options.protocol_factory
            context = options.context
            protocol = factory() if context is None else context.copy().run(factory)
            if options.ssl is not None:
                protocol = server_protocol(driver.loop, protocol, options.ssl, options.timeouts)
        except (SystemExit, KeyboardInterrupt):
            raise
        except BaseException as exc:  # noqa: BLE001 (whatever the application raises)
            conn.abort(driver.clock())
            if limiter is not None:
                limiter.leave(client)
            message = "Error on transport creation for incoming connection"
            driver.loop.call_exception_handler({"message": message, "exception": exc, "server": self})
            return

        # As on Linux, a connection inherits a copy of its listener's socket options.
        socket_options = dict(self._given) if self._given else None
        transport = options.transport_class(
            driver, conn, protocol, options.extra, self, context, socket_options
        )
        self._transports[transport] = client

    def detach(self, transport: TcpTransport) -> None:
        # The transport calls this when its connection has ended.
        client = self._transports.pop(transport)
        if self._options.gate is not None:
            self._options.gate.leave(client)
        self.driver.on_closed()

        if not self._transports:
            self._transports = {}  # an emptied dict keeps its memory
            if self._endpoints is None:  # the server is closed, and this was its last connection
                self.driver.resources.pop(self, None)
                self._wake_waiters()

    def close(self) -> None:
        if self._endpoints is None:
            return  # already closed
        self._endpoints = None
        self._stop_listening()

        if self._serve_forever_future is not None and not self._serve_forever_future.done():
            self._serve_forever_future.cancel()
            self._serve_forever_future = None

        # With open connections, `detach` does this after the last one.
        if not self._transports:
            self.driver.resources.pop(self, None)
            self._wake_waiters()

    def abort(self) -> None:
        """Stop listening, and reset every connection."""
        self.close()
        self.reset_clients()

    def reset_clients(self, reason: str | None = None) -> int:
        """Reset every connection, and return how many of them were not closing already.

        With a `reason`, each protocol gets it as a ConnectionAbortedError. Otherwise a stream reads EOF, and
        may take a cut upload for complete.
        """
        open_count = sum(not transport.is_closing() for transport in self._transports)
        for transport in tuple(self._transports):
            transport.reset(None if reason is None else ConnectionAbortedError(errno.ECONNABORTED, reason))
        return open_count

    def _stop_listening(self) -> None:
        self._serving = False
        now = self.driver.clock()
        for acceptor in self._acceptors:
            acceptor.listener.close(now)
        self._acceptors.clear()
        self.driver.wake()

    def close_clients(self) -> None:
        """Close every connection normally: after unsent data, and with close_notify in TLS."""
        for transport in tuple(self._transports):
            app_transport(transport).close()
            transport.close()  # TLS would wait for the client's close_notify

    def abort_clients(self) -> None:
        for transport in tuple(self._transports):
            transport.abort()

    async def serve_forever(self) -> None:
        """Serve until this call is cancelled or the server is closed, and then close every connection.

        5 s after a cancellation, connections that still have unsent data are reset.
        """
        if self._serve_forever_future is not None:
            raise RuntimeError(f"server {self!r} is already being awaited on serve_forever()")
        if self._endpoints is None:
            raise RuntimeError(f"server {self!r} is closed")

        self.listen()
        self._serve_forever_future = self.driver.loop.create_future()
        try:
            await self._serve_forever_future
        except asyncio.CancelledError:
            is_closed = self._endpoints is None
            try:
                self.close()
                if self._waits_for_clients:
                    self.close_clients()
                    if self._transports and not is_closed:
                        self.driver.loop.call_later(_LAST_DATA_S, self.reset_clients)
                    await self.wait_closed()
            finally:
                raise
        finally:
            self._serve_forever_future = None

    async def wait_closed(self) -> None:
        if self._waiters is None or (self._endpoints is None and not self._waits_for_clients):
            return
        waiter: asyncio.Future[None] = self.driver.loop.create_future()
        self._waiters.append(waiter)
        await waiter

    def _wake_waiters(self) -> None:
        waiters = self._waiters
        self._waiters = None
        for waiter in waiters or ():
            if not waiter.done():
                waiter.set_result(None)
