"""asyncio's SSLProtocol, changed so that the memory of a connection is small and bounded.

asyncio gives each connection a receive buffer of 256 KiB. And OpenSSL's memory BIOs never shrink, so an idle
connection keeps more than the largest message that has passed in each direction. Here a thread has one
receive buffer, and data passes the BIOs one record at a time. The rest waits in the stack, within its quotas.
The records of a write reach the transport together, and without a further copy.

The handshake and errors are asyncio's. The end of a connection differs where asyncio would lose data or
hide a loss: see `eof_received`, `_do_shutdown` and `_check_shutdown_timeout`. asyncio also ends both
directions with one close_notify. After `allow_half_close`, each ends by itself, as in RFC 8446, 6.1.

No quota would count the memory of asyncio's buffers, so one VPC could use up a worker's memory. With bounded
buffers, a limit on the number of connections is enough. The limit of 4,096 for each VPC is more than fitted
into a worker's default memory with asyncio's class.

Encrypting 1 MiB record by record takes 0.8 of the time of a single call of OpenSSL, whose BIO would outgrow
the CPU's cache. Joining the records would add half to that time, so they are passed to `writelines`.

We do not use uvloop's SSLProtocol: it is private, works only on uvloop, and its BIOs grow as asyncio's do. It
also discards all unread data if the peer's FIN arrives while reading is paused. So a worker uses this class
for its connections to upstream servers too, and TLS behaves there as it does in the test kit.
"""

from __future__ import annotations

import asyncio
import errno
import threading
from collections.abc import Iterable
from contextlib import suppress
from ssl import SSLError, SSLWantReadError, SSLZeroReturnError
from typing import Any, Final

from juneau.netstack.aio.asyncio_internals import (
    TLS_OPEN,
    SSLProtocol,
    TlsInternals,
    TlsTransport,
    pauses_only_drain,
    plain_transport,
    tls_protocol_of,
    tls_transport_of,
)
from juneau.netstack.aio.send_queue import unsent
from juneau.netstack.types import Buffer

PIECE: Final = 16 * 1024
"""The most bytes of plaintext in one TLS record."""
LACKS_CLOSE_NOTIFY: Final = "lacks_close_notify"
"""A name for `get_extra_info`. Its value is True once the peer has sent FIN without close_notify."""
_FAILED: Final = "Fatal error on SSL protocol"
_HEADER_BYTES: Final = 5
"""The size of a record's header, whose last two bytes are the length of the rest (RFC 8446, 5.1)."""


class CutRecordError(ConnectionResetError):
    """The peer's FIN has come in the middle of a TLS record, so some of its data is missing."""


class _Records:
    """Follows the borders of the received records. OpenSSL does not tell whether it holds a part of one."""

    __slots__ = ("due", "header")

    def __init__(self) -> None:
        self.header = b""
        """The received part of an incomplete header."""
        self.due = 0
        """The bytes that the current record lacks, once its header is complete."""

    def add(self, data: bytes | memoryview) -> None:
        if self.header:
            data = self.header + data
        size = len(data)
        start = self.due
        while start + _HEADER_BYTES <= size:
            start += _HEADER_BYTES + (data[start + 3] << 8 | data[start + 4])
        self.header = bytes(data[start:]) if start < size else b""
        self.due = start - size if start > size else 0


class _PerThread(threading.local):
    def __init__(self) -> None:
        self.buffer = memoryview(bytearray(SSLProtocol.max_size))
        """The buffer into which all TLS connections of a thread receive encrypted data. It is free again
        before an application gets data, so they can share it.
        """


_per_thread: Final = _PerThread()


class _SSLProtocolTransport(TlsTransport):
    """It has the name of asyncio's class, by which some programs recognise TLS."""

    _closed: bool

    def is_closing(self) -> bool:
        """Python 3.11 does not count a lost connection, so that `drain` would never yield."""
        plain = plain_transport(self)
        return self._closed or (plain is not None and plain is not self and plain.is_closing())

    def close(self) -> None:
        # If asyncio's transport is closed twice, its other methods raise AttributeError from then on.
        if self._closed:
            return
        # A service's transport may know that the stream is cut, which close_notify would deny.
        reset_if_cut = getattr(plain_transport(self), "reset_if_cut", None)
        if reset_if_cut is not None:
            reset_if_cut()
        if tls_protocol_of(self)._aborts_on_close:
            self.abort()
        else:
            super().close()

    def can_write_eof(self) -> bool:  # type: ignore[override]
        return getattr(tls_protocol_of(self), "_half_closes", False)

    def write_eof(self) -> None:
        if not self.can_write_eof():
            raise NotImplementedError
        tls_protocol_of(self).write_eof()


