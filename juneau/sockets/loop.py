"""An event loop whose network methods use the stack of the running code's scope.

One event loop runs the services of many VPCs, whose Pods may have the same addresses. Their code calls
asyncio's usual functions, so each call must find its network by itself. A context variable names the scope of
the running code, and each method here asks that scope whether an address is on its stack. If not, and outside
any scope, the method of the underlying loop runs, which may be asyncio's or uvloop's.

A change must never pass an address of the stack to the underlying loop: the kernel would send the data to
whoever has that address in the node's network. That is why threads inherit the scope, and why a socket that
is not of the scope is refused for such an address.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import inspect
import socket
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from ssl import SSLContext
from typing import TYPE_CHECKING, Any, Final, TypeAlias, TypeVar, cast

from juneau.netstack.aio import TcpTransport, asyncio_internals, socket_options, tls
from juneau.netstack.aio.connect import wake
from juneau.netstack.aio.server import ProtocolFactory
from juneau.sockets.buffers import Backlog, Buffer, Inbox, Stream
from juneau.sockets.receiving import readable
from juneau.sockets.scope import (
    ANY,
    LOOPBACK,
    Address,
    AddressInfo,
    BaseScope,
    Connection,
    Route,
    Scope,
    TlsOptions,
    UdpPort,
    as_start,
    binds_loopback,
    current,
    in_start,
    on_lookup,
    service_scope,
)
from juneau.sockets.scoped_socket import BY_DESCRIPTOR, ScopedSocket
from juneau.sockets.udp import EphemeralPort, PortTransport

if TYPE_CHECKING:
    from _typeshed import FileDescriptorLike

    _Loop = asyncio.BaseEventLoop
else:
    _Loop = object

_T = TypeVar("_T")
DatagramEndpoint: TypeAlias = tuple[asyncio.DatagramTransport, asyncio.BaseProtocol]
_WILDCARDS: Final = ("", ANY, "::")
_TIMEOUTS: Final = ("ssl_handshake_timeout", "ssl_shutdown_timeout")


def _given(options: Mapping[str, object], *names: str) -> dict[str, object]:
    """Return the options that are not None and matter on a stack: `ssl`, the two TLS timeouts, and those in
    `names`.
    """
    return {key: options[key] for key in ("ssl", *_TIMEOUTS, *names) if options.get(key) is not None}


def tls_options(options: Mapping[str, object]) -> TlsOptions:
    return cast(TlsOptions, _given(options, "server_hostname"))


def _socket_call(name: str, *, is_write: bool = False) -> Callable[..., Coroutine[object, object, Any]]:
    """Return the loop's method `sock_NAME`, which waits for the socket and calls its method `name`."""

    async def method(self: SocketCalls, sock: socket.socket, *args: object, **kwargs: object) -> object:
        if kwargs:  # they have asyncio's names, which the socket's method does not know
            signature = inspect.signature(getattr(asyncio.SelectorEventLoop, f"sock_{name}"))
            args = signature.bind(self, sock, *args, **kwargs).args[2:]
        result = await self._sock_call(sock, name, *args, is_write=is_write)
        if name == "accept":
            result[0].setblocking(False)
        return result

    return method


async def when_ready(
    loop: asyncio.AbstractEventLoop, sock: socket.socket, call: Callable[[], _T], *, is_write: bool = False
) -> _T:
    """Repeat `call` on a non-blocking socket until it raises no BlockingIOError, and return its result.
    Between attempts, wait until `sock` is readable, or with `is_write` writable.
    """
    while True:
        try:
            return call()
        except BlockingIOError:
            await until_ready(loop, sock, is_write)


async def until_ready(loop: asyncio.AbstractEventLoop, sock: socket.socket, is_write: bool) -> None:
    add = loop.add_writer if is_write else loop.add_reader
    remove = loop.remove_writer if is_write else loop.remove_reader
    ready = loop.create_future()
    number = sock.fileno()
    add(number, wake, ready)
    try:
        await ready
    finally:
        remove(number)


