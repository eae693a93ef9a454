"""Reads from and writes to one side of the proxy: a client or a server."""

from __future__ import annotations

import asyncio
import math
import re
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple, TypeAlias, TypeVar

from juneau.netstack.aio.cpu_account import yield_if_turn_is_over
from juneau.netstack.aio.send_queue import unsent
from juneau.services.built_in.proxy import message
from juneau.services.built_in.proxy.buffer_sizing import LARGE, Buffers
from juneau.services.built_in.proxy.errors import Failure, Reason
from juneau.services.built_in.proxy.message import MAX_FIELDS, MAX_HEADER, Fields, Framing, Length

PIECE: Final = LARGE.piece
_LINE_END: Final = re.compile(rb"\n")
_HEADER_END: Final = re.compile(rb"\n\r?\n")
"""The empty line that ends a header. It also matches without CR, so that such a header is refused at once."""
_CHUNK: Final = re.compile(rb"([0-9a-fA-F]{1,16})[ \t]*(;[^\0\r\n]*)?\r\n")

_T = TypeVar("_T")
_Send: TypeAlias = Callable[[bytes], Awaitable[None]]


class Side(NamedTuple):
    name: str
    gone: Reason
    invalid: Reason
    too_large: Reason


CLIENT: Final = Side("client", Reason.CLIENT_GONE, Reason.BAD_REQUEST, Reason.LARGE_HEADER)
SERVER: Final = Side("server", Reason.SERVER_GONE, Reason.BAD_RESPONSE, Reason.BAD_RESPONSE)


