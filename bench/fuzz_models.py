"""The models with which `bench.fuzz` finds public bugs of aiohttp. They were written with knowledge of the
bugs.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import ClassVar

import aiohttp
from aiohttp import web
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, consumes
from websockets.asyncio.client import connect

from juneau.testing.fuzz import NetworkMachine, initialize, rule

_FRAGMENTS = st.lists(st.text(), min_size=1, max_size=3)


async def _echo(request: web.Request) -> web.WebSocketResponse:
    socket = web.WebSocketResponse()
    await socket.prepare(request)
    async for message in socket:
        if message.type is web.WSMsgType.TEXT:
            await socket.send_str(message.data)
    return socket


async def _download(request: web.Request) -> web.StreamResponse:
    response = web.StreamResponse()
    await response.prepare(request)
    await response.write(b"x" * int(request.match_info["size"]))
    return response


async def serve() -> None:
    app = web.Application()
    app.add_routes([web.get("/", _echo), web.get("/{size}", _download)])
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "0.0.0.0", 80).start()


class _WebSocketClient(NetworkMachine):
    server = serve
    ping_interval_s: ClassVar[float | None] = 20

    @initialize()
    async def connect(self) -> None:
        self.socket = await connect(f"ws://{self.address}/", proxy=None, ping_interval=self.ping_interval_s)

    async def teardown(self) -> None:  # type: ignore[override]
        await self.socket.close()


class PingsBetweenMessages(_WebSocketClient):
    @rule(fragments=_FRAGMENTS)
    async def echo(self, fragments: list[str]) -> None:
        await self.socket.send(fragments)
        assert await self.socket.recv() == "".join(fragments)

    @rule()
    async def ping(self) -> None:
        pong = await self.socket.ping()
        await pong


class PingsBetweenFragments(_WebSocketClient):
    # The release that fixes this bug has that of `PingsBetweenMessages`, which a keepalive ping finds.
    ping_interval_s = None

    @rule(fragments=_FRAGMENTS, pings=st.booleans())
    async def echo(self, fragments: list[str], pings: bool) -> None:
        async def parts() -> AsyncIterator[str]:
            for fragment in fragments:
                yield fragment
                if pings:
                    await self.socket.ping()

        await self.socket.send(parts())
        assert await self.socket.recv() == "".join(fragments)


class Downloads(NetworkMachine):
    """A model of aiohttp's client, which may read a reply's body some time after its header."""

    server = serve
    unread: Bundle[tuple[aiohttp.ClientResponse, int]] = Bundle("unread")

    @initialize()
    async def open_session(self) -> None:
        timeout = aiohttp.ClientTimeout(total=None, sock_read=300)
        self.session = aiohttp.ClientSession(f"http://{self.address}", timeout=timeout)

    @rule(target=unread, size=st.sampled_from([1, 20_000, 200_000]))
    async def request(self, size: int) -> tuple[aiohttp.ClientResponse, int]:
        return await self.session.get(f"/{size}"), size

    @rule(download=consumes(unread))
    async def read(self, download: tuple[aiohttp.ClientResponse, int]) -> None:
        response, size = download
        assert await response.read() == b"x" * size

    async def teardown(self) -> None:  # type: ignore[override]
        await self.session.close()
