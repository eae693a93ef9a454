"""`juneau.services.relay` between all pairs of kernel sockets and stacks, on asyncio's loop and on uvloop."""

import asyncio
import os
import socket
import struct
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import NamedTuple

import pytest

from juneau.base.asyncio_helpers import until
from juneau.services import Relayed, relay, relay_streams
from tests.netstack.aio.aio_backends import JuneauBackend, KernelBackend, addr_of

DATA = os.urandom(3_000_000)
TLS_SIDES = [(), ("client",), ("upstream",), ("client", "upstream")]


class End(NamedTuple):
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    def reset(self):
        if hasattr(self.writer.transport, "reset"):
            self.writer.transport.reset()
        else:
            sock = self.writer.get_extra_info("socket")
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.writer.transport.abort()

    async def is_reset(self):
        try:
            await self.reader.read()
        except ConnectionResetError:
            return True
        return False


class Proxy(NamedTuple):
    """The client's and the upstream server's own streams, and the two pairs that a proxy has."""

    client: End
    server: End
    of_client: End
    of_upstream: End

    def start(self):
        return asyncio.create_task(relay(self.of_client, self.of_upstream))


@pytest.fixture(autouse=True)
def short_quiet_time(monkeypatch):
    monkeypatch.setattr(relay_streams, "QUIET_S", 0.02)


@pytest.fixture(params=["stack-kernel", "stack-stack", "kernel-kernel"])
async def connect(request, tls):
    backends = [
        KernelBackend() if name == "kernel" else JuneauBackend(offload=True)
        for name in request.param.split("-")
    ]
    ends = []

    async def connect_ends(backend, is_secure):
        accepted = asyncio.Queue()
        server = await backend.start_server(
            lambda *streams: accepted.put_nowait(End(*streams)), ssl=tls.server if is_secure else None
        )
        options = {"ssl": tls.client, "server_hostname": "service.test"} if is_secure else {}
        ends.append(End(*await backend.open_connection(addr_of(server), **options)))
        ends.append(await accepted.get())
        server.close()
        return ends[-2:]

    async def connect(tls_sides=()):
        client, of_client = await connect_ends(backends[0], "client" in tls_sides)
        of_upstream, server = await connect_ends(backends[1], "upstream" in tls_sides)
        return Proxy(client, server, of_client, of_upstream)

    yield connect
    for end in ends:
        if not end.writer.is_closing():
            end.writer.transport.abort()
    for backend in backends:
        await backend.close()
    await asyncio.sleep(0)


@pytest.mark.parametrize("delay_s", [0, 0.05], ids=["at once", "readers hold data and EOF"])
@pytest.mark.parametrize("size", [0, 10, 400_000])
async def test_a_server_can_answer_after_the_clients_eof(connect, size, delay_s):
    proxy = await connect()
    proxy.server.writer.write(b"hello")
    proxy.client.writer.write(b"login\n" + DATA[:size])
    proxy.client.writer.write_eof()
    assert await proxy.of_client.reader.readline() == b"login\n"
    await asyncio.sleep(delay_s)
    relaying = proxy.start()

    assert await proxy.server.reader.read() == DATA[:size]
    proxy.server.writer.write(b" and goodbye")
    proxy.server.writer.close()
    assert await proxy.client.reader.read() == b"hello and goodbye"
    assert await relaying == Relayed(to_upstream=size, to_client=17, error=None)
    await proxy.of_client.writer.wait_closed()
    await proxy.of_upstream.writer.wait_closed()


@pytest.mark.parametrize("tls_sides", TLS_SIDES, ids=str)
@pytest.mark.parametrize("direction", ["download", "upload"])
async def test_a_late_reader_gets_all_that_was_sent_before_the_close(connect, tls_sides, direction):
    proxy = await connect(tls_sides)
    sender, receiver = (
        (proxy.server, proxy.client) if direction == "download" else (proxy.client, proxy.server)
    )
    relaying = proxy.start()
    sender.writer.write(DATA)
    sender.writer.close()
    await asyncio.sleep(0.05)

    assert await receiver.reader.read() == DATA
    receiver.writer.close()
    counts = (0, len(DATA)) if direction == "download" else (len(DATA), 0)
    assert await relaying == Relayed(*counts, error=None)


