"""`AsyncStack.forward`: one handler for every address and port."""

import asyncio
import errno
from contextlib import asynccontextmanager

import pytest

from juneau.netstack.aio import open_stack
from juneau.netstack.limits import Limits
from juneau.netstack.types import Misuse, parse_ip
from juneau.netstack.udp import UDP_OVERHEAD
from juneau.testing import packets
from tests.stand_ins.linked_stacks import Datagrams, two_stacks
from tests.timing.waiting import until

FAR = ["192.0.2.9", "2001:db8::9"]
ENDS = {"src": parse_ip("10.0.0.1"), "dst": parse_ip("192.0.2.9")}


async def tell_destination(request):
    _, writer = await request.accept()
    writer.write("{} {}".format(*request.destination).encode())


async def ask(client, host, port):
    reader, writer = await client.open_connection(host, port)
    try:
        return await reader.read()
    finally:
        writer.close()


@pytest.mark.parametrize("host", FAR)
async def test_a_connection_lasts_as_long_as_its_handler_and_servers_come_first(host):
    async with two_stacks() as (client, server), server.forward(tcp=tell_destination):
        await server.start_server(lambda _, writer: writer.close(), port=22)
        assert await ask(client, host, 443) == f"{host} 443".encode()
        assert await ask(client, host, 22) == b""


@pytest.mark.parametrize("host", FAR)
@pytest.mark.parametrize(
    ("reason", "code"),
    [
        (None, errno.ECONNREFUSED),
        ("closed", errno.ECONNREFUSED),
        ("unreachable", errno.EHOSTUNREACH),
        ("prohibited", errno.EHOSTUNREACH),
    ],
)
async def test_a_refusal_fails_the_connect(host, reason, code):
    async def refuse(request):
        await asyncio.sleep(0)
        if reason:
            request.refuse(reason)

    async with two_stacks() as (client, server), server.forward(tcp=refuse, max_pending=1):
        for _ in range(2):
            with pytest.raises(OSError) as raised:
                await client.open_connection(host, 80)
            assert raised.value.errno == code


@pytest.mark.parametrize(("error", "reports"), [(ValueError(), 1), (ConnectionResetError(), 0)])
async def test_a_failed_handler_does_not_look_like_a_clean_close(error, reports):
    async def fail(request):
        await request.accept()
        raise error

    reported = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(context))
    async with two_stacks() as (client, server), server.forward(tcp=fail):
        with pytest.raises(ConnectionResetError):
            await ask(client, FAR[0], 80)
    assert len(reported) == reports


@asynccontextmanager
async def raw_client(**options):
    """Yield a forwarder, a function that sends to it, the packets that it sends, and its waiting requests."""
    sent, requests = [], []

    async def hold(request):
        requests.append(request)
        await asyncio.Event().wait()

    async def send(*raw):
        count = stack.stack.counters["ip.received"] + len(raw)
        for each in raw:
            incoming.put_nowait(each)
        await until(lambda: stack.stack.counters["ip.received"] == count)
        await asyncio.sleep(0)

    incoming = asyncio.Queue()
    link = {"read": incoming.get, "write": lambda raw: sent.append(packets.decode(raw))}
    async with (
        open_stack(
            "10.0.0.2", "fd00::2", linger_s=0, limits=options.pop("limits", Limits()), **link
        ) as stack,
        stack.forward(tcp=hold, udp=hold, **options) as forwarder,
    ):
        yield forwarder, send, sent, requests


def syn(sport=1_000, **fields):
    return packets.tcp(sport=sport, **ENDS, **{"flags": "S", "seq": 100} | fields)


async def test_retransmitted_syns_are_absorbed_and_those_above_the_quota_dropped():
    async with raw_client(max_pending=2) as (forwarder, send, sent, requests):
        await send(syn(1), syn(1), syn(2), syn(3), syn(1))
        assert ([each.source[1] for each in requests], sent) == ([1, 2], [])
        requests[0].refuse()
        await send(syn(3))
        assert requests[-1].source == ("10.0.0.1", 3)
        forwarder.close()
        await until(lambda: len(sent) == 3)
        assert {(each.tcp.flag_text, each.tcp.ack) for each in sent} == {("RA", 101)}


async def test_a_lost_syn_ack_is_repeated_for_the_next_syn():
    async with raw_client() as (_, send, sent, requests):
        await send(syn())
        accepting = asyncio.create_task(requests[0].accept())
        await until(lambda: sent)
        await send(syn())
        assert [each.tcp.flag_text for each in sent[:2]] == ["SA", "SA"]
        await send(syn(flags="A", seq=101, ack=(sent[0].tcp.seq + 1) % 2**32, payload=b"early"))
        reader, _ = await accepting
        assert await reader.read(9) == b"early"
        with pytest.raises(Misuse, match="before"):
            await requests[0].accept()


