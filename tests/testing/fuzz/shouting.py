"""A server in each form that `NetworkMachine` takes, and a machine whose rules a test calls itself."""

import asyncio
import contextlib
import signal
import socket
import socketserver
import sys

from hypothesis import strategies as st
from hypothesis.stateful import precondition

from juneau.services import VpcService
from juneau.sockets.scope import service_scope
from juneau.testing.fuzz import NetworkMachine, rule


async def shout(reader, writer):
    with contextlib.closing(writer):
        async for line in reader:
            if line == b"crash\n":
                raise KeyError("crash")
            if line != b"quiet\n":
                writer.write(line.upper())


async def serve():
    await asyncio.start_server(shout, "127.0.0.1", 7, limit=2**20)


class BlockingShout(socketserver.StreamRequestHandler):
    def handle(self):
        for line in self.rfile:
            if line == b"crash\n":
                raise KeyError("crash")
            self.wfile.write(line.upper())


def serve_blocking():
    signal.signal(signal.SIGTERM, sys.exit)  # servers do that, although only the main thread may
    with socketserver.ThreadingTCPServer(("", 7), BlockingShout) as server:
        server.serve_forever()


async def serve_in_vpc():
    assert service_scope() is not None
    await (await asyncio.start_server(shout, port=7)).serve_forever()


class ShoutService(VpcService):
    tcp_ports = (7,)

    async def handle_tcp(self, reader, writer):
        await shout(reader, writer)


SERVERS = {
    "function": {"server": serve},
    "blocking function": {"server": serve_blocking},
    "function that needs a VPC": {"server": serve_in_vpc},
    "handler": {"server": shout, "tcp": 7},
    "service": {"server": ShoutService},
    "reference": {"server": f"{__name__}:serve"},
}


class Shout(NetworkMachine):
    server = serve

    def __init__(self):
        super().__init__()
        self.sock = socket.create_connection((self.address, self.port))
        self.streams = None

    @rule(line=st.just(b"a\n"))
    async def ask(self, line):
        self.streams = self.streams or await asyncio.open_connection(self.address, self.port, limit=2**20)
        reader, writer = self.streams
        writer.write(line)
        assert await reader.readline() == line.upper()

    @rule(line=st.just(b"a\n"))
    def ask_blocking(self, line):
        self.sock.sendall(line)
        assert self.sock.recv(len(line), socket.MSG_WAITALL) == line.upper()

    @precondition(lambda self: False)
    @rule(step=st.none())
    def do(self, step):
        return step()

    async def teardown(self):
        self.sock.close()
        if self.streams:
            self.streams[1].close()


def shouting(**attributes):
    return type("Shouting", (Shout,), attributes)