@pytest.mark.parametrize("tls_sides", TLS_SIDES, ids=str)
async def test_a_server_that_has_answered_and_closed_before_the_call(connect, tls_sides):
    proxy = await connect(tls_sides)
    proxy.server.writer.write(b"too many connections")
    proxy.server.writer.close()
    await asyncio.sleep(0.05)
    relaying = proxy.start()

    assert await proxy.client.reader.read() == b"too many connections"
    proxy.client.writer.close()
    assert await relaying == Relayed(0, 20)


@pytest.mark.slow
@pytest.mark.parametrize("tls_sides", [(), ("client", "upstream")], ids=str)
@pytest.mark.parametrize("is_full_before", [False, True])
async def test_a_client_that_does_not_read_stops_the_server(connect, tls_sides, is_full_before):
    proxy = await connect(tls_sides)
    if is_full_before:  # the transport has paused the streams' protocol, and will not pause that of `relay`
        for _ in range(8):
            proxy.of_client.writer.write(DATA)
    relaying = proxy.start()

    sent = 0
    with suppress(TimeoutError):
        while sent < 100_000_000:
            proxy.server.writer.write(DATA)
            sent += len(DATA)
            await asyncio.wait_for(proxy.server.writer.drain(), 0.3)
    assert sent < 50_000_000  # the buffers of four sockets, which Linux lets grow to some MB each

    await proxy.client.reader.readexactly(sent + is_full_before * 8 * len(DATA))
    await proxy.of_client.writer.drain()  # the streams know that there is room again
    relaying.cancel()
    await asyncio.wait([relaying])


@pytest.mark.parametrize("delay_s", [None, 0, 0.05], ids=["during the call", "just before", "long before"])
@pytest.mark.parametrize("resets", ["client", "server"])
async def test_a_reset_is_passed_on(connect, resets, delay_s):
    proxy = await connect()
    broken, other = (proxy.client, proxy.server) if resets == "client" else (proxy.server, proxy.client)
    if delay_s is None:
        relaying = proxy.start()
        broken.writer.write(b"half")
        assert await other.reader.readexactly(4) == b"half"
        broken.reset()
    else:
        broken.reset()
        await asyncio.sleep(delay_s)
        relaying = proxy.start()

    assert await other.is_reset()
    assert isinstance((await relaying).error, ConnectionError)


@pytest.mark.parametrize("tls_sides", TLS_SIDES[1:], ids=str)
async def test_a_reset_is_passed_on_with_tls(connect, tls_sides):
    proxy = await connect(tls_sides)
    relaying = proxy.start()
    proxy.server.writer.write(b"half")
    assert await proxy.client.reader.readexactly(4) == b"half"
    proxy.server.reset()
    assert await proxy.client.is_reset()
    assert isinstance((await relaying).error, ConnectionResetError)


@pytest.mark.parametrize("connect", ["stack-kernel"], indirect=True)
@pytest.mark.parametrize("size", [10, 20_000_000], ids=["after all data", "with data left"])
async def test_a_tls_server_that_resets_instead_of_sending_close_notify(connect, tls, size):
    def serve():
        with tls.server.wrap_socket(listener.accept()[0], server_side=True) as connection:
            connection.recv(10)
            has_closed.wait(60)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    has_closed = threading.Event()
    proxy = await connect()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        serving = asyncio.create_task(asyncio.to_thread(serve))
        address = listener.getsockname()
        upstream = await asyncio.open_connection(*address, ssl=tls.client, server_hostname="service.test")
    relaying = asyncio.create_task(relay(proxy.of_client, upstream))
    proxy.client.writer.write(bytes(size))
    proxy.client.writer.write_eof()
    await until(lambda: upstream[1].is_closing() or not proxy.of_client.writer.transport.is_reading())
    has_closed.set()
    await serving

    assert ((await relaying).error is None) == (size == 10)


