"""A protocol gets the same calls in the same order on kernel sockets and on the stack."""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
from typing import Any

import pytest

from juneau.netstack.limits import MIB, Limits
from tests.netstack.aio.aio_backends import (
    SERVER,
    Backend,
    Pair,
    Recorder,
    addr_of,
    is_reset,
    is_uvloop_kernel,
)
from tests.timing.waiting import until


async def within(awaitable: Any, seconds: float = 10) -> Any:
    return await asyncio.wait_for(awaitable, seconds)


class Link:
    """One connection with a Recorder at both ends."""

    def __init__(self, backend: Backend, **keep: bool | None) -> None:
        self.backend, self.keep = backend, keep

    async def __aenter__(self) -> Link:
        accepted: asyncio.Queue[Recorder] = asyncio.Queue()

        def factory() -> Recorder:
            accepted.put_nowait(Recorder(keep_open=self.keep.get("server")))
            return accepted._queue[-1]  # type: ignore[attr-defined]

        self.listener = await self.backend.create_server(factory)
        _, self.client = await self.backend.create_connection(
            lambda: Recorder(keep_open=self.keep.get("client")), addr_of(self.listener)
        )
        self.server = await within(accepted.get())
        await within(self.server.made)
        return self

    async def __aexit__(self, *_: object) -> None:
        for end in (self.server, self.client):
            end.transport.abort()
        for end in (self.server, self.client):
            await within(end.lost)
        self.listener.close()
        await within(self.listener.wait_closed())


async def test_order_of_calls(backend: Backend) -> None:
    async with Link(backend) as link:
        link.client.transport.write(b"x" * 200_000)
        link.client.transport.write_eof()
        await within(link.server.eof)
        assert await within(link.server.lost) is None
        assert await within(link.client.lost) is None
        assert link.server.calls == ["made", "data", "eof", "lost"]
        assert link.client.calls == ["made", "eof", "lost"]
        assert len(link.server.data) == 200_000


async def test_eof_received_true_keeps_the_transport_open(backend: Backend) -> None:
    async with Link(backend, server=True) as link:
        link.client.transport.write_eof()
        await within(link.server.eof)
        await asyncio.sleep(0.02)
        assert link.server.calls == ["made", "eof"]
        assert not link.server.transport.is_closing()
        link.server.transport.write(b"answer")
        assert await link.client.has(6) == b"answer"
        link.server.transport.close()
        assert await within(link.client.lost) is None


async def test_after_eof_both_ways_the_transport_stays_open(backend: Backend) -> None:
    async with Link(backend, server=True, client=True) as link:
        link.client.transport.write_eof()
        await within(link.server.eof)
        link.server.transport.write_eof()
        await within(link.client.eof)
        await asyncio.sleep(0.05)
        assert link.server.calls == link.client.calls == ["made", "eof"]
        for end in (link.server, link.client):
            end.transport.close()
            assert await within(end.lost) is None


async def test_unread_data_is_delivered_after_both_fins(backend: Backend) -> None:
    """Reading is paused until both FINs are acknowledged. The data is still delivered, then EOF."""
    async with Link(backend, server=True, client=True) as link:
        link.server.transport.pause_reading()
        link.client.transport.write(b"wait" * 1_000)
        link.client.transport.write_eof()
        await asyncio.sleep(0.02)
        link.server.transport.write_eof()
        await within(link.client.eof)
        link.client.transport.close()
        await asyncio.sleep(0.05)
        assert link.server.calls == ["made"]
        link.server.transport.resume_reading()
        await within(link.server.eof)
        assert link.server.data == b"wait" * 1_000
        assert link.server.calls == ["made", "data", "eof"]


async def test_pause_and_resume_reading(backend: Backend) -> None:
    async with Link(backend) as link:
        transport = link.server.transport
        assert transport.is_reading()
        transport.pause_reading()
        transport.pause_reading()
        assert not transport.is_reading()
        link.client.transport.write(b"wait for it")
        await asyncio.sleep(0.05)
        assert link.server.data == b""
        transport.resume_reading()
        transport.resume_reading()
        assert link.server.data == b"", "delivered from inside resume_reading"
        assert await link.server.has(11) == b"wait for it"


async def test_pausing_inside_data_received(backend: Backend) -> None:
    async with Link(backend) as link:
        server = link.server
        deliveries: list[int] = []

        def one_then_pause(data: bytes) -> None:
            assert server.transport.is_reading()
            server.transport.pause_reading()
            deliveries.append(len(data))
            asyncio.get_running_loop().call_soon(server.transport.resume_reading)

        server.on_data = one_then_pause
        link.client.transport.write(bytes(1_500_000))

        await within(until(lambda: sum(deliveries) == 1_500_000))
        assert max(deliveries) <= 256 * 1024


