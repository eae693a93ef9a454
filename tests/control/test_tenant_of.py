"""Who is charged for the work on an object."""

from __future__ import annotations

import pytest

from juneau.base import time_slices
from juneau.control.api import resources as res
from juneau.control.api.graph.tenant_attribution import CLUSTER, tenant_of
from juneau.control.api.resources import Key
from tests.control.cluster import Cluster
from tests.manifests.manifest_text import pod, service, subnet, vpc

BLUE = Key("Vpc", "blue")


async def test_what_is_made_for_a_tenant_is_charged_to_it(cluster):
    await cluster.apply(
        vpc("blue"), subnet("a", "blue", "10.80.0.0/24"), pod("p", "a"), service("s", vpc="blue")
    )
    objects = cluster.objects
    (interface,) = objects.all(res.NetworkInterface)
    (claim,) = (
        each for each in objects.all(res.AllocationClaim) if each.spec.resource_ref.name == interface.name
    )
    (lease,) = objects.referring(res.AllocationLease, claim)
    own = [BLUE, Key("Subnet", "a"), Key("RouteTable", "blue"), interface.key, claim.key, lease.key]
    own += Key("Pod", "p", "default"), Key("Service", "s", "default")
    assert {key: tenant_of(objects, key) for key in own} == dict.fromkeys(own, BLUE)
    assert tenant_of(objects, Key("Service", "gone", "shop")) == Key("Namespace", "shop")
    assert tenant_of(objects, Key("Node", "here")) == CLUSTER


@pytest.mark.parametrize("budget_s", [0, 1])
async def test_ids_and_addresses_follow_the_order_of_creation_on_any_machine(monkeypatch, budget_s):
    monkeypatch.setattr(time_slices, "BUDGET_S", budget_s)
    names = [f"v{number}" for number in range(20)]
    cluster = Cluster(allocate_in_default=True)  # a lab: a cluster draws its VNIs
    await cluster.start()
    subnets = [(f"{name}-{n}", name, f"10.80.{n}.0/24") for name in names for n in range(2)]
    await cluster.apply(
        *map(vpc, names), *(subnet(*each) for each in subnets), *(pod(name, "v0-0") for name in "pqr")
    )
    await cluster.stop()
    objects = cluster.store.objects
    vpc_ids = [objects.get(res.Vpc, name).status.vpc_id for name in names]
    vnis = [objects.get(res.Subnet, name).status.vni for name, *_ in subnets]
    assert (vpc_ids, vnis) == (sorted(set(vpc_ids)), sorted(set(vnis)))
    addresses = [
        objects.get(res.NetworkInterface, f"{name}.eth0", "default").status.address for name in "pqr"
    ]
    assert addresses == ["10.80.0.5", "10.80.0.6", "10.80.0.7"]