class SocketCalls(_Loop):
    """A mixin with the `sock_*` methods that receive, send and accept, for `ScopedLoop` and the test kit's
    loop. Each of these overrides `_sock_call` to wait for its own sockets.
    """

    async def _sock_call(self, sock: socket.socket, name: str, *args: Any, is_write: bool = False) -> Any:
        """Call the socket's method `name` once the socket is readable, or with `is_write` writable, and
        return the result. By default, the underlying loop makes the call.
        """
        if name == "send":  # asyncio has no `sock_send`
            await super().sock_sendall(sock, args[0])
            return len(args[0])
        return await getattr(super(), f"sock_{name}")(sock, *args)

    sock_accept = _socket_call("accept")
    sock_recv = _socket_call("recv")
    sock_recv_into = _socket_call("recv_into")
    sock_recvfrom = _socket_call("recvfrom")
    sock_recvfrom_into = _socket_call("recvfrom_into")
    sock_sendto = _socket_call("sendto", is_write=True)

    async def sock_sendall(self, sock: socket.socket, *args: Any, **kwargs: Any) -> None:
        with readable(*args, **kwargs) as view:
            sent = await self._sock_call(sock, "send", view, is_write=True)
            while sent < len(view):
                with view[sent:] as rest:
                    sent += await self._sock_call(sock, "send", rest, is_write=True)


