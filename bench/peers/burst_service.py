"""The service of `bench.bursts`. It computes for WORK_S on each short message, and sends no reply to it."""

from __future__ import annotations

import asyncio
import ssl
import time
from typing import Any, Final

from bench.load import burst_clients as ports
from juneau.services import Listener, PacketRequest, Protocol, Responder, VpcService

WORK_S: Final = 0.00015
"""About what a broker needs to parse a message and to pass it to three subscribers."""


async def app(scope: dict[str, Any], receive: Any, send: Any) -> None:
    if scope["type"] == "websocket":
        await receive()
        await send({"type": "websocket.accept"})
        while (await receive())["type"] == "websocket.receive":
            scope["state"]["service"].process()


class Bursts(VpcService, app=app):
    offset = 3

    def __init__(self) -> None:
        self._processed = 0

    def listeners(self) -> tuple[Listener, ...]:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain("/run/secrets/juneau/tls.pem")  # a build before 0.11.0 lacks `secret_path`
        return (
            Listener(Protocol.TCP, ports.TCP, self.handle_tcp),
            Listener(Protocol.TCP, ports.TLS, self.handle_tcp, ssl=context),
            Listener(Protocol.TCP, ports.WEBSOCKET),
            Listener(Protocol.UDP, ports.UDP, self.handle_udp),
            Listener(Protocol.UDP, ports.ASYNC_UDP, self.handle_udp_in_task),
        )

    def process(self) -> None:
        self._processed += 1
        end = time.perf_counter() + WORK_S
        while time.perf_counter() < end:
            pass

    async def handle_tcp(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        async for line in reader:
            if line == ports.ASK:
                writer.write(b"%15d\n" % self._processed)
            else:
                self.process()
            await writer.drain()

    def handle_udp(self, request: PacketRequest, responder: Responder) -> None:
        self.process()

    async def handle_udp_in_task(self, request: PacketRequest, responder: Responder) -> None:
        self.process()
