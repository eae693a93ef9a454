"""The networking methods of the event loop. Each acts on the simulated host whose code calls it.

Unix sockets, pipes and subprocesses are not simulated: their methods raise NotImplementedError, and the
message names an alternative. Signal handlers are accepted, but never called.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import ssl as ssl_module
import sys
from collections.abc import Callable, Iterable, Sequence
from contextvars import copy_context
from functools import partial
from typing import Any, NoReturn

from juneau.netstack.aio import Server, socket_options, start_tls
from juneau.netstack.aio.tls import TlsTimeouts
from juneau.netstack.aio.transport_socket import StackSocket, address
from juneau.netstack.types import Endpoint, format_ip, parse_ip, unmap_ipv4
from juneau.sockets.file_socket import adopt_connection, file_of
from juneau.sockets.kernel.tcp_socket import TcpSocketFile
from juneau.sockets.kernel.udp_socket import UdpSocketFile
from juneau.testing.network.aio import happy_eyeballs
from juneau.testing.network.aio.executor_methods import ExecutorLoop
from juneau.testing.network.aio.socket_transports import adopt_datagram
from juneau.testing.network.errors import refuse
from juneau.testing.network.hosts.getaddrinfo import AddressInfo
from juneau.testing.network.hosts.host import current_boot
from juneau.testing.network.stdlib.sockets import SimSocket

ProtocolFactory = Callable[[], asyncio.BaseProtocol]


class _ServerWithUnlistedLoopback(Server):
    """On a host without an IPv6 address: also accepts on ::1, which `sockets` omits (decision 0047)."""

    @property
    def sockets(self) -> tuple[StackSocket, ...]:
        return super().sockets[:-1]


class NetworkLoop(ExecutorLoop):
    # Streams

    async def create_server(  # type: ignore[override]
        self,
        protocol_factory: ProtocolFactory,
        host: str | Sequence[str] | None = None,
        port: int | None = None,
        *,
        family: int = socket.AF_UNSPEC,
        flags: int = socket.AI_PASSIVE,
        sock: Any = None,
        backlog: int = 100,
        ssl: Any = None,
        reuse_address: bool | None = None,
        reuse_port: bool | None = None,
        keep_alive: bool | None = None,
        ssl_handshake_timeout: float | None = None,
        ssl_shutdown_timeout: float | None = None,
        start_serving: bool = True,
    ) -> Server:
        if isinstance(ssl, bool):
            raise TypeError("ssl argument must be an SSLContext or None")
        _only_with(
            ssl, ssl_handshake_timeout=ssl_handshake_timeout, ssl_shutdown_timeout=ssl_shutdown_timeout
        )
        boot = current_boot()
        extra, unlisted = {}, []
        if sock is not None:
            if host is not None or port is not None:
                raise ValueError("host/port and sock can not be specified at the same time")
            endpoints = file_of(sock, TcpSocketFile).pass_to_server()
            hosts, port = [format_ip(endpoint.ip) for endpoint in endpoints], endpoints[0].port
            if sock.family == socket.AF_INET6:
                extra["family"] = sock.family  # IPv4 clients have mapped addresses
        elif host is None and port is None:
            raise ValueError("Neither host/port nor sock were specified")
        else:
            hosts = await self._local(host, family, flags)
            if port and host in (None, "", "localhost") and not family and boot.host.ipv6 is None:
                unlisted = ["::1"]
        if not port and (len(hosts) > 1 or not start_serving):
            port = boot.ports.free()
        try:
            for ip in hosts + unlisted:
                boot.ports.check(Endpoint(parse_ip(ip), port or 0), reuse=reuse_address is not False)
            server = await boot.aio.create_server(
                protocol_factory,
                hosts + unlisted,
                port,
                ssl=ssl,
                backlog=backlog,
                start_serving=start_serving,
                extra=extra,
                context=copy_context(),
                socket_options=socket_options.of_listener(sock, keep_alive=keep_alive),
                ssl_handshake_timeout=ssl_handshake_timeout,
                ssl_shutdown_timeout=ssl_shutdown_timeout,
            )
        except OSError as error:
            where = (hosts[0] if len(hosts) == 1 else hosts, port)
            reason = os.strerror(error.errno or 0).lower()  # asyncio's wording: some programs search for it
            message = f"error while attempting to bind on address {where!r}: {reason}"
            raise OSError(error.errno, message) from error
        server._waits_for_clients = sys.version_info >= (3, 12, 1)
        if unlisted:
            server.__class__ = _ServerWithUnlistedLoopback
        return server

    async def _local(self, host: str | Sequence[str] | None, family: int, flags: int) -> list[str]:
        """Return the addresses to listen on."""
        names: Iterable[str | None] = [host] if host is None or isinstance(host, str | bytes) else host
        infos = [
            info
            for name in names
            for info in await self.network.names.getaddrinfo_async(
                name, 0, family, socket.SOCK_STREAM, 0, flags
            )
        ]
        return list(dict.fromkeys(info[4][0] for info in infos))

    async def create_connection(
        self,
        protocol_factory: ProtocolFactory,
        host: str | None = None,
        port: int | None = None,
        *,
        ssl: Any = None,
        family: int = 0,
        proto: int = 0,
        flags: int = 0,
        sock: Any = None,
        local_addr: tuple[str, int] | None = None,
        server_hostname: str | None = None,
        ssl_handshake_timeout: float | None = None,
        ssl_shutdown_timeout: float | None = None,
        happy_eyeballs_delay: float | None = None,
        interleave: int | None = None,
        all_errors: bool = False,
    ) -> tuple[Any, Any]:
        _only_with(
            ssl,
            server_hostname=server_hostname,
            ssl_handshake_timeout=ssl_handshake_timeout,
            ssl_shutdown_timeout=ssl_shutdown_timeout,
        )
        if ssl and server_hostname is None:
            if not host:
                raise ValueError("You must set server_hostname when using ssl without a host")
            server_hostname = host
        timeouts = TlsTimeouts(ssl_handshake_timeout, ssl_shutdown_timeout)
        if sock is not None:
            if host is not None or port is not None:
                raise ValueError("host/port and sock can not be specified at the same time")
            return await adopt_connection(
                sock, protocol_factory, ssl=ssl, server_hostname=server_hostname, timeouts=timeouts
            )
        if host is None and port is None:
            raise ValueError("host and port was not specified and no sock specified")
        hints = family, socket.SOCK_STREAM, proto, flags
        infos = await self.resolve(host, port, *hints)
        local_infos = None if local_addr is None else await self.resolve(*local_addr[:2], *hints)
        if interleave is None:
            interleave = int(happy_eyeballs_delay is not None)
        infos = happy_eyeballs.interleaved(infos, interleave)
        errors: list[OSError] = []
        try:
            if len(infos) > 1 and happy_eyeballs_delay is not None:
                attempts = [partial(self._connect_socket, info, local_infos) for info in infos]
                if winner := await happy_eyeballs.race(attempts, happy_eyeballs_delay, errors):
                    with winner:
                        return await adopt_connection(
                            winner,
                            protocol_factory,
                            ssl=ssl,
                            server_hostname=server_hostname,
                            timeouts=timeouts,
                        )
            else:
                for info in infos:
                    try:
                        local = _matching(local_infos, info)
                        return await self._connect(
                            protocol_factory, info[4], local, ssl, server_hostname, timeouts
                        )
                    except ssl_module.SSLError:
                        raise
                    except OSError as error:
                        errors.append(error)
            if all_errors:
                raise ExceptionGroup("create_connection failed", errors)
            if len(errors) == 1:
                raise errors[0]
            raise OSError("Multiple exceptions: " + ", ".join(map(str, errors)))
        finally:
            errors.clear()  # their tracebacks refer to this frame: break the reference cycle

    async def _connect(
        self,
        protocol_factory: ProtocolFactory,
        remote: tuple[Any, ...],
        local: tuple[Any, ...] | None,
        ssl: Any,
        server_hostname: str | None,
        timeouts: TlsTimeouts,
    ) -> tuple[Any, Any]:
        boot = current_boot()
        ip = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(remote[0], remote[0])
        source = format_ip(boot.source(unmap_ipv4(parse_ip(ip))))
        if local is not None:
            boot.ports.check(Endpoint(unmap_ipv4(parse_ip(local[0])), local[1]), reuse=True)
        return await boot.aio.create_connection(
            protocol_factory,
            ip,
            remote[1],
            ssl=ssl,
            server_hostname=server_hostname,
            local_addr=(source, 0) if local is None else (local[0], local[1]),
            ssl_handshake_timeout=timeouts.handshake,
            ssl_shutdown_timeout=timeouts.shutdown,
            extra={"family": socket.AF_INET6} if ":" in ip else None,
        )

    async def _connect_socket(self, info: AddressInfo, local_infos: list[AddressInfo] | None) -> SimSocket:
        """Connect without creating a protocol, which only the winner of a race gets."""
        sock = SimSocket(*info[:3])
        try:
            sock.setblocking(False)
            if (local := _matching(local_infos, info)) is not None:
                sock.bind(local)
            await self.sock_connect(sock, info[4])
        except BaseException:
            sock.close()
            raise
        return sock

    async def connect_accepted_socket(
        self,
        protocol_factory: ProtocolFactory,
        sock: Any,
        *,
        ssl: Any = None,
        ssl_handshake_timeout: float | None = None,
        ssl_shutdown_timeout: float | None = None,
    ) -> tuple[Any, Any]:
        _only_with(
            ssl, ssl_handshake_timeout=ssl_handshake_timeout, ssl_shutdown_timeout=ssl_shutdown_timeout
        )
        timeouts = TlsTimeouts(ssl_handshake_timeout, ssl_shutdown_timeout)
        return await adopt_connection(sock, protocol_factory, ssl=ssl, server_side=True, timeouts=timeouts)

    async def start_tls(
        self,
        transport: Any,
        protocol: Any,
        sslcontext: Any,
        *,
        server_side: bool = False,
        server_hostname: str | None = None,
        ssl_handshake_timeout: float | None = None,
        ssl_shutdown_timeout: float | None = None,
    ) -> Any:
        if not isinstance(sslcontext, ssl_module.SSLContext):
            raise TypeError(f"sslcontext is expected to be an instance of ssl.SSLContext, got {sslcontext!r}")
        if not getattr(transport, "_start_tls_compatible", False):
            raise TypeError(f"transport {transport!r} is not supported by start_tls()")
        return await start_tls(
            transport,
            protocol,
            sslcontext,
            server_side=server_side,
            server_hostname=server_hostname,
            timeouts=TlsTimeouts(ssl_handshake_timeout, ssl_shutdown_timeout),
        )

    # Datagrams

    async def create_datagram_endpoint(
        self,
        protocol_factory: Callable[[], asyncio.BaseProtocol],
        local_addr: Any = None,
        remote_addr: Any = None,
        *,
        family: int = 0,
        proto: int = 0,
        flags: int = 0,
        reuse_address: Any = None,
        reuse_port: bool | None = None,
        allow_broadcast: bool | None = None,
        sock: Any = None,
    ) -> tuple[Any, Any]:
        if sock is not None:
            if any((local_addr, remote_addr, family, proto, flags, reuse_port, allow_broadcast)):
                raise ValueError("socket modifier keyword arguments can not be used when sock is specified")
            file = file_of(sock, UdpSocketFile)
            if file.ipv6:
                return await adopt_datagram(sock, protocol_factory)
            sock.close()
            local_addr = address(file.local) if file.local.port else None
            remote_addr = None if file.remote is None else address(file.remote)
        elif not (family or local_addr or remote_addr):
            raise ValueError("unexpected address family")
        by_family: dict[int, list[Any]] = {}
        """The local and the remote address."""
        for side, addr in enumerate((local_addr, remote_addr)):
            if addr is not None:
                for info in await self.resolve(addr[0], addr[1], family, socket.SOCK_DGRAM, proto, flags):
                    pair = by_family.setdefault(info[0], [None, None])
                    pair[side] = pair[side] or info[4]
        errors = []
        for each, (local, remote) in (by_family or {family or socket.AF_INET: [None, None]}).items():
            if (local is None, remote is None) == (local_addr is None, remote_addr is None):
                try:
                    return await self._open_datagram(protocol_factory, each, local, remote)
                except OSError as error:
                    errors.append(error)
        raise errors[0] if errors else ValueError("can not get address information")

    async def _open_datagram(
        self, protocol_factory: ProtocolFactory, family: int, local: Any, remote: Any
    ) -> tuple[Any, Any]:
        boot = current_boot()
        if family != socket.AF_INET6:
            if remote is not None and (local is None or local[0] == "0.0.0.0"):
                local = (format_ip(boot.source(parse_ip(remote[0]))), 0 if local is None else local[1])
            return await boot.aio.create_datagram_endpoint(
                protocol_factory, local, remote, context=copy_context()
            )
        sock = SimSocket(family, socket.SOCK_DGRAM)
        try:
            if local is not None:
                sock.bind(local)
            if remote is not None:
                sock.connect(remote)
        except BaseException:
            sock.close()
            raise
        return await adopt_datagram(sock, protocol_factory, remote)

    # Signals, unix sockets, pipes and subprocesses, which are not simulated

    def add_signal_handler(  # type: ignore[override]
        self, sig: int, callback: Callable[..., object], *args: Any
    ) -> None:
        """Accept the handler, as many servers install one, but never call it: signals are not simulated."""
        if asyncio.iscoroutine(callback) or asyncio.iscoroutinefunction(callback):
            raise TypeError("coroutines cannot be used with add_signal_handler()")
        _check_signal(sig)
        self._check_closed()

    def remove_signal_handler(self, sig: int) -> bool:
        _check_signal(sig)
        return False

    async def create_unix_connection(self, *args: Any, **kwargs: Any) -> NoReturn:
        refuse("unix sockets", "use TCP between two hosts, or 127.0.0.1 within one host")

    async def create_unix_server(self, *args: Any, **kwargs: Any) -> NoReturn:
        refuse("unix sockets", "use TCP between two hosts, or 127.0.0.1 within one host")

    async def connect_read_pipe(self, *args: Any, **kwargs: Any) -> NoReturn:
        refuse("pipes", "use a connection or an asyncio.Queue")

    async def connect_write_pipe(self, *args: Any, **kwargs: Any) -> NoReturn:
        refuse("pipes", "use a connection or an asyncio.Queue")

    async def subprocess_exec(self, *args: Any, **kwargs: Any) -> NoReturn:
        refuse("subprocesses", "run the program as a task on a host of its own")

    async def subprocess_shell(self, *args: Any, **kwargs: Any) -> NoReturn:
        refuse("subprocesses", "run the program as a task on a host of its own")


def _matching(local_infos: list[AddressInfo] | None, remote: AddressInfo) -> tuple[Any, ...] | None:
    """Return the first local address of the family of `remote`; None if the program has passed none."""
    if local_infos is None:
        return None
    for info in local_infos:
        if info[0] == remote[0]:
            return info[4]
    raise OSError(f"no matching local address with family={remote[0]!r} found")


def _check_signal(sig: int) -> None:
    if not isinstance(sig, int):
        raise TypeError(f"sig must be an int, not {sig!r}")
    if sig not in signal.valid_signals():
        raise ValueError(f"invalid signal number {sig}")


def _only_with(ssl: Any, **arguments: Any) -> None:
    for name, value in arguments.items():
        if value is not None and not ssl:
            raise ValueError(f"{name} is only meaningful with ssl")
