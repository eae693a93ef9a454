"""Each form of server and each library of the manual, in the middle of an answer that has no length.

Each sends BEGINNING, and then awaits `interruption`, which raises or never returns.
"""

import asyncio
import os
import socket
import ssl
import threading
from contextlib import closing

from juneau.services import Listener, Protocol, VirtualService, VpcService, load_service

PORT = 7000
BEGINNING = b"the first rows"


class Failure(Exception):
    pass


class Script:
    """Decides how the answers of one test end."""

    current = None

    def __init__(self, error):
        self.error = error
        self.has_beginning = threading.Event()


async def interruption():
    script = Script.current
    while not (script.error and script.has_beginning.is_set()):  # noqa: ASYNC110 (it is set on another host)
        await asyncio.sleep(0.1)
    raise script.error()


def tls_context():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(os.environ["SERVER_CERT"])
    return context


# Web applications


async def asgi(scope, receive, send):
    if scope["type"] == "http":
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body", "body": BEGINNING, "more_body": True})
        await interruption()
        await send({"type": "http.response.body"})


def wsgi(environ, start_response):
    start_response("200 OK", [])
    yield BEGINNING
    raise Script.current.error()


def aiohttp_app():
    from aiohttp import web

    async def stream(request):
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(BEGINNING)
        await interruption()
        return response

    async def with_a_status(request):
        try:
            await stream(request)
        except Failure:
            raise web.HTTPBadGateway from None

    async def generated(request):
        async def body():
            yield BEGINNING
            await interruption()

        return web.Response(body=body())

    app = web.Application()
    app.add_routes([web.get("/", stream), web.get("/status", with_a_status), web.get("/body", generated)])
    return app


def as_keyword(app, *, has_tls=False, **options):
    class Server(VpcService, app=app, server_options=options):
        name = "server"

        def listeners(self):
            return [Listener(Protocol.TCP, PORT, ssl=tls_context() if has_tls else None)]

    return Server


def without_a_class(code, *ports):
    return load_service(code, name="server", tcp_ports=ports)


def uvicorn_run():
    import uvicorn

    uvicorn.run(asgi, port=PORT, log_config=None, http="h11")


def run_app():
    from aiohttp import web

    web.run_app(aiohttp_app(), port=PORT, print=None)


async def hypercorn():
    from hypercorn.asyncio import serve
    from hypercorn.config import Config

    await serve(asgi, Config.from_mapping(bind=[f"127.0.0.1:{PORT}"]))


# Streams and sockets


async def handler(reader, writer):
    writer.write(BEGINNING)
    await interruption()


async def closing_handler(reader, writer):
    with closing(writer):
        await handler(reader, writer)


async def start_server(handle=handler, has_tls=False):
    context = tls_context() if has_tls else None
    async with await asyncio.start_server(handle, port=PORT, ssl=context) as server:
        await server.serve_forever()


async def task_group(has_tls=False):
    """Its handlers are cancelled at once when the service stops."""
    async with asyncio.TaskGroup() as handlers:
        await start_server(lambda *streams: handlers.create_task(closing_handler(*streams)), has_tls)


async def protocol():
    class Streaming(asyncio.Protocol):
        def connection_made(self, transport):
            transport.write(BEGINNING)

    await asyncio.get_running_loop().create_server(Streaming, port=PORT)


async def sock_accept():
    loop = asyncio.get_running_loop()
    with socket.create_server(("127.0.0.1", PORT)) as listener:
        listener.setblocking(False)
        with (await loop.sock_accept(listener))[0] as client:
            await loop.sock_sendall(client, BEGINNING)
            await interruption()


async def anyio():
    import anyio

    async def handle(client):
        async with client:
            await client.send(BEGINNING)
            await interruption()

    async with await anyio.create_tcp_listener(local_host="0.0.0.0", local_port=PORT) as listener:
        await listener.serve(handle)


class AnyioForAllVpcs(VirtualService):
    """Its tasks outlive the connections, so no cancellation ends these."""

    name = "server"

    async def start(self):
        self.serving = asyncio.create_task(anyio())
        await asyncio.sleep(1)

    async def stop(self):
        self.serving.cancel()


# Libraries for other protocols


async def aioftp():
    import aioftp

    class Endless(aioftp.MemoryPathIO):
        async def read(self, file, *args):
            return await super().read(file, *args) or await interruption()

    await aioftp.Server(path_io_factory=Endless).run("127.0.0.1", PORT)


async def aioquic():
    from aioquic.asyncio import serve
    from aioquic.quic.configuration import QuicConfiguration

    configuration, tasks = QuicConfiguration(is_client=False), set()
    configuration.load_cert_chain(os.environ["SERVER_CERT"])

    def on_stream(*streams):
        tasks.add(asyncio.create_task(handler(*streams)))

    await serve("127.0.0.1", PORT, configuration=configuration, stream_handler=on_stream)


async def aiosmtpd():
    from aiosmtpd.smtp import SMTP

    class Handler:
        async def handle_DATA(self, server, session, envelope):
            Script.current.has_beginning.set()
            await interruption()

    await asyncio.get_running_loop().create_server(lambda: SMTP(Handler(), hostname="mail"), port=PORT)


async def asyncssh():
    import asyncssh

    async def run(process):
        process.stdout.write(BEGINNING.decode())
        await interruption()

    class Open(asyncssh.SSHServer):
        def begin_auth(self, username):
            return False

    key = asyncssh.generate_private_key("ssh-ed25519")
    await asyncssh.listen("127.0.0.1", PORT, server_host_keys=[key], server_factory=Open, process_factory=run)


async def grpclib():
    from google.protobuf.wrappers_pb2 import BytesValue
    from grpclib.const import Cardinality, Handler
    from grpclib.server import Server

    class Export:
        async def rows(self, stream):
            await stream.recv_message()
            await stream.send_message(BytesValue(value=BEGINNING))
            await interruption()

        def __mapping__(self):
            return {"/Export/Rows": Handler(self.rows, Cardinality.UNARY_STREAM, BytesValue, BytesValue)}

    server = Server([Export()])
    await server.start("127.0.0.1", PORT)
    await server.wait_closed()
