"""VNIs are drawn at random. tests/lab/test_changes_on_two_nodes.py shows why, with real packets."""

import random

import pytest

from juneau.control.api.resources import Subnet
from juneau.control.controllers import ipam
from tests.control.cluster import Cluster
from tests.manifests.manifest_text import ours, subnet, vpc


@pytest.fixture
async def cluster():
    made = Cluster()
    await made.start()
    await made.apply(vpc("shop"))
    yield made
    await made.stop()


async def test_a_subnet_that_is_created_again_gets_another_vni(cluster, monkeypatch):
    monkeypatch.setattr(ipam.secrets, "randbelow", random.Random(1).randrange)
    vnis = set()
    for _ in range(5):
        await cluster.apply(subnet("a", "shop"))
        vnis.add(cluster.get(Subnet, "a").status.vni)
        await cluster.delete(Subnet, "a")
    assert len(vnis) == 5


async def test_a_vni_in_use_is_drawn_again(cluster, monkeypatch):
    await cluster.apply(subnet("a", "shop"))
    positions = iter([cluster.get(Subnet, "a").status.vni - 2, 1_000])  # the pool begins at 2
    monkeypatch.setattr(ipam.secrets, "randbelow", lambda _: next(positions))
    await cluster.apply(subnet("b", "shop", "10.81.0.0/24"))
    assert cluster.get(Subnet, "b").status.vni == 1_002


async def test_a_small_pool_gives_out_all_its_vnis(cluster):
    await cluster.apply(ours("AllocationPool", "subnet-vni", "{type: number, number: {min: 2, max: 6}}"))
    await cluster.apply(*(subnet(f"s{n}", "shop", f"10.80.{n}.0/24") for n in range(5)))  # and `default`
    assert sorted(each.status.vni for each in cluster.objects.all(Subnet)) == [0, 2, 3, 4, 5, 6]