class Peer:
    """One side of a proxied connection. Its methods raise Failure, with a reason that says which side has
    failed.
    """

    def __init__(
        self, side: Side, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, buffers: Buffers
    ) -> None:
        self._side = side
        self._reader = reader
        self.writer = writer
        self._buffer = bytearray()
        if side is CLIENT:
            self._flow = buffers.up
            back = buffers.down
        else:
            self._flow = buffers.down
            back = buffers.up
        self._flow.read_from(reader, writer.transport, self._buffer)
        back.write_to(writer.transport)
        self.sent = 0
        """The number of bytes that were written to this side since the session last counted them and reset
        this to 0.
        """

    def gone(self, error: OSError | None = None) -> Failure:
        if error is not None:  # the stream keeps it: a reference cycle would keep the buffers for long
            error.__traceback__ = None
        return Failure(self._side.gone, f"the {self._side.name} has ended the connection too early")

    def is_gone(self) -> bool:
        """Return whether this side's connection is closing or was reset.

        While reading is paused, and after EOF, a transport itself reports a reset only at the next write.
        """
        return self.writer.is_closing() or self.writer.get_extra_info("tcp_error") is not None

    async def send(self, data: bytes) -> None:
        if self.writer.is_closing():
            raise self.gone()
        self.sent += len(data)
        try:
            self.writer.write(data)
            await self.writer.drain()
        except OSError as error:
            raise self.gone(error) from None

    def send_eof(self) -> None:
        try:
            if not self.writer.is_closing():
                self.writer.write_eof()
        except OSError as error:
            raise self.gone(error) from None

    async def flush(self, idle_s: float = math.inf) -> None:
        """Wait until this side has acknowledged all bytes written to it, or its connection is gone. After
        `close`, unacknowledged bytes would stay in memory without counting against a quota.

        Raise Failure if it acknowledges none for `idle_s` seconds.
        """
        before = 0
        waited_s = 0.0
        while not self.is_gone() and (left := unsent(self.writer.transport)):
            if left != before:
                before = left
                waited_s = 0.0
            elif waited_s >= idle_s:
                raise Failure(Reason.IDLE, f"the {self._side.name} has read nothing for {idle_s:.0f} s")
            pause_s = min(waited_s + 0.02, 1.0)  # no event signals an acknowledgment
            await asyncio.sleep(pause_s)
            waited_s += pause_s

    async def close(self) -> None:
        await self.flush()
        self.writer.close()
        try:
            await self.writer.wait_closed()
        except OSError as error:
            error.__traceback__ = None  # as in `gone`; the other side must still get its last bytes

    async def has_data(self) -> bool:
        """Wait until there is data to read, and return True.

        Return False if this side has sent everything.
        """
        if not self._buffer:
            self._buffer += await self._receive(MAX_HEADER)
        return bool(self._buffer)

    async def read(self, limit: int = PIECE) -> bytes:
        data = self._take(limit) or await self._receive(limit)
        await yield_if_turn_is_over()  # a read of buffered data does not yield by itself
        return data

    async def has_request(self) -> bool:
        """Skip empty lines (RFC 9112 section 2.2), and return whether a request follows."""
        while await self.has_data() and self._buffer[0] in b"\r\n":
            await self.read(1)
        return bool(self._buffer)

    async def read_header(self, parse: Callable[[bytes], _T]) -> _T:
        raw = await self._read_until(_HEADER_END)
        if raw.count(b"\n") > MAX_FIELDS + 2:
            raise self._too_large()
        try:
            return parse(raw)
        except ValueError as error:
            raise self._invalid(str(error)) from None

    async def copy(self, to: Peer, length: Length, *, chunked: bool = False, trailers: bool = False) -> None:
        """Forward a body from this side to `to`. `length` is its size in bytes, or the framing in which it
        arrives. With `chunked` it is sent in chunks, and if `trailers` is set too, with the fields after the
        last chunk.
        """
        send = to._send_chunk if chunked else to.send
        fields: Fields = []
        if isinstance(length, int):
            await self._copy_exactly(send, length)
        elif length is Framing.CHUNKED:
            fields = await self._copy_chunks(send)
        else:
            while data := await self.read():
                await send(data)
        if chunked:
            await to.send(message.encode(b"0", fields if trailers else ()))

    async def _send_chunk(self, data: bytes) -> None:
        await self.send(b"%x\r\n%s\r\n" % (len(data), data))

    async def _copy_exactly(self, send: _Send, size: int) -> None:
        while size:
            data = await self.read(min(size, PIECE))
            if not data:
                raise self.gone()
            size -= len(data)
            await send(data)

    async def _copy_chunks(self, send: _Send) -> Fields:
        """Pass the data of a chunked body to `send`, and return its trailer fields.

        This does not use httptools, which can neither stop at the end of a message nor yield in the middle of
        many tiny chunks.
        """
        while size := await self._chunk_size():
            await self._copy_exactly(send, size)
            await self._read_empty_line()
        if await self.has_data() and self._buffer[0] not in b"\r\n":
            return await self.read_header(message.parse_trailers)
        await self._read_empty_line()
        return []

    async def _chunk_size(self) -> int:
        found = _CHUNK.fullmatch(await self._read_until(_LINE_END))
        if found:
            return int(found[1], 16)
        raise self._invalid("a chunk must begin with its size")

    async def _read_empty_line(self) -> None:
        if await self._read_until(_LINE_END) != b"\r\n":
            raise self._invalid("a chunk must end with CR LF")

    async def _read_until(self, end: re.Pattern[bytes]) -> bytes:
        searched = 0
        while True:
            await yield_if_turn_is_over()
            found = end.search(self._buffer, searched, MAX_HEADER)
            if found:
                self._flow.hold_header(found.end())
                return self._take(found.end())
            if len(self._buffer) >= MAX_HEADER:
                raise self._too_large()
            self._flow.hold_header(len(self._buffer))
            searched = max(0, len(self._buffer) - 2)
            data = await self._receive(MAX_HEADER)
            if not data:
                raise self.gone()
            self._buffer += data

    def _take(self, limit: int) -> bytes:
        data = bytes(self._buffer[:limit])
        del self._buffer[:limit]
        return data

    async def _receive(self, limit: int) -> bytes:
        try:
            data = await self._reader.read(min(limit, self._flow.sizes.piece))
        except OSError as error:
            raise self.gone(error) from None
        self._flow.carried(len(data))
        return data

    def _invalid(self, cause: str) -> Failure:
        return Failure(self._side.invalid, f"invalid HTTP from the {self._side.name}: {cause}")

    def _too_large(self) -> Failure:
        allowed = f"allowed {MAX_HEADER} bytes and {MAX_FIELDS} fields"
        return Failure(self._side.too_large, f"the {self._side.name}'s header is too large, {allowed}")
