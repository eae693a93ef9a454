"""An HTTP port that Pods reach too. They must not fill the descriptors, memory or log of its process."""

from __future__ import annotations

import asyncio
import logging
from asyncio.sslproto import SSLProtocol
from collections import Counter
from collections.abc import Callable
from ssl import SSLContext
from typing import Any, Final, cast

from aiohttp import web
from aiohttp.http import HttpProcessingError
from aiohttp.typedefs import Handler

log = logging.getLogger(__name__)
log.addFilter(lambda entry: not (entry.exc_info and isinstance(entry.exc_info[1], HttpProcessingError)))

CONNECTIONS: Final = 32
"""Of a node's port. Each can hold an unread answer of several megabytes."""
RUNNER_OPTIONS: Final[dict[str, Any]] = {"logger": log, "auto_decompress": False, "max_headers": 32}
"""By default aiohttp logs a traceback for each invalid request, and unpacks bodies that nobody reads."""
_BACKLOG: Final = 100
"""asyncio's default."""


class Room:
    """Connections with common limits. Above a limit, the address that has the most loses a connection: its
    oldest one, or the one that has sent the most.

    Refusing new ones would let a Pod lock out the kubelet, which then restarts the process.
    """

    def __init__(self, connections: int, max_bytes: int | None = None, *, keep_alive: bool = True) -> None:
        """`max_bytes`: what all connections together have sent since their last answers.

        Without `keep_alive`, a connection ends after its first answer. Only then is the count exact: nobody
        knows which of the bytes before an answer belong to further requests.
        """
        self.connections, self.max_bytes, self.keep_alive = connections, max_bytes, keep_alive
        self.evicted = 0
        self.held = 0
        """Bytes that count for `max_bytes`."""
        self._guests: dict[_Guest, int] = {}
        """With their part of `held`, the oldest first."""

    def __len__(self) -> int:
        return len(self._guests)

    def enter(self, guest: _Guest) -> None:
        self._guests[guest] = 0
        if len(self._guests) > self.connections:
            counts = Counter(each.address for each in self._guests)
            self._evict(max(self._guests, key=lambda each: counts[each.address]))

    def received(self, guest: _Guest, size: int) -> None:
        if self.max_bytes is None or guest not in self._guests:
            return
        self._guests[guest] += size
        self.held += size
        while self.held > self.max_bytes:
            sums = Counter[str]()
            for each, held in self._guests.items():
                sums[each.address] += held
            self._evict(max(self._guests, key=lambda each: (sums[each.address], self._guests[each])))

    def answered(self, guest: _Guest) -> None:
        """The connection is like a new one now."""
        if guest in self._guests:
            self.leave(guest)
            self._guests[guest] = 0

    def leave(self, guest: _Guest) -> None:
        self.held -= self._guests.pop(guest, 0)

    def _evict(self, guest: _Guest) -> None:
        self.leave(guest)
        guest.transport.abort()
        self.evicted += 1


class PublicPort:
    def __init__(self, room_of: Callable[[str], Room] | None = None) -> None:
        """`room_of` returns the room for the address of a client. Default: one with `CONNECTIONS` for all."""
        self._room = Room(CONNECTIONS)
        self._room_of = room_of or (lambda _: self._room)
        self._guests: dict[object, _Guest] = {}
        self._server: asyncio.Server | None = None

    @property
    def evicted(self) -> int:
        """From the default room."""
        return self._room.evicted

    async def listen(
        self,
        factory: Callable[[], asyncio.Protocol],
        host: str | None,
        port: int,
        *,
        tls: SSLContext | None = None,
        backlog: int = _BACKLOG,
        reuse_port: bool = True,
    ) -> None:
        """A connection counts from its beginning, also if it never finishes the handshake of TLS."""
        loop = asyncio.get_running_loop()

        def accept() -> _Guest:
            protocol = factory() if tls is None else _Tls(loop, factory(), tls, None, server_side=True)  # type: ignore[arg-type]  # the waiter may be None
            return _Guest(protocol, self._room_of, self._guests)

        self._server = await loop.create_server(accept, host, port, backlog=backlog, reuse_port=reuse_port)

    def close(self) -> None:
        if self._server is not None:
            self._server.close()

    @web.middleware
    async def middleware(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Tell the rooms of each answer. Those with `max_bytes` need this."""
        guest = self._guests.get(_ends(request))
        try:
            response = await handler(request)
        except web.HTTPException as refusal:
            refusal.force_close()  # its body may be unread
            raise
        if guest is not None and guest.room.keep_alive:
            guest.room.answered(guest)
        else:
            response.force_close()
        return response


class _Tls(SSLProtocol):
    max_size = 32 * 1024
    """Allocated for each connection; asyncio takes 256 KiB."""


class _Guest(asyncio.Protocol):
    """Stands between a socket and its protocol, and counts."""

    transport: asyncio.Transport
    address: str
    room: Room

    def __init__(
        self, protocol: asyncio.Protocol | _Tls, room_of: Callable[[str], Room], guests: dict[object, _Guest]
    ) -> None:
        self._protocol, self._room_of, self._guests = protocol, room_of, guests

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.address = (transport.get_extra_info("peername") or [""])[0]
        self.room, self._ends = self._room_of(self.address), _ends(transport)
        self._guests[self._ends] = self
        self._protocol.connection_made(transport)
        self.room.enter(self)

    def data_received(self, data: bytes) -> None:
        self.room.received(self, len(data))
        if not isinstance(self._protocol, _Tls):
            self._protocol.data_received(data)
            return
        for start in range(0, len(data), _Tls.max_size):
            if self.transport.is_closing():
                return
            piece = data[start : start + _Tls.max_size]
            self._protocol.get_buffer(len(piece))[: len(piece)] = piece
            self._protocol.buffer_updated(len(piece))

    def eof_received(self) -> bool | None:
        return self._protocol.eof_received()

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self.room.leave(self)
        if self._guests.get(self._ends) is self:
            del self._guests[self._ends]
        self._protocol.connection_lost(exc)


def _ends(connection: asyncio.BaseTransport | web.Request) -> object:
    return connection.get_extra_info("peername"), connection.get_extra_info("sockname")
