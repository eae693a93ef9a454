"""A package with an ASGI, a WSGI and an aiohttp application, and a handler.

`/STATUS/SECONDS` answers after that time with the key that the application has read at its start. The status
0 raises an error. Workers run copies of this file, so it imports nothing from `tests`.
"""

import asyncio
import time
from pathlib import Path

from aiohttp import web

from juneau.services import VpcService, get_draining


def read_key():
    path = Path("/run/secrets/juneau/key")
    key = path.read_bytes() if path.exists() else b"none"
    if key == b"bad":
        raise ValueError("the key is invalid")
    return key


def parse(path):
    status, seconds = map(int, path[1:].split("/"))
    if not status:
        raise KeyError("a bug")
    return status, seconds


def create_asgi():
    key = read_key()

    async def app(scope, receive, send):
        assert scope["type"] == "http"
        status, seconds = parse(scope["path"])
        await asyncio.sleep(seconds)
        await send({"type": "http.response.start", "status": status})
        await send({"type": "http.response.body", "body": key})

    return app


def create_wsgi():
    key = read_key()

    def app(environ, start_response):
        status, seconds = parse(environ["PATH_INFO"])
        time.sleep(seconds)
        start_response(f"{status} Status", [])
        return [key]

    return app


def create_aiohttp():
    key = read_key()

    async def handle(request):
        status, seconds = parse(request.path)
        await asyncio.sleep(seconds)
        return web.Response(status=status, body=key)

    app = web.Application()
    app.router.add_route("*", "/{path:.*}", handle)
    return app


class Asgi(VpcService, app=create_asgi, server_options={"access_log": False, "timeout_keep_alive": 600}):
    tcp_ports = (80,)


class Wsgi(Asgi, app=create_wsgi):
    pass


class Aiohttp(VpcService, app=create_aiohttp, server_options={"access_log": False}):
    tcp_ports = (80,)


class Handler(VpcService):
    """Answers each line after that many seconds. In a drain, its answer says that it is the last."""

    tcp_ports = (7000,)

    async def start(self):
        self.key = read_key()

    async def handle_tcp(self, reader, writer):
        while line := await reader.readline():
            await asyncio.sleep(int(line))
            if get_draining().is_set():
                writer.write(self.key + b" bye\n")
                return
            writer.write(self.key + b"\n")
