"""A client that leaves an endless stream does not block the event loop, although the stream never awaits
anything but its own sends.
"""

import asyncio
import ssl
from contextlib import suppress
from datetime import UTC, datetime

import pytest
from starlette.applications import Starlette
from starlette.responses import StreamingResponse
from starlette.routing import Route, WebSocketRoute

from juneau.netstack.tcp import transitions
from juneau.netstack.types import CloseReason
from juneau.services import Listener, Protocol, VpcService
from juneau.testing.services import ServiceNetwork
from tests.stand_ins.self_signed import certificate

MOST_PIECES = 20_000
"""The stream ends here, so that a fault does not block the test. Its client leaves after about 100."""
UPGRADE = (
    b"Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: %s==\r\n"
)


@pytest.mark.parametrize("has_tls", [False, True])
@pytest.mark.parametrize("kind", ["handler", "response", "websocket"])
@pytest.mark.parametrize("is_found_by_write", [False, True])
def test_the_stream_ends_with_its_client(tmp_path, kind, has_tls, is_found_by_write):
    count = 0

    async def pieces():
        nonlocal count
        while count < MOST_PIECES:
            count += 1
            if count == 110 and is_found_by_write:  # the report of a reset can wait for the VPC's next turn
                for conn in net.node._stacks["blue"].stack.tcp.connections():
                    transitions.finish(conn, CloseReason.RESET)
            yield bytes(1000)

    async def handle(reader, writer):
        with suppress(ConnectionError):
            async for piece in pieces():
                writer.write(piece)
                await writer.drain()

    async def respond(request):
        return StreamingResponse(pieces())

    async def send_messages(websocket):
        await websocket.accept()
        async for piece in pieces():
            await websocket.send_bytes(piece)

    public, private = certificate(tmp_path, "shop")
    of_server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    of_server.load_cert_chain(public, private)
    app = Starlette(routes=[Route("/response", respond), WebSocketRoute("/websocket", send_messages)])

    class Shop(VpcService, app=app):
        def listeners(self):
            tls = of_server if has_tls else None
            return Listener(Protocol.TCP, 80, ssl=tls), Listener(Protocol.TCP, 7000, handle, ssl=tls)

    async def client():
        tls = ssl.create_default_context(cafile=public) if has_tls else None
        reader, writer = await asyncio.open_connection("shop", 7000 if kind == "handler" else 80, ssl=tls)
        fields = UPGRADE % (b"A" * 22) if kind == "websocket" else b""
        writer.write(b"GET /%s HTTP/1.1\r\nHost: shop\r\n%s\r\n" % (kind.encode(), fields))
        with suppress(ConnectionError, TimeoutError):
            await asyncio.wait_for(reader.readexactly(100_000), 10)
        writer.transport.abort()
        await asyncio.sleep(10)

    with ServiceNetwork(Shop, date=datetime.now(UTC), uncaught="ignore") as net:
        net.run(client(), on=net.pod("blue"))
    assert 100 <= count < MOST_PIECES