def allow_half_close(transport: asyncio.BaseTransport) -> None:
    """Give this open TLS transport a `write_eof`, and keep it open after its peer's EOF. Other transports
    stay as they are.
    """
    if isinstance(transport, _SSLProtocolTransport):
        tls_protocol_of(transport)._half_closes = True


def omit_close_notify(transport: asyncio.BaseTransport) -> None:
    """Let a later `close` of this TLS transport end with FIN alone. Other transports stay as they are."""
    if isinstance(transport, _SSLProtocolTransport):
        tls_protocol_of(transport)._omits_close_notify = True


def abort_on_close(transport: asyncio.BaseTransport) -> None:
    """Let a later `close` of this TLS transport abort it. Other transports stay as they are."""
    if isinstance(transport, _SSLProtocolTransport):
        tls_protocol_of(transport)._aborts_on_close = True


class TlsProtocol(TlsInternals):
    _is_yielding = False
    """Whether the application was paused only to let the event loop run."""
    _is_fin_pending = False
    """Whether the peer's FIN has arrived behind data that the application has not got yet."""
    _has_own_shutdown_timeout = False
    """Whether the program has chosen `ssl_shutdown_timeout`."""
    _omits_close_notify = False
    _aborts_on_close = False
    _half_closes = False
    _has_close_notify = False
    """Whether the peer has half-closed with close_notify."""
    _has_sent_fin = False
    _takes_pieces = False
    """Whether the transport's `writelines` can be trusted. That of asyncio's own sockets has no flow control
    before Python 3.12.9 and 3.13.2, ignores a lost connection, and spins on an empty piece (CPython's issues
    127655, 136234 and 155888).
    """

    def __init__(self, *args: Any, **options: Any) -> None:
        self.max_size = 0  # asyncio allocates a receive buffer of this size
        super().__init__(*args, **options)
        self.max_size = PIECE  # and later decrypts this much at once
        self._set_read_buffer_limits(PIECE)
        tls_transport_of(self).__class__ = _SSLProtocolTransport
        if options.get("ssl_shutdown_timeout") is not None:
            self._has_own_shutdown_timeout = True
        self._decrypts_at_once = False
        """Whether the last `get_buffer` has returned the whole receive buffer, so that `buffer_updated`
        decrypts and delivers all of it itself. Otherwise asyncio's code gets at most 16 KiB (PIECE).
        """
        self._records = _Records()
        self._held = 0
        """The encrypted bytes that were written to the transport since it asked for a pause. They count as
        this protocol's write buffer until the transport resumes it.
        """

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        admit = getattr(transport, "admit_tls", None)  # only a transport of the stack has a quota
        self._takes_pieces = admit is not None or not isinstance(self._loop, asyncio.BaseEventLoop)
        if admit is None or admit():
            super().connection_made(transport)

    # Reading

    def get_buffer(self, n: int) -> memoryview:
        buffer = self._ssl_buffer_view = _per_thread.buffer
        self._decrypts_at_once = (
            self._state is TLS_OPEN and not self._app_reading_paused and not self._app_protocol_is_buffer
        )
        return buffer if self._decrypts_at_once else buffer[:PIECE]

    def buffer_updated(self, nbytes: int) -> None:
        received = self._ssl_buffer_view[:nbytes]
        self._records.add(received)
        if not self._decrypts_at_once:
            super().buffer_updated(nbytes)
            return
        try:
            self._deliver(received)
            if self._outgoing.pending or self._write_backlog or self._app_writing_paused:
                self._do_write()
        except Exception as error:  # noqa: BLE001 (whatever the application raises)
            self._fatal_error(error, _FAILED)

    def _deliver(self, rest: memoryview) -> None:
        """Decrypt the received bytes `rest`, and pass the plaintext to the application."""
        incoming = self._incoming
        pieces = []
        has_ended = False
        while rest or incoming.pending:  # OpenSSL takes no more than a record, so no further read is needed
            if rest and incoming.pending <= PIECE:
                rest = rest[incoming.write(rest[:PIECE]) :]
            try:
                piece = self._sslobj.read(PIECE)
            except SSLWantReadError:
                continue
            except SSLZeroReturnError:  # close_notify, after our own
                piece = b""
            except SSLError:
                if not (self._has_sent_fin and self._omits_close_notify):
                    raise
                piece = b""  # a strict peer answers a FIN without close_notify with an alert
                self._extra[LACKS_CLOSE_NOTIFY] = True
            if not piece:  # close_notify
                has_ended = True
                break
            pieces.append(piece)
        if pieces:
            self._app_protocol.data_received(b"".join(pieces))
        if has_ended and self._half_closes:
            self._has_close_notify = True
            self._app_protocol.eof_received()
        elif has_ended:
            self._call_eof_received()
            self._start_shutdown()

    # Writing

    def _write_appdata(self, list_of_data: Iterable[Buffer]) -> None:
        """Encrypt and send the application's data. A single piece that fits one TLS record is normally sent
        at once, if no earlier data waits. Other data goes through asyncio's queue of plaintext, the write
        backlog.
        """
        if (
            type(list_of_data) is tuple
            and len(list_of_data) == 1
            and len(list_of_data[0]) <= PIECE
            and self._state is TLS_OPEN
            and self._outgoing_high_water
            and not (self._write_backlog or self._ssl_writing_paused or self._app_writing_paused)
        ):
            try:
                self._sslobj.write(list_of_data[0])
            except SSLError:
                pass  # asyncio tries again, and handles the error
            else:
                self._transport.write(self._outgoing.read())
                return
        super()._write_appdata(list_of_data)

    def _do_write(self) -> None:
        backlog = self._write_backlog
        records: list[bytes] = []
        try:
            while backlog:
                if len(backlog[0]) > PIECE:
                    self._encrypt_full_records(records)
                self._sslobj.write(backlog[0])
                self._write_buffer_size -= len(backlog.popleft())
                records.append(self._outgoing.read())
        except SSLWantReadError:  # the peer renegotiates
            pass
        if self._outgoing.pending:
            records.append(self._outgoing.read())
        self._send(records)

    def _encrypt_full_records(self, records: list[bytes]) -> None:
        """Encrypt the first entry of the write backlog, and append the TLS records to `records`.

        The data for the entry's last record, at most PIECE bytes, stays in the backlog.
        """
        data = memoryview(self._write_backlog[0])
        encrypt = self._sslobj.write
        take_record = self._outgoing.read
        done = 0
        try:
            for end in range(PIECE, len(data), PIECE):
                encrypt(data[done:end])
                records.append(take_record())
                done = end
        finally:
            self._write_backlog[0] = data[done:]
            self._write_buffer_size -= done

    def _process_outgoing(self) -> None:
        self._send([self._outgoing.read()] if self._outgoing.pending else [])

    def _send(self, records: list[bytes]) -> None:
        if self._ssl_writing_paused:
            self._held += sum(map(len, records))
        if records and not self._has_sent_fin:
            if self._takes_pieces:
                self._transport.writelines(records)  # not joined: a copy costs half as much as the encryption
            else:
                self._transport.write(b"".join(records))
        if not self._is_yielding:  # or it would resume the application at once
            self._control_app_writing()

    def let_drain_yield(self, delay_s: float) -> None:
        """Pause a stream for `delay_s`. The transport calls this after a burst of writes."""
        if self._state is TLS_OPEN and not self._app_writing_paused and pauses_only_drain(self._app_protocol):
            self._is_yielding = True
            self._app_writing_paused = True
            self._app_protocol.pause_writing()
            self._loop.call_later(delay_s, self._end_yield)

    def _end_yield(self) -> None:
        self._is_yielding = False
        if self._app_protocol is not None:  # None once the connection is lost
            self._control_app_writing()

    def _get_write_buffer_size(self) -> int:
        return self._held + self._write_buffer_size

    def pause_writing(self) -> None:
        super().pause_writing()
        if getattr(self._transport, "is_short_of_memory", False):
            self._held = self._outgoing_high_water  # or the application would first add 512 KiB

    def resume_writing(self) -> None:
        self._held = 0
        super().resume_writing()

    # Ending

    def eof_received(self) -> bool | None:  # type: ignore[override]
        """Handle the peer's FIN, but only after the application has got all data.

        asyncio would read just once more. It drops the rest if the application has paused again by then, or
        if the buffer of a BufferedProtocol is too small for it.

        asyncio also takes each FIN for an orderly end. Many peers do omit close_notify after complete data,
        so that stays an EOF. But a FIN inside a record is an error.
        """
        self._is_fin_pending = self._state is TLS_OPEN and (self._app_reading_paused or self._has_unread())
        if self._is_fin_pending:
            return True

        if self._state is TLS_OPEN:
            if self._records.due or self._records.header:
                self._fatal_error(
                    CutRecordError(errno.ECONNRESET, "the stream has ended inside a TLS record")
                )
                return True
            if not self._has_close_notify:
                self._extra[LACKS_CLOSE_NOTIFY] = True
            if self._half_closes:
                self._eof_received = True
                self._app_protocol.eof_received()
                return True
        return super().eof_received()

    def write_eof(self) -> None:
        if self._omits_close_notify:
            self._send_fin()
            return

        # `unwrap` goes on to read the peer's close_notify, and would take data before that for an error.
        self._deliver_decrypted()
        unread = self._incoming.read()
        with suppress(SSLWantReadError):
            self._sslobj.unwrap()
        self._incoming.write(unread)
        self._process_outgoing()
        if self._transport.can_write_eof():
            self._send_fin()  # after a FIN, a later reset does not take unread data from the peer

    def _has_unread(self) -> bool:
        return bool(self._incoming.pending or self._sslobj.pending())

    def _do_read(self) -> None:
        super()._do_read()
        if self._is_fin_pending and self._state is TLS_OPEN:
            self.eof_received()

    def _do_read__copied(self) -> None:
        if self._half_closes:
            self._deliver_decrypted()
            self._deliver(memoryview(b""))
        else:
            super()._do_read__copied()

    def _deliver_decrypted(self) -> None:
        """Deliver the rest of a record of which a BufferedProtocol has taken only a part."""
        if self._sslobj.pending():
            self._app_protocol.data_received(self._sslobj.read(PIECE))

    def _do_shutdown(self) -> None:
        """Send close_notify, and discard data that arrives before the peer's close_notify.

        OpenSSL takes such data for an error, and asyncio then drops what is not sent yet.
        """
        try:
            has_discarded = self._discard_unread()
        except SSLError as error:
            self._on_shutdown_complete(error)
            return

        if self._omits_close_notify and not self._eof_received:
            self._send_fin()
        else:
            super()._do_shutdown()
        self._control_ssl_reading()  # reading may have stopped for the data that is now discarded

        # Once the peer has all our data, it must learn that nobody reads its own.
        if has_discarded and not unsent(self._transport):
            self._on_shutdown_complete(None)

    def _discard_unread(self) -> bool:
        """Return whether there was any data."""
        if self._has_sent_fin:  # a strict peer answers that FIN with an alert, which is no failure of ours
            return bool(self._incoming.read())

        has_discarded = False
        with suppress(SSLWantReadError, SSLZeroReturnError):
            while self._has_unread() and self._sslobj.read(PIECE):
                has_discarded = True
        return has_discarded

    def _send_fin(self) -> None:
        """Close only the sending side. After a full close, any late record of the peer, such as a session
        ticket, would cause a reset, which drops the data that is still on its way.
        """
        if not self._transport.can_write_eof():  # TLS inside TLS
            self._on_shutdown_complete(None)
        elif not self._has_sent_fin and not self._transport.is_closing():
            self._has_sent_fin = True
            try:
                self._transport.write_eof()
            except OSError:  # Linux says ENOTCONN
                self._on_shutdown_complete(ConnectionResetError(errno.ECONNRESET, "Connection reset by peer"))

    def _check_shutdown_timeout(self) -> None:
        """Stop waiting for the peer's close_notify, and close the connection as one without TLS is closed.

        So a slow reader still gets all data. asyncio would drop what is not sent 30 s after `close`.
        """
        if self._has_own_shutdown_timeout:
            super()._check_shutdown_timeout()
        else:
            self._transport.close()
