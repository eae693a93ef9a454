"""Clients on kernel sockets reach a service of a `LocalNode`."""

import asyncio
import random
import socket
import struct
from contextlib import asynccontextmanager, closing

import pytest

from juneau.serve_local import relay
from juneau.serve_local.node import LocalNode
from juneau.services import TcpLimits
from juneau.services.framework import FunctionService
from tests.timing.waiting import until

DATA = random.Random(1).randbytes(1 << 20)


@asynccontextmanager
async def served(handle, *, offload=True, port=7, udp=False, connections=256):
    """Yield the local address that is relayed to `port`."""
    service = FunctionService(handle, **{"udp_ports" if udp else "tcp_ports": (7,)})
    service.tcp_limits = TcpLimits(connections_per_client=connections)
    node = LocalNode([service], offload=offload)
    relaying = relay.Relay(node.add_vpc("blue"))
    await node.start()
    [target] = node.addresses()
    relaying.add(sock := relay.listen(target.proto, 0), target._replace(port=port))
    try:
        yield sock.getsockname()
    finally:
        await relaying.close()
        await node.close()


@asynccontextmanager
async def both_ends(**options):
    """Yield the streams of the client and of the handler."""
    accepted = asyncio.Queue()

    async def handle(*streams):
        accepted.put_nowait(streams)
        await asyncio.Event().wait()

    async with served(handle, **options) as address:
        client = await asyncio.open_connection(*address)
        try:
            yield client, await accepted.get()
        finally:
            client[1].close()


either_way = pytest.mark.parametrize("order", [1, -1], ids=["client", "handler"])


async def test_the_handler_sees_the_pod():
    async with both_ends() as (_, (_, writer)):
        info = writer.get_extra_info
        assert (info("peername")[0], info("sockname")) == ("10.80.0.10", ("10.80.0.3", 7))
        assert (info("vpc"), info("tenant"), info("pod").name) == ("blue", (2, 2), "pod")


@either_way
@pytest.mark.parametrize("offload", [True, False])
async def test_half_close(order, offload):
    async with both_ends(offload=offload) as ends:
        first, second = ends[::order]
        for (_, writer), (reader, _) in (first, second), (second, first):
            writer.write(DATA)
            writer.write_eof()
            assert await reader.read() == DATA


@either_way
async def test_reset(order):
    async with both_ends() as ends:
        (_, writer), (reader, _) = ends[::order]
        if order == 1:
            linger = struct.pack("ii", 1, 0)
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
        writer.transport.abort()
        with pytest.raises(ConnectionResetError):
            await reader.read()


@pytest.mark.slow
@either_way
async def test_back_pressure(order):
    async with both_ends() as ends:
        (_, writer), (reader, _) = ends[::order]
        written = 0

        async def write():
            nonlocal written
            while written < 100:
                writer.write(DATA)
                await writer.drain()
                written += 1

        writing, before = asyncio.create_task(write()), -1
        while written != before:
            before = written
            for _ in range(1000):
                await asyncio.sleep(0)
        assert written < 50, "MiB, mostly in the kernel's buffers"
        for _ in range(100):
            assert await reader.readexactly(len(DATA)) == DATA
        await writing


async def read_all(address):
    reader, writer = await asyncio.open_connection(*address)
    with closing(writer):
        return await reader.read()


async def test_the_connection_limit_of_a_pod_applies():
    async with both_ends(connections=1) as ((_, writer), _):
        with pytest.raises(ConnectionResetError):
            await read_all(writer.get_extra_info("peername"))


async def test_a_closed_port_resets():
    async with served(print, port=8) as address:
        with pytest.raises(ConnectionResetError):
            await read_all(address)


async def test_nothing_is_left_of_ended_connections():
    async def greet(reader, writer):
        writer.write(b"hello")

    async with served(greet) as address:
        before = asyncio.all_tasks()
        assert await asyncio.gather(*(read_all(address) for _ in range(50))) == [b"hello"] * 50
        await until(lambda: asyncio.all_tasks() == before)


@pytest.mark.parametrize("size", [0, 1, 1500, 65_507])
async def test_each_udp_client_gets_its_own_reply(size, monkeypatch):
    monkeypatch.setattr(relay, "UDP_CLIENTS", 2)
    loop = asyncio.get_running_loop()

    async def ask(address, data):
        with relay.listen(relay.Protocol.UDP, 0) as sock:
            sock.setblocking(False)
            sock.sendto(data, address)
            assert await loop.sock_recvfrom(sock, 1 << 16) == (data[::-1], address)

    async with served(lambda request, _: request.payload[::-1], udp=True) as address:
        for _ in range(3):
            await asyncio.gather(ask(address, DATA[:size]), ask(address, DATA[1 : size + 1]))
