"""Wildcards in the names of VpcEndpoints: what they match, and which sources take precedence."""

from dataclasses import replace
from ipaddress import IPv4Address

import dns.name
import dns.rcode
import pytest
from hypothesis import given
from hypothesis import strategies as st

from juneau.model import change_impact
from juneau.model.cluster import DnsRecord, DnsZone, ReservedNames, VpcEndpoint
from tests.services.dns.dns_cluster import BETA, SUFFIX, VIEW, DnsCluster, changed
from tests.services.dns.upstream import reply_to, upstream

BY_RECORD = "10.80.0.5"
WIDE = "10.80.255.2"
NARROW = "10.80.255.3"
EXACT = "10.80.255.4"
FORWARDED = "SERVFAIL"
"""There is no upstream server."""


def endpoint(address, *names):
    return VpcEndpoint(f"at-{address}", "alpha", IPv4Address(address), ("default", "web"), True, names)


def record(zone, hostname, **fields):
    return DnsRecord(f"{zone}-{hostname}", zone, hostname, 60, (IPv4Address(BY_RECORD),), **fields)


OBJECTS = (
    endpoint(WIDE, "*.example.com", "*.corp.internal", "*.local", "*.arpa", "*.broken.internal"),
    endpoint(NARROW, "*.s3.example.com", "*.s3.corp.internal", "*.s3.eu.deep.example.com"),
    endpoint(EXACT, "logs.s3.example.com", "api.us.deep.example.com"),
    DnsZone("corp", "alpha", "corp.internal"),
    record("corp", "db"),
    record("corp", "logs.s3"),
    record("corp", "lost", ready=False),
    DnsZone("deep", "alpha", "deep.example.com"),
    record("deep", "db"),
    DnsZone("deeper", "alpha", "team.asia.deep.example.com"),
    DnsZone("broken", "alpha", "broken.internal", ready=False),
)


def outcome(response):
    addresses = [str(each) for records in response.answer for each in records]
    return " ".join(addresses) or dns.rcode.to_text(response.rcode())


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("a.example.com", WIDE),
        ("A.b.c.Example.COM", WIDE),
        ("*.example.com", WIDE),
        ("example.com", FORWARDED),
        ("anexample.com", FORWARDED),
        ("a\\.example.com", FORWARDED),  # the label is "a.example"
        ("a.example.com.org", FORWARDED),
        ("s3.example.com", WIDE),
        ("bucket.s3.example.com", NARROW),
        ("logs.s3.example.com", EXACT),
        ("a.logs.s3.example.com", NARROW),
        # Private zones
        ("db.corp.internal", BY_RECORD),
        ("logs.s3.corp.internal", BY_RECORD),
        ("lost.corp.internal", "SERVFAIL"),
        ("other.corp.internal", WIDE),
        ("bucket.s3.corp.internal", NARROW),
        ("corp.internal", "NOERROR"),
        ("db.deep.example.com", BY_RECORD),
        ("other.deep.example.com", "NXDOMAIN"),
        ("bucket.s3.eu.deep.example.com", NARROW),
        ("s3.eu.deep.example.com", "NOERROR"),  # above a wildcard
        ("eu.deep.example.com", "NOERROR"),
        ("u.deep.example.com", "NXDOMAIN"),
        ("us.deep.example.com", "NOERROR"),  # above an endpoint's name
        ("asia.deep.example.com", "NOERROR"),  # above another zone
        ("a.broken.internal", "SERVFAIL"),
        # The cluster's names
        ("printer.local", WIDE),
        (f"web.default.{SUFFIX}", str(VIEW.services["default", "web"].cluster_ip)),
        (f"a.example.com.default.{SUFFIX}", "NXDOMAIN"),
        ("99.99.99.10.in-addr.arpa", "NXDOMAIN"),
    ],
)
def test_the_most_specific_source_answers(name, expected):
    assert outcome(DnsCluster(changed(VIEW, *OBJECTS)).ask(name)) == expected


def test_another_vpc_does_not_see_a_wildcard():
    assert outcome(DnsCluster(changed(VIEW, *OBJECTS)).ask("a.example.com", tenant=BETA)) == FORWARDED


