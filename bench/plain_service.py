"""The server of `bench.plain_handlers`: a service, or as a program, the same handlers on kernel sockets.

The first line of a connection to PORT is a command. As a program, it is also the upstream server of a proxy.

An earlier build runs this module too, so it must import only juneau's public names, and nothing of
`bench.peers`, which imports internal modules.
"""

from __future__ import annotations

import asyncio
from contextlib import closing, suppress
from typing import Any, Final

import uvloop

from bench import handler
from bench.load.plain_clients import MESSAGE_BYTES, PORT
from juneau.services import PacketRequest, Responder, VpcService, relay

_READ_BYTES: Final = 65_536


class Handlers(asyncio.DatagramProtocol):
    def __init__(self) -> None:
        self._subscribers: set[asyncio.StreamWriter] = set()
        self._datagrams = 0

    def datagram_received(self, data: Any, addr: Any) -> None:
        self._datagrams += 1

    async def handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # A client may close its connection at any time.
        with closing(writer), suppress(ConnectionError, asyncio.IncompleteReadError):
            match (await reader.readline()).split():
                case [b"direct"]:
                    await handler.handle(reader, writer)
                case [b"proxy", address]:
                    await _proxy(reader, writer, address.decode())
                case [b"relay", address]:
                    upstream = await asyncio.open_connection(address.decode(), PORT)
                    await relay((reader, writer), upstream)
                case [b"read"]:
                    while await reader.readexactly(MESSAGE_BYTES):
                        writer.write(b"!")
                case [b"write"]:
                    while await reader.readline():
                        writer.write(("x" * MESSAGE_BYTES).encode())  # new buffers, as a serializer makes
                        await writer.drain()
                case [b"subscribe"]:
                    await self._subscribe(reader, writer)
                case [b"count"]:
                    writer.write(b"%d" % self._datagrams)

    async def _subscribe(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Send each line of this subscriber to all of them."""
        self._subscribers.add(writer)
        try:
            writer.write(b"!")
            while line := await reader.readline():
                for subscriber in self._subscribers:
                    subscriber.write(line)
        finally:
            self._subscribers.remove(writer)


async def _proxy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, address: str) -> None:
    upstream_reader, upstream_writer = await asyncio.open_connection(address, PORT)
    await asyncio.gather(_copy(reader, upstream_writer), _copy(upstream_reader, writer))


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer):
        while data := await reader.read(_READ_BYTES):
            writer.write(data)
            await writer.drain()


_HANDLERS: Final = Handlers()


class Plain(VpcService):
    offset = 3
    tcp_ports = udp_ports = (PORT,)

    async def handle_tcp(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await _HANDLERS.handle(reader, writer)

    def handle_udp(self, request: PacketRequest, responder: Responder) -> None:
        _HANDLERS.datagram_received(request.payload, None)


async def _serve_on_kernel_sockets() -> None:
    await asyncio.get_running_loop().create_datagram_endpoint(lambda: _HANDLERS, ("0.0.0.0", PORT))
    server = await asyncio.start_server(_HANDLERS.handle, "0.0.0.0", PORT)
    print("ready", flush=True)
    await server.serve_forever()


if __name__ == "__main__":
    uvloop.run(_serve_on_kernel_sockets())
