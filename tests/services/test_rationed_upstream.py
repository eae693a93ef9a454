"""On a worker's loop, an upstream server's data counts towards the read budget of the VPC that has connected.

The sockets are the kernel's. The budget's clock moves by 3 µs for each byte that a test processes.
"""

import asyncio
import contextvars
import os
import socket
import ssl
import struct
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import pairwise
from types import SimpleNamespace

import pytest

from juneau.netstack.aio.read_budget import ReadBudget
from juneau.services.hosting import rationed_upstream
from juneau.services.hosting.loop import new_loop
from tests.stand_ins.self_signed import certificate

LINES = b"".join(b"row %011d\n" % number for number in range(5_000))


class Vpc:
    def __init__(self, runner, threads):
        self._runner = runner
        self._threads = threads
        self.now_us = 0
        self.budget = ReadBudget(runner.get_loop(), lambda: self.now_us)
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

        listener = socket.create_server(("127.0.0.1", 0))
        listener.settimeout(60)
        address = listener.getsockname()
        self._threads.submit(serve)
        return address

    def run(self, main):
        """Run `main`, and return the longest time in which another task could not run."""

        async def watch():
            task = asyncio.create_task(asyncio.wait_for(main, 60))
            seen = [self.now_us]
            while not task.done():
                await asyncio.sleep(0)
                seen.append(self.now_us)
            await task
            return max(later - earlier for earlier, later in pairwise(seen))

        return self._runner.run(watch())


@pytest.fixture
def vpc(monkeypatch):
    with ThreadPoolExecutor() as threads, asyncio.Runner(loop_factory=new_loop) as runner:
        made = Vpc(runner, threads)
        scope = SimpleNamespace(stack=SimpleNamespace(scheduler=SimpleNamespace(rationing=made.budget)))
        monkeypatch.setattr(rationed_upstream, "service_scope", lambda: scope)
        yield made


@pytest.fixture(scope="module")
def contexts(tmp_path_factory):
    public, private = certificate(tmp_path_factory.mktemp("tls"), "localhost")
    server = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    server.load_cert_chain(public, private)
    return SimpleNamespace(server=server, client=ssl.create_default_context(cafile=public))


class Client(asyncio.Protocol):
    def __init__(self, process):
        self.data_received = process
        self.events = []
        self.lost = asyncio.get_running_loop().create_future()

    def eof_received(self):
        self.events.append("eof")

    def connection_lost(self, exc):
        self.lost.set_result(exc)


async def connect(address, process):
    return await asyncio.get_running_loop().create_connection(lambda: Client(process), *address)


def send_lines(connection):
    connection.sendall(LINES)


def reset(connection):
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def test_a_protocol_gets_portions_and_then_the_eof(vpc):
    async def main():
        transport, client = await connect(vpc.server(send_lines), vpc.process)
        assert transport.get_protocol() is client
        assert await client.lost is None
        assert client.events == ["eof"]

    assert vpc.run(main()) == 3 * 4_096
    assert b"".join(vpc.pieces) == LINES
    assert {type(piece) for piece in vpc.pieces} == {bytes}
    assert 3 * len(LINES) - vpc.budget.busy_us in range(2_000)  # the last portion needs no timing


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

    assert vpc.run(main()) <= 2_000 + 2 * 8 * 48  # the budget is checked at each eighth line
    assert b"".join(vpc.pieces) == LINES


def test_a_short_answer_is_not_split(vpc):
    async def main():
        _, client = await connect(vpc.server(lambda each: each.sendall(bytes(13_000))), vpc.process)
        await client.lost

    vpc.run(main())
    assert vpc.pieces == [bytes(13_000)]


def test_a_paused_protocol_gets_nothing_and_loses_nothing(vpc):
    async def main():
        def process(data):
            assert transport.is_reading()
            vpc.process(data)
            transport.pause_reading()
            asyncio.get_running_loop().call_later(0.0001, transport.resume_reading)

        transport, client = await connect(vpc.server(send_lines), process)
        assert await client.lost is None

    vpc.run(main())
    assert b"".join(vpc.pieces) == LINES


