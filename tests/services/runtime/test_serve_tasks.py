"""Servers that the code of a service opens with asyncio's own functions."""

from __future__ import annotations

import asyncio
import socket
from contextlib import closing, suppress

import pytest

from juneau.model.cluster import Vpc
from juneau.services import VirtualService
from juneau.sockets.scoped_socket import ScopedSocket
from tests.services.service_fakes import subnet, view
from tests.services.service_stacks import node
from tests.timing.waiting import until


class Program(VirtualService):
    offset = 3

    def __init__(self, program):
        self.program = program

    async def serve(self, vpc):
        await self.program(vpc)


def server_for(*names, port=7):
    """Return a program that answers each line with the name of its VPC and the number of lines so far."""

    async def program(vpc):
        count = 0

        async def handle(reader, writer):
            nonlocal count
            while await reader.readline():
                count += 1
                writer.write(f"{vpc.name} {count}\n".encode())
            writer.close()

        server = await asyncio.start_server(handle, *names, port)
        async with server:
            await server.serve_forever()

    return program


@pytest.mark.parametrize("host", ["0.0.0.0", None, "::"])
async def test_each_vpc_has_a_server_of_its_own(host):
    async with node(Program(server_for(host))) as n:
        await until(lambda: not n.host.report.is_starting)
        assert await n.fetch(b"\n\n", 7, vpc=1) == b"a 1\na 2\n"
        assert await n.fetch(b"\n", 7, vpc=2) == b"b 1\n"
        assert await n.fetch(b"\n", 7, vpc=1) == b"a 3\n"
        await n.host.update(view(subnet("b-net", "b", 200)))
        await until(lambda: not n.host.report.is_starting)  # with the id of `a`, it is another VPC
        assert [row.vpc for row in n.host.report.status()] == ["b"]


async def test_servers_that_start_opens_answer_in_all_vpcs():
    class Shared(VirtualService):
        offset = 3

        async def start(self):
            async def handle(reader, writer):
                writer.write(writer.get_extra_info("vpc").encode())
                writer.close()

            self.server = await asyncio.start_server(handle, "0.0.0.0", 7)
            assert self.server.sockets[0].getsockname() == ("0.0.0.0", 7)

    async with node(Shared()) as n:
        assert [await n.fetch(b"", 7, vpc=vpc) for vpc in (1, 2)] == [b"a", b"b"]


async def test_a_new_subnet_gets_the_open_servers():
    async with node(Program(server_for(None))) as n:
        await until(lambda: not n.host.report.is_starting)
        await n.host.update(view(subnet("a-net", "a", 100), subnet("more", "a", 101, "10.81.0.0/24")))
        assert await n.fetch(b"\n", 7, ip="10.80.0.3") == b"a 1\n"
        assert await n.fetch(b"\n", 7, ip="10.81.0.3") == b"a 2\n"


async def test_closing_a_server_leaves_its_connections_open():
    servers = []

    async def program(vpc):
        async def handle(reader, writer):
            while line := await reader.readline():
                writer.write(line)
            writer.close()

        servers.append(await asyncio.start_server(handle, None, 7))

    async with node(Program(program)) as n:
        await until(lambda: len(servers) == 2 and not n.host.report.is_starting)
        reader, writer = await n.connect(7)
        writer.write(b"one\n")
        assert await reader.readline() == b"one\n"
        for server in servers:
            server.close()
        await until(lambda: not n.host.report.status())
        with pytest.raises(ConnectionRefusedError):
            await n.connect(7)
        writer.write(b"two\n")
        assert await reader.readline() == b"two\n"
        writer.close()
        async with asyncio.timeout(10):
            for server in servers:
                await server.wait_closed()


