"""Transports of simulated hosts and services: socket options, context variables and order of calls."""

from __future__ import annotations

import asyncio
import select
import signal
import socket
import struct
import sys
from contextlib import closing
from contextvars import ContextVar
from socket import IPPROTO_IP, IPPROTO_TCP, SOL_SOCKET

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from juneau.netstack.aio import socket_options
from juneau.netstack.types import Misuse
from juneau.services import VirtualService
from juneau.testing.network import Network
from juneau.testing.services import ServiceNetwork
from tests.harness.example_counts import scaled

OPTIONS = sorted({*socket_options._FLAGS, *socket_options._NUMBERS, *socket_options._STRUCTS})
NAME = ContextVar("name", default="unset")


def simulated(main):
    with Network(seed=1) as net:
        return net.run(main, on=net.host("h"), timeout=60)


@pytest.fixture(params=["host", "service"])
def run_pair(request):
    """Return a function that runs `serve()` on a server, and then `ask(host)` on its client."""

    def run(serve, ask):
        class Server(VirtualService):
            async def serve(self, vpc):
                await serve()

        if request.param == "service":
            with ServiceNetwork(Server()) as net:
                return net.run(ask("server"), on=net.pod("blue"), timeout=60)
        with Network(seed=1) as net:
            net.host("server", boot=lambda: Server().serve(None))
            return net.run(ask("server"), on=net.host("client"), timeout=60)

    return run


async def request_with_eof(host, request=b"?"):
    reader, writer = await asyncio.open_connection(host, 7)
    with closing(writer):
        await asyncio.sleep(1)
        writer.write(request)
        writer.write_eof()
        return await reader.read()


@settings(max_examples=scaled(10))
@given(value=st.sampled_from([1, -1, 200, 70_000]) | st.binary(max_size=16))
@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM])
def test_a_transport_takes_the_options_of_a_blocking_socket(kind, value):
    def results(sock):
        for option in OPTIONS:
            try:
                sock.setsockopt(*option, value)
                yield option, sock.getsockopt(*option), sock.getsockopt(*option, 16)
            except OSError as error:
                yield option, error.errno

    async def main():
        loop, address = asyncio.get_running_loop(), ("127.0.0.1", 7)
        with socket.create_server(address), socket.socket(type=kind) as blocking:
            if kind == socket.SOCK_STREAM:
                transport, _ = await loop.create_connection(asyncio.Protocol, *address)
            else:
                transport, _ = await loop.create_datagram_endpoint(asyncio.DatagramProtocol, address)
            with closing(transport):
                assert [*results(transport.get_extra_info("socket"))] == [*results(blocking)]
                transport.get_extra_info("socket").setsockopt(IPPROTO_IP, socket.IP_TOS, 16)
                assert transport.get_extra_info("socket").getsockopt(IPPROTO_IP, socket.IP_TOS) == 16

    simulated(main())


def test_a_user_timeout_ends_a_connection_to_a_crashed_host():
    async def main():
        reader, writer = await asyncio.open_connection("server", 7)
        writer.get_extra_info("socket").setsockopt(IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 5_000)
        server.crash()
        writer.write(b"?")
        with pytest.raises(TimeoutError):
            await reader.read()
        assert net.now == pytest.approx(5, abs=0.1)

    with Network(seed=1) as net:
        server = net.host("server", boot=lambda: net.loop.create_server(asyncio.Protocol, port=7))
        net.run(main(), on=net.host("client"), timeout=60)


def test_connections_inherit_the_options_of_their_listener(run_pair):
    wanted = {socket_options.KEEPALIVE: 1, socket_options.KEEPIDLE: 11, socket_options.USER_TIMEOUT: 22_000}

    async def handle(reader, writer):
        await reader.read()
        writer.write(
            struct.pack("3i", *(writer.get_extra_info("socket").getsockopt(*each) for each in wanted))
        )
        writer.close()

    async def serve():
        with socket.create_server(("", 7)) as sock:
            sock.setsockopt(IPPROTO_TCP, socket.TCP_KEEPIDLE, 11)
            server = await asyncio.start_server(handle, sock=sock, keep_alive=True)
        server.sockets[0].setsockopt(IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 22_000)
        assert server.sockets[0].getsockopt(SOL_SOCKET, socket.SO_ACCEPTCONN)

    assert run_pair(serve, request_with_eof) == struct.pack("3i", *wanted.values())


