"""`open_stack` on queues and on descriptors."""

import asyncio
import errno
import os
import random
import socket

import pytest

from juneau.netstack.aio import EmulatedLink, Impairment, open_stack
from juneau.netstack.limits import Limits
from juneau.netstack.types import Misuse
from juneau.testing import packets
from tests.netstack.aio import virtual_loop
from tests.stand_ins.linked_stacks import Datagrams, queues, two_stacks
from tests.timing.waiting import until

DATA = random.Random(1).randbytes(200_000)


@pytest.fixture(params=["queues", "descriptors"])
def ends(request):
    one, other = socket.socketpair(type=socket.SOCK_DGRAM)
    with one, other:
        yield queues() if request.param == "queues" else ({"fd": one.fileno()}, {"fd": other.fileno()})
        assert os.get_blocking(one.fileno())


@pytest.mark.parametrize("prefix", ["10.0.0.", "fd00::"])
async def test_what_was_written_arrives_although_the_block_has_ended(ends, prefix):
    received = asyncio.Queue()

    async def handle(reader, writer):
        received.put_nowait(await reader.read())
        writer.close()

    async with open_stack(f"{prefix}2", **ends[1]) as server:
        await server.start_server(handle, port=7)
        async with open_stack(f"{prefix}1", linger_s=200, **ends[0]) as client:
            _, writer = await client.open_connection(f"{prefix}2", 7)
            writer.write(DATA)
            writer.close()
        assert await received.get() == DATA


async def test_data_that_is_lost_at_the_end_is_reported(caplog):
    async with two_stacks(linger_s=0) as (server, client):
        await server.create_server(asyncio.Protocol, port=7)
        transport, _ = await client.create_connection(asyncio.Protocol, "10.0.0.1", 7)
        transport.write(b"12345")
    assert caplog.messages == ["close the stack: 5 bytes were not acknowledged"]


@pytest.mark.parametrize(("wildcard", "destination"), [("0.0.0.0", "192.0.2.9"), ("::", "2001:db8::9")])
async def test_any_destination_is_served_from_that_address(wildcard, destination):
    def handle(reader, writer):
        writer.write(writer.get_extra_info("sockname")[0].encode())
        writer.close()

    async with two_stacks(any_destination=True) as (client, server):
        await server.start_server(handle, port=7)
        reader, writer = await client.open_connection(destination, 7)
        assert await reader.read() == destination.encode()
        writer.close()
        with pytest.raises(ConnectionRefusedError):
            await client.open_connection(destination, 8)

        answering, asked = await server.create_datagram_endpoint(Datagrams, (wildcard, 7))
        asking, answered = await client.create_datagram_endpoint(Datagrams, remote_addr=(destination, 7))
        asking.sendto(DATA[:5000])
        answering.sendto(*await asked.queue.get())
        data, sender = await answered.queue.get()
        assert (data, sender[0]) == (DATA[:5000], destination)


@pytest.mark.parametrize(
    ("any_destination", "destination"), [(False, "192.0.2.9"), (True, "224.0.0.251"), (True, "239.0.0.1")]
)
async def test_other_destinations_are_dropped(any_destination, destination):
    async with two_stacks(any_destination=any_destination) as (client, server):
        transport, _ = await client.create_datagram_endpoint(Datagrams, remote_addr=(destination, 7))
        transport.sendto(b"x")
        await until(lambda: server.stack.counters.snapshot().get("ip.received"))
        assert server.stack.counters.snapshot()["ip.not_ours"] == 1


def broken(*_):
    raise OSError("the tunnel is down")


@pytest.mark.parametrize(
    ("link", "text"),
    [
        ({"read": broken}, "the tunnel is down"),
        ({"write": broken}, "the tunnel is down"),
        ({"read": lambda: asyncio.sleep(0, b"")}, "the link is closed"),
    ],
)
async def test_a_failed_link_ends_the_block(link, text):
    before = asyncio.all_tasks()
    with pytest.raises(OSError, match=text):
        async with open_stack("10.0.0.1", **queues()[0] | link) as stack:
            await stack.open_connection("10.0.0.2", 7)
    assert asyncio.all_tasks() == before
    assert not asyncio.current_task().cancelling()


