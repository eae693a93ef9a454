"""`relay`, which joins a client's streams with those of an upstream server.

It replaces the protocols of both transports with those of `juneau.base.splice`. So data passes from one
transport to the other without a task or a StreamReader in between.
"""

from __future__ import annotations

import asyncio
import errno
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from juneau.base.splice import Side, Splice, reset_on_close
from juneau.netstack.aio.asyncio_internals import is_writing_paused, plain_transport, take_unread

Streams: TypeAlias = tuple[asyncio.StreamReader, asyncio.StreamWriter]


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

    If a peer closes its sending side, the other peer gets EOF and can still answer. TLS has no such
    half-close in asyncio, so with TLS on either side an EOF ends both directions.

    If one connection breaks, the other is reset, so that its peer does not take a part of the data for the
    whole. The result then has the error, which is not raised. If the call is cancelled, both are reset.
    """
    if _transport_of("client", client) is _transport_of("upstream", upstream):
        raise ValueError("relay: client and upstream are the same connection")

    splice = Splice()
    sides = _StreamSide(splice, *client), _StreamSide(splice, *upstream)
    try:
        splice.join(*sides)
        for side in sides:
            side.pass_on_earlier_data()
        for side in sides:
            side.pass_on_earlier_end()
        await splice.ended.wait()
    finally:
        for unfinished in list(splice.sides):
            _reset(unfinished.transport)
    return Relayed(sides[0].forwarded_bytes, sides[1].forwarded_bytes, splice.error)


def _transport_of(argument: str, streams: object) -> asyncio.BaseTransport:
    match streams:
        case asyncio.StreamReader(), asyncio.StreamWriter() as writer:
            return writer.transport
    raise TypeError(f"relay: {argument} is {streams!r:.80}, allowed a pair of streams: (reader, writer)")


class _StreamSide(Side):
    """Takes the place of the protocol of two streams, and keeps that protocol informed. Otherwise
    `wait_closed` would never return, and the service's limits would count the connection for ever.
    """

    takes_views: Final = True
    """A flag that lets the stack pass its received pieces without joining them."""

    def __init__(self, splice: Splice, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        super().__init__(splice, None)
        self._reader = reader
        self.transport: Any = writer.transport
        splice.sides.append(self)

        # A closing transport may have reported its end already, so a new protocol might never learn of it.
        self._replaced: asyncio.BaseProtocol | None = None
        if not self.transport.is_closing():
            self._replaced = self.transport.get_protocol()
            self.transport.set_protocol(self)

    def pass_on_earlier_data(self) -> None:
        """Forward what the reader holds, and go on reading unless the other side has no room."""
        assert isinstance(self.other, _StreamSide)
        data = take_unread(self._reader)
        if not self.transport.is_closing():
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
            error = self._reader.exception()
            if error is None and not self._reader.at_eof():
                error = ConnectionAbortedError(errno.ECONNABORTED, "the connection was closed before relay")
            self.connection_lost(error)

    def pause_writing(self) -> None:
        super().pause_writing()
        if self._replaced is not None:
            self._replaced.pause_writing()

    def resume_writing(self) -> None:
        super().resume_writing()
        if self._replaced is not None:
            self._replaced.resume_writing()

    def connection_lost(self, exc: BaseException | None) -> None:
        super().connection_lost(exc)
        if self._replaced is not None:
            self._replaced.connection_lost(exc)  # type: ignore[arg-type]


def _reset(transport: asyncio.Transport) -> None:
    """End a connection with RST. `abort` alone sends FIN on a kernel socket."""
    plain = plain_transport(transport)
    if plain is None:
        return  # a TLS connection that is lost already

    if hasattr(plain, "reset"):
        plain.reset()  # the stack first delivers its send buffer, which may hold the server's last message
    else:
        sock = plain.get_extra_info("socket")
        if sock is not None:
            reset_on_close(sock, True)
        transport.abort()
