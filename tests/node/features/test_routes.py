"""Which routes and which permissions for ClusterIPs reach the packet plane."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from ipaddress import IPv4Network
from random import Random
from typing import Any, cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bench.scale.fake_kernel import DictMap, new_plane
from juneau.model.cluster import (
    Attachment,
    ClusterView,
    Item,
    Route,
    RouteTable,
    Service,
    TransitRoute,
    TransitTable,
    Vpc,
)
from juneau.model.policy import has_service_routing
from juneau.node.node import Node
from juneau.packetplane import PlaneError, RouteEntry, RouteType
from juneau.packetplane.bpf import abi
from juneau.services.built_in.dns import names
from juneau.services.built_in.dns.cluster_zone import Zone
from juneau.services.built_in.dns.message import Type
from tests.node.endpoint_objects import GUEST, SHOP, SHOP_DB, TABLES, backends, of_pod, pod, service, view_of
from tests.node.node_fakes import calls_of_changes
from tests.node.recording_plane import RecordingPlane

SERVICES = IPv4Network("10.96.0.0/12")
HOLE, WIDE, POOL = (IPv4Network(cidr) for cidr in ("10.99.0.0/24", "10.0.0.0/8", "10.80.255.0/28"))
NO_PEER, NO_HUB = IPv4Network("10.99.1.0/24"), IPv4Network("10.99.2.0/24")


async def plane_after(*items: Item, service_cidr: IPv4Network | None = None) -> RecordingPlane:
    plane, view = RecordingPlane(), view_of(*items)
    view.service_cidr = service_cidr
    node = Node(cast(Any, plane))
    await node.sync(view, [])
    await node.close()
    return plane


async def test_every_type_of_route() -> None:
    spokes, attachment = TransitTable("spokes", 900), Attachment("guest", "guest", "hub", "spokes")
    written = {
        Route(POOL, "vpcEndpoint"): RouteEntry(POOL, RouteType.ENDPOINT),
        Route(SERVICES, "service"): RouteEntry(SERVICES, RouteType.SERVICE, 0),
        Route(SHOP_DB.cidr, "vpcPeering", "shop-db"): RouteEntry(SHOP_DB.cidr, RouteType.PEER, SHOP_DB.vni),
        Route(GUEST.cidr, "vpcPeering", "shop"): RouteEntry(GUEST.cidr, RouteType.CONNECTED, GUEST.vni),
        Route(WIDE, "transitGateway", "hub"): RouteEntry(WIDE, RouteType.TRANSIT, 900),
        Route(HOLE, "blackhole", problem="as asked"): RouteEntry(HOLE, RouteType.BLACKHOLE),
        Route(NO_PEER, "vpcPeering", "gone"): RouteEntry(NO_PEER, RouteType.BLACKHOLE),
        Route(NO_HUB, "transitGateway", "gone"): RouteEntry(NO_HUB, RouteType.BLACKHOLE),
    }
    table = replace(TABLES[2], routes=tuple(written))
    plane = await plane_after(table, spokes, attachment)
    assert plane.held.routes()[table.table_id] == set(written.values())


async def test_a_transit_gateway_routes_to_the_main_table_of_a_vpc() -> None:
    routes = (TransitRoute(SHOP.cidr, "shop"), TransitRoute(HOLE), TransitRoute(WIDE, "gone"))
    plane = await plane_after(TransitTable("hub", 900, routes))
    assert plane.held.routes(abi.TRANSIT_MAP)[900] == {
        RouteEntry(SHOP.cidr, RouteType.VPC, TABLES[1].table_id),
        RouteEntry(HOLE, RouteType.BLACKHOLE),
        RouteEntry(WIDE, RouteType.BLACKHOLE),
    }


async def test_where_kube_proxy_runs_vpc_default_reaches_its_services_through_it() -> None:
    """So a cluster with thousands of ordinary Services needs no entries for them."""
    web = service("web", "10.96.0.10")
    assert (await plane_after(web)).held.services == {}
    held = (await plane_after(web, service_cidr=SERVICES)).held
    assert (list(held.services), held.callers) == ([web.cluster_ip], {1})


# DNS and the data path

vpc_names = st.sampled_from(["default", "a", "b", "c"])
vpcs = st.fixed_dictionaries(
    {name: st.tuples(st.booleans(), st.booleans()) for name in ("default", "a", "b", "c")}
)
services = st.builds(
    Service,
    st.just("default"),
    st.just("web"),
    vpc_names,
    st.just(SERVICES[7]),
    shared=st.booleans(),
    allowed_consumers=st.frozensets(vpc_names),
)


@given(vpcs, services)
async def test_a_name_resolves_exactly_if_packets_are_permitted(
    roles: dict[str, tuple[bool, bool]], web: Service
) -> None:
    """Whatever the settings are."""
    made = [
        Vpc(name, number, nat_source_subnet="s" if provides else "", consume=consumes)
        for number, (name, (consumes, provides)) in enumerate(roles.items(), 1)
    ]
    tables = [
        RouteTable(vpc.name, vpc.name, vpc.vpc_id, (Route(SERVICES, "service"),) * has_service_routing(vpc))
        for vpc in made
    ]
    view = ClusterView(service_cidr=SERVICES)
    for item in (*made, *tables, web):
        view.put(item)
    plane = RecordingPlane()
    node = Node(cast(Any, plane))
    await node.sync(view, [])
    await node.close()
    zone = Zone(view, domain="cluster.local", ttl=5, serial=1, rng=Random(0))
    name = names.encode("web.default.svc.cluster.local")
    for vpc in made:
        assert may_send(plane.held, vpc.vpc_id) == (zone.node(name, Type.A, vpc, None) is not None)


def may_send(held: Any, vpc_id: int) -> bool:
    """Decide as `find_endpoint` in BPF. The VPC's table has its id."""
    routes = held.routes().get(vpc_id, ())
    return any(vpc_id in held.callers or (route.target == 1 and 0 in held.callers) for route in routes)


