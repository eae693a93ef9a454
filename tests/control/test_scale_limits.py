"""An exceeded limit is reported on the object. A change of one Node costs the same in any cluster."""

from __future__ import annotations

import cProfile

import pytest

from bench.scale import cluster_objects
from juneau.control.api.admission.vpcs_subnets_route_tables import MAX_SUBNETS
from juneau.control.api.discovery import crds
from juneau.control.api.resources import Node, RouteTable, Vpc
from juneau.control.store.interface import Refused
from tests.control.cluster import Cluster, parse
from tests.manifests.manifest_text import subnet, vpc


async def test_a_subnet_that_does_not_fit_into_route_tables_is_refused():
    cluster = Cluster()
    await cluster.write(vpc("blue"), vpc("green"))
    [first] = parse(subnet("first", "blue", "10.0.0.0/16"))
    for number, cidr in zip(range(MAX_SUBNETS - 1), first.spec.cidr.subnets(new_prefix=28), strict=False):
        other = first.model_copy(update={"spec": first.spec.model_copy(update={"cidr": cidr})})
        cluster.objects.put(other.with_metadata(name=f"s{number}"))
    await cluster.write(subnet("last", "blue", "10.1.0.0/24"), subnet("other", "green"))
    with pytest.raises(Refused, match="Vpc blue has 3500 Subnets"):
        await cluster.write(subnet("more", "blue", "10.2.0.0/24"))


def test_a_route_table_holds_all_routes_that_admission_allows():
    def most(kind, *path: str) -> int:
        found = crds.schema(kind)
        for name in path:
            found = found["properties"][name]
        return found["maxItems"]

    others = most(RouteTable, "spec", "routes") + most(Vpc, "spec", "endpointPool", "cidrs") + 1
    assert MAX_SUBNETS + others <= most(RouteTable, "status", "routes")


async def test_a_provider_says_when_its_subnet_is_too_small_for_the_nodes():
    cluster = Cluster(services=())
    await cluster.start()
    await cluster.apply(vpc("blue", "{service: {provider: {natSourceSubnet: a}}}"))
    await cluster.apply(subnet("a", "blue", "10.80.0.0/28"), *map(cluster_objects.node, range(12)))
    assert "Subnet a has 11 addresses for 12 nodes" in cluster.state(Vpc, "blue").message
    await cluster.delete(Node, cluster_objects.node_name(0))
    assert cluster.state(Vpc, "blue").message == ""
    await cluster.stop()


async def test_a_new_node_costs_the_same_beside_many_others():
    async def calls(nodes: int) -> int:
        cluster = Cluster()
        await cluster.start()
        await cluster.apply(*map(cluster_objects.node, range(nodes)))
        with cProfile.Profile() as profile:
            await cluster.apply(cluster_objects.node(nodes))
        await cluster.stop()
        return sum(entry.callcount for entry in profile.getstats() if "/control/api/" in str(entry.code))

    assert 0 < await calls(100) <= 1.2 * await calls(5)
