"""What the stack of `open_stack` does beside its link: loopback, contexts, TLS after accept, and its end."""

import asyncio
import errno
import socket
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from contextvars import ContextVar

import pytest

from juneau.netstack.aio import open_stack, start_tls
from juneau.netstack.types import Misuse
from juneau.testing import packets
from tests.stand_ins.linked_stacks import Datagrams, queues
from tests.timing.waiting import until

LOCAL = ["10.0.0.2", "fd00::2", "127.0.0.1", "127.9.9.9", "::1"]
WHO = ContextVar("who", default="link")


@asynccontextmanager
async def alone(*addresses, **options):
    """Yield a stack, the queue of its link, and the packets that it has sent there."""
    incoming, sent = asyncio.Queue(), []
    async with open_stack(*addresses, read=incoming.get, write=sent.append, linger_s=0, **options) as stack:
        yield stack, incoming, sent


async def echo(reader, writer):
    writer.write(await reader.read())
    writer.close()


@pytest.mark.parametrize("host", LOCAL)
@pytest.mark.parametrize("is_wildcard", [False, True])
async def test_local_addresses_answer_without_the_link(host, is_wildcard):
    bound = ("::" if ":" in host else "0.0.0.0") if is_wildcard else host
    async with alone("10.0.0.2", "fd00::2") as (stack, _, sent):
        await stack.start_server(echo, bound, 7)
        reader, writer = await stack.open_connection(host, 7)
        writer.write(bytes(100_000))
        writer.write_eof()
        assert await reader.read() == bytes(100_000)
        with pytest.raises(ConnectionRefusedError):
            await stack.open_connection(host, 8)
        serving, asked = await stack.create_datagram_endpoint(Datagrams, (bound, 7))
        asking, answered = await stack.create_datagram_endpoint(Datagrams, remote_addr=(host, 7))
        asking.sendto(bytes(5_000))
        serving.sendto(*await asked.queue.get())
        assert (await answered.queue.get())[0] == bytes(5_000)
    assert sent == []


@pytest.mark.parametrize(
    ("src", "dst"), [("10.0.0.1", "127.0.0.1"), ("127.0.0.1", "10.0.0.2"), ("fd00::1", "::1")]
)
async def test_the_link_does_not_reach_loopback(src, dst):
    async with alone("10.0.0.2", "fd00::2", any_destination=True) as (stack, incoming, sent):
        await stack.start_server(echo, ["127.0.0.1", "::1", "10.0.0.2"], 7)
        incoming.put_nowait(packets.tcp(flags="S", src=src, dst=dst, dport=7))
        await until(lambda: stack.stack.counters["ip.received"])
        assert (stack.stack.tcp.half_open, sent) == (0, [])


async def test_loopback_does_not_reach_the_link():
    async with alone("10.0.0.2") as (stack, _, sent):
        with pytest.raises(OSError) as raised:
            await stack.open_connection("10.0.0.1", 7, local_addr=("127.0.0.1", 0))
        transport, got = await stack.create_datagram_endpoint(Datagrams, ("127.0.0.1", 0))
        transport.sendto(b"x", ("10.0.0.1", 7))
        assert raised.value.errno == got.queue.get_nowait().errno == errno.EINVAL
    assert sent == []


async def test_the_link_keeps_its_context_and_a_server_that_of_its_caller():
    seen, served = set(), []

    def write(packet):
        seen.add(WHO.get())

    async with open_stack("10.0.0.2", read=asyncio.Queue().get, write=write, linger_s=0) as stack:
        WHO.set("caller")
        transport, _ = await stack.create_datagram_endpoint(Datagrams, remote_addr=("10.0.0.1", 7))
        transport.sendto(b"x")
        await stack.start_server(lambda _, writer: (served.append(WHO.get()), writer.close()), port=7)
        WHO.set("client")
        await stack.create_connection(asyncio.Protocol, "10.0.0.2", 7)
        await until(lambda: seen and served)
    assert (seen, served) == ({"link"}, ["caller"])


@pytest.mark.parametrize("how", ["accept", "accept later", "accept_protocol", "start_server"])
async def test_tls_starts_although_the_client_hello_came_with_the_last_ack(how, tls):
    async def greet(reader, writer):
        if how == "accept later":
            await until(lambda: reader._buffer)
        await writer.start_tls(tls.server)
        writer.write(b"hi")
        writer.close()

    async def tcp(request):
        if how != "accept_protocol":
            return await greet(*await request.accept())
        transport, protocol = await request.accept_protocol(asyncio.Protocol)
        (await start_tls(transport, protocol, tls.server, server_side=True)).write(b"hi")
        return await asyncio.Event().wait()

    def in_batches(packet):
        held.append(packet)
        if packets.decode(packet).tcp.flag_text != "A":
            while held:
                up.put_nowait(held.pop(0))

    up, down, held = asyncio.Queue(), asyncio.Queue(), []
    async with (
        open_stack("10.0.0.2", read=up.get, write=down.put_nowait, linger_s=0) as server,
        open_stack("10.0.0.1", read=down.get, write=in_batches, linger_s=0) as client,
        server.forward(tcp=tcp),
        asyncio.timeout(20),
    ):
        if how == "start_server":
            await server.start_server(greet, port=443)
        reader, _ = await client.open_connection(
            "10.0.0.2", 443, ssl=tls.client, server_hostname="service.test"
        )
        assert await reader.readexactly(2) == b"hi"


