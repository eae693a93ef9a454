"""What a client sends to a service's own socket, or does not read from it, takes bounded memory."""

import asyncio
import socket
from contextlib import closing, suppress
from types import SimpleNamespace

from juneau.services import VirtualService
from juneau.testing.services import ServiceNetwork
from juneau.worker.servers.routing import Clients, Upstreams

ADDRESS = "10.80.0.3", 9000
MIB = 1 << 20


class Program(VirtualService):
    offset = 3

    def __init__(self, kind, program):
        self.kind, self.program = kind, program

    async def serve(self, vpc):
        with socket.socket(type=self.kind) as sock:
            sock.setblocking(False)
            sock.bind(ADDRESS)
            if self.kind == socket.SOCK_STREAM:
                sock.listen()
            await self.program(asyncio.get_running_loop(), sock)
            await asyncio.Event().wait()


async def upload():
    """Return how many bytes the server has let through, of 32 MiB."""
    _, writer = await asyncio.open_connection(*ADDRESS)
    with closing(writer):
        writer.write(bytes(32 * MIB))
        await asyncio.sleep(60)
        taken = 32 * MIB - writer.transport.get_write_buffer_size()
        writer.transport.abort()
    return taken


def test_a_socket_that_was_never_read_closes_its_window():
    async def idle(loop, listener):
        pass

    with ServiceNetwork(Program(socket.SOCK_STREAM, idle)) as net:
        assert 0 < net.run(upload(), on=net.pod("blue")) < 8 * MIB


def test_a_socket_that_is_no_longer_read_closes_its_window():
    async def read_once(loop, listener):
        with (await loop.sock_accept(listener))[0] as sock:
            await loop.sock_recv(sock, 1)
            await asyncio.sleep(100)

    with ServiceNetwork(Program(socket.SOCK_STREAM, read_once)) as net:
        assert 0 < net.run(upload(), on=net.pod("blue")) < 8 * MIB


def test_sending_to_a_client_that_does_not_read_would_block():
    sent = []

    async def send(loop, listener):
        with (await loop.sock_accept(listener))[0] as sock, suppress(BlockingIOError):
            while sum(sent) < 32 * MIB:
                sent.append(sock.send(bytes(65_536)))
                await asyncio.sleep(0.01)

    async def stay():
        _, writer = await asyncio.open_connection(*ADDRESS)
        await asyncio.sleep(60)
        writer.transport.abort()

    with ServiceNetwork(Program(socket.SOCK_STREAM, send)) as net:
        net.run(stay(), on=net.pod("blue"))
    assert 0 < sum(sent) < 8 * MIB


def test_a_udp_socket_drops_datagrams_above_its_queue_until_it_is_read():
    sockets = []

    async def keep(loop, sock):
        sockets.append(sock)

    async def send(count, size):
        with socket.socket(type=socket.SOCK_DGRAM) as sock:
            for _ in range(count):
                sock.sendto(bytes(size), ADDRESS)
                await asyncio.sleep(0.01)

    async def read_all():
        count = 0
        with suppress(BlockingIOError):
            while True:
                sockets[0].recv(2000)
                count += 1
        return count

    with ServiceNetwork(Program(socket.SOCK_DGRAM, keep)) as net:
        pod = net.pod("blue")
        net.run(send(300, 768), on=pod)
        assert net.run(read_all(), on=pod) == 256  # 256 KiB, with 256 bytes of overhead for each
        net.run(send(1100, 0), on=pod)
        assert net.run(read_all(), on=pod) == 1024


def test_clients_that_are_gone_make_room_for_new_ones():
    stack = SimpleNamespace(route=None)
    clients = Clients(stack)
    stack.on_peer(1, 3, SimpleNamespace(alive=True))
    for ip in range(2, 5000):
        stack.on_peer(ip, 3, SimpleNamespace(alive=False))
    assert len(clients.paths) == 4096
    assert {1, 4999} <= clients.paths.keys()


def test_only_the_latest_lookups_are_remembered():
    upstreams, hosts = Upstreams(()), [f"192.0.{n // 256}.{n % 256}" for n in range(4097)]
    for host in hosts:
        upstreams.add_lookup("server.example", [(socket.AF_INET, 0, 0, "", (host, 80))])
    assert [host for host in hosts if host not in upstreams] == hosts[:1]
