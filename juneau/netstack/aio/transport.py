"""One TCP connection as an `asyncio.Transport`.

It behaves as CPython's selector transports do, with the stack in place of the kernel. The first
`snd_limit` bytes of the stack's send queue stand for the kernel's send buffer; the rest is the transport's
write buffer. Two differences are deliberate: `abort()` sends RST, and the end of a connection is reported
at once even while reading is paused (a kernel transport notices it when reading resumes).
"""

from __future__ import annotations

import asyncio
import logging
import socket
from asyncio import constants, transports
from collections.abc import Iterable, Mapping
from enum import IntEnum
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from juneau.netstack.aio.errors import close_error
from juneau.netstack.aio.sock import StackSocket, address
from juneau.netstack.types import CloseReason, Misuse

if TYPE_CHECKING:
    from juneau.netstack.aio.driver import Driver
    from juneau.netstack.aio.server import Server
    from juneau.netstack.tcp import TcpConnection

_log = logging.getLogger(__name__)

BytesLike: TypeAlias = bytes | bytearray | memoryview
_BYTES_LIKE: Final = (bytes, bytearray, memoryview)

READ_CHUNK: Final = 256 * 1024
"""Most bytes passed to one protocol at once, as in asyncio's transports."""
QUICK_US: Final = 500
"""For this time after it got READ_CHUNK bytes, a StreamReader can ask for more in the same turn."""
SMALL_PIECE: Final = 4096
"""`writelines` joins its pieces if their average is smaller: a piece takes as long as copying 4 KiB."""
MANY_PIECES: Final = 8
"""Up to this many pieces are fed to a StreamReader one by one; more are joined first."""
HIGH_WATER: Final = 64 * 1024
LOW_WATER: Final = HIGH_WATER // 4
"""Limits of the write buffer, bytes: asyncio's defaults."""
_NO_EXTRA: Final[dict[str, object]] = {}
_AFTER_EOF: Final = "Cannot call write() after write_eof()"
LOST_WRITES: Final = 5
"""Writes to a closed connection are logged from this one on (asyncio's value)."""


class _Feed(IntEnum):
    """How received data is passed to the protocol."""

    BYTES = 0
    VIEWS = 1
    """As views: a StreamReader copies the data itself."""
    BUFFER = 2


_BYTES, _VIEWS, _BUFFER = _Feed  # attributes of an enum are slow to look up


