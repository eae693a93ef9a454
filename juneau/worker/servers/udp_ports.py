"""The UDP ports that the code of a service chooses in one VPC."""

from __future__ import annotations

import asyncio
import errno
import socket
import typing
from typing import Final, cast

from juneau.model.ids import Protocol
from juneau.netstack.aio.errors import os_error
from juneau.services.framework import Listener
from juneau.sockets.scope import Address, Receiver, Route, Scope, UdpPort
from juneau.sockets.udp import MAPPED
from juneau.worker.servers.node_udp_sockets import NodeSocket, NodeSockets

_FIRST_EPHEMERAL: Final = 32_768
"""The first port that Linux gives to clients. If a Pod and an upstream server have the same address, a lower
remote port counts as the server's.
"""


class Listeners(typing.Protocol):
    """What a bound UDP port needs from the open servers of its service in one VPC (`OpenServers`): to add and
    remove its listener, to recognize upstream servers, and to get sockets in the node's network.
    """

    node_sockets: NodeSockets

    def is_upstream(self, host: str) -> bool: ...
    def add(self, listener: Listener, *, is_ipv6: bool, is_loopback: bool) -> asyncio.Future[None]: ...
    def remove(self, listener: Listener) -> None: ...


class ServerPort(UdpPort):
    """A UDP port that a service's code has bound. Like a port in `VirtualService.udp_ports`, it listens at
    the service's address in each Subnet.

    If it is bound to the wildcard address, it also gets a socket in the node's network when it first sends
    there.
    """

    def __init__(self, scope: Scope, listeners: Listeners, receiver: Receiver, number: int) -> None:
        super().__init__(scope, receiver, number)
        self.only_stack = True
        self._listeners = listeners
        self._listener = Listener(Protocol.UDP, number, None, lambda: _InSubnet(self))
        self.transports: dict[asyncio.DatagramTransport, str] = {}
        """The port's transport in each Subnet, with the service's address at which that transport is bound.
        """
        self.by_client: dict[str, asyncio.DatagramTransport] = {}
        """The transport on which each client's latest datagram arrived, by client address. In a VPC, each
        address belongs to one Pod.
        """
        self._on_node: dict[socket.AddressFamily, NodeSocket] = {}
        self._is_closed = False

    def listen(self, *, is_ipv6: bool) -> asyncio.Future[None]:
        return self._listeners.add(self._listener, is_ipv6=is_ipv6, is_loopback=self.is_loopback)

    def send(self, data: bytes, addr: Address) -> bool:
        host = str(addr[0]).removeprefix(MAPPED)
        transport = self.by_client.get(host)
        if transport is not None and not self.is_of_server(host, addr[1]):
            transport.sendto(data, (host, addr[1]))
            return True
        route = self.scope.route(host, only_stack=not self.is_wildcard)
        if route is not None:
            self.send_on(route, data, addr[1])
        else:
            self._send_on_node(data, host, addr[1])
        return True

    def is_of_server(self, host: str, port: int) -> bool:
        """Return whether `host` and `port` belong to an upstream server in the node's network, and not to a
        client Pod.

        A client may have the address of an upstream server. Then only the port tells them apart: below 32768
        it is the server. The result is False unless this socket is bound to the wildcard address.
        """
        return port < _FIRST_EPHEMERAL and self.is_wildcard and self._listeners.is_upstream(host)

    def _send_on_node(self, data: bytes, host: str, port: int) -> None:
        if self._is_closed:
            raise os_error(errno.EBADF)
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        server = socket.getaddrinfo(host, port, family, socket.SOCK_DGRAM)[0][4]
        if family not in self._on_node:
            self._on_node[family] = self._listeners.node_sockets.take(family, self.number)
            self._on_node[family].receive_with(self.deliver)
            self.scope.closers[self.close] = None
        self._on_node[family].send(data, server)

    def send_on(self, route: Route, data: bytes, port: int) -> None:
        source = str(route.source)
        for transport, host in self.transports.items():
            if host == source:
                transport.sendto(data, (route.host, port))
                return
        raise os_error(errno.EADDRNOTAVAIL, f"sendto {route.host}: {source}:{self.number} is not bound")

    def close(self) -> None:
        self._is_closed = True
        self._listeners.remove(self._listener)
        self.scope.closers.pop(self.close, None)
        while self._on_node:
            self._listeners.node_sockets.give_back(self._on_node.popitem()[1])


class UpstreamPort(UdpPort):
    """A UDP port that is connected to a server in the node's network, so that no Pod reaches it."""

    def __init__(
        self, scope: Scope, sockets: NodeSockets, receiver: Receiver, number: int, server: Address
    ) -> None:
        """Open a socket in the node's network, at the local port `number` or at any free one if that is
        taken, and connect it to `server`, an address from `getaddrinfo`. Raises OSError if that fails.
        """
        super().__init__(scope, receiver, number)
        self.peer = server[:2]
        self._sockets = sockets
        self._server = server
        self._sock = sockets.take(socket.AF_INET6 if ":" in server[0] else socket.AF_INET, number)
        scope.closers[self.close] = None
        try:
            self._sock.connect(server, receiver)
        except OSError:
            self.close()
            raise

    def send(self, data: bytes, addr: Address) -> bool:
        self._sock.send(data, self._server)
        return True

    def send_on(self, route: Route, data: bytes, port: int) -> None:
        raise os_error(errno.EISCONN)

    def close(self) -> None:
        if self.close in self.scope.closers:
            del self.scope.closers[self.close]
            self._sockets.give_back(self._sock)


class _InSubnet(asyncio.DatagramProtocol):
    _transport: asyncio.DatagramTransport

    def __init__(self, port: ServerPort) -> None:
        self._port = port

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.DatagramTransport, transport)
        self._port.transports[self._transport] = transport.get_extra_info("sockname")[0]

    def connection_lost(self, exc: Exception | None) -> None:
        self._port.transports.pop(self._transport, None)
        known = self._port.by_client
        for client in [client for client, transport in known.items() if transport is self._transport]:
            del known[client]

    def datagram_received(self, data: bytes, addr: Address) -> None:
        if self._port.is_of_server(addr[0], addr[1]):  # the Pod could forge that server's replies
            return
        self._port.by_client[addr[0]] = self._transport
        self._port.deliver(data, addr)

    def error_received(self, exc: Exception) -> None:
        self._port.receiver.error_received(exc)
