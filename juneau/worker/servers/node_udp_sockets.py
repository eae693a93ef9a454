"""Sockets in the node's network for the UDP ports that a service chooses, as peers of SIP and RADIUS do.

Each VPC has its own, so that no other gets a reply. Only one of them can have the port's number on the node.
The others take any free port, as behind a NAT.

A VPC keeps the port for two minutes after it has closed its socket. A worker cannot send from a port below
1024. A transport that also has the `remote_addr` of an upstream server receives only from that server.

A Pod may have the same address as a known upstream server. The remote port then tells them apart: below 32768
it is the server, and the Pod's datagrams from these ports are dropped. To reach a server on a higher port, a
service must use a socket on port 0.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from typing import Final

from juneau.sockets.scope import Address, Receiver, current

LINGER_S: Final = 120
"""The number of seconds for which a VPC keeps a port number after its socket was closed. The next owner would
otherwise get late replies.
"""
_MOST_LINGERING: Final = 256
_MOST_SERVERS: Final = 4096
_BATCH: Final = 32


class NodeSocket:
    """A UDP socket in the node's network that receives only from the servers to which it has sent."""

    def __init__(self, loop: asyncio.AbstractEventLoop, family: socket.AddressFamily, number: int) -> None:
        """Bind a socket to the port `number`, or to any free port if that fails. Raises OSError if no socket
        can be opened or bound at all.
        """
        self._loop = loop
        self.key = (family, number)
        self._servers: dict[Address, None] = {}
        self._receive: Callable[[bytes, Address], None] | None = None
        self._report: Callable[[Exception], None] | None = None
        self._outside = copy_context()
        """A `contextvars` context in which no service counts as running, for calls on the socket. In a
        service's context, juneau's patches of `socket` would put the socket into the VPC.
        """
        self._outside.run(current.set, None)
        self._sock = self._outside.run(_bound, family, number)
        self._outside.run(self._loop.add_reader, self._sock.fileno(), self._read)

    @property
    def has_its_number(self) -> bool:
        return bool(self._sock.getsockname()[1] == self.key[1])

    def receive_with(self, receive: Callable[[bytes, Address], None] | None) -> None:
        """Pass datagrams to `receive` from now on, or discard them if it is None. Forget the servers to which
        the socket has sent: their datagrams are dropped until it sends to them again.
        """
        self._receive = receive
        self._report = None
        self._servers.clear()

    def connect(self, server: Address, receiver: Receiver) -> None:
        """Connect the socket to a server, and pass its datagrams and ICMP errors to `receiver`. Raises
        OSError.

        Only a connected socket learns of ICMP errors.
        """
        self._outside.copy().run(self._sock.connect, server)
        self._receive = receiver.datagram_received
        self._report = receiver.error_received
        self._servers[server[:2]] = None

    def send(self, data: bytes, server: Address) -> None:
        """Send a datagram, and accept replies from that server; the latest `_MOST_SERVERS` are remembered.
        `server` is an address from `getaddrinfo`. If the socket's buffer is full, the datagram is dropped.
        Other failures raise OSError.
        """
        self._servers.pop(server[:2], None)
        self._servers[server[:2]] = None
        if len(self._servers) > _MOST_SERVERS:
            del self._servers[next(iter(self._servers))]
        with suppress(BlockingIOError):  # as if a queue on the way were full
            if self._report is None:
                self._outside.copy().run(self._sock.sendto, data, server)
            else:  # on a connected socket, macOS refuses an address
                self._sock.send(data)

    def _read(self) -> None:
        for _ in range(_BATCH):
            try:
                data, sender = self._sock.recvfrom(65_535)
            except BlockingIOError:
                return
            except OSError as error:
                if self._report is not None:
                    self._report(error)
                return
            if self._receive is not None and sender[:2] in self._servers:
                self._receive(data, sender)

    def close(self) -> None:
        self._loop.remove_reader(self._sock.fileno())
        self._sock.close()


def _bound(family: socket.AddressFamily, number: int) -> socket.socket:
    sock = socket.socket(family, socket.SOCK_DGRAM)
    try:
        sock.setblocking(False)
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        try:
            sock.bind(("", number))
        except OSError:  # it is taken, or only for root
            sock.bind(("", 0))
    except OSError:
        sock.close()
        raise
    return sock


class NodeSockets:
    """Opens the node sockets of one service in one VPC, and keeps their port numbers for a while after they
    are closed.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._lingering: dict[tuple[socket.AddressFamily, int], tuple[NodeSocket, asyncio.TimerHandle]] = {}

    def take(self, family: socket.AddressFamily, number: int) -> NodeSocket:
        """Return a new socket at the port `number`, or at any free port if that one is taken or privileged.
        Raises OSError if no socket can be opened.
        """
        if (family, number) in self._lingering:  # it may be connected, which Python cannot undo
            self._close((family, number))
        return NodeSocket(self._loop, family, number)

    def give_back(self, sock: NodeSocket) -> None:
        sock.receive_with(None)
        if not sock.has_its_number:
            sock.close()
            return
        if len(self._lingering) >= _MOST_LINGERING:
            self._close(next(iter(self._lingering)))
        self._lingering[sock.key] = sock, self._loop.call_later(LINGER_S, self._close, sock.key)

    def _close(self, key: tuple[socket.AddressFamily, int]) -> None:
        sock, timer = self._lingering.pop(key)
        timer.cancel()
        sock.close()
