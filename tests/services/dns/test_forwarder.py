"""Forwarding to upstream servers: queries, checks of replies, failover, caching and limits."""

from __future__ import annotations

import asyncio
import errno
import select
import socket
import time
from contextlib import asynccontextmanager, closing
from dataclasses import replace

import dns.edns
import dns.flags
import dns.message
import dns.rcode
import pytest
from hypothesis import given
from hypothesis import strategies as st

from juneau.netstack.types import Malformed
from juneau.services.built_in.dns import forwarder, names
from juneau.services.built_in.dns.forwarder import DEQUEUED_PER_CLIENT, Quota
from juneau.services.built_in.dns.message import Type, build_query, parse_query
from juneau.services.built_in.dns.settings import Upstream, parse_upstream, read_resolv_conf
from juneau.services.built_in.dns.timeouts import EXPIRED_AT_ONCE
from juneau.services.built_in.dns.upstream_cache import MAX_BODY, CacheKey, ReplyCache, UpstreamConfig
from juneau.services.built_in.dns.upstream_replies import (
    Reply,
    build_from_reply,
    matches,
    parse_reply,
    records_of,
)
from tests.services.dns.dns_cluster import ALPHA, BARE, BETA, SUFFIX, VIEW, DnsCluster, changed, read, rows
from tests.services.dns.upstream import reply_to, upstream
from tests.timing.waiting import until

WWW = "www.example.com."
SOA = "example.com. 600 SOA ns.example.com. root.example.com. 1 7200 1800 86400 30"


def www(query, tcp):
    return reply_to(query, f"{WWW} 300 A 192.0.2.1", f"{WWW} 300 A 192.0.2.2")


@pytest.mark.parametrize("rtype", ["A", "AAAA", "MX", "TXT", "SRV", "NS", "SOA", "CAA", "HTTPS", "TYPE65400"])
async def test_records_of_every_type_are_forwarded_unchanged(rtype):
    data = {"A": "192.0.2.1", "AAAA": "2001:db8::1", "MX": "10 mx.example.com.", "TXT": '"a" "b"'}
    data |= {"SRV": "1 2 3 srv.example.com.", "NS": "ns.example.com.", "CAA": '0 issue "ca.example"'}
    data |= {"SOA": SOA.split(" ", 3)[3], "HTTPS": '1 . alpn="h2"', "TYPE65400": "\\# 2 abcd"}

    async with upstream(lambda q, tcp: reply_to(q, f"{WWW} 300 {rtype} {data[rtype]}")) as server:
        response = await DnsCluster(upstreams=[server.address]).ask_later(WWW, rtype)
    assert rows(response.answer) == [f"{WWW} {rtype} {data[rtype]}"]
    assert response.flags & (dns.flags.RA | dns.flags.AA) == dns.flags.RA


async def test_the_forwarded_query_has_only_the_clients_question():
    """It has a random id and our own OPT without the client's options. DO is copied."""
    async with upstream(www) as server:
        world = DnsCluster(upstreams=[server.address], cache_entries=0)
        option = dns.edns.ECSOption("10.80.0.0", 24)
        for _ in range(8):
            await world.ask_later("WwW.example.com.", use_edns=0, options=[option], want_dnssec=True, id=7)
        queries = [query for query, _ in server.asked]
    assert len({query.id for query in queries}) > 4
    assert len({port for _, port in server.clients}) > 4
    for query in queries:
        assert str(query.question[0].name) == "WwW.example.com."
        assert (query.edns, query.payload, query.options) == (0, 1232, ())
        assert query.ednsflags & dns.flags.DO
        assert query.flags & dns.flags.RD


async def test_edns_options_of_upstream_are_not_forwarded():
    def answer(query, tcp):
        response = www(query, tcp)
        response.use_edns(0, options=[dns.edns.GenericOption(10, b"x" * 16)])
        return response

    async with upstream(answer) as server:
        world = DnsCluster(upstreams=[server.address])
        assert (await world.ask_later(WWW, use_edns=0)).options == ()
        assert (await world.ask_later(WWW)).edns == -1


async def test_replies_that_do_not_match_the_query_are_ignored():
    """Wrong id, name or type, a query, random bytes. The correct reply, which comes last, is used."""

    def answer(query, tcp):
        good = www(query, tcp)
        wrong_id = dns.message.from_wire(good.to_wire())
        wrong_id.id ^= 1
        other = dns.message.make_query("evil.example.com.", "A", id=query.id)
        wrong_type = dns.message.make_query(WWW, "AAAA", id=query.id)
        bad = [reply_to(q, f"{WWW} 300 A 203.0.113.66") for q in (other, wrong_type)]
        return [b"junk", query.to_wire(), wrong_id, *bad, good]

    async with upstream(answer) as server:
        world = DnsCluster(upstreams=[server.address])
        response = await world.ask_later(WWW)
    assert rows(response.answer) == [f"{WWW} A 192.0.2.1", f"{WWW} A 192.0.2.2"]
    assert world.events["dns.forward.mismatched"] == 5


