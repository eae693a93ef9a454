"""A UDP socket with a port of its choice asks servers in the node's network, and only they may reply."""

import asyncio
import socket
from contextlib import closing

import pytest

from juneau.services import load_service
from juneau.services.framework import FunctionService
from juneau.testing.services import ServiceNetwork
from juneau.worker.servers import node_udp_sockets
from juneau.worker.servers.node_udp_sockets import LINGER_S, NodeSocket, NodeSockets

OWN, SERVER = 5300, 7


class Collect(asyncio.DatagramProtocol):
    def __init__(self, into):
        self.into = into

    def datagram_received(self, data, addr):
        self.into.append(data)

    def error_received(self, exc):
        self.into.append(type(exc).__name__.encode())


async def by_transport(bound, data, to, got):
    transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(lambda: Collect(got), bound)
    with closing(transport):
        transport.sendto(data, to)
        await asyncio.sleep(3)


async def by_connected_transport(bound, data, to, got):
    loop = asyncio.get_running_loop()
    try:
        transport, _ = await loop.create_datagram_endpoint(lambda: Collect(got), bound, to)
    except OSError as error:
        got.append(type(error).__name__.encode())
        return
    with closing(transport):
        transport.sendto(data)
        await asyncio.sleep(3)


async def by_socket(bound, data, to, got):
    loop = asyncio.get_running_loop()
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.setblocking(False)
        sock.bind(bound)
        try:
            await loop.sock_sendto(sock, data, to)
            async with asyncio.timeout(3):
                while True:
                    got.append(await loop.sock_recv(sock, 99))
        except TimeoutError:
            pass
        except OSError as error:
            got.append(type(error).__name__.encode())


@pytest.fixture(params=[by_transport, by_connected_transport, by_socket])
def net(request):
    async def handle(reader, writer):
        bound, host = (await reader.readline()).decode().split()
        got = []
        await request.param((bound, OWN), writer.get_extra_info("vpc").encode(), (host, SERVER), got)
        writer.write(b",".join(got))

    with ServiceNetwork(load_service(handle, name="relay", tcp_ports=(80,))) as net:
        yield net


def upstream(net, address="10.1.0.1", delay=1):
    """Start an echo server. Return the list that gets its clients' addresses."""
    senders = []

    class Echo(asyncio.DatagramProtocol):
        def connection_made(self, transport):
            self.transport = transport

        def datagram_received(self, data, addr):
            senders.append(addr)
            asyncio.get_running_loop().call_later(delay, self.transport.sendto, data, addr)

    async def start():
        await asyncio.get_running_loop().create_datagram_endpoint(Echo, ("0.0.0.0", SERVER))

    net.complete(start(), on=net.host("server", address))
    return senders


async def ask(host="10.1.0.1", bound="0.0.0.0"):
    reader, writer = await asyncio.open_connection("10.80.0.3", 80)
    with closing(writer):
        writer.write(f"{bound} {host}\n".encode())
        return (await reader.read()).decode()


async def send_from(port, address):
    await asyncio.sleep(0.5)
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.bind(("", port))
        sock.sendto(b"other", address())


@pytest.mark.parametrize("host", ["10.1.0.1", "server"])
def test_the_server_sees_the_chosen_port_each_time(net, host):
    senders, pod = upstream(net), net.pod("blue")
    assert [net.complete(ask(host), on=pod) for _ in range(2)] == ["blue"] * 2
    assert [port for _, port in senders] == [OWN] * 2


def test_each_vpc_gets_its_own_reply(net):
    upstream(net)
    blue, green = net.pod("blue"), net.pod("green")
    task = blue.create_task(ask())
    assert net.complete(ask(), on=green) == "green"
    assert net.loop.run_until_complete(task) == "blue"


def test_a_late_reply_reaches_no_other_vpc_and_the_port_is_freed_later(net):
    senders, blue, green = upstream(net, delay=4), net.pod("blue"), net.pod("green")
    assert [net.complete(ask(), on=pod) for pod in (blue, green)] == ["", ""]
    net.complete(asyncio.sleep(LINGER_S), on=green)
    net.complete(ask(), on=green)
    assert [port == OWN for _, port in senders] == [True, False, True]


