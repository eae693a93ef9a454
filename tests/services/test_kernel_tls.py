"""TLS on the kernel's sockets loses no data on a worker's loop, however the connection was opened."""

import asyncio
import os
import socket
import ssl
import struct
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from juneau.worker.servers.loop import new_loop
from tests.stand_ins.self_signed import certificate

DATA = os.urandom(100_000)


@pytest.fixture(params=["as installed", "without uvloop"])
def run(request, monkeypatch):
    if request.param == "without uvloop":
        monkeypatch.setitem(sys.modules, "uvloop", None)
    with asyncio.Runner(loop_factory=new_loop) as runner:
        yield lambda main: runner.run(asyncio.wait_for(main, 60))


@pytest.fixture(scope="module")
def contexts(tmp_path_factory):
    """The TLS contexts of a server and of its client."""
    public, private = certificate(tmp_path_factory.mktemp("tls"), "localhost")
    server = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    server.load_cert_chain(public, private)
    server.num_tickets = 0  # a client that closes with unread tickets resets its connection
    return server, ssl.create_default_context(cafile=public)


class Paused(asyncio.Protocol):
    def __init__(self):
        self.received = bytearray()
        self.lost = asyncio.get_running_loop().create_future()

    def connection_made(self, transport):
        self.transport = transport
        transport.pause_reading()

    def data_received(self, data):
        self.received += data

    def connection_lost(self, exc):
        self.lost.set_result(exc)


class PausedWithSmallBuffer(asyncio.BufferedProtocol):
    __init__ = Paused.__init__
    connection_made = Paused.connection_made
    connection_lost = Paused.connection_lost

    def get_buffer(self, sizehint):
        self.buffer = memoryview(bytearray(10_000))
        return self.buffer

    def buffer_updated(self, nbytes):
        self.received += self.buffer[:nbytes]


async def open_tls(way, protocol, sock, contexts):
    """Give `protocol` a TLS connection over `sock`."""
    loop = asyncio.get_running_loop()
    as_client = {"ssl": contexts[1], "server_hostname": "localhost"}
    if way == "create_connection":
        await loop.create_connection(lambda: protocol, sock=sock, **as_client)
    elif way == "create_unix_connection":
        await loop.create_unix_connection(lambda: protocol, sock=sock, **as_client)
    elif way == "connect_accepted_socket":
        await loop.connect_accepted_socket(lambda: protocol, sock, ssl=contexts[0])
    else:
        plain, _ = await loop.create_connection(asyncio.Protocol, sock=sock)
        protocol.connection_made(
            await loop.start_tls(plain, protocol, contexts[1], server_hostname="localhost")
        )


def tcp_pair():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return socket.create_connection(listener.getsockname()), listener.accept()[0]


@pytest.mark.parametrize("kind", [Paused, PausedWithSmallBuffer])
@pytest.mark.parametrize("read_limit", [None, 1_000_000])
@pytest.mark.parametrize(
    "way", ["create_connection", "create_unix_connection", "connect_accepted_socket", "start_tls"]
)
def test_a_slow_reader_gets_all_that_came_before_the_fin(run, contexts, way, read_limit, kind):
    ours, theirs = socket.socketpair() if way == "create_unix_connection" else tcp_pair()

    def send():
        if way == "connect_accepted_socket":
            connection = contexts[1].wrap_socket(theirs, server_hostname="localhost")
        else:
            connection = contexts[0].wrap_socket(theirs, server_side=True)
        with connection:
            connection.sendall(DATA)

    async def main():
        protocol = kind()
        await open_tls(way, protocol, ours, contexts)
        if read_limit:
            protocol.transport.set_read_buffer_limits(read_limit)

        while not protocol.lost.done():
            protocol.transport.pause_reading()
            await asyncio.sleep(0.005)
            protocol.transport.resume_reading()
            protocol.transport.pause_reading()  # before the transport has delivered anything
            await asyncio.sleep(0)
            protocol.transport.resume_reading()
            await asyncio.sleep(0)
        return protocol.received, protocol.lost.result()

    with ThreadPoolExecutor() as pool:
        sending = pool.submit(send)
        assert run(main()) == (DATA, None)
        sending.result()


@pytest.mark.parametrize("is_talking", [False, True])
def test_a_server_that_reads_after_the_shutdown_timeout_gets_all(run, contexts, is_talking, monkeypatch):
    monkeypatch.setattr(asyncio.constants, "SSL_SHUTDOWN_TIMEOUT", 30 if is_talking else 0.01)
    ours, theirs = tcp_pair()
    upload = DATA * 100  # more than the kernel's buffers hold

    def receive(connection):
        with connection:
            if is_talking:
                connection.sendall(b"data behind our close")
            return b"".join(iter(lambda: connection.recv(65536), b""))

    async def main():
        accepting = asyncio.to_thread(contexts[0].wrap_socket, theirs, server_side=True)
        connecting = asyncio.open_connection(sock=ours, ssl=contexts[1], server_hostname="localhost")
        connection, (_, writer) = await asyncio.gather(accepting, connecting)
        writer.write(upload)
        writer.close()
        await asyncio.sleep(0.05)
        received = await asyncio.to_thread(receive, connection)
        await writer.wait_closed()
        return received

    assert run(main()) == upload


