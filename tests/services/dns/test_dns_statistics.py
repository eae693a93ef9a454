"""The values of the resolver's metrics."""

from __future__ import annotations

import dns.message
import pytest

from juneau.node.observe.metrics import written
from tests.node.observe.scraped_metrics import total
from tests.services.dns.dns_cluster import ALPHA, BETA, VIEW, DnsCluster
from tests.services.dns.upstream import reply_to, upstream

LOCAL = "dns-version.cluster.local."


async def metrics(world: DnsCluster) -> str:
    return (await written(world.resolver.families())).decode()


async def test_repeated_answers_count_like_the_first():
    world, query = DnsCluster(), dns.message.make_query(LOCAL, "TXT").to_wire()
    answer = world.raw(query)
    await metrics(world)
    assert [world.raw(query), world.raw(query)] == [answer, answer]
    world.ask("nothing.cluster.local.", tenant=BETA, tcp=True)
    text, (alpha, beta) = await metrics(world), (VIEW.vpc_by_id[each.vpc_id].name for each in (ALPHA, BETA))
    assert total(text, "dns_requests_total", vpc=alpha, proto="udp", type="TXT") == 3
    assert total(text, "dns_responses_total", vpc=beta, rcode="NXDOMAIN") == 1
    assert total(text, "dns_request_size_bytes_sum", proto="udp") == 3 * len(query)
    assert total(text, "dns_response_size_bytes_sum", proto="udp") == 3 * len(answer)
    assert total(text, "dns_request_duration_seconds_bucket", le="+Inf") == 4


async def test_a_pod_cannot_invent_labels():
    world, query = DnsCluster(), dns.message.make_query(LOCAL, "A").to_wire()
    for number in range(1000, 6000):
        world.raw(query[:-4] + number.to_bytes(2) + query[-2:])
    assert len(world.resolver._statistics.shapes) <= 4096
    assert total(await metrics(world), "dns_requests_total", type="other") == 5000


async def test_forwarded_queries_are_timed_and_the_cache_is_counted():
    def slowly(query, tcp):
        world.now += 0.2
        return reply_to(query, f"{query.question[0].name} 300 A 192.0.2.1")

    async with upstream(slowly) as server:
        world = DnsCluster(upstreams=[server.address], cache_entries=2)
        for name in "abc":
            await world.ask_later(f"{name}.example.")
        for seconds in (100, 100, 75):
            world.now += seconds
            world.ask("c.example.")
        world.resolver.close()
    text = await metrics(world)
    assert [total(text, "dns_request_duration_seconds_bucket", le=le) for le in ("0.1", "0.25")] == [3, 6]
    seconds = total(text, "dns_proxy_request_duration_seconds_sum", to=server.address, rcode="NOERROR")
    assert seconds == pytest.approx(0.6)
    cache = [total(text, f"dns_cache_{name}") for name in ("entries", "evictions_total", "prefetch_total")]
    assert cache == [2, 1, 1]


async def test_queries_without_a_working_server_are_counted():
    world = DnsCluster(upstreams=["127.0.0.1:1"])
    for name in "ab":
        await world.ask_later(f"{name}.example.")
    world.resolver.close()
    text = await metrics(world)
    assert total(text, "dns_forward_healthcheck_broken_total") == 1
    assert total(text, "dns_proxy_request_duration_seconds_count", rcode="none") == 2
