"""The transports, servers and UDP ports of code inside `through`. They behave as the kernel's do."""

from __future__ import annotations

import errno
import os
import socket
import sys
from collections.abc import Iterator
from functools import cache
from typing import Any, Final, cast

from juneau.netstack.aio import AsyncStack, Server, StackSocket, TcpTransport
from juneau.netstack.aio.errors import os_error
from juneau.netstack.aio.server import ServerOptions
from juneau.netstack.tcp import TcpConnection, TcpListener
from juneau.netstack.types import Endpoint
from juneau.sockets.kernel.tcp_socket import TcpSocketFile
from juneau.sockets.loop import is_connected
from juneau.sockets.receiving import Received
from juneau.sockets.scope import Address
from juneau.sockets.udp import PortTransport
from juneau.tunnel.machine import DESCRIPTORS
from juneau.tunnel.scope import tunnel_scope
from juneau.tunnel.tunnel_socket import TunnelSocket

_BURST: Final = 64
"""Datagrams that one protocol gets in one loop iteration."""


@cache
def _descriptor(*, is_readable: bool) -> int:
    """Return one that is always or never readable, and takes no data."""
    if is_readable:
        return os.open(os.devnull, os.O_RDONLY)
    return os.pipe()[0]


class _PolledSocket(StackSocket):
    transport: TunnelTransport

    def dup(self) -> socket.socket:
        """aiomysql and asyncmy start TLS on the result, after they have closed the transport."""
        scope = tunnel_scope()
        transport = self.transport
        if transport.is_closing():
            raise os_error(errno.EBADF)
        if scope is None or scope.stack is not self._driver:
            raise os_error(errno.EOPNOTSUPP, "dup: call it inside the `through` of its connection")
        if transport.duplicate is not None and transport.duplicate.users:
            raise os_error(errno.EOPNOTSUPP, "dup: inside `through`, a transport can have only one duplicate")
        assert self._conn is not None
        file = transport.duplicate = _Duplicate(scope.machine, ipv6=self.family == socket.AF_INET6)
        file.options.given = self._given
        file.share(self._conn)
        sock = TunnelSocket(fileno=DESCRIPTORS.add(file))
        sock.setblocking(False)
        return sock

    def fileno(self) -> int:
        """A pool polls it once, to learn whether an idle connection has ended. With -1, none is reused."""
        conn = self._conn
        if conn is None or conn.user is None:
            return -1
        return _descriptor(is_readable=bool(conn.recv_queue_bytes or conn.peer_closed or conn.close_reason))


class _Duplicate(TcpSocketFile):
    """Shares the addresses and options of a transport, and gets its connection when that is closed."""

    def share(self, conn: TcpConnection) -> None:
        self._conn = conn
        self.local = conn.local
        self.remote = conn.remote
        self.is_taken_over = True

    def receive(self, size: int, flags: int) -> Received:
        self._check_inherited()
        return super().receive(size, flags)

    def send(self, data: memoryview, flags: int, to: Endpoint | None = None) -> int:
        self._check_inherited()
        return super().send(data, flags, to)

    def _check_inherited(self) -> None:
        if self.is_taken_over:
            problem = "inside `through`, a duplicate carries data only after its transport's close"
            raise os_error(errno.EOPNOTSUPP, problem)


class TunnelTransport(TcpTransport):
    """`abort` ends with FIN. It has a `__dict__`, because libraries set attributes on transports."""

    _socket_class = _PolledSocket
    duplicate: _Duplicate | None = None

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._pump.is_like_kernel = True

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        found = super().get_extra_info(name, default)
        if name == "socket":
            found.transport = self
        return found

    def close(self) -> None:
        """With an open duplicate, this transport ends, but not its connection."""
        if self.duplicate is not None and self.duplicate.users and not self.is_closing():
            self._pump._finish(None)
            self.duplicate.is_taken_over = False
            self.duplicate.attach(self._pump.conn)
        super().close()


class TunnelServer(Server):
    _waits_for_clients = sys.version_info >= (3, 12, 1)

    def __init__(
        self, stack: AsyncStack, endpoints: list[Endpoint], options: ServerOptions, sock: socket.socket | None
    ) -> None:
        """`sock`: the one whose address it takes. As in asyncio, that stays open as long as the server."""
        super().__init__(stack, endpoints, options)
        self._sock = sock

    def _open_listeners(self) -> Iterator[TcpListener]:
        """A socket of the stack passes on its own listeners, with the connections that wait there."""
        if not isinstance(self._sock, TunnelSocket):
            return super()._open_listeners()
        self._sock.listen(self._options.backlog)
        return iter(cast(TcpSocketFile, self._sock.open_file()).listeners)

    def close(self) -> None:
        super().close()
        if self._sock is not None:
            self._sock.close()


class SocketPort:
    """Connects a `PortTransport` to a bound UDP socket, which it owns."""

    def __init__(self, sock: TunnelSocket, transport: PortTransport) -> None:
        self._sock = sock
        self._transport = transport
        self.number: int = sock.getsockname()[1]
        self.peer: Address | None = sock.getpeername() if is_connected(sock) else None
        sock.setblocking(False)
        sock._machine.aio.resources[self] = None
        sock._machine.aio.loop.add_reader(sock, self._read)

    def _read(self) -> None:
        for _ in range(_BURST):
            try:
                data, sender = self._sock.recvfrom(1 << 16)
            except OSError as error:
                if not isinstance(error, BlockingIOError):
                    self._transport.error_received(error)  # it ignores the error of its own `close`
                return
            self._transport.datagram_received(data, sender)

    def send(self, data: bytes, addr: Address) -> bool:
        self._sock.sendto(data, addr)
        return True

    def abort(self) -> None:
        """Called when the stack is closed."""
        self._transport.close(os_error(errno.ENETDOWN, "the stack is closed"))

    def close(self) -> None:
        self._sock._machine.aio.resources.pop(self, None)
        self._sock.close()
