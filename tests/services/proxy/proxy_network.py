"""The proxy in a simulated network, with a name server and a web server outside the cluster."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from ipaddress import IPv4Address
from typing import Any, NamedTuple

import dns.message
import dns.rrset
import h11

from juneau.model.cluster import Service
from juneau.services.built_in.dns.service import DnsService
from juneau.services.built_in.proxy.service import PORT, ProxyService
from juneau.testing.services import ServiceNetwork

WEB = "93.184.216.34"
"""A public address. No packet leaves the simulated network."""
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"


def get(target: str = "web.example", more: str = "", method: str = "GET") -> bytes:
    return f"{method} http://{target}/ HTTP/1.1\r\nHost: x\r\n{more}\r\n".encode()


def connect(target: str = "web.example:443") -> bytes:
    return f"CONNECT {target} HTTP/1.1\r\nHost: x\r\n\r\n".encode()


class Seen(NamedTuple):
    """A message as h11 reads it."""

    head: Any
    body: bytes
    trailers: list[tuple[bytes, bytes]]


async def receive(http: h11.Connection, reader: asyncio.StreamReader) -> Seen | None:
    head, body = None, b""
    while True:
        match event := http.next_event():
            case h11.NEED_DATA:
                http.receive_data(await reader.read(2**16))
            case h11.Data():
                body += event.data
            case h11.EndOfMessage():
                return Seen(head, body, list(event.headers))
            case h11.ConnectionClosed():
                return None
            case _:
                head = event


@asynccontextmanager
async def opened(data: bytes = b"") -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    reader, writer = await asyncio.open_connection("proxy", PORT)
    try:
        writer.write(data)
        yield reader, writer
    finally:
        writer.close()


async def talk(data: bytes) -> bytes:
    """Send this and nothing more. Return all that the proxy answers."""
    async with opened(data) as (reader, writer):
        writer.write_eof()
        return await reader.read()


class NameServer(asyncio.DatagramProtocol):
    def __init__(self) -> None:
        self.addresses = {"web.example": [WEB], "a.web.example": [WEB]}
        self.asked: list[str] = []

    async def boot(self) -> None:
        await asyncio.get_running_loop().create_datagram_endpoint(lambda: self, ("0.0.0.0", 53))

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def datagram_received(self, data: bytes, addr: Any) -> None:
        reply = dns.message.make_response(dns.message.from_wire(data))
        name = reply.question[0].name
        self.asked.append(str(name)[:-1])
        if found := self.addresses.get(self.asked[-1]):
            reply.answer.append(dns.rrset.from_text(name, 0, "IN", "A", *found))
        if not self.asked[-1].endswith(".slow"):
            self._transport.sendto(reply.to_wire(want_shuffle=False), addr)


def add_cluster_addresses(net: ServiceNetwork) -> None:
    """The proxy refuses all requests until it knows the addresses of the cluster's Pods and Services."""
    net.vpc("default", "10.244.0.0/16")
    net.remove(own := net.view.subnets["default-subnet-1"])
    api = Service("default", "kubernetes", cluster_ip=IPv4Address("10.96.0.1"))
    net.put(replace(own, name="default"), api)


class ProxyNetwork(ServiceNetwork):
    """Pods `blue` and `green` have the same address. `handle` serves the web server's connections."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(ProxyService(), DnsService(upstreams=["192.0.2.53"], finds_loops=False), seed=1)
        self.name_server, self.handle = NameServer(), self._answer
        self.response, self.connections = OK, 0
        self.requests: list[Seen] = []
        self.host("names", "192.0.2.53", boot=self.name_server.boot)
        self.host("web", WEB, "172.20.0.1", boot=self._listen)
        add_cluster_addresses(self)
        self.blue, self.green = self.pod("blue"), self.pod("green")
        for vpc in ("blue", "green"):
            self.configure(vpc, **settings)

    def configure(self, vpc: str = "blue", **settings: Any) -> None:
        settings = {"enabled": True, "allow": ["*"]} | settings
        self.put(replace(self.view.vpcs[vpc], settings={"proxy": settings}))

    def talk(self, data: bytes) -> bytes:
        return self.run(talk(data), on=self.blue, timeout=1000)

    def status(self, data: bytes) -> int:
        return int(self.talk(data)[9:12])

    def count(self, event: str) -> int:
        return self.metrics.total(f"proxy.{event}")

    async def _listen(self) -> None:
        for port in (80, 443, 8080):
            await asyncio.start_server(self._serve, "0.0.0.0", port)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        try:
            with suppress(ConnectionError, asyncio.CancelledError):
                await self.handle(reader, writer)
        except Exception as error:  # noqa: BLE001 - the run raises it
            self.fail(error)
        writer.close()

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while seen := await receive(http := h11.Connection(h11.SERVER), reader):
            assert not http.trailing_data[0], "the proxy sends one request at a time"
            self.requests.append(seen)
            writer.write(self.response)
            if b"Connection: close" in self.response:
                return
