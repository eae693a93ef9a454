"""Third-party servers, started as their documentation says. juneau is named only in the class lines."""

from __future__ import annotations

import asyncio

import asyncssh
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


class Modbus(VirtualService):
    offset = 10

    async def serve(self, vpc):
        registers = SimData(0, count=100, values=17, datatype=DataType.REGISTERS)
        await StartAsyncTcpServer(context=SimDevice(1, [registers]), address=("127.0.0.1", 5020))


class Mqtt(VirtualService):
    offset = 11

    async def serve(self, vpc):
        broker = Broker()
        await broker.start()


async def app(scope, receive, send):
    if scope["type"] == "http":
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": f"hello {scope['client'][0]}\n".encode()})


class Hypercorn(VirtualService):
    offset = 12

    async def serve(self, vpc):
        await serve(app, Config())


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
            await server.start("127.0.0.1", 50051)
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