async def test_an_error_of_the_block_is_raised_as_it_is():
    with pytest.raises(TimeoutError, match="mine"):
        async with two_stacks():
            raise TimeoutError("mine")


async def test_a_stalled_link_drops_packets():
    resumed, limits = asyncio.Event(), Limits(output_packets=8)
    link = {"read": asyncio.Queue().get, "write": lambda packet: resumed.wait()}
    async with open_stack("10.0.0.1", limits=limits, **link) as stack:
        transport, _ = await stack.create_datagram_endpoint(Datagrams, remote_addr=("10.0.0.2", 7))
        for _ in range(20):
            transport.sendto(b"x")
            await asyncio.sleep(0)
        assert stack.stack.counters.snapshot()["ip.output_full"] == 20 - 8 - 1
        resumed.set()


@pytest.mark.parametrize(
    ("addresses", "options", "text"),
    [
        ((), {"fd": 0}, "no address"),
        (("10.0.0.1/24",), {"fd": 0}, "not an IPv4 address"),
        (("fd00::1",), {"fd": 0, "mtu": 1000}, "IPv6 needs 1280"),
        (("10.0.0.1",), {"write": print}, "both read and write"),
        (("10.0.0.1",), {"fd": 0, "read": print, "write": print}, "either fd"),
        (("10.0.0.1",), {"fd": 0, "linger_s": None}, "linger_s=None, allowed seconds"),
    ],
)
async def test_wrong_arguments(addresses, options, text):
    with pytest.raises(Misuse, match=text):
        async with open_stack(*addresses, **options):
            pass


@pytest.mark.parametrize("destination", ["0.0.117.48", "240.0.0.1"])
async def test_reserved_destinations_get_a_reply(destination):
    async with two_stacks(any_destination=True) as (client, server):
        transport, _ = await client.create_datagram_endpoint(Datagrams, remote_addr=(destination, 7))
        transport.sendto(b"x")
        await until(lambda: server.stack.counters.snapshot().get("ip.received"))
        assert not server.stack.counters.snapshot().get("ip.not_ours")
        await until(lambda: client.stack.counters.snapshot().get("ip.received"))


async def echo(reader, writer):
    writer.write(await reader.read())
    writer.close()


async def echoed(client, server):
    await server.start_server(echo, port=7)
    reader, writer = await client.open_connection("10.0.0.2", 7)
    writer.write(DATA)
    writer.write_eof()
    try:
        return await reader.read()
    finally:
        writer.close()


@pytest.mark.parametrize("code", [errno.EIO, errno.ENETDOWN, errno.ECONNREFUSED])
@pytest.mark.parametrize("function", ["read", "write"])
async def test_a_link_that_fails_for_a_moment_only_loses_packets(function, code, caplog):
    near, far = queues()
    calls, works = iter(range(1 << 30)), near[function]

    async def failing(*packet):
        if next(calls) in (5, 6):
            raise OSError(code, os.strerror(code))
        return await works(*packet)

    async with (
        open_stack("10.0.0.1", **near | {function: failing}) as client,
        open_stack("10.0.0.2", **far) as server,
    ):
        assert await echoed(client, server) == DATA
        assert client.stack.counters["ip.link_error"] == 2
    assert caplog.text.count(os.strerror(code)) == 1


async def test_a_syn_does_not_wait_behind_the_data_for_a_slow_link():
    near, far = queues()
    written, deliver = [], near["write"]

    async def slowly(packet):
        written.append(packet)
        await asyncio.sleep(0)
        await deliver(packet)

    async with (
        open_stack("10.0.0.1", linger_s=0, **near | {"write": slowly}) as client,
        open_stack("10.0.0.2", linger_s=0, **far) as server,
    ):
        await server.create_server(asyncio.Protocol, port=7)
        transport, _ = await client.create_connection(asyncio.Protocol, "10.0.0.2", 7)
        transport.write(bytes(10 << 20))
        await until(lambda: len(written) > 500)
        written.clear()
        await client.create_connection(asyncio.Protocol, "10.0.0.2", 7)
        assert [packets.decode(each).tcp.flag_text for each in written].index("S") < 64


