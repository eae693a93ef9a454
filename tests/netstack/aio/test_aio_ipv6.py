"""Servers, connections and datagram endpoints over IPv6 have four-part addresses, as on kernel sockets."""

from __future__ import annotations

import asyncio
import errno
import socket
from ipaddress import IPv6Address
from typing import Any

import pytest

from juneau.netstack.types import LOOPBACK_IPV6, parse_ip
from tests.netstack.aio.aio_backends import CLIENT, SERVER, Pair

SERVER6, CLIENT6 = "fd00::1", "fd00::2"


@pytest.fixture
def dual(pair: Pair) -> Pair:
    pair.server.add_address(parse_ip(SERVER6))
    pair.client.add_address(parse_ip(CLIENT6))
    return pair


async def send_peername(_: asyncio.StreamReader, writer: Any) -> None:
    writer.write(repr(writer.get_extra_info("peername")).encode())
    writer.close()


class Inbox(asyncio.DatagramProtocol):
    def __init__(self) -> None:
        self.queue: asyncio.Queue[Any] = asyncio.Queue()

    def datagram_received(self, data: bytes, addr: Any) -> None:
        self.queue.put_nowait((data, addr))

    def error_received(self, exc: Any) -> None:
        self.queue.put_nowait(exc.errno)


@pytest.mark.parametrize("host", [SERVER6, IPv6Address(SERVER6), "::", None, ""])
async def test_a_connection(dual: Pair, host: Any):
    await dual.server.start_server(send_peername, host, 80)
    reader, writer = await dual.client.open_connection(SERVER6, 80, local_addr=("::", 5000, 0, 0))
    assert await reader.read() == repr((CLIENT6, 5000, 0, 0)).encode()
    sock = writer.get_extra_info("socket")
    assert (sock.family, sock.getpeername()) == (socket.AF_INET6, (SERVER6, 80, 0, 0))
    writer.close()


async def test_no_host_means_ipv6_only_with_an_address_other_than_loopback(pair: Pair):
    pair.server.stack.loopback = True
    pair.server.add_address(LOOPBACK_IPV6)
    server = await pair.server.start_server(send_peername, None, 80)
    assert [sock.getsockname() for sock in server.sockets] == [("0.0.0.0", 80)]
    pair.server.add_address(parse_ip(SERVER6))
    server = await pair.server.start_server(send_peername, None, 81)
    assert [sock.getsockname() for sock in server.sockets] == [("0.0.0.0", 81), ("::", 81, 0, 0)]


@pytest.mark.parametrize(("host", "other"), [("::", SERVER), ("0.0.0.0", SERVER6)])
async def test_a_wildcard_is_for_one_family(dual: Pair, host: str, other: str):
    await dual.server.start_server(send_peername, host, 80)
    with pytest.raises(ConnectionRefusedError):
        await dual.client.open_connection(other, 80)


async def test_mapped_addresses(dual: Pair):
    await dual.server.start_server(send_peername, SERVER, 80, extra={"family": socket.AF_INET6})
    reader, writer = await dual.client.open_connection(f"::ffff:{SERVER}", 80, local_addr=("", 5000))
    assert await reader.read() == repr((f"::ffff:{CLIENT}", 5000, 0, 0)).encode()
    writer.close()


@pytest.mark.parametrize(
    ("local_addr", "code"),
    [
        (None, errno.EADDRNOTAVAIL),
        ((CLIENT6, 0), errno.EADDRNOTAVAIL),
        ((CLIENT, 0), errno.EAFNOSUPPORT),
        ((CLIENT6, 0, 0, 2), errno.EINVAL),
    ],
)
async def test_connecting_without_a_usable_source_address(pair: Pair, local_addr: Any, code: int):
    pair.client.stack.loopback = True
    pair.client.add_address(LOOPBACK_IPV6)
    with pytest.raises(OSError) as raised:
        await pair.client.open_connection(SERVER6, 80, local_addr=local_addr)
    assert raised.value.errno == code


async def test_datagrams(dual: Pair):
    server, at_server = await dual.server.create_datagram_endpoint(Inbox, ("::", 53))
    client, at_client = await dual.client.create_datagram_endpoint(Inbox, remote_addr=(SERVER6, 53, 0, 0))
    client.sendto(bytes(5000))
    data, addr = await at_server.queue.get()
    assert (data, addr) == (bytes(5000), (CLIENT6, client.get_extra_info("sockname")[1], 0, 0))
    dual.server.route = None
    for notation in (addr, ("fd00:0::2", addr[1])):
        server.sendto(b"reply", notation)
        assert await at_client.queue.get() == (b"reply", (SERVER6, 53, 0, 0))
    server.sendto(b"x", (CLIENT, 53))
    assert await at_server.queue.get() == errno.EAFNOSUPPORT
    server.close()
    client.sendto(b"x")
    assert await at_client.queue.get() == errno.ECONNREFUSED
