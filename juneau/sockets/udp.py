"""UDP ports on juneau's TCP/IP stack, and the asyncio transport that makes one look like a socket.

A scope stands for the code of one service in one VPC. It knows that VPC's stack, and the service's addresses
on it.
"""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import Callable
from contextvars import copy_context
from typing import Any, Final, Protocol, cast

from juneau.netstack.aio.datagram import send_error
from juneau.netstack.aio.errors import os_error
from juneau.netstack.aio.socket_options import OptionValues
from juneau.netstack.aio.transport_socket import StackSocket, address
from juneau.netstack.types import Endpoint, Misuse, Refused, parse_ip
from juneau.netstack.udp import Datagram
from juneau.netstack.wire.icmp import IcmpErrorKind
from juneau.sockets.scope import ANY, Address, Receiver, Route, Scope, UdpPort, service_scope

MAPPED: Final = "::ffff:"


def for_ipv6(sender: Address) -> Address:
    """Return an address as a socket of AF_INET6 reports it: `("10.0.0.1", 53)` becomes `("::ffff:10.0.0.1",
    53, 0, 0)`. An IPv6 address is returned unchanged.
    """
    if len(sender) == 2 and ":" not in sender[0]:
        return MAPPED + sender[0], sender[1], 0, 0
    return sender


class EphemeralPort(UdpPort):
    """A UDP port with an ephemeral number, such as TFTP opens for each transfer.

    It accepts datagrams only from hosts to which its scope has a route. It is one socket of the stack, so it
    costs the same however many addresses the scope has.
    """

    def __init__(self, scope: Scope, receiver: Receiver, preferred: int = 0) -> None:
        """Open the port `preferred`, or any other if that is 0 or taken.

        Raise OSError (ENOBUFS) if the stack has reached its limit of UDP sockets.
        """
        assert scope.stack is not None
        self._stack = scope.stack
        try:
            try:
                self._socket = scope.stack.stack.udp_bind(Endpoint(0, preferred), user=self)
            except Misuse:
                self._socket = scope.stack.stack.udp_bind(Endpoint(0, 0), user=self)
        except Refused as error:
            raise OSError(errno.ENOBUFS, str(error)) from error
        super().__init__(scope, receiver, self._socket.local.port)
        scope.closers[self.close] = None

    def on_datagrams(self) -> None:
        for datagram in filter(self._accepts, iter(self._socket.receive, None)):
            try:
                self.deliver(bytes(datagram.payload), address(datagram.remote))
            except Exception as error:  # noqa: BLE001 (whatever the protocol raises)
                context = {"message": "protocol.datagram_received() failed", "exception": error}
                self.scope.loop.call_exception_handler(context)

    def _accepts(self, datagram: Datagram) -> bool:
        if self.is_loopback:
            return False
        try:
            sender = address(datagram.remote)[0]
            route = self.scope.route(sender, only_stack=self.only_stack)
        except OSError:  # the scope has counted it
            return False
        return route is not None and self.scope.is_own(address(datagram.local)[0])

    def on_error(self, remote: Endpoint, kind: IcmpErrorKind) -> None:
        if kind is IcmpErrorKind.PORT and address(remote) == self.peer:
            self.receiver.error_received(os_error(errno.ECONNREFUSED))

    def send_on(self, route: Route, data: bytes, port: int) -> None:
        remote = Endpoint(parse_ip(route.host), port)
        try:
            self._socket.send(data, remote, route.path, local_ip=parse_ip(str(route.source)))
        except (Refused, Misuse) as error:
            raise send_error(error) from error
        self._stack.wake()

    def close(self) -> None:
        self.scope.closers.pop(self.close, None)
        self._socket.user = None
        self._socket.close()


class Port(Protocol):
    """The interface that a `PortTransport` needs of its UDP port on a stack: the port number, the connected
    peer, `send` and `close`.
    """

    number: int
    peer: Address | None

    def send(self, data: bytes, addr: Address) -> bool: ...
    def close(self) -> None: ...