async def test_a_client_that_has_given_up_is_not_accepted():
    async with raw_client() as (_, send, sent, requests):
        await send(syn(), syn(flags="R", seq=101))
        with pytest.raises(ConnectionResetError):
            await requests[0].accept()
        assert sent == []


@pytest.mark.parametrize("seq", [100, 102, 101 + 2**31])
async def test_a_rst_with_another_sequence_number_leaves_a_syn_pending(seq):
    async with raw_client() as (_, send, sent, requests):
        await send(syn(), syn(flags="R", seq=seq))
        requests[0].refuse()
        await send(syn(2))
        assert [(each.tcp.flag_text, each.tcp.ack) for each in sent] == [("RA", 101)]


@pytest.mark.parametrize("flags", ["SA", "SF", "SR", "A", "F"])
async def test_only_a_plain_syn_starts_a_handler(flags):
    async with raw_client() as (_, send, _, requests):
        await send(syn(1, flags=flags), syn(2))
        assert [each.source[1] for each in requests] == [2]


@pytest.mark.parametrize("port", ["sport", "dport"])
async def test_port_0_starts_no_handler(port):
    async with raw_client() as (_, send, _, attempts):
        await send(syn(**{port: 0}), packets.udp(b"x", **ENDS, **{port: 0}), syn(2))
        assert [each.source[1] for each in attempts] == [2]


@pytest.mark.parametrize("limits", [Limits(connections=1), Limits(connections_per_client=1)])
async def test_accept_keeps_the_limits_of_connections(limits):
    async with raw_client(limits=limits) as (_, send, sent, requests):
        await send(syn(1), syn(2))
        first = asyncio.create_task(requests[0].accept())
        await until(lambda: sent)
        with pytest.raises(OSError, match="limit of connections") as raised:
            async with asyncio.timeout(5):
                await requests[1].accept()
        await until(lambda: len(sent) > 1)
        assert (raised.value.errno, sent[1].tcp.flag_text, sent[1].tcp.dport) == (errno.ENOBUFS, "RA", 2)
        first.cancel()


async def test_a_request_leaves_the_quota_of_pending_syns_only_once():
    async with raw_client(max_pending=1) as (_, send, _, requests):
        await send(syn(1))
        requests[0].refuse()
        requests[0].refuse()
        await send(syn(2), syn(3))
        assert [each.source[1] for each in requests] == [1, 2]


@pytest.mark.parametrize("ping", [False, True])
async def test_pings_to_other_addresses_are_answered_only_on_request(ping):
    async with raw_client(ping=ping) as (_, send, sent, _):
        await send(packets.icmp(**ENDS), packets.icmp(**ENDS | {"dst": parse_ip("10.0.0.2")}))
        assert len(sent) == 1 + ping


@pytest.mark.parametrize("dst", ["127.0.0.1", "0.0.0.0", "::1", "::", "::ffff:127.0.0.1"])
async def test_no_handler_gets_an_address_of_its_own_host(dst):
    async with raw_client() as (_, send, _, attempts):
        ends = {"src": "fd00::1" if ":" in dst else "10.0.0.1", "dst": dst}
        await send(packets.tcp(flags="S", **ends), packets.udp(b"x", **ends), syn())
        assert [each.destination for each in attempts] == [("192.0.2.9", 80)]


async def test_udp_flows_and_their_queues_are_bounded():
    async with raw_client(limits=Limits(udp_sockets=2, udp_socket_bytes=1_000)) as (_, send, sent, flows):
        for port in (1, 2, 1, 3):
            await send(packets.udp(b"x", sport=port, **ENDS))
        for flow in flows:
            flow.send(b"reply")
        await send(*[packets.udp(bytes(100), sport=3, **ENDS)] * 9)
        assert [each.udp.dport for each in sent] == [1, 3], "the flow that was idle longest has ended"
        assert [await flows[2].receive() for _ in range(3)] == [b"x", bytes(100), bytes(100)]
        assert not flows[2]._queue


async def test_all_udp_flows_together_keep_udp_bytes():
    def datagram(port):
        return packets.udp(bytes(1_000 - UDP_OVERHEAD), sport=port, **ENDS)

    async with raw_client(limits=Limits(udp_bytes=2_000, udp_sockets=3)) as (forwarder, send, _, flows):
        counters = forwarder._driver.stack.counters
        await send(datagram(1), datagram(2), datagram(3))
        assert (counters["udp.received"], counters["udp.stack_full"]) == (2, 1)
        await flows[0].receive()
        await send(datagram(3), datagram(1))
        assert (counters["udp.received"], counters["udp.stack_full"]) == (3, 2), "a read makes room"
        await send(datagram(4))
        assert (counters["udp.received"], counters["udp.stack_full"]) == (4, 2), "so does the end of a flow"