# Size


def many(count: int, consumers: int) -> Iterator[Item]:
    """Shared Services of one VPC, and VPCs that may call all of them."""
    yield from (Vpc(f"c{n}", 1000 + n, consume=True) for n in range(consumers))
    for n in range(count):
        yield service(f"x{n}", f"10.{97 + n // 65_536}.{n // 256 % 256}.{n % 256}", "shop", shared=True)


async def test_ten_thousand_shared_services_and_fifty_consumers(maps: dict[str, DictMap]) -> None:
    """They need two entries for each Service. A change costs the same beside them as beside few others."""

    async def calls(count: int, consumers: int) -> list[int]:
        node = Node(new_plane(maps))
        served = pod("p", SHOP, "10.80.0.10")
        items = (
            service("new", "10.96.0.9", "shop", shared=True),
            served,
            backends("new", of_pod(served)),
            GUEST,
        )
        try:
            await node.sync(view_of(*many(count, consumers)), [])
            assert len(maps[abi.ENDPOINT_MAP.name].held) == 2 * count
            return await calls_of_changes(node, items)
        finally:
            await node.close()

    assert await calls(10, 50) == await calls(10_000, 50)


async def test_a_full_map_is_counted(maps: dict[str, DictMap]) -> None:
    node = Node(new_plane(maps, endpoint_map=2))
    try:
        await node.sync(view_of(service("a", "10.96.0.1", "shop", shared=True)), [])
        assert node.plane.counters["maps.full"] == 0
        late = service("b", "10.96.0.2", "shop", shared=True)
        with pytest.raises(PlaneError, match="write endpoint_map: all 2 entries are taken"):
            await node.put(late)
        assert node.plane.counters["maps.full"] == 1
        await node.remove(node.view.services["default", "a"])
        await node.put(late)
        assert len(maps["endpoint_map"].held) == 2
    finally:
        await node.close()
