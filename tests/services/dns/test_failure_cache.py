"""A lookup that has failed is not sent to the servers again at once (RFC 9520 section 3.2)."""

import asyncio
from contextlib import asynccontextmanager, closing
from dataclasses import replace

import dns.flags
import dns.rcode
import pytest

from juneau.services.built_in.dns.settings import Upstream
from juneau.services.built_in.dns.upstream_cache import (
    FAILURES_PER_VPC,
    CacheKey,
    FailureCache,
    UpstreamConfig,
)
from tests.services.dns.dns_cluster import BETA, SUFFIX, VIEW, DnsCluster, changed
from tests.services.dns.upstream import reply_to, upstream

WWW = "www.example.com."


def lame(query, tcp):
    reply = reply_to(query)
    reply.flags &= ~dns.flags.RA
    return reply


def error(rcode):
    return lambda query, tcp: reply_to(query, rcode=rcode)


def working(query, tcp):
    return reply_to(query, f"{query.question[0].name} 5 A 192.0.2.1")


FAILURES = {
    **{rcode: error(rcode) for rcode in ("SERVFAIL", "REFUSED", "NOTIMP", "FORMERR")},
    "lame": lame,
    "malformed": lambda query, tcp: working(query, tcp).to_wire()[:40],
}


@asynccontextmanager
async def failing(answer=FAILURES["SERVFAIL"], view=VIEW, **settings):
    async with upstream(answer) as server:
        world = DnsCluster(view, upstreams=[server.address], probe_s=3600, **settings)
        with closing(world.resolver):
            yield world, server


async def is_sent(world, name=WWW, *more, **options):
    before = world.events["dns.forward.queries"]
    await world.ask_later(name, *more, **options)
    return world.events["dns.forward.queries"] > before


@pytest.mark.parametrize("name", [WWW, f"outside.default.{SUFFIX}"])
@pytest.mark.parametrize("kind", FAILURES)
async def test_a_repeat_gets_the_same_error_without_a_query(kind, name):
    async with failing(FAILURES[kind]) as (world, server):
        first, asked = await world.ask_later(name), len(server.asked)
        world.now += 0.9
        assert (await world.ask_later(name)).rcode() == first.rcode()
        assert 1 <= len(server.asked) == asked <= 3


async def test_a_timeout_is_cached():
    async with failing(lambda *_: None, budget_s=0.02) as (world, _):
        assert [await is_sent(world) for _ in range(2)] == [True, False]


async def test_queued_queries_use_the_failure_too():
    async with failing(in_flight_per_vpc=1) as (world, server):
        answers = await asyncio.gather(*(world.ask_later(WWW) for _ in range(20)))
    assert ({each.rcode() for each in answers}, len(server.asked)) == ({dns.rcode.SERVFAIL}, 1)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [({}, [1, 2, 4, 8, 8]), ({"negativeCacheSeconds": 3}, [1, 2, 3]), ({"negativeCacheSeconds": 0}, [1, 1])],
)
async def test_a_lasting_failure_is_cached_longer(settings, expected):
    view = changed(VIEW, replace(VIEW.vpcs["alpha"], settings={"dns": settings}))
    async with failing(view=view) as (world, _):
        assert await is_sent(world)
        for seconds in expected:
            world.now += seconds - 0.25
            assert not await is_sent(world)
            world.now += 0.25
            assert await is_sent(world)


@pytest.mark.parametrize("between", ["an answer", "a long time", "a flush"])
async def test_the_backoff_starts_again(between):
    view = changed(VIEW, replace(VIEW.vpcs["alpha"], settings={"dns": {"staleSeconds": 0}}))
    async with failing(view=view) as (world, server):
        for _ in range(3):
            world.now += 8
            await world.ask_later(WWW)
        if between == "an answer":
            server.answer, world.now = working, world.now + 8
            assert (await world.ask_later(WWW)).answer
            server.answer, world.now = FAILURES["SERVFAIL"], world.now + 6
        elif between == "a long time":
            world.now += 100
        else:
            world.resolver.flush(VIEW.vpcs["alpha"])
        assert await is_sent(world)
        world.now += 1
        assert await is_sent(world)


async def test_a_failure_affects_no_other_name_type_or_vpc():
    async with failing() as (world, _):
        await world.ask_later(WWW)
        assert await is_sent(world, "other.example.com.")
        assert await is_sent(world, WWW, "AAAA")
        assert await is_sent(world, tenant=BETA)
        assert await is_sent(world, flags=dns.flags.RD | dns.flags.CD), "it may have failed DNSSEC validation"


async def test_failures_evict_no_reply():
    async with failing(working, cache_entries=1) as (world, server):
        await world.ask_later(WWW)
        server.answer = FAILURES["SERVFAIL"]
        await world.ask_later("other.example.com.")
        assert world.ask(WWW).answer


def test_each_vpc_has_a_quota_of_failures():
    def key(vpc_id, number):
        return (
            UpstreamConfig(vpc_id, (Upstream("192.0.2.1"),)),
            CacheKey(b"%d" % number, 1, False, False),
            False,
        )

    cache = FailureCache()
    cache.put(key(2, 0), None, 0)
    for number in range(FAILURES_PER_VPC + 1):
        cache.put(key(1, number), None, 0)
    assert [bool(cache.get(key(*each), 0)) for each in ((1, 0), (1, 1), (2, 0))] == [False, True, True]
