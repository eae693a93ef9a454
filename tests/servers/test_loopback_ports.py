"""Pods do not reach a port that a service has bound to loopback, except while a program has no other."""

import asyncio
import re
import socket
import subprocess
import sys
from contextlib import closing, suppress
from ipaddress import IPv4Address

import pytest

from juneau.services import VirtualService, VpcService, shared
from juneau.sockets.scope import binds_loopback
from juneau.testing.services import ServiceDefect, ServiceNetwork
from tests.lab.real_worker import real_worker
from tests.servers import consoles
from tests.servers.consoles import CONSOLE, PUBLIC, Greeter, greet, open_both

HELLO = b"hello\n"
REFUSED = "refused"
LOOPBACKS = ["127.0.0.1", "127.8.9.10", "localhost", "::1", "::ffff:127.0.0.1"]


async def ask_tcp(host, port):
    try:
        reader, writer = await asyncio.open_connection(host, port)
    except ConnectionRefusedError:
        return REFUSED
    with closing(writer):
        return await reader.readline()


async def ask_udp(host, port):
    loop = asyncio.get_running_loop()
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.setblocking(False)
        await loop.sock_connect(sock, (host, port))
        sock.send(b"?")
        with suppress(ConnectionRefusedError, TimeoutError):
            return await asyncio.wait_for(loop.sock_recv(sock, 100), 5)
    return REFUSED


def answers(service, *ports, ask=ask_tcp):
    """Return what a Pod gets at each of the service's ports."""
    with ServiceNetwork(service) as net:
        pod = net.pod("green")
        name = service.__name__.lower()
        return [net.run(ask(name, port), on=pod, timeout=60) for port in ports]


def shop_with(open_console):
    class Shop(VpcService):
        async def serve(self, vpc):
            self.console = await open_console()
            await open_both("0.0.0.0", PUBLIC)

        async def stop(self):
            self.console.close()

    return Shop


def warnings_in(caplog):
    return [message for message in caplog.messages if "loopback" in message]


@pytest.mark.parametrize(
    "host",
    [
        *LOOPBACKS,
        *("127.1", "2130706433", "0x7f.1", "0:0:0:0:0:0:0:1", "::1%lo", "::FFFF:7f00:1"),
        *(
            "LocalHost",
            "localhost.",
            "admin.localhost",
            "localhost.localdomain",
            "localhost6",
            "ip6-localhost",
        ),
        *(b"127.0.0.1", IPv4Address("127.0.0.1"), ["127.0.0.1", "::1"], ("localhost",)),
    ],
)
def test_spellings_of_loopback(host):
    assert binds_loopback(host)


@pytest.mark.parametrize(
    "host",
    [
        *(None, "", b"", "0", "0.0.0.0", "::", "::ffff:0.0.0.0", "10.80.0.3", "128.0.0.1", "<broadcast>"),
        *("localhost.example.com", "notlocalhost", "127.example.com", ["127.0.0.1", "0.0.0.0"]),
    ],
)
def test_other_hosts(host):
    assert not binds_loopback(host)


# Classes


def bound(host, kind):
    sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, kind)
    sock.bind((host, CONSOLE))
    return sock


async def tcp_by_host(host):
    return await asyncio.start_server(greet, host, CONSOLE)


async def tcp_by_list(host):
    return await asyncio.start_server(greet, ["127.0.0.2", host], CONSOLE)


async def tcp_serving_later(host):
    server = await asyncio.start_server(greet, host, CONSOLE, start_serving=False)
    await server.start_serving()
    return server


async def tcp_on_bound_socket(host):
    return await asyncio.start_server(greet, sock=bound(host, socket.SOCK_STREAM))


async def tcp_on_listening_socket(host):
    sock = bound(host, socket.SOCK_STREAM)
    sock.listen()
    return await asyncio.start_server(greet, sock=sock)


async def tcp_at_address_of_a_socket(host):
    with bound(host, socket.SOCK_STREAM) as probe:
        address = probe.getsockname()[:2]
    return await asyncio.start_server(greet, *address)


async def tcp_at_address_of_a_server(host):
    with closing(await asyncio.start_server(greet, host, 0)) as other:
        return await asyncio.start_server(greet, other.sockets[0].getsockname()[0], CONSOLE)


async def udp_by_host(host):
    transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(Greeter, (host, CONSOLE))
    return transport


