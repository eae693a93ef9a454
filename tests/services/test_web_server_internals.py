"""The installed uvicorn and aiohttp have the private parts that `juneau.worker.servers` uses."""

import asyncio
from contextlib import asynccontextmanager

import pytest
import uvicorn
from aiohttp import web

from juneau.worker.servers import web_servers
from juneau.worker.servers.uvicorn_internals import connections
from juneau.worker.servers.uvicorn_internals.server import ignore_signals
from tests.timing.waiting import until

ADAPT = f"adapt juneau/worker/servers/uvicorn_internals to uvicorn {uvicorn.__version__}"


class App:
    def __init__(self):
        self.calls = asyncio.Queue()

    async def __call__(self, scope, receive, send):
        await self.calls.put((scope, receive))
        while (await receive())["type"] != "http.disconnect":
            pass


@asynccontextmanager
async def served(app, http):
    """Yield uvicorn's protocol factory, and a client that has sent a request."""
    loop, factories = asyncio.get_running_loop(), []
    create_server = loop.create_server

    def record(factory, **options):
        factories.append(factory)
        return create_server(connections.with_pod_state(factory), **options)

    server = uvicorn.Server(
        uvicorn.Config(app, port=0, http=http, ws="none", lifespan="off", log_config=None)
    )
    assert hasattr(server, "capture_signals"), ADAPT
    ignore_signals(server)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(loop, "create_server", record)
        serving = asyncio.create_task(server.serve())
        await until(lambda: server.started)
    _, writer = await asyncio.open_connection(*server.servers[0].sockets[0].getsockname())
    writer.write(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
    try:
        yield factories[0], writer
    finally:
        writer.close()
        server.should_exit = True
        await serving


@pytest.mark.parametrize("http", ["h11", "httptools"])
async def test_uvicorn_shows_its_application_its_state_and_a_client_that_has_left(http):
    async with served(app := App(), http) as (factory, client):
        assert connections.app_of(factory) is app, ADAPT
        scope, receive = await app.calls.get()
        assert "pod" in scope["state"], ADAPT
        assert not connections.has_client_left(receive)
        assert hasattr(receive.__self__, "disconnected"), ADAPT
        client.close()
        await until(lambda: connections.has_client_left(receive))


async def test_aiohttp_shows_its_application():
    runner = web.AppRunner(app := web.Application())
    await runner.setup()
    assert web_servers.aiohttp_app_of(runner.server) is app, (
        "adapt juneau/worker/servers/web_servers.py to aiohttp"
    )
    await runner.cleanup()