async def test_udp_servers_answer_the_pod_that_asked():
    class Echo(asyncio.DatagramProtocol):
        def __init__(self, vpc):
            self.vpc = vpc

        def connection_made(self, transport):
            self.transport = transport

        def datagram_received(self, data, addr):
            self.transport.sendto(self.vpc.encode() + data, addr)

    async def program(vpc):
        await asyncio.get_running_loop().create_datagram_endpoint(
            lambda: Echo(vpc.name), local_addr=("0.0.0.0", 7)
        )

    async with node(Program(program)) as n:
        await until(lambda: not n.host.report.is_starting)
        assert await n.datagram(b"1", 7, vpc=1) == b"a1"
        assert await n.datagram(b"2", 7, vpc=2) == b"b2"


async def test_servers_that_make_their_sockets_themselves():
    async def program(vpc):
        async def handle(reader, writer):
            writer.write(await reader.readline())
            writer.close()

        sock = ScopedSocket(socket.AF_INET, socket.SOCK_STREAM)
        sock.bind(("0.0.0.0", 80))
        await asyncio.start_server(handle, sock=sock)

    async with node(Program(program)) as n:
        await until(lambda: not n.host.report.is_starting)
        assert await n.fetch(b"hello\n", 80) == b"hello\n"


@pytest.mark.parametrize("waits", [False, True])
async def test_a_serve_with_only_a_loopback_server_runs_beside_declared_ports(waits):
    class WithPort(Program):
        tcp_ports = (7,)

    async def program(vpc):
        server = await asyncio.start_server(print, "127.0.0.1", 7001)
        if waits:
            await server.serve_forever()

    async with node(WithPort(program)) as n:
        await until(lambda: not n.host.report.is_starting)
        assert [row.error for row in n.host.report.status()] == ["", ""]
        with pytest.raises(ConnectionRefusedError):
            await n.connect(7001)


@pytest.mark.parametrize("host", ["0.0.0.0", "127.0.0.1"])
async def test_a_socket_that_was_bound_at_import_listens_at_that_address(host):
    class Listening(VirtualService):
        offset = 3
        tcp_ports = (7,)

        async def start(self):
            sock.listen()

    with ScopedSocket() as sock:
        sock.bind((host, 0))
        port = sock.getsockname()[1]
        async with node(Listening()) as n:
            ports = {binding.spec.addr.port for binding in n.registry.bindings()}
            sock.close()
    assert ports == ({7} if host == "127.0.0.1" else {7, port})


async def test_sockets_for_upstream_servers_stay_ordinary():
    async with await asyncio.start_server(lambda r, w: w.close(), "127.0.0.1", 0) as upstream:
        port = upstream.sockets[0].getsockname()[1]
        done = []

        async def program(vpc):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            assert await reader.read() == b""
            writer.close()
            transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(
                asyncio.DatagramProtocol, local_addr=("127.0.0.1", 0)
            )
            assert transport.get_extra_info("sockname")[1] > 0
            transport.close()
            done.append(vpc.name)
            await server_for(None)(vpc)

        async with node(Program(program)) as n:
            await until(lambda: not n.host.report.is_starting)
        assert sorted(done) == ["a", "b"]


async def test_a_program_that_fails_is_reported_and_called_again(caplog):
    calls = []

    async def program(vpc):
        calls.append(vpc.name)
        if calls.count(vpc.name) < 3:
            raise RuntimeError("no database")
        await server_for(None)(vpc)

    async with node(Program(program)) as n:
        await until(lambda: not n.host.report.is_starting)
        errors = {row.error for row in n.host.report.status()}
        assert errors == {f"serve program in VPC {vpc}: RuntimeError: no database" for vpc in "ab"}
        await until(lambda: {row.error for row in n.host.report.status()} == {""})
        assert await n.fetch(b"\n", 7) == b"a 1\n"
    assert "no database" in caplog.text


async def test_a_port_that_is_taken_is_refused():
    refused = []

    async def program(vpc):
        await asyncio.start_server(print, None, 7)
        for port in (7, 9):
            try:
                await asyncio.start_server(print, None, port)
            except OSError as error:
                refused.append(str(error))

    class Both(Program):
        tcp_ports = (9,)

    async with node(Both(program)):
        await until(lambda: len(refused) == 4)
    assert sorted(refused) == [
        f"[Errno 98] port {port}: this service has opened it already" for port in (7, 7, 9, 9)
    ]


