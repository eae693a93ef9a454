"""The system calls of a TCP socket, with the results and errors of Linux, on a connection of our stack.

The stack knows TCP's states, but the result of a call on Linux depends on more: on what `connect` has
reported so far, on a pending error that is reported only once, on which directions are shut down, and on
whether the program or the kernel chose the port. This module keeps that state beside the connection, and
turns the stack's events into it. Waiting is left to the `Machine`, so the same code runs in virtual time and
on a real event loop.

The order of the checks in each call is Linux's, even where it looks arbitrary, and data that has arrived is
read before an error is reported. After a change, run tests/testing/network/test_like_linux.py, which compares
drawn sequences of calls with the kernel.
"""

from __future__ import annotations

import errno
import socket
from enum import Enum
from typing import Final

from juneau.netstack.aio import socket_options
from juneau.netstack.aio.connection_data_pump import HIGH_WATER
from juneau.netstack.aio.errors import close_error, os_error
from juneau.netstack.aio.transport_socket import apply_options
from juneau.netstack.tcp import TcpConnection, TcpListener
from juneau.netstack.tcp.states import CLOSED, SYNCHRONIZED, TIME_WAIT
from juneau.netstack.types import CloseReason, Endpoint, Misuse, Refused, is_multicast_or_broadcast
from juneau.sockets.kernel.base_socket import SocketFile
from juneau.sockets.kernel.file import IN, OUT, POLLERR, POLLHUP
from juneau.sockets.kernel.machine import Machine
from juneau.sockets.kernel.ports import release_port
from juneau.sockets.receiving import DONTWAIT, ERRQUEUE, OOB, PEEK, TRUNC, WAITALL, Received

MAX_BACKLOG: Final = 4_096
"""The cap on the `backlog` of `listen`, in connections. It is Linux's default of net.core.somaxconn."""


class _ConnectState(Enum):
    """What `connect` has reported so far (Linux's `socket->state`). It decides the next call's result."""

    UNCONNECTED = 0
    IN_PROGRESS = 1
    CONNECTED = 2
    SHUT_DOWN = 3