def test_what_does_not_fit_the_buffer_of_a_paused_protocol_stays_in_the_kernel(vpc):
    class SmallReads(asyncio.BufferedProtocol):
        def __init__(self):
            self.has_read = asyncio.Event()

        def connection_made(self, transport):
            self.transport = transport

        def get_buffer(self, sizehint):
            return bytearray(1_000)

        def buffer_updated(self, nbytes):
            self.transport.pause_reading()
            self.has_read.set()

    async def main():
        with socket.create_server(("127.0.0.1", 0)) as listener:
            sock = socket.create_connection(listener.getsockname())
            with listener.accept()[0] as server:
                server.sendall(bytes(20_000))
            sock.recv(20_000, socket.MSG_PEEK | socket.MSG_WAITALL)

        transport, protocol = await asyncio.get_running_loop().create_connection(SmallReads, sock=sock)
        with closing(transport), socket.socket(fileno=os.dup(sock.fileno())) as same_socket:
            await protocol.has_read.wait()
            assert len(same_socket.recv(20_000, socket.MSG_PEEK)) == 19_000

    vpc.run(main())


def test_held_data_goes_to_a_new_protocol(vpc):
    async def main():
        def switch(data):
            vpc.process(data)
            transport.set_protocol(successor)

        successor = Client(vpc.process)
        transport, _ = await connect(vpc.server(send_lines), switch)
        assert await successor.lost is None

    vpc.run(main())
    assert b"".join(vpc.pieces) == LINES


def test_a_reset_comes_after_the_data_that_was_sent_before_it(vpc):
    def answer(connection):
        connection.sendall(LINES[:30_000])
        connection.recv(1)
        reset(connection)

    async def main():
        reader, writer = await asyncio.open_connection(*vpc.server(answer))
        writer.write(b"?")
        with closing(writer), pytest.raises(ConnectionResetError):  # noqa: PT012
            async for line in reader:
                vpc.process(line)

    vpc.run(main())
    assert b"".join(vpc.pieces) == LINES[:30_000]


def test_a_closed_transport_delivers_no_more_and_discards_writes(vpc):
    async def main():
        def process(data):
            vpc.process(data)
            transport.close()

        transport, client = await connect(vpc.server(send_lines), process)
        assert await client.lost is None
        transport.write(b"late")
        transport.writelines([b"late"])
        transport.write_eof()

    vpc.run(main())
    assert len(vpc.pieces) == 1


def test_a_protocol_that_raises_loses_its_connection_with_that_error(vpc):
    reported = []

    async def main():
        asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(context))
        _, client = await connect(vpc.server(send_lines), lambda data: 1 / 0)
        assert isinstance(await client.lost, ZeroDivisionError)

    vpc.run(main())
    assert [type(context["exception"]) for context in reported] == [ZeroDivisionError]


def test_each_connection_keeps_its_context_variables_while_both_wait_for_turns(vpc):
    name = contextvars.ContextVar("name")
    seen = set()

    async def download(own_name):
        def process(data):
            vpc.process(data)
            seen.add((own_name, name.get()))

        name.set(own_name)
        _, client = await connect(vpc.server(send_lines), process)
        await client.lost

    async def main():
        await asyncio.gather(download("first"), download("second"))

    vpc.run(main())
    assert seen == {("first", "first"), ("second", "second")}


def test_tls_can_start_later_and_a_file_can_be_sent(vpc, contexts, tmp_path):
    content = os.urandom(600_000)
    (tmp_path / "file").write_bytes(content)

    def answer(plain):
        with plain.makefile("rb") as upload:
            received = upload.read(len(content))
        plain.sendall(b"go")
        with contexts.server.wrap_socket(plain, server_side=True) as secure:
            secure.sendall(received)
            secure.recv(1)

    async def main():
        reader, writer = await asyncio.open_connection(*vpc.server(answer))
        with closing(writer), (tmp_path / "file").open("rb") as file:
            await asyncio.get_running_loop().sendfile(writer.transport, file)
            await reader.readexactly(2)
            await writer.start_tls(contexts.client, server_hostname="localhost")
            assert await reader.readexactly(len(content)) == content

    vpc.run(main())
