"""A worker's channel, with the test in the worker's place."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from juneau.node.workers.channel_to_worker import ChannelToWorker, Streams
from juneau.node.workers.throttle import Throttle
from juneau.worker_protocol import messages
from juneau.worker_protocol.attachment import ProcessStatus


@asynccontextmanager
async def channels(
    status=ProcessStatus,
) -> AsyncIterator[tuple[ChannelToWorker, asyncio.StreamReader, asyncio.StreamWriter]]:
    """Yield the daemon's end of a channel, and the worker's end."""
    ours, theirs = socket.socketpair()
    channel = ChannelToWorker(
        "test",
        Streams(*await asyncio.open_unix_connection(sock=ours), -1),
        lambda _: None,
        lambda _: None,
        status,
        Throttle(),
    )
    reader, writer = await asyncio.open_unix_connection(sock=theirs)
    try:
        yield channel, reader, writer
    finally:
        channel.hang_up()
        writer.close()


async def next_request(reader):
    """Return the daemon's next command that is no ping."""
    return await anext(each async for each in messages.read_all(reader) if each != ("ping",))
