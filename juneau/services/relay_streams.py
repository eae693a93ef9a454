"""`relay`, which joins a client's streams with those of an upstream server.

It replaces the protocols of both transports with those of `juneau.base.splice`. So data passes from one
transport to the other without a task or a StreamReader in between.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from juneau.base.asyncio_helpers import is_uvloop_tls, keep_tls_data_until_read
from juneau.base.splice import Side, Splice, acknowledged_bytes, reset_on_close
from juneau.netstack.aio.asyncio_internals import (
    are_of_different_connections,
    is_tls_blocked,
    is_writing_paused,
    plain_transport,
    take_unread,
    transport_paused_by,
)
from juneau.netstack.aio.send_queue import unsent
from juneau.netstack.aio.tls_protocol import (
    LACKS_CLOSE_NOTIFY,
    CutRecordError,
    allow_half_close,
    omit_close_notify,
)
from juneau.services.resets import reset
from juneau.services.tcp_handler_runner import Connection

Streams: TypeAlias = tuple[asyncio.StreamReader, asyncio.StreamWriter]

_DELIVERY_CHECK_S: Final = 0.1
QUIET_S = 1.0
"""A peer that has sent and taken nothing for this long is assumed to have finished its answer."""
_ANSWER_S: Final = 20.0
"""How long a TLS peer that has got all data and EOF may be quiet. It may still be reading from its buffers,
and the reset of an idle connection would make its TLS drop that data. So it is closed in order before that.
"""


class _DroppedDataError(BrokenPipeError):
    """A peer has sent data after the other connection has closed."""


@dataclass(frozen=True, slots=True)
class Relayed:
    """The result of `relay`."""

    to_upstream: int
    """The number of bytes that were passed from the client to the upstream server."""
    to_client: int
    """The number of bytes that were passed from the upstream server to the client."""
    error: BaseException | None = None
    """The error that has broken one of the two connections, or None if both have ended in order."""


async def relay(client: Streams, upstream: Streams) -> Relayed:
    """Copy data between two connections in both directions, and return when both are closed.

    Each argument is a pair of a reader and a writer, such as `asyncio.open_connection` returns:

        await relay((reader, writer), await asyncio.open_connection("db.example", 5432))

    Data that a reader has already received is sent first, so you may read a login before the call. If one
    peer reads slowly, TCP's flow control slows down the other peer.

    If a peer closes its sending side, the other peer gets EOF and can still answer. Many TLS servers stop
    answering at an EOF, so they get the EOF of a client without TLS only after 1 s without data. If an answer
    cannot be delivered, as when a TLS peer has closed before this call, its sender gets a reset.

    If one connection breaks, the other is reset, so that its peer does not take a part of the data for the
    whole. The result then has the error, which is not raised. If the call is cancelled, both are reset. If
    the process dies, the upstream server gets a reset too.

    A TLS stream that ends inside a record is broken. One that ends between two records without close_notify
    is not, because many peers close so. If the other peer has TLS, it then gets no close_notify either.

    Raise ValueError if a reader and a writer belong to different connections.
    """
    if _transport_of("client", client) is _transport_of("upstream", upstream):
        raise ValueError("relay: client and upstream are the same connection")

    splice = Splice()
    sides = _StreamSide(splice, *client), _StreamSide(splice, *upstream)
    try:
        splice.join(*sides)
        sides[0].delays_eof = sides[1].has_tls and not sides[0].has_tls
        sides[0].count_as_activity(sides[1].progress)
        for side in sides:
            side.pass_on_earlier_data()
        for side in sides:
            side.pass_on_earlier_end()
        await splice.ended.wait()
        if isinstance(splice.error, CutRecordError | _DroppedDataError):
            for remaining in list(splice.sides):
                await _deliver_rest(remaining.transport)
    finally:
        sides[0].count_as_activity(None)
        for unfinished in list(splice.sides):
            reset(unfinished.transport)
    return Relayed(sides[0].forwarded_bytes, sides[1].forwarded_bytes, splice.error)


async def _deliver_rest(transport: asyncio.Transport) -> None:
    """Wait until the peer has acknowledged all data, which a reset would drop. No event tells that."""
    if transport.is_closing():
        return
    transport.resume_reading()  # a peer that waits in a write would never read
    plain: Any = plain_transport(transport)
    while unsent(plain):  # noqa: ASYNC110
        await asyncio.sleep(_DELIVERY_CHECK_S)


def _transport_of(argument: str, streams: object) -> asyncio.BaseTransport:
    match streams:
        case asyncio.StreamReader() as reader, asyncio.StreamWriter() as writer:
            if are_of_different_connections(reader, writer):
                raise ValueError(
                    f"relay: the reader and the writer of {argument} belong to different connections"
                    " (each argument is one connection, not one direction)"
                )
            return writer.transport
    raise TypeError(f"relay: {argument} is {streams!r:.80}, allowed a pair of streams: (reader, writer)")


class _StreamSide(Side):
    """Takes the place of the protocol of two streams, and keeps that protocol informed. Otherwise
    `wait_closed` would never return, and the service's limits would count the connection for ever.
    """

    takes_views: Final = True
    """A flag that lets the stack pass its received pieces without joining them."""

    def __init__(self, splice: Splice, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.transport: Any = writer.transport
        super().__init__(splice, _kernel_socket(self.transport))
        self._reader = reader
        self.has_tls = not self.transport.can_write_eof()
        self.delays_eof = False
        self._quiet_timer: asyncio.TimerHandle | None = None
        self._bytes_before_end: int | None = None
        """The bytes that had passed in both directions when the first EOF was passed on."""
        splice.sides.append(self)

        # A closing transport may have reported its end already, so a new protocol might never learn of it.
        self._replaced: asyncio.BaseProtocol | None = None
        if not self.transport.is_closing():
            self._replaced = self.transport.get_protocol()
            self.transport.set_protocol(self)
            keep_tls_data_until_read(self.transport)
            allow_half_close(self.transport)
            if self.sock is not None:
                reset_on_close(self.sock, True)  # also if this process dies: FIN would hide a cut upload

    def count_as_activity(self, progress: Callable[[], int] | None) -> None:
        """Keep `TcpLimits.idle_s` from ending this side's connection while `progress()` changes.

        While a slow server takes what waits in the buffers, no byte moves on the client's connection.
        """
        if isinstance(self._replaced, Connection):
            self._replaced.upstream_progress = progress

    def progress(self) -> int:
        """Return a number that changes whenever this side's peer takes data."""
        plain = plain_transport(self.transport)
        if plain is None:
            return 0
        if self.sock is not None:
            return acknowledged_bytes(self.sock)
        return int(plain.get_extra_info("tcp_progress", 0))

    def pass_on_earlier_data(self) -> None:
        """Forward what the reader holds, and go on reading unless the other side has no room."""
        assert isinstance(self.other, _StreamSide)
        paused = transport_paused_by(self._reader)
        data = take_unread(self._reader)
        if not self.transport.is_closing():
            if paused is not None and paused is not self.transport:
                paused.resume_reading()
            # The other transport does not repeat a `pause_writing` that its former protocol has got.
            if is_writing_paused(self.other._replaced):
                self.transport.pause_reading()
            else:
                self.transport.resume_reading()
        if data:
            self.data_received(data)

    def pass_on_earlier_end(self) -> None:
        """Forward an EOF or an error that came before the call of `relay`."""
        if self._reader.at_eof():
            self.eof_received()
        if self._replaced is None:
            self.connection_lost(self._reader.exception())

    def data_received(self, data: bytes) -> None:
        other = self.other
        assert other is not None
        if other.transport.is_closing():
            self._splice.error = self._splice.error or _DroppedDataError(
                errno.EPIPE, _DroppedDataError.__doc__
            )
            self._splice.ended.set()
        else:
            self.forwarded_bytes += len(data)
            other.transport.write(data)

    def pause_writing(self) -> None:
        super().pause_writing()
        if self._replaced is not None:
            self._replaced.pause_writing()

    def resume_writing(self) -> None:
        super().resume_writing()
        if self._replaced is not None:
            self._replaced.resume_writing()

    def eof_received(self) -> bool:
        if self.sock is not None and not self.transport.can_write_eof():
            reset_on_close(self.sock, False)  # TLS closes the connection now, and its peer has ended in order
        if self.other is not None and self.transport.get_extra_info(LACKS_CLOSE_NOTIFY):
            omit_close_notify(self.other.transport)  # so the other peer can judge as on a direct connection
        keeps_open = super().eof_received()

        # A peer that has reset its connection after its FIN takes no answer, so do not wait for one.
        error = self.transport.get_extra_info("tcp_error") if keeps_open else None
        if error is not None:
            self._splice.error = self._splice.error or error
            self.transport.abort()
        return keeps_open

    def _pass_on_eof(self) -> None:
        other = self.other
        assert isinstance(other, _StreamSide)
        if other.at_eof and other.transport.is_closing():
            self.transport.close()
        elif self.delays_eof and not other.at_eof:
            other._when_quiet(QUIET_S, self._pass_on_eof_now)
        else:
            self._pass_on_eof_now()

    def _pass_on_eof_now(self) -> None:
        assert isinstance(self.other, _StreamSide)
        if self._bytes_before_end is None:
            passed_bytes = self.forwarded_bytes + self.other.forwarded_bytes
            self._bytes_before_end = self.other._bytes_before_end = passed_bytes
        super()._pass_on_eof()
        if self.other.has_tls and not self.other.transport.is_closing():
            self.other._when_quiet(_ANSWER_S, self.other._stop_waiting_for_answer)

    def _stop_waiting_for_answer(self) -> None:
        """Close this side in order. The other peer gets a reset, because its answer may be incomplete."""
        if self.transport.is_closing():
            return
        plain: Any = plain_transport(self.transport)
        if unsent(plain):
            self._when_quiet(_ANSWER_S, self._stop_waiting_for_answer)
            return
        self._splice.error = self._splice.error or TimeoutError("the TLS peer has not closed after the EOF")
        plain.close()

    def _when_quiet(self, seconds: float, action: Callable[[], object], before: object = None) -> None:
        """Call `action` once this side's peer has been quiet for that long, unless its connection is lost."""
        activity = self.forwarded_bytes, self.progress()
        if activity == before and (self.transport.is_closing() or self.transport.is_reading()):
            action()
            return
        if self._quiet_timer is not None:
            self._quiet_timer.cancel()
        self._quiet_timer = asyncio.get_running_loop().call_later(
            seconds, self._when_quiet, seconds, action, activity
        )

    def connection_lost(self, exc: BaseException | None) -> None:
        other = self.other
        assert isinstance(other, _StreamSide)
        if self._quiet_timer is not None:
            self._quiet_timer.cancel()

        error = exc
        if isinstance(exc, ConnectionError) and self._has_completed_tls():
            error = None  # many peers close without reading our close_notify, and their kernel resets then
        elif exc is None and not self.at_eof:
            if is_uvloop_tls(self.transport):
                super().eof_received()  # unlike asyncio, uvloop does not report a FIN without close_notify
            elif not other.at_eof:
                error = ConnectionAbortedError(errno.ECONNABORTED, "other code has closed the connection")

        if error is None and self.at_eof and not other.at_eof and not other.transport.is_closing():
            # TLS has closed both directions at one EOF. If the other peer still answers, that is an error.
            self._splice.sides.remove(self)
            other.transport.resume_reading()
            other._when_quiet(QUIET_S, other.transport.close)
        else:
            super().connection_lost(error)
        if self._replaced is not None:
            self._replaced.connection_lost(exc)  # type: ignore[arg-type]

    def _has_completed_tls(self) -> bool:
        """Return whether this side has TLS, one of the two peers has ended in order, no data has passed since
        then, and all data for this side's peer was handed to TCP.
        """
        assert self.other is not None
        if not self.has_tls or is_tls_blocked(self.transport):
            return False
        has_ended = self.at_eof or (self.other.at_eof and self._replaced is not None)
        return has_ended and self._bytes_before_end == self.forwarded_bytes + self.other.forwarded_bytes


def _kernel_socket(transport: asyncio.BaseTransport) -> Any:
    """Return the socket of an open connection in the kernel. Return None for a connection of a stack."""
    if transport.is_closing() or hasattr(plain_transport(transport), "reset"):
        return None
    return transport.get_extra_info("socket")
