"""Each protection of a web server holds in each form in which a service can run that server.

Responses that are cut have their own table, in test_cut_streams.py.
"""

import asyncio
import re
import subprocess
import sys
import time
from contextlib import suppress
from functools import partial

import hypercorn.asyncio
import pytest
import uvicorn
from aiohttp import web
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from juneau.services import VpcService, load_service
from juneau.testing.services import ServiceNetwork

PORT = 8000


async def asgi(scope, receive, send):
    """It answers with the size of the body. `/early` answers without reading it, and `/slow` takes long."""
    assert scope["type"] == "http"
    size = 0
    has_more = scope["path"] != "/early"
    while has_more:
        message = await receive()
        size += len(message.get("body", b""))
        has_more = message.get("more_body")
    await asyncio.sleep(1 if scope["path"] == "/slow" else 0)
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": b"<%d>" % size})


def wsgi(environ, start_response):
    size = 0 if environ["PATH_INFO"] == "/early" else len(environ["wsgi.input"].read())
    time.sleep(1 if environ["PATH_INFO"] == "/slow" else 0)
    start_response("200 OK", [])
    return [b"<%d>" % size]


def create_aiohttp():
    async def handle(request):
        size = 0 if request.path == "/early" else len(await request.read())
        await asyncio.sleep(1 if request.path == "/slow" else 0)
        return web.Response(body=b"<%d>" % size)

    app = web.Application()
    app.router.add_route("*", "/{path:.*}", handle)
    return app


def with_app(app, **options):
    return type("Shop", (VpcService,), {"tcp_ports": (PORT,)}, app=app, server_options=options)


def with_own(serve):
    async def method(self, vpc):
        await serve()

    return type("Shop", (VpcService,), {"serve": method})


async def own_uvicorn(http):
    await uvicorn.Server(uvicorn.Config(asgi, "0.0.0.0", PORT, http=http, log_config=None)).serve()


async def own_aiohttp():
    runner = web.AppRunner(create_aiohttp())
    await runner.setup()
    await web.TCPSite(runner, "0.0.0.0", PORT).start()


async def own_hypercorn():
    config = hypercorn.Config.from_mapping(bind=[f"0.0.0.0:{PORT}"])
    await hypercorn.asyncio.serve(asgi, config, shutdown_trigger=asyncio.Event().wait)


FORMS = {
    "app, ASGI with httptools": lambda: with_app(asgi, http="httptools"),
    "app, ASGI with h11": lambda: with_app(asgi, http="h11"),
    "app, WSGI": lambda: with_app(wsgi),
    "app, aiohttp": lambda: with_app(create_aiohttp),
    "factory, ASGI": lambda: load_service(lambda: asgi, name="shop"),
    "factory, WSGI": lambda: load_service(lambda: wsgi, name="shop"),
    "own uvicorn with httptools": lambda: with_own(partial(own_uvicorn, "httptools")),
    "own uvicorn with h11": lambda: with_own(partial(own_uvicorn, "h11")),
    "own uvicorn with a protocol factory": lambda: with_own(partial(own_uvicorn, partial(HttpToolsProtocol))),
    "own aiohttp": lambda: with_own(own_aiohttp),
    "own hypercorn": lambda: with_own(own_hypercorn),
}


def request(path=b"/", fields=b"", body=b""):
    return b"POST %s HTTP/1.1\r\nHost: shop\r\n%sContent-Length: %d\r\n\r\n%s" % (
        path,
        fields,
        len(body),
        body,
    )


async def is_refused(reader, writer, data):
    writer.write(data)
    with suppress(ConnectionError):
        return not re.match(rb"HTTP/1.. 200", await reader.readline())
    return True


async def a_long_header_is_refused(reader, writer):
    assert await is_refused(reader, writer, request(fields=b"Cookie: %s\r\n" % (b"a" * 1_000_000)))


async def very_many_fields_are_refused(reader, writer):
    assert await is_refused(reader, writer, request(fields=b"a: b\r\n" * 170_000))


async def pipelined_requests_wait_in_the_client(reader, writer):
    writer.write(request(b"/slow", body=bytes(1000)) * 8000)
    for _ in range(10):
        await reader.readuntil(b">")
    assert writer.transport.get_write_buffer_size() > 4_000_000  # of 8 MB; each side's TCP holds 1 MiB


async def an_offer_of_http_2_keeps_its_body(reader, writer):
    writer.write(request(fields=b"Connection: Upgrade\r\nUpgrade: h2c\r\n", body=b"hello"))
    assert (await reader.readuntil(b">")).endswith(b"<5>")


async def an_early_response_reaches_a_client_that_uploads(reader, writer):
    writer.write(request(b"/early", b"Connection: close\r\n", bytes(4_000_000)))
    await writer.drain()  # as most clients, it reads only after it has sent all
    assert (await reader.readuntil(b">")).endswith(b"<0>")


PROTECTIONS = [
    a_long_header_is_refused,
    very_many_fields_are_refused,
    pipelined_requests_wait_in_the_client,
    an_offer_of_http_2_keeps_its_body,
    an_early_response_reaches_a_client_that_uploads,
]
WITHOUT_PROTECTION = [(an_early_response_reaches_a_client_that_uploads, "own hypercorn")]
"""hypercorn resets such a client, also without juneau. That concerns no other client."""


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("protection", PROTECTIONS)
def test_cell(protection, form):
    async def client():
        reader, writer = await asyncio.open_connection("shop", PORT)
        writer.write(request(body=b"a"))
        assert (await reader.readuntil(b">")).endswith(b"<1>")
        try:
            await protection(*(streams := await asyncio.open_connection("shop", PORT)))
        finally:
            streams[1].transport.abort()
            writer.close()

    with ServiceNetwork(FORMS[form](), uncaught="ignore") as net:
        if (protection, form) in WITHOUT_PROTECTION:
            with pytest.raises(ConnectionError):
                net.run(client(), on=net.pod("blue"), timeout=120)
        else:
            net.run(client(), on=net.pod("blue"), timeout=120)


MISSING_TARGET = """
import asyncio, logging, sys
from juneau.services import VpcService
from juneau.testing.services import ServiceNetwork
import {library}
{removal}

class Shop(VpcService):
    async def serve(self, vpc):
        await asyncio.start_server(print, port=7000)

logging.basicConfig(stream=sys.stdout)
with ServiceNetwork(Shop, uncaught="ignore") as net:
    net.run(asyncio.sleep(1), on=net.pod("blue"))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("library", "removal", "errors"),
    [
        ("aiohttp.web, anyio, hypercorn", "", []),
        ("aiohttp.web", "del aiohttp.web.RequestHandler._handle_request", ["_handle_request"]),
        ("aiohttp.web", "del aiohttp.http_writer.StreamWriter", ["StreamWriter"]),
        (
            "hypercorn.asyncio",
            "del hypercorn.asyncio.lifespan.Lifespan.wait_for_startup",
            ["wait_for_startup"],
        ),
        ("anyio", "sys.modules['anyio._backends._asyncio'] = None", ["anyio._backends._asyncio"]),
    ],
)
def test_a_patch_whose_target_is_gone_is_reported_at_the_start(library, removal, errors):
    program = MISSING_TARGET.format(library=library, removal=removal)
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    lines = [line for line in done.stdout.splitlines() if "so this protection is missing" in line]
    assert len(lines) == len(errors), done.stdout
    for line, name in zip(lines, errors, strict=True):
        assert name in line
        assert f"install an earlier {library.partition('.')[0]}" in line
