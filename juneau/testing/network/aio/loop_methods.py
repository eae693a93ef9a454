"""The networking methods of the event loop. Each acts on the simulated host whose code calls it.

Unix sockets, pipes and subprocesses are not simulated: their methods raise NotImplementedError, and the
message names an alternative. Signal handlers are accepted, but never called.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import socket
from asyncio import base_events, unix_events
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextvars import copy_context
from functools import partial
from typing import Any, NoReturn

from juneau.netstack.aio import Server, start_tls
from juneau.netstack.aio.connect import start_protocol
from juneau.netstack.aio.server import ProtocolFactory, ServerOptions, endpoint_of, resolve
from juneau.netstack.aio.tls import TlsTimeouts, is_context
from juneau.netstack.aio.transport_socket import StackSocket, address
from juneau.netstack.tcp import TcpConnection
from juneau.netstack.types import LOOPBACK_IPV6, format_ip, parse_ip
from juneau.sockets import transports
from juneau.sockets.kernel.udp_socket import UdpSocketFile
from juneau.testing.network.aio.executor_methods import ExecutorLoop
from juneau.testing.network.aio.happy_eyeballs import first_connection
from juneau.testing.network.aio.socket_transports import open_on_socket
from juneau.testing.network.errors import refuse
from juneau.testing.network.hosts.getaddrinfo import AddressInfo
from juneau.testing.network.hosts.host import Boot, current_boot
from juneau.testing.network.stdlib.sockets import SimSocket


class _ServerWithUnlistedLoopback(transports.MachineServer):
    """A server on a host without an IPv6 address that also accepts connections on ::1, but omits that socket
    from `sockets`.

    It is used for a fixed port on all addresses or on "localhost". A library that has found ::1 connects to
    its own server there, as aiosmtpd does. The port must be fixed, because on Linux each family gets another
    ephemeral port.
    """

    @property
    def sockets(self) -> tuple[StackSocket, ...]:
        return super().sockets[:-1]


class NetworkLoop(ExecutorLoop):
    _ensure_resolved: Callable[..., Awaitable[list[AddressInfo]]]
    """The inherited method of asyncio that resolves a `(host, port)` pair to results of `getaddrinfo`. For a
    numeric address, it returns at once, without the executor.
    """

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
        if ssl is not None and not is_context(ssl):
            raise TypeError("ssl argument must be an SSLContext or None")
        tls = transports.tls_arguments(
            server_side=True,
            ssl=ssl,
            ssl_handshake_timeout=ssl_handshake_timeout,
            ssl_shutdown_timeout=ssl_shutdown_timeout,
        )
        transports.check_address_or_socket(host, port, sock, "Neither host/port nor sock were specified")
        boot = current_boot()
        options = ServerOptions(protocol_factory, ssl, tls["timeouts"], backlog, {}, None, copy_context())
        server_class = transports.MachineServer
        if sock is not None:
            endpoints = transports.endpoints_of(sock)
        else:
            hosts = await self._local(host, family, flags)
            ips = [resolve(each) for each in hosts]
            if port and host in (None, "", "localhost") and not family and boot.host.ipv6 is None:
                ips.append(LOOPBACK_IPV6)
                server_class = _ServerWithUnlistedLoopback
            if not port and (len(hosts) > 1 or not start_serving):
                port = boot.ports.free()
            try:
                endpoints = transports.free_endpoints(boot, ips, port or 0, reuses=reuse_address is not False)
            except OSError as error:
                where = (hosts[0] if len(hosts) == 1 else hosts, port)
                reason = os.strerror(error.errno or 0).lower()  # asyncio's wording: programs search for it
                message = f"error while attempting to bind on address {where!r}: {reason}"
                raise OSError(error.errno, message) from error
        server = server_class(boot, endpoints, options, sock, keep_alive=keep_alive)
        await server.open(start_serving=start_serving)
        return server

    async def _local(self, host: str | Sequence[str] | None, family: int, flags: int) -> list[str]:
        """Resolve the `host` argument of `create_server`, and return the distinct addresses to listen on."""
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
        family: int = 0,
        proto: int = 0,
        flags: int = 0,
        sock: Any = None,
        local_addr: tuple[str, int] | None = None,
        happy_eyeballs_delay: float | None = None,
        interleave: int | None = None,
        all_errors: bool = False,
        **tls: Any,
    ) -> tuple[Any, Any]:
        tls = transports.tls_arguments(host, server_side=False, **tls)
        transports.check_address_or_socket(
            host, port, sock, "host and port was not specified and no sock specified"
        )
        if sock is not None:
            return await transports.adopt_connection(sock, protocol_factory, **tls)
        look_up = partial(self._ensure_resolved, family=family, proto=proto, flags=flags, loop=self)
        infos = await look_up((host, port))
        local_infos = None if local_addr is None else await look_up(local_addr[:2])
        if interleave is None and happy_eyeballs_delay is not None:
            interleave = 1
        if interleave:
            infos = base_events._interleave_addrinfos(infos, interleave)  # type: ignore[attr-defined]
        boot = current_boot()
        conn, info = await first_connection(
            boot.aio, partial(_connect, boot, local_infos), infos, happy_eyeballs_delay, all_errors=all_errors
        )
        extra = {"family": socket.AF_INET6} if info[0] == socket.AF_INET6 else {}
        return await start_protocol(boot.aio, conn, protocol_factory, extra=extra, **tls)

    async def connect_accepted_socket(
        self, protocol_factory: ProtocolFactory, sock: Any, **tls: Any
    ) -> tuple[Any, Any]:
        tls = transports.tls_arguments(server_side=True, **tls)
        return await transports.adopt_connection(sock, protocol_factory, **tls)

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
        is_supported = getattr(transport, "_start_tls_compatible", False)
        if is_context(sslcontext) and not is_supported:  # `start_tls` refuses another context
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
            file = transports.file_of(sock, UdpSocketFile)
            if file.ipv6:
                return await open_on_socket(sock, protocol_factory)
            sock.close()
            local_addr = address(file.local) if file.local.port else None
            remote_addr = None if file.remote is None else address(file.remote)
        elif not (family or local_addr or remote_addr):
            raise ValueError("unexpected address family")
        hints = {"family": family, "type": socket.SOCK_DGRAM, "proto": proto, "flags": flags}
        pairs = await self._address_pairs(local_addr, remote_addr, hints)
        errors = []
        for each, (local, remote) in (pairs or {family or socket.AF_INET: [None, None]}).items():
            if (local is None, remote is None) == (local_addr is None, remote_addr is None):
                try:
                    return await self._open_datagram(protocol_factory, each, local, remote)
                except OSError as error:
                    errors.append(error)
        raise errors[0] if errors else ValueError("can not get address information")

    async def _address_pairs(self, local: Any, remote: Any, hints: dict[str, int]) -> dict[int, list[Any]]:
        """Resolve the `local` and `remote` address of a datagram endpoint, either of which may be None.

        Return a dict from each address family to a list of its first local and first remote result, with None
        for a missing one.
        """
        pairs: dict[int, list[Any]] = {}
        for side, given in enumerate((local, remote)):
            if given is not None:
                for info in await self._ensure_resolved(given[:2], **hints, loop=self):
                    pair = pairs.setdefault(info[0], [None, None])
                    if pair[side] is None:
                        pair[side] = info[4]
        return pairs

    async def _open_datagram(
        self, protocol_factory: ProtocolFactory, family: int, local: Any, remote: Any
    ) -> tuple[Any, Any]:
        if family == socket.AF_INET6:
            return await open_on_socket(SimSocket(family, socket.SOCK_DGRAM), protocol_factory, local, remote)
        boot = current_boot()
        if remote is not None and (local is None or local[0] == "0.0.0.0"):
            local = (format_ip(boot.source(parse_ip(remote[0]))), 0 if local is None else local[1])
        return await boot.aio.create_datagram_endpoint(
            protocol_factory, local, remote, context=copy_context()
        )

    # Signals, unix sockets, pipes and subprocesses, which are not simulated

    def add_signal_handler(  # type: ignore[override]
        self, sig: int, callback: Callable[..., object], *args: Any
    ) -> None:
        """Accept the handler, as many servers install one, but never call it: signals are not simulated."""
        if asyncio.iscoroutine(callback) or inspect.iscoroutinefunction(callback):
            raise TypeError("coroutines cannot be used with add_signal_handler()")
        self._check_signal(sig)
        self._check_closed()

    def remove_signal_handler(self, sig: int) -> bool:
        self._check_signal(sig)
        return False

    _check_signal = unix_events.SelectorEventLoop._check_signal  # type: ignore[attr-defined]

    async def create_unix_connection(self, *args: Any, **kwargs: Any) -> NoReturn:
        refuse("unix sockets", "use TCP between two hosts, or 127.0.0.1 within one host")

    async def connect_read_pipe(self, *args: Any, **kwargs: Any) -> NoReturn:
        refuse("pipes", "use a connection or an asyncio.Queue")

    async def subprocess_exec(self, *args: Any, **kwargs: Any) -> NoReturn:
        refuse("subprocesses", "run the program as a task on a host of its own")

    create_unix_server = create_unix_connection
    connect_write_pipe = connect_read_pipe
    subprocess_shell = subprocess_exec


async def _connect(boot: Boot, local_infos: list[AddressInfo] | None, info: AddressInfo) -> TcpConnection:
    """Open a connection to `info`, a result of `getaddrinfo`, from the first of `local_infos` that has its
    family. `local_infos` is the resolved `local_addr` of `create_connection`; with None, the host chooses the
    source.
    """
    host: str = info[4][0]
    remote = endpoint_of(transports.LOOPBACK_OF.get(host, host), info[4][1])
    sources = [each[4][:2] for each in local_infos or () if each[0] == info[0]]
    if local_infos is not None and not sources:
        raise OSError(f"no matching local address with family={info[0]!r} found")
    default = format_ip(boot.source(remote.ip)), 0
    local = sources[0] if sources else default
    boot.ports.check(endpoint_of(*local), reuse=True)
    conn = await boot.aio._connect(remote, local)
    boot.on_connection(conn)
    return conn
