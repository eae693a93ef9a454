"""StreamReader and StreamWriter behave the same on kernel sockets and on the stack."""

from __future__ import annotations

import asyncio
import gc
import hashlib
import random
import weakref
from collections.abc import Awaitable
from contextlib import suppress
from typing import Any

import pytest

from juneau.netstack.aio.connection_data_pump import QUICK_US, READ_CHUNK
from juneau.netstack.limits import Limits
from tests.netstack.aio.aio_backends import SERVER, Backend, Pair, addr_of, is_reset
from tests.timing.waiting import until

Reader, Writer = asyncio.StreamReader, asyncio.StreamWriter
TOTAL = 4 * 1024 * 1024
MOST_WRITES = 1_200
"""Of 1,000 bytes, that is more than a send buffer takes."""


async def within(awaitable: Awaitable[Any], seconds: float = 20) -> Any:
    return await asyncio.wait_for(awaitable, seconds)


async def echo(reader: Reader, writer: Writer) -> None:
    while data := await reader.read(65536):
        writer.write(data)
        await writer.drain()
    writer.close()


async def end(server: Any, *writers: Writer) -> None:
    for writer in writers:
        writer.close()
    server.close()


async def test_echo(backend: Backend) -> None:
    server = await backend.start_server(echo)
    reader, writer = await backend.open_connection(addr_of(server))
    for message in (b"a", b"bc" * 700, b"d" * 70_000):
        writer.write(message)
        assert await within(reader.readexactly(len(message))) == message
    writer.write_eof()
    assert await within(reader.read()) == b""
    await end(server, writer)
    await within(writer.wait_closed())


@pytest.mark.parametrize("chunk", [1_000, 65_536, 1_000_000])
async def test_upload(backend: Backend, chunk: int) -> None:
    digest: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    async def handle(reader: Reader, writer: Writer) -> None:
        sha, size = hashlib.sha256(), 0
        while data := await reader.read(262_144):
            sha.update(data)
            size += len(data)
        digest.set_result(f"{size} {sha.hexdigest()}")
        writer.close()

    server = await backend.start_server(handle)
    _, writer = await backend.open_connection(addr_of(server))
    await _send_all(writer, chunk)
    writer.close()
    assert await within(digest) == _expected(chunk)
    server.close()


@pytest.mark.parametrize("chunk", [1_000, 65_536, 1_000_000])
async def test_download(backend: Backend, chunk: int) -> None:
    async def handle(reader: Reader, writer: Writer) -> None:
        await _send_all(writer, chunk)
        writer.close()

    server = await backend.start_server(handle)
    reader, writer = await backend.open_connection(addr_of(server))
    data = await within(reader.read())
    assert f"{len(data)} {hashlib.sha256(data).hexdigest()}" == _expected(chunk)
    await end(server, writer)


