"""A model of the websockets library, as the client and as the server."""

import contextlib
from typing import Any

import websockets
from hypothesis import strategies as st

from juneau.testing.fuzz import NetworkMachine, rule


async def echo(socket: Any) -> None:
    with contextlib.suppress(websockets.ConnectionClosed):
        async for message in socket:
            await socket.send(message)


async def serve() -> None:
    await websockets.serve(echo, "0.0.0.0", 8765)


class Machine(NetworkMachine):
    server = serve
    finds_races = True
    socket: Any = None

    async def connected(self) -> Any:
        if self.socket is None:
            self.socket = await websockets.connect(f"ws://{self.address}:{self.port}/")
        return self.socket

    @rule(message=st.text(max_size=5) | st.binary(max_size=200))
    async def echo(self, message: str | bytes) -> None:
        socket = await self.connected()
        await socket.send(message)
        assert await socket.recv() == message

    @rule()
    async def ping(self) -> None:
        socket = await self.connected()
        pong = await socket.ping()
        await pong

    @rule()
    async def close(self) -> None:
        await self.teardown()

    async def on_cancel(self) -> None:
        await self.teardown()  # an echo may still be on its way

    async def teardown(self) -> None:  # type: ignore[override]
        if self.socket is not None:
            await self.socket.close()
            self.socket = None
