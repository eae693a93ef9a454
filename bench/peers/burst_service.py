"""The services of `bench.bursts`. They are in one file, so that they share a worker.

`Bursts` computes for WORK_S on each short message, and sends no reply to it.
"""

from __future__ import annotations

import asyncio
import ssl
import time
from collections.abc import AsyncIterator, Callable
from contextlib import closing, suppress
from typing import Any, Final

import anyio
from anyio.abc import SocketStream
from fastapi import FastAPI, Request
from juneau_credential_proxy.service import CredentialProxy

from bench.load import burst_clients as ports
from juneau.services import Listener, PacketRequest, Protocol, Responder, ServiceSettings, VpcService, shared

WORK_S: Final = 0.00005
"""About what a broker needs to parse a message and to pass it to a subscriber."""
_REQUEST_S: Final = 0.002
_ENDPOINT_S: Final = 0.005
_BLOCK: Final = 65_536


class Lines(asyncio.Protocol):
    """Splits what it gets into lines, and processes the short ones. A long line stands for bulk data."""

    def __init__(self, process: Callable[[], None]) -> None:
        self._process = process
        self._incomplete = b""

    def data_received(self, data: bytes) -> None:
        *lines, self._incomplete = (self._incomplete + data).split(b"\n")
        for line in lines:
            if len(line) < len(ports.MESSAGE):
                self._process()


class Pool:
    """One connection to an upstream server, which the first query opens, as the pools of most clients do."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def query(self, address: Callable[[], str]) -> bytes:
        async with self._lock:
            if self._streams is None:
                self._streams = await asyncio.open_connection(address(), ports.UPSTREAM_ECHO)
            reader, writer = self._streams
            writer.write(b"%15d\n" % 0)
            return await reader.readline()


api = FastAPI()


@api.get("/endpoint")
async def endpoint(request: Request) -> None:
    request.state.service.process(_ENDPOINT_S)


async def app(scope: dict[str, Any], receive: Any, send: Any) -> None:
    if scope["type"] == "websocket":
        await receive()
        await send({"type": "websocket.accept"})
        while (await receive())["type"] == "websocket.receive":
            scope["state"]["service"].process()
    elif scope.get("path") == "/rows":
        await send({"type": "http.response.start", "status": 200})
        for _ in range(int(scope["query_string"])):
            scope["state"]["service"].process()
            await send({"type": "http.response.body", "body": ports.MESSAGE, "more_body": True})
        await send({"type": "http.response.body"})
    else:
        await api(scope, receive, send)


class Bursts(VpcService, app=app):
    offset = 3

    def __init__(self) -> None:
        self._processed = 0

    @shared
    async def pool(self) -> AsyncIterator[Pool]:
        yield Pool()

    def upstream_address(self) -> str:
        return self.read_secret("upstream").decode()

    def listeners(self) -> tuple[Listener, ...]:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.secret_path("tls.pem"))
        return (
            Listener(Protocol.TCP, ports.TCP, self.handle_tcp),
            Listener(Protocol.TCP, ports.TLS, self.handle_tcp, ssl=context),
            Listener(Protocol.TCP, ports.BLOCKS, self.read_blocks),
            Listener(Protocol.TCP, ports.BLOCKS_WITH_TIMEOUT, self.read_blocks_with_timeout),
            Listener(Protocol.TCP, ports.PROTOCOL, protocol_factory=self.new_lines),
            Listener(Protocol.TCP, ports.PROTOCOL_TLS, protocol_factory=self.new_lines, ssl=context),
            Listener(Protocol.TCP, ports.FROM_UPSTREAM, self.read_upstream),
            Listener(Protocol.TCP, ports.POOL, self.answer_from_pool),
            Listener(Protocol.TCP, ports.SLOW_REQUESTS, self.answer_slowly),
            Listener(Protocol.TCP, ports.QUERIES, self.answer_from_database),
            Listener(Protocol.TCP, ports.WEB),
            Listener(Protocol.UDP, ports.UDP, self.handle_udp),
            Listener(Protocol.UDP, ports.ASYNC_UDP, self.handle_udp_in_task),
        )

    async def serve(self, vpc: object) -> None:
        listener = await anyio.create_tcp_listener(local_host="0.0.0.0", local_port=ports.ANYIO)
        await listener.serve(self.read_with_anyio)

    def new_lines(self) -> Lines:
        return Lines(self.process)

    def process(self, seconds: float = WORK_S) -> None:
        self._processed += 1
        end = time.perf_counter() + seconds
        while time.perf_counter() < end:
            pass

    async def handle_tcp(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        async for line in reader:
            if line == ports.ASK:
                writer.write(b"%15d\n" % self._processed)
            else:
                self.process()
            await writer.drain()

    async def answer_slowly(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        async for _ in reader:
            self.process(_REQUEST_S)
            writer.write(b"%15d\n" % self._processed)

    async def answer_from_pool(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """One query answers all requests that wait. Beside a busy VPC, it takes longer than their gap."""
        while requests := await reader.read(_BLOCK):
            writer.write(await self.pool.query(self.upstream_address) * requests.count(b"\n"))

    async def answer_from_database(self, _: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        rows, upstream = await asyncio.open_connection(self.upstream_address(), ports.UPSTREAM_DATABASE)
        with closing(upstream):
            await rows.readline()
            self.process(_REQUEST_S)
            writer.write(b"%15d\n" % self._processed)

    async def read_blocks(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        lines = self.new_lines()
        while data := await reader.read(_BLOCK):
            lines.data_received(data)

    async def read_blocks_with_timeout(self, reader: asyncio.StreamReader, _: asyncio.StreamWriter) -> None:
        lines = self.new_lines()
        while data := await asyncio.wait_for(reader.read(_BLOCK), 60):
            lines.data_received(data)

    async def read_with_anyio(self, stream: SocketStream) -> None:
        lines = self.new_lines()
        with suppress(anyio.BrokenResourceError):
            async with stream:
                async for data in stream:
                    lines.data_received(data)

    async def read_upstream(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        rows, upstream = await asyncio.open_connection(self.upstream_address(), ports.UPSTREAM_LINES)
        with closing(upstream):
            async for _ in rows:
                self.process()

    def handle_udp(self, request: PacketRequest, responder: Responder) -> None:
        self.process()

    async def handle_udp_in_task(self, request: PacketRequest, responder: Responder) -> None:
        self.process()


class Proxy(CredentialProxy):
    name = "credential-proxy"
    offset = 4
    settings_class = ServiceSettings  # type: ignore[assignment]  # enabled in every VPC
    pod_file = None
    pod_env = {}  # noqa: RUF012