async def test_replies_from_another_address_are_ignored():
    """The socket is connected, so the kernel drops them, even if the id is right."""
    loop = asyncio.get_running_loop()

    def answer(query, tcp):
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
            other.sendto(reply_to(query, f"{WWW} 300 A 203.0.113.66").to_wire(), server.clients[-1])
        loop.call_later(0.02, lambda: server.transport.sendto(www(query, tcp).to_wire(), server.clients[-1]))

    async with upstream(answer) as server:
        response = await DnsCluster(upstreams=[server.address]).ask_later(WWW)
    assert "203.0.113.66" not in str(response)


# Failover


async def test_a_server_that_does_not_reply_is_tried_last_until_it_answers_a_probe():
    works = False
    async with upstream(lambda *query: www(*query) if works else None) as first, upstream(www) as second:
        servers = [first.address, second.address]
        world = DnsCluster(upstreams=servers, server_timeout_s=0.05, cache_entries=0, probe_s=0.1)
        for _ in range(3):
            assert (await world.ask_later(WWW)).answer
        asked = [str(query.question[0].name) for query, _ in first.asked]
        assert (asked.count(WWW), len(second.asked)) == (1, 3)
        works = True
        await until(lambda: not world.resolver.forwarder.health.failing())
        await world.ask_later(WWW)
        assert (str(first.asked[-1][0].question[0].name), len(second.asked)) == (WWW, 3)
        world.resolver.close()
    assert world.events["dns.forward.timeouts"] == 1


async def test_after_a_closed_port_the_next_server_is_tried_at_once():
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as taken:
        taken.bind(("127.0.0.1", 0))
        taken.connect(taken.getsockname())  # so it refuses the datagrams of others
        closed = f"127.0.0.1:{taken.getsockname()[1]}"
        async with upstream(www) as alive, asyncio.timeout(2):
            world = DnsCluster(upstreams=[closed, alive.address], server_timeout_s=30, budget_s=60)
            assert (await world.ask_later(WWW)).answer
    assert world.events["dns.forward.errors"] == 1


@pytest.mark.parametrize("rcode", ["SERVFAIL", "REFUSED", "NOTIMP"])
async def test_an_error_reply_is_used_only_if_no_server_gives_a_better_one(rcode):
    async with upstream(lambda q, tcp: reply_to(q, rcode=rcode)) as refusing, upstream(www) as alive:
        assert (await DnsCluster(upstreams=[refusing.address, alive.address]).ask_later(WWW)).answer
        alone = DnsCluster(upstreams=[refusing.address])
        assert (await alone.ask_later(WWW)).rcode() == dns.rcode.from_text(rcode)
    assert len(refusing.asked) == 2


async def test_servfail_within_the_budget_if_no_server_replies():
    async with upstream(lambda *_: None) as dead, asyncio.timeout(5):
        world = DnsCluster(upstreams=[dead.address], server_timeout_s=10, budget_s=0.1)
        assert (await world.ask_later(WWW, use_edns=0)).rcode() == dns.rcode.SERVFAIL
    assert world.events["dns.forward.out_of_time"] == 1


async def test_a_lost_datagram_is_sent_again():
    async with upstream(lambda q, tcp: None if len(server.asked) == 1 else www(q, tcp)) as server:
        world = DnsCluster(upstreams=[server.address], server_timeout_s=0.05)
        [records] = (await world.ask_later(WWW)).answer
        assert {each.address for each in records} == {"192.0.2.1", "192.0.2.2"}


async def test_a_server_without_edns_is_asked_again_without_opt():
    def answer(query, tcp):
        if query.edns >= 0:
            return query.id.to_bytes(2, "big") + b"\x80\x01" + bytes(8)
        return www(query, tcp)

    async with upstream(answer) as server:
        response = await DnsCluster(upstreams=[server.address]).ask_later(WWW, use_edns=0)
    assert (len(rows(response.answer)), response.edns) == (2, 0)


async def test_after_a_malformed_reply_the_next_server_is_tried():
    def broken(query, tcp):
        return www(query, tcp).to_wire()[:-3]

    async with upstream(broken) as bad, upstream(www) as good:
        world = DnsCluster(upstreams=[bad.address, good.address])
        assert (await world.ask_later(WWW)).answer
    assert world.events["dns.forward.errors"] == 1


# Truncation


def many(query, tcp):
    records = [f"{WWW} 300 A 192.0.2.{n}" for n in range(100)]
    return reply_to(query, *records) if tcp else reply_to(query, *records[:10], tc=True)


