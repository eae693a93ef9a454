"""TLS with `ssl=` and with `start_tls`, on every loop, on kernel sockets and on the stack."""

from __future__ import annotations

import asyncio
import errno
import ssl
from typing import Any

import pytest

from juneau.netstack.aio import start_tls
from juneau.netstack.limits import Limits
from tests.netstack.aio.aio_backends import SERVER, Backend, Pair, Recorder, Tls, addr_of
from tests.timing.waiting import until

Reader, Writer = asyncio.StreamReader, asyncio.StreamWriter
NAME = {"server_hostname": "service.test"}


async def within(awaitable: Any, seconds: float = 15) -> Any:
    return await asyncio.wait_for(awaitable, seconds)


async def echo(reader: Reader, writer: Writer) -> None:
    while data := await reader.read(65536):
        writer.write(data)
        await writer.drain()
    writer.close()


async def test_ssl_argument(backend: Backend, tls: Tls) -> None:
    server = await backend.start_server(echo, ssl=tls.server)
    reader, writer = await within(backend.open_connection(addr_of(server), ssl=tls.client, **NAME))
    assert writer.get_extra_info("ssl_object").version() == "TLSv1.3"
    assert writer.get_extra_info("peername") == addr_of(server)
    assert not writer.can_write_eof()
    message = bytes(range(256)) * 4_000
    writer.write(message)
    assert await within(reader.readexactly(len(message))) == message
    writer.close()
    await within(writer.wait_closed())
    server.close()
    await within(server.wait_closed())


