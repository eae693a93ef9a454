"""`loop.sendfile` starts at its offset, wherever the file's position is, as it does on a kernel socket."""

import asyncio
import socket
import tempfile

import pytest

from juneau.testing.network import Network
from tests.netstack.aio.aio_backends import SERVER, Pair

each_offset = pytest.mark.parametrize(("offset", "expected"), [(0, b"report"), (2, b"port")])


@pytest.fixture
def just_written():
    with tempfile.TemporaryFile() as file:
        file.write(b"report")
        file.flush()
        yield file


async def download(file, offset, server_side=asyncio, client_side=asyncio, host="127.0.0.1"):
    async def export(reader, writer):
        await asyncio.get_running_loop().sendfile(writer.transport, file, offset)
        writer.close()

    async with await server_side.start_server(export, host, 0) as server:
        reader, writer = await client_side.open_connection(*server.sockets[0].getsockname())
        received = await reader.read()
        writer.close()
    return received


@each_offset
def test_on_the_kernel(just_written, offset, expected):
    assert asyncio.run(download(just_written, offset)) == expected


@each_offset
def test_on_a_stack(just_written, offset, expected):
    async def main():
        pair = Pair()
        try:
            return await download(just_written, offset, pair.server, pair.client, SERVER)
        finally:
            pair.close()

    assert asyncio.run(main()) == expected


@each_offset
def test_in_the_kit(just_written, offset, expected):
    with Network() as net:
        assert net.run(download(just_written, offset), on=net.host("server")) == expected


@each_offset
def test_sock_sendfile_in_the_kit(just_written, offset, expected):
    async def main():
        loop = asyncio.get_running_loop()
        with socket.create_server(("127.0.0.1", 7000)) as listener:
            listener.setblocking(False)
            reader, writer = await asyncio.open_connection("127.0.0.1", 7000)
            accepted, _ = await loop.sock_accept(listener)
        with accepted:
            await loop.sock_sendfile(accepted, just_written, offset)
        received = await reader.read()
        writer.close()
        return received

    with Network() as net:
        assert net.run(main(), on=net.host("server")) == expected
