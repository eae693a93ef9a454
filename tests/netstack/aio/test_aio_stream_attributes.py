"""To save memory, our streams do not call asyncio's constructors, but they have the same attributes."""

from __future__ import annotations

import asyncio

import pytest

from juneau.netstack.aio.streams import StreamProtocol, StreamWriter

NEVER_READ = {"_complete_fut"}


class ClosedTransport(asyncio.Transport):
    def is_closing(self) -> bool:
        return True  # since 3.13, a garbage-collected writer closes its transport if this is False


async def protocols() -> tuple[asyncio.StreamReaderProtocol, StreamProtocol, asyncio.StreamReader]:
    reader = asyncio.StreamReader()
    return asyncio.StreamReaderProtocol(reader), StreamProtocol(reader), reader


async def test_protocol_and_writer_have_all_attributes_of_asyncios():
    theirs, ours, reader = await protocols()
    transport = ClosedTransport()
    loop = asyncio.get_running_loop()
    pairs = [
        (theirs, ours),
        (asyncio.StreamWriter(transport, theirs, reader, loop), StreamWriter(transport, ours, reader, loop)),
    ]
    for their, our in pairs:
        missing = [name for name in vars(their) if not hasattr(our, name)]
        assert set(missing) <= NEVER_READ


@pytest.mark.parametrize("error", [None, ConnectionResetError()])
@pytest.mark.parametrize("waiting", ["before", "after"])
async def test_wait_closed(error, waiting):
    _, protocol, reader = await protocols()
    writer = StreamWriter(ClosedTransport(), protocol, reader, asyncio.get_running_loop())
    if waiting == "before":
        waiter = asyncio.create_task(writer.wait_closed())
        await asyncio.sleep(0)
        assert not waiter.done()
        protocol.connection_lost(error)
    else:
        protocol.connection_lost(error)
        waiter = asyncio.create_task(writer.wait_closed())
    assert (await asyncio.gather(waiter, return_exceptions=True)) == [error]
