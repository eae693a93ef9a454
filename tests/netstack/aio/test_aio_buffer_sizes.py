"""`TcpTransport.set_buffer_sizes`."""

from __future__ import annotations

import asyncio

import pytest

from tests.netstack.aio.aio_backends import Pair
from tests.timing.waiting import until


async def test_one_connection_can_have_smaller_buffers() -> None:
    sizes = []

    class Counting(asyncio.Protocol):
        def connection_made(self, transport) -> None:
            transport.set_buffer_sizes(read=1000)

        def data_received(self, data: bytes) -> None:
            sizes.append(len(data))

    pair = Pair(offload=True)
    server = await pair.server.create_server(Counting, port=80)
    _, writer = await pair.client.open_connection("10.0.0.1", 80)
    writer.transport.set_buffer_sizes(send=4000)
    writer.write(bytes(50_000))
    assert writer.transport.get_write_buffer_size() == 46_000
    await until(lambda: sum(sizes) == 50_000)
    assert max(sizes) == 1000
    with pytest.raises(ValueError, match="read >= 1"):
        writer.transport.set_buffer_sizes(read=0)
    writer.close()
    server.close()
