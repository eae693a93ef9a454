"""Whoever follows the advice about a Service opens that Service to the caller, and nothing else unawares."""

from __future__ import annotations

import re
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network

import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from juneau.model.cluster import ClusterView, Service, Vpc, VpcEndpoint
from juneau.model.policy import has_service_routing, may_call
from juneau.node.features.causes.explain_service_failure import denied
from tests.cli.simulated_cluster import network, ours, pod, service, world

NAMES = ("a", "b", "c")
POOL = (IPv4Network("10.80.255.0/28"),)
names = st.sampled_from(NAMES)
vpcs = st.tuples(
    *(
        st.builds(
            Vpc,
            st.just(name),
            st.just(number),
            nat_source_subnet=st.sampled_from(["", "s"]),
            consume=st.booleans(),
            internal=st.booleans(),
            endpoint_pool=st.sampled_from([(), POOL]),
        )
        for number, name in enumerate(NAMES, 2)
    )
)
services = st.tuples(
    *(
        st.builds(
            Service,
            st.just("ns"),
            st.just(f"s{number}"),
            names,
            st.just(IPv4Address("10.96.0.10") + number),
            shared=st.booleans(),
            allowed_consumers=st.frozensets(names),
        )
        for number in range(3)
    )
)
endpoints = st.sets(st.tuples(names, st.sampled_from(["s1", "s2"])))


def reachable(vpcs, services, endpoints):
    """Return each Vpc with each Service that its Pods can call."""

    def by_endpoint(vpc, each):
        owner = vpcs[each.vpc]
        is_accepted = has_service_routing(owner) if owner == vpc else owner.nat_source_subnet
        return (vpc.name, each.name) in endpoints and vpc.endpoint_pool and is_accepted

    return {
        (vpc.name, each.name)
        for vpc in vpcs.values()
        for each in services.values()
        if may_call(each, vpc, vpcs[each.vpc]) or by_endpoint(vpc, each)
    }


def follow(step, vpcs, services, endpoints):
    """Make one change that concerns Service s0."""
    wanted = services["s0"]
    if found := re.match(r"set spec.service.internal: true in Vpc (\w)$", step):
        vpcs[found[1]] = replace(vpcs[found[1]], internal=True)
    elif found := re.match(r"set spec.service.provider.natSourceSubnet in Vpc (\w)", step):
        vpcs[found[1]] = replace(vpcs[found[1]], nat_source_subnet="s")
    elif found := re.match(r"give Vpc (\w) a spec.endpointPool$", step):
        vpcs[found[1]] = replace(vpcs[found[1]], endpoint_pool=POOL)
    elif found := re.match(r"create a VpcEndpoint in Vpc (\w)", step):
        endpoints.add((found[1], "s0"))
    elif found := re.match(r'annotate Service ns/s0 with \S+-vpcs: (\w) and \S+-service: "true"$', step):
        services["s0"] = replace(wanted, shared=True, allowed_consumers=frozenset(found[1]))
    else:
        found = re.match(r"add (\w) to the annotation \S+-vpcs of Service ns/s0$", step)
        assert found, step
        services["s0"] = replace(wanted, allowed_consumers=wanted.allowed_consumers | {found[1]})


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(vpcs, services, endpoints)
def test_advice_opens_no_service_of_another_vpc_that_it_does_not_name(vpcs, services, endpoints):
    vpcs, services = {each.name: each for each in vpcs}, {each.name: each for each in services}
    endpoints = {(vpc, name) for vpc, name in endpoints if vpcs[vpc].endpoint_pool}
    view = ClusterView()
    for item in (*vpcs.values(), *services.values()):
        view.put(item)
    for number, (vpc, name) in enumerate(endpoints, 1):
        view.put(VpcEndpoint(f"e{number}", vpc, POOL[0][number], ("ns", name)))
    cause = denied(view, services["s0"], "a")
    assume(cause is not None)
    before = reachable(vpcs, services, endpoints)

    for step in cause.advice.split("; "):
        follow(step, vpcs, services, endpoints)

    opened = reachable(vpcs, services, endpoints) - before
    assert ("a", "s0") in opened
    others = {name for vpc, name in opened - {("a", "s0")} if services[name].vpc != vpc}
    assert others <= set(re.findall(r"ns/(\w+)", cause.advice.partition("first check")[2]))


@pytest.mark.slow
def test_a_vpc_is_advised_to_open_only_its_own_services():
    red = network("red", "10.81.0.0/24", service={"provider": {"natSourceSubnet": "red"}})
    shared = service("far", "red", "10.96.0.81", {"shared-service": "true"}, selector={"app": "far"})
    pods = pod("client", "blue", "10.80.0.10"), pod("web", "blue", "10.80.0.20"), pod("far", "red")
    with world(*network("blue", "10.80.0.0/24"), *red, *pods, service("web", "blue"), shared) as cluster:
        for command in ("audit", "dns query web --pod client", "trace --from client --to web:80"):
            (problem,) = cluster.run(command).problems
            assert problem["advice"] == "set spec.service.internal: true in Vpc blue"
        cluster.apply(ours("Vpc", "blue", service={"internal": True}))
        assert cluster.run("trace --from client --to web:80").problems == []
        (problem,) = cluster.run("trace --from client --to far:80").problems
        assert "does not consume Services of others" in problem["cause"]