class TcpTransport(transports._FlowControlMixin):
    """One TCP connection. `_FlowControlMixin` is a base class only because `loop.sendfile` requires it."""

    __slots__ = (
        "__weakref__",
        "_closing",
        "_conn",
        "_conn_lost",
        "_driver",
        "_end",
        "_eof_received",
        "_eof_written",
        "_feed",
        "_info",
        "_paused",
        "_protocol",
        "_quick_until",
        "_read_scheduled",
        "_server",
        "_snd_limit",
        "_started",
    )

    # attributes of the mix-in that typeshed does not know
    _extra: dict[str, object]
    _loop: asyncio.AbstractEventLoop
    _high_water: int
    _low_water: int
    _protocol_paused: bool

    _start_tls_compatible = True
    _sendfile_compatible = constants._SendfileMode.FALLBACK

    def __init__(
        self,
        driver: Driver,
        conn: TcpConnection,
        protocol: asyncio.BaseProtocol,
        *,
        extra: Mapping[str, object],
        server: Server | None = None,
    ) -> None:
        self._extra = _NO_EXTRA  # this and the next lines replace the constructors of the base classes
        self._loop = loop = driver.loop
        self._protocol_paused = False
        self._high_water, self._low_water = HIGH_WATER, LOW_WATER
        self._driver = driver
        self._conn = conn
        self._info = extra
        self._snd_limit = driver.snd_limit
        self._server = server
        self._started = False  # connection_made has run
        self._paused = False
        self._read_scheduled = False
        self._quick_until = 0
        self._eof_received = False
        self._eof_written = False
        self._closing = False
        self._conn_lost = 0  # 1 once connection_lost is scheduled; each later write adds 1
        self._end: CloseReason | None = None  # set if the connection ends before connection_made has run
        self.set_protocol(protocol)
        conn.user = self
        if server is None:
            driver.ends[self] = None
        loop.call_soon(self._begin, protocol)

    def __repr__(self) -> str:
        state = "closed" if self._conn_lost else "closing" if self._closing else "open"
        reading = "paused" if self._paused else "reading"
        conn = self._conn
        unsent = self.get_write_buffer_size()
        return f"<TcpTransport {conn.local} peer={conn.remote} {state} {reading} unsent={unsent}>"

    # Information and protocol

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        conn = self._conn
        match name:
            case "peername":
                return address(conn.remote)
            case "sockname":
                return address(conn.local)
            case "socket":
                local, remote = address(conn.local), address(conn.remote)
                return StackSocket(socket.SOCK_STREAM, local, remote, conn, self._driver)
            case "path":
                return conn.path
            case "tcp_info":
                return conn.info()
            case "tcp_progress":
                return conn.progress
        return self._info.get(name, default)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol: asyncio.BaseProtocol | None = protocol
        if isinstance(protocol, asyncio.BufferedProtocol):
            self._feed = _BUFFER
        elif type(protocol) is asyncio.StreamReaderProtocol or getattr(protocol, "takes_views", False):
            self._feed = _VIEWS
        else:
            self._feed = _BYTES

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self._protocol  # type: ignore[return-value]  # None once lost, as in asyncio

    def is_closing(self) -> bool:
        return self._closing

    # Reading

    def is_reading(self) -> bool:
        return not self._paused and not self._closing

    def pause_reading(self) -> None:
        """Leave received data in the stack, which closes the window once its receive buffer is full."""
        if not self._closing:
            self._paused = True

    def resume_reading(self) -> None:
        if self._closing or not self._paused:
            return
        self._paused = False
        self._schedule_read()

    def on_readable(self) -> None:
        if self._started and not self._paused and not self._closing and not self._read_scheduled:
            self._read_ready()

    def _begin(self, protocol: asyncio.BaseProtocol) -> None:
        try:
            protocol.connection_made(self)
        finally:
            self._start_reading()

    def _start_reading(self) -> None:
        self._started = True
        if self._end is not None:
            self.on_closed(self._end)
        elif self.is_reading():
            self._read_ready()

    def _schedule_read(self) -> None:
        """Schedule the next delivery, so that data never arrives from inside `resume_reading`."""
        rcv = self._conn.rcv
        if not self._read_scheduled and (rcv.chunks.size or rcv.at_eof):
            self._read_scheduled = True
            self._loop.call_soon(self._read_scheduled_now)

    def _read_scheduled_now(self) -> None:
        self._read_scheduled = False
        if self.is_reading():
            self._read_ready()

    def read_ahead(self) -> None:
        """Deliver waiting data now, unless this connection has had its share of the turn.

        A scheduled delivery takes two turns. A fast peer sends more in that time, and fills the window.
        """
        if self._read_scheduled and self.is_reading() and self._driver.clock() < self._quick_until:
            until = self._quick_until
            self._read_ready()
            self._quick_until = until

    def _read_ready(self) -> None:
        """Deliver up to READ_CHUNK bytes, and EOF if it is next."""
        conn = self._conn
        rcv = conn.rcv
        waiting = rcv.chunks
        if size := waiting.size:
            self._quick_until = self._driver.clock() + QUICK_US if size > READ_CHUNK else 0
            self._deliver(conn)
            if conn.queued:
                self._driver.wake()  # the window has opened, and the peer must learn of it
            if self._paused or self._closing:
                return
            if waiting.size:
                self._schedule_read()
                return
        if rcv.fin_seq is not None and rcv.at_eof and not self._eof_received:
            self._on_eof()

    def _deliver(self, conn: TcpConnection) -> None:
        protocol: Any = self._protocol
        try:
            if self._feed is _BUFFER:
                self._fill_buffer(conn, protocol)
                return
            pieces = conn.read(READ_CHUNK)
            if self._feed is _VIEWS and len(pieces) <= MANY_PIECES:
                for piece in pieces:
                    protocol.data_received(piece)
            else:
                protocol.data_received(b"".join(pieces))
        except (SystemExit, KeyboardInterrupt):
            raise
        except BaseException as exc:  # noqa: BLE001 (whatever the application raises)
            self._fatal_error(exc, "Fatal error: the protocol failed to process received data.")

    def _fill_buffer(self, conn: TcpConnection, protocol: asyncio.BufferedProtocol) -> None:
        buffer: Any = protocol.get_buffer(-1)
        if not len(buffer):
            raise RuntimeError("get_buffer() returned an empty buffer")
        filled = 0
        with memoryview(buffer) as view:
            for piece in conn.read(len(view)):
                end = filled + len(piece)
                view[filled:end] = piece
                filled = end
        protocol.buffer_updated(filled)

    def _on_eof(self) -> None:
        self._eof_received = True
        protocol: Any = self._protocol
        try:
            keep_open = protocol.eof_received()
        except (SystemExit, KeyboardInterrupt):
            raise
        except BaseException as exc:  # noqa: BLE001 (whatever the application raises)
            self._fatal_error(exc, "Fatal error: protocol.eof_received() call failed.")
            return
        if not keep_open:
            self.close()

    # Writing

    def get_write_buffer_size(self) -> int:
        """Return how many bytes of the stack's send queue exceed `snd_limit`."""
        return 0 if self._conn_lost else max(0, self._conn.snd.unacked - self._snd_limit)

    def write(self, data: BytesLike) -> None:
        if type(data) is not bytes and not isinstance(data, _BYTES_LIKE):
            raise TypeError(f"data argument must be a bytes-like object, not {type(data).__name__!r}")
        if self._eof_written:
            raise RuntimeError(_AFTER_EOF)
        if data:
            self._send(data)

    def writelines(self, list_of_data: Iterable[BytesLike]) -> None:
        """Write all pieces, or none if one has a wrong type. Large pieces are not joined."""
        pieces = list(list_of_data)
        for index, piece in enumerate(pieces):
            if not isinstance(piece, _BYTES_LIKE):
                raise TypeError(f"item {index}: expected a bytes-like object, {type(piece).__name__} found")
        if self._eof_written:
            raise RuntimeError(_AFTER_EOF)
        if sum(map(len, pieces)) < SMALL_PIECE * len(pieces):
            pieces = [b"".join(pieces)]
        for piece in pieces:
            if piece:
                self._send(piece)

    def _send(self, data: BytesLike) -> None:
        if self._conn_lost:
            if self._conn_lost >= LOST_WRITES:
                _log.warning("write to %r, whose connection is lost", self)
            self._conn_lost += 1
            return
        driver, conn = self._driver, self._conn
        try:
            conn.send(data)
        except Misuse:  # the connection has just ended; its Closed event is not delivered yet
            return
        driver.wake()
        snd, limit = conn.snd, self._snd_limit
        if snd.queue.end - snd.una > limit:
            conn.want_writable = True
            self._maybe_pause()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        super()._set_write_buffer_limits(high=high, low=low)  # type: ignore[misc]
        self._maybe_pause()

    def _maybe_pause(self) -> None:
        if not self._protocol_paused and self.get_write_buffer_size() > self._high_water:
            self._protocol_paused = True
            self._call_protocol("pause_writing")

    def _maybe_resume(self) -> None:
        if self._protocol_paused and self.get_write_buffer_size() <= self._low_water:
            self._protocol_paused = False
            self._call_protocol("resume_writing")

    def _call_protocol(self, method: str) -> None:
        try:
            getattr(self._protocol, method)()
        except (SystemExit, KeyboardInterrupt):
            raise
        except BaseException as exc:  # noqa: BLE001 (whatever the application raises)
            self._report(exc, f"protocol.{method}() failed")

    def on_writable(self) -> None:
        self._maybe_resume()  # the protocol may write or close here
        if self._conn_lost:
            return
        if self.get_write_buffer_size():
            self._conn.want_writable = True
        elif self._closing:
            self._hand_over(None)

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        if self._closing or self._eof_written:
            return
        self._eof_written = True
        try:
            self._conn.shutdown(self._driver.clock())
        except Misuse:  # the connection has just ended, as in `_send`
            return
        self._driver.wake()

    # Ending

    def close(self) -> None:
        if self._closing:
            return
        self._closing = True
        if self.get_write_buffer_size():
            self._conn.want_writable = True
        else:
            self._hand_over(None)

    def abort(self) -> None:
        """Send RST at once. A kernel transport drops its own buffer and then sends FIN."""
        if not self._conn_lost:
            self._conn.abort(self._driver.clock())
            self._finish(None)

    def on_closed(self, reason: CloseReason) -> None:
        """Report the end of the connection, after delivering the data that arrived before it."""
        if self._conn_lost:
            return
        if not self._started:
            self._end = reason
            return
        while self.is_reading() and (self._conn.recv_queue_bytes or self._eof_pending()):
            self._read_ready()
        error = close_error(reason)
        if not self._conn_lost and (error is not None or self._closing):
            self._hand_over(error)
        # CloseReason.NORMAL: both sides have sent FIN, but the application has not closed the transport yet

    def _eof_pending(self) -> bool:
        return self._conn.at_eof and not self._eof_received

    def _hand_over(self, error: BaseException | None) -> None:
        """Leave the connection to the stack, which sends the queued data and then FIN."""
        self._conn.close(self._driver.clock())
        self._finish(error)

    def _finish(self, error: BaseException | None) -> None:
        """Detach from the stack's connection, and schedule `connection_lost(error)`."""
        self._closing = True
        self._conn_lost += 1
        self._conn.user = None
        self._driver.wake()
        self._loop.call_soon(self._call_connection_lost, error)

    def _call_connection_lost(self, error: BaseException | None) -> None:
        try:
            if self._protocol is not None:
                self._protocol.connection_lost(error)  # type: ignore[arg-type]
        finally:
            self._protocol = None
            if self._server is not None:
                self._server.detach(self)
                self._server = None
            else:
                self._driver.ends.pop(self, None)

    def _fatal_error(self, exc: BaseException, message: str) -> None:
        if not isinstance(exc, OSError):
            self._report(exc, message)
        elif self._loop.get_debug():
            _log.debug("%r: %s", self, message, exc_info=exc)
        self._force_close(exc)

    def _force_close(self, exc: BaseException | None) -> None:
        """Close after an error; SSLProtocol also calls this. Queued data, such as a TLS alert, is still sent,
        unless it exceeds `snd_limit`.
        """
        if self._conn_lost:
            return
        if self.get_write_buffer_size():
            self._conn.abort(self._driver.clock())
            self._finish(exc)
        else:
            self._hand_over(exc)

    def _report(self, exc: BaseException, message: str) -> None:
        self._loop.call_exception_handler(
            {"message": message, "exception": exc, "transport": self, "protocol": self._protocol}
        )