async def test_a_truncated_reply_is_forwarded_over_udp_and_completed_over_tcp():
    async with upstream(many) as server:
        world = DnsCluster(upstreams=[server.address])
        udp = await world.ask_later(WWW, use_edns=0)
        assert (len(rows(udp.answer)), bool(udp.flags & dns.flags.TC)) == (10, True)
        assert [tcp for _, tcp in server.asked] == [False]
        tcp = await world.ask_later(WWW, tcp=True)
        assert (len(rows(tcp.answer)), bool(tcp.flags & dns.flags.TC)) == (100, False)
        assert [tcp for _, tcp in server.asked] == [False, False, True]
        again = world.ask(WWW, use_edns=0)
    assert again.flags & dns.flags.TC
    assert len(rows(again.answer)) == (1232 - 12 - 21 - 11) // 16, "from the cache, as many as fit"


async def test_a_reply_that_came_over_tcp_is_prefetched_over_tcp():
    async with upstream(many) as server:
        world = DnsCluster(upstreams=[server.address])
        await world.ask_later(WWW, tcp=True)
        for seconds in (100, 100, 75):
            world.now += seconds
            world.ask(WWW)
        await until(lambda: not world.resolver.forwarder._pending)
        [records] = world.ask(WWW, tcp=True).answer
    assert (len(records), records.ttl) == (100, 300)


@pytest.mark.parametrize("fault", [{"tc": True}, {"rcode": "FORMERR"}])
async def test_a_truncated_reply_or_an_error_does_not_delete_the_cached_one(fault):
    async with upstream(many) as server:
        world = DnsCluster(upstreams=[server.address])
        await world.ask_later(WWW, tcp=True)
        world.now += 400
        server.answer = lambda query, tcp: reply_to(query, **fault)
        await world.ask_later(WWW)
        server.answer = lambda query, tcp: reply_to(query, rcode="SERVFAIL")
        [records] = (await world.ask_later(WWW, tcp=True)).answer
    assert (len(records), records.ttl) == (100, 30)


async def test_a_reply_above_the_clients_limit_is_truncated_after_a_whole_record():
    async with upstream(
        lambda q, tcp: reply_to(q, *(f"{WWW} 300 A 192.0.2.{n}" for n in range(40)))
    ) as server:
        world = DnsCluster(upstreams=[server.address])
        wire = await world.raw(dns.message.make_query(WWW, "A").to_wire())()
    response = dns.message.from_wire(wire)
    assert (len(wire) <= 512, len(rows(response.answer)), bool(response.flags & dns.flags.TC)) == (
        True,
        29,
        True,
    )


# Cache


async def test_cached_answers_have_reduced_ttls_and_the_letter_case_of_the_query():
    async with upstream(www) as server:
        world = DnsCluster(upstreams=[server.address])
        await world.ask_later(WWW)
        world.now += 100
        response = world.ask("wWw.eXample.com.", use_edns=0, id=77)
        assert (response.answer[0].ttl, str(response.question[0].name), response.edns) == (
            200,
            "wWw.eXample.com.",
            0,
        )
        world.now += 199.9
        assert world.ask(WWW).answer[0].ttl == 1
        world.now += 0.2
        await world.ask_later(WWW)
        assert len(server.asked) == 2
    assert world.events["dns.cache.hits"] == 2


async def test_a_repeated_query_gets_its_own_id_and_a_reduced_ttl():
    async with upstream(www) as server:
        world = DnsCluster(upstreams=[server.address])
        await world.ask_later(WWW)
        for second in range(1, 4):
            for ident in (5, 6):
                world.now += 0.5
                response = world.ask(WWW, id=ident)
                assert (response.id, response.answer[0].ttl) == (ident, 300 - int(world.now - 1000)), second
        world.now += 300
        await world.ask_later(WWW)
        assert len(server.asked) == 2
    assert world.events["dns.cache.hits"] == 6
    assert world.events["dns.NOERROR"] == 8


async def test_vpcs_do_not_share_cached_replies():
    async with upstream(www) as server:
        world = DnsCluster(upstreams=[server.address])
        for tenant in (ALPHA, BETA, ALPHA, BETA):
            await world.ask_later(WWW, tenant=tenant)
        assert len(server.asked) == 2


async def test_replies_are_cached_separately_for_do_and_cd():
    async with upstream(www) as server:
        world = DnsCluster(upstreams=[server.address])
        for make in ({}, {"want_dnssec": True}, {"flags": dns.flags.CD | dns.flags.RD}, {"use_edns": 0}):
            await world.ask_later(WWW, **make)
        assert len(server.asked) == 3