class ScopedLoop(SocketCalls):
    """A mixin for the class of an event loop. Code outside a scope uses that loop unchanged."""

    # TCP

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
        scope = service_scope()
        if scope is None:
            in_kernel: Callable[..., Awaitable[asyncio.Server]] = super().create_server
            return await in_kernel(
                protocol_factory, host, port, sock=sock, start_serving=start_serving, **options
            )
        factory = scope.on_server(protocol_factory)
        if isinstance(sock, ScopedSocket) and isinstance(sock.buffer, Backlog):
            return _serve_backlog(sock, sock.buffer, factory, options)
        used = _given(options, "backlog")
        used["socket_options"] = socket_options.of_listener(sock, keep_alive=options.get("keep_alive"))
        if sock is not None:
            host, port = sock.getsockname()[:2]
            if isinstance(sock, ScopedSocket):
                sock.release()  # hypercorn still reads its address
            else:
                sock.close()
        server = scope.tcp_server(factory, host, int(port or 0), used)
        if start_serving:
            await server.start_serving()
        return server

    async def create_connection(  # type: ignore[override]
        self, protocol_factory: ProtocolFactory, host: Any = None, port: Any = None, **options: Any
    ) -> Connection:
        sock = options.get("sock")
        if isinstance(sock, ScopedSocket) and isinstance(sock.buffer, Stream):
            if options.get("ssl") and options.get("server_hostname") is None:  # or no name would be verified
                raise ValueError("You must set server_hostname when using ssl without a host")
            return await self._adopt(protocol_factory, sock, sock.buffer, tls_options(options))
        scope = service_scope()
        if scope is not None and host is not None:
            local = options.get("local_addr") or (None, 0)
            route = scope.route(host, only_stack=scope.is_own(local[0]))
            if route is not None:
                return await scope.connect(protocol_factory, route, int(port), tls_options(options))
        return await super().create_connection(protocol_factory, host, port, **options)

    async def connect_accepted_socket(  # type: ignore[override]
        self, protocol_factory: ProtocolFactory, sock: socket.socket, **options: Any
    ) -> Connection:
        if isinstance(sock, ScopedSocket) and isinstance(sock.buffer, Stream):
            return await self._adopt(
                protocol_factory, sock, sock.buffer, tls_options(options), server_side=True
            )
        return await super().connect_accepted_socket(protocol_factory, sock, **options)

    async def _adopt(
        self,
        protocol_factory: ProtocolFactory,
        sock: ScopedSocket,
        stream: Stream,
        secure: TlsOptions,
        *,
        server_side: bool = False,
    ) -> Connection:
        sock.release()
        protocol = protocol_factory()
        ready = self.create_future()
        transport = stream.pass_to(protocol, ready, secure, server_side=server_side)
        try:
            await ready
        except BaseException:
            stream.close()
            raise
        return transport, protocol

    async def start_tls(  # type: ignore[override]
        self,
        transport: asyncio.Transport,
        protocol: asyncio.BaseProtocol,
        sslcontext: SSLContext,
        **options: Any,
    ) -> asyncio.Transport | None:
        """Upgrade a connection to TLS.

        uvloop's own method refuses the stack's transports, and asyncio's TLS transports on top of them.
        """
        if not isinstance(transport, TcpTransport) and not asyncio_internals.is_tls_transport(transport):
            return await super().start_tls(transport, protocol, sslcontext, **options)
        timeouts = tls.take_timeouts(options)
        return await tls.start_tls(transport, protocol, sslcontext, timeouts=timeouts, **options)

    # UDP

    async def create_datagram_endpoint(  # type: ignore[override]
        self,
        protocol_factory: ProtocolFactory,
        local_addr: Any = None,
        remote_addr: Any = None,
        **options: Any,
    ) -> DatagramEndpoint:
        scope = service_scope()
        sock = options.get("sock")
        in_kernel: Callable[[ProtocolFactory], Awaitable[DatagramEndpoint]] = partial(
            super().create_datagram_endpoint, local_addr=local_addr, remote_addr=remote_addr, **options
        )
        is_unix = any(each and not isinstance(each, tuple) for each in (local_addr, remote_addr))
        if scope is None or is_unix:
            return await in_kernel(protocol_factory)
        if isinstance(sock, ScopedSocket) and isinstance(sock.buffer, Inbox) and not sock.is_in_kernel:
            return _adopt_port(protocol_factory, sock, sock.buffer)

        host, number = (local_addr or (ANY, 0))[:2]
        is_own = scope.is_own(host)
        if remote_addr:
            # A connected socket has one peer, whose address decides between the stack and the kernel.
            route = scope.route(remote_addr[0], only_stack=is_own)
            if route is not None:
                return await _on_stack(scope, protocol_factory, host, int(number or 0), route, remote_addr[1])
            if number and host in _WILDCARDS and scope.stack is not None:
                return await self._from_own_port(scope, protocol_factory, host, int(number), remote_addr)
            return await in_kernel(protocol_factory)

        # A fixed port or an address of the service means a server, which Pods must reach.
        if number or is_own:
            return await _on_stack(scope, protocol_factory, host, int(number or 0))
        if sock is not None and is_connected(sock):
            return await in_kernel(protocol_factory)

        # An unconnected client: only each `sendto` will show where its peer is.
        return await _on_both_sides(scope, in_kernel, protocol_factory, sock)

    async def _from_own_port(
        self, scope: Scope, factory: ProtocolFactory, host: str, number: int, server: Address
    ) -> DatagramEndpoint:
        """Open a UDP socket in the kernel's network, with the local port `number`, and connect it to `server`
        there. Return its transport and protocol. No Pod can reach that port.
        """
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        found = await self.getaddrinfo(server[0], server[1], family=family, type=socket.SOCK_DGRAM)
        transport = PortTransport(factory(), host or ANY)
        return transport.start(scope.udp_client(transport, number, found[0][4]))

    # Sockets without transports

    def _is_on_stack(self, sock: object) -> bool:
        return isinstance(sock, ScopedSocket) and (sock.buffer is not None or sock.was_only_on_stack)

    async def _sock_call(self, sock: socket.socket, name: str, *args: Any, is_write: bool = False) -> Any:
        if not self._is_on_stack(sock):
            return await super()._sock_call(sock, name, *args, is_write=is_write)
        await asyncio.sleep(0)  # a client that always has data must not starve the others
        return await when_ready(self, sock, partial(getattr(sock, name), *args), is_write=is_write)

    async def sock_connect(self, sock: socket.socket, address: Any) -> None:
        if not isinstance(address, tuple):
            await super().sock_connect(sock, address)
        elif not isinstance(sock, ScopedSocket):
            scope = service_scope()
            if scope is not None:
                scope.check_foreign_socket(address[0])
            await super().sock_connect(sock, address)
        elif sock.route_to(address[0]) is None:
            sock.leave_stack()
            await super().sock_connect(sock, address)
        else:
            try:
                sock.connect(address)
            except BlockingIOError:
                await until_ready(self, sock, is_write=True)
                error = None if sock.buffer is None else sock.buffer.take_error()
                if error:
                    raise error from None

    def add_reader(self, fd: FileDescriptorLike, callback: Callable[..., object], *args: object) -> None:
        if self._watch(fd, False, partial(callback, *args)):
            super().add_reader(fd, callback, *args)

    def add_writer(self, fd: FileDescriptorLike, callback: Callable[..., object], *args: object) -> None:
        if self._watch(fd, True, partial(callback, *args)):
            super().add_writer(fd, callback, *args)

    def remove_reader(self, fd: FileDescriptorLike) -> bool:
        return self._unwatch(fd, False) or bool(super().remove_reader(fd))

    def remove_writer(self, fd: FileDescriptorLike) -> bool:
        return self._unwatch(fd, True) or bool(super().remove_writer(fd))

    def _buffer_of(self, fd: FileDescriptorLike) -> Buffer | None:
        sock = BY_DESCRIPTOR.get((id(self), _number_of(fd)))
        return None if sock is None else sock.buffer

    def _watch(self, fd: FileDescriptorLike, is_write: bool, callback: Callable[[], object]) -> bool:
        """Register an `add_reader` or `add_writer` callback with the socket's buffer on the stack, if it has
        one.

        Return whether the underlying loop must watch the descriptor in the kernel too.
        """
        buffer = self._buffer_of(fd)
        if buffer is None:
            return True
        buffer.watch(_number_of(fd), is_write, callback)
        return isinstance(buffer, Inbox)

    def _unwatch(self, fd: FileDescriptorLike, is_write: bool) -> bool:
        """Remove an `add_reader` or `add_writer` callback from the socket's buffer on the stack.

        Return True if that settles the removal, and False if the underlying loop must be asked too.
        """
        if not isinstance(fd, int) and fd.fileno() < 0:
            return getattr(fd, "was_only_on_stack", False)
        buffer = self._buffer_of(fd)
        if buffer is None:
            return False
        return buffer.unwatch(_number_of(fd), is_write) and not isinstance(buffer, Inbox)

    # Lookups and threads

    async def getaddrinfo(  # type: ignore[override]
        self, host: str | bytes | None, port: str | bytes | int | None, **hints: int
    ) -> Sequence[AddressInfo]:
        return on_lookup(host, await super().getaddrinfo(host, port, **hints))

    def run_in_executor(
        self, executor: Executor | None, func: Callable[..., _T], *args: object
    ) -> asyncio.Future[_T]:
        """Run `func` in an executor, as asyncio does.

        In a thread, `func` inherits the caller's scope, so that its data for the stack never goes to the
        kernel.
        """
        if executor is None or has_threads(executor):
            func = in_callers_scope(func)
        return super().run_in_executor(executor, func, *args)


