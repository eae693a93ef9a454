"""`through`, and the methods of an event loop for the code inside it."""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from ssl import SSLContext
from typing import Any, Final, cast

from juneau.netstack.aio import socket_options
from juneau.netstack.aio.connect import grouped_errors, start_protocol
from juneau.netstack.aio.errors import os_error
from juneau.netstack.aio.server import ProtocolFactory, ServerOptions, checked, resolve
from juneau.netstack.aio.tls import TlsTimeouts
from juneau.netstack.types import ANY_IPV6, Endpoint, Misuse, is_ipv6, is_loopback, is_wildcard
from juneau.sockets import patches
from juneau.sockets.buffers import Buffer
from juneau.sockets.file_socket import adopt_connection, file_of
from juneau.sockets.kernel.tcp_socket import TcpSocketFile
from juneau.sockets.loop import DatagramEndpoint, ScopedLoop, is_connected, until_ready
from juneau.sockets.scope import Address, AddressInfo, Connection, current
from juneau.sockets.udp import PortTransport
from juneau.tunnel import kernel_guard
from juneau.tunnel.endpoints import SocketPort, TunnelServer, TunnelTransport
from juneau.tunnel.machine import DESCRIPTORS, TunnelMachine
from juneau.tunnel.resolver import Resolver
from juneau.tunnel.scope import TunnelScope, outside, text_of, tunnel_scope
from juneau.tunnel.tunnel_socket import TunnelSocket, class_for

_LOOPBACK_OF: Final = {"0.0.0.0": "127.0.0.1", "::": "::1"}
"""As on Linux, a connection to a wildcard goes to this host."""
_INTERNET: Final = socket.AF_INET, socket.AF_INET6


@contextmanager
def through(resolver: Resolver | None) -> Iterator[None]:
    """In this block, and in the tasks that start in it, asyncio and its libraries use the resolver's stack.

    Other tasks keep the kernel. With None, a block inside another uses the kernel again. The first call
    patches the running loop and the module `socket` for good; the patches act only inside such a block.
    """
    scope = None if resolver is None else _prepare(resolver)
    token = current.set(scope)
    try:
        yield
    finally:
        current.reset(token)


def _prepare(resolver: Resolver) -> TunnelScope:
    if not isinstance(resolver, Resolver):
        raise TypeError(
            f"through: got {type(resolver).__name__}, allowed Resolver(stack, NAME_SERVER) or None"
        )
    loop = asyncio.get_running_loop()
    if loop is not resolver.stack.loop:
        raise Misuse("through: the stack runs on another event loop")
    _extend(loop)
    patches.install(class_for)
    kernel_guard.install(_extend)
    return TunnelScope(resolver)


def _extend(loop: asyncio.AbstractEventLoop) -> None:
    if not isinstance(loop, TunnelLoop):
        loop.__class__ = _with_tunnels(cast(type, type(loop)))


@cache
def _with_tunnels(base: type) -> type:
    return type(base.__name__, (TunnelLoop, base), {})