async def test_a_cancelled_program_may_clean_up():
    log = []

    async def program(vpc):
        try:
            await server_for(None)(vpc)
        finally:
            await asyncio.sleep(0.01)
            log.append(vpc.name)

    async with node(Program(program)) as n:
        await until(lambda: not n.host.report.is_starting)
    assert sorted(log) == ["a", "b"]


async def test_a_server_that_fails_starts_again_although_a_client_stays():
    fail = asyncio.Event()

    async def program(vpc):
        async def handle(reader, writer):
            with closing(writer), suppress(ConnectionResetError):
                while line := await reader.readline():
                    writer.write(line)

        server = await asyncio.start_server(handle, None, 7)
        async with server, asyncio.TaskGroup() as group:  # the usual form of a server with another task
            group.create_task(server.serve_forever())
            await fail.wait()
            fail.clear()
            raise RuntimeError("lost its database")

    async with node(Program(program)) as n:
        await until(lambda: not n.host.report.is_starting)
        reader, writer = await n.connect(7)
        writer.write(b"one\n")
        assert await reader.readline() == b"one\n"
        fail.set()
        with pytest.raises(ConnectionResetError):
            await reader.read()
        await until(lambda: {row.error for row in n.host.report.status()} == {""})
        reader, writer = await n.connect(7)
        writer.write(b"two\n")
        assert await reader.readline() == b"two\n"
        writer.close()


async def test_a_program_that_catches_its_cancellation_is_not_called_again():
    calls = []

    async def program(vpc):
        calls.append(vpc.name)
        server = await asyncio.start_server(print, None, 7)
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            server.close()
            await server.wait_closed()

    async with node(Program(program)) as n:
        await until(lambda: not n.host.report.is_starting)
        began = asyncio.get_running_loop().time()
    assert sorted(calls) == ["a", "b"]
    assert asyncio.get_running_loop().time() - began < 1, "the loop has waited for a timer"


async def test_another_vpc_of_the_same_name_gets_a_program_of_its_own():
    async with node(Program(server_for(None))) as n:
        await until(lambda: not n.host.report.is_starting)
        assert await n.fetch(b"\n", 7, vpc=1) == b"a 1\n"
        again = view(subnet("a-net", "a", 100), subnet("b-net", "b", 200))
        again.put(Vpc("a", 2))
        again.put(Vpc("b", 1))
        await n.host.update(again)
        await until(lambda: not n.host.report.is_starting and len(n.host.report.status()) == 2)
        assert await n.fetch(b"\n", 7, vpc=2) == b"a 1\n"


async def test_a_port_can_be_opened_again_after_closing_and_after_a_timeout():
    done = asyncio.Event()

    async def program(vpc):
        first = asyncio.create_task(asyncio.start_server(print, None, 7))
        await asyncio.sleep(0)
        first.cancel()
        with pytest.raises(asyncio.CancelledError):
            await first
        (await asyncio.start_server(print, None, 7)).close()
        await server_for(None)(vpc)
        done.set()

    async with node(Program(program)) as n:
        await until(
            lambda: not n.host.report.is_starting and {row.error for row in n.host.report.status()} == {""}
        )
        assert await n.fetch(b"\n", 7) == b"a 1\n"


async def test_a_service_whose_own_code_fails_does_not_stop_others():
    class Odd(VirtualService):
        offset = 4
        tcp_ports = (7,)

        def applies_to(self, subnet, vpc):
            raise KeyError("typo")

    async with node(Odd(), Program(server_for(None))) as n:
        await until(lambda: not n.host.report.is_starting)
        assert await n.fetch(b"\n", 7) == b"a 1\n"
        assert {(row.service, row.error) for row in n.host.report.status()} == {
            ("odd", "KeyError('typo')"),
            ("program", ""),
        }
