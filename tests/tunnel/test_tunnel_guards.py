"""What a name server or a peer sends through a tunnel is checked, and takes bounded memory and time."""

import asyncio
import copy
import socket
from contextlib import closing

import dns.rrset
import pytest

from juneau.sockets.kernel.tcp_socket import MAX_BACKLOG
from juneau.tunnel import Resolver, name_servers, through
from juneau.tunnel.dns_messages import A, Question, build_query, encode_name, read_answer
from tests.stand_ins.linked_stacks import two_stacks
from tests.stand_ins.name_server import NameServer

SERVER = "10.0.0.2"
ZONE = {name: [f"{name} 999999 A 10.1.0.1"] for name in ("a.test", "b.test", "c.test")}
ZONE["many.test"] = [f"many.test 60 A 10.1.0.{n}" for n in range(60)]


@pytest.fixture
async def net():
    async with two_stacks(linger_s=0) as (near, far):
        _, names = await far.create_datagram_endpoint(lambda: NameServer(ZONE), (SERVER, 53))
        yield Resolver(near, SERVER, attempts=1, timeout_s=60), far, names


async def test_a_reply_over_tcp_must_be_to_the_query(net):
    resolver, far, names = net

    async def with_another_id(reader, writer):
        with closing(writer):
            reply = names.answer(await reader.readexactly(int.from_bytes(await reader.readexactly(2))))
            reply.id ^= 1
            writer.write(reply.to_wire(max_size=65_535, prepend_length=True))

    await far.start_server(with_another_id, SERVER, 53)
    with pytest.raises(socket.gaierror, match="a reply to another query"):
        await resolver.lookup("many.test", family=socket.AF_INET)


async def test_a_full_cache_forgets_its_oldest_answer(net, monkeypatch):
    monkeypatch.setattr(name_servers, "_MAX_CACHED", 2)
    resolver, _, names = net
    for name in ("a.test", "b.test", "c.test", "c.test", "a.test"):
        await resolver.lookup(name, family=socket.AF_INET)
    assert names.asked == ["a.test", "b.test", "c.test", "a.test"]


async def test_an_answer_is_cached_for_a_limited_time_whatever_its_ttl(net, monkeypatch):
    monkeypatch.setattr(name_servers, "_MAX_CACHE_S", 0)
    resolver, _, names = net
    for _ in range(2):
        await resolver.lookup("a.test", family=socket.AF_INET)
    assert names.asked == ["a.test", "a.test"]


def test_a_name_that_points_to_itself_is_malformed():
    question = Question(encode_name("a.test"), A)
    query = build_query(question)
    header = query[:2] + bytes.fromhex("8180 0001 0001 0000 0000")
    record = bytes([0xC0, len(query)]) + bytes.fromhex("0001 0001 0000003c 0004 0a010001")
    with pytest.raises(ValueError, match="malformed"):
        read_answer(header + query[len(header) :] + record, question)


async def test_the_accept_queue_has_a_limit_whatever_the_backlog(net):
    with through(net[0]), socket.create_server(("", 80), backlog=1_000_000):
        assert [each.backlog for each in net[0].stack.stack.tcp.listeners()] == [MAX_BACKLOG]


async def test_only_the_loops_thread_can_use_a_socket(net):
    with through(net[0]), socket.socket() as sock, pytest.raises(OSError, match="event loop's thread"):
        await asyncio.to_thread(sock.bind, ("", 80))


async def test_a_reply_over_udp_must_have_the_id_of_the_query(net):
    def forge(reply):
        forged = copy.deepcopy(reply)
        forged.id ^= 1
        forged.answer = [dns.rrset.from_text("a.test.", 60, "IN", "A", "10.6.6.6")]
        return forged, reply

    resolver, _, names = net
    names.change = forge
    assert await resolver.lookup("a.test", family=socket.AF_INET) == ["10.1.0.1"]


async def test_the_loop_refuses_an_earlier_socket_before_it_looks_up_a_name(net):
    name = "x" * 64 + ".test"  # the C library sends no query for so long a label
    with socket.socket() as earlier:
        earlier.setblocking(False)
        with through(net[0]), pytest.raises(OSError, match="machine's network"):
            await asyncio.get_running_loop().sock_connect(earlier, (name, 80))
