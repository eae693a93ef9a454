"""A change invalidates every repeatable answer that it alters, and those whose grants it needs."""

from dataclasses import replace
from ipaddress import IPv4Address

import pytest
from hypothesis import given
from hypothesis import strategies as st

from juneau.model import change_impact
from juneau.model.cluster import EndpointSlice, SliceAddress
from juneau.model.name_grants import EVERY_VPC, NameRule, PolicyNames
from juneau.services.built_in.dns import names, scopes
from juneau.services.built_in.dns.message import TCP_MAX, Type, build_answer, build_query, parse_query
from tests.services.dns.dns_changes import ITEMS, NAMES, RECORD, ZONE
from tests.services.dns.dns_cluster import ALPHA, BETA, SUFFIX, VIEW, DnsCluster, changed, pod, service

SERVICES = "hop", "dangling", "_pg._tcp.db", "_http._tcp.web", "_tcp.web", "10-80-0-10.web"
MORE = "new.pod.cluster.local.", "10-80-0-77.new.pod.cluster.local.", "0.80.10.in-addr.arpa."
QUERIES = [
    parse_query(
        build_query(names.encode(name), Type.PTR if "arpa" in name else Type.SRV if "_" in name else Type.A)
    )
    for name in (*NAMES, *MORE, *(f"{each}.default.{SUFFIX}" for each in SERVICES))
]
CHANGED = (
    *ITEMS,
    pod("alpha", "first", "10.80.0.77", namespace="new"),
    replace(VIEW.pods["default", "db-0"], ip=IPv4Address("10.80.0.78")),
    service("alpha", "web", None),
    service("alpha", "nothing", external_name="db.corp.internal"),
    replace(RECORD, hostname="a.nginx"),
    EndpointSlice("default", "db-9", "db", (), (SliceAddress(IPv4Address("192.0.2.7")),)),
    EndpointSlice("default", "web-9", "web", (), (SliceAddress(IPv4Address("10.80.0.10")),)),
)


def answers(resolver):
    found = {}
    for tenant in ALPHA, BETA:
        for query in QUERIES:
            if answer := resolver.repeatable(query, tenant):
                content = answer.rcode, sorted(answer.answers), sorted(answer.additional)
                found[tenant, query] = (
                    content,
                    resolver.scopes_of(query, build_answer(query, answer, TCP_MAX), tenant),
                )
    return found


@pytest.mark.slow
@given(st.lists(st.tuples(st.booleans(), st.sampled_from(CHANGED)), min_size=3, max_size=8))
def test_an_answer_outside_the_scopes_of_a_change_stays_the_same(steps):
    world = DnsCluster(view := changed(VIEW, ZONE))
    world.ask(NAMES[0])
    after = answers(world.resolver)
    assert len(after) > len(QUERIES)
    for is_removed, item in steps:
        versions = [*filter(None, [view.remove(item)] if is_removed else [view.put(item), item])]
        world.resolver.forget(change_impact.vpcs(view, versions))
        before, after = after, answers(world.resolver)
        if (affected := scopes.of_change(versions, view)) is not None:
            kept = {key: value for key, value in before.items() if affected.isdisjoint(value[1])}
            assert kept == {key: after.get(key) for key in kept}


@pytest.mark.parametrize(
    ("fields", "affects_all"),
    [({"namespace": "new"}, True), ({"namespace": "new", "node": "far"}, False), ({}, False)],
)
def test_the_first_local_pod_of_a_namespace_may_need_grants_for_all_answers(fields, affects_all):
    new = pod("alpha", "job", "10.80.0.77", **fields)
    policy = PolicyNames("all", EVERY_VPC, (NameRule(9, ("*",)),))
    assert (scopes.of_change([new], changed(VIEW, policy, new)) is None) == affects_all
    assert scopes.of_change([new], changed(VIEW, new)) is not None


def test_the_name_of_an_endpoint_behind_a_cluster_ip_is_in_the_scopes_of_its_slice():
    world, name = DnsCluster(view := changed(VIEW, CHANGED[-1])), f"10-80-0-10.web.default.{SUFFIX}"
    answer = world.ask(name)
    assert answer.answer
    query = parse_query(build_query(names.encode(name), Type.A))
    assert world.resolver.scopes_of(query, answer.to_wire(), ALPHA) & scopes.of_change([CHANGED[-1]], view)