class TunnelLoop(ScopedLoop):
    """Where asyncio would look up names and make sockets, it does so on the stack."""

    def _tunnel(self) -> TunnelScope | None:
        scope = tunnel_scope()
        if scope is not None and scope.loop is not self:
            raise Misuse("inside `through`: the stack runs on another event loop")
        return scope

    # TCP

    async def create_connection(  # type: ignore[override]
        self, protocol_factory: ProtocolFactory, host: Any = None, port: Any = None, **options: Any
    ) -> Connection:
        scope = self._tunnel()
        if host is None and port is None and isinstance(options.get("sock"), TunnelSocket):
            if options.get("ssl") and options.get("server_hostname") is None:  # or no name would be verified
                raise ValueError("You must set server_hostname when using ssl without a host")
            return await _adopt(protocol_factory, options["sock"], options, server_side=False)
        if scope is None or (host is None and port is None):
            return await super().create_connection(protocol_factory, host, port, **options)
        if options.get("sock") is not None:
            raise ValueError("host/port and sock can not be specified at the same time")
        ssl, name = options.get("ssl"), options.get("server_hostname")
        if name is not None and not ssl:
            raise ValueError("server_hostname is only meaningful with ssl")
        if name is None and ssl and not (name := host):
            raise ValueError("You must set server_hostname when using ssl without a host")
        family, local = options.get("family", 0), options.get("local_addr")
        if local is not None:
            family, local = await _first_address(scope, local, family)
        remote = text_of(host or "localhost")
        remote = _LOOPBACK_OF.get(remote, remote)
        port = await _port_number(scope, port)
        with grouped_errors(options.get("all_errors", False)):
            conn = await scope.resolver._connect(
                remote, port, family, local, options.get("happy_eyeballs_delay")
            )
        return await start_protocol(
            scope.stack,
            conn,
            protocol_factory,
            ssl=ssl,
            server_hostname=name,
            timeouts=_timeouts(options),
            transport_class=TunnelTransport,
        )

    async def connect_accepted_socket(  # type: ignore[override]
        self, protocol_factory: ProtocolFactory, sock: socket.socket, **options: Any
    ) -> Connection:
        if isinstance(sock, TunnelSocket):
            return await _adopt(protocol_factory, sock, options, server_side=True)
        return await super().connect_accepted_socket(protocol_factory, sock, **options)

    async def create_server(  # type: ignore[override]
        self,
        protocol_factory: ProtocolFactory,
        host: Any = None,
        port: int | None = None,
        *,
        sock: socket.socket | None = None,
        start_serving: bool = True,
        **options: Any,
    ) -> asyncio.AbstractServer:
        scope = self._tunnel()
        if isinstance(sock, TunnelSocket):
            scope = sock.scope
        if scope is None or (sock is not None and sock.family not in _INTERNET):
            return await super().create_server(
                protocol_factory, host, port, sock=sock, start_serving=start_serving, **options
            )
        if not isinstance(options.get("ssl"), SSLContext | None):
            raise TypeError("ssl argument must be an SSLContext or None")
        if (sock is None) == (host is None and port is None):
            raise ValueError("pass either host and port, or sock")
        inherited = socket_options.of_listener(
            None if isinstance(sock, TunnelSocket) else sock, keep_alive=options.get("keep_alive")
        )
        if isinstance(sock, TunnelSocket):
            file = file_of(sock, TcpSocketFile)
            if not file.local.port:
                sock.bind(("", 0))
            endpoints = list(file.endpoints)
            file.options.given.update(inherited)
            inherited = file.options.given
        elif sock is None:
            ips = await _server_addresses(scope, host, options.get("family", 0))
            reuses = options.get("reuse_address") is not False
            endpoints = _free_endpoints(scope.machine, ips, await _port_number(scope, port), reuses=reuses)
        else:
            ips = [resolve(sock.getsockname()[0])]
            if ips == [ANY_IPV6] and not sock.getsockopt(*socket_options.V6ONLY):
                ips.append(0)
            endpoints = _free_endpoints(scope.machine, ips, sock.getsockname()[1], reuses=True)
        used = ServerOptions(
            protocol_factory,
            options.get("ssl"),
            _timeouts(options),
            max(options.get("backlog", 100), 0),
            {"family": None if sock is None else sock.family},
            None,
            scope.context(),
            inherited,
            TunnelTransport,
        )
        server = TunnelServer(scope.stack, endpoints, used, sock)
        if start_serving:
            await server.start_serving()
        elif not isinstance(sock, TunnelSocket):
            server.bind()
        return server

    # Sockets without transports

    def _is_on_stack(self, sock: object) -> bool:
        return isinstance(sock, TunnelSocket) or super()._is_on_stack(sock)

    def _buffer_of(self, fd: Any) -> Buffer | None:
        found = DESCRIPTORS.find(fd if isinstance(fd, int) else fd.fileno())
        return found if found is not None and found.loop is self else super()._buffer_of(fd)

    async def sock_connect(self, sock: socket.socket, address: Any) -> None:
        if not isinstance(sock, TunnelSocket):
            if self._tunnel() is not None and sock.family in _INTERNET:
                sock.connect(address)  # `kernel_guard` raises; uvloop would connect it in C
            await super().sock_connect(sock, address)
            return
        _, address = await _first_address(sock.scope, address, sock.family)
        with suppress(BlockingIOError):
            sock.connect(address)
            return
        await until_ready(self, sock, is_write=True)
        sock.connect(address)  # it reports the result; after an error, the socket can connect again

    # UDP

    async def create_datagram_endpoint(  # type: ignore[override]
        self,
        protocol_factory: ProtocolFactory,
        local_addr: Any = None,
        remote_addr: Any = None,
        **options: Any,
    ) -> DatagramEndpoint:
        scope, sock = self._tunnel(), options.get("sock")
        if not isinstance(sock, TunnelSocket):
            family = options.get("family", 0) if sock is None else sock.family
            is_kernels = family not in (socket.AF_UNSPEC, *_INTERNET) or (
                sock is not None and is_connected(sock)
            )
            if scope is None or is_kernels:
                return await super().create_datagram_endpoint(
                    protocol_factory, local_addr, remote_addr, **options
                )
            if sock is not None:
                local_addr = sock.getsockname()
                sock.close()
            sock = await _udp_socket(scope, family, local_addr, remote_addr)
        if sock.type != socket.SOCK_DGRAM:
            raise ValueError(f"A UDP Socket was expected, got {sock!r}")
        try:
            if not sock.getsockname()[1]:
                sock.bind(("", 0))
            transport = PortTransport(protocol_factory(), sock.getsockname()[0])
            transport.port = SocketPort(sock, transport)
            transport.start()
            return transport, transport.protocol
        except BaseException:
            sock.close()
            raise

    # Lookups

    async def getaddrinfo(  # type: ignore[override]
        self, host: str | bytes | None, port: str | bytes | int | None, **hints: int
    ) -> Sequence[AddressInfo]:
        if (scope := self._tunnel()) is None:
            return await super().getaddrinfo(host, port, **hints)
        return await scope.getaddrinfo(host, port, **hints)

    async def getnameinfo(self, sockaddr: Any, flags: int = 0) -> tuple[str, str]:
        """Only loopback addresses have a name: the resolver makes no reverse lookups."""
        if self._tunnel() is None:
            return await super().getnameinfo(sockaddr, flags)
        numeric = (flags | socket.NI_NUMERICHOST) & ~socket.NI_NAMEREQD
        host, service = cast(tuple[str, str], outside(socket.getnameinfo, sockaddr, numeric))
        if is_loopback(resolve(host.partition("%")[0])) and not flags & socket.NI_NUMERICHOST:
            return "localhost", service
        if flags & socket.NI_NAMEREQD:
            raise socket.gaierror(socket.EAI_NONAME, f"look up {host}: `through` makes no reverse lookups")
        return host, service


