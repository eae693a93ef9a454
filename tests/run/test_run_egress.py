"""The decisions about the command's connections, which send nothing, and how two connections are joined."""

import asyncio
import socket
from contextlib import closing
from ipaddress import IPv4Address, IPv4Network
from types import SimpleNamespace

import pytest

from juneau.base.splice import splice
from juneau.run.gateway import dns, egress
from juneau.run.gateway.uploads import Uploads
from juneau.services.built_in.dns.message import Rcode
from tests.timing.waiting import until

HOST = "11.1.0.1"
OWN = ("10.0.0.5", "11.2.0.1")


@pytest.fixture(autouse=True)
def _own_addresses(monkeypatch):
    monkeypatch.setattr(egress, "is_local", lambda address: str(address) in OWN)


@pytest.mark.parametrize(
    ("address", "private", "reason"),
    [
        ("100.100.100.200", "100.64.0.0/10", "gateway_forbidden"),
        ("100.100.100.200", "100.100.100.200", "gateway_forbidden"),
        ("100.100.100.201", "100.64.0.0/10", ""),
        ("169.254.169.254", "0.0.0.0/0", "gateway_forbidden"),
        ("127.0.0.1", "0.0.0.0/0", "gateway_forbidden"),
        ("10.0.0.6", "10.0.0.0/8", ""),
        ("10.0.0.6", "192.168.0.0/16", "gateway_private"),
        ("10.0.0.5", "10.0.0.0/8", "gateway_private"),
        ("10.0.0.5", "10.0.0.5", ""),
        ("11.2.0.1", "11.2.0.1", "gateway_forbidden"),
    ],
)
def test_a_listed_range_opens_no_address_that_is_always_blocked(address, private, reason):
    assert egress.why_blocked(IPv4Address(address), [IPv4Network(private)]) == reason


@pytest.fixture
async def world(monkeypatch):
    """The command has looked up an allowed name."""
    made = SimpleNamespace(now=0.0, address=HOST)

    async def addresses_of(name):
        return Rcode.NOERROR, [socket.inet_aton(made.address)]

    monkeypatch.setattr(dns, "_addresses_of", addresses_of)
    for module in (dns, egress):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: made.now))
    grants = egress.Grants()
    resolver = dns.MachineDns(dns.rules_of("run", [("a.test", (443,))]), {}, grants)
    made.why_denied = egress.Egress(grants, [], print, resolver.look_up_and_grant, Uploads())._why_denied
    await resolver.look_up_and_grant("a.test")
    return made


async def test_a_kept_address_works_as_long_as_the_name_has_it(world):
    world.now += 24 * egress.GRANT_S
    assert await world.why_denied(HOST, 443) == ""
    assert await world.why_denied(HOST, 80) == "gateway_domain"


async def test_an_address_in_use_works_although_the_name_has_moved(world):
    world.address = "11.1.0.2"
    for _ in range(5):
        world.now += egress.GRANT_S - 1
        assert await world.why_denied(HOST, 443) == ""


async def test_an_unused_grant_expires_if_the_name_has_moved(world):
    world.address = "11.1.0.2"
    world.now += egress.GRANT_S
    for _ in range(2):
        assert await world.why_denied(HOST, 443) == "gateway_expired"


async def test_data_before_a_close_is_delivered_although_the_sender_is_gone():
    loop, data, transports = asyncio.get_running_loop(), bytes(50_000), []
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1024)
        outgoing, server = socket.create_connection(listener.getsockname()), listener.accept()[0]
    outgoing.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1024)
    command, accepted = socket.socketpair()

    async def accept(factory):
        transports.append(await loop.connect_accepted_socket(factory, accepted))

    splicing = asyncio.create_task(splice(accept, outgoing))
    with command:
        command.setblocking(False)
        await loop.sock_sendall(command, data)
    await until(lambda: transports and transports[0][1].at_eof)
    transports[0][0].abort()  # as `Keepalive` does
    reader, writer = await asyncio.open_connection(sock=server)
    with closing(writer):
        assert await reader.read() == data
    await splicing
