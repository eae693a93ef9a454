"""Two stacks of `open_stack` that queues join."""

import asyncio
from contextlib import asynccontextmanager

from juneau.netstack.aio import open_stack


def queues():
    one, other = asyncio.Queue(), asyncio.Queue(4)
    return {"read": one.get, "write": other.put}, {"read": other.get, "write": one.put_nowait}


@asynccontextmanager
async def two_stacks(**options):
    near, far = queues()
    async with (
        open_stack("10.0.0.1", "fd00::1", **near) as client,
        open_stack("10.0.0.2", "fd00::2", **far, **options) as server,
    ):
        yield client, server


class Datagrams(asyncio.DatagramProtocol):
    def __init__(self):
        self.queue = asyncio.Queue()

    def datagram_received(self, data, addr):
        self.queue.put_nowait((data, addr))

    def error_received(self, exc):
        self.queue.put_nowait(exc)