async def test_a_paused_reader_closes_the_window(backend: Backend) -> None:
    async with Link(backend) as link:
        link.server.transport.pause_reading()
        transport = link.client.transport
        transport.write(bytes(12 * 1024 * 1024))
        await asyncio.sleep(0.1)
        assert transport.get_write_buffer_size() > 2 * 1024 * 1024
        link.server.transport.resume_reading()
        assert len(await link.server.has(12 * 1024 * 1024)) == 12 * 1024 * 1024
        assert link.client.calls[-2:] == ["pause", "resume"]


async def test_write_buffer_limits(backend: Backend) -> None:
    async with Link(backend) as link:
        transport = link.client.transport
        if not is_uvloop_kernel(backend):
            assert transport.get_write_buffer_limits() == (16 * 1024, 64 * 1024)
        assert transport.get_write_buffer_size() == 0
        transport.set_write_buffer_limits(high=1_000)
        assert transport.get_write_buffer_limits() == (250, 1_000)
        transport.set_write_buffer_limits(low=100)
        assert transport.get_write_buffer_limits() == (100, 400)
        for wrong in ({"high": 1, "low": 2}, {"high": -1}):
            with pytest.raises(ValueError):
                transport.set_write_buffer_limits(**wrong)


async def test_every_pause_writing_is_followed_by_resume_writing(backend: Backend) -> None:
    async with Link(backend) as link:
        link.server.transport.pause_reading()
        transport = link.client.transport
        transport.set_write_buffer_limits(high=0)
        for _ in range(48):
            transport.write(bytes(262_144))
        assert link.client.calls == ["made", "pause"]
        link.server.transport.resume_reading()
        await link.server.has(48 * 262_144)
        await until(lambda: link.client.calls[-1] == "resume")
        assert link.client.calls == ["made", "pause", "resume"]
        assert transport.get_write_buffer_size() == 0


async def test_close_is_reported_once_and_later_writes_are_ignored(backend: Backend) -> None:
    async with Link(backend) as link:
        transport = link.client.transport
        transport.write(b"last")
        transport.close()
        transport.close()
        assert transport.is_closing()
        assert not transport.is_reading()
        transport.pause_reading()
        transport.resume_reading()
        transport.write_eof()
        assert await within(link.client.lost) is None
        assert await within(link.server.lost) is None
        assert link.client.calls == ["made", "lost"]
        assert link.server.calls == ["made", "data", "eof", "lost"]
        if not is_uvloop_kernel(backend):  # uvloop raises "the handler is closed"
            transport.abort()
            transport.write(b"ignored")
            assert transport.get_write_buffer_size() == 0


async def test_writes_to_a_lost_connection_are_logged_from_the_fifth(
    backend: Backend, caplog: pytest.LogCaptureFixture
) -> None:
    if is_uvloop_kernel(backend):
        pytest.skip("uvloop raises RuntimeError for a write to a closed handle")
    async with Link(backend) as link:
        transport = link.client.transport
        transport.abort()
        await within(link.client.lost)
        with caplog.at_level(logging.WARNING):
            for _ in range(4):
                transport.write(b"x")
            quiet = len(caplog.records)
            for _ in range(4):
                transport.write(b"x")
        assert (quiet, bool(caplog.records)) == (0, True)


async def test_abort_drops_unsent_data(backend: Backend) -> None:
    async with Link(backend) as link:
        link.server.transport.pause_reading()
        link.client.transport.write(bytes(12 * 1024 * 1024))
        link.client.transport.abort()
        assert link.client.transport.is_closing()
        assert link.client.calls[-1] != "lost", "connection_lost comes from the loop"
        assert await within(link.client.lost) is None


async def test_reset_while_writing(backend: Backend) -> None:
    """The peer closes with unread data, so it sends RST. Each side gets `connection_lost` once."""
    async with Link(backend) as link:
        link.server.transport.pause_reading()
        link.client.transport.write(b"never read")
        await asyncio.sleep(0.05)
        link.server.transport.close()
        assert await within(link.server.lost) is None
        error = await within(link.client.lost)
        assert is_reset(error)
        assert link.client.calls == ["made", "lost"]


async def test_a_reset_waits_until_paused_reading_resumes(backend: Backend) -> None:
    async with Link(backend) as link:
        for end in (link.server, link.client):
            end.transport.pause_reading()
        link.server.transport.write(b"never read")
        await asyncio.sleep(0.05)
        link.client.transport.write(b"last words")
        link.client.transport.close()
        await asyncio.sleep(0.05)
        assert link.server.calls == ["made"]
        link.server.transport.resume_reading()
        error = await within(link.server.lost)
        assert link.server.data == b"last words"
        assert is_reset(error) or is_uvloop_kernel(backend)  # libuv takes POLLHUP after data for EOF