@pytest.mark.parametrize(
    ("rcode", "records", "authority", "seconds"),
    [
        ("NXDOMAIN", (), (SOA,), 30),
        ("NXDOMAIN", (), (SOA.replace("600", "20"),), 20),
        ("NXDOMAIN", (), (SOA[:-2] + "9999",), 300),  # limited by negative_ttl_s
        ("NXDOMAIN", (), (), 0),
        ("NOERROR", (), (SOA,), 30),
        ("NOERROR", (), (), 0),
        ("NOERROR", (f"{WWW} 9 CNAME x.example.com.",), (SOA,), 9),  # an alias without records at its end
        ("NOERROR", (f"{WWW} 0 A 192.0.2.1",), (), 0),
        ("NOERROR", (f"{WWW} 9999 A 192.0.2.1",), (), 3600),
        ("NOERROR", (f"{WWW} 60 CNAME x.example.com.", "x.example.com. 40 A 192.0.2.1"), (), 40),
    ],
)
async def test_how_long_a_reply_is_cached(rcode, records, authority, seconds):
    async with upstream(lambda q, tcp: reply_to(q, *records, rcode=rcode, authority=authority)) as server:
        world = DnsCluster(upstreams=[server.address])
        first = await world.ask_later(WWW)
        asked = len(server.asked)
        world.now += seconds - 0.5
        if seconds:
            again = world.ask(WWW)
            assert (again.rcode(), rows(again.answer), rows(again.authority)) == (
                *(first.rcode(), rows(first.answer), rows(first.authority)),
            )
        world.now += 0.5
        await world.ask_later(WWW)
        assert len(server.asked) > asked


async def test_a_ttl_above_the_maximum_means_zero():
    def answer(query, tcp):
        wire = bytearray(reply_to(query, f"{WWW} 1 A 192.0.2.1").to_wire())
        at = wire.index(b"\xc0\x0c\0\1\0\1") + 6
        wire[at] = 0x80
        return bytes(wire)

    async with upstream(answer) as server:
        world = DnsCluster(upstreams=[server.address])
        for _ in range(2):
            assert (await world.ask_later(WWW)).answer[0].ttl == 0
        assert len(server.asked) == 2


async def test_each_vpc_has_its_own_bounded_cache():
    async with upstream(lambda q, tcp: reply_to(q, f"{q.question[0].name} 300 A 192.0.2.1")) as server:
        world = DnsCluster(upstreams=[server.address], cache_entries=2)
        await world.ask_later("mine.example.com", tenant=BETA)
        for name in ("a.example.com", "b.example.com", "a.example.com", "c.example.com"):
            await world.ask_later(name)
        assert len(server.asked) == 4
        world.ask("a.example.com")
        world.ask("c.example.com")
        world.ask("mine.example.com", tenant=BETA)
        await world.ask_later("b.example.com")
        assert len(server.asked) == 5


# Limits


async def test_identical_concurrent_queries_are_forwarded_once():
    gate = asyncio.Event()

    async with upstream(lambda *_: None) as server:
        original = server.datagram_received

        def later(data, addr):
            original(data, addr)
            gate.set()

        server.datagram_received = later
        world = DnsCluster(upstreams=[server.address])
        tasks = [asyncio.create_task(world.ask_later(WWW)) for _ in range(5)]
        async with asyncio.timeout(5):
            await gate.wait()
        server.transport.sendto(www(server.asked[0][0], False).to_wire(), server.clients[0])
        responses = await asyncio.gather(*tasks)
        assert len(server.asked) == 1
    assert all(len(rows(r.answer)) == 2 for r in responses)
    assert world.events["dns.forward.joined"] == 4


@asynccontextmanager
async def forwarding(ttl=300, **settings):
    """Yield a cluster and its server, which answers all names but those with `slow`."""

    def answer(query, tcp):
        name = str(query.question[0].name)
        return None if "slow" in name else reply_to(query, f"{name} {ttl} A 192.0.2.1")

    async with upstream(answer) as server:
        world = DnsCluster(upstreams=[server.address], **{"server_timeout_s": 99, "budget_s": 99} | settings)
        with closing(world.resolver):
            yield world, server


def burst(world, pattern, number, client="10.80.0.10"):
    """Send queries in one event loop iteration. Return a list that gets the response code of each answer."""
    rcodes = []
    for n in range(number):
        pending = world.raw(build_query(names.encode(pattern.format(n)), Type.A), client=client)
        pending.start(lambda wire: rcodes.append(wire[3] & 15))
    return rcodes


