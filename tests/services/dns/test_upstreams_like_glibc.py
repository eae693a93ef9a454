"""A name that glibc resolves with some nameservers also resolves through juneau with the same upstreams."""

import asyncio
import ctypes
import platform
import socket
import struct
from contextlib import AsyncExitStack, asynccontextmanager, closing

import dns.flags
import dns.message
import dns.rcode
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.services.dns.dns_cluster import DnsCluster, rows
from tests.services.dns.upstream import reply_to, upstream
from tests.timing.waiting import WAIT_TIMEOUT_S, until

NAME = "www.example.test."
TIMEOUT_S = 0.02
"""Ours for one server. A slow server needs several times as long."""


def plain(query, tcp, size):
    """Without EDNS, 29 addresses fit in a datagram."""
    if size > 29 and not tcp:
        return reply_to(query, tc=True)
    return reply_to(query, *(f"{NAME} 60 A 192.0.2.{n}" for n in range(size)))


def cut(query, tcp, size):
    """It cuts a datagram at 512 bytes, inside a record (RFC 1035 section 4.2.1)."""
    reply = plain(query, True, size)
    if tcp or len(reply.to_wire()) <= 512:
        return reply
    reply.flags |= dns.flags.TC
    return reply.to_wire()[:512]


def lame(query, tcp, size, authority=()):
    reply = reply_to(query, authority=authority)
    reply.flags &= ~dns.flags.RA
    return reply


def without_edns(on_edns):
    return lambda query, tcp, size: on_edns(query) if query.edns >= 0 else plain(query, tcp, size)


def error(rcode):
    def reply(query, *_):
        found = reply_to(query, rcode=rcode)
        found.use_edns(False)
        return found

    return reply


def counts_our_opt(query):
    """It copies the header of the query, and so announces an OPT that it leaves out."""
    return plain(query, True, 1).to_wire()[:-11]


def answers_after_our_opt(query):
    """It appends its record to the whole query."""
    wire = query.to_wire()
    return (
        wire[:2]
        + b"\x81\x80\0\1\0\1"
        + wire[8:]
        + b"\xc0\x0c"
        + struct.pack("!HHIH4B", 1, 1, 60, 4, *[9] * 4)
    )


WORKING = {
    "plain": plain,
    "cut": cut,
    **{
        f"{rcode} to EDNS": without_edns(error(rcode))
        for rcode in ("FORMERR", "NOTIMP", "SERVFAIL", "REFUSED")
    },
    "BADVERS to EDNS": without_edns(lambda query: reply_to(query, rcode="BADVERS")),
    "drops EDNS": without_edns(lambda query: None),
    "counts our OPT": without_edns(counts_our_opt),
    "answers after our OPT": without_edns(answers_after_our_opt),
}
FAILING = {
    "lame": lame,
    "referral": lambda *given: lame(*given, authority=("test. 60 NS ns.test.",)),
    **{rcode: error(rcode) for rcode in ("SERVFAIL", "REFUSED", "NOTIMP")},
}
KINDS = WORKING | FAILING


def glibc(ports):
    """Return the answer of glibc's resolver with these servers on the loopback, or None."""
    libc, state, answer = (
        ctypes.CDLL(None),
        ctypes.create_string_buffer(1024),
        ctypes.create_string_buffer(65535),
    )
    assert getattr(libc, "__res_ninit")(state) == 0
    # The first fields of __res_state: retrans, retry, options (RES_INIT | RES_RECURSE), nscount, nsaddr_list
    head = struct.pack("iiLi", 30, 1, 0x41, len(ports))
    head += b"".join(struct.pack("H", socket.AF_INET) + struct.pack("!H4B8x", p, 127, 0, 0, 1) for p in ports)
    state[: len(head)] = head
    size = libc.res_nquery(state, NAME.encode(), 1, 1, answer, len(answer))
    getattr(libc, "__res_nclose")(state)
    return dns.message.from_wire(answer[:size]) if size > 0 else None


@asynccontextmanager
async def servers(kinds, size):
    """`kinds`: for each server, its kind and whether it is slow."""
    async with AsyncExitStack() as stack:
        found = []
        for kind, is_slow in kinds:
            answer = lambda query, tcp, kind=kind: KINDS[kind](query, tcp, size)  # noqa: E731
            found.append(await stack.enter_async_context(upstream(answer, delay_s=5 * TIMEOUT_S * is_slow)))
        yield found


def cluster(found, **more):
    timing = {"server_timeout_s": TIMEOUT_S, "budget_s": WAIT_TIMEOUT_S}
    return DnsCluster(upstreams=[each.address for each in found], **timing | more)


async def ours(found):
    """Ask as glibc does: over UDP, and over TCP if that answer is truncated."""
    with closing((world := cluster(found)).resolver):
        answer = await world.ask_later(NAME)
        return await world.ask_later(NAME, tcp=True) if answer.flags & dns.flags.TC else answer


@pytest.mark.parametrize("size", [1, 90])
@pytest.mark.parametrize("kind", WORKING)
async def test_each_kind_of_server_gives_all_addresses(kind, size):
    async with servers([(kind, False)], size) as found:
        assert len(rows((await ours(found)).answer)) == size


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver() < ("glibc", "2.34"), reason="needs res_nquery in glibc")
@settings(max_examples=max(60, settings().max_examples // 10))
@given(
    st.lists(st.tuples(st.sampled_from(list(KINDS)), st.booleans()), min_size=1, max_size=3),
    st.sampled_from([1, 29, 30, 90]),
)
def test_drawn_servers_give_what_glibc_gets(kinds, size):
    async def compare():
        async with servers(kinds, size) as found:
            theirs = await asyncio.to_thread(glibc, [each.port for each in found])
            assert found[0].asked
            assert rows((await ours(found)).answer) == (rows(theirs.answer) if theirs else [])

    asyncio.run(compare())


@pytest.mark.parametrize("first", FAILING)
async def test_a_slow_server_is_awaited_after_the_others_have_failed(first):
    async with servers([(first, False), ("plain", True), (first, False)], 1) as found:
        assert (await ours(found)).answer


async def test_a_lame_reply_is_the_answer_only_if_no_other_server_may_have_one():
    async with servers([("lame", False)], 1) as (first,), upstream(lambda *_: None) as silent:
        with closing((alone := cluster([first])).resolver):
            assert (await alone.ask_later(NAME)).rcode() == dns.rcode.NOERROR
        with closing((both := cluster([first, silent], budget_s=0.1)).resolver):
            assert (await both.ask_later(NAME)).rcode() == dns.rcode.SERVFAIL


async def test_a_query_for_dnssec_records_is_sent_again_with_edns():
    async with servers([("plain", True)], 1) as found:
        with closing((world := cluster(found)).resolver):
            await world.ask_later(NAME, want_dnssec=True)
    assert {bool(query.ednsflags & dns.flags.DO) for query, _ in found[0].asked} == {True}


@pytest.mark.parametrize(("in_flight", "sockets"), [(1024, 3), (2, 1)])
async def test_a_busy_node_waits_for_one_server_at_a_time(in_flight, sockets):
    async with AsyncExitStack() as stack:
        found = [await stack.enter_async_context(upstream(lambda *_: None)) for _ in range(3)]
        with closing((world := cluster(found, in_flight=in_flight)).resolver):
            asking = asyncio.create_task(world.ask_later(NAME))
            await until(lambda: found[2].asked)
            (lookup,) = world.resolver.forwarder._pending.values()
            assert len(lookup.exchanges) == sockets
        assert (await asking).rcode() == dns.rcode.SERVFAIL