async def udp_on_socket(host):
    sock = bound(host, socket.SOCK_DGRAM)
    transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(Greeter, sock=sock)
    return transport


@pytest.mark.parametrize("host", [*LOOPBACKS, "0.0.0.0"])
@pytest.mark.parametrize(
    "way",
    [
        *(tcp_by_host, tcp_by_list, tcp_serving_later, tcp_on_bound_socket, tcp_on_listening_socket),
        *(tcp_at_address_of_a_socket, tcp_at_address_of_a_server, udp_by_host, udp_on_socket),
    ],
)
def test_a_console_of_a_class_is_closed(way, host):
    ask = ask_udp if way.__name__.startswith("udp") else ask_tcp
    at_console = HELLO if host == "0.0.0.0" else REFUSED
    assert answers(shop_with(lambda: way(host)), PUBLIC, CONSOLE, ask=ask) == [HELLO, at_console]


class WithPort:
    tcp_ports = (PUBLIC,)

    async def handle_tcp(self, reader, writer):
        await greet(reader, writer)


class InStart(WithPort, VpcService):
    async def start(self):
        await tcp_by_host("127.0.0.1")


class InStartForAllVpcs(WithPort, VirtualService):
    async def start(self):
        await tcp_by_host("127.0.0.1")


class InShared(WithPort, VpcService):
    @shared
    async def console(self):
        with closing(await tcp_by_host("127.0.0.1")):
            yield


class InHandler(WithPort, VpcService):
    async def handle_tcp(self, reader, writer):
        await tcp_by_host("127.0.0.1")
        await greet(reader, writer)


@pytest.mark.parametrize("service", [InStart, InStartForAllVpcs, InShared, InHandler])
def test_a_console_is_closed_wherever_it_is_opened(service, monkeypatch):
    monkeypatch.setattr(service, "name", service.__name__.lower())
    assert answers(service, PUBLIC, CONSOLE) == [HELLO, REFUSED]


def test_a_class_with_only_loopback_does_not_start(caplog):
    class Shop(VpcService):
        async def serve(self, vpc):
            await tcp_by_host("127.0.0.1")

    with ServiceNetwork(Shop) as net, pytest.raises(ServiceDefect, match=r"open one at 0\.0\.0\.0"):
        net.pod("green")
    assert len(warnings_in(caplog)) == 1


def test_the_log_names_each_port_once(caplog):
    with ServiceNetwork(consoles.Shop) as net:
        net.pod("green")
        net.pod("blue")
    assert warnings_in(caplog) == [
        f"service shop: Pods cannot reach {port}, which is bound to loopback (bind 0.0.0.0 to open it)"
        for port in ("TCP port 7001", "UDP port 7001", "TCP port 7002")
    ]


@pytest.mark.parametrize("host", ["0.0.0.0", "127.0.0.1"])
@pytest.mark.parametrize("has_socket", [False, True])
def test_a_client_does_not_reach_an_ephemeral_udp_port_on_loopback(host, has_socket):
    received = []

    class Receiver(asyncio.DatagramProtocol):
        def datagram_received(self, data, addr):
            received.append(data)

    class Shop(VpcService, connects_to_pods=True):
        tcp_ports = (PUBLIC,)

        async def start(self):
            loop = asyncio.get_running_loop()
            if has_socket:
                self.console = socket.socket(type=socket.SOCK_DGRAM)
                self.console.setblocking(False)
                self.console.bind((host, 0))
                self.port = self.console.getsockname()[1]
                loop.add_reader(self.console, lambda: received.append(self.console.recv(100)))
            else:
                self.console, _ = await loop.create_datagram_endpoint(Receiver, (host, 0))
                self.port = self.console.get_extra_info("sockname")[1]

        async def handle_tcp(self, reader, writer):
            writer.write(b"%d\n" % self.port)

        async def stop(self):
            if has_socket:
                asyncio.get_running_loop().remove_reader(self.console)
            self.console.close()

    async def client():
        await ask_udp("shop", int(await ask_tcp("shop", PUBLIC)))

    with ServiceNetwork(Shop) as net:
        net.run(client(), on=net.pod("green"), timeout=60)
    assert received == ([] if host == "127.0.0.1" else [b"?"])


