"""The queues and the readiness that a kernel would keep for a socket, for the sockets of services."""

from __future__ import annotations

import asyncio
import errno
import socket
import sys
from collections import deque
from collections.abc import Callable
from contextvars import Context, copy_context
from typing import Final, cast

from juneau.netstack.aio import TcpTransport, asyncio_internals, tls
from juneau.netstack.aio.connection_data_pump import SND_LIMIT
from juneau.netstack.aio.errors import os_error
from juneau.netstack.tcp.states import SYNCHRONIZED, TIME_WAIT
from juneau.sockets.receiving import PEEK, TRUNC, Received
from juneau.sockets.scope import Address, TlsOptions

_INBOX_BYTES: Final = 256 * 1024
_DATAGRAM_OVERHEAD: Final = 256


class Buffer:
    """The state that decides whether a socket is readable or writable.

    While the socket is ready, its `add_reader` or `add_writer` callback runs in each iteration of the event
    loop.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.error: Exception | None = None
        self.is_read_shut = self.is_write_shut = False
        self._watchers: dict[tuple[bool, int], tuple[Context, Callable[[], object]]] = {}
        """The callbacks, by `is_write` and descriptor. Duplicates of a socket share their buffer."""
        self._is_scheduled = False

    def is_ready(self, is_write: bool) -> bool:
        raise NotImplementedError

    def fetch(self) -> None:
        """Take the data that has arrived in the stack, for a read that cannot wait. Only a `Stream` does
        anything here, because datagrams and new connections are queued as they arrive.
        """

    def shutdown(self, how: int) -> None:
        self.is_read_shut |= how != socket.SHUT_WR
        self.is_write_shut |= how != socket.SHUT_RD
        self.changed()

    def close(self) -> None:
        self._watchers.clear()

    def watch(self, number: int, is_write: bool, callback: Callable[[], object]) -> None:
        self._watchers[is_write, number] = copy_context(), callback
        self.changed()

    def unwatch(self, number: int, is_write: bool) -> bool:
        return self._watchers.pop((is_write, number), None) is not None

    def changed(self) -> None:
        """Schedule the `add_reader` and `add_writer` callbacks, if the socket is ready for one of them."""
        if not self._is_scheduled and any(self.is_ready(is_write) for is_write, _ in self._watchers):
            self._is_scheduled = True
            self.loop.call_soon(self._notify)

    def _notify(self) -> None:
        self._is_scheduled = False
        try:
            for is_write, number in sorted(self._watchers):
                if (is_write, number) in self._watchers and self.is_ready(is_write):
                    context, callback = self._watchers[is_write, number]
                    context.run(callback)
        finally:
            self.changed()

    def take_error(self) -> Exception | None:
        error = self.error
        self.error = None
        return error


class Inbox(Buffer):
    """The received datagrams of a UDP socket."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(loop)
        self._queue: deque[tuple[bytes, Address]] = deque()
        self._bytes = 0

    def is_ready(self, is_write: bool) -> bool:
        return not is_write and bool(self._queue or self.error or self.is_read_shut)

    def datagram_received(self, data: bytes, addr: Address) -> None:
        if self._bytes < _INBOX_BYTES:
            self._queue.append((data, addr))
            self._bytes += len(data) + _DATAGRAM_OVERHEAD
            self.changed()

    def error_received(self, error: Exception) -> None:
        self.error = error
        self.changed()

    def receive(self, flags: int) -> tuple[bytes, Address]:
        error = self.take_error()
        if error:
            raise error
        if not self._queue:
            raise os_error(errno.EAGAIN)
        data, sender = self._queue[0]
        if not flags & PEEK:
            self._queue.popleft()
            self._bytes -= len(data) + _DATAGRAM_OVERHEAD
        return data, sender