class TcpSocketFile(SocketFile):
    kind = socket.SOCK_STREAM
    protocol = socket.IPPROTO_TCP

    def __init__(self, machine: Machine, *, ipv6: bool = False) -> None:
        super().__init__(machine, ipv6=ipv6)
        self._conn: TcpConnection | None = None
        self.listeners: list[TcpListener] = []
        """The stack's listeners, which share one accept queue: none unless the socket listens, two (IPv6 and
        IPv4) for a dual-stack socket at `::`, and otherwise one.
        """
        self._connect_state = _ConnectState.UNCONNECTED
        self._bind_address = self.local
        """The address that was given to `bind`.

        If it has a wildcard or port 0, the address or port that is chosen later is released with the
        connection.
        """
        self._is_address_locked = False
        """Linux's SOCK_BINDADDR_LOCK: whether any `bind` has named an address, if only ::ffff:0.0.0.0. The
        socket then never returns to a wildcard when a connection ends, not even after a later `bind` to one.
        """
        self._accepted = 0
        self._options_at_handshake: dict[TcpConnection, socket_options.OptionValues] = {}
        """The options of the connections that already waited for `accept` when an option was set."""
        self._resets_on_data = False
        """Whether the program has shut down both directions, so that more data from the peer resets the
        connection.
        """
        self._unread_at_shutdown = b""
        """The data that was unread when both directions were shut down. `recv` still returns it, and if any
        is left, closing the socket resets the connection.
        """
        self._has_ended = False
        """Whether the end of the current connection has been handled, so that its error is recorded only
        once.
        """

    # State

    @property
    def is_listening(self) -> bool:
        return bool(self.listeners)

    @property
    def _is_opening(self) -> bool:
        return self._conn is not None and CLOSED < self._conn.state < SYNCHRONIZED

    @property
    def is_connected(self) -> bool:
        return self._conn is not None and SYNCHRONIZED <= self._conn.state < TIME_WAIT

    @property
    def _is_idle(self) -> bool:
        return not self.listeners and (self._conn is None or self._conn.state in (CLOSED, TIME_WAIT))

    @property
    def _has_fin(self) -> bool:
        return self._conn is not None and self._conn.peer_closed

    def unread(self) -> int:
        if self.listeners:
            raise os_error(errno.EINVAL)
        return len(self._unread_at_shutdown) + (0 if self._conn is None else self._conn.recv_queue_bytes)

    def _send_space(self) -> int:
        """Return the free bytes in the send buffer. If there are none, also ask the stack for an event when
        there is space again.
        """
        assert self._conn is not None
        if socket_options.SNDBUF in self.options.given:
            size = self.options.number(socket_options.SNDBUF)
        else:
            size = self._conn.send_buffer(self.machine.send_buffer)
        space = size - self._conn.send_queue_bytes
        if space <= 0:
            self._conn.want_writable = True
        return max(space, 0)

    def events(self) -> int:
        if self.listeners:
            return IN if self.listeners[0].waiting else 0
        events = self._shut_events(self._read_shut or self._has_fin)
        if self.error:
            events |= POLLERR
        if self._is_opening:
            return events
        if self._is_idle or (self.pair_peer is not None and not self.pair_peer.users):
            events |= POLLHUP
        if self.unread() >= self.options.number(socket_options.RCVLOWAT):
            events |= IN
        if self._write_shut or self._is_idle or self._send_space():
            events |= OUT
        return events

    def version(self) -> int:
        waiting = self._accepted + self.listeners[0].waiting if self.listeners else 0
        return super().version() + waiting + (0 if self._conn is None else self._conn.rcv_nxt)

    def peer(self) -> Endpoint:
        if not self.is_connected and self.pair_peer is None:
            raise os_error(errno.ENOTCONN)
        return super().peer()

    def refresh(self) -> None:
        """Notice the end of the connection. On a real loop, a call may come before the stack's event is
        delivered.
        """
        super().refresh()
        conn = self._conn
        if conn is not None and conn.user is self and conn.close_reason is not None:
            self.on_closed(conn.close_reason)

    # Events of the stack

    def on_readable(self) -> None:
        conn = self._conn
        if conn is not None and conn.recv_queue_bytes and self._resets_on_data:
            conn.abort(self._now())
            self.on_closed(CloseReason.RESET)
        self.changed()

    def on_closed(self, reason: CloseReason) -> None:
        if self._has_ended:
            return
        self._has_ended = True
        if reason is CloseReason.RESET and self._has_fin and not self._write_shut:
            self.error = errno.EPIPE
        else:
            error = close_error(reason)
            if error is not None:
                self.error = error.errno or 0
        self._release_port()
        self._shut(socket.SHUT_RDWR)

    def on_stack_closed(self) -> None:
        """Make further calls fail, unless the peer's data was read up to its FIN and the peer has
        acknowledged all of ours.

        If the stack's closing looked like EOF, a reader would take half a message for a whole one.
        """
        if self._conn is None:
            super().on_stack_closed()
        elif not self._conn.at_eof or self._conn.send_queue_bytes:
            self.failure = errno.ECONNABORTED
            self.changed()

    def on_writable(self) -> None:
        self.changed()

    on_accepted = on_connected = on_writable

    # Addresses and options

    def bind(self, local: Endpoint) -> None:
        local = self._check_bind(local, is_bound=self._has_port or not self._is_idle)
        self.local = Endpoint(self._wildcard, self.local.port)  # also if the port is taken
        self._check_port(local)
        self._on_bound(local)
        self._bind_address = local
        self._is_address_locked |= local.ip != self._wildcard
        self._take_port(Endpoint(local.ip, local.port or self.machine.ports.free()))

    def _check_port(self, local: Endpoint) -> None:
        try:
            for endpoint in self._endpoints_of(local):
                self.machine.ports.check(endpoint, reuse=self.reuses, binder=self)
        except OSError as error:
            if self.options.number(socket_options.REUSEPORT):
                error.add_note(
                    self.machine.unsupported("two listeners on one port", "let threads share one socket")
                )
            raise

    def _take_port(self, local: Endpoint) -> None:
        self.local = local
        if not self._has_port:
            self._has_port = True
            self.machine.ports.streams.setdefault(local.port, []).append(self)

    def _release_port(self, *, even_if_bound: bool = False) -> None:
        if self._conn is not None:
            self.machine.ports.leave(self._conn.flow, reuses=self.reuses)
        if self._has_port and (even_if_bound or not self._bind_address.port):
            self._has_port = False
            release_port(self.machine.ports.streams, self)

    def set_option(self, option: socket_options.Option, value: bytes) -> None:
        if self.listeners:  # on Linux, a connection inherits the options at its handshake
            before = dict(self.options.given)
            for conn in self.listeners[0].queue:
                self._options_at_handshake.setdefault(conn, before)
        super().set_option(option, value)
        self._apply_options(option)
        self.machine.settle_kernel()

    def _apply_options(self, *changed: socket_options.Option) -> None:
        if self._conn is not None:
            apply_options(self.machine.aio, self._conn, self.options.given, *changed)

    # Listening

    def listen(self, backlog: int) -> None:
        backlog = min(backlog, MAX_BACKLOG)
        if self.listeners:
            for listener in self.listeners:
                listener.backlog = backlog
            return
        if self._connect_state is not _ConnectState.UNCONNECTED:
            raise os_error(errno.EINVAL, "listen: the socket has called connect")
        if self._has_port:
            self._check_port(self.local)
        else:
            self._take_port(Endpoint(self.local.ip, self.machine.ports.free()))
        for endpoint in self.endpoints:
            self.listeners.append(self.machine.aio.stack.tcp_listen(endpoint, backlog=backlog, user=self))
            self.listeners[-1].queue = self.listeners[0].queue

    def _stop_listening(self) -> None:
        self._options_at_handshake.clear()
        while self.listeners:
            self.listeners.pop().close(self._now())

    def accept(self) -> TcpSocketFile:
        deadline = self._deadline(0, socket_options.RCVTIMEO)
        if not self.wait(lambda: not self.listeners or self.listeners[0].waiting, deadline, "accept"):
            raise os_error(errno.EAGAIN)
        if not self.listeners:
            raise os_error(errno.EINVAL, "accept: the socket is not listening")
        conn = self.listeners[0].pop()  # `accept` of the stack would skip one that was reset
        self._accepted += 1
        child = TcpSocketFile(self.machine, ipv6=self.ipv6)
        child.options.given = dict(self._options_at_handshake.pop(conn, self.options.given))
        child.attach(conn)
        if conn.state is CLOSED:
            child.on_closed(CloseReason.RESET)
        return child

    def attach(self, conn: TcpConnection) -> None:
        """Become the connected socket of `conn`: take its addresses and its events, and apply this socket's
        options to it.
        """
        self._has_ended = False
        self._connect_state = _ConnectState.CONNECTED
        self._conn = conn
        self.remote = conn.remote
        conn.user = self
        self.machine.on_connection(conn)
        self._take_port(conn.local)
        self._apply_options()
        self.machine.settle_kernel()

    # Connecting

    def connect(self, remote: Endpoint) -> None:
        if self._connect_state is _ConnectState.CONNECTED or self.listeners:
            raise os_error(errno.EISCONN)
        if self._connect_state is _ConnectState.SHUT_DOWN:
            raise os_error(errno.EINVAL)
        pending = errno.EALREADY
        if self._connect_state is _ConnectState.UNCONNECTED:
            self._open(self._target(remote))
            self._connect_state = _ConnectState.IN_PROGRESS
            pending = errno.EINPROGRESS
        if not self.wait(lambda: not self._is_opening, self._deadline(0, socket_options.SNDTIMEO), "connect"):
            raise os_error(pending)
        if not self.is_connected:
            error = self.take_error() or errno.ECONNABORTED
            self._disconnect()
            raise os_error(error)
        self._connect_state = _ConnectState.CONNECTED

    def _open(self, remote: Endpoint) -> None:
        if is_multicast_or_broadcast(remote.ip):
            raise os_error(errno.ENETUNREACH)
        if not remote.port:  # our stack sends no SYN to port 0
            raise os_error(errno.ECONNREFUSED)
        aio = self.machine.aio
        local = Endpoint(self._source(remote), self.local.port if self._has_port else 0)
        path = aio._path(None, remote)
        try:
            conn = aio.stack.tcp_connect(remote, local=local, path=path, now=self._now())
        except (Misuse, Refused) as exc:
            raise os_error(errno.EADDRNOTAVAIL, f"connect {remote}: {exc}") from exc
        if self._is_address_locked:
            self._bind_address = Endpoint(local.ip, self._bind_address.port)
        self.error = 0
        self.attach(conn)

    def _disconnect(self) -> None:
        """Stop listening, abort any connection, and make the socket unconnected again. Its options, a pending
        error and the address that was given to `bind` stay.
        """
        self._stop_listening()
        if self._conn is not None:
            self._conn.user = None
            self._conn.abort(self._now())
        if self._conn is None or not self._has_ended:  # Linux keeps a port that was bound after the end
            self._release_port()
        self._conn = self.remote = None
        self._connect_state = _ConnectState.UNCONNECTED
        self._unread_at_shutdown = b""
        self._read_shut = self._write_shut = self._resets_on_data = False
        self.local = Endpoint(self._bind_address.ip, self.local.port)
        self.machine.settle_kernel()
        self.changed()

    # Data

    def receive(self, size: int, flags: int) -> Received:
        if flags & ERRQUEUE:
            raise os_error(errno.EAGAIN)  # the error queue is always empty
        if self.listeners or self.is_taken_over:
            raise os_error(errno.ENOTCONN)
        if flags & OOB:
            raise os_error(errno.EINVAL)  # as on Linux without urgent data

        if flags & WAITALL:
            least = size
        else:
            least = min(size, self.options.number(socket_options.RCVLOWAT))
        deadline = self._deadline(flags, socket_options.RCVTIMEO)

        # On Linux, a blocking read of 0 bytes waits for data too.
        if not size and self.blocking and not flags & DONTWAIT and not self._is_at_eof():
            self.wait(lambda: self._is_at_eof() or self.unread(), deadline, "recv")
            return Received(b"", 0)

        data = self._collect(size, least, deadline, peeks=bool(flags & PEEK))
        if not data and not self._has_fin and not self.unread():
            # This is not the peer's end of file. A pending error is reported only now, after all data.
            self._raise_error()
            if not self._read_shut:
                raise os_error(errno.ENOTCONN)

        if flags & TRUNC:
            return Received(b"", len(data))  # on TCP, MSG_TRUNC discards the data
        return Received(bytes(data), len(data))

    def _collect(self, size: int, least: int, deadline: float | None, *, peeks: bool) -> bytearray:
        """Return up to `size` bytes, once there are `least`, no more can arrive, or `deadline` has passed.

        Raises OSError (EAGAIN) if the deadline passes without any data.
        """
        data = bytearray()
        while True:
            if peeks:
                data[:] = self._peek(size)
            else:
                data += self._read(size - len(data))
            if (len(data) >= least and (data or self.unread())) or self._is_at_eof():
                return data
            seen = len(data) if peeks else 0
            if not self.wait(lambda: self._is_at_eof() or self.unread() > seen, deadline, "recv"):  # noqa: B023
                if not data:
                    raise os_error(errno.EAGAIN)
                return data

    def _is_at_eof(self) -> bool:
        """Return whether a read must not wait for more data: after the peer's FIN, a shutdown of reading or
        an error, or without a connection. Unread data may remain.
        """
        return self._has_fin or self._read_shut or self._is_idle or bool(self.error)

    def _read(self, size: int) -> bytes:
        data = self._unread_at_shutdown[:size]
        self._unread_at_shutdown = self._unread_at_shutdown[size:]
        if self._conn is not None and self._conn.recv_queue_bytes and len(data) < size:
            data += b"".join(self._conn.read(size - len(data)))
            self.machine.settle_kernel()  # may send a window update
        return data

    def _peek(self, size: int) -> bytes:
        if self._conn is None or not self._conn.recv_queue_bytes:
            return self._unread_at_shutdown[:size]
        return self._conn.peek(size)

    def send(self, data: memoryview, flags: int, to: Endpoint | None = None) -> int:
        if flags & OOB:
            raise OSError(
                errno.EOPNOTSUPP, self.machine.unsupported("urgent data", "send it without MSG_OOB")
            )
        deadline = self._deadline(flags, socket_options.SNDTIMEO)

        # A call that must send everything but cannot wait for space may overfill the send buffer.
        takes_all = self.blocking and not (flags & DONTWAIT or self.machine.can_block)
        can_send = self._can_overfill if takes_all else self._can_send

        sent = 0
        while self.wait(can_send if data else lambda: not self._is_opening, deadline, "send"):
            if self._is_broken():
                if sent:
                    return sent
                raise os_error(self.take_error() or errno.EPIPE)
            assert self._conn is not None
            piece = bytes(data if takes_all else data[sent : sent + self._send_space()])
            if piece:
                self._conn.send(piece, self._now())
                self.machine.settle_kernel()
            sent += len(piece)
            if sent == len(data):
                return sent
        if not sent:
            raise os_error(errno.EAGAIN)
        return sent

    def _is_broken(self) -> bool:
        pair_peer_is_shut = self.pair_peer is not None and (
            not self.pair_peer.users or self.pair_peer._read_shut
        )
        return bool(self.error) or self._write_shut or not self.is_connected or pair_peer_is_shut

    def _can_send(self) -> bool:
        return not self._is_opening and (self._is_broken() or self._send_space() > 0)

    def _can_overfill(self) -> bool:
        """Return whether the send buffer has room, or holds no more than a transport takes unpaused."""
        if self._can_send():
            return True
        if self._is_opening or self._conn is None:
            return False
        return self._conn.send_queue_bytes <= self.machine.send_buffer + HIGH_WATER

    # Closing

    def shutdown(self, how: int) -> None:
        if self._connect_state is _ConnectState.IN_PROGRESS:
            self._connect_state = _ConnectState.CONNECTED if self.is_connected else _ConnectState.SHUT_DOWN
        if self._is_opening:
            self._disconnect()
            self.error = errno.ECONNRESET
        elif self.listeners:
            if how != socket.SHUT_WR:
                self._disconnect()
        elif self._conn is None or self._is_idle:
            self._shut(how)
            if self.pair_peer is None:
                raise os_error(errno.ENOTCONN)
        else:
            self._shut(how)
            if self._write_shut:
                self._conn.shutdown(self._now())
            if self._read_shut and self._write_shut and not self.is_taken_over:
                self._unread_at_shutdown = self._read(self.unread())
                self._resets_on_data = True
            self.machine.settle_kernel()

    def linger(self) -> None:
        seconds = self.options.linger()
        conn = self._conn
        ends_with_fin = self.is_connected and not self.unread() and not self.is_taken_over
        if seconds and conn is not None and ends_with_fin:
            self.shutdown(socket.SHUT_WR)
            self.wait(lambda: not conn.send_queue_bytes, self.machine.now() + seconds, "close")

    def release(self) -> None:
        self.refresh()
        self._release_port(even_if_bound=True)
        self._stop_listening()
        if self._conn is not None and not self.is_taken_over:
            self._conn.user = None
            if self._unread_at_shutdown or self.options.linger() == 0:
                self._conn.abort(self._now())
            else:
                self._conn.close(self._now())
        self._conn = None
        self.machine.settle_kernel()

    def _now(self) -> int:
        return self.machine.aio.clock()

    # For asyncio

    def pass_to_transport(self) -> TcpConnection:
        """Hand the TCP connection over to an asyncio transport and return it, even if it has ended meanwhile.

        The socket still answers calls about addresses and options. Raise OSError if it is not connected,
        already has a transport, or its stack is closed.
        """
        if self._conn is None or self._is_opening:
            raise os_error(errno.ENOTCONN, "the socket is not connected")
        if self.is_taken_over:
            raise os_error(errno.EBUSY, "the socket's connection already has a transport")
        if self.failure:
            raise os_error(self.failure, "the stack is closed")
        self.is_taken_over = True
        self._release_port(even_if_bound=True)
        return self._conn
