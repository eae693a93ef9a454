"""Joins two TCP connections, with flow control, half-close and resets.

Each of the two is a side: an asyncio protocol with its transport. `Splice` holds the state that they
share. `juneau.services.relay` uses the same classes for connections that already have streams.
"""

from __future__ import annotations

import asyncio
import socket
import struct
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final, TypeAlias, cast

End: TypeAlias = socket.socket | Callable[[Callable[[], asyncio.Protocol]], Awaitable[object]]
"""One end of a splice: a connected kernel socket, or an async function that takes an asyncio protocol factory
and opens a connection with it.
"""
_BYTES_ACKED: Final = slice(120, 128)
"""The place of `tcpi_bytes_acked` in Linux's `struct tcp_info`."""


async def splice(first: End, second: End) -> None:
    """Copy data between two connections in both directions, and return when both have ended.

    If one fails, or the call is cancelled, each peer that has not received all its data gets RST.
    """
    joined = Splice()
    loop = asyncio.get_running_loop()
    sockets = [each for each in (first, second) if not callable(each)]
    try:
        with suppress(OSError):  # refused by the server, or reset by the client
            for sock in sockets:
                reset_on_close(sock, True)  # also if this process dies: FIN would hide a truncated reply
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for end in (first, second):
                if callable(end):
                    await end(partial(Side, joined, None))
                else:
                    await loop.connect_accepted_socket(partial(Side, joined, end), end)
            await joined.ended.wait()
    finally:
        for side in list(joined.sides):
            has_got_eof = side.other is not None and side.other.at_eof
            is_complete = has_got_eof and not side.transport.get_write_buffer_size()
            if side.sock is not None:
                reset_on_close(side.sock, not is_complete)
            side.transport.abort()
        for sock in sockets:
            sock.close()


class Splice:
    """The state that the two sides share."""

    def __init__(self) -> None:
        self.sides: list[Side] = []
        """The sides whose transports are open."""
        self.early: list[Callable[[], object]] = []
        """The protocol callbacks that the first side got before the second was connected, as calls to make
        then.

        They are queued because uvloop ignores an early `pause_reading`.
        """
        self.ended = asyncio.Event()
        """This event is set when both transports have closed, or one has failed."""
        self.error: BaseException | None = None
        """The first error that has broken one of the connections."""

    def join(self, first: Side, second: Side) -> None:
        first.other = second
        second.other = first


class Side(asyncio.Protocol):
    """The asyncio protocol of one of the two joined connections. It passes data, EOF, backpressure and errors
    on to the other.
    """

    def __init__(self, splice: Splice, sock: socket.socket | None) -> None:
        self._splice = splice
        self.sock = sock
        self.other: Side | None = None  # None until both are connected
        self.at_eof = False
        self.forwarded_bytes = 0

    def _open_other(self) -> Side | None:
        other = self.other
        return None if other is None or other.transport.is_closing() else other

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        splice = self._splice
        splice.sides.append(self)
        if len(splice.sides) == 2:
            splice.join(*splice.sides)
            self.resume_writing()
            while splice.early:
                splice.early.pop(0)()

    def data_received(self, data: bytes) -> None:
        other = self.other
        if other is None:
            self._splice.early.append(partial(self.data_received, data))
            self.transport.pause_reading()
        elif not other.transport.is_closing():
            self.forwarded_bytes += len(data)
            other.transport.write(data)

    def pause_writing(self) -> None:
        if other := self._open_other():
            other.transport.pause_reading()

    def resume_writing(self) -> None:
        if other := self._open_other():
            other.transport.resume_reading()

    def eof_received(self) -> bool:
        if self.other is None:
            self._splice.early.append(self.eof_received)
        elif not self.at_eof:  # a transport repeats its EOF after `resume_reading`
            self.at_eof = True
            self._pass_on_eof()
        return self.transport.can_write_eof() and not self.transport.is_closing()

    def _pass_on_eof(self) -> None:
        other = self._open_other()
        if other is None:
            return

        try:
            if other.sock is not None:  # its data is complete
                reset_on_close(other.sock, False)
            if other.transport.can_write_eof():
                other.transport.write_eof()
            else:  # asyncio's TLS
                other.transport.close()
            if other.at_eof:
                other.transport.close()
                self.transport.close()
        except OSError as error:  # the client has reset the connection
            self._splice.error = self._splice.error or error
            self._splice.ended.set()

    def connection_lost(self, exc: BaseException | None) -> None:
        splice = self._splice
        splice.sides.remove(self)
        splice.error = splice.error or exc
        if self.at_eof and splice.sides:  # its data is complete, so deliver the rest
            if other := self._open_other():
                other.transport.close()
        else:
            splice.ended.set()


def reset_on_close(sock: socket.socket, is_on: bool) -> None:
    with suppress(OSError):  # macOS refuses options once both directions are shut down
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", is_on, 0))


def acknowledged_bytes(sock: socket.socket) -> int:
    """Return how many bytes the peer of a kernel's TCP socket has acknowledged, or 0 if that is unknown."""
    if sys.platform == "linux":
        with suppress(OSError, ValueError):  # it is closed, or no TCP socket
            info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_ACKED.stop)
            return int.from_bytes(info[_BYTES_ACKED], sys.byteorder)
    return 0