async def test_a_dead_link_ends_what_waits_also_after_the_task_that_opened_it():
    near, far = queues()
    exits = AsyncExitStack()
    async with open_stack("10.0.0.2", **far, linger_s=0) as server:
        await server.create_server(asyncio.Protocol, port=7)
        client = await asyncio.create_task(exits.enter_async_context(open_stack("10.0.0.1", **near)))
        reader, writer = await client.open_connection("10.0.0.2", 7)
        datagrams, _ = await client.create_datagram_endpoint(Datagrams, ("", 9))
        waiting = asyncio.gather(reader.read(), client.open_connection("10.0.0.9", 7), return_exceptions=True)
        far["write"](b"")
        assert [type(each) for each in await waiting] == [ConnectionAbortedError] * 2
        assert datagrams.is_closing()
        assert writer.is_closing()
        with pytest.raises(OSError, match="closed"):
            await client.open_connection("10.0.0.2", 7)
        with pytest.raises(ConnectionError, match="link is closed"):
            await exits.aclose()


async def test_a_stack_without_ipv6_has_the_loopback_address_all_the_same():
    async with alone("10.0.0.2") as (stack, _, _):
        await stack.create_server(asyncio.Protocol, "::1", 7)
        transport, _ = await stack.create_connection(asyncio.Protocol, "::1", 7)
        assert transport.get_extra_info("sockname")[0] == "::1"


@pytest.mark.parametrize("end", ["exit", "error", "dead link", "close"])
async def test_the_end_of_the_stack_is_no_eof_for_either_side(end):
    near, far = queues()
    accepted = []
    async with open_stack("10.0.0.2", **far, linger_s=0) as server:
        await server.start_server(lambda *streams: accepted.append(streams), port=7)
        with suppress(KeyError, ConnectionError):
            async with open_stack("10.0.0.1", **near) as client:
                await client.start_server(lambda *streams: accepted.append(streams), port=7)
                outgoing = await client.open_connection("10.0.0.2", 7)
                await until(lambda: accepted)
                incoming = await server.open_connection("10.0.0.1", 7)
                await until(lambda: len(accepted) == 2)
                if end == "error":
                    raise KeyError
                if end == "close":
                    client.close()
                if end == "dead link":
                    far["write"](b"")
                    await asyncio.Event().wait()
        for reader, _ in outgoing, accepted[1]:
            with pytest.raises(ConnectionAbortedError):
                await reader.read()
        if end != "dead link":
            for reader, _ in incoming, accepted[0]:
                with pytest.raises(ConnectionResetError):
                    await reader.read()


async def test_a_complete_reply_can_be_read_after_the_end_of_the_stack():
    async with alone("10.0.0.2") as (stack, _, _):
        await stack.start_server(echo, port=7)
        reader, writer = await stack.open_connection("10.0.0.2", 7)
        writer.write(b"whole")
        writer.write_eof()
        await until(lambda: reader._eof)
    assert await reader.read() == b"whole"


@pytest.mark.parametrize("is_tls", [False, True])
async def test_unread_data_of_an_ended_connection_is_not_dropped_silently(tls, is_tls):
    accepted = []
    async with alone("10.0.0.2") as (stack, _, _):
        secure = {"ssl": tls.client, "server_hostname": "service.test"} if is_tls else {}
        await stack.start_server(
            lambda _, far: accepted.append(far), port=7, ssl=tls.server if is_tls else None
        )
        reader, writer = await stack.open_connection("10.0.0.2", 7, **secure)
        await until(lambda: accepted)
        (near,) = (conn for conn in stack.stack.tcp.connections() if conn.remote.port == 7)
        writer.transport.pause_reading()
        if not is_tls:
            writer.write_eof()
        accepted[0].write(b"unread")
        accepted[0].get_extra_info("socket").shutdown(socket.SHUT_WR)
        await until(lambda: near.rcv.has_fin)
    with pytest.raises(ConnectionAbortedError):
        await reader.read()


@pytest.mark.parametrize("call", ["read", "write"])
async def test_a_call_that_the_link_cancels_ends_the_block(call):
    cancelled = asyncio.get_running_loop().create_future()
    cancelled.cancel()
    link = queues()[0] | {call: lambda *_: cancelled}
    with pytest.raises(ConnectionError, match=f"{call} a packet: the link has cancelled"):
        async with asyncio.timeout(20), open_stack("10.0.0.1", **link) as stack:
            await stack.open_connection("10.0.0.2", 7)


@pytest.mark.parametrize("result", [(b"packet", ("192.0.2.1", 51820)), [b"packet"], "packet", 40])
async def test_a_read_that_returns_no_packet_ends_the_block(result):
    near, far = queues()
    far["write"](result)
    with pytest.raises(Misuse, match=f"read returned {type(result).__name__}"):
        async with asyncio.timeout(20), open_stack("10.0.0.1", **near):
            await asyncio.Event().wait()


@pytest.mark.parametrize("mtu", [1420.0, "1420"])
async def test_the_mtu_is_an_int(mtu):
    with pytest.raises(Misuse, match="mtu="):
        async with alone("10.0.0.1", mtu=mtu):
            pass