async def test_a_task_answers_a_client_that_has_half_closed(backend: Backend) -> None:
    async with Link(backend) as link, asyncio.TaskGroup() as tasks:

        async def answer(data: bytes) -> None:
            link.server.transport.write(data.upper())

        link.server.on_data = lambda data: tasks.create_task(answer(data))
        link.client.transport.write(b"ping")
        link.client.transport.write_eof()
        await within(link.client.lost)
        assert link.client.data == b"PING"


async def test_set_protocol(backend: Backend) -> None:
    async with Link(backend) as link:
        other = Recorder()
        other.connection_made(link.server.transport)
        assert link.server.transport.get_protocol() is link.server
        link.server.transport.set_protocol(other)
        assert link.server.transport.get_protocol() is other
        link.client.transport.write(b"to the other")
        assert await other.has(12) == b"to the other"
        link.client.transport.close()
        assert await within(other.lost) is None
        assert link.server.calls == ["made"]
        link.server.connection_lost(None)  # `Link.__aexit__` waits for it


class Buffered(asyncio.BufferedProtocol):
    def __init__(self, size: int) -> None:
        self.buffer = bytearray(size)
        self.data = bytearray()
        self.sizes: list[int] = []
        self.eof: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def get_buffer(self, sizehint: int) -> bytearray:
        self.sizes.append(sizehint)
        return self.buffer

    def buffer_updated(self, nbytes: int) -> None:
        assert 0 < nbytes <= len(self.buffer)
        self.data += self.buffer[:nbytes]
        self.buffer.extend(b"")  # raises BufferError if the transport still holds a view

    def eof_received(self) -> None:
        self.eof.set_result(None)


@pytest.mark.parametrize("size", [1, 999, 300_000])
async def test_buffered_protocol(backend: Backend, size: int) -> None:
    made: list[Buffered] = []

    def factory() -> Buffered:
        made.append(Buffered(size))
        return made[-1]

    server = await backend.create_server(factory)
    transport, _ = await backend.create_connection(asyncio.Protocol, addr_of(server))
    payload = bytes(range(256)) * (4 if size == 1 else 1_000)
    transport.write(payload)
    transport.close()
    await until(lambda: made)
    await within(made[0].eof)
    assert made[0].data == payload
    server.close()


@pytest.mark.parametrize("method", ["on_data", "on_eof"])
async def test_an_exception_in_the_protocol_is_reported_and_closes(
    backend: Backend, errors: list[dict[str, Any]], method: str
) -> None:
    async with Link(backend) as link:

        def fail(*_: object) -> None:
            raise ZeroDivisionError

        setattr(link.server, method, fail)
        link.client.transport.write(b"x")
        link.client.transport.write_eof()
        error = await within(link.server.lost)
        assert isinstance(error, ZeroDivisionError)
        assert [type(e["exception"]) for e in errors] == [ZeroDivisionError]
        errors.clear()
        await within(link.client.lost)


async def test_empty_get_buffer(backend: Backend, errors: list[dict[str, Any]]) -> None:
    lost: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

    class Empty(asyncio.BufferedProtocol):
        def get_buffer(self, sizehint: int) -> bytearray:
            return bytearray()

        def connection_lost(self, exc: Exception | None) -> None:
            lost.set_result(exc)

    server = await backend.create_server(Empty)
    transport, _ = await backend.create_connection(asyncio.Protocol, addr_of(server))
    transport.write(b"x")
    assert isinstance(await within(lost), RuntimeError)
    assert len(errors) == 1
    errors.clear()
    transport.close()
    server.close()


# Features that only the stack has


async def test_send_queue_up_to_the_limit_counts_as_in_the_kernel() -> None:
    pair = Pair(snd_limit=100_000)
    server = await pair.server.create_server(Recorder, port=80)
    transport, protocol = await pair.client.create_connection(Recorder, SERVER, 80)
    pair.cut = True
    transport.write(bytes(100_000))
    assert transport.get_write_buffer_size() == 0
    transport.write(bytes(65_536))
    assert (transport.get_write_buffer_size(), protocol.calls) == (65_536, ["made"])
    transport.write(b"x")
    assert (transport.get_write_buffer_size(), protocol.calls) == (65_537, ["made", "pause"])
    transport.close()
    await asyncio.sleep(0.01)
    assert protocol.calls == ["made", "pause"], "the transport must send its own buffer before it closes"
    server.close()
    pair.close()
    await within(protocol.lost)


async def test_close_leaves_unsent_data_to_the_stack(pair: Pair) -> None:
    await pair.server.create_server(Recorder, port=80)
    transport, protocol = await pair.client.create_connection(Recorder, SERVER, 80)
    pair.cut = True
    transport.write(bytes(1_000_000))
    transport.close()
    assert await within(protocol.lost, 1) is None
    assert len(list(pair.client.stack.tcp.connections())) == 1, "the orphan"