async def test_a_datagram_that_is_too_large_is_refused():
    async with raw_client() as (_, send, _, flows):
        await send(packets.udp(b"x", **ENDS))
        with pytest.raises(OSError) as raised:
            flows[0].send(bytes(65_508))
        assert raised.value.errno == errno.EMSGSIZE


async def test_a_handler_that_reads_nothing_is_not_started_again():
    started = []

    async def ignore(flow):
        started.append(flow)

    async with two_stacks() as (client, server), server.forward(udp=ignore):
        transport, _ = await client.create_datagram_endpoint(Datagrams, remote_addr=(FAR[0], 53))
        transport.sendto(b"x")
        await until(lambda: started)
        for _ in range(20):
            await asyncio.sleep(0)
        assert len(started) == 1


@pytest.mark.parametrize(
    ("wildcard", "hosts"), [("", ["192.0.2.8", FAR[0]]), ("::", ["2001:db8::8", FAR[1]])]
)
async def test_each_udp_reply_comes_from_the_address_that_was_asked(wildcard, hosts):
    both = asyncio.Barrier(2)

    async def answer(flow):
        data = await flow.receive()
        await both.wait()
        flow.send(data)

    async with two_stacks() as (client, server), server.forward(udp=answer):
        transport, got = await client.create_datagram_endpoint(Datagrams, (wildcard, 0))
        for host in hosts:
            transport.sendto(host.encode(), (host, 53))
        replies = [await got.queue.get() for _ in hosts]
        assert sorted((data.decode(), *addr[:2]) for data, addr in replies) == [(h, h, 53) for h in hosts]


@pytest.mark.parametrize("host", FAR)
async def test_a_udp_flow_replies_from_another_port(host):
    async def answer(flow):
        for wrong in ((FAR[host == FAR[0]], 70), (host, 0), ("", 70)):
            with pytest.raises(OSError, match="send from"):
                flow.send(b"x", sender=wrong)
        flow.send(await flow.receive(), sender=(host, 7_000))

    async with two_stacks() as (client, server), server.forward(udp=answer):
        transport, got = await client.create_datagram_endpoint(Datagrams, ("::" if ":" in host else "", 0))
        transport.sendto(b"read", (host, 69))
        data, sender = await got.queue.get()
        assert (data, *sender[:2]) == (b"read", host, 7_000)


async def test_datagrams_that_a_handler_leaves_unread_start_a_new_flow():
    async def answer_one(flow):
        flow.send(await flow.receive())

    async with two_stacks() as (client, server), server.forward(udp=answer_one):
        transport, got = await client.create_datagram_endpoint(Datagrams, remote_addr=(FAR[0], 53))
        for data in (b"A", b"AAAA"):
            transport.sendto(data)
        assert [(await got.queue.get())[0] for _ in range(2)] == [b"A", b"AAAA"]


@pytest.mark.parametrize("host", FAR)
async def test_a_udp_flow_is_refused_and_ends_when_it_is_idle(host):
    ended = asyncio.Event()

    async def refuse(flow):
        try:
            async for _ in flow:
                flow.refuse()
        finally:
            ended.set()

    async with two_stacks() as (client, server), server.forward(udp=refuse, udp_idle_s=0.05):
        transport, got = await client.create_datagram_endpoint(Datagrams, remote_addr=(host, 53))
        while got.queue.empty():  # on a busy machine, the flow may be idle before its handler runs
            transport.sendto(b"x")
            await asyncio.sleep(0.01)
        assert isinstance(got.queue.get_nowait(), ConnectionRefusedError)
        await ended.wait()


async def test_what_a_handler_wrote_arrives_after_the_forwarder_is_closed():
    async def write(request):
        _, writer = await request.accept()
        writer.write(bytes(200_000))
        asyncio.get_running_loop().call_later(0, forwarder.close)

    async with two_stacks() as (client, server):
        forwarder = server.forward(tcp=write)
        assert await ask(client, FAR[0], 80) == bytes(200_000)
        with pytest.raises(ConnectionRefusedError):
            await ask(client, FAR[0], 80)


async def test_a_stack_has_one_forwarder_at_a_time():
    async with two_stacks() as (_, server):
        async with server.forward(tcp=tell_destination):
            with pytest.raises(Misuse, match="already"):
                server.forward(tcp=tell_destination)
        with pytest.raises(Misuse, match="pass tcp or udp"):
            server.forward()
        for wrong in ({"max_pending": 0}, {"udp_idle_s": 0}):
            with pytest.raises(Misuse, match="positive"):
                server.forward(tcp=tell_destination, **wrong)
