"""A service's own sockets lose no data, and refuse what they cannot do."""

import asyncio
import errno
import socket
import ssl
import struct

import pytest

from juneau.sockets import scoped_socket
from juneau.worker.servers.open_servers import OpenServers
from juneau.worker.servers.process import prepare
from tests.sockets.accepted_socket import run, says_hello

HUGE = bytes(8 << 20)


async def reads_all(reader, writer):
    return len(await reader.read())


def test_data_can_be_read_after_the_reading_half_is_shut_down():
    async def use(sock):
        sock.shutdown(socket.SHUT_RD)
        return sock.recv(9), sock.recv(9)

    assert run(use, says_hello) == [(b"hello", b"")]


def test_its_descriptor_is_given_to_nobody_and_it_stays_usable():
    async def use(sock):
        secure = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        for call in (sock.detach, lambda: secure.wrap_socket(sock, server_side=True)):
            with pytest.raises(OSError, match="carries no data"):
                call()
        return sock.recv(9)

    assert run(use, says_hello) == [b"hello"]


def test_a_duplicate_shares_the_connection_until_both_are_closed():
    async def use(sock):
        with sock.dup() as duplicate:
            start = sock.recv(2)
            sock.close()
            duplicate.send(duplicate.recv(9) + start)

    async def client(reader, writer):
        writer.write(b"hello")
        return await reader.read()

    assert run(use, client) == [b"llohe"]


def test_a_socket_and_its_duplicate_can_both_wait_for_data():
    async def use(sock):
        loop = asyncio.get_running_loop()
        with sock.dup() as duplicate:
            return sorted(await asyncio.gather(loop.sock_recv(sock, 1), loop.sock_recv(duplicate, 1)))

    async def client(reader, writer):
        await asyncio.sleep(2)
        writer.write(b"ab")

    assert run(use, client) == [[b"a", b"b"]]


def test_a_transport_on_a_duplicate_outlives_the_socket():
    async def use(sock):
        _, writer = await asyncio.open_connection(sock=sock.dup())
        with pytest.raises(OSError, match="taken over a duplicate"):
            sock.recv(1)
        with pytest.raises(OSError, match="taken over a duplicate"):
            await asyncio.open_connection(sock=sock)

        sock.close()
        writer.write(b"hello")
        writer.close()

    assert run(use, reads_all) == [5]


def test_the_duplicate_of_a_new_socket_reaches_the_nodes_network():
    async def main():
        with (
            OpenServers(None).entered(),
            socket.socket(type=socket.SOCK_DGRAM) as sock,
            sock.dup() as duplicate,
        ):
            duplicate.sendto(b"hit", upstream.getsockname())
            return sock.getsockname()[1]

    with socket.socket(type=socket.SOCK_DGRAM) as upstream, prepare(None):
        upstream.bind(("127.0.0.1", 0))
        port = asyncio.run(main())
        assert upstream.recvfrom(9) == (b"hit", ("127.0.0.1", port))


async def test_duplicates_in_two_vpcs_share_nothing():
    with prepare(None), OpenServers(None).entered(), socket.socket() as sock:
        sock.dup().close()  # the socket now belongs to the first scope
        with OpenServers(None).entered(), sock.dup() as duplicate:
            duplicate.bind(("", 81))

        sock.bind(("", 80))
        with OpenServers(None).entered(), pytest.raises(OSError, match="carries no data"):
            sock.dup()


def test_send_takes_a_part_and_the_loop_sends_the_rest():
    async def use(sock):
        sent = sock.send(HUGE)
        assert 0 < sent <= 1 << 20
        await asyncio.get_running_loop().sock_sendall(sock, HUGE[sent:])

    assert run(use, reads_all) == [len(HUGE)]


def test_a_protocol_that_gets_a_full_socket_is_paused_before_it_is_resumed():
    class Noting(asyncio.Protocol):
        def pause_writing(self):
            calls.append("pause")

        def resume_writing(self):
            calls.append("resume")

    async def use(sock):
        with pytest.raises(BlockingIOError):
            sock.sendall(HUGE)
        transport, _ = await asyncio.get_running_loop().connect_accepted_socket(Noting, sock)
        transport.close()

    calls = []
    assert run(use, reads_all) == [2 << 20]
    assert calls == ["pause", "resume"]


def test_a_socket_in_blocking_mode_takes_many_small_writes_and_a_large_one():
    async def use(sock):
        sock.setblocking(True)
        for _ in range(1_000):
            sock.send(b"x")
        sock.sendall(HUGE)

    assert run(use, reads_all) == [1_000 + len(HUGE)]


def test_a_reset_is_reported_once_and_after_the_data():
    async def resets(reader, writer):
        writer.write(b"hello")
        writer.get_extra_info("socket").setsockopt(
            socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)
        )
        writer.close()

    async def use(sock):
        data = sock.recv(9)
        with pytest.raises(ConnectionResetError):
            sock.recv(9)
        with pytest.raises(BrokenPipeError):
            sock.send(b"x")
        return data

    assert run(use, resets) == [b"hello"]


class AllArePods(OpenServers):
    def route(self, host, *, only_stack=False):
        return object()


async def test_a_subclass_that_calls_its_base_by_name_does_not_reach_the_nodes_network():
    class ByName(socket.socket):
        def connect(self, address):
            socket.socket.connect(self, address)

    with socket.create_server(("127.0.0.1", 0)) as listener, prepare(None):
        address = listener.getsockname()
        with AllArePods(None).entered(), ByName() as sock, pytest.raises(OSError, match="super") as raised:
            sock.connect(address)
        assert raised.value.errno == errno.EOPNOTSUPP
        with ByName() as sock:
            assert type(sock) is ByName
            sock.connect(address)


async def test_a_socket_that_is_made_while_a_service_is_loaded_joins_its_first_scope():
    with prepare(None):
        with scoped_socket.loading():
            sock = socket.socket()
        with sock, (scope := OpenServers(None)).entered():
            sock.bind(("", 80))
            assert sock.scope is scope