async def test_data_just_before_a_reset_is_delivered(pair: Pair) -> None:
    accepted: list[Recorder] = []

    def factory() -> Recorder:
        accepted.append(Recorder())
        return accepted[-1]

    await pair.server.create_server(factory, port=80)
    transport, _ = await pair.client.create_connection(Recorder, SERVER, 80)
    transport.write(b"last words")
    transport.abort()
    await until(lambda: accepted)
    assert is_reset(await within(accepted[0].lost))
    assert accepted[0].calls == ["made", "data", "lost"]


async def test_socket_object(pair: Pair) -> None:
    """aiohttp, uvicorn and asyncssh use this object."""
    await pair.server.create_server(Recorder, port=80)
    transport, _ = await pair.client.create_connection(Recorder, SERVER, 80)
    sock = transport.get_extra_info("socket")
    assert (sock.family, sock.type, sock.proto) == (socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    assert sock.getpeername() == (SERVER, 80)
    assert sock.getsockname() == transport.get_extra_info("sockname")
    assert sock.fileno() == -1
    for option in ((socket.IPPROTO_TCP, socket.TCP_NODELAY), (socket.SOL_SOCKET, socket.SO_KEEPALIVE)):
        for value in (1, 0):
            sock.setsockopt(*option, value)
            assert sock.getsockopt(*option) == value
    for name, value in ((socket.TCP_KEEPIDLE, 20), (socket.TCP_KEEPINTVL, 3), (socket.TCP_KEEPCNT, 4)):
        sock.setsockopt(socket.IPPROTO_TCP, name, value)
        assert sock.getsockopt(socket.IPPROTO_TCP, name) == value
    with pytest.warns(RuntimeWarning, match="does not support the socket option") as caught:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_DEBUG, 1)
    assert caught[0].filename == __file__
    with pytest.raises(OSError, match="getsockopt"):
        sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 100)


async def test_a_pending_reset_can_be_asked_for(pair: Pair) -> None:
    accepted = Recorder()
    await pair.server.create_server(lambda: accepted, port=80)
    transport, _ = await pair.client.create_connection(Recorder, SERVER, 80)
    transport.pause_reading()
    await within(accepted.made)
    assert transport.get_extra_info("tcp_error") is None
    accepted.transport.abort()
    await until(lambda: is_reset(transport.get_extra_info("tcp_error")))
    assert (
        transport.get_extra_info("socket").getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == errno.ECONNRESET
    )
    assert not transport.is_closing()


async def test_a_server_has_its_port_before_it_serves(pair: Pair) -> None:
    one, other = [await pair.server.create_server(Recorder, SERVER, 0, start_serving=False) for _ in range(2)]
    address = addr_of(one)
    assert address != addr_of(other)
    with pytest.raises(ConnectionRefusedError):
        await pair.client.create_connection(Recorder, *address)
    await one.start_serving()
    await pair.client.create_connection(Recorder, *address)
    with pytest.raises(OSError, match="in use"):
        await pair.server.create_server(Recorder, *address, start_serving=False)


async def test_extra_path_and_tcp_info(pair: Pair) -> None:
    seen: list[Any] = []
    extra = {"tenant": "red", "service": "web"}
    await pair.server.start_server(lambda _, writer: seen.append(writer), port=80, extra=extra)
    transport, _ = await pair.client.create_connection(Recorder, SERVER, 80)
    await until(lambda: seen)
    (writer,) = seen
    assert [writer.get_extra_info(name) for name in ("tenant", "service", "path")] == ["red", "web", "wire"]
    assert writer.get_extra_info("tcp_info") is not None
    assert transport.get_extra_info("tenant") is None
    writer.close()
    transport.close()


async def test_above_the_unsent_limit_the_longest_queue_is_reset() -> None:
    pair = Pair(limits=Limits(send_queue_bytes=8 * MIB))  # half of them for one client
    ends: list[Recorder] = []

    def accept() -> Recorder:
        ends.append(Recorder())
        return ends[-1]

    await pair.server.create_server(accept, SERVER, 7)
    for _ in range(3):
        await pair.client.create_connection(Recorder, SERVER, 7)
    await until(lambda: len(ends) == 3 and all(end.made.done() for end in ends))
    pair.cut = True
    for end, size in zip(ends, (1, 3, 2), strict=True):
        end.transport.write(bytes(size * MIB))
    error = await within(ends[1].lost)
    assert error.errno == errno.ENOBUFS
    queues = [conn.send_queue_bytes for conn in pair.server.stack.tcp.connections()]
    assert sorted(queues) == [1 * MIB, 2 * MIB]
    assert pair.server.stack.counters.snapshot()["tcp.unsent_quota"] == 1
    pair.close()
    await asyncio.sleep(0)
