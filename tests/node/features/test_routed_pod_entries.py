"""The map entries of `clusterPorts`: when a node writes them, what they cost, and who pays."""

from contextlib import suppress
from dataclasses import replace
from ipaddress import IPv4Network

import pytest

from bench.scale.fake_kernel import new_plane
from juneau.model.cluster import Pod, Service, Vpc
from juneau.model.ids import Mac
from juneau.node.features.routed_subnets import ClusterPorts
from juneau.packetplane import PlaneError
from tests.node.node_fakes import Three, calls_of_changes, node_of, view_of

SUBNETS = view_of(3).subnets
"""s1 is in Vpc b, and s2 in Vpc c."""
DEFAULT = Vpc("default", 1, routed_cidrs=(IPv4Network("10.0.0.0/16"),))
PORTS = ClusterPorts("s1", "b", (8000,), problem="")


def pod(subnet, number):
    ip = SUBNETS[subnet].cidr[10 + number]
    return Pod("default", f"{subnet}-{number}", SUBNETS[subnet].vpc, subnet, ip, Mac(b"\2\0" + ip.packed))


def is_open(maps, of):
    return any(key.startswith(of.ip.packed) for key in maps["service_map"].held)


@pytest.fixture
async def node(maps):
    async with node_of(new_plane(maps, service_map=32), Three(), 3) as made:
        providers = Vpc("b", 2, nat_source_subnet="s1"), Vpc("c", 3, nat_source_subnet="s2")
        for item in (DEFAULT, *providers, pod("s1", 0), PORTS):
            await made.put(item)
        yield made


@pytest.mark.parametrize(
    "change",
    [
        replace(DEFAULT, routed_cidrs=()),
        Vpc("b", 2),
        replace(PORTS, problem="it overlaps"),
        Service("default", "web", cluster_ip=pod("s1", 0).ip),
    ],
    ids=["no range", "no provider", "not unique", "a ClusterIP"],
)
async def test_each_change_alone_closes_the_ports(node, maps, change):
    assert is_open(maps, pod("s1", 0))
    await node.put(change)
    assert not is_open(maps, pod("s1", 0))


async def test_a_tenant_that_fills_the_map_leaves_another_its_share(node, maps):
    for number in range(40):
        with suppress(PlaneError):
            await node.put(pod("s1", number))
    assert not is_open(maps, pod("s1", 39))

    await node.put(ClusterPorts("s2", "c", (8000,), problem=""))
    await node.put(pod("s2", 0))
    assert is_open(maps, pod("s2", 0))


async def test_a_change_of_ports_does_no_work_for_the_pods_of_other_subnets(node):
    await node.remove(PORTS)
    alone = await calls_of_changes(node, [PORTS])
    for number in range(100):
        await node.put(pod("s2", number))
    assert await calls_of_changes(node, [PORTS]) == alone
