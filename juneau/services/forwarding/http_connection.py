"""An HTTP/1.1 connection to a client or to an upstream server: h11's parser on asyncio's streams."""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from typing import Any, Final

import h11

from juneau.netstack.aio.asyncio_internals import plain_transport, set_read_limit, take_unread

LARGEST_HEAD: Final = 32 * 1024
"""The most bytes of a request line or a status line, the headers, and the empty line after them."""
END_OF_HEAD: Final = re.compile(b"\n\r?\n")
BUFFER_BYTES: Final = 64 * 1024
"""The size of each buffer on a body's way. By default they hold 3 MiB for a client that does not read."""
_EVENTS_PER_TURN: Final = 32
"""A body in chunks of one byte has thousands of events in one read, and a worker cannot interrupt a task."""


class ConnectionFailed(Exception):
    """A connection has broken, or its peer has violated HTTP.

    It has no message, because that of h11 quotes the peer's bytes, which may contain the key.
    """

    def __init__(self, connection: HttpConnection, *, is_malformed: bool = False) -> None:
        super().__init__()
        self.connection = connection
        self.is_malformed = is_malformed


class AnswerHeadTooLarge(ConnectionFailed):
    """The head of a server's answer has more than LARGEST_HEAD bytes."""


class HttpConnection:
    """One task may receive while another sends. The methods that wait raise ConnectionFailed."""

    def __init__(
        self,
        role: type[h11.CLIENT] | type[h11.SERVER],
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        piece_bytes: int,
    ) -> None:
        """`piece_bytes` is the most that one event has of a body with Content-Length."""
        self.parser = h11.Connection(role, max_incomplete_event_size=LARGEST_HEAD)
        self.sent_status: int | None = None
        """The status of the last answer that the current call gets, once it was sent."""
        self._reader = reader
        self._writer = writer
        self._unsent: list[bytes] = []
        self._events = 0
        self._has_read_eof = False
        # A client chooses how expensive its bytes are to parse, so it gets smaller reads than a server.
        self._read_size = LARGEST_HEAD if role is h11.SERVER else BUFFER_BYTES
        self._piece_bytes = piece_bytes
        if piece_bytes > BUFFER_BYTES:
            set_read_limit(reader, piece_bytes // 2)  # it pauses its transport above twice the limit
        writer.transport.set_write_buffer_limits(BUFFER_BYTES)

    def is_open(self) -> bool:
        """Return whether every write so far has succeeded. A TLS transport learns of a failure later."""
        transport = plain_transport(self._writer.transport)
        return transport is not None and not transport.is_closing()

    def is_quiet(self) -> bool:
        """Between two calls, return whether the peer has neither closed the connection nor sent anything."""
        if self._writer.is_closing() or self._reader.at_eof():
            return False
        if unread := take_unread(self._reader):
            self.parser.receive_data(unread)
        return not self.parser.trailing_data[0]

    def send(self, event: h11.Event) -> None:
        """Queue an event until `flush`, so that a small message takes one TLS record."""
        self._unsent += self.parser.send_with_data_passthrough(event) or ()
        status = getattr(event, "status_code", 100)  # `isinstance` is slow, as events have an abstract base
        if status >= 200 or status == 101:
            self.sent_status = status

    def send_bytes(self, data: bytes) -> None:
        self._unsent.append(data)

    async def flush(self) -> None:
        """Write what is queued, and wait while the peer is too slow."""
        data = b"".join(self._unsent)
        self._unsent.clear()
        if not data:
            return
        if self._writer.is_closing():
            raise ConnectionFailed(self)
        try:
            self._writer.write(data)
            await self._writer.drain()
        except OSError:
            raise ConnectionFailed(self) from None

    async def read_bytes(self, most: int = 0) -> bytes:
        """Return the next bytes without parsing them, or b"" at the end."""
        try:
            return await self._reader.read(most or self._read_size)
        except OSError:
            raise ConnectionFailed(self) from None

    async def fill_parser(self) -> None:
        data = await self.read_bytes()
        self._has_read_eof = not data
        self.parser.receive_data(data)

    def skip_empty_line(self) -> bool:
        """If an empty line comes before the next request, discard it and return True. h11 would reject it."""
        data = self.parser.trailing_data[0]
        if not data.startswith((b"\n", b"\r\n")):
            return False
        # h11 cannot discard bytes, and between two calls a server's parser has no other state that matters.
        self.parser = h11.Connection(h11.SERVER, max_incomplete_event_size=LARGEST_HEAD)
        rest = data.partition(b"\n")[2]
        if rest:  # no bytes would mean the end of the stream
            self.parser.receive_data(rest)
        return True

    def is_head_too_large(self) -> bool:
        """Whether the unparsed bytes begin with a head above the limit.

        h11 limits only an incomplete head, so its result depends on how the bytes were split into reads.
        """
        data = self.parser.trailing_data[0]
        return len(data) > LARGEST_HEAD and not END_OF_HEAD.search(data, 0, LARGEST_HEAD)

    def parsed_event(self) -> h11.Event | None:
        """Return the next event, or None if that needs further bytes."""
        if self.parser.their_state is h11.SEND_RESPONSE and self.is_head_too_large():
            raise AnswerHeadTooLarge(self)
        try:
            event = self.parser.next_event()
        except h11.RemoteProtocolError:
            raise ConnectionFailed(self, is_malformed=not self._has_read_eof) from None
        if isinstance(event, type):
            assert event is h11.NEED_DATA, "nothing is parsed after the end of a message"
            return None
        if type(event) is h11.ConnectionClosed:
            raise ConnectionFailed(self)
        return event

    async def receive(self, *, flushing: HttpConnection) -> h11.Event:
        """Return the next event. Before each wait, flush the connection to which the events are passed on.
        So nothing is delayed, and a slow receiver slows the sender down.
        """
        self._events += 1
        if self._events % _EVENTS_PER_TURN == 0:
            await asyncio.sleep(0)
        while (event := self.parsed_event()) is None:
            await flushing.flush()
            data = await self._read_past_parser()
            if data:
                return h11.Data(data=data)
            await self.fill_parser()
        return event

    async def _read_past_parser(self) -> bytes:
        """Return the next bytes of a body with Content-Length, or b"" if the parser must get what follows.

        h11 would copy these bytes three times, only to count them. It has no interface to skip bytes, so this
        lowers its private counter. h11 still decides where the body ends, and whether it was cut.
        """
        body: Any = getattr(self.parser, "_reader", None)
        missing_bytes = getattr(body, "_remaining", 0)
        if not missing_bytes:
            return b""
        data = await self.read_bytes(min(missing_bytes, self._piece_bytes))
        body._remaining -= len(data)
        return data

    def skip_empty_body(self) -> bool:
        """Return whether the peer's whole message has been read now."""
        if self.parser.their_state is h11.SEND_BODY:
            with suppress(ConnectionFailed):
                self.parsed_event()
        return self.parser.their_state is h11.DONE

    def start_next_call(self) -> bool:
        """Prepare for another call and return True, or return False if the connection cannot carry one."""
        if self.parser.our_state is not h11.DONE or self.parser.their_state is not h11.DONE:
            return False
        self.parser.start_next_cycle()
        self.sent_status = None
        self._events = 0
        return True

    def close(self) -> None:
        self._writer.close()

    def abort(self) -> None:
        self._writer.transport.abort()
