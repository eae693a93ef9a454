"""Servers as their own documentation writes them. None of them knows juneau.

Each imports what it needs, so that a process for one of them starts quickly.
"""

import asyncio
import os
import socket
import sqlite3
import tempfile
from functools import partial
from pathlib import Path

PORT = int(os.environ.get("SERVER_PORT", "7000"))
FILE = bytes(range(251)) * 400


async def echo(reader, writer):
    while line := await reader.readline():
        writer.write(line)
    writer.close()


async def asgi(scope, receive, send):
    if scope["type"] == "http":
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"5")]})
        await send({"type": "http.response.body", "body": b"hello"})


def fastapi_factory():
    from fastapi import FastAPI

    app, visits = FastAPI(), []

    @app.get("/")
    async def count():
        visits.append(1)
        return len(visits)

    return app


def sqlite_cache():
    """The connection works only in the thread that has made it."""
    from fastapi import FastAPI

    app, directory = FastAPI(), tempfile.mkdtemp(dir=os.environ["JUNEAU_SERVICE_STATE"])
    db = sqlite3.connect(f"{directory}/cache.db", isolation_level=None)
    db.execute("create table visits (n)")

    async def close():
        db.close()

    app.router.on_shutdown.append(close)

    @app.get("/")
    async def count():
        return db.execute("insert into visits values (1)").lastrowid

    return app


def aiohttp_factory():
    from aiohttp import web

    async def hello(request):
        return web.Response(text="hello")

    app = web.Application()
    app.add_routes([web.get("/", hello)])
    return app


async def aiohttp_async_factory():
    return aiohttp_factory()


def flask_factory():
    from flask import Flask

    app = Flask(__name__)
    app.get("/")(lambda: "hello")
    return app


def __getattr__(name):
    """`aiohttp_app` and `flask_app` are applications at module level."""
    if name not in ("aiohttp_app", "flask_app"):
        raise AttributeError(name)
    return globals()[name.replace("app", "factory")]()


async def serve_echo():
    async with await asyncio.start_server(echo, "127.0.0.1", PORT) as server:
        await server.serve_forever()


def asyncio_run():
    asyncio.run(serve_echo())


def run_forever():
    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    server = loop.run_until_complete(asyncio.start_server(echo, "127.0.0.1", PORT))
    try:
        loop.run_forever()
    finally:
        server.close()
        loop.close()


def uvicorn_run():
    import uvicorn

    uvicorn.run(fastapi_factory(), port=PORT, log_config=None)


def with_a_command_line():
    import argparse

    import uvicorn

    parser = argparse.ArgumentParser()
    parser.add_argument("--port", type=int, default=PORT)
    uvicorn.run(asgi, port=parser.parse_args().port, log_config=None, lifespan="off")


def uvicorn_on_a_socket():
    import uvicorn

    with socket.create_server(("127.0.0.1", PORT)) as sock:
        uvicorn.Server(uvicorn.Config(asgi, log_config=None, lifespan="off")).run([sock])


def run_app():
    from aiohttp import web

    web.run_app(aiohttp_factory(), host="127.0.0.1", port=PORT, print=None)


async def hypercorn():
    from hypercorn.asyncio import serve
    from hypercorn.config import Config

    await serve(asgi, Config.from_mapping(bind=[f"127.0.0.1:{PORT}"]))


def anyio_listener():
    import anyio

    async def handle(client):
        async with client:
            async for data in client:
                await client.send(data)

    async def main():
        async with await anyio.create_tcp_listener(local_host="localhost", local_port=PORT) as listener:
            await listener.serve(handle)

    anyio.run(main)


async def anyio_udp(local_host="127.0.0.1"):
    import anyio

    async with await anyio.create_udp_socket(local_host=local_host, local_port=PORT) as udp:
        async for data, (host, port) in udp:
            async with await anyio.create_connected_udp_socket(host, port) as answering:
                await answering.send(data)


async def sock_accept():
    loop = asyncio.get_running_loop()

    async def handle(client):
        with client:
            while data := await loop.sock_recv(client, 1000):
                await loop.sock_sendall(client, data)

    with socket.create_server(("127.0.0.1", PORT)) as listener:
        listener.setblocking(False)
        async with asyncio.TaskGroup() as clients:
            while True:
                clients.create_task(handle((await loop.sock_accept(listener))[0]))


async def add_reader(host="127.0.0.1"):
    def answer():
        data, peer = sock.recvfrom(2000)
        with socket.socket(type=socket.SOCK_DGRAM) as other:
            other.sendto(data, peer)

    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.setblocking(False)
        sock.bind((host, PORT))
        asyncio.get_running_loop().add_reader(sock.fileno(), answer)
        try:
            await asyncio.Event().wait()
        finally:
            asyncio.get_running_loop().remove_reader(sock.fileno())


