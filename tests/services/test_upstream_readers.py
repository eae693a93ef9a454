"""On a worker's loop, a task that reads from an upstream server yields, and loses no data while it waits.

The sockets are the kernel's. The account's clock moves by 3 µs for each byte that a test processes.
"""

import asyncio
import socket
import ssl
import struct
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from contextvars import Context
from itertools import pairwise
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from juneau.netstack.aio.shared_loop import SharedLoop
from juneau.netstack.aio.streams import use_own_reader
from juneau.worker.servers.loop import new_loop
from juneau.worker.servers.open_servers import OpenServers
from tests.stand_ins.self_signed import certificate

LINES = b"".join(b"row %011d\n" % number for number in range(5_000))


class Vpc:
    def __init__(self, runner, threads):
        self._runner = runner
        self._threads = threads
        self.now_us = 0
        self.account = SharedLoop(runner.get_loop(), lambda: self.now_us / 1e6).new_account()
        self.pieces = []

    def process(self, data):
        self.pieces.append(data)
        self.now_us += 3 * len(data)

    def server(self, answer, context=None):
        """Return the address of a server that calls `answer` with one connection, and then closes it."""

        def serve():
            with listener, listener.accept()[0] as plain:
                plain.settimeout(60)
                with context.wrap_socket(plain, server_side=True) if context else plain as connection:
                    answer(connection)

        listener = Context().run(socket.create_server, ("127.0.0.1", 0))  # outside the VPC
        listener.settimeout(60)
        address = listener.getsockname()
        self._threads.submit(serve)
        return address

    def run(self, main):
        """Run `main`, and return the longest time in which another task could not run."""

        async def watch():
            scope = OpenServers(Mock())
            scope.account = self.account
            task = asyncio.create_task(asyncio.wait_for(main, 60), context=scope.context())
            seen = [self.now_us]
            while not task.done():
                await asyncio.sleep(0)
                seen.append(self.now_us)
            await task
            return max(later - earlier for earlier, later in pairwise(seen))

        return self._runner.run(watch())


@pytest.fixture
def vpc():
    with ThreadPoolExecutor() as threads, asyncio.Runner(loop_factory=new_loop) as runner:
        yield Vpc(runner, threads)


@pytest.fixture(scope="module")
def contexts(tmp_path_factory):
    public, private = certificate(tmp_path_factory.mktemp("tls"), "localhost")
    server = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    server.load_cert_chain(public, private)
    return SimpleNamespace(server=server, client=ssl.create_default_context(cafile=public))


def send_lines(connection):
    connection.sendall(LINES)


def reset(connection):
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


@pytest.mark.parametrize("is_secure", [False, True])
def test_lines_that_have_piled_up_in_a_reader_yield_too(vpc, contexts, is_secure):
    async def main():
        address = vpc.server(send_lines, contexts.server if is_secure else None)
        options = {"ssl": contexts.client, "server_hostname": "localhost"} if is_secure else {}
        reader, writer = await asyncio.open_connection(*address, **options)
        with closing(writer):
            while len(reader._buffer) < len(LINES):  # noqa: ASYNC110
                await asyncio.sleep(0.001)
            async for line in reader:
                vpc.process(line)

    assert vpc.run(main()) <= 2 * (2_000 + 4 * 48)  # one iteration can end a turn and have the next
    assert b"".join(vpc.pieces) == LINES


READS = {
    "read": lambda reader: reader.read(16),
    "readline": lambda reader: reader.readline(),
    "readuntil": lambda reader: reader.readuntil(b"\n"),
    "readexactly": lambda reader: reader.readexactly(16),
}


@pytest.mark.parametrize("is_secure", [False, True])
@pytest.mark.parametrize("read", READS)
def test_a_reset_comes_after_the_data_that_was_sent_before_it(vpc, contexts, read, is_secure):
    def answer(connection):
        connection.sendall(LINES[:32_000])
        connection.recv(1)
        reset(connection)

    async def main():
        address = vpc.server(answer, contexts.server if is_secure else None)
        options = {"ssl": contexts.client, "server_hostname": "localhost"} if is_secure else {}
        reader, writer = await asyncio.open_connection(*address, **options)
        while len(reader._buffer) < 32_000:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        writer.write(b"?")
        with suppress(ConnectionResetError):
            await writer.wait_closed()
        with pytest.raises(ConnectionResetError):  # noqa: PT012
            while True:
                vpc.process(await READS[read](reader))

    vpc.run(main())
    assert b"".join(vpc.pieces) == LINES[:32_000]


async def test_a_reset_that_comes_before_the_connecting_task_has_its_turn_follows_the_data_too():
    reader = asyncio.StreamReader()
    reader.feed_data(b"too many clients\n")
    reader.set_exception(ConnectionResetError())
    use_own_reader(asyncio.StreamReaderProtocol(reader), is_in_kernel=True)
    assert await reader.readline() == b"too many clients\n"
    with pytest.raises(ConnectionResetError):
        await reader.readline()