def _chunks(size: int) -> list[bytes]:
    return [(i % 65_521).to_bytes(4, "big") * (size // 4) for i in range(min(TOTAL // size, MOST_WRITES))]


def _expected(size: int) -> str:
    data = b"".join(_chunks(size))
    return f"{len(data)} {hashlib.sha256(data).hexdigest()}"


async def _send_all(writer: Writer, size: int) -> None:
    for piece in _chunks(size):
        writer.write(piece)
        await within(writer.drain())


async def test_both_ways_at_once(backend: Backend) -> None:
    async def handle(reader: Reader, writer: Writer) -> None:
        sending = asyncio.create_task(_send_all(writer, 65_536))
        received = await reader.read()
        await sending
        writer.write(len(received).to_bytes(4, "big"))
        writer.close()

    server = await backend.start_server(handle)
    reader, writer = await backend.open_connection(addr_of(server))
    sending = asyncio.create_task(_send_all(writer, 65_536))
    size = len(b"".join(_chunks(65_536)))
    data = await within(reader.readexactly(size))
    assert data == b"".join(_chunks(65_536))
    await within(sending)
    writer.write_eof()
    assert await within(reader.read()) == size.to_bytes(4, "big")
    await end(server, writer)


async def test_the_client_half_closes_before_the_response(backend: Backend) -> None:
    async def handle(reader: Reader, writer: Writer) -> None:
        request = await reader.read()
        writer.write(request * 500)
        writer.close()

    server = await backend.start_server(handle)
    reader, writer = await backend.open_connection(addr_of(server))
    assert writer.can_write_eof()
    writer.write(b"x" * 100)
    writer.write_eof()
    assert await within(reader.read()) == b"x" * 50_000
    await end(server, writer)
    await within(writer.wait_closed())


async def test_the_server_half_closes_before_the_client_sends(backend: Backend) -> None:
    received: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    async def handle(reader: Reader, writer: Writer) -> None:
        writer.write(b"greeting")
        writer.write_eof()
        received.set_result(await reader.read())
        writer.close()

    server = await backend.start_server(handle)
    reader, writer = await backend.open_connection(addr_of(server))
    assert await within(reader.read()) == b"greeting"
    assert not writer.is_closing()
    writer.write(b"y" * 100_000)
    await within(writer.drain())
    writer.close()
    assert await within(received) == b"y" * 100_000
    server.close()


async def test_write_after_write_eof(backend: Backend) -> None:
    server = await backend.start_server(echo)
    _, writer = await backend.open_connection(addr_of(server))
    writer.write_eof()
    writer.write_eof()
    with pytest.raises(RuntimeError):
        writer.write(b"x")
    await end(server, writer)


async def test_close_with_data_pending_loses_nothing(backend: Backend) -> None:
    size = 6_000_000

    async def handle(reader: Reader, writer: Writer) -> None:
        writer.write(bytes(size))
        assert writer.transport.get_write_buffer_size() > 0
        writer.close()
        assert writer.is_closing()
        await writer.wait_closed()

    server = await backend.start_server(handle)
    reader, writer = await backend.open_connection(addr_of(server))
    assert len(await within(reader.read())) == size
    await end(server, writer)


async def test_a_reset_wakes_a_waiting_reader(backend: Backend) -> None:
    """Both backends send RST if data is unread at `abort`. Otherwise a kernel transport would send FIN."""

    async def handle(reader: Reader, writer: Writer) -> None:
        writer.transport.pause_reading()
        writer.write(b"go")
        await asyncio.sleep(0.05)
        writer.transport.abort()

    server = await backend.start_server(handle)
    reader, writer = await backend.open_connection(addr_of(server))
    assert await within(reader.read(10)) == b"go"
    writer.write(b"never read")
    with pytest.raises(ConnectionResetError) as caught:
        await within(reader.read(10))
    assert is_reset(caught.value)
    with pytest.raises(ConnectionResetError):
        await within(writer.drain())
    with pytest.raises(ConnectionResetError):
        await within(writer.wait_closed())
    server.close()


async def test_abort_is_a_reset(pair: Pair) -> None:
    """A deliberate difference: the peer of a kernel transport would see EOF."""

    async def handle(reader: Reader, writer: Writer) -> None:
        await reader.read(1)
        writer.transport.abort()

    server = await pair.server.start_server(handle, port=80)
    reader, writer = await pair.client.open_connection("10.0.0.1", 80)
    writer.write(b"x")
    with pytest.raises(ConnectionResetError) as caught:
        await within(reader.read(10))
    assert is_reset(caught.value)
    server.close()


@pytest.mark.parametrize("how", ["close", "abort"])
async def test_closing_our_side_wakes_a_waiting_reader(backend: Backend, how: str) -> None:
    async def handle(reader: Reader, writer: Writer) -> None:
        with suppress(ConnectionResetError):
            await reader.read()
        writer.close()

    server = await backend.start_server(handle)
    reader, writer = await backend.open_connection(addr_of(server))
    waiting = asyncio.create_task(reader.read(1))
    await asyncio.sleep(0.01)
    getattr(writer.transport, how)()
    assert await within(waiting) == b""
    await within(writer.wait_closed())
    server.close()


async def test_nothing_is_left_for_the_garbage_collector(pair: Pair) -> None:
    """Transports and protocols are in no reference cycle, so their memory is freed at once."""
    seen: list[weakref.ref[Any]] = []

    async def handle(reader: Reader, writer: Writer) -> None:
        seen.extend(
            (weakref.ref(writer.transport), weakref.ref(writer.transport.get_protocol()), weakref.ref(writer))
        )
        writer.write(await reader.read(1))
        writer.close()

    server = await pair.server.start_server(handle, port=80)
    gc.disable()
    try:
        reader, writer = await pair.client.open_connection("10.0.0.1", 80)
        seen.append(weakref.ref(writer.transport))
        writer.write(b"x")
        assert await within(reader.read()) == b"x"
        writer.close()
        await within(writer.wait_closed())
        server.close()
        await within(server.wait_closed())
        del reader, writer
        await asyncio.sleep(0.01)
        assert [ref() for ref in seen] == [None] * 4
    finally:
        gc.enable()


async def test_cancelled_read_leaves_the_stream_usable(backend: Backend) -> None:
    server = await backend.start_server(echo)
    reader, writer = await backend.open_connection(addr_of(server))
    reading = asyncio.create_task(reader.read(10))
    await asyncio.sleep(0)
    reading.cancel()
    with pytest.raises(asyncio.CancelledError):
        await reading
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.01):
            await reader.readexactly(1)
    writer.write(b"still there")
    assert await within(reader.readexactly(11)) == b"still there"
    await end(server, writer)


async def test_backpressure_blocks_drain_and_cancelling_it_is_safe(backend: Backend) -> None:
    go = asyncio.Event()
    received: asyncio.Future[int] = asyncio.get_running_loop().create_future()

    async def handle(reader: Reader, writer: Writer) -> None:
        await go.wait()
        received.set_result(len(await reader.read()))
        writer.close()

    server = await backend.start_server(handle)
    _, writer = await backend.open_connection(addr_of(server))
    sent = 0
    blocked = False
    while not blocked:
        writer.write(bytes(65_536))
        sent += 65_536
        try:
            async with asyncio.timeout(0.25):
                await writer.drain()
        except TimeoutError:
            blocked = True
        assert sent < 16 * 1024 * 1024, "no backpressure"
    assert writer.transport.get_write_buffer_size() > writer.transport.get_write_buffer_limits()[0]
    go.set()
    await within(writer.drain())
    writer.close()
    assert await within(received) == sent
    server.close()


async def test_reader_limits(backend: Backend) -> None:
    async def handle(reader: Reader, writer: Writer) -> None:
        writer.write(b"line\n" + b"z" * 300 + b"\nrest")
        writer.close()

    server = await backend.start_server(handle)
    reader, writer = await backend.open_connection(addr_of(server), limit=100)
    assert await within(reader.readline()) == b"line\n"
    with pytest.raises(asyncio.LimitOverrunError):
        await within(reader.readuntil(b"\n"))
    assert await within(reader.readexactly(301)) == b"z" * 300 + b"\n"
    with pytest.raises(asyncio.IncompleteReadError) as caught:
        await within(reader.readexactly(10))
    assert caught.value.partial == b"rest"
    assert reader.at_eof()
    await end(server, writer)


async def test_writelines_and_bytes_like(backend: Backend) -> None:
    server = await backend.start_server(echo)
    reader, writer = await backend.open_connection(addr_of(server))
    writer.writelines([b"one ", bytearray(b"two "), memoryview(b"three "), b""])
    writer.writelines(bytes([65 + i % 26]) * 50_000 for i in range(4))
    buffer = bytearray(b"kept")
    writer.write(buffer)
    buffer[:] = b"XXXX"  # the transport must have taken a copy
    expected = b"one two three " + b"".join(bytes([65 + i]) * 50_000 for i in range(4)) + b"kept"
    assert await within(reader.readexactly(len(expected))) == expected
    writer.write(b"")
    await end(server, writer)


async def test_type_errors_send_nothing(backend: Backend) -> None:
    server = await backend.start_server(echo)
    reader, writer = await backend.open_connection(addr_of(server))
    for wrong in ("text", 3, [b"x"]):
        with pytest.raises(TypeError):
            writer.write(wrong)  # type: ignore[arg-type]
    if backend.name == "juneau":  # uvloop, and asyncio of Python 3.15, keep the items before the wrong one
        with pytest.raises(TypeError):
            writer.writelines([b"good", "bad"])  # type: ignore[list-item]
    writer.write(b"only this")
    writer.write_eof()
    assert await within(reader.read()) == b"only this"
    await end(server, writer)


async def test_handler_that_fails_is_reported_and_closes(pair: Pair, errors: list[dict[str, Any]]) -> None:
    """asyncio does the same since 3.12; in 3.11, it leaves the connection open."""

    async def handle(reader: Reader, writer: Writer) -> None:
        writer.write(b"bye")
        raise ZeroDivisionError

    server = await pair.server.start_server(handle, port=80)
    reader, writer = await pair.client.open_connection("10.0.0.1", 80)
    assert await within(reader.read()) == b"bye"
    assert [type(e["exception"]) for e in errors] == [ZeroDivisionError]
    errors.clear()
    await end(server, writer)


async def test_handler_that_is_cancelled_closes(pair: Pair) -> None:
    async def handle(reader: Reader, writer: Writer) -> None:
        writer.write(b"bye")
        raise asyncio.CancelledError

    server = await pair.server.start_server(handle, port=80)
    reader, writer = await pair.client.open_connection("10.0.0.1", 80)
    assert await within(reader.read()) == b"bye"
    await end(server, writer)


async def test_plain_callback(backend: Backend) -> None:
    def handle(reader: Reader, writer: Writer) -> None:
        writer.write(b"sync")
        writer.close()

    server = await backend.start_server(handle)
    reader, writer = await backend.open_connection(addr_of(server))
    assert await within(reader.read()) == b"sync"
    await end(server, writer)


async def test_refused(backend: Backend) -> None:
    with pytest.raises(ConnectionRefusedError):
        await within(backend.open_connection(backend.free_address()))


async def test_extra_info(backend: Backend) -> None:
    seen: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

    async def handle(reader: Reader, writer: Writer) -> None:
        seen.set_result((writer.get_extra_info("peername"), writer.get_extra_info("sockname")))
        writer.close()

    server = await backend.start_server(handle)
    _, writer = await backend.open_connection(addr_of(server))
    mine = writer.get_extra_info("sockname"), writer.get_extra_info("peername")
    assert mine[1] == addr_of(server)
    assert await within(seen) == mine
    assert writer.get_extra_info("nothing") is None
    assert writer.get_extra_info("nothing", 7) == 7
    await end(server, writer)


async def test_many_at_once(backend: Backend) -> None:
    server = await backend.start_server(echo, backlog=200)

    async def client(number: int) -> None:
        reader, writer = await backend.open_connection(addr_of(server))
        message = number.to_bytes(4, "big") * 1_000
        writer.write(message)
        writer.write_eof()
        assert await reader.read() == message
        writer.close()
        await writer.wait_closed()

    await within(asyncio.gather(*(client(i) for i in range(100))))
    server.close()


@pytest.mark.parametrize(("us_per_read", "in_one_turn"), [(0, 3 * READ_CHUNK), (QUICK_US, READ_CHUNK)])
async def test_only_a_quick_reader_gets_all_waiting_data_in_one_iteration(
    us_per_read: int, in_one_turn: int
) -> None:
    now, sent = 0, random.randbytes(3 * READ_CHUNK)
    pair = Pair(offload=True, clock=lambda: now)
    await pair.server.start_server(lambda _, writer: (writer.write(sent), writer.close()), port=80)
    reader, writer = await pair.client.open_connection("10.0.0.1", 80)
    writer.transport.pause_reading()
    (conn,) = pair.client.stack.tcp.connections()
    await until(lambda: conn.recv_queue_bytes == len(sent))
    writer.transport.resume_reading()
    got = bytearray(await reader.read(1))
    at_next_turn: list[int] = []
    pair.loop.call_soon(lambda: at_next_turn.append(len(got)))
    while data := await reader.read(65_536):
        got += data
        now += us_per_read
    await asyncio.sleep(0)
    assert (got == sent, at_next_turn) == (True, [in_one_turn])
    pair.close()


async def test_a_reader_gets_no_eof_when_its_stack_is_closed(pair: Pair) -> None:
    accepted: asyncio.Queue[tuple[Reader, Writer]] = asyncio.Queue()
    await pair.server.start_server(lambda *streams: accepted.put_nowait(streams), port=80)
    of_client, writer = await pair.client.open_connection(SERVER, 80)
    writer.write(b"half a")
    of_server, _writer = await within(accepted.get())
    assert await within(of_server.readexactly(6)) == b"half a"
    pair.cut = True
    for stack, reader in ((pair.server, of_server), (pair.client, of_client)):
        stack.close()
        with pytest.raises(ConnectionAbortedError, match="the stack is closed"):
            await within(reader.read())


@pytest.mark.parametrize("size", [1e6, 100_000.5, float("inf")])
async def test_a_float_works_as_a_limit(size: float) -> None:
    pair = Pair(limits=Limits(rcv_buffer=size, connections=size))
    await pair.server.start_server(echo, port=80)
    reader, writer = await pair.client.open_connection(SERVER, 80)
    writer.write(b"abc")
    writer.write_eof()
    assert await within(reader.read()) == b"abc"
    pair.close()
