"""A worker's channel, with the test in the worker's place."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from juneau.node.workers.channel_to_worker import ChannelToWorker


@asynccontextmanager
async def channels() -> AsyncIterator[tuple[ChannelToWorker, asyncio.StreamReader, asyncio.StreamWriter]]:
    """Yield the daemon's end of a channel, and the worker's end."""
    ours, theirs = socket.socketpair()
    channel = ChannelToWorker(
        "test", *await asyncio.open_unix_connection(sock=ours), lambda *_: None, lambda _: None
    )
    reader, writer = await asyncio.open_unix_connection(sock=theirs)
    try:
        yield channel, reader, writer
    finally:
        channel.close()
        writer.close()