def test_a_task_runs_between_packets_that_arrive_at_one_instant(run_pair):
    class Echo(asyncio.Protocol):
        def connection_made(self, transport):
            self.task = asyncio.create_task(self.echo(transport))

        async def echo(self, transport):
            while True:
                self.next = asyncio.Future()
                transport.write(await self.next)

        def data_received(self, data):
            self.next.set_result(data)

        def connection_lost(self, error):
            self.task.cancel()

    async def serve():
        await asyncio.get_running_loop().create_server(Echo, port=7)

    assert run_pair(serve, lambda host: request_with_eof(host, bytes(5_000))) == bytes(5_000)


def test_protocols_see_the_context_variables_of_the_code_that_opened_them(run_pair):
    seen = {}

    class Records(asyncio.Protocol):
        def __init__(self):
            seen["factory"] = NAME.get()

    callbacks = "connection_made", "data_received", "eof_received", "connection_lost", "datagram_received"
    for name in callbacks:
        setattr(Records, name, lambda *args, name=name: seen.update({name: NAME.get()}))

    async def serve():
        NAME.set("server")
        await asyncio.get_running_loop().create_server(Records, port=7)
        await asyncio.get_running_loop().create_datagram_endpoint(Records, ("0.0.0.0", 7))

    async def ask(host):
        with socket.socket(type=socket.SOCK_DGRAM) as sock:
            sock.sendto(b"?", (host, 7))
        await request_with_eof(host)
        return dict(seen)

    assert run_pair(serve, ask) == dict.fromkeys(["factory", *callbacks], "server")


def test_each_connection_keeps_the_context_variables_that_it_sets(run_pair):
    class Remembers(asyncio.Protocol):
        def connection_made(self, transport):
            self.transport = transport

        def data_received(self, data):
            NAME.set(f"{NAME.get()} {data.decode()}")

        def eof_received(self):
            self.transport.write(NAME.get().encode())

    async def ask(host):
        return [await request_with_eof(host, request) for request in (b"1", b"2")]

    replies = run_pair(lambda: asyncio.get_running_loop().create_server(Remembers, port=7), ask)
    assert replies == [b"unset 1", b"unset 2"]


def test_a_udp_port_can_be_opened_again_after_connection_lost(run_pair):
    class AnswersOnce(asyncio.DatagramProtocol):
        def connection_made(self, transport):
            self.transport, self.lost = transport, asyncio.Event()

        def datagram_received(self, data, addr):
            self.transport.sendto(data, addr)
            self.transport.close()

        def connection_lost(self, error):
            self.lost.set()

    async def serve():
        while True:
            _, protocol = await asyncio.get_running_loop().create_datagram_endpoint(
                AnswersOnce, ("0.0.0.0", 7)
            )
            await protocol.lost.wait()

    async def ask(host):
        with socket.socket(type=socket.SOCK_DGRAM) as sock:
            for data in (b"1", b"2"):
                sock.sendto(data, (host, 7))
                await asyncio.sleep(1)
            return sock.recv(9, socket.MSG_DONTWAIT) + sock.recv(9, socket.MSG_DONTWAIT)

    assert run_pair(serve, ask) == b"12"


def test_a_cancelled_serve_forever_ends_although_a_client_stays():
    async def closes_client():
        accepted = asyncio.Future()
        server = await asyncio.start_server(lambda _, writer: accepted.set_result(writer), "127.0.0.1", 0)
        forever = asyncio.create_task(server.serve_forever())
        _, client = await asyncio.open_connection(*server.sockets[0].getsockname())
        with closing(client), closing(await accepted) as writer:
            forever.cancel()
            await asyncio.wait([forever])
            return writer.is_closing()

    # Python 3.11 neither closes its clients nor waits for them.
    assert simulated(closes_client()) == (sys.version_info >= (3, 12, 1))


def test_wait_closed_waits_for_clients_only_if_this_python_does():
    async def waits():
        accepted = asyncio.Future()
        server = await asyncio.start_server(lambda _, writer: accepted.set_result(writer), "127.0.0.1", 0)
        _, client = await asyncio.open_connection(*server.sockets[0].getsockname())
        with closing(client), closing(await accepted):
            server.close()
            waiting = asyncio.create_task(server.wait_closed())
            await asyncio.sleep(0)
            was_done = waiting.done()
        await client.wait_closed()
        await waiting
        return not was_done

    assert simulated(waits()) == asyncio.run(waits())