def test_a_shutdown_timeout_that_the_program_has_chosen_ends_the_connection(run, contexts):
    ours, theirs = tcp_pair()

    async def main():
        accepting = asyncio.to_thread(contexts[0].wrap_socket, theirs, server_side=True)
        connecting = asyncio.open_connection(
            sock=ours, ssl=contexts[1], server_hostname="localhost", ssl_shutdown_timeout=0.01
        )
        connection, (_, writer) = await asyncio.gather(accepting, connecting)
        writer.close()
        with connection, pytest.raises(TimeoutError, match="SSL shutdown timed out"):
            await writer.wait_closed()

        writer.close()
        assert writer.get_extra_info("sslcontext") is contexts[1], "usable after a second close, as on uvloop"

    run(main())


def test_the_name_in_the_certificate_is_checked(run, contexts, tmp_path):
    async def echo(reader, writer):
        writer.write(await reader.readline())
        writer.close()

    async def main():
        path = str(tmp_path / "socket")
        async with await asyncio.start_unix_server(echo, path, ssl=contexts[0]):
            reader, writer = await asyncio.open_unix_connection(
                path, ssl=contexts[1], server_hostname="localhost"
            )
            writer.write(b"hello\n")
            assert await reader.read() == b"hello\n"
            with pytest.raises(ValueError, match="server_hostname"):
                await asyncio.open_unix_connection(path, ssl=contexts[1])

        async with await asyncio.start_server(echo, "127.0.0.1", 0, ssl=contexts[0]) as server:
            address = server.sockets[0].getsockname()
            with pytest.raises(ssl.SSLCertVerificationError, match=r"other\.example"):
                await asyncio.open_connection(*address, ssl=contexts[1], server_hostname="other.example")
            with pytest.raises(ssl.SSLCertVerificationError, match=r"self.signed"):
                await asyncio.open_connection(*address, ssl=True)

    run(main())


async def connect(contexts):
    """Return our reader and writer, and the blocking socket of the server."""
    ours, theirs = tcp_pair()
    accepting = asyncio.to_thread(contexts[0].wrap_socket, theirs, server_side=True)
    connecting = asyncio.open_connection(sock=ours, ssl=contexts[1], server_hostname="localhost")
    server, streams = await asyncio.gather(accepting, connecting)
    server.settimeout(60)
    return *streams, server


@pytest.mark.parametrize("sent", [0, 1, 4, 5, 6, 260])
def test_a_fin_inside_a_record_is_an_error_and_one_between_records_is_not(run, contexts, sent):
    record = b"\x17\x03\x03\x01\x00" + bytes(256)

    async def main():
        reader, writer, server = await connect(contexts)
        await asyncio.to_thread(server.sendall, DATA)
        assert await reader.readexactly(len(DATA)) == DATA
        with socket.socket(fileno=server.detach()) as plain:
            for index in range(sent):  # so that a header arrives in pieces
                plain.send(record[index : index + 1])
                await asyncio.sleep(0)
        try:
            return await reader.read()
        except ConnectionResetError as error:
            return error.strerror
        finally:
            writer.close()

    assert run(main()) == ("the stream has ended inside a TLS record" if sent else b"")


def test_a_close_stops_an_endless_download(run, contexts, monkeypatch):
    monkeypatch.setattr(asyncio.constants, "SSL_SHUTDOWN_TIMEOUT", 3600)

    def send(server):
        with server, suppress(ConnectionError, ssl.SSLEOFError):
            while True:
                server.sendall(DATA)

    async def main():
        reader, writer, server = await connect(contexts)
        sending = asyncio.ensure_future(asyncio.to_thread(send, server))
        assert await reader.readexactly(4000) == DATA[:4000]
        writer.close()
        await writer.wait_closed()
        await sending

    run(main())


# The next three fail on some versions of Python if TLS calls `writelines` of asyncio's own sockets.


def test_a_server_that_does_not_read_pauses_the_writer(run, contexts):
    async def main():
        _, writer, server = await connect(contexts)
        with server:
            for _ in range(200):  # more than the kernel's buffers hold
                writer.write(DATA)
            draining = asyncio.ensure_future(writer.drain())
            await asyncio.sleep(0)
            assert not draining.done()
            draining.cancel()
            writer.transport.abort()

    run(main())


def test_writes_after_a_reset_leave_nothing_in_the_loop(run, contexts):
    async def main():
        _, writer, server = await connect(contexts)
        descriptor = writer.get_extra_info("socket").fileno()
        server.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        server.close()
        writer.write(DATA)
        writer.write(DATA)
        with suppress(ConnectionError):
            await writer.wait_closed()
        assert not asyncio.get_running_loop().remove_writer(descriptor)

    run(main())


def test_an_empty_last_piece_is_not_left_to_send(run, contexts):
    async def main():
        _, writer, server = await connect(contexts)
        with server:
            writer.writelines([b"abc", b""])
            assert await asyncio.to_thread(server.recv, 10) == b"abc"
            writer.close()
            await asyncio.to_thread(server.unwrap)
            await writer.wait_closed()  # it waits for an empty write buffer

    run(main())
