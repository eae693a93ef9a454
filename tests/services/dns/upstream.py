"""A DNS server on the loopback interface whose replies are defined by a test, over UDP and TCP."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import asynccontextmanager, closing, suppress
from typing import Any

import dns.flags
import dns.message
import dns.rcode
import dns.rrset

from tests.stand_ins.ports import same_port


class Upstream(asyncio.DatagramProtocol):
    """`answer(query, tcp)` returns the reply as a message or bytes, a list of replies, or None."""

    def __init__(self, answer: Callable[[Any, bool], Any], delay_s: float = 0) -> None:
        self.answer, self.delay_s = answer, delay_s
        self.asked: list[tuple[Any, bool]] = []
        """The received queries, each with True if it came over TCP."""
        self.clients: list[Any] = []
        self.port = 0
        self.connections: dict[Any, Any] = {}

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    def replies(self, wire: bytes, tcp: bool) -> list[bytes]:
        query = dns.message.from_wire(wire)
        self.asked.append((query, tcp))
        found = self.answer(query, tcp)
        found = found if isinstance(found, list) else [found]
        return [m if isinstance(m, bytes) else m.to_wire(max_size=65535) for m in found if m is not None]

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def datagram_received(self, data: bytes, addr: Any) -> None:
        self.clients.append(addr)
        for reply in self.replies(data, False):
            if self.delay_s:
                asyncio.get_running_loop().call_later(self.delay_s, self._send, reply, addr)
            else:
                self._send(reply, addr)

    def _send(self, reply: bytes, addr: Any) -> None:
        if not self.transport.is_closing():
            self.transport.sendto(reply, addr)

    async def serve_tcp(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """A client may close before its query, if another server has answered meanwhile."""
        self.connections[asyncio.current_task()] = writer.transport
        with closing(writer), suppress(EOFError, ConnectionError):
            size = int.from_bytes(await reader.readexactly(2), "big")
            for reply in self.replies(await reader.readexactly(size), True):
                writer.write(len(reply).to_bytes(2, "big") + reply)
            await reader.read()


@asynccontextmanager
async def upstream(answer: Callable[[Any, bool], Any], delay_s: float = 0):
    """`delay_s`: before each reply over UDP."""
    server = Upstream(answer, delay_s)
    loop = asyncio.get_running_loop()
    stream, datagrams = same_port()
    server.port = stream.getsockname()[1]
    tcp = await asyncio.start_server(server.serve_tcp, sock=stream)
    udp, _ = await loop.create_datagram_endpoint(lambda: server, sock=datagrams)
    try:
        yield server
    finally:
        udp.close()
        loop.remove_reader(stream)
        for _ in range(4):  # from `accept` to the handler; a closed server would leak the socket between them
            await asyncio.sleep(0)
        tcp.close()
        for transport in server.connections.values():
            transport.abort()
        await asyncio.gather(*server.connections)
        await asyncio.sleep(0)


def reply_to(
    query: Any, *records: str, rcode: str = "NOERROR", authority: tuple[str, ...] = (), tc: bool = False
) -> Any:
    """Build a reply. Each record is given as "name ttl type data"."""
    response = dns.message.make_response(query, recursion_available=True, our_payload=1232)
    response.set_rcode(dns.rcode.from_text(rcode))
    response.answer = [_rrset(text) for text in records]
    response.authority = [_rrset(text) for text in authority]
    if tc:
        response.flags |= dns.flags.TC
    return response


def _rrset(text: str) -> Any:
    name, ttl, rtype, data = text.split(" ", 3)
    return dns.rrset.from_text(name, int(ttl), "IN", rtype, data)
