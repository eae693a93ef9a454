"""`NxdomainTemplates`: an answer that is made from a template is the one that the resolver would build."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from ipaddress import IPv4Address
from typing import Any, Final
from unittest.mock import patch

import dns.rcode
import pytest
from hypothesis import given
from hypothesis import strategies as st

from juneau.model.cluster import VpcEndpoint
from juneau.model.ids import TenantId
from juneau.services.built_in.dns import answer_cache, names, resolver
from juneau.services.built_in.dns.message import CD, HEADER, QUESTION, RD, Type, build_opt, build_query
from tests.services.dns.dns_cluster import ALPHA, BARE, BETA, SUFFIX, VIEW, DnsCluster, changed, service

ZONE: Final = names.encode("cluster.local")
ENDPOINT: Final = "taken.default.svc.cluster.local"
WITH_ENDPOINT: Final = changed(
    VIEW, VpcEndpoint("taken", "alpha", IPv4Address("10.80.255.2"), ("default", "web"), True, (ENDPOINT,))
)
LABELS: Final = st.sampled_from(
    b"web db db-0 given secret taken dangling outside default hidden many svc pod dns ns dns-version _tcp "
    b"_http 10-80-0-10 none".split()
) | st.sampled_from([b"a\0b", b"\x03svc", b"\xff", b"x" * 63, b"x" * 64, ZONE[:-1]])
PARENTS: Final = st.sampled_from(
    [
        names.encode(f"{above}cluster.local")
        for above in ("default.svc.", "hidden.svc.", "default.pod.", "svc.", "")
    ]
    + [names.encode("cluster.other"), names.encode("10.in-addr.arpa")]
)
NAMES: Final = st.builds(
    lambda left, parent: names.join(*left, suffix=parent), st.lists(LABELS, max_size=4), PARENTS
)
OPTS: Final = [b"", build_opt(), build_opt(do=True), build_opt(size=512)]
FORMS: Final = st.tuples(
    st.sampled_from([0, RD, RD | CD]),
    st.sampled_from([Type.A, Type.AAAA, Type.SRV, Type.SOA, Type.ANY]),
    st.sampled_from(OPTS),
)
PLAIN: Final = (RD, Type.A, b"")


def query(name: bytes, form: tuple[int, int, bytes] = PLAIN) -> bytes:
    flags, qtype, opt = form
    return HEADER.pack(7, flags, 1, 0, 0, bool(opt)) + name + QUESTION.pack(qtype, 1) + opt


def missing_of_length(size: int) -> bytes:
    """Return a name that the zone lacks. It has `size` bytes, if such a name can."""
    count, rest = divmod(max(0, size - len(ZONE) - 2), 2)
    return names.join(b"q" * (1 + rest), *[b"q"] * count, suffix=ZONE)


def outcome(world: DnsCluster, wire: bytes, tenant: TenantId) -> tuple[Any, Counter[str], Any]:
    world.events.clear()
    world.resolver._statistics.shapes.clear()
    answer = world.raw(wire, tenant)
    return "later" if callable(answer) else answer, world.events, world.resolver._statistics.shapes


def assert_as_built(taught: bytes, asked: bytes, tenant: TenantId) -> None:
    with patch("time.time", return_value=1e9):  # the serial of the SOA
        fresh, world = DnsCluster(WITH_ENDPOINT), DnsCluster(WITH_ENDPOINT)
        for each in (ALPHA, BETA, BARE):
            world.raw(taught, each)
        assert outcome(world, asked, tenant) == outcome(fresh, asked, tenant)


@given(NAMES, st.integers(0, 2**64), FORMS, st.none() | FORMS, st.sampled_from([ALPHA, BETA, BARE]))
def test_any_name_gets_the_answer_that_is_built_for_it(name, capitals, form, other_form, tenant) -> None:
    mixed = b"".join(
        bytes([c]).upper() if capitals >> at % 64 & 1 else bytes([c]) for at, c in enumerate(name)
    )
    assert_as_built(query(missing_of_length(len(name)), form), query(mixed, other_form or form), tenant)


@pytest.mark.parametrize("tenant", [ALPHA, BETA, BARE])
def test_names_that_exist_for_some_vpc_are_not_denied(tenant: TenantId) -> None:
    of_services = (f"{name}.{namespace}.{SUFFIX}" for namespace, name in VIEW.services)
    others = (f"{left}.cluster.local" for left in ("ns.dns", "hidden.svc", "10-80-0-10.default.pod", "svc"))
    for name in map(names.encode, (*of_services, *others, ENDPOINT, f"db-0.db.default.{SUFFIX}")):
        assert_as_built(query(missing_of_length(len(name))), query(name), tenant)


def test_every_byte_of_a_query_counts() -> None:
    taught = query(names.encode(f"{'n' * 60}.nope.default.{SUFFIX}"), (RD, Type.A, build_opt()))
    for at in range(len(taught)):
        for value in (0, 0xC0, taught[at] ^ 1, taught[at] ^ 0x20, taught[at] + 5):
            assert_as_built(taught, taught[:at] + bytes([value]) + taught[at + 1 :], ALPHA)
        assert_as_built(taught, taught[:at], ALPHA)


def test_an_alias_for_a_missing_name_is_no_template() -> None:
    assert_as_built(*(query(names.encode(f"{n}.default.{SUFFIX}")) for n in ("dangling", "dangles2")), ALPHA)


@pytest.mark.parametrize("search", ["default.svc.cluster.local", "svc.cluster.local", "cluster.local"])
@pytest.mark.interpreted
def test_new_names_of_a_search_list_are_not_parsed(search: str) -> None:
    world = DnsCluster()
    world.ask(f"one.example.com.{search}")
    with patch.object(resolver, "parse_query", side_effect=AssertionError):
        answer = world.ask(f"TWO.example.org.{search}")
    assert answer.rcode() == dns.rcode.NXDOMAIN
    assert str(answer.question[0].name) == f"TWO.example.org.{search}."
    assert str(answer.authority[0].name) == "cluster.local."


def test_a_change_of_the_vpc_drops_its_templates() -> None:
    world = DnsCluster(changed(VIEW))
    world.ask(f"aaaaa.default.{SUFFIX}")
    world.view.put(service("alpha", "bbbbb", "10.96.0.99"))
    world.view.put(WITH_ENDPOINT.endpoints["taken"])
    world.resolver.forget([world.view.vpcs["alpha"]])
    for name, address in ((f"bbbbb.default.{SUFFIX}", "10.96.0.99"), (ENDPOINT, "10.80.255.2")):
        assert [each.address for records in world.ask(name).answer for each in records] == [address]


def test_the_query_log_gets_every_missing_name() -> None:
    logged = replace(VIEW.vpcs["alpha"], settings={"dns": {"queryLog": True}})
    world = DnsCluster(changed(VIEW, logged))
    with patch.object(world.resolver.log, "add") as add:
        for name in ("aaa", "bbb"):
            world.ask(f"{name}.default.{SUFFIX}")
    assert add.call_count == 2


def test_templates_are_bounded() -> None:
    world = DnsCluster()
    for qtype in range(300, 310 + answer_cache.MAX_PATTERNS):
        world.raw(build_query(missing_of_length(40), qtype))
    assert len(world.resolver._hot.tenants[ALPHA].missing._patterns) <= answer_cache.MAX_PATTERNS


@pytest.mark.interpreted
def test_a_flood_leaves_the_answers_of_other_subnets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(answer_cache, "HOT_PER_TENANT", 10)
    monkeypatch.setattr(answer_cache, "HOT_IN_ALL", 30)
    world = DnsCluster()
    world.ask(f"given.default.{SUFFIX}", tenant=BETA)
    for number in range(100):
        world.raw(query(names.encode(f"n{number}.default.{SUFFIX}")))
    assert world.resolver._hot.tenants[BETA].recent