async def test_large_download(backend: Backend, tls: Tls) -> None:
    size = 5_000_000

    async def handle(reader: Reader, writer: Writer) -> None:
        for _ in range(10):
            writer.write(bytes(size // 10))
            await writer.drain()
        writer.close()

    server = await backend.start_server(handle, ssl=tls.server)
    reader, writer = await within(backend.open_connection(addr_of(server), ssl=tls.client, **NAME))
    assert len(await within(reader.read())) == size
    writer.close()
    server.close()


async def test_start_tls(backend: Backend, tls: Tls) -> None:
    async def handle(reader: Reader, writer: Writer) -> None:
        assert await reader.readline() == b"STARTTLS\n"
        writer.write(b"go\n")
        await writer.start_tls(tls.server)  # type: ignore[attr-defined]
        assert writer.get_extra_info("sslcontext") is tls.server
        await echo(reader, writer)

    server = await backend.start_server(handle)
    reader, writer = await within(backend.open_connection(addr_of(server)))
    writer.write(b"STARTTLS\n")
    assert await within(reader.readline()) == b"go\n"
    await within(writer.start_tls(tls.client, **NAME))
    for message in (b"secret", b"s" * 500_000):
        writer.write(message)
        assert await within(reader.readexactly(len(message))) == message
    writer.close()
    await within(writer.wait_closed())
    server.close()


@pytest.mark.parametrize("backend", ["juneau"], indirect=True)  # a plain loop has asyncio's own start_tls
async def test_close_notify_with_the_end_of_start_tls_logs_no_warning(backend, tls, caplog):
    received = asyncio.get_running_loop().create_future()

    async def handle(reader, writer):
        await writer.start_tls(tls.server)
        received.set_result(await reader.read())
        writer.close()

    server = await backend.start_server(handle)
    reader, writer = await within(backend.open_connection(addr_of(server)))
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = tls.client.wrap_bio(incoming, outgoing, **NAME)
    while True:
        try:
            client.do_handshake()
            break
        except ssl.SSLWantReadError:
            writer.write(outgoing.read())
            incoming.write(await within(reader.read(65536)))
    with pytest.raises(ssl.SSLWantReadError):
        client.unwrap()
    writer.write(outgoing.read())  # Finished and close_notify

    assert await within(received) == b""
    assert [each for each in caplog.messages if "eof_received" in each] == []
    writer.close()
    server.close()


async def test_start_tls_refused_by_the_client(backend: Backend, tls: Tls) -> None:
    failed: asyncio.Future[BaseException] = asyncio.get_running_loop().create_future()

    async def handle(reader: Reader, writer: Writer) -> None:
        try:
            await writer.start_tls(tls.server)  # type: ignore[attr-defined]
        except (ssl.SSLError, ConnectionError) as exc:
            failed.set_result(exc)

    server = await backend.start_server(handle)
    _, writer = await within(backend.open_connection(addr_of(server)))
    with pytest.raises(ssl.SSLCertVerificationError):
        await within(writer.start_tls(ssl.create_default_context(), **NAME))
    await within(failed)
    server.close()


async def test_wrong_name(backend: Backend, tls: Tls) -> None:
    server = await backend.start_server(echo, ssl=tls.server)
    with pytest.raises(ssl.SSLCertVerificationError):
        await within(backend.open_connection(addr_of(server), ssl=tls.client, server_hostname="other.test"))
    server.close()


async def test_a_client_without_tls(backend: Backend, tls: Tls) -> None:
    server = await backend.start_server(echo, ssl=tls.server)
    reader, writer = await backend.open_connection(addr_of(server))
    writer.write(b"GET / HTTP/1.0\r\n\r\n")
    try:
        assert len(await within(reader.read())) < 100  # an alert
    except ConnectionResetError:
        pass
    writer.close()
    server.close()


async def test_handshake_timeout(backend: Backend, tls: Tls) -> None:
    async def silent(reader: Reader, writer: Writer) -> None:
        await reader.read()
        writer.close()

    server = await backend.start_server(silent)
    with pytest.raises(ConnectionError):
        await within(
            backend.open_connection(addr_of(server), ssl=tls.client, ssl_handshake_timeout=0.05, **NAME)
        )
    server.close()


async def test_start_tls_requires_a_context(backend: Backend) -> None:
    with pytest.raises(TypeError):
        await start_tls(asyncio.Transport(), asyncio.Protocol(), "not a context")  # type: ignore[arg-type]


async def test_closing_with_unread_data_does_not_wait_for_the_timeout(backend: Backend, tls: Tls) -> None:
    class Paused(Recorder):
        def connection_made(self, transport: Any) -> None:
            super().connection_made(transport)
            transport.pause_reading()
            made.set_result(transport)

        def connection_lost(self, error: Exception | None) -> None:
            lost.set_result(error)

    made, lost = asyncio.Future(), asyncio.Future()
    server = await backend.create_server(Paused, ssl=tls.server, ssl_shutdown_timeout=3600)
    _, writer = await within(backend.open_connection(addr_of(server), ssl=tls.client, **NAME))
    transport = await within(made)
    writer.write(bytes(100_000))
    await until(transport.get_read_buffer_size)
    transport.close()
    await within(lost)
    writer.close()
    server.close()


async def test_a_paused_reader_gets_the_data_and_then_the_reset(tls: Tls) -> None:
    """asyncio would read 256 KiB ahead, and drop it at the reset. Here it waits in the stack."""
    pair, reader, sent = Pair(offload=True), Recorder(), bytes(range(200)) * 200
    await pair.server.create_server(lambda: reader, SERVER, 443, ssl=tls.server)
    _, writer = await within(pair.client.open_connection(SERVER, 443, ssl=tls.client, **NAME))
    await within(reader.made)
    reader.transport.pause_reading()
    writer.write(sent)
    await until(reader.transport.get_read_buffer_size)
    writer.transport.abort()
    await until(lambda: reader.transport.get_extra_info("tcp_error"))
    assert reader.calls == ["made"]
    reader.transport.resume_reading()
    await within(reader.lost)
    assert reader.data == sent
    assert isinstance(reader.error, ConnectionResetError)
    pair.close()


@pytest.mark.parametrize("starts_later", [False, True])
async def test_a_stack_has_a_quota_of_tls_connections(tls: Tls, starts_later: bool) -> None:
    async def handle(reader: Reader, writer: Writer) -> None:
        try:
            if starts_later:
                await writer.start_tls(tls.server)
        except OSError as error:
            refusals.append(error.errno)
        else:
            await echo(reader, writer)

    def connect() -> Any:
        return within(pair.client.open_connection(SERVER, 443, ssl=tls.client, **NAME))

    pair, refusals = Pair(), []
    pair.server.stack.limits = Limits(tls_connections=2)
    await pair.server.start_server(handle, SERVER, 443, ssl=None if starts_later else tls.server)
    await pair.server.start_server(echo, SERVER, 80)
    (_, first), (reader, second) = await connect(), await connect()
    with pytest.raises(ConnectionResetError):
        await connect()
    assert pair.server.stack.counters.values["tcp.tls_limit"] == 1
    await until(lambda: refusals == [errno.ENOBUFS] * starts_later)

    _, plain = await within(pair.client.open_connection(SERVER, 80))
    second.write(b"still served\n")
    assert await within(reader.readline()) == b"still served\n"
    first.close()
    await until(lambda: len(pair.server.tls_transports) == 1)
    _, third = await connect()
    for writer in (plain, second, third):
        writer.close()
    await until(lambda: not pair.server.tls_transports)
    pair.close()


async def test_what_a_stalled_client_does_not_read_counts_against_the_send_quota(tls: Tls) -> None:
    async def handle(reader: Reader, writer: Writer) -> None:
        for _ in range(100):  # without `drain`
            writer.write(bytes(100_000))
            await asyncio.sleep(0)
            if pair.server.stack.counters.values["tcp.unsent_quota"]:
                break
        done.set_result(None)

    pair, done = Pair(offload=True, limits=Limits(send_queue_bytes=8 << 20)), asyncio.Future()
    await pair.server.start_server(handle, SERVER, 443, ssl=tls.server)
    _, writer = await within(pair.client.open_connection(SERVER, 443, ssl=tls.client, **NAME))
    await within(done)
    assert pair.server.stack.counters.values["tcp.unsent_quota"] == 1
    writer.transport.abort()
    pair.close()
