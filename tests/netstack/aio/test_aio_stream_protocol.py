"""Our stream protocol and writer react to a transport's calls as asyncio's do."""

import asyncio
import weakref
from itertools import permutations
from unittest.mock import AsyncMock, Mock

import pytest

from juneau.netstack.aio import streams
from juneau.netstack.aio.streams import StreamProtocol, StreamReader, StreamWriter
from tests.timing.waiting import settle


def fake_transport(**extra):
    return Mock(asyncio.Transport, get_extra_info=extra.get, is_closing=lambda: False)


async def drain_results(protocol_class, writer_class, events, has_reader):
    """Start a `drain` after each event, and return how each has ended."""
    reader, transport = asyncio.StreamReader(), fake_transport()
    protocol = protocol_class(reader)
    protocol.connection_made(transport)
    loop = asyncio.get_running_loop()
    writer = writer_class(transport, protocol, reader if has_reader else None, loop)

    drains = []
    for event in events:
        if event == "pause":
            protocol.pause_writing()
        elif event == "fail the reader":
            reader.set_exception(KeyError())
        elif event == "reset":
            protocol.connection_lost(BrokenPipeError())
        elif event == "cancel and lose":
            for drain in drains:
                drain.cancel()
            protocol.connection_lost(None)
        drains.append(asyncio.create_task(writer.drain()))
        if event == "close":
            transport.is_closing = lambda: True
            loop.call_soon(protocol.connection_lost, None)
        await settle()

    transport.is_closing = lambda: True  # otherwise the writer's `__del__` warns
    assert all(drain.done() for drain in drains)
    return [type(each) for each in await asyncio.gather(*drains, return_exceptions=True)]


@pytest.mark.parametrize("has_reader", [True, False])
@pytest.mark.parametrize("end", ["close", "reset", "cancel and lose"])
async def test_drain_ends_as_asyncios(end, has_reader):
    for before in [(), *permutations(["pause", "fail the reader"])]:
        events = *before, end
        theirs = await drain_results(asyncio.StreamReaderProtocol, asyncio.StreamWriter, events, has_reader)
        assert await drain_results(StreamProtocol, StreamWriter, events, has_reader) == theirs, events


@pytest.mark.parametrize("protocol_class", [asyncio.StreamReaderProtocol, StreamProtocol])
@pytest.mark.parametrize(("context", "stays_open"), [(None, True), ("a context", False)])
async def test_calls_without_a_reader_or_after_the_end_are_ignored(protocol_class, context, stays_open):
    protocol = protocol_class(asyncio.StreamReader())  # the reader is freed at once
    for _ in range(2):
        protocol.connection_made(fake_transport(sslcontext=context))
        protocol.data_received(b"late")
        assert protocol.eof_received() == stays_open
        protocol.connection_lost(None)


@pytest.mark.parametrize("state", ["pending", "cancelled", "failed"])
async def test_an_abandoned_wait_closed_logs_nothing(state, errors):
    protocol = StreamProtocol(StreamReader())
    waiter = protocol._get_close_waiter(None)
    if state == "cancelled":
        waiter.cancel()
    if state != "pending":
        protocol.connection_lost(BrokenPipeError())

    protocol.__del__()
    del protocol, waiter
    assert errors == []


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_the_end_of_a_handler_closes_nothing_that_was_passed_on_or_lost(is_cancelled, errors):
    async def handle(reader, writer):
        kept.append(writer)
        if is_cancelled:
            protocol.connection_lost(None)
            protocol.data_received(b"late")
            raise asyncio.CancelledError

    kept, transport = [], fake_transport()
    protocol = StreamProtocol(StreamReader(), handle)
    protocol.connection_made(transport)
    await settle()
    transport.close.assert_not_called()
    assert errors == []

    transport.is_closing = lambda: True
    reader = weakref.ref(kept.pop()._reader)
    assert reader() is None


async def test_start_tls_drains_first_and_then_moves_the_stream_to_the_new_transport(monkeypatch):
    reader, plain, encrypted = StreamReader(limit=10), fake_transport(), fake_transport()
    monkeypatch.setattr(streams, "start_tls", AsyncMock(return_value=encrypted))
    protocol = StreamProtocol(reader)
    protocol.connection_made(plain)
    writer = StreamWriter(plain, protocol, reader, asyncio.get_running_loop())
    protocol.data_received(b"banner")

    protocol.pause_writing()
    upgrade = asyncio.create_task(writer.start_tls(None))
    await settle()
    assert not upgrade.done()
    protocol.resume_writing()
    await upgrade
    assert not streams.start_tls.call_args.kwargs["server_side"]

    protocol.data_received(bytes(100))
    encrypted.pause_reading.assert_called_once()
    assert protocol._transport is encrypted
    assert not protocol.eof_received()  # TLS has no half-close
    encrypted.is_closing = lambda: True