class Transfer(asyncio.DatagramProtocol):
    """One read request of RFC 1350."""

    def __init__(self, peer):
        self.peer = peer

    def connection_made(self, transport):
        self.transport = transport
        self.datagram_received(b"\0\4\0\0", self.peer)

    def datagram_received(self, ack, addr):
        if (done := int.from_bytes(ack[2:4])) * 512 > len(FILE):
            self.transport.close()
        else:
            self.transport.sendto(b"\0\3" + (done + 1).to_bytes(2) + FILE[done * 512 :][:512], self.peer)


async def tftp(host="127.0.0.1", is_connected=False):
    loop, transfers = asyncio.get_running_loop(), set()

    class Requests(asyncio.DatagramProtocol):
        def datagram_received(self, data, peer):
            where = {"remote_addr": peer} if is_connected else {"local_addr": ("0.0.0.0", 0)}
            transfers.add(loop.create_task(loop.create_datagram_endpoint(partial(Transfer, peer), **where)))

    await loop.create_datagram_endpoint(Requests, (host, PORT))
    await asyncio.Event().wait()


tftp_connected = partial(tftp, is_connected=True)


async def ftp(data_ports=None):
    import aioftp

    server = aioftp.Server(path_io_factory=aioftp.MemoryPathIO, data_ports=data_ports)
    await server.run("127.0.0.1", PORT)


ftp_with_data_ports = partial(ftp, data_ports=[int(os.environ.get("DATA_PORT", "7001"))])


async def dual_stack_udp():
    """As aiocoap, it answers with the address that the client has used."""
    with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as sock:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
        sock.bind(("::ffff:127.0.0.1", PORT))
        sock.setblocking(False)

        def answer():
            data, [info], _, (host, port, _, _) = sock.recvmsg(100, 100)
            sock.sendmsg(
                [data, host[:7].encode(), info[2][:12].hex().encode()], [info], 0, (host, port, 0, 0)
            )

        asyncio.get_running_loop().add_reader(sock, answer)
        await asyncio.Event().wait()


async def calls_back(host="127.0.0.1"):
    async def handle(reader, writer):
        port = int(await reader.readline())
        _, back = await asyncio.open_connection(writer.get_extra_info("peername")[0], port)
        back.write(FILE)
        back.close()
        writer.close()

    await (await asyncio.start_server(handle, host, PORT)).serve_forever()


async def quic():
    from aioquic.asyncio import serve
    from aioquic.quic.configuration import QuicConfiguration

    configuration, tasks = QuicConfiguration(is_client=False), set()
    configuration.load_cert_chain(Path(os.environ["SERVER_CERT"]))

    def on_stream(reader, writer):
        tasks.add(asyncio.create_task(echo(reader, writer)))

    await serve("127.0.0.1", PORT, configuration=configuration, stream_handler=on_stream)
    await asyncio.Event().wait()


async def smtp():
    from aiosmtpd.handlers import Sink
    from aiosmtpd.smtp import SMTP

    server = await asyncio.get_running_loop().create_server(
        partial(SMTP, Sink(), hostname="mail"), "127.0.0.1", PORT
    )
    await server.serve_forever()


async def modbus():
    from pymodbus.server import StartAsyncTcpServer
    from pymodbus.simulator import DataType, SimData, SimDevice

    registers = SimData(0, count=100, values=17, datatype=DataType.REGISTERS)
    await StartAsyncTcpServer(context=SimDevice(1, [registers]), address=("127.0.0.1", PORT))


async def mqtt():
    from amqtt.broker import Broker

    anonymous = {"amqtt.plugins.authentication.AnonymousAuthPlugin": {"allow_anonymous": True}}
    broker = Broker(
        {"listeners": {"default": {"type": "tcp", "bind": f"127.0.0.1:{PORT}"}}, "plugins": anonymous}
    )
    await broker.start()
    try:
        await asyncio.Event().wait()
    finally:
        await broker.shutdown()  # else it logs the cancellation of its tasks, also under `asyncio.run`


async def grpclib():
    from google.protobuf.wrappers_pb2 import StringValue
    from grpclib.const import Cardinality, Handler
    from grpclib.server import Server
    from grpclib.utils import graceful_exit

    class Greeter:
        async def hello(self, stream):
            await stream.send_message(StringValue(value=f"hello {(await stream.recv_message()).value}"))

        def __mapping__(self):
            return {"/Greeter/Hello": Handler(self.hello, Cardinality.UNARY_UNARY, StringValue, StringValue)}

    server = Server([Greeter()])
    with graceful_exit([server]):
        await server.start("127.0.0.1", PORT)
        await server.wait_closed()


async def ssh():
    import asyncssh

    def welcome(process):
        process.stdout.write("welcome\n")
        process.exit(0)

    class Open(asyncssh.SSHServer):
        def begin_auth(self, username):
            return False

    key = asyncssh.generate_private_key("ssh-ed25519")
    await asyncssh.listen(
        "127.0.0.1", PORT, server_host_keys=[key], server_factory=Open, process_factory=welcome
    )
    await asyncio.Event().wait()
