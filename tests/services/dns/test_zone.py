"""Answers for cluster names and reverse zones, by the Kubernetes DNS specification 1.1.0."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import IPv4Address

import dns.flags
import dns.rcode
import pytest

from juneau.model.cluster import EndpointSlice, SliceAddress, SlicePort
from juneau.model.ids import Protocol, TenantId
from tests.services.dns.dns_cluster import (
    ALPHA,
    BARE,
    BETA,
    PODS,
    SUFFIX,
    VIEW,
    DnsCluster,
    changed,
    rows,
    service,
)
from tests.services.dns.zone_table import NODATA, NXDOMAIN, TABLE

BIG = [f"big.many.{SUFFIX} A 10.80.1.{n}" for n in range(40)]


def outcome(response) -> str | list[str]:
    """Return the records, NODATA, NXDOMAIN or another error, distinguished as in RFC 2308."""
    code = dns.rcode.to_text(response.rcode())
    if code not in ("NOERROR", "NXDOMAIN"):
        return code
    if response.answer and code == "NOERROR":
        return rows(response.answer)
    assert not response.answer
    (soa,) = response.authority
    assert (soa.rdtype.name, soa.ttl, soa[0].minimum) == ("SOA", 5, 5)
    assert str(response.question[0].name).endswith(str(soa.name))
    return NODATA if code == "NOERROR" else NXDOMAIN


@pytest.mark.parametrize(("name", "rtype", "expected"), TABLE)
def test_answers(name, rtype, expected):
    response = DnsCluster().ask(name, rtype)
    assert outcome(response) == (sorted(expected) if isinstance(expected, list) else expected)
    assert response.flags & dns.flags.AA
    assert response.flags & dns.flags.RA


@pytest.mark.parametrize(
    ("tenant", "name", "expected"),
    [
        (BETA, f"web.default.{SUFFIX}", NXDOMAIN),
        (BETA, f"secret.hidden.{SUFFIX}", [f"secret.hidden.{SUFFIX} A 10.96.0.20"]),
        (BETA, f"hidden.{SUFFIX}", NODATA),
        (BETA, f"given-headless.default.{SUFFIX}", [f"given-headless.default.{SUFFIX} A 10.80.0.98"]),
        (BETA, f"many.{SUFFIX}", NXDOMAIN),
        (
            BETA,
            "10-80-0-99.default-b.pod.cluster.local.",
            ["10-80-0-99.default-b.pod.cluster.local. A 10.80.0.99"],
        ),
        (BARE, f"given.default.{SUFFIX}", NXDOMAIN),  # a VPC without Service routing
        (BARE, f"default.{SUFFIX}", NODATA),
    ],
)
def test_answers_depend_on_the_vpc(tenant, name, expected):
    assert outcome(DnsCluster().ask(name, tenant=tenant)) == expected


def test_a_headless_service_may_name_a_server_outside_the_vpc():
    server = SliceAddress(IPv4Address("192.0.2.7"), hostname="one")
    foreign = SliceAddress(IPv4Address("10.80.0.98"), ("default", "b-0"))
    services = service("alpha", "mongo"), service("alpha", "proxied", "10.96.0.77")
    ports = (SlicePort("db", 27017, Protocol.TCP),)
    slices = [EndpointSlice("default", each.name, each.name, ports, (server, foreign)) for each in services]
    world, name = DnsCluster(changed(VIEW, *services, *slices)), f"mongo.default.{SUFFIX}"
    assert outcome(world.ask(name)) == [f"{name} A 192.0.2.7"]
    assert outcome(world.ask(f"_db._tcp.{name}", "SRV")) == [f"_db._tcp.{name} SRV 0 100 27017 one.{name}"]
    assert outcome(world.ask(name, tenant=BETA)) == NXDOMAIN
    assert outcome(world.ask(f"one.proxied.default.{SUFFIX}")) == NXDOMAIN, "it is no backend of a ClusterIP"


def test_cached_answers_are_not_used_for_another_vpc():
    world = DnsCluster()
    for _ in range(2):
        assert outcome(world.ask(f"web.default.{SUFFIX}", tenant=ALPHA)) != NXDOMAIN
        assert outcome(world.ask(f"web.default.{SUFFIX}", tenant=BETA)) == NXDOMAIN
        assert outcome(world.ask("10.0.96.10.in-addr.arpa.", "PTR", tenant=BETA)) == NXDOMAIN


def test_apex_soa():
    response = DnsCluster().ask("cluster.local.", "SOA")
    (soa,) = response.answer[0]
    assert str(soa.mname) == "ns.dns.cluster.local."
    assert str(soa.rname) == "hostmaster.cluster.local."
    assert (soa.refresh, soa.retry, soa.expire, soa.minimum, response.answer[0].ttl) == (
        7200,
        1800,
        86400,
        5,
        5,
    )


def test_srv_and_ns_answers_contain_addresses():
    srv = DnsCluster().ask(f"_pg._tcp.db.default.{SUFFIX}", "SRV")
    assert rows(srv.additional) == [
        f"10-80-0-11.db.default.{SUFFIX} A 10.80.0.11",
        f"db-0.db.default.{SUFFIX} A 10.80.0.10",
    ]
    assert rows(DnsCluster().ask("cluster.local.", "NS").additional) == ["ns.dns.cluster.local. A 10.80.0.2"]


def test_an_alias_to_a_missing_name_is_nxdomain():
    response = DnsCluster().ask(f"dangling.default.{SUFFIX}")
    assert response.rcode() == dns.rcode.NXDOMAIN  # RFC 6604: the code for the last name of the chain
    assert rows(response.answer) == [f"dangling.default.{SUFFIX} CNAME nothing.default.{SUFFIX}"]
    assert response.authority


def test_headless_answers_are_shuffled():
    world = DnsCluster()
    firsts = {str(world.ask(f"db.default.{SUFFIX}").answer[0][0]) for _ in range(30)}
    assert firsts == {"10.80.0.10", "10.80.0.11"}


@pytest.mark.parametrize(
    "name", [f"web.default.{SUFFIX}", f"no.default.{SUFFIX}", "cluster.local.", "1.0.80.10.in-addr.arpa."]
)
def test_servfail_instead_of_nxdomain_while_the_view_is_not_synced(name):
    assert outcome(DnsCluster().unsynced().ask(name)) == "SERVFAIL"


def test_unknown_tenant_is_servfail():
    assert outcome(DnsCluster().ask(f"web.default.{SUFFIX}", tenant=TenantId(2, 100))) == "SERVFAIL"
    assert outcome(DnsCluster().ask("example.com", tenant=TenantId(9, 900))) == "SERVFAIL"


def test_answers_follow_a_new_view_at_once():
    world = DnsCluster()
    assert outcome(world.ask(f"late.default.{SUFFIX}")) == NXDOMAIN
    late = replace(VIEW.services["default", "web"], name="late")
    world.view = changed(VIEW, services=VIEW.services | {("default", "late"): late})
    assert outcome(world.ask(f"late.default.{SUFFIX}")) == [f"late.default.{SUFFIX} A 10.96.0.10"]


def test_a_large_answer_over_tcp_is_complete():
    assert rows(DnsCluster().ask(f"big.many.{SUFFIX}", tcp=True).answer) == sorted(BIG)
    assert len([p for p in PODS if p.namespace == "many"]) == 40


def test_the_domain_can_be_configured():
    world = DnsCluster(domain="corp.internal")
    assert outcome(world.ask("web.default.svc.corp.internal.")) == [
        "web.default.svc.corp.internal. A 10.96.0.10"
    ]


def test_names_are_in_the_configured_domain_of_the_node():
    world = DnsCluster(changed(VIEW, domain="k8s.corp"))
    assert outcome(world.ask("web.default.svc.k8s.corp.")) == ["web.default.svc.k8s.corp. A 10.96.0.10"]
    assert outcome(world.ask(f"web.default.{SUFFIX}")) == "SERVFAIL", "it is a name outside now"


def test_a_shared_service_has_a_reverse_name_only_for_vpcs_that_may_call_it():
    world = DnsCluster()
    shared, not_shared = (world.ask(f"{last}.0.96.10.in-addr.arpa.", "PTR") for last in (21, 22))
    assert outcome(shared) == [f"21.0.96.10.in-addr.arpa. PTR given.default.{SUFFIX}"]
    assert outcome(not_shared) == NXDOMAIN