def _number_of(fd: FileDescriptorLike) -> int:
    return fd if isinstance(fd, int) else fd.fileno()


def has_threads(executor: Executor) -> bool:
    """Return whether `executor` runs its jobs in threads of this interpreter.

    An `InterpreterPoolExecutor` is a `ThreadPoolExecutor` too, but it pickles the function.
    """
    with_interpreters = getattr(concurrent.futures, "InterpreterPoolExecutor", None) or ()
    return isinstance(executor, ThreadPoolExecutor) and not isinstance(executor, with_interpreters)


def in_callers_scope(func: Callable[..., _T]) -> Callable[..., _T]:
    """Return a function for another thread, whose sockets follow the same rules as the caller's."""
    scope = current.get()
    if scope is None:
        return func
    return partial(as_start(in_start.get())(run_in), scope, func)


def run_in(scope: BaseScope, func: Callable[..., _T], *args: object) -> _T:
    with scope.entered():
        return func(*args)


def _serve_backlog(
    sock: ScopedSocket, backlog: Backlog, factory: ProtocolFactory, options: Mapping[str, object]
) -> asyncio.AbstractServer:
    """Return the server that the listening socket `sock` already has, and give each queued and future
    connection to a new protocol from `factory`. The socket's descriptor is closed.
    """
    if options.get("keep_alive"):
        sock.setsockopt(*socket_options.KEEPALIVE, 1)
    sock.release()
    context = copy_context()
    context.run(in_start.set, False)
    secure = tls_options(options)

    def serve(stream: Stream) -> None:
        stream.pass_to(factory(), None, secure, server_side=True)

    backlog.pass_to(lambda stream: context.copy().run(serve, stream))
    assert sock.server is not None
    return sock.server