@pytest.mark.parametrize("tls_sides", TLS_SIDES, ids=str)
async def test_a_cancellation_resets_both(connect, tls_sides):
    proxy = await connect(tls_sides)
    relaying = proxy.start()
    await asyncio.sleep(0)
    relaying.cancel()
    assert await proxy.client.is_reset()
    assert await proxy.server.is_reset()
    assert relaying.cancelled()


@pytest.fixture
def tls_server(tls):
    """A server that sends DATA and FIN at once, as most servers do. asyncio's would wait for close_notify."""

    def serve(listener, sends_close_notify):
        with tls.server.wrap_socket(listener.accept()[0], server_side=True) as connection:
            connection.sendall(DATA)
            if sends_close_notify:
                connection.setblocking(False)
                with suppress(OSError):
                    connection.unwrap()

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as thread:
        listener.settimeout(60)

        def start(sends_close_notify):
            thread.submit(serve, listener, sends_close_notify)
            return listener.getsockname()

        yield start


@pytest.mark.parametrize("connect", ["stack-kernel"], indirect=True)
@pytest.mark.parametrize("sends_close_notify", [False, True])
@pytest.mark.parametrize("uses_start_tls", [False, True])
async def test_a_slow_client_gets_the_last_bytes_of_a_tls_server(
    connect, tls, tls_server, sends_close_notify, uses_start_tls
):
    proxy = await connect()
    proxy.of_client.writer.transport.set_buffer_sizes(send=10_000)
    address = tls_server(sends_close_notify)
    if uses_start_tls:
        upstream = await asyncio.open_connection(*address)
        await upstream[1].start_tls(tls.client, server_hostname="service.test")
        await asyncio.sleep(0.05)  # the reader fills, and pauses the transport that it knows
    else:
        upstream = await asyncio.open_connection(*address, ssl=tls.client, server_hostname="service.test")
    relaying = asyncio.create_task(relay(proxy.of_client, upstream))

    received = bytearray()
    while piece := await proxy.client.reader.read(65_536):
        received += piece
        await asyncio.sleep(0.002)
    assert len(received) == len(DATA)
    proxy.client.writer.close()
    assert (await relaying).to_client == len(DATA)


@pytest.mark.parametrize("connect", ["stack-kernel"], indirect=True)
async def test_the_server_gets_a_reset_if_the_process_dies_before_the_clients_eof(connect):
    def resets_on_close():
        linger = proxy.of_upstream.writer.get_extra_info("socket").getsockopt(
            socket.SOL_SOCKET, socket.SO_LINGER, 8
        )
        return struct.unpack("ii", linger) == (1, 0)

    proxy = await connect()
    relaying = proxy.start()
    await asyncio.sleep(0)
    assert resets_on_close()

    proxy.client.writer.write_eof()
    await proxy.server.reader.read()
    assert not resets_on_close()
    proxy.server.writer.close()
    await relaying


async def test_a_connection_that_other_code_closes_is_an_error(connect):
    proxy = await connect()
    relaying = proxy.start()
    await asyncio.sleep(0)
    proxy.of_upstream.writer.close()
    assert await proxy.client.is_reset()
    assert isinstance((await relaying).error, ConnectionAbortedError)


async def test_wrong_arguments_are_named_and_change_nothing(connect):
    proxy = await connect()
    with pytest.raises(
        TypeError, match=r"relay: upstream is .*allowed a pair of streams: \(reader, writer\)"
    ):
        await relay(proxy.of_client, proxy.of_upstream[::-1])
    with pytest.raises(ValueError, match="the same connection"):
        await relay(proxy.of_client, proxy.of_client)
    up = proxy.of_client.reader, proxy.of_upstream.writer
    down = proxy.of_upstream.reader, proxy.of_client.writer
    with pytest.raises(
        ValueError, match="the reader and the writer of client belong to different connections"
    ):
        await relay(up, down)

    proxy.client.writer.write(b"still open\n")
    assert await proxy.of_client.reader.readline() == b"still open\n"