@pytest.mark.parametrize(("host", "port"), [("other", SERVER), ("server", SERVER + 1)])
def test_nobody_else_can_reply(net, host, port):
    senders, pod = upstream(net), net.pod("blue")
    net.host("other", "10.1.0.2")
    task = net.hosts[host].create_task(send_from(port, lambda: senders[0]))
    assert net.complete(ask(), on=pod) == "blue"
    task.result()


@pytest.mark.parametrize(
    ("net", "port", "expected"),
    [
        *((way, SERVER, "blue") for way in (by_transport, by_connected_transport, by_socket)),
        *((way, 40_000, "other,blue") for way in (by_transport, by_socket)),
        (by_connected_transport, 40_000, "blue"),
    ],
    indirect=["net"],
)
def test_a_pod_with_the_servers_address_is_a_client_and_cannot_pass_for_it(net, port, expected):
    pod = net.pod("blue")
    senders = upstream(net, pod.ip)
    task = pod.create_task(send_from(port, lambda: ("10.80.0.3", OWN)))
    assert (net.complete(ask("server"), on=pod), len(senders)) == (expected, 1)
    task.result()


def test_a_pod_with_the_address_of_a_server_does_not_cut_the_service_off(net):
    pod, other = net.pod("blue"), net.pod("blue")
    senders = upstream(net, other.ip)
    assert (net.complete(ask(other.ip), on=pod), len(senders)) == ("blue", 1)


def test_the_services_address_and_other_pods_stay_out_of_the_nodes_network(net, monkeypatch):
    monkeypatch.setattr(FunctionService, "_juneau_connects_to_pods", True)
    pod, other = net.pod("blue"), net.pod("blue")
    senders = upstream(net, other.ip)
    assert net.complete(ask(other.ip), on=pod) == "OSError"
    assert net.complete(ask("server", bound="10.80.0.3"), on=pod) == "OSError"
    assert not senders


@pytest.mark.parametrize("net", [by_connected_transport], indirect=True)
def test_a_connected_transport_learns_that_the_server_has_no_such_port(net):
    net.host("server", "10.1.0.1")
    assert net.run(ask(), on=net.pod("blue")) == "ConnectionRefusedError"


@pytest.mark.parametrize("net", [by_socket], indirect=True)
def test_a_socket_accepts_replies_of_its_latest_servers_only(net, monkeypatch):
    async def main():
        got = []
        with closing(NodeSocket(asyncio.get_running_loop(), socket.AF_INET, OWN)) as sock:
            sock.receive_with(lambda data, sender: got.append(data))
            for port in (SERVER, SERVER + 1, SERVER + 2):
                sock.send(b"forgotten", ("10.1.0.1", port))
            await asyncio.sleep(2)
            sock.send(b"known", ("10.1.0.1", SERVER))
            await asyncio.sleep(2)
        return got

    monkeypatch.setattr(node_udp_sockets, "_MOST_SERVERS", 2)
    senders = upstream(net)
    assert net.complete(main(), on=net.node) == [b"known"]
    assert len(senders) == 2


@pytest.mark.parametrize("net", [by_socket], indirect=True)
def test_a_vpc_keeps_only_its_latest_closed_ports(net, monkeypatch):
    async def main():
        loop = asyncio.get_running_loop()
        ports = range(OWN, OWN + 3)
        sockets = NodeSockets(loop)
        for port in ports:
            sockets.give_back(sockets.take(socket.AF_INET, port))
        is_free = []
        for port in ports:
            with closing(NodeSocket(loop, socket.AF_INET, port)) as other:
                is_free.append(other.has_its_number)
        await asyncio.sleep(LINGER_S + 1)
        return is_free

    monkeypatch.setattr(node_udp_sockets, "_MOST_LINGERING", 2)
    assert net.complete(main(), on=net.node) == [True, False, False]
