"""Relays between local clients and the service of `juneau serve --local`.

Clients reach kernel sockets on 127.0.0.1. The relay passes their connections and datagrams on to the service
through a userspace TCP/IP stack that stands for a Pod of the service's VPC.
"""

from __future__ import annotations

import asyncio
import logging
import select
import socket
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from ipaddress import IPv4Address
from typing import Any, Final, Self

from juneau.base.splice import splice
from juneau.model.ids import Protocol, VirtualAddr
from juneau.netstack.aio import AsyncStack
from juneau.netstack.aio.datagram import UdpTransport
from juneau.netstack.aio.forwarder import TcpRequest, UdpFlow
from juneau.netstack.types import Endpoint, Refused

log = logging.getLogger(__name__)

LOCALHOST: Final = "127.0.0.1"
UDP_CLIENTS: Final = 4096
"""The most UDP clients that are relayed at once, each through its own socket in the Pod's stack.

To make room for another client, the socket that was idle longest is closed.
"""
REPLY_PORTS: Final = 256
"""The most kernel sockets for UDP ports from which the service sends, other than its listening ports.

To make room for another, the socket from which the service has not sent for the longest time is closed.
"""
_LARGEST: Final = 65_535
_ACCEPT_RETRY_S: Final = 1.0


class KernelSocket(socket.socket):
    """A socket that is always a real socket of the kernel, even if the service's code has caused its
    creation.
    """

    def __new__(cls, *args: Any, **kwargs: Any) -> Self:
        return socket.SocketType.__new__(cls)


def listen(proto: Protocol, port: int) -> socket.socket:
    """Return a kernel socket that listens at `port` of 127.0.0.1. Raise OSError if it cannot be bound."""
    sock = KernelSocket(type=socket.SOCK_STREAM if proto is Protocol.TCP else socket.SOCK_DGRAM)
    try:
        if proto is Protocol.TCP:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        else:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4 * _LARGEST)  # macOS: the largest datagram
        sock.bind((LOCALHOST, port))
        if proto is Protocol.TCP:
            sock.listen(socket.SOMAXCONN)
    except OSError:
        sock.close()
        raise
    return sock


