"""IPv6 between simulated hosts. test_like_linux.py compares the calls of sockets within one host."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import socket
from socket import AF_INET, AF_INET6, SOCK_DGRAM

import pytest
from hypothesis import find, settings
from scapy.utils import rdpcap

from juneau.netstack.types import Misuse
from juneau.testing import oracle
from juneau.testing.network import Delay, Loss, Network, Partition, Schedule, fault_schedules


async def tell_peer(_, writer):
    writer.write(repr(writer.get_extra_info("peername")[:1]).encode())
    writer.close()


async def serve():
    await (await asyncio.start_server(tell_peer, None, 80)).serve_forever()


async def ask(host="server", port=80, **options):
    """Return the server's address as the client sees it, and the client's as the server sees it."""
    reader, writer = await asyncio.open_connection(host, port, **options)
    with contextlib.closing(writer):
        return writer.get_extra_info("peername"), (await reader.read()).decode().strip("(',)")


async def timed(coro):
    start = asyncio.get_running_loop().time()
    await coro
    return round(asyncio.get_running_loop().time() - start, 2)


@pytest.fixture
def net():
    with Network() as net:
        net.host("server", ipv6=True, boot=serve), net.host("client", ipv6=True)
        net.host("four"), net.host("six", "2001:db8::6")
        yield net


def run(net, coro, on="client"):
    return net.run(coro, on=net.hosts[on])


OVER_IPV6 = ("2001:db8::1", 80, 0, 0), "2001:db8::2"
OVER_IPV4 = ("10.0.0.1", 80), "10.0.0.2"


@pytest.mark.parametrize(
    ("client", "options", "expected"),
    [
        ("client", {}, OVER_IPV6),
        ("client", {"family": AF_INET}, OVER_IPV4),
        ("client", {"local_addr": ("10.0.0.2", 0)}, OVER_IPV4),
        ("client", {"local_addr": ("::", 0, 0, 0)}, OVER_IPV6),
        ("client", {"host": "::ffff:10.0.0.1"}, (("::ffff:10.0.0.1", 80, 0, 0), "10.0.0.2")),
        ("client", {"happy_eyeballs_delay": 0.25}, OVER_IPV6),
        ("four", {}, (("10.0.0.1", 80), "10.0.0.3")),
        ("six", {}, (("2001:db8::1", 80, 0, 0), "2001:db8::6")),
        ("server", {"host": "localhost"}, (("::1", 80, 0, 0), "::1")),
    ],
)
def test_a_connection_uses_the_family_that_linux_would(net, client, options, expected):
    assert run(net, ask(**options), on=client) == expected


@pytest.mark.parametrize(("client", "server"), [("four", "2001:db8::1"), ("six", "10.0.0.1")])
def test_a_family_without_an_address_is_unreachable(net, client, server):
    with pytest.raises(OSError, match=r"this host has no IPv. address") as caught:
        run(net, ask(server), on=client)
    assert caught.value.errno == errno.ENETUNREACH
    family = AF_INET6 if ":" in server else AF_INET
    for kind in (socket.SOCK_STREAM, SOCK_DGRAM):
        with net.entered(net.hosts[client]), socket.socket(family, kind) as sock:
            assert sock.connect_ex((server, 80)) == errno.ENETUNREACH


@pytest.mark.parametrize(
    ("host", "localhost", "passive"),
    [("four", ["127.0.0.1"], ["0.0.0.0"]), ("client", ["::1", "127.0.0.1"], ["0.0.0.0", "::"])],
)
def test_localhost_and_passive_lookups_stay_ipv4_unless_the_host_has_ipv6(net, host, localhost, passive):
    def lookup(name, **hints):
        return [info[4][0] for info in socket.getaddrinfo(name, 80, type=SOCK_DGRAM, **hints)]

    with net.entered(net.hosts[host]):
        assert lookup("localhost") == lookup(None) == localhost
        assert lookup(None, flags=socket.AI_PASSIVE) == passive
        assert lookup("localhost", family=AF_INET6) == lookup("::1") == ["::1"]
        assert lookup(None, family=AF_INET6, flags=socket.AI_PASSIVE) == ["::"]
        with socket.create_server(("::1", 7), family=AF_INET6), socket.create_connection(("::1", 7)) as sock:
            assert sock.getsockname()[0] == "::1"


@pytest.mark.parametrize(("name", "listed"), [(None, "0.0.0.0"), ("", "0.0.0.0"), ("localhost", "127.0.0.1")])
def test_a_program_that_has_probed_for_ipv6_reaches_its_own_server(net, name, listed):
    with contextlib.closing(run(net, asyncio.start_server(tell_peer, name, 81), on="four")) as server:
        assert [sock.getsockname() for sock in server.sockets] == [(listed, 81)]
        assert run(net, ask("::1", 81), on="four")[1] == "::1"
    with pytest.raises(ConnectionRefusedError):
        run(net, ask("::1", 81), on="four")


def test_a_dual_stack_socket_shows_ipv4_clients_with_mapped_addresses(net):
    async def listen():
        sock = socket.create_server(("::", 81), family=AF_INET6, dualstack_ipv6=True)
        return await asyncio.start_server(tell_peer, sock=sock)

    with contextlib.closing(run(net, listen(), on="server")):
        assert run(net, ask(port=81))[1] == "2001:db8::2"
        assert run(net, ask(port=81), on="four")[1] == "::ffff:10.0.0.3"


def test_an_asyncio_server_on_the_ipv6_wildcard_refuses_ipv4(net):
    with contextlib.closing(run(net, asyncio.start_server(tell_peer, "::", 81), on="server")):
        assert run(net, ask(port=81))[1] == "2001:db8::2"
        with pytest.raises(ConnectionRefusedError):
            run(net, ask("10.0.0.1", 81))


class Datagrams(asyncio.DatagramProtocol):
    def __init__(self):
        self.received = asyncio.Queue()

    def datagram_received(self, data, addr):
        self.received.put_nowait((data, addr))

    def error_received(self, exc):
        self.received.put_nowait(exc)

    connection_lost = error_received


@pytest.mark.parametrize(("client", "seen_as"), [("six", "2001:db8::6"), ("four", "::ffff:10.0.0.3")])
def test_a_datagram_endpoint_on_the_ipv6_wildcard_serves_both_families(net, client, seen_as):
    async def endpoint(**addresses):
        return await asyncio.get_running_loop().create_datagram_endpoint(Datagrams, **addresses)

    async def main():
        server, at_server = await net.hosts["server"].run(endpoint(local_addr=("::", 53)))
        transport, here = await endpoint(remote_addr=("server", 53))
        transport.sendto(bytes(4000))  # in fragments
        data, sender = await at_server.received.get()
        assert (len(data), sender) == (4000, (seen_as, transport.get_extra_info("sockname")[1], 0, 0))
        server.sendto(b"reply", sender)
        assert await here.received.get() == (b"reply", transport.get_extra_info("peername"))
        net.hosts["server"].restart()
        assert await at_server.received.get() is None
        transport.sendto(b"again")
        assert isinstance(await here.received.get(), ConnectionRefusedError)
        transport.close()

    run(net, main(), on=client)


def test_happy_eyeballs_creates_one_protocol_and_leaves_no_attempt_behind(net):
    made = []
    net.link(net.hosts["client"], net.hosts["server"], delay_ms=200, family="ipv6")

    async def main():
        def factory():
            made.append(net.now)
            return asyncio.Protocol()

        loop = asyncio.get_running_loop()
        transport, _ = await loop.create_connection(factory, "server", 80, happy_eyeballs_delay=0.25)
        assert transport.get_extra_info("peername") == ("10.0.0.1", 80)
        assert len(list(net.hosts["client"].aio.stack.tcp.connections())) == 1
        transport.close()

    run(net, main())
    assert made == [pytest.approx(0.25, abs=0.001)]


def test_happy_eyeballs_goes_on_at_once_after_an_error_and_reports_all(net):
    with pytest.raises(ExceptionGroup) as caught:
        run(net, ask(port=81, happy_eyeballs_delay=5, all_errors=True))
    assert [type(error) for error in caught.value.exceptions] == [ConnectionRefusedError] * 2
    assert net.now < 0.01


@pytest.mark.parametrize(("interleave", "seconds"), [(None, 1), (2, 2), (0, 3)])
def test_happy_eyeballs_alternates_between_the_families(interleave, seconds):
    with Network() as net:
        server = net.host("server", "fd00::1", "fd00::2", "fd00::3", "10.0.0.1", boot=serve)
        client = net.host("client", "fd00::9", "10.0.0.9")
        net.partition(client, server, family="ipv6")
        assert net.run(timed(ask(happy_eyeballs_delay=1, interleave=interleave)), on=client) == seconds


def test_links_and_partitions_affect_one_family(net):
    sides = net.hosts["client"], net.hosts["server"]

    def durations():
        asking = (asyncio.wait_for(ask(family=family), 9) for family in (AF_INET, AF_INET6))
        results = run(net, gathered(map(timed, asking)))
        return ["timeout" if isinstance(result, TimeoutError) else result for result in results]

    async def gathered(coros):
        return await asyncio.gather(*coros, return_exceptions=True)

    net.link(*sides, delay_ms=10)
    net.link(*sides, delay_ms=100, family="ipv6")
    assert durations() == [0.04, 0.4]
    net.partition(*sides)
    net.heal(*sides, family="ipv6")
    assert durations() == ["timeout", 0.4]
    net.heal()
    assert durations() == [0.04, 0.4]


@pytest.mark.parametrize(
    "fault",
    [
        Partition("client", "server", at=0, until=0.9, family="ipv6"),
        Loss("client", "server", at=0, until=0.9, rate=1, family="ipv6"),
        Delay("client", "server", at=0, until=0.9, ms=250, family="ipv6"),
    ],
)
def test_a_fault_affects_one_family(net, fault):
    assert 'family="ipv6"' in repr(fault)
    net.inject(Schedule(fault))
    assert run(net, timed(ask(family=AF_INET))) == 0
    assert run(net, timed(ask(family=AF_INET6))) == 1


def test_hypothesis_finds_the_family_that_a_client_depends_on():
    def only_ipv6_fails(schedule):
        with Network() as net:
            net.host("server", ipv6=True, boot=serve), net.host("client", ipv6=True)
            net.inject(schedule)
            return run(net, timed(ask(family=AF_INET))) == 0 and run(net, timed(ask())) >= 1

    drawn = fault_schedules(["client", "server"], until=2, kinds=[Partition], families=(None, "ipv4", "ipv6"))
    (fault,) = find(
        drawn, only_ipv6_fails, settings=settings(max_examples=500, database=None, derandomize=True)
    )
    assert fault.family == "ipv6"


def test_a_capture_has_both_families_and_is_reproducible(tmp_path):
    def capture(name):
        with Network(seed=3, capture=tmp_path / name) as net:
            net.link(net.host("server", ipv6=True, boot=serve), net.host("client", ipv6=True), loss=0.2)
            run(net, ask()), run(net, ask(family=AF_INET)), run(net, ask("::1"), on="server")
        return (tmp_path / name).read_bytes()

    assert capture("first") == capture("second")
    captured = [bytes(packet) for packet in rdpcap(str(tmp_path / "first"))]
    for packet in captured:
        oracle.check(packet)
    sources = {oracle.dissect(packet).src for packet in captured}
    assert sources == {"10.0.0.1", "10.0.0.2", "2001:db8::1", "2001:db8::2", "::1"}


@pytest.mark.parametrize("address", ["::", "::1", "fe80::1", "ff0e::1", "::ffff:10.0.0.1"])
def test_an_address_that_no_host_can_have_is_refused(net, address):
    with pytest.raises(Misuse, match="not a global or unique local unicast address"):
        net.host("new", address)
    assert net.host("new").ipv6 is None


def test_bad_arguments_name_their_cause(net):
    with Network(mtu=1000) as small, pytest.raises(Misuse, match="IPv6 needs 1280"):
        small.host("new", ipv6=True)
    for call in (
        lambda: net.partition(net.hosts["four"], net.hosts["six"], family=AF_INET6),
        lambda: Partition("four", "six", at=0, family="IPv6"),
        lambda: fault_schedules(["four", "six"], until=1, families=[6]),
    ):
        with pytest.raises(Misuse, match='pass "ipv4" or "ipv6"'):
            call()


def test_both_families_work_without_shims():
    async def main():
        loop = asyncio.get_running_loop()
        transport, here = await loop.create_datagram_endpoint(Datagrams, local_addr=("::", 53))
        transport.sendto(b"to itself", ("::1", 53))
        assert await here.received.get() == (b"to itself", ("::1", 53, 0, 0))
        transport.close()
        return await ask(happy_eyeballs_delay=0.25)

    with Network(real=True) as net:
        net.host("server", ipv6=True, boot=serve), net.host("client", ipv6=True)
        assert run(net, main()) == OVER_IPV6
