"""Names of VpcEndpoints, private zones, forward rules, and the targets of upstream CNAMEs."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import IPv4Address
from typing import Any

import dns.rcode
import pytest

from juneau.model.cluster import DnsRecord, DnsZone, VpcEndpoint
from juneau.services.built_in.dns.querylog import KEPT, QueryLog
from tests.services.dns.dns_cluster import ALPHA, BETA, SUFFIX, VIEW, DnsCluster, changed, rows
from tests.services.dns.upstream import reply_to, upstream


def zone(name: str, domain: str, vpc: str = "alpha", **fields: Any) -> DnsZone:
    return DnsZone(name, vpc, domain, **fields)


def record(zone: str, hostname: str, *addresses: str, **fields: Any) -> DnsRecord:
    return DnsRecord(f"{zone}-{hostname}", zone, hostname, 60, tuple(map(IPv4Address, addresses)), **fields)


ENDPOINT = VpcEndpoint(
    "web",
    "alpha",
    IPv4Address("10.80.255.2"),
    ("default", "web"),
    True,
    ("pay.corp.internal", "pay.example.com"),
)
OBJECTS = (
    ENDPOINT,
    zone("corp", "corp.internal"),
    record("corp", "@", "10.80.0.5"),
    record("corp", "db", "10.80.0.10", "10.80.0.11"),
    record("corp", "a.b", "10.80.0.12"),
    record("corp", "pay", "10.80.0.13"),
    record("corp", "empty"),
    record("corp", "lost", ready=False),
    zone("deep", "deep.corp.internal"),
    record("deep", "x", "10.80.0.20"),
    zone("broken", "broken.internal", ready=False),
    zone("other", "corp.internal", "beta"),
    record("other", "db", "10.80.0.99"),
)


def world(**settings: Any) -> DnsCluster:
    return DnsCluster(changed(VIEW, *OBJECTS), **settings)


def outcome(response: Any) -> Any:
    code = dns.rcode.to_text(response.rcode())
    return rows(response.answer) or ("NODATA" if code == "NOERROR" else code)


@pytest.mark.parametrize(
    ("name", "rtype", "expected"),
    [
        ("db.corp.internal.", "A", ["db.corp.internal. A 10.80.0.10", "db.corp.internal. A 10.80.0.11"]),
        ("db.corp.internal.", "AAAA", "NODATA"),
        ("corp.internal.", "A", ["corp.internal. A 10.80.0.5"]),
        ("a.b.corp.internal.", "A", ["a.b.corp.internal. A 10.80.0.12"]),
        ("b.corp.internal.", "A", "NODATA"),  # only a name below it exists
        ("empty.corp.internal.", "A", "NODATA"),
        ("none.corp.internal.", "A", "NXDOMAIN"),
        ("lost.corp.internal.", "A", "SERVFAIL"),
        ("x.broken.internal.", "A", "SERVFAIL"),
        ("x.deep.corp.internal.", "A", ["x.deep.corp.internal. A 10.80.0.20"]),  # the longest domain
        ("y.deep.corp.internal.", "A", "NXDOMAIN"),
        ("pay.corp.internal.", "A", ["pay.corp.internal. A 10.80.255.2"]),  # endpoints come first
        ("pay.example.com.", "A", ["pay.example.com. A 10.80.255.2"]),
        ("pay.example.com.", "MX", "NODATA"),
        ("pAy.eXample.com.", "A", ["pAy.eXample.com. A 10.80.255.2"]),
    ],
)
def test_answers(name: str, rtype: str, expected: Any):
    assert outcome(world().ask(name, rtype)) == expected


def test_each_vpc_has_its_own_names():
    assert outcome(world().ask("db.corp.internal.", tenant=BETA)) == ["db.corp.internal. A 10.80.0.99"]
    assert outcome(world().ask("pay.corp.internal.", tenant=BETA)) == "NXDOMAIN"
    assert outcome(world().ask("pay.example.com.", tenant=BETA)) == "SERVFAIL"  # there is no upstream server


def test_an_endpoint_that_is_not_accepted_hides_the_zones_record():
    found = world()
    found.view = changed(found.view, replace(ENDPOINT, accepted=False))
    assert outcome(found.ask("pay.corp.internal.")) == "SERVFAIL"


async def test_aliases_of_upstream_servers_resolve_to_the_vpcs_own_names():
    """The upstream server's own record for a private name is not used."""

    def answer(query: Any, tcp: bool) -> Any:
        name = query.question[0].name
        return reply_to(query, f"{name} 90 CNAME db.corp.internal.", "db.corp.internal. 90 A 203.0.113.9")

    async with upstream(answer) as server:
        found = world(upstreams=[server.address])
        for ask in (found.ask_later, found.ask_later):  # the second answer comes from the cache
            response = await ask("www.example.com.")
            assert outcome(response) == [
                "db.corp.internal. A 10.80.0.10", "db.corp.internal. A 10.80.0.11",
                "www.example.com. CNAME db.corp.internal.",
            ]  # fmt: skip
        assert outcome(await found.ask_later("www.example.com.", tenant=BETA))[0].endswith(" A 10.80.0.99")
        assert len(server.asked) == 2


