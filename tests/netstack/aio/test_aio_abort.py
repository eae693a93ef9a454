"""`abort()` delivers what the stack has taken, as a kernel does. RST follows within a bounded time."""

import asyncio
import random

import pytest

from juneau.netstack.aio import delayed_reset
from tests.stand_ins.linked_stacks import two_stacks
from tests.timing.waiting import until

DATA = random.Random(1).randbytes(5_000_000)


class Collects(asyncio.Protocol):
    def __init__(self):
        self.data, self.has_eof = bytearray(), False
        self.lost = asyncio.get_running_loop().create_future()

    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, data):
        self.data += data

    def eof_received(self):
        self.has_eof = True

    def connection_lost(self, exc):
        self.lost.set_result(exc)


@pytest.fixture(params=["the server aborts", "the client aborts"])
async def ends(request, monkeypatch):
    """The protocol that aborts, and its peer."""
    monkeypatch.setattr(delayed_reset, "READING_S", 0.001)
    async with two_stacks(linger_s=0) as (client, server):
        both = [Collects(), Collects()]
        await server.create_server(lambda: both[0], port=7)
        await client.create_connection(lambda: both[1], "10.0.0.2", 7)
        await until(lambda: hasattr(both[0], "transport"))
        yield both if "server" in request.param else both[::-1]


@pytest.mark.parametrize("size", [100, 200_000])
async def test_the_data_arrives_and_then_the_reset(ends, size):
    aborting, peer = ends
    aborting.transport.write(DATA[:size])
    aborting.transport.abort()
    peer.transport.write(b"the peer goes on sending" * 5_000)
    assert await aborting.lost is None
    assert isinstance(await peer.lost, ConnectionResetError)
    assert (peer.data, peer.has_eof) == (DATA[:size], False)


async def test_only_the_write_buffer_is_dropped_and_no_fin_hides_that(ends):
    aborting, peer = ends
    aborting.transport.set_buffer_sizes(send=50_000)
    aborting.transport.writelines([DATA[:30_000], DATA[30_000:70_000], DATA[70_000:]])
    aborting.transport.write_eof()
    aborting.transport.abort()
    assert isinstance(await peer.lost, ConnectionResetError)
    assert (peer.data, peer.has_eof) == (DATA[:50_000], False)


async def test_a_peer_that_does_not_read_gets_the_reset_too(ends, monkeypatch):
    monkeypatch.setattr(delayed_reset, "DELIVERY_S", 0.05)
    aborting, peer = ends
    peer.transport.pause_reading()
    aborting.transport.write(DATA)
    aborting.transport.abort()
    await until(lambda: isinstance(peer.transport.get_extra_info("tcp_error"), ConnectionResetError))


async def test_a_protocol_without_a_write_buffer_closes_normally_with_abort(ends):
    aborting, peer = ends
    aborting.transport.set_write_buffer_limits(0)
    aborting.transport.write(DATA[:200_000])
    aborting.transport.abort()
    assert await peer.lost is None
    assert (peer.data, peer.has_eof) == (DATA[:200_000], True)


async def test_a_stream_is_reset_whatever_its_limits_are():
    async def fail(_, writer):
        writer.transport.set_write_buffer_limits(0)
        writer.write(b"half")
        writer.transport.abort()

    async with two_stacks() as (client, server):
        await server.start_server(fail, port=7)
        reader, _ = await client.open_connection("10.0.0.2", 7)
        await asyncio.sleep(0)
        assert await reader.readexactly(4) == b"half"
        with pytest.raises(ConnectionResetError):
            await reader.read()