class PortTransport(asyncio.DatagramTransport):
    """The transport of one UDP socket, which has a port on a stack, a socket of the kernel, or both."""

    def __init__(self, protocol: asyncio.BaseProtocol, host: str = ANY) -> None:
        super().__init__()
        self.is_ipv6 = False
        self.port: Port | None = None
        self.kernel: asyncio.DatagramTransport | None = None
        """The transport of the kernel's socket, which has this object as its protocol, or None if the socket
        is only on a stack.
        """
        self.protocol = cast(asyncio.DatagramProtocol, protocol)
        self._host = host
        self._context = copy_context()
        self._loop = asyncio.get_running_loop()
        self._is_closing = False
        self._options: OptionValues = {}

    def call(self, method: Callable[..., object], *args: object) -> None:
        """Call a method of the protocol, in the context in which the transport was opened."""
        self._context.copy().run(method, *args)

    def start(self, port: Port | None) -> tuple[PortTransport, asyncio.BaseProtocol]:
        """Take `port`, call the protocol's `connection_made`, and return this transport and the protocol.
        `port` is None if there is only a socket of the kernel.
        """
        self.port = port
        self.call(self.protocol.connection_made, self)
        return self, self.protocol

    def datagram_received(self, data: bytes, addr: Address) -> None:
        if self._is_closing:
            return
        if self.is_ipv6:
            addr = for_ipv6(addr)
        self.call(self.protocol.datagram_received, data, addr)

    def error_received(self, error: Exception) -> None:
        if not self._is_closing:
            self.call(self.protocol.error_received, error)

    def pause_writing(self) -> None:
        self.call(self.protocol.pause_writing)

    def resume_writing(self) -> None:
        self.call(self.protocol.resume_writing)

    def sendto(self, data: bytes | bytearray | memoryview, addr: Any = None) -> None:
        data = bytes(memoryview(data))
        peer = None if self.port is None else self.port.peer
        if peer and addr is not None:
            notations = (peer, peer[:2], for_ipv6(peer), (peer[0].removeprefix(MAPPED), peer[1]))
            if addr not in notations:
                raise ValueError(f"Invalid address: must be None or {peer}")
        if self._is_closing:
            return
        try:
            self._send(data, addr or peer)
        except OSError as error:
            self.error_received(error)

    def _send(self, data: bytes, addr: Address | None) -> None:
        if not addr:
            raise os_error(errno.EDESTADDRREQ)
        if self.port is not None:
            if self.port.send(data, addr):
                return
        else:
            scope = service_scope()
            if scope is not None:
                scope.check_foreign_socket(addr[0])
        assert self.kernel is not None
        try:
            self.kernel.sendto(data, addr)
        except ValueError:  # uvloop takes no host names; asyncio's loop looks them up, and blocks meanwhile
            family = socket.AF_INET6 if self.is_ipv6 else socket.AF_INET
            self.kernel.sendto(data, socket.getaddrinfo(addr[0], addr[1], family, socket.SOCK_DGRAM)[0][4])

    def get_extra_info(self, name: str, default: object = None) -> object:
        if self.kernel is not None:
            return self.kernel.get_extra_info(name, default)
        assert self.port is not None
        local: Any = self._host, self.port.number
        peer: Any = self.port.peer
        if ":" in self._host:
            local = (*local, 0, 0)
            peer = for_ipv6(peer) if peer else None
        sock = StackSocket(socket.SOCK_DGRAM, local, peer, given=self._options)
        known = {"sockname": local, "peername": peer, "socket": sock}
        return known.get(name) or default

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self.protocol

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self.protocol = cast(asyncio.DatagramProtocol, protocol)

    def get_write_buffer_size(self) -> int:
        if self.kernel is None:
            return 0
        return cast(asyncio.WriteTransport, self.kernel).get_write_buffer_size()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        if self.kernel is not None:
            cast(asyncio.WriteTransport, self.kernel).set_write_buffer_limits(high, low)

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self, error: Exception | None = None) -> None:
        if self._is_closing:
            return
        self._is_closing = True
        for side in (self.port, self.kernel):
            if side is not None:
                side.close()
        self._loop.call_soon(lambda: self.call(self.protocol.connection_lost, error))

    abort = close
    connection_lost = close