async def test_a_long_chain_of_aliases_is_refused():
    """Each alias could cost a look-up: 4,000 of them took more than a second."""

    def answer(query: Any, tcp: bool) -> Any:
        return reply_to(query, *(f"n{n}.example.com. 90 CNAME n{n + 1}.example.com." for n in range(40)))

    async with upstream(answer) as server:
        assert outcome(await world(upstreams=[server.address]).ask_later("n0.example.com.")) == "SERVFAIL"


def test_a_zone_above_the_clusters_domain_does_not_hide_it():
    found = DnsCluster(changed(VIEW, zone("all", "local"), record("all", "x", "10.80.0.1")))
    assert outcome(found.ask(f"web.default.{SUFFIX}")) == [f"web.default.{SUFFIX} A 10.96.0.10"]
    assert outcome(found.ask("x.local.")) == ["x.local. A 10.80.0.1"]


def test_a_name_that_is_too_long_does_not_affect_others(caplog: pytest.LogCaptureFixture):
    long = ".".join(["a" * 60] * 4)
    found = DnsCluster(
        changed(VIEW, zone("corp", "corp.internal"), record("corp", long), record("corp", "db", "10.80.0.1"))
    )
    assert outcome(found.ask("db.corp.internal.")) == ["db.corp.internal. A 10.80.0.1"]
    assert "is left out" in caplog.text


async def test_forward_rules_by_the_longest_domain():
    def says(text: str) -> Any:
        return lambda query, tcp: reply_to(query, f"{query.question[0].name} 60 TXT {text}")

    async with upstream(says("other")) as other, upstream(says("corp")) as corp, upstream(says("eu")) as eu:
        rules = [
            {"domain": "corp.example", "upstreams": [corp.address]},
            {"domain": "EU.corp.example.", "upstreams": [eu.address]},
            {"domain": "closed.example", "upstreams": []},
        ]
        vpc = replace(VIEW.vpcs["alpha"], settings={"dns": {"forward": rules}})
        found = DnsCluster(changed(VIEW, vpc), upstreams=[other.address])
        for name, expected in (
            ("www.example.", "other"), ("corp.example.", "corp"), ("a.b.corp.example.", "corp"),
            ("x.eu.corp.example.", "eu"), ("xcorp.example.", "other"),
        ):  # fmt: skip
            assert outcome(await found.ask_later(name, "TXT")) == [f'{name} TXT "{expected}"']
        assert outcome(found.ask("www.closed.example.")) == "REFUSED"
        assert outcome(await found.ask_later("corp.example.", "TXT", tenant=BETA)) == [
            'corp.example. TXT "other"'
        ]


def test_the_query_log_of_a_vpc():
    vpc = replace(VIEW.vpcs["alpha"], settings={"dns": {"queryLog": True}})
    found = DnsCluster(changed(VIEW, vpc))
    for _ in range(2):
        found.ask(f"web.default.{SUFFIX}", tenant=ALPHA)
        found.ask(f"given.default.{SUFFIX}", tenant=BETA)
    found.ask("a\\.b\\200.example.", "TYPE999")
    first, second, third = found.resolver.log.after(0)
    assert (first["name"], first["type"], first["rcode"], first["source"]) == (
        *(f"web.default.{SUFFIX}", "A", "NOERROR", "local"),
    )
    assert (first["vpc"], first["subnet"], first["client"]) == ("alpha", "alpha-net", "10.80.0.10")
    assert third["name"] == "a\\046b\\200.example."
    assert found.resolver.log.after(second["number"]) == [third]
    assert found.resolver.log.after(0, vpc="beta") == []


def test_a_vpc_cannot_evict_others_from_the_query_log():
    log = QueryLog()
    for vpc in ["quiet"] * 10 + ["loud"] * 2 * KEPT + ["late"] * KEPT + ["loud"] * KEPT:
        log.add(0.0, vpc, "net", "10.80.0.10", "a.", "A", "NOERROR", "local", 0.1)
    assert len(log.after(0, "quiet")) == 10
    assert min(len(log.after(0, vpc)) for vpc in ("loud", "late")) > KEPT // 3
    numbers = [entry["number"] for entry in log.after(0)]
    assert numbers == sorted(numbers)
    assert len(numbers) <= KEPT
    assert numbers[-1] == 4 * KEPT + 10