@pytest.mark.parametrize(
    ("host", "to", "who"), [("10.80.0.3", "10.80.0.99", "it"), ("", "10.80.0.10", "this Pod of VPC blue")]
)
def test_a_service_is_told_that_a_pod_is_not_its_client(host, to, who):
    errors = []

    class Sends(VirtualService, asyncio.DatagramProtocol, connects_to_pods=True):
        offset, error_received = 3, errors.append

        async def serve(self, vpc):
            transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(lambda: self, (host, 7))
            await asyncio.sleep(0.5)  # until the Pod exists
            transport.sendto(b"?", (to, 7))

    with ServiceNetwork(Sends()) as net:
        net.run(asyncio.sleep(1), on=net.pod("blue"))
    (error,) = errors
    assert f"{who} is no client of sends" in str(error)


@pytest.mark.parametrize("ending", ["nothing", "data", "eof", "reset"])
def test_an_idle_connection_polls_as_on_linux(ending):
    async def main():
        accepted = asyncio.Queue()
        server = await asyncio.start_server(lambda _, writer: accepted.put_nowait(writer), "127.0.0.1", 0)
        _, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
        writer.transport.pause_reading()
        sock, peer = writer.get_extra_info("socket"), await accepted.get()
        if ending == "data":
            peer.write(b"x")
        elif ending == "eof":
            peer.write_eof()
        elif ending == "reset":
            peer.get_extra_info("socket").setsockopt(SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            peer.close()
        await asyncio.sleep(0.05)
        ready = [bool(each) for each in select.select([sock], [sock], [], 0)]
        is_stable = writer.get_extra_info("socket").fileno() == sock.fileno()
        for each in (writer, peer, server):
            each.close()
        await asyncio.sleep(0.05)
        return ready, is_stable, sock.fileno()

    assert simulated(main()) == asyncio.run(main()) == ([ending != "nothing", True, False], True, -1)


def test_a_descriptor_stays_valid_while_those_of_closed_connections_are_released():
    async def wait_for_eof(reader, writer):
        with closing(writer):
            await reader.read()

    async def main():
        async with await asyncio.start_server(wait_for_eof, "127.0.0.1", 7):
            _, kept = await asyncio.open_connection("127.0.0.1", 7)
            numbers = [kept.get_extra_info("socket").fileno()]
            for _ in range(10):
                _, writer = await asyncio.open_connection("127.0.0.1", 7)
                numbers.append(writer.get_extra_info("socket").fileno())
                writer.close()
                await writer.wait_closed()

            poll = select.poll()
            for number in numbers:
                poll.register(number)
            with closing(kept):
                assert kept.get_extra_info("socket").fileno() == numbers[0]
                assert [events for _, events in poll.poll(0)] == [select.POLLOUT] + [select.POLLNVAL] * 10

    simulated(main())


def test_only_a_transport_waits_for_its_descriptor():
    async def main():
        async with await asyncio.start_server(lambda *_: asyncio.sleep(5), "127.0.0.1", 7):
            _, writer = await asyncio.open_connection("127.0.0.1", 7)
            with closing(writer), pytest.raises(Misuse, match="only the transport may wait"):
                select.select([writer.get_extra_info("socket")], [], [])

    simulated(main())


def test_a_server_keeps_the_accept_queue_of_its_socket_and_closes_that_socket():
    async def greet(reader, writer):
        writer.write(b"hello")
        writer.close()

    async def main():
        with socket.create_server(("127.0.0.1", 80)) as sock:
            reader, writer = await asyncio.open_connection("127.0.0.1", 80)
            await asyncio.sleep(1)
            with closing(writer):
                async with await asyncio.start_server(greet, sock=sock):
                    assert await reader.read() == b"hello"
            assert sock.fileno() == -1

    with Network() as net:
        net.run(main(), on=net.host("server"))


@pytest.mark.filterwarnings("error")
def test_a_signal_handler_is_accepted_without_a_warning_unless_it_is_a_coroutine_function():
    async def main():
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGTERM, print)
        with pytest.raises(TypeError, match="coroutines"):
            loop.add_signal_handler(signal.SIGTERM, main)

    simulated(main())
