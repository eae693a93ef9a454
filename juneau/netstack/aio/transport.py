"""One TCP connection as an `asyncio.Transport`.

It behaves as CPython's selector transports do, with the stack in place of the kernel. The first
`snd_limit` bytes of the stack's send queue stand for the kernel's send buffer; the rest is the transport's
write buffer. One difference is deliberate: `abort()` ends with RST where the kernel sends FIN.

These are the details, and the rarer differences of the stack's transports, streams and servers:

- The RST of `abort()` follows 0.25 s after the peer has acknowledged all data, and at the latest after 10 s.
  If nothing is unacknowledged, or with SO_LINGER 0, it is sent at once.
- `abort()` does end with FIN inside `through`. So it does for a protocol, other than asyncio's streams, whose
  write buffer has the limit 0 and is empty, because anyio closes every connection in that way.
- After `close()`, the stack sends the remaining data, and calls `connection_lost(None)` without waiting for
  the peer.
- On the server's side, `start_tls` passes what a stream's reader already holds to TLS, on every Python.
- While reading is paused, TLS buffers 16 KiB instead of asyncio's 256 KiB. If more data and then a reset
  arrive, the application learns of the reset only when it resumes reading, as without TLS.
- A paused stream reports a reset at once if it has no unread data, so a handler learns that its client has
  left.
- `writer.drain()` and uvicorn's `send` yield after 256 writes in a row. They yield earlier, but not before
  the 16th write, if the writes have taken over 10 ms.
- On a transport's socket, `shutdown(SHUT_WR)` is `write_eof`, `SHUT_RDWR` is `close`, and `SHUT_RD` raises
  OSError.
- If a stream handler or a `protocol_factory` raises, the stack reports the error, and closes or resets the
  connection, because the client would otherwise hang.
- `pause_reading` works in `connection_made`, `sendto(b"")` sends an empty datagram, `writelines` checks all
  types before it writes, and `close_clients` sends TLS's close_notify. So a program loses no data.
- `sendto` never calls `pause_writing`. Without a `route`, it gives EHOSTUNREACH for an address that has sent
  nothing.
- Servers behave as in Python 3.13: `close` leaves open connections alone, and `wait_closed` waits for them.
  Their protocols see context variables only with `context=`, which `open_stack` passes.
"""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import Iterable, Mapping
from contextvars import Context
from typing import TYPE_CHECKING, Any, Final, Protocol

from juneau.netstack.aio.asyncio_internals import TransportInternals, has_sent_close_notify
from juneau.netstack.aio.connection_data_pump import BytesLike, ConnectionDataPump
from juneau.netstack.aio.errors import os_error
from juneau.netstack.aio.socket_options import OptionValues
from juneau.netstack.aio.transport_socket import StackSocket, address, apply_options
from juneau.netstack.tcp.states import CLOSE_WAIT, ESTABLISHED
from juneau.netstack.types import CloseReason

if TYPE_CHECKING:
    from juneau.netstack.aio.driver import Driver
    from juneau.netstack.tcp import TcpConnection

_BYTES_LIKE: Final = (bytes, bytearray, memoryview)

SMALL_PIECE: Final = 4096
"""The average size in bytes below which `writelines` joins its pieces. Queueing a piece costs as much as
copying 4 KiB.
"""
_NO_EXTRA: Final[dict[str, object]] = {}
_AFTER_EOF: Final = "Cannot call write() after write_eof()"


def is_finished(conn: TcpConnection) -> bool:
    """Return whether the application has closed a connection, and the peer has acknowledged all its data.

    Such a connection only waits for the peer to close too, which an idle client may not do for a long time.
    """
    if conn.send_queue_bytes:
        return False
    if isinstance(conn.user, ConnectionDataPump):
        # A closed TLS connection keeps its transport, and sends no FIN, until the peer's close_notify.
        return has_sent_close_notify(conn.user.protocol)
    return conn.user is None and conn.state not in (ESTABLISHED, CLOSE_WAIT)  # or it is not accepted yet


class _Server(Protocol):
    def detach(self, transport: TcpTransport) -> None:
        """Remove the transport of an accepted connection from the server, after its `connection_lost`."""


