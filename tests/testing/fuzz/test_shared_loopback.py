"""The clients of a fuzzed server can use 127.0.0.1 themselves, although the server has that address."""

import asyncio
import contextlib
import socket

import pytest
from hypothesis import strategies as st

from juneau.testing.fuzz import NetworkMachine, rule
from tests.testing.fuzz.models import example_of

pytestmark = pytest.mark.slow


async def fetch(port, request=b"\n", **options):
    reader, writer = await asyncio.open_connection("127.0.0.1", port, **options)
    with contextlib.closing(writer):
        writer.write(request)
        return await reader.read()


async def serve():
    async def handle(reader, writer):
        """Call the client back if it names a port."""
        with contextlib.closing(writer):
            port = (await reader.readline()).strip()
            writer.write(await fetch(int(port)) if port else b"server")

    await asyncio.start_server(handle, "127.0.0.1", 7)


async def greet(reader, writer):
    with contextlib.closing(writer):
        await reader.readline()
        writer.write(b"client")


class Machine(NetworkMachine):
    server = serve

    @rule(step=st.none())
    def do(self, step):
        return step()


@pytest.mark.parametrize("address", ["127.0.0.1", "0.0.0.0", "localhost"])
def test_the_client_and_the_server_reach_a_listener_of_the_client(address):
    async def visit():
        async with await asyncio.start_server(greet, address, 8000):
            return [await fetch(8000), await fetch(7, b"8000\n"), await fetch(7)]

    with example_of(Machine) as machine:
        assert machine.do(visit) == [b"client", b"client", b"server"]
        with pytest.raises(ConnectionRefusedError):
            machine.do(lambda: fetch(8000))


def test_a_listener_of_the_client_does_not_take_the_servers_port():
    async def visit():
        async with await asyncio.start_server(greet, "0.0.0.0", 7):
            return await fetch(7)

    with example_of(Machine) as machine:
        assert machine.do(visit) == b"server"


def test_a_client_may_connect_from_127_0_0_1():
    with example_of(Machine) as machine:
        assert machine.do(lambda: fetch(7, local_addr=("127.0.0.1", 0))) == b"server"


def test_a_client_gets_its_own_datagrams():
    def exchange():
        with socket.socket(type=socket.SOCK_DGRAM) as sock:
            sock.bind(("127.0.0.1", 0))
            sock.sendto(b"a", sock.getsockname())
            return sock.recv(9)

    with example_of(Machine) as machine:
        assert machine.do(exchange) == b"a"


def test_a_reset_spares_a_connection_within_the_client():
    def exchange():
        with socket.create_server(("127.0.0.1", 0)) as listener:
            near = socket.create_connection(listener.getsockname())
            with near, listener.accept()[0] as far:
                machine.reset_connections(0)
                near.sendall(b"a")
                return far.recv(9)

    with example_of(Machine) as machine:
        assert machine.do(exchange) == b"a"