@pytest.mark.parametrize(("size", "text"), [(4, "IFF_NO_PI"), (10, "vnet header"), (14, "Ethernet")])
async def test_a_header_before_the_packets_is_named(ends, size, text):
    frame = bytes(size) + packets.udp(b"x")
    if "fd" in ends[1]:
        os.write(ends[1]["fd"], frame)
    else:
        ends[1]["write"](frame)
    with pytest.raises(Misuse, match=text):
        async with open_stack("10.0.0.1", **ends[0]):
            await asyncio.Event().wait()


async def test_a_peer_cannot_end_a_working_stack_by_a_header():
    near, far = queues()
    async with open_stack("10.0.0.1", **near) as stack:
        far["write"](packets.udp(b"x"))
        far["write"](bytes(4) + packets.udp(b"x"))
        await until(lambda: stack.stack.counters["ip.received"] == 2)


@pytest.mark.parametrize(("segments", "acks"), [(8, 4), (40, 1)])
async def test_only_a_large_batch_gets_a_single_ack(segments, acks):
    incoming, sent = asyncio.Queue(), []
    async with open_stack("10.0.0.1", read=incoming.get, write=sent.append, linger_s=0) as stack:
        await stack.create_server(asyncio.Protocol, port=80)
        incoming.put_nowait(packets.tcp(flags="S"))
        await until(lambda: sent)
        ack = (packets.decode(sent[0]).tcp.seq + 1) % 2**32
        for number in range(segments):
            incoming.put_nowait(packets.tcp(bytes(1_000), flags="A", seq=1 + number * 1_000, ack=ack))
        await until(lambda: packets.decode(sent[-1]).tcp.ack == 1 + segments * 1_000)
        assert sum(packets.decode(each).tcp.flag_text == "A" for each in sent) == acks


@pytest.mark.interpreted
async def test_any_destination_takes_the_fast_path(monkeypatch):
    async with two_stacks(any_destination=True) as (client, server):
        monkeypatch.delattr(type(server.stack), "_receive_general")
        with pytest.raises(ConnectionRefusedError):
            await client.open_connection("192.0.2.9", 7)


async def test_a_stream_is_no_link():
    one, other = socket.socketpair()
    with one, other, pytest.raises(Misuse, match="stream"):
        async with open_stack("10.0.0.1", fd=one.fileno()):
            pass


@pytest.mark.slow
async def test_data_crosses_an_emulated_link():
    bad = Impairment(loss=0.02, delay=1_000, duplicate=0.02, reorder=0.05, corrupt=0.02, bandwidth=10**8)
    near, far = asyncio.Queue(), asyncio.Queue()
    up, down = EmulatedLink(far.put_nowait, bad), EmulatedLink(near.put_nowait, bad, seed=1)
    async with (
        open_stack("10.0.0.1", read=near.get, write=up.send) as client,
        open_stack("10.0.0.2", read=far.get, write=down.send) as server,
    ):
        assert await echoed(client, server) == DATA
    assert up.fates["lost"] + down.fates["lost"] > 0


def test_an_emulated_link_has_its_delay_bandwidth_and_queue():
    async def main(loop):
        arrived, start = [], loop.time()
        slow = Impairment(delay=50_000, bandwidth=800_000, queue_bytes=3_000)
        link = EmulatedLink(lambda packet: arrived.append((packet[0], round(loop.time() - start, 4))), slow)
        for number in range(5):
            link.send(bytes([number]) * 1_000)
        await asyncio.sleep(1)
        link.send(b"x")
        link.close()
        await asyncio.sleep(1)
        assert arrived == [(0, 0.06), (1, 0.07), (2, 0.08)]
        assert link.fates["queue_full"] == 2

    virtual_loop.run(main)


async def test_an_emulated_link_delivers_to_an_async_function():
    arrived = asyncio.Queue()
    link = EmulatedLink(arrived.put, Impairment(delay=1))
    for packet in (b"a", b"b"):
        link.send(packet)
    assert [await arrived.get(), await arrived.get()] == [b"a", b"b"]


async def test_a_stack_refuses_to_open_anything_after_its_block():
    async with open_stack("10.7.0.2", read=asyncio.Queue().get, write=len) as stack:
        pass
    for opening in (
        stack.open_connection("10.7.0.1", 80),
        stack.start_server(print, port=80),
        stack.create_datagram_endpoint(asyncio.DatagramProtocol),
    ):
        with pytest.raises(OSError, match="the stack is closed"):
            await opening
