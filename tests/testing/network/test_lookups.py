"""Lookups of names that are slow, fail, change, or have several hosts."""

from __future__ import annotations

import asyncio
import socket
import time

import pytest

from juneau.netstack.types import SECOND, Misuse, parse_ip
from juneau.testing.network import Network
from juneau.testing.network.hosts.getaddrinfo import LookupImpairment


@pytest.fixture
def net():
    async def serve():
        await (await asyncio.start_server(lambda _, writer: writer.close(), None, 7)).serve_forever()

    with Network() as net:
        net.host("one", boot=serve), net.host("two", boot=serve), net.host("client")
        yield net


async def open_and_close(name):
    _, writer = await asyncio.open_connection(name, 7)
    writer.close()
    return writer.get_extra_info("peername")[0]


async def sock_connect(name):
    with socket.socket() as sock:
        sock.setblocking(False)
        await asyncio.get_running_loop().sock_connect(sock, (name, 7))


async def datagram_endpoint(name):
    loop = asyncio.get_running_loop()
    (await loop.create_datagram_endpoint(asyncio.DatagramProtocol, remote_addr=(name, 7)))[0].close()


def connect(name):
    with socket.socket() as sock:
        sock.connect((name, 7))


LOOKUPS = {
    "open_connection": open_and_close,
    "sock_connect": sock_connect,
    "create_datagram_endpoint": datagram_endpoint,
    "loop.getaddrinfo": lambda name: asyncio.get_running_loop().getaddrinfo(name, 7),
    "loop.getnameinfo": lambda _: asyncio.get_running_loop().getnameinfo(("10.0.0.1", 7)),
    "getaddrinfo": lambda name: asyncio.to_thread(socket.getaddrinfo, name, 7),
    "getnameinfo": lambda _: asyncio.to_thread(socket.getnameinfo, ("10.0.0.1", 7), 0),
    "gethostbyname": lambda name: asyncio.to_thread(socket.gethostbyname, name),
    "connect": lambda name: asyncio.to_thread(connect, name),
}


@pytest.mark.parametrize("lookup", LOOKUPS.values(), ids=LOOKUPS)
def test_a_slow_lookup_delays_only_its_caller_and_then_returns_or_fails(net, lookup):
    async def main():
        net.names.impairments.append(LookupImpairment("ONE.", delay=2 * SECOND))
        slow = asyncio.ensure_future(lookup("one"))
        await asyncio.sleep(1)
        assert (net.now, slow.done()) == (1, False)
        await slow
        assert net.now == pytest.approx(2, abs=0.01)
        net.names.impairments.append(LookupImpairment(delay=SECOND, error=socket.EAI_AGAIN))
        with pytest.raises(socket.gaierror, match="Temporary failure in name resolution") as caught:
            await lookup("one")
        assert (caught.value.errno, net.now) == (socket.EAI_AGAIN, pytest.approx(5, abs=0.01))

    net.run(main(), on=net.hosts["client"])


def test_impairments_spare_other_clients_and_what_needs_no_name_server(net):
    net.names.impairments.append(LookupImpairment(clients=("client",), delay=SECOND, error=socket.EAI_NONAME))
    with net.entered(net.hosts["two"]):
        assert socket.gethostbyname("one") == "10.0.0.1"
    with net.entered(net.hosts["client"]):
        found = [socket.gethostbyname(name) for name in ("localhost", "client", "10.0.0.1")]
        assert (found, time.monotonic()) == (["127.0.0.1", "10.0.0.3", "10.0.0.1"], 0)
        assert socket.getnameinfo(("10.0.0.1", 7), 0) == ("10.0.0.1", "7")
        with pytest.raises(socket.herror):
            socket.gethostbyaddr("10.0.0.1")


def test_an_impairment_replaces_the_addresses_until_it_is_removed(net):
    net.names.impairments.append(LookupImpairment("one", ips=net.hosts["two"].ips))
    assert net.run(open_and_close("one"), on=net.hosts["client"]) == "10.0.0.2"
    net.names.impairments.clear()
    assert net.run(open_and_close("one"), on=net.hosts["client"]) == "10.0.0.1"


@pytest.mark.parametrize(("rotate", "last_bytes"), [(False, "111"), (True, "121")])
def test_a_name_with_several_hosts(net, rotate, last_bytes):
    net.names.put("db", net.hosts["one"].ips + net.hosts["two"].ips, rotate=rotate)
    assert "".join(net.run(open_and_close("db"), on=net.hosts["client"])[-1] for _ in range(3)) == last_bytes
    net.hosts["one"].crash()
    assert net.run(open_and_close("db"), on=net.hosts["client"]) == "10.0.0.2"


@pytest.mark.parametrize("name", ["", "a b", "Localhost.", "10.0.0.1", "::1"])
def test_a_name_that_cannot_be_looked_up_is_refused(net, name):
    with pytest.raises(Misuse, match="empty, localhost or an address"):
        net.names.put(name, (parse_ip("10.0.0.1"),))
