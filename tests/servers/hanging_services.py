"""A service of each kind whose requests hang for ever. A comment marks the line at which each waits."""

import asyncio
import threading
from contextlib import asynccontextmanager
from pathlib import Path

import hypercorn.asyncio
import uvicorn
from aiohttp import web
from fastapi import FastAPI
from flask import Flask
from quart import Quart

from juneau.services import VpcService

PAYLOAD = "a-secret-of-the-client"
REQUEST = f"GET /?{PAYLOAD} HTTP/1.1\r\nHost: {PAYLOAD}\r\n\r\n".encode()
PORT = 7000
released = threading.Event()
"""Threads cannot be cancelled, so a test that shares their process sets this at its end."""


def line_of(service_name):
    lines = Path(__file__).read_text().splitlines()
    [number] = [number for number, line in enumerate(lines, 1) if line.endswith(f"  # {service_name}")]
    return number


async def for_ever():
    await asyncio.Event().wait()


class Hanging(VpcService):
    tcp_ports = (PORT,)


class Lock(Hanging):
    async def start(self):
        self.lock = asyncio.Lock()
        await self.lock.acquire()

    async def handle_tcp(self, reader, writer):
        request = await reader.readline()
        async with self.lock:  # lock
            writer.write(request)


@asynccontextmanager
async def connection_of_empty_pool():
    yield await asyncio.Queue().get()  # pool


class Pool(Hanging):
    async def handle_tcp(self, reader, writer):
        async with connection_of_empty_pool():
            pass


class Datagrams(VpcService):
    udp_ports = (PORT,)

    async def handle_udp(self, request, responder):
        await for_ever()  # datagrams


class ToThread(Hanging):
    name = "to-thread"

    async def handle_tcp(self, reader, writer):
        await asyncio.to_thread(self.block)

    def block(self):
        released.wait()  # to-thread


class Executor(Hanging):
    async def handle_tcp(self, reader, writer):
        await asyncio.get_running_loop().run_in_executor(None, self.block)

    def block(self):
        released.wait()  # executor


class Streams(VpcService):
    async def serve(self, vpc):
        await asyncio.start_server(self.session, port=PORT)

    async def session(self, reader, writer):
        await for_ever()  # streams


asgi_app, threaded_app = FastAPI(), FastAPI()
wsgi_app = Flask(__name__)


@asgi_app.get("/")
async def asgi_view():
    await for_ever()  # asgi


@threaded_app.get("/")
def threaded_view():
    released.wait()  # threaded


async def own_view():
    await for_ever()  # own-uvicorn


@wsgi_app.get("/")
def wsgi_view():
    released.wait()  # wsgi


async def quart_view():
    await for_ever()  # own-hypercorn


async def aiohttp_view(request):
    await for_ever()  # aio


async def own_aiohttp_view(request):
    await for_ever()  # own-aiohttp


def aiohttp_app(view=aiohttp_view):
    app = web.Application()
    app.router.add_get("/", view)
    return app


class Asgi(Hanging, app=asgi_app): ...


class Threaded(Hanging, app=threaded_app): ...


class Wsgi(Hanging, app=wsgi_app): ...


class Aio(Hanging, app=lambda: aiohttp_app()): ...


class OwnUvicorn(VpcService):
    name = "own-uvicorn"

    async def serve(self, vpc):
        app = FastAPI()
        app.get("/")(own_view)
        await uvicorn.Server(uvicorn.Config(app, host="0.0.0.0", port=PORT, log_config=None)).serve()


class OwnHypercorn(VpcService):
    name = "own-hypercorn"

    async def serve(self, vpc):
        app = Quart(__name__)
        app.get("/")(quart_view)
        config = hypercorn.Config()
        config.bind = [f"0.0.0.0:{PORT}"]
        await hypercorn.asyncio.serve(app, config, shutdown_trigger=for_ever)


class OwnAiohttp(VpcService):
    name = "own-aiohttp"

    async def serve(self, vpc):
        runner = web.AppRunner(aiohttp_app(own_aiohttp_view))
        await runner.setup()
        await web.TCPSite(runner, "0.0.0.0", PORT).start()


KINDS = {
    Lock: "handler",
    Pool: "handler",
    Datagrams: "handler",
    ToThread: "handler",
    Streams: "handler",
    Asgi: "request",
    Threaded: "request",
    Wsgi: "request",
    Aio: "request",
    OwnUvicorn: "request",
    OwnAiohttp: "request",
    OwnHypercorn: "task",  # Quart runs a view in a task that the request has started
}
"""The kind of the row that has the marked line."""


def rows_at_marked_line(rows, service_name):
    place = (Path(__file__).name, line_of(service_name))
    return [
        row for row in rows if place in [(Path(each["file"]).name, each["line"]) for each in row["stack"]]
    ]
