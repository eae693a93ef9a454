"""Third-party servers, started as their documentation says. juneau is named only in the class lines.

As a program, this runs some of them on kernel sockets while the command in its arguments runs.
"""

from __future__ import annotations

import asyncio
import sys
from functools import partial

import asyncssh
import uvicorn
from aiohttp import web
from aiosmtpd.smtp import SMTP
from amqtt.broker import Broker
from google.protobuf.wrappers_pb2 import StringValue
from grpclib.const import Cardinality, Handler
from grpclib.server import Server
from grpclib.utils import graceful_exit
from hypercorn.asyncio import serve
from hypercorn.config import Config
from pymodbus.server import StartAsyncTcpServer
from pymodbus.simulator import DataType, SimData, SimDevice

from juneau.services import VirtualService

HOST = "127.0.0.1" if __name__ == "__main__" else "0.0.0.0"


class Modbus(VirtualService):
    offset = 10

    async def serve(self, vpc):
        registers = SimData(0, count=100, values=17, datatype=DataType.REGISTERS)
        await StartAsyncTcpServer(context=SimDevice(1, [registers]), address=(HOST, 5020))


class Mqtt(VirtualService):
    offset = 11

    async def serve(self, vpc):
        broker = Broker()
        await broker.start()


STORED = set()


def page(path, client):
    verb, _, key = path[1:].partition("/")
    if verb == "store":
        STORED.add(key)
    if verb == "large":
        return bytes(range(251)) * 24_000 + b"end\n"
    return f"stored={key in STORED} end\n".encode() if verb else f"hello {client}\n".encode()


async def app(scope, receive, send):
    if scope["type"] == "http":
        body = page(scope["path"], scope["client"][0])
        headers = [(b"content-length", b"%d" % len(body))]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        await send({"type": "http.response.body", "body": body})


class Uvicorn(VirtualService):
    offset = 15

    async def serve(self, vpc):
        await uvicorn.Server(
            uvicorn.Config(app, HOST, port=8001, log_level="error", timeout_keep_alive=600)
        ).serve()


class Aiohttp(VirtualService):
    offset = 16

    async def serve(self, vpc):
        async def handle(request):
            return web.Response(body=page(request.path, request.remote))

        runner = web.ServerRunner(web.Server(handle))
        await runner.setup()
        await web.TCPSite(runner, HOST, 8002).start()


class Smtp(VirtualService):
    offset = 17

    async def serve(self, vpc):
        await asyncio.get_running_loop().create_server(partial(SMTP, self, hostname="mail"), HOST, 8025)

    async def handle_NOOP(self, server, session, envelope, path):
        return b"250 " + page(path, "").removesuffix(b"\n")


class Hypercorn(VirtualService):
    offset = 12

    async def serve(self, vpc):
        await serve(app, Config.from_mapping(bind=[f"{HOST}:8000"], keep_alive_timeout=600))


class Greeter:
    """What `protoc` makes of a service with one call."""

    async def hello(self, stream):
        request = await stream.recv_message()
        await stream.send_message(StringValue(value=f"hello {request.value}"))

    def __mapping__(self):
        return {"/Greeter/Hello": Handler(self.hello, Cardinality.UNARY_UNARY, StringValue, StringValue)}


class Grpc(VirtualService):
    offset = 13

    async def serve(self, vpc):
        server = Server([Greeter()])
        with graceful_exit([server]):
            await server.start(HOST, 50051)
            await server.wait_closed()


class Ssh(VirtualService):
    offset = 14

    async def serve(self, vpc):
        def handle_client(process):
            process.stdout.write(f"welcome to {vpc.name}\n")
            process.exit(0)

        class Open(asyncssh.SSHServer):
            def begin_auth(self, username):
                return False

        key = asyncssh.generate_private_key("ssh-ed25519")
        await asyncssh.listen(
            "", 8022, server_host_keys=[key], server_factory=Open, process_factory=handle_client
        )
        await asyncio.Event().wait()


async def on_the_kernel(command):
    serving = [
        asyncio.create_task(each().serve(None)) for each in (Uvicorn, Hypercorn, Aiohttp, Smtp, Modbus)
    ]
    status = await (await asyncio.create_subprocess_exec(*command)).wait()
    for task in serving:
        task.cancel()
    return status


if __name__ == "__main__":
    sys.exit(asyncio.run(on_the_kernel(sys.argv[1:])))