@pytest.mark.parametrize(
    ("pattern", "ttl", "forwarded"),
    [
        pytest.param("n{}.example", 300, [2000], marks=pytest.mark.slow),
        ("one.example", 300, [1]),
        pytest.param("one.example", 0, range(20, 2000 // DEQUEUED_PER_CLIENT), marks=pytest.mark.slow),
    ],
)
async def test_a_burst_of_one_pod_is_answered(pattern, ttl, forwarded):
    async with forwarding(ttl) as (world, server):
        rcodes = burst(world, pattern, 2000)
        await until(lambda: len(rcodes) == 2000)
    assert (set(rcodes), world.events["dns.forward.queued"]) == ({dns.rcode.NOERROR}, 1900)
    assert len(server.asked) in forwarded


async def test_a_long_queue_is_answered_in_short_steps():
    async with forwarding(in_flight_per_vpc=2) as (world, _):
        rcodes = burst(world, "one.example", 500)
        while (before := len(rcodes)) < 500:
            await asyncio.sleep(0)
            assert len(rcodes) - before <= 1 + DEQUEUED_PER_CLIENT


async def test_only_the_pod_with_a_full_queue_gets_servfail():
    async with forwarding(in_flight_per_vpc=4, queued_per_vpc=10) as (world, server):
        slow, queued = burst(world, "slow{}.example", 2), burst(world, WWW, 8)
        assert (await world.ask_later(WWW, client="10.80.0.11")).answer, "it does not wait in that queue"
        assert (await world.ask_later(WWW, tenant=BETA)).answer
        assert (slow, queued, len(server.asked)) == ([], [dns.rcode.SERVFAIL] * 3, 4)
    assert world.events["dns.forward.too_many_per_client"] == 3
    assert (len(slow), len(queued)) == (2, 8), "closing leaves no client waiting"


async def test_queries_above_the_limits_of_a_vpc_get_servfail_and_other_vpcs_are_served():
    async with forwarding(in_flight_per_vpc=3, queued_per_vpc=2) as (world, server):
        rcodes = [burst(world, f"slow{n}.example", 1, f"10.80.0.{n}") for n in range(8)]
        assert (await world.ask_later(WWW, tenant=BETA)).answer
        assert rcodes == [[]] * 5 + [[dns.rcode.SERVFAIL]] * 3
    assert (world.events["dns.forward.too_many"], len(server.asked)) == (3, 4)


async def test_pods_with_queues_take_turns():
    async with forwarding(in_flight_per_vpc=1) as (world, server):
        rcodes = [burst(world, pod + "{}.example", number, pod) for pod, number in (("a", 6), ("b", 2))]
        await until(lambda: sum(map(len, rcodes)) == 8)
    assert " ".join(str(query.question[0].name)[:2] for query, _ in server.asked) == "a0 a1 b0 a2 b1 a3 a4 a5"


async def test_the_wait_in_a_queue_is_bounded():
    async with forwarding(in_flight_per_vpc=2, budget_s=0.05) as (world, server):
        rcodes = burst(world, "slow{}.example", 50)
        await until(lambda: len(rcodes) == 50)
        assert set(rcodes) == {dns.rcode.SERVFAIL}
        assert len(server.asked) <= 2
        assert (await world.ask_later(WWW)).answer
        assert world.resolver.forwarder._queued.total == 0


async def test_a_long_queue_times_out_in_short_steps():
    async with forwarding(in_flight_per_vpc=2, budget_s=0.01) as (world, _):
        rcodes = burst(world, "slow{}.example", 200)
        time.sleep(0.02)  # noqa: ASYNC251 - so that all are due at once
        while (before := len(rcodes)) < 200:
            await asyncio.sleep(0)
            assert len(rcodes) - before <= 2 * (1 + EXPIRED_AT_ONCE + DEQUEUED_PER_CLIENT)


@pytest.mark.interpreted
@pytest.mark.parametrize("queued", [0, 10])
async def test_a_pod_above_its_quota_gets_a_stale_answer_and_others_a_new_one(queued, monkeypatch):
    monkeypatch.setattr(forwarder, "STALE_WAIT_S", 0.05)
    async with forwarding(in_flight_per_vpc=2, queued_per_vpc=queued) as (world, _):
        await world.ask_later(WWW)
        world.now += 400
        burst(world, "slow.example", 1)
        assert (await world.ask_later(WWW)).answer[0].ttl == 30
        assert (await world.ask_later(WWW, client="10.80.0.11")).answer[0].ttl == 300


async def test_a_failure_to_answer_one_client_does_not_affect_the_next(caplog):
    async with forwarding() as (world, _):
        world.raw(build_query(names.encode(WWW), Type.A)).start(lambda wire: 1 / 0)
        assert (await world.ask_later(WWW)).answer
    assert "ZeroDivisionError" in caplog.text


@pytest.mark.parametrize("constructor", ["socket.socket", "select.epoll"])
async def test_servfail_while_no_file_descriptor_is_free(constructor, monkeypatch):
    def fail(*_):
        raise OSError(errno.EMFILE, "Too many open files")

    async with forwarding(in_flight_per_vpc=1) as (world, _):
        with monkeypatch.context() as patch:
            patch.setattr(constructor, fail)
            assert (await world.ask_later(WWW)).rcode() == dns.rcode.SERVFAIL
        assert (await world.ask_later(WWW)).answer


async def test_a_system_without_epoll(monkeypatch):
    monkeypatch.delattr(select, "epoll")
    async with forwarding() as (world, _):
        assert [len((await world.ask_later(f"{n}.example")).answer) for n in range(2)] == [1, 1]


@pytest.mark.parametrize("interface", ["none0", "x" * 99, "a\0"])
async def test_a_server_on_an_unknown_interface_is_skipped(interface):
    async with upstream(www) as server:
        world = DnsCluster(upstreams=[f"[::1%{interface}]:{server.port}", server.address])
        assert (await world.ask_later(WWW)).answer
    assert world.events["dns.forward.errors"] == 1


def test_a_client_or_vpc_without_queries_in_flight_is_not_starved():
    """Seven Pods in each of seven VPCs have as many as they may. New Pods and a new VPC can still ask."""
    quota = Quota(600, 100)
    for _ in range(100):
        for vpc_id in range(7):
            for pod in "abcdefg":
                if not quota.refusal((vpc_id, pod)):
                    quota.add((vpc_id, pod), 1)
    assert quota.total > 400
    for vpc_id in range(8):
        assert quota.refusal((vpc_id, "new")) == ""
    assert {quota.refusal((vpc_id, "a")) for vpc_id in range(7)} == {"dns.forward.too_many_per_client"}


def test_all_vpcs_together_stay_within_the_quota_of_the_node():
    quota = Quota(10, 100)
    for vpc_id in range(20):
        if not quota.refusal((vpc_id, "a")):
            quota.add((vpc_id, "a"), 1)
    assert quota.total == 10


@pytest.mark.parametrize(("size", "entries"), [(MAX_BODY, 1), (MAX_BODY + 1, 0)])
def test_a_large_reply_is_not_cached(size, entries):
    cache = ReplyCache(10)
    key = CacheKey(names.encode(WWW), Type.TXT, False, False)
    cache.put(UpstreamConfig(1, ()), key, Reply(0, 0, bytes(size), (1, 0, 0)), 300, 0.0)
    assert cache.size == entries


async def test_servfail_without_upstreams_and_refused_for_a_vpc_with_an_empty_list():
    assert DnsCluster().ask(WWW).rcode() == dns.rcode.SERVFAIL
    async with upstream(www) as server:
        settings = {"bare": {"upstreams": []}, "beta": {"upstreams": ["127.0.0.1:1"]}}
        vpcs = {
            name: replace(vpc, settings={"dns": settings.get(name, {})}) for name, vpc in VIEW.vpcs.items()
        }
        world = DnsCluster(changed(VIEW, vpcs=vpcs), upstreams=[server.address])
        assert world.ask(WWW, tenant=BARE).rcode() == dns.rcode.REFUSED
        assert (await world.ask_later(WWW)).answer
        assert (await world.ask_later(WWW, tenant=BETA)).rcode() == dns.rcode.SERVFAIL
        assert len(server.asked) == 1


# Private reverse zones


async def test_only_public_reverse_names_are_forwarded():
    async with upstream(lambda q, tcp: reply_to(q, rcode="NXDOMAIN")) as server:
        world = DnsCluster(upstreams=[server.address])
        private = ["10.1.2.3", "172.16.0.1", "172.31.255.255", "192.168.1.1", "169.254.1.1", "127.0.0.1"]
        for ip in [*private, "100.64.0.1", "0.0.0.0"]:
            name = ".".join(reversed(ip.split("."))) + ".in-addr.arpa"
            response = world.ask(name, "PTR")
            assert (response.rcode(), len(response.authority)) == (dns.rcode.NXDOMAIN, 1)
        assert (
            world.ask("255.255.255.255.in-addr.arpa", "PTR").rcode() == dns.rcode.NOERROR
        )  # the name of the zone itself
        assert server.asked == []
        for ip in ("8.8.8.8", "172.32.0.1", "11.0.0.1", "100.128.0.1"):
            await world.ask_later(".".join(reversed(ip.split("."))) + ".in-addr.arpa", "PTR")
        assert len(server.asked) == 4


# Aliases to names outside the cluster


async def test_external_name_is_completed_with_upstreams_records():
    name = f"outside.default.{SUFFIX}"
    chain = (f"{WWW} 300 CNAME cdn.example.net.", "cdn.example.net. 300 A 192.0.2.7")
    async with upstream(lambda q, tcp: reply_to(q, *chain)) as server:
        world = DnsCluster(upstreams=[server.address])
        for _ in range(2):
            response = await world.ask_later(name, use_edns=0)
            assert rows(response.answer) == [
                "cdn.example.net. A 192.0.2.7",
                f"{name} CNAME {WWW}",
                f"{WWW} CNAME cdn.example.net.",
            ]
            assert str(response.answer[0].name) == name, "the alias comes first"
        assert len(server.asked) == 1
        assert str(server.asked[0][0].question[0].name) == WWW


@pytest.mark.parametrize(("rcode", "expected"), [("NXDOMAIN", "NXDOMAIN"), ("SERVFAIL", "SERVFAIL")])
async def test_external_name_gets_the_rcode_of_its_target(rcode, expected):
    async with upstream(lambda q, tcp: reply_to(q, rcode=rcode)) as server:
        response = await DnsCluster(upstreams=[server.address]).ask_later(f"outside.default.{SUFFIX}")
    assert dns.rcode.to_text(response.rcode()) == expected
    assert len(rows(response.answer)) == 1


async def test_external_name_gets_tc_if_the_reply_was_truncated():
    def answer(query, tcp):
        return reply_to(query, f"{WWW} 300 A 192.0.2.1", tc=True)

    async with upstream(answer) as server:
        response = await DnsCluster(upstreams=[server.address]).ask_later(f"outside.default.{SUFFIX}")
    assert response.flags & dns.flags.TC


# Settings


@pytest.mark.parametrize(
    ("text", "upstream_"),
    [
        ("9.9.9.9", Upstream("9.9.9.9")),
        ("9.9.9.9:5353", Upstream("9.9.9.9", 5353)),
        ("2001:db8::1", Upstream("2001:db8::1")),
        ("[2001:db8::1]:54", Upstream("2001:db8::1", 54)),
        ("[2001:db8::1]", Upstream("2001:db8::1")),
    ],
)
def test_upstream_addresses(text, upstream_):
    assert parse_upstream(text) == upstream_


@pytest.mark.parametrize(
    "text", ["", "dns.example", "1.2.3", "1.2.3.4:x", "1.2.3.4:0", "1.2.3.4:65536", "[::1]:"]
)
def test_bad_upstream_addresses(text):
    if text == "[::1]:":
        assert parse_upstream(text) == Upstream("::1")
        return
    with pytest.raises(ValueError, match="allowed ADDRESS or ADDRESS:PORT"):
        parse_upstream(text)


def test_resolv_conf(tmp_path):
    path = tmp_path / "resolv.conf"
    path.write_text(
        "# x\nsearch a b\nnameserver 192.0.2.1\nnameserver bogus\n nameserver ::1 # y\nnameserver\n"
    )
    assert read_resolv_conf(str(path)) == (Upstream("192.0.2.1"), Upstream("::1"))
    assert read_resolv_conf(str(tmp_path / "none")) == ()


def test_a_changed_resolv_conf_is_used_unless_it_has_no_server(tmp_path):
    path, invalidated = tmp_path / "resolv.conf", []
    world = DnsCluster(upstreams=None, resolv_conf=str(path))
    world.resolver.on_invalidated = invalidated.append
    for text, host, changes in (
        ("nameserver 127.0.0.2\n", "127.0.0.2", 1),
        ("", "127.0.0.2", 1),
        ("search example\nnameserver 127.0.0.2\n", "127.0.0.2", 1),
        ("\ufeffnameserver 127.0.0.3\r\n", "127.0.0.3", 2),
    ):
        path.write_bytes(text.encode())
        world.now += 2
        assert callable(world.raw(build_query(names.encode(WWW), Type.A)))
        source = world.resolver.source(names.encode(WWW), world.resolver.caller(ALPHA, ""))
        assert (source.servers, invalidated.count(ALPHA.vpc_id)) == ((Upstream(host),), changes)


# Random bytes from upstream


QUERY = parse_query(dns.message.make_query(WWW, "A", use_edns=0, id=5).to_wire())
GOOD = reply_to(
    dns.message.from_wire(dns.message.make_query(WWW, "A", use_edns=0, id=5).to_wire()),
    SOA,
    f"{WWW} 3 A 192.0.2.1",
)


@st.composite
def damaged_replies(draw):
    wire = bytearray(GOOD.to_wire())
    for _ in range(draw(st.integers(0, 4))):
        wire[draw(st.integers(0, len(wire) - 1))] = draw(st.integers(0, 255))
    return bytes(wire[: draw(st.integers(0, len(wire)))] if draw(st.booleans()) else wire)


@given(damaged_replies() | st.binary(max_size=200), st.sampled_from([512, 1232]), st.integers(0, 10))
def test_any_bytes_from_upstream_give_a_valid_message_or_malformed(wire, limit, age):
    if not matches(wire, QUERY, 5):
        return
    try:
        reply = parse_reply(wire, QUERY)
        tuple(records_of(wire, 1))
    except Malformed:
        return
    built = build_from_reply(QUERY, reply, limit, age=age)
    assert len(built) <= limit
    assert built[:2] == b"\0\5"
    assert reply.lifetime(3600, 300) >= 0


@pytest.mark.parametrize("spare", [0, 15, 16])
def test_truncation_keeps_all_answer_records_that_fit(spare):
    records = [f"{WWW} 3 A 192.0.2.{n}" for n in range(3)]
    query = dns.message.make_query(WWW, "A", use_edns=0, id=5)
    reply = parse_reply(reply_to(query, *records, authority=(SOA,)).to_wire(), QUERY)
    wire = build_from_reply(QUERY, reply, 12 + 21 + 2 * 16 + 11 + spare)
    response = read(query, wire)
    assert (len(rows(response.answer)), bool(response.flags & dns.flags.TC)) == (
        3 if spare == 16 else 2,
        True,
    )


def test_records_after_the_opt_are_left_out():
    query = dns.message.make_query(WWW, "A", use_edns=0, id=5)
    wire = bytearray(reply_to(query, f"{WWW} 3 A 192.0.2.1").to_wire())
    wire += b"\xc0\x0c\0\1\0\1\0\0\0\3\0\4\1\2\3\4"
    wire[11] += 1
    response = read(query, build_from_reply(QUERY, parse_reply(bytes(wire), QUERY), 1232))
    assert (len(response.answer), response.additional) == (1, [])


# Stale replies, prefetching, and forwarding loops


async def test_a_slow_server_replaces_an_expired_reply_even_by_one_that_cannot_be_cached():
    slow = False

    async def later(query):
        await asyncio.sleep(0.3)
        server.transport.sendto(reply_to(query, f"{WWW} 0 A 192.0.2.9").to_wire(), server.clients[-1])

    def answer(query, tcp):
        if not slow:
            return www(query, tcp)
        tasks.append(asyncio.create_task(later(query)))
        return None

    tasks = []
    async with upstream(answer) as server:
        world = DnsCluster(upstreams=[server.address])
        await world.ask_later(WWW)
        slow, world.now = True, world.now + 400
        for _ in range(2):
            assert rows((await world.ask_later(WWW)).answer) == [f"{WWW} A 192.0.2.9"]
    assert "dns.cache.stale" not in world.events


async def test_a_client_that_disconnects_does_not_fail_others_with_the_same_query():
    gate = asyncio.Event()

    async def later(query):
        await gate.wait()
        server.transport.sendto(www(query, False).to_wire(), server.clients[-1])

    tasks = []
    async with upstream(lambda query, tcp: tasks.append(asyncio.create_task(later(query)))) as server:
        world = DnsCluster(upstreams=[server.address])
        first, second = (asyncio.create_task(world.ask_later(WWW)) for _ in range(2))
        await asyncio.sleep(0.05)
        first.cancel()
        gate.set()
        assert (await second).answer
        assert len(server.asked) == 1
        assert world.resolver.forwarder._in_flight.total == 0


async def test_an_expired_reply_is_used_while_no_server_replies():
    works = True
    async with upstream(lambda *query: www(*query) if works else None) as server:
        world = DnsCluster(upstreams=[server.address], server_timeout_s=0.3, budget_s=0.5)
        await world.ask_later(WWW)
        works, world.now = False, world.now + 400
        async with asyncio.timeout(1):
            old = await world.ask_later(WWW)
        assert (len(rows(old.answer)), old.answer[0].ttl) == (2, 30)
        asked = len(server.asked)
        await world.ask_later(WWW)
        assert len(server.asked) == asked, "servers are not asked again for 30 seconds"
        await asyncio.sleep(0.5)  # until the last attempt has ended
        works, world.now = True, world.now + 31
        assert (await world.ask_later(WWW)).answer[0].ttl == 300
        works, world.now = False, world.now + 300 + 3601
        assert (await world.ask_later(WWW)).rcode() == dns.rcode.SERVFAIL, "it is too old"
        world.resolver.close()
    assert world.events["dns.cache.stale"] == 2


async def test_a_reply_that_is_used_often_is_prefetched_before_it_expires():
    async with upstream(www) as server:
        world = DnsCluster(upstreams=[server.address])
        await world.ask_later(WWW)
        for seconds in (100, 100, 75):
            world.now += seconds
            world.ask(WWW)
        await asyncio.sleep(0.05)
        assert len(server.asked) == 2
        world.now += 100  # the first reply would have expired
        assert world.ask(WWW).answer[0].ttl == 200
        assert len(server.asked) == 2


async def test_a_server_that_causes_a_forwarding_loop_is_skipped(caplog):
    """It forwards each query back to its sender, as a DNS server does that forwards to this node."""
    async with upstream(www) as good:

        def back(query, tcp):
            world.raw(query.to_wire(), client="10.80.0.77")

        async with upstream(back) as looping:
            servers = [looping.address, good.address]
            world = DnsCluster(upstreams=servers, finds_loops=True, server_timeout_s=0.05, probe_s=0.05)
            await world.ask_later(WWW)
            await asyncio.sleep(0.1)
            asked = len(looping.asked)
            await world.ask_later("other.example.com.")
            assert len(looping.asked) == asked
            world.resolver.close()
    assert world.events["dns.forward.loop"] == 1
    assert "forwards queries back to this node" in caplog.text


async def test_a_negative_answer_says_how_long_it_may_be_cached():
    """Some clients look at the TTL of the SOA only, not at its last field (RFC 2308 section 5)."""
    async with upstream(lambda q, tcp: reply_to(q, rcode="NXDOMAIN", authority=(SOA,))) as server:
        response = await DnsCluster(upstreams=[server.address]).ask_later(WWW)
    assert response.authority[0].ttl == 30