class Stream(Buffer, asyncio.Protocol):
    """A TCP connection that a program uses as a socket. It reads only on demand, so flow control works."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, on_made: Callable[[Stream], None] | None = None
    ) -> None:
        super().__init__(loop)
        self.transport: TcpTransport | None = None
        self.connecting: asyncio.Future[None] | None = None
        """The task of the last `connect`. It is None for an accepted connection, and once a later `connect`
        has reported the result or a `shutdown` has succeeded.
        """
        self._on_made = on_made
        self._unread = bytearray()
        self._is_at_eof = self._is_full = self._is_lost = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(TcpTransport, transport)
        self.transport.pause_reading()
        if self._on_made is not None:
            self._on_made(self)
        self.changed()

    def data_received(self, data: bytes) -> None:
        assert self.transport is not None
        if self.is_read_shut and self.is_write_shut:  # as on Linux
            self.connection_lost(os_error(errno.ECONNRESET))
            self.transport.reset()
            return
        self._unread += data
        self.transport.pause_reading()
        self.changed()

    def eof_received(self) -> bool:
        self._is_at_eof = True
        self.changed()
        return True

    def pause_writing(self) -> None:
        self._is_full = True

    def resume_writing(self) -> None:
        self._is_full = False
        self.changed()

    def connection_lost(self, exc: Exception | None) -> None:
        if not self._is_lost:  # `fetch` may have reported it
            self.error = exc
            self._is_lost = True
        self.changed()

    @property
    def is_connected(self) -> bool:
        self.fetch()
        return self.transport is not None and SYNCHRONIZED <= self.transport._pump.conn.state < TIME_WAIT

    def is_ready(self, is_write: bool) -> bool:
        if self._is_lost or self.transport is None:
            return self._is_lost
        if is_write:
            return self.is_write_shut or not (self._is_full and self.transport.get_write_buffer_size())
        if not (self._unread or self._is_at_eof):
            self.transport.resume_reading()
        return bool(self._unread) or self._is_at_eof or self.is_read_shut

    def fetch(self, wanted: int = 1) -> None:
        """Take the stack's data if fewer than `wanted` bytes are buffered, and notice an EOF or an error.

        After an error, all data is taken, because a read reports the error only after that data.
        """
        if self._is_lost or self.transport is None:
            return
        pump = self.transport._pump
        error = pump.error()
        if pump.conn.recv_queue_bytes and (error is not None or len(self._unread) < wanted):
            self.data_received(b"".join(pump.conn.read(pump.conn.recv_queue_bytes)))
            self.transport._driver.wake()  # the window has opened
        if pump.conn.at_eof and not pump.lost:
            self.eof_received()
        if error is not None:
            self.connection_lost(error)
            self.transport.abort()

    def receive(self, size: int, flags: int) -> Received:
        self.fetch(size)
        if not (self._unread or self._is_at_eof):
            error = self.take_error()
            if error:
                raise error
        data = bytes(self._unread[:size])
        if not flags & PEEK:
            del self._unread[:size]
        return Received(b"" if flags & TRUNC else data, len(data))

    def send(self, data: memoryview, *, takes_all: bool) -> int:
        """Queue `data` for sending, and return how many bytes were taken.

        That is at most 1 MiB (`SND_LIMIT`), unless `takes_all` is set. If the connection is not open for
        writing, raise its pending error, or else OSError (EPIPE).
        """
        self.fetch()
        if self._is_lost or self.is_write_shut or self.transport is None or self.transport.is_closing():
            raise self.take_error() or os_error(errno.EPIPE)
        piece = bytes(data if takes_all else data[:SND_LIMIT])
        self.transport.write(piece)
        return len(piece)

    def shutdown(self, how: int) -> None:
        self.fetch(sys.maxsize)
        super().shutdown(how)
        if self.transport is None or not self.is_connected:
            raise os_error(errno.ENOTCONN)
        self.connecting = None
        if self.is_write_shut:
            self.transport.write_eof()
        if self.is_read_shut and self.is_write_shut:
            self.transport.resume_reading()  # to notice further data

    def close(self) -> None:
        """Close the connection, or cancel a `connect` that is in progress. As on Linux, the connection is
        reset if it has unread data.
        """
        super().close()
        if self.transport is None:
            if self.connecting is not None:
                self.connecting.cancel()
        elif self._unread:
            self.transport._pump.resets_on_close = True
            self.transport.abort()
        else:
            self.transport.close()

    def pass_to(
        self,
        protocol: asyncio.BaseProtocol,
        waiter: asyncio.Future[None] | None,
        secure: TlsOptions,
        *,
        server_side: bool,
    ) -> asyncio.Transport:
        """Give the connection to `protocol`, and return the transport that this protocol uses.

        `secure` has asyncio's TLS arguments, such as `ssl`. `waiter` is completed when the transport is
        ready: at once, or with TLS after the handshake.
        """
        super().close()
        assert self.transport is not None
        ssl = secure.get("ssl")
        if not ssl:
            if waiter is not None:
                waiter.set_result(None)
            self._hand_over(self.transport, protocol)
            return self.transport
        outer = tls.ssl_protocol(
            self.loop,
            protocol,
            None if ssl is True else ssl,
            waiter,
            tls.TlsTimeouts(secure.get("ssl_handshake_timeout"), secure.get("ssl_shutdown_timeout")),
            server_side=server_side,
            server_hostname=secure.get("server_hostname"),
        )
        transport = asyncio_internals.tls_transport_of(outer)
        self._hand_over(self.transport, outer)
        return transport

    def _hand_over(self, transport: asyncio.Transport, protocol: asyncio.BaseProtocol) -> None:
        if not self._is_lost:
            transport.set_protocol(protocol)
            transport.pause_reading()  # so that resuming reports an EOF again
            transport.resume_reading()
        is_paused = self._is_full and not self._is_lost
        protocol.connection_made(transport)
        if is_paused:  # the transport will call `resume_writing`
            protocol.pause_writing()
        unread = bytes(self._unread)
        self._unread.clear()
        if unread and isinstance(protocol, asyncio.BufferedProtocol):
            asyncio_internals.feed_buffered_protocol(protocol, unread)
        elif unread:
            cast(asyncio.Protocol, protocol).data_received(unread)
        if self._is_lost:
            self.loop.call_soon(protocol.connection_lost, self.error)


class Backlog(Buffer):
    """The connections of a listening socket that the program has not accepted yet.

    The socket's server limits their number.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(loop)
        self.queue: deque[Stream] = deque()
        self._take: Callable[[Stream], None] = self.queue.append

    def protocol(self) -> Stream:
        return Stream(self.loop, self._add)

    def _add(self, stream: Stream) -> None:
        self._take(stream)
        self.changed()

    def is_ready(self, is_write: bool) -> bool:
        return not is_write and bool(self.queue or self.error)

    def on_bound(self, bound: asyncio.Future[None]) -> None:
        """If `bound`, the future of binding the listening socket's port, has failed with an OSError, keep
        that error, so that `accept` raises it.
        """
        error = None if bound.cancelled() else bound.exception()
        if isinstance(error, OSError):
            self.error = error
            self.changed()

    def pass_to(self, take: Callable[[Stream], None]) -> None:
        """Call `take` with each connection from now on, and first with those in the queue."""
        self._take = take
        while self.queue:
            take(self.queue.popleft())

    def close(self) -> None:
        super().close()
        self.pass_to(lambda stream: cast(TcpTransport, stream.transport).abort())