@pytest.mark.parametrize("rtype", ["AAAA", "HTTPS", "SOA"])
@pytest.mark.parametrize("name", ["a.example.com", f"{'a' * 63}." * 3 + f"{'b' * 49}.example.com"], ids=len)
def test_other_types_get_an_empty_answer_even_for_the_longest_name(name, rtype):
    response = DnsCluster(changed(VIEW, *OBJECTS)).ask(name, rtype, tcp=True)
    assert outcome(response) == "NOERROR"
    assert [each.ttl for each in response.authority] == [30]


@pytest.mark.parametrize(
    ("refused", "name"), [(OBJECTS[1], "bucket.s3.example.com"), (OBJECTS[2], "logs.s3.example.com")]
)
def test_the_names_of_a_refused_endpoint_do_not_lead_to_another_service(refused, name):
    world = DnsCluster(changed(VIEW, *OBJECTS, replace(refused, accepted=False)))
    assert outcome(world.ask(name)) == "SERVFAIL"
    assert outcome(world.ask("a.example.com")) == WIDE


@pytest.mark.parametrize("has_address", [False, True])
@pytest.mark.parametrize("name", ["s3.example.com.", "bucket.s3.example.com.", "alias.example.org."])
async def test_the_names_of_an_unusable_endpoint_never_lead_to_the_public_host(name, has_address):
    def answer(query, tcp):
        asked = str(query.question[0].name)
        if asked == "alias.example.org.":
            return reply_to(query, f"{asked} 90 CNAME s3.example.com.", "s3.example.com. 90 A 203.0.113.9")
        return reply_to(query, f"{asked} 90 A 203.0.113.9")

    usable = endpoint(NARROW, "s3.example.com", "*.s3.example.com")
    objects = [ReservedNames(usable.name, usable.vpc, usable.dns_names)]
    if has_address:
        objects.append(replace(usable, accepted=False))
    async with upstream(answer) as server:
        world = DnsCluster(changed(VIEW), upstreams=[server.address])
        for _ in range(2):  # fill the caches
            assert outcome(await world.ask_later(name)).endswith("203.0.113.9")
        for item in objects:
            world.view.put(item)
            world.resolver.forget(change_impact.vpcs(world.view, [item]))
        response = await world.ask_later(name)
        assert response.rcode() == dns.rcode.SERVFAIL
        assert "203.0.113.9" not in outcome(response)
        world.view = changed(VIEW, *objects, usable)
        assert outcome(await world.ask_later(name)).endswith(NARROW)


async def test_an_upstream_alias_may_point_to_a_wildcard():
    def answer(query, tcp):
        alias = f"{query.question[0].name} 90 CNAME bucket.s3.example.com."
        return reply_to(query, alias, "bucket.s3.example.com. 90 A 203.0.113.9")

    async with upstream(answer) as server:
        world = DnsCluster(changed(VIEW, *OBJECTS), upstreams=[server.address])
        assert outcome(await world.ask_later("files.example.org.")) == f"bucket.s3.example.com. {NARROW}"


DOMAINS = st.lists(st.sampled_from(["a", "b", "ab"]), max_size=2).map(lambda left: ".".join([*left, "test"]))
PATTERNS = DOMAINS | DOMAINS.map("*.{}".format)
LABELS = st.sampled_from([b"a", b"B", b"ab", b"a.b", b"*", b"\x01a", b"\xff"])


@given(st.lists(PATTERNS, unique=True, max_size=6), st.lists(LABELS, max_size=4))
def test_matches_agree_with_the_subdomains_of_dnspython(patterns, labels):
    name = dns.name.Name([*labels, b"test", b""])
    endpoints = [endpoint(f"10.80.255.{2 + n}", pattern) for n, pattern in enumerate(patterns)]
    matches = []
    for each in endpoints:
        (pattern,) = each.dns_names
        domain = dns.name.from_text(pattern.removeprefix("*."))
        is_below = name != domain and name.is_subdomain(domain)
        if is_below if pattern.startswith("*.") else name == domain:
            matches.append((len(domain), str(each.address)))
    expected = max(matches)[1] if matches else FORWARDED
    assert outcome(DnsCluster(changed(VIEW, *endpoints)).ask(name.to_text())) == expected