def _timeouts(options: Mapping[str, Any]) -> TlsTimeouts:
    return TlsTimeouts(options.get("ssl_handshake_timeout"), options.get("ssl_shutdown_timeout"))


async def _adopt(
    factory: ProtocolFactory, sock: TunnelSocket, options: Mapping[str, Any], *, server_side: bool
) -> Connection:
    asyncio.get_running_loop().call_soon(sock.release)
    return await adopt_connection(
        sock,
        factory,
        ssl=options.get("ssl"),
        server_hostname=options.get("server_hostname"),
        timeouts=_timeouts(options),
        transport_class=TunnelTransport,
        server_side=server_side,
    )


def _free_endpoints(machine: TunnelMachine, ips: list[int], port: int, *, reuses: bool) -> list[Endpoint]:
    """Return where a server listens. Raises OSError as `bind` does."""
    machine.aio._check_open()
    port = checked(port) or machine.ports.free()
    endpoints = [Endpoint(ip, port) for ip in ips]
    for endpoint in endpoints:
        if not is_wildcard(endpoint.ip) and not machine.owns(endpoint.ip):
            raise os_error(errno.EADDRNOTAVAIL, f"bind {endpoint} inside `through`")
        machine.ports.check(endpoint, reuse=reuses)
    return endpoints


async def _port_number(scope: TunnelScope, port: object) -> int:
    if isinstance(port, int):
        return port
    found = await scope.getaddrinfo("0.0.0.0", port, type=socket.SOCK_STREAM)
    return int(found[0][4][1])


async def _first_address(scope: TunnelScope, address: Address, family: int) -> tuple[int, Any]:
    """Return the family and the socket address for a host, which may be a name, and a port."""
    if not isinstance(address, tuple) or len(address) < 2:
        raise TypeError(f"an address must be a tuple of host and port, not {address!r}")
    host, port = address[:2]
    if not host:
        host = "::" if family == socket.AF_INET6 else "0.0.0.0"
    family, *_, found = (await scope.getaddrinfo(host, 0, family, socket.SOCK_STREAM))[0]
    return family, (found[0], await _port_number(scope, port or 0), *found[2:])


async def _server_addresses(scope: TunnelScope, host: Any, family: int) -> list[int]:
    if host is None or isinstance(host, str | bytes):
        host = [host]
    found: dict[int, None] = {}
    for each in host:
        if each:
            rows = await scope.getaddrinfo(each, 0, family, socket.SOCK_STREAM)
            found |= dict.fromkeys(resolve(row[4][0]) for row in rows)
            continue
        if family != socket.AF_INET6:
            found[0] = None
        if family == socket.AF_INET6 or (not family and any(map(is_ipv6, scope.stack.stack.addresses))):
            found[ANY_IPV6] = None
    return list(found)


async def _udp_socket(
    scope: TunnelScope, family: int, local: Address | None, remote: Address | None
) -> TunnelSocket:
    if local is not None and local[0]:
        family, local = await _first_address(scope, local, family)
    if remote is not None:
        family, remote = await _first_address(scope, remote, family)
    if not family and local is None:
        raise ValueError("unexpected address family")
    sock = TunnelSocket(family or socket.AF_INET, socket.SOCK_DGRAM)
    try:
        if local is not None:
            sock.bind((local[0] or "", local[1] or 0))
        if remote is not None:
            sock.connect(remote)
    except BaseException:
        sock.close()
        raise
    return sock
