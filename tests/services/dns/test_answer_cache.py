"""`HotAnswers`: answers that are cached by the bytes of the query are the same as computed ones."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace
from ipaddress import IPv4Address
from typing import Any, Final

import dns.edns
import dns.flags
import dns.message
import pytest
from hypothesis import given
from hypothesis import strategies as st

from juneau.model.ids import TenantId
from juneau.services.built_in.dns import resolver
from juneau.services.built_in.dns.answer_cache import HOT_MAX_QUERY, HOT_PER_TENANT
from tests.services.dns.dns_cluster import ALPHA, BARE, BETA, SUFFIX, VIEW, DnsCluster, changed

TENANTS: Final = [ALPHA, BETA, BARE, TenantId(9, 900)]
NAMES: Final = [
    *(f"{name}.default.{SUFFIX}" for name in ("web", "inside", "hop", "loop", "given", "nothing", "eager")),
    f"_http._tcp.web.default.{SUFFIX}",
    f"secret.hidden.{SUFFIX}",
    SUFFIX,
    "ns.dns.cluster.local.",
    "dns-version.cluster.local.",
    "10-80-0-10.default.pod.cluster.local.",
    "10.0.80.10.in-addr.arpa.",
    "10.0.96.10.in-addr.arpa.",
    "example.com.",
]


@st.composite
def queries(draw: st.DrawFn) -> bytes:
    """Queries with different letter case, type, flags and EDNS fields, some with an extra byte at the end."""
    name = draw(st.sampled_from(NAMES))
    mixed = "".join(draw(st.sampled_from([c.lower(), c.upper()])) if draw(st.booleans()) else c for c in name)
    query = dns.message.make_query(
        mixed, draw(st.sampled_from(["A", "AAAA", "SRV", "TXT", "PTR", "ANY", "SOA"]))
    )
    query.id = draw(st.integers(0, 0xFFFF))
    query.flags = draw(st.sampled_from([0, dns.flags.RD, dns.flags.CD, dns.flags.RD | dns.flags.AD]))
    if draw(st.booleans()):
        query.use_edns(draw(st.integers(0, 1)), payload=draw(st.sampled_from([0, 512, 1232, 4096])))
        query.want_dnssec(draw(st.booleans()))
    return query.to_wire() + draw(st.sampled_from([b"", b"", b"", b"x"]))


def ask(world: DnsCluster, wire: bytes, tenant: TenantId, tcp: bool) -> tuple[Any, Counter[str]]:
    world.events.clear()
    world.resolver._rng.seed(1)  # several records are shuffled anew for each answer
    return world.raw(wire, tenant, tcp=tcp), world.events.copy()


@given(st.lists(st.tuples(queries(), st.sampled_from(TENANTS), st.booleans()), min_size=1, max_size=6))
def test_a_cached_answer_equals_the_computed_one(asked: list[tuple[bytes, TenantId, bool]]) -> None:
    world, again = DnsCluster(), random.Random(len(asked))
    cold = []
    for question in asked:
        cold.append(ask(world, *question))
        world.resolver._hot.clear()
    for question in asked:
        ask(world, *question)
    for (wire, tenant, tcp), (answer, events) in zip(asked, cold, strict=True):
        ident = again.randbytes(2)
        hot, counted = ask(world, ident + wire[2:], tenant, tcp)
        assert hot == (ident + answer[2:] if answer else answer)
        assert counted == events


def query(name: str = f"web.default.{SUFFIX}", rtype: str = "A") -> bytes:
    return dns.message.make_query(name, rtype, id=7).to_wire()


@pytest.fixture
def unparsable(monkeypatch: pytest.MonkeyPatch) -> Any:
    """A function. After it was called, only cached queries can be answered."""

    def refuse(message: bytes) -> Any:
        raise AssertionError("not answered from the cache")

    return lambda: monkeypatch.setattr(resolver, "parse_query", refuse)


@pytest.mark.interpreted
def test_the_second_answer_comes_from_the_cache(unparsable: Any) -> None:
    world = DnsCluster()
    first = world.raw(query())
    unparsable()
    assert world.raw(b"\xab\xcd" + query()[2:]) == b"\xab\xcd" + first[2:]
    with pytest.raises(AssertionError, match="not answered from the cache"):
        world.raw(query(), tcp=True)  # cached separately, because the size limit differs


def test_answers_follow_a_new_view_at_once() -> None:
    world = DnsCluster()
    before = world.ask(f"web.default.{SUFFIX}")
    web = VIEW.services["default", "web"]
    moved = replace(web, cluster_ip=IPv4Address("10.96.0.77"))
    world.view = changed(VIEW, services={**VIEW.services, ("default", "web"): moved})
    assert [str(r) for r in before.answer[0]] == ["10.96.0.10"]
    assert [str(r) for r in world.ask(f"web.default.{SUFFIX}").answer[0]] == ["10.96.0.77"]
    world.view = changed(VIEW, services={})
    assert world.ask(f"web.default.{SUFFIX}").rcode() == dns.rcode.NXDOMAIN
    world.view = VIEW
    assert [str(r) for r in world.ask(f"web.default.{SUFFIX}").answer[0]] == ["10.96.0.10"]


def test_answers_follow_a_stricter_policy_at_once() -> None:
    world = DnsCluster()
    name = f"given.default.{SUFFIX}"
    assert world.ask(name, tenant=ALPHA).answer
    given = replace(VIEW.services["default", "given"], shared=False)
    world.view = changed(VIEW, services={**VIEW.services, ("default", "given"): given})
    assert world.ask(name, tenant=ALPHA).rcode() == dns.rcode.NXDOMAIN
    assert world.ask(name, tenant=BETA).answer


@pytest.mark.parametrize("first", [ALPHA, BETA])
@pytest.mark.interpreted
def test_answers_are_cached_per_subnet(first: TenantId, unparsable: Any) -> None:
    world = DnsCluster()
    second = BETA if first is ALPHA else ALPHA
    answers = {tenant: world.raw(query(), tenant) for tenant in (first, second)}
    unparsable()
    assert answers == {tenant: world.raw(query(), tenant) for tenant in (second, first)}
    assert [answers[tenant][3] & 0x0F for tenant in (ALPHA, BETA)] == [dns.rcode.NOERROR, dns.rcode.NXDOMAIN]


def test_answers_with_several_records_are_still_shuffled() -> None:
    world = DnsCluster()
    firsts = {world.raw(query(f"db.default.{SUFFIX}"))[-4:] for _ in range(40)}
    assert len(firsts) == 2


def test_queries_with_cookies_are_not_kept() -> None:
    """dig sends another cookie each time. Kept, they took 5 MiB for each Subnet."""
    world = DnsCluster()
    for number in range(20):
        cookie = dns.edns.GenericOption(10, number.to_bytes(8, "big"))
        world.ask(f"web.default.{SUFFIX}", use_edns=0, options=[cookie])
    assert not world.resolver._hot.tenants


def test_the_cache_is_bounded() -> None:
    world = DnsCluster()
    for number in range(HOT_PER_TENANT + 10):
        world.raw(query(f"n{number}.default.{SUFFIX}"))
    assert len(world.resolver._hot.tenants[ALPHA].recent) <= HOT_PER_TENANT
    world.raw(
        dns.message.make_query(f"web.default.{SUFFIX}", "A", use_edns=0, pad=HOT_MAX_QUERY * 2).to_wire()
    )
    cached = world.resolver._hot.tenants[ALPHA].recent
    assert max(map(len, cached)) < HOT_MAX_QUERY


@given(st.lists(queries(), min_size=1, max_size=4))
def test_a_batch_gets_the_answers_that_its_queries_get_alone(asked: list[bytes]) -> None:
    world, asked = DnsCluster(), [query(), *asked]
    alone = {wire: ask(world, wire, ALPHA, False) for wire in asked}
    events: Counter[str] = Counter()
    assert world.resolver.known_answers(asked, BETA, events) == ([], asked), "another VPC gets none of them"
    answers, left = world.resolver.known_answers([*asked, b"new"], ALPHA, events)
    known = [alone[wire] for wire in asked if wire not in left]
    assert known
    assert left[-1] == b"new"
    assert answers == [answer for answer, _ in known]
    assert events == sum((counted for _, counted in known), Counter())