def _adopt_port(factory: ProtocolFactory, sock: ScopedSocket, inbox: Inbox) -> DatagramEndpoint:
    """Give the UDP port of a socket to a new transport, with the datagrams that wait in its inbox."""
    assert sock.port is not None
    with as_start(False):  # its protocol is a handler
        transport = PortTransport(factory(), sock.getsockname()[0])
    transport.is_ipv6 = sock.family == socket.AF_INET6
    sock.release()
    sock.port.receiver = transport
    transport.start(sock.port)
    error = inbox.take_error()
    if error is not None:
        transport.error_received(error)
    inbox.is_read_shut = False
    while inbox.is_ready(False):
        transport.datagram_received(*inbox.receive(0))
    return transport, transport.protocol


async def _on_stack(
    scope: Scope,
    factory: ProtocolFactory,
    host: str,
    number: int,
    route: Route | None = None,
    remote_port: int = 0,
) -> DatagramEndpoint:
    """Open a UDP socket that is only on the stack, at `host` and the port `number`, where 0 means any free
    port.

    With `route`, connect it to `remote_port` of the route's host.
    """
    is_ipv6 = ":" in str(host)
    is_loopback = binds_loopback(host)
    if route is not None:
        host = str(route.source)
    elif not scope.is_own(host):
        host = LOOPBACK if is_loopback else ANY
    with as_start(False):  # its protocol is a handler
        transport = PortTransport(factory(), host)
    port: UdpPort = scope.udp_server(transport, number) if number else EphemeralPort(scope, transport)
    port.only_stack = True
    port.is_wildcard = host in (ANY, LOOPBACK)
    port.is_loopback = is_loopback
    if route is not None:
        port.peer = route.host, remote_port
    else:
        transport.is_ipv6 = is_ipv6
    transport.start(port)
    try:
        bound = port.listen(is_ipv6=is_ipv6)
        if bound is not None:
            await bound
    except OSError as error:
        transport.close(error)
        raise
    except asyncio.CancelledError:
        port.close()
        raise
    return transport, transport.protocol


async def _on_both_sides(
    scope: Scope,
    in_kernel: Callable[[ProtocolFactory], Awaitable[DatagramEndpoint]],
    factory: ProtocolFactory,
    sock: socket.socket | None,
) -> DatagramEndpoint:
    """Open a UDP endpoint that can send both to hosts on the stack and to the kernel's network.

    `in_kernel` opens the kernel's socket. If the scope has a stack, a port is opened there too: with the same
    number if that is free, and otherwise with another.
    """
    if isinstance(sock, ScopedSocket) and sock.port is not None:
        sock.port.close()
        sock.port = None
    token = current.set(None)
    try:
        kernel, _ = await in_kernel(asyncio.DatagramProtocol)
    finally:
        current.reset(token)
    try:
        transport = PortTransport(factory())
        transport.kernel = kernel
        kernel_socket = kernel.get_extra_info("socket")
        transport.is_ipv6 = kernel_socket.family == socket.AF_INET6
        host, number = kernel_socket.getsockname()[:2]
        port = None
        if scope.stack is not None:
            port = EphemeralPort(scope, transport, number)
            port.is_loopback = binds_loopback(host)
    except BaseException:
        kernel.close()
        raise
    kernel.set_protocol(cast(asyncio.DatagramProtocol, transport))
    return transport.start(port)


def is_connected(sock: socket.socket) -> bool:
    try:
        return bool(sock.getpeername())
    except OSError:
        return False