class TcpTransport(TransportInternals):
    __slots__ = ("__weakref__", "_driver", "_info", "_options", "_pump", "_server")

    _socket_class = StackSocket

    def __init__(
        self,
        driver: Driver,
        conn: TcpConnection,
        protocol: asyncio.BaseProtocol,
        extra: Mapping[str, object],
        server: _Server | None = None,
        context: Context | None = None,
        options: OptionValues | None = None,
        waiter: asyncio.Future[None] | None = None,
    ) -> None:
        # These two lines replace the constructors of the base classes.
        self._extra = _NO_EXTRA
        self._loop = driver.loop

        self._driver = driver
        self._info = extra  # for `get_extra_info`, in place of asyncio's `_extra`
        self._server = server
        self._pump = ConnectionDataPump(driver.scheduler, conn, protocol, self, driver.snd_limit, context)
        self._options = options
        if options:
            apply_options(driver, conn, options)

        # The driver closes its resources when it ends. An accepted connection is closed through its server.
        if server is None:
            driver.resources[self] = None  # the dict serves as an ordered set
        self._pump.start(waiter)

    def __repr__(self) -> str:
        pump = self._pump
        if pump.lost:
            state = "closed"
        elif pump.closing:
            state = "closing"
        else:
            state = "open"
        reading = "paused" if pump.paused else "reading"
        conn = pump.conn
        return f"<TcpTransport {conn.local} peer={conn.remote} {state} {reading} unsent={pump.buffered()}>"

    # Information and protocol

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        conn = self._pump.conn
        if name == "pod":  # it comes first, because a web server asks for it with each request
            if name in self._info:
                return self._info[name]
            return getattr(conn.path, name, None) or default  # the owner of the stack may attach it to paths

        family = self._info["family"] if "family" in self._info else None  # noqa: SIM401 (saves a call)
        match name:
            case "peername":
                return address(conn.flow[2:], family)  # remote IP and port; `conn.remote` costs twice as much
            case "sockname":
                return address(conn.local, family)
            case "socket":
                local = address(conn.local, family)
                remote = address(conn.remote, family)
                if self._options is None:
                    self._options = {}  # shared by all socket objects of this transport
                return self._socket_class(
                    socket.SOCK_STREAM, local, remote, conn, self._driver, self._options
                )
            case "path":  # the network interface that the connection uses
                return conn.path
            case "tcp_info":
                return conn.info()
            case "tcp_error":
                return self._pump.error() or default
            case "tcp_progress":
                return conn.progress
        return self._info.get(name, default)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._pump.set_protocol(protocol)

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self._pump.protocol  # type: ignore[return-value]  # None once lost, as in asyncio

    def is_closing(self) -> bool:
        return self._pump.closing

    def set_buffer_sizes(self, *, send: int | None = None, read: int | None = None) -> None:
        """Set the buffer sizes of this connection, in bytes. None leaves a size unchanged.

        `send` is the part of the send queue that stands for the kernel's send buffer. `read` is the most that
        one call of `data_received` gets.
        """
        if (send is not None and send < 0) or (read is not None and read < 1):
            raise ValueError(f"buffer sizes: got send={send}, read={read}, allowed send >= 0, read >= 1")
        if send is not None:
            self._pump.snd_limit = send
        if read is not None:
            self._pump.read_chunk = read

    def admit_tls(self) -> bool:
        """Return whether this connection may start TLS, and count it for `Limits.tls_connections` if so.

        If that limit is reached, reset the connection and return False. A limit of 0 admits every connection.
        """
        stack = self._driver.stack
        tls_transports = self._driver.tls_transports
        limit = stack.limits.tls_connections
        if not limit or self._pump.lost:  # a lost connection might never be removed from the set
            return True
        if len(tls_transports) < limit:
            tls_transports.add(self)
            return True

        stack.counters.add("tcp.tls_limit")
        error = os_error(errno.ENOBUFS, f"start TLS: the limit of {limit} TLS connections is reached")
        self._pump.abort(error, sends_fin=False)
        return False

    # Reading

    def is_reading(self) -> bool:
        return self._pump.is_reading()

    def pause_reading(self) -> None:
        self._pump.pause_reading()

    def resume_reading(self) -> None:
        self._pump.resume_reading()

    def read_ahead(self) -> None:
        self._pump.read_ahead()

    def _portion_to_read(self, wanted_bytes: int, least: int) -> int:
        return self._pump.portion_to_read(wanted_bytes, least)

    async def _yield_with_unread_data(self) -> None:
        """Let other tasks run, for a StreamReader that has data. No error overtakes that data meanwhile."""
        self._pump.begin_read_yield()
        try:
            await asyncio.sleep(0)
        finally:
            self._pump.end_read_yield()

    # Writing

    def get_write_buffer_size(self) -> int:
        return self._pump.buffered()

    @property
    def is_short_of_memory(self) -> bool:
        """Whether this connection waits while the stack's buffers may have shrunk."""
        return self._pump.conn.application_bytes > 0

    def get_write_buffer_limits(self) -> tuple[int, int]:
        return self._pump.low_water, self._pump.high_water

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._set_write_buffer_limits(high=high, low=low)
        self._pump.set_limits(self._high_water, self._low_water)

    @property
    def _protocol_paused(self) -> bool:  # type: ignore[override]
        """Whether a new protocol would get `resume_writing`. If so, that of `loop.sendfile` waits for it."""
        return self._pump.is_paused_for_room()

    def write(self, data: BytesLike) -> None:
        if type(data) is not bytes and not isinstance(data, _BYTES_LIKE):
            raise TypeError(f"data argument must be a bytes-like object, not {type(data).__name__!r}")
        if self._pump.eof_written:
            raise RuntimeError(_AFTER_EOF)
        if data:
            self._pump.send(data)

    def writelines(self, list_of_data: Iterable[BytesLike]) -> None:
        """Write all pieces, or raise TypeError and write none if one is not bytes-like. The pieces are joined
        only if their average size is below SMALL_PIECE.
        """
        pieces = list(list_of_data)
        for index, piece in enumerate(pieces):
            if type(piece) is not bytes and not isinstance(piece, _BYTES_LIKE):
                raise TypeError(f"item {index}: expected a bytes-like object, {type(piece).__name__} found")
        if self._pump.eof_written:
            raise RuntimeError(_AFTER_EOF)

        total_bytes = sum(map(len, pieces))
        if not total_bytes:
            return
        if total_bytes < SMALL_PIECE * len(pieces):
            self._pump.send(b"".join(pieces))
        else:
            self._pump.send_all(pieces)

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        self._pump.write_eof()

    # Ending

    def close(self) -> None:
        self._pump.close()

    def abort(self) -> None:
        """Drop the write buffer, deliver the send buffer, and then reset the connection.

        It ends with FIN instead if the protocol has no write buffer to drop, because its high-water mark is
        0. This does not apply to asyncio's streams.
        """
        pump = self._pump

        # For such a protocol, as anyio's, `close` has nothing to wait for. So `abort` is its normal close.
        is_unbuffered = not pump.high_water and not isinstance(pump.protocol, asyncio.StreamReaderProtocol)
        sends_fin = pump.is_like_kernel or (is_unbuffered and not pump.buffered())
        pump.abort(None, sends_fin=sends_fin)

    def reset(self, error: Exception | None = None) -> None:
        """Drop the write buffer, deliver the send buffer, and reset the connection, with any protocol.

        The protocol's `connection_lost` gets `error`.
        """
        self._pump.abort(error, sends_fin=False)

    def _force_close(self, exc: BaseException | None) -> None:
        """Close the transport after the error `exc`, or abort it if `exc` is None.

        asyncio's SSLProtocol calls this. In new versions of Python, `SSLProtocol` passes None to abort.
        """
        if exc is None:
            self.abort()
        else:
            self._pump.force_close(exc)

    def on_closed(self, reason: CloseReason) -> None:
        """Tell the transport that the stack's connection has ended for `reason`. The call is optional,
        because the transport gets the same event from the stack.
        """
        self._pump.on_closed(reason)

    def on_lost(self) -> None:
        """Remove this transport from its server or driver.

        Its `ConnectionDataPump` calls this after the protocol's `connection_lost`.
        """
        if self._driver.tls_transports:
            self._driver.tls_transports.discard(self)
        if self._server is not None:
            self._server.detach(self)
            self._server = None
        else:
            self._driver.resources.pop(self, None)