class Relay:
    def __init__(self, pod: AsyncStack) -> None:
        self._pod = pod
        self._loop = pod.loop
        self.sockets: dict[VirtualAddr, socket.socket] = {}
        """The kernel sockets, by the service's address to which each relays."""
        self._reply_ports: OrderedDict[VirtualAddr, None] = OrderedDict()
        self._context = copy_context()
        """The `contextvars` context from the relay's creation. Its callbacks run in copies of it, because in
        the context of a service's code, new sockets would belong to a VPC's stack instead of the kernel.
        """
        self._is_accepting = True
        self._connections: set[asyncio.Task[None]] = set()
        self._clients: set[socket.socket] = set()
        self._udp: OrderedDict[Any, UdpTransport] = OrderedDict()
        """The UDP socket in the Pod for each client, by the client's address, the longest idle first."""
        self._forwarder = pod.forward(tcp=self._connect_back, udp=self._send_back)

    def add(self, sock: socket.socket, target: VirtualAddr) -> None:
        """Relay the clients of `sock` to `target`. From now on, the relay owns the socket and closes it."""
        sock.setblocking(False)
        self.remove(target)
        self.sockets[target] = sock
        self._context.copy().run(self._watch, sock, target)

    def remove(self, target: VirtualAddr) -> None:
        """Close the kernel socket that relays to `target`, if there is one. Established connections stay
        open.
        """
        self._reply_ports.pop(target, None)
        sock = self.sockets.pop(target, None)
        if sock is not None:
            self._loop.remove_reader(sock)
            sock.close()

    async def drain(self, seconds: float) -> None:
        """Stop accepting, which leaves new clients to another process, and wait at most `seconds` for the
        open connections to end. If there has been any UDP client, wait the whole time.
        """
        self._stop_accepting()
        if self._udp:  # nothing tells whether a reply is still to come
            await asyncio.sleep(seconds)
        elif self._connections:
            await asyncio.wait(self._connections, timeout=seconds)

    def undelivered(self) -> list[object]:
        """Return an item for each connection whose client's data has not reached the service's stack. The
        item changes when that data moves.
        """
        tcp = self._pod.stack.tcp
        listeners = select.poll()
        for target, sock in self.sockets.items():
            if target.proto is Protocol.TCP:
                listeners.register(sock, select.POLLIN)
        sending = [
            (conn.snd_end, conn.send_queue_bytes) for conn in tcp.connections() if conn.send_queue_bytes
        ]
        return [*sending, *listeners.poll(0), *filter(_has_input, self._clients)]

    async def close(self) -> None:
        """Reset all relayed connections, and close all sockets."""
        self._forwarder.close()
        for target in list(self._reply_ports):
            self.remove(target)
        self._stop_accepting()
        await asyncio.sleep(0)  # a task that has not started would not close its socket
        for task in self._connections:
            task.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)
        for transport in self._udp.values():
            transport.close()
        for sock in self.sockets.values():
            sock.close()

    def _watch(self, sock: socket.socket, target: VirtualAddr) -> None:
        if self.sockets.get(target) is sock and (self._is_accepting or target in self._reply_ports):
            on_readable = self._accept if target.proto is Protocol.TCP else self._receive
            self._loop.add_reader(sock, on_readable, sock, target)

    def _stop_accepting(self) -> None:
        self._is_accepting = False
        for target in self.sockets.keys() - self._reply_ports:
            self._loop.remove_reader(self.sockets[target])

    def _accept(self, listener: socket.socket, target: VirtualAddr) -> None:
        """Accept one connection, and start to relay it.

        With only one in each loop iteration, a burst waits in the kernel's backlog and not in the service's.
        """
        try:
            sock, _ = listener.accept()
        except (BlockingIOError, ConnectionError):
            return
        except OSError as error:
            log.warning("accept a connection for %s: %s (see ulimit -n)", target, error.strerror)
            self._loop.remove_reader(listener)
            self._loop.call_later(_ACCEPT_RETRY_S, self._watch, listener, target)
            return
        task = self._loop.create_task(self._connect(sock, target))
        self._connections.add(task)
        self._clients.add(sock)
        task.add_done_callback(self._connections.discard)
        task.add_done_callback(lambda _: self._clients.discard(sock))

    async def _connect(self, sock: socket.socket, target: VirtualAddr) -> None:
        await splice(partial(self._pod.create_connection, host=str(target.ip), port=target.port), sock)

    def _receive(self, sock: socket.socket, target: VirtualAddr) -> None:
        try:
            data, client = sock.recvfrom(_LARGEST)
        except BlockingIOError:
            return
        self._socket_of(client).sendto(data, (str(target.ip), target.port))

    def _socket_of(self, client: Any, port: int = 0) -> UdpTransport:
        if client not in self._udp:
            if len(self._udp) >= UDP_CLIENTS:
                self._udp.popitem(last=False)[1].close()
            udp = self._pod.stack.udp_bind(Endpoint(0, port))
            self._udp[client] = UdpTransport(self._pod, udp, _Replies(partial(self._reply, client)), extra={})
        self._udp.move_to_end(client)
        return self._udp[client]

    async def _connect_back(self, request: TcpRequest) -> None:
        """Relay a connection that the service opens to the Pod, as for active FTP, to the same port of
        localhost.
        """
        with suppress(OSError), KernelSocket() as sock:
            sock.setblocking(False)
            await self._loop.sock_connect(sock, (LOCALHOST, request.destination[1]))
            await splice(request.accept_protocol, sock)

    async def _send_back(self, flow: UdpFlow) -> None:
        client = LOCALHOST, flow.destination[1]
        with suppress(Refused):
            self._socket_of(client, client[1])
        async for data in flow:
            self._reply(client, data, flow.source)

    def _reply(self, client: Any, data: bytes, sender: Any) -> None:
        """Send a datagram from the service's address `sender` to `client`.

        Each port of the service has its own kernel socket, so that the client can answer to that port.
        """
        source = VirtualAddr(IPv4Address(sender[0]), sender[1], Protocol.UDP)
        try:
            if source in self._reply_ports:
                self._reply_ports.move_to_end(source)
            elif source not in self.sockets:
                if len(self._reply_ports) >= REPLY_PORTS:
                    self.remove(next(iter(self._reply_ports)))
                sock = listen(Protocol.UDP, 0)
                self.sockets[source] = sock
                sock.setblocking(False)
                self._reply_ports[source] = None
                self._watch(sock, source)
            self.sockets[source].sendto(data, client)
        except OSError as error:
            log.debug("relay a datagram to %s: %s", client, error)


def _has_input(sock: socket.socket) -> bool:
    with suppress(OSError):  # nothing has arrived, or it is closed
        return bool(sock.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT))
    return False


class _Replies(asyncio.DatagramProtocol):
    def __init__(self, reply: Callable[[bytes, Any], None]) -> None:
        self._reply = reply

    def datagram_received(self, data: bytes, addr: Any) -> None:
        self._reply(data, addr)