def test_a_console_on_ipv6_does_not_get_the_clients_of_the_same_port():
    class Shop(VpcService):
        async def serve(self, vpc):
            await asyncio.start_server(lambda reader, writer: writer.close(), "::1", PUBLIC)
            await asyncio.start_server(greet, "0.0.0.0", PUBLIC)

    assert answers(Shop, PUBLIC) == [HELLO]


# Programs without a class


@pytest.mark.parametrize("ask", [ask_tcp, ask_udp])
def test_a_program_with_only_loopback_ports_is_open(ask, caplog):
    async def main():
        await open_both("127.0.0.1", CONSOLE)
        await open_both("::1", CONSOLE + 1)

    assert answers(main, CONSOLE, CONSOLE + 1, ask=ask) == [HELLO, HELLO]
    assert warnings_in(caplog) == []


@pytest.mark.parametrize("ask", [ask_tcp, ask_udp])
def test_a_program_with_a_public_port_has_closed_consoles(ask):
    assert answers(consoles.main, PUBLIC, CONSOLE, CONSOLE + 1, ask=ask) == [HELLO, REFUSED, REFUSED]


@pytest.mark.parametrize(
    ("host", "port"), [("0.0.0.0", PUBLIC), ("10.80.0.3", PUBLIC), ("10.80.0.3", CONSOLE), ("::", CONSOLE)]
)
def test_another_kind_of_port_resets_the_clients_of_a_console(host, port, caplog):
    async def public(reader, writer):
        writer.write(b"public\n")

    async def main():
        await tcp_by_host("127.0.0.1")
        await asyncio.sleep(10)
        await asyncio.start_server(public, host, port)

    async def client():
        reader, writer = await asyncio.open_connection("main", CONSOLE)
        with closing(writer):
            assert await reader.readline() == HELLO
            with pytest.raises(ConnectionResetError):
                await reader.read()
        return await ask_tcp("main", port), await ask_tcp("main", CONSOLE)

    with ServiceNetwork(main) as net:
        found = net.run(client(), on=net.pod("green"), timeout=60)
    assert found == (b"public\n", b"public\n" if port == CONSOLE else REFUSED)
    assert len(warnings_in(caplog)) == 1


def test_a_console_stays_closed_after_the_public_port_has_closed():
    async def main():
        (await asyncio.start_server(greet, "0.0.0.0", PUBLIC)).close()
        await (await tcp_by_host("127.0.0.1")).serve_forever()

    assert answers(main, CONSOLE) == [REFUSED]


# Other places than the test kit

both_forms = pytest.mark.parametrize("name", ["Shop", "main"])


@pytest.mark.slow
def test_the_fuzzer_finds_only_the_public_port():
    command = [
        sys.executable,
        "-m",
        "juneau",
        "fuzz",
        f"{consoles.__file__}:Shop",
        f"--tcp={CONSOLE}",
        "--send=hi",
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=200)
    assert "does not listen on port 7001 (pass one of: --tcp 7000, --udp 7000)" in done.stderr


@pytest.mark.slow
@both_forms
def test_locally(name, tmp_path):
    command = [sys.executable, "-m", "juneau", "serve", f"{consoles.__file__}:{name}", "--local"]
    command += ["--local-port=0:7000", f"--service-state={tmp_path}", "--exec=true"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=200)
    assert done.returncode == 0, done.stderr
    [offered] = re.findall("answers at (.*)", done.stderr)
    assert re.fullmatch(r"(127.0.0.1:\d+)/tcp, \1/udp", offered)  # only the public port
    assert "Pods cannot reach TCP port 7001" in done.stderr


@pytest.mark.root
@pytest.mark.slow
@both_forms
def test_in_a_real_worker(name, tmp_path):
    with real_worker(tmp_path, f"--service={consoles.__file__}:{name}") as worker:
        address = worker.address_of("shop.juneau" if name == "Shop" else "consoles.juneau")

        def ask(kind, port):
            with worker.pod_socket(kind) as sock:
                sock.settimeout(30)
                try:
                    sock.connect((address, port))
                    sock.send(b"?")
                    return sock.recv(100)
                except ConnectionRefusedError:
                    return REFUSED

        for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
            assert [ask(kind, port) for port in (PUBLIC, CONSOLE, CONSOLE + 1)] == [HELLO, REFUSED, REFUSED]
        assert "Pods cannot reach TCP port 7001" in worker.lab.log()
