"""Which backends a VpcEndpoint forwards to, and which changes reach the packet plane."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from ipaddress import IPv4Network
from pathlib import Path
from typing import Any, cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bench.scale.fake_kernel import DictMap, new_plane
from juneau.model.cluster import (
    Attachment,
    EndpointSlice,
    Item,
    Machine,
    NatSource,
    Pod,
    Route,
    Service,
    ServicePort,
    SliceAddress,
    SlicePort,
    TransitRoute,
    TransitTable,
)
from juneau.model.ids import Mac, Protocol, TenantId
from juneau.node.features.services import service_entry
from juneau.node.features.tracked_lookup import Lookup
from juneau.node.networking import host_link, host_network, node_port_rules
from juneau.node.networking.host_link import HostLink
from juneau.node.node import Node
from juneau.node.observe import vpc_endpoint_traffic
from juneau.packetplane import Backend, Nic, PlaneError
from juneau.packetplane.types import HOST_LINK_ADDRESS, HOST_NAT_SOURCE
from tests.node.endpoint_objects import (
    DEFAULT,
    GUEST,
    NETWORK,
    NODE,
    SHOP,
    SHOP_DB,
    SHOP_SOURCE,
    TABLES,
    VPCS,
    backends,
    endpoint,
    ip,
    of_pod,
    pod,
    service,
    subnet,
    view_of,
)
from tests.node.node_fakes import calls_of_changes
from tests.node.recording_plane import RecordingPlane

IN_DEFAULT, IN_SHOP, IN_SHOP_DB = TenantId(1, 1), TenantId(5, 50), TenantId(5, 51)
WEB = service("web", "10.96.0.10")
SHOP_WEB = service("web", "10.96.0.10", "shop")
NGINX, SHOP_POD, GUEST_POD = (
    pod("nginx", DEFAULT, "10.244.0.9"),
    pod("shop-0", SHOP, "10.80.0.10"),
    pod("guest-0", GUEST, "10.80.0.10"),
)
TO_WEB = endpoint("to-web", "guest", "10.80.255.2", "web")


def found(of: Service, *items: Item) -> list[tuple[TenantId, str, int, bool]]:
    """The backends at the first port of a Service that has an endpoint."""
    entry = service_entry(Lookup(view_of(of, TO_WEB, *items)), of)
    assert entry is not None
    return [(each.tenant, str(each.ip), each.port, each.ready) for each in entry.ports[0].backends]


# The rules for backends

LISTED = of_pod(NGINX)
BACKENDS = {
    "a Pod of the default VPC": (WEB, LISTED, [NGINX], IN_DEFAULT),
    "a Pod that another network plugin connected": (WEB, LISTED, [], IN_DEFAULT),
    "an address of the host network": (WEB, SliceAddress(ip("192.0.2.7")), [], IN_DEFAULT),
    "a Pod of another VPC in a Service of the default VPC": (WEB, of_pod(SHOP_POD), [SHOP_POD], None),
    "a Pod of the Service's VPC": (SHOP_WEB, of_pod(SHOP_POD), [SHOP_POD], IN_SHOP),
    "a Pod of another VPC with the same addresses": (SHOP_WEB, of_pod(GUEST_POD), [GUEST_POD], None),
    "a Pod of the default VPC in a Service of another": (SHOP_WEB, LISTED, [NGINX], None),
    "a Pod that has gone": (SHOP_WEB, of_pod(SHOP_POD), [], None),
    "a Pod that got another address": (
        SHOP_WEB,
        of_pod(SHOP_POD),
        [replace(SHOP_POD, ip=ip("10.80.0.11"))],
        None,
    ),
    "an address without a Pod": (SHOP_WEB, SliceAddress(ip("10.80.1.7")), [], IN_SHOP_DB),
    "an address outside the VPC": (SHOP_WEB, SliceAddress(ip("192.0.2.7")), [], None),
}


@pytest.mark.parametrize(("of", "listed", "pods", "tenant"), BACKENDS.values(), ids=BACKENDS.keys())
def test_a_backend_is_in_the_vpc_of_its_service(
    of: Service, listed: SliceAddress, pods: list[Pod], tenant: TenantId | None
) -> None:
    expected = [(tenant, str(listed.ip), 8080, True)] if tenant else []
    assert found(of, backends("web", listed), *pods) == expected


NEAR, FAR = of_pod(NGINX), SliceAddress(ip("10.244.1.9"), node="there")


@pytest.mark.parametrize(
    ("of", "listed", "ready"),
    [
        (WEB, NEAR, True),
        (WEB, FAR, True),
        (WEB, NEAR._replace(ready=False), False),
        (replace(WEB, only_local=True), NEAR, True),
        (replace(WEB, only_local=True), FAR, False),
        (replace(WEB, only_local=True), NEAR._replace(ready=False), False),
    ],
)
def test_which_backends_get_new_connections(of: Service, listed: SliceAddress, ready: bool) -> None:
    assert found(of, backends("web", listed)) == [(IN_DEFAULT, str(listed.ip), 8080, ready)]


def test_ports_have_the_backends_of_their_name_and_protocol() -> None:
    tcp, udp = Protocol.TCP, Protocol.UDP
    ports = (ServicePort("dns", 53, udp), ServicePort("dns-tcp", 53, tcp), ServicePort("web", 80, tcp))
    of = replace(WEB, ports=ports, affinity_s=60)
    old = EndpointSlice("default", "old", "web", (SlicePort("web", 8080, tcp),), (NEAR, FAR))
    new = EndpointSlice(
        "default", "new", "web", (SlicePort("web", 8081, tcp), SlicePort("dns", 5353, udp)), (FAR,)
    )
    entry = service_entry(Lookup(view_of(of, TO_WEB, old, new)), of)
    assert entry is not None
    near, far = Backend(IN_DEFAULT, NEAR.ip, 8080), Backend(IN_DEFAULT, FAR.ip, 8080)
    assert entry.ports == (
        (53, udp, (far._replace(port=5353),), 60),
        (53, tcp, (), 60),
        (80, tcp, (far._replace(port=8081), near, far), 60),
    )


def test_a_backend_that_is_listed_twice_counts_once() -> None:
    """Kubernetes does so for a moment when it moves backends to another EndpointSlice."""
    old = backends("web", NEAR._replace(ready=False))
    for name in ("a", "z"):
        assert found(WEB, old, backends("web", NEAR, name=name)) == [(IN_DEFAULT, "10.244.0.9", 8080, True)]


# A node


@asynccontextmanager
async def node_of(
    *items: Item, network: tuple[Item, ...] = NETWORK, only_used: bool = False, **options: Any
) -> AsyncIterator[tuple[Node, RecordingPlane]]:
    plane = RecordingPlane()
    node = Node(cast(Any, plane), **options)
    try:
        await node.sync(view_of(*items, network=network, only_used=only_used), [])
        yield node, plane
    finally:
        await node.close()


def reached(plane: RecordingPlane) -> dict[str, str]:
    """Address of each endpoint → the first backend of its Service, or `refused`."""
    backends = {str(at): plane.held.services[to] for (_, at), to in plane.held.endpoints.items()}
    return {at: found[0][0] if found else "refused" for at, found in backends.items()}


async def test_an_endpoint_has_entries_exactly_while_it_is_accepted() -> None:
    refused = replace(TO_WEB, accepted=False)
    async with node_of(WEB, backends("web", NEAR), refused) as (node, plane):
        for _ in range(2):
            assert (plane.held.endpoints, plane.held.services) == ({}, {})
            await node.put(TO_WEB)
            assert reached(plane) == {"10.80.255.2": "10.244.0.9"}
            await node.put(refused)


async def test_a_recreated_service_has_another_cluster_ip() -> None:
    async with node_of(WEB, backends("web", NEAR), TO_WEB) as (node, plane):
        await node.remove(WEB)
        assert (plane.held.endpoints, plane.held.services) == ({}, {})
        await node.put(replace(WEB, cluster_ip=ip("10.96.0.77")))
        assert list(plane.held.services) == [ip("10.96.0.77")]
        assert reached(plane) == {"10.80.255.2": "10.244.0.9"}


async def test_an_endpoint_keeps_its_address_when_it_gets_another_service() -> None:
    api = service("api", "10.96.0.11")
    async with node_of(WEB, api, backends("web", NEAR), backends("api", FAR), TO_WEB) as (node, plane):
        await node.put(replace(TO_WEB, service=("default", "api")))
        assert reached(plane) == {"10.80.255.2": "10.244.1.9"}
        assert plane.writes == [
            *("+backend_map", "+slot_map", "+service_map"),
            "+endpoint_map",
            *("-service_map", "-slot_map", "-backend_map"),
        ], "a packet never finds an endpoint without its Service"


async def test_replacing_a_pod_changes_only_the_service() -> None:
    new = pod("shop-1", SHOP, "10.80.0.11")
    async with node_of(SHOP_WEB, SHOP_POD, backends("web", of_pod(SHOP_POD)), TO_WEB) as (node, plane):
        await node.put(new)
        assert plane.writes == []
        await node.put(backends("web", of_pod(new), of_pod(SHOP_POD, ready=False)))
        await node.put(backends("web", of_pod(new)))
        await node.remove(SHOP_POD)
        assert set(plane.writes) == {"+backend_map", "+slot_map", "-backend_map"}
        assert reached(plane) == {"10.80.255.2": "10.80.0.11"}


async def test_a_pod_that_reuses_the_address_of_a_deleted_backend_gets_no_traffic() -> None:
    async with node_of(SHOP_WEB, SHOP_POD, backends("web", of_pod(SHOP_POD)), TO_WEB) as (node, plane):
        await node.remove(SHOP_POD)
        await node.put(replace(SHOP_POD, name="stranger"))
        assert reached(plane) == {"10.80.255.2": "refused"}


async def test_a_subnet_that_comes_after_its_backends() -> None:
    known = (item for item in NETWORK if item != SHOP_DB)
    part = backends("web", SliceAddress(SHOP_DB.cidr[9]))
    async with node_of(SHOP_WEB, part, TO_WEB, network=tuple(known)) as (node, plane):
        assert reached(plane) == {"10.80.255.2": "refused"}
        await node.put(SHOP_DB)
        assert reached(plane) == {"10.80.255.2": "10.80.1.9"}


async def test_a_subnet_has_its_table_and_the_snat_address_of_this_node() -> None:
    async with node_of() as (node, plane):
        held = plane.held
        assert {vni: (at.table_id, at.nat_ip) for vni, at in held.subnets.items()} == {
            1: (101, HOST_NAT_SOURCE.packed),
            50: (105, SHOP_SOURCE.address.packed),
            51: (105, SHOP_SOURCE.address.packed),
            60: (106, bytes(4)),
        }
        await node.remove(SHOP_SOURCE)
        assert held.subnets[50].nat_ip == bytes(4)
        await node.put(replace(TABLES[2], table_id=7))
        assert (held.subnets[60].table_id, sorted(held.routes())) == (7, [7, 101, 105])
        await node.put(replace(TABLES[2], vpc="shop"))
        assert held.subnets[60].table_id == 0, "the table of another VPC"


async def test_a_cluster_ip_that_another_service_takes_over() -> None:
    """The node may see the new Service before the deletion of the old one."""
    api = service("api", str(WEB.cluster_ip), "shop")
    to_api = endpoint("to-api", "shop", "10.80.255.2", "api")
    async with node_of(WEB, backends("web", NEAR), TO_WEB, to_api) as (node, plane):
        await node.put(api)
        assert list(plane.held.endpoints) == [(5, to_api.address)], "the old endpoint must not lead to it"
        await node.remove(WEB)
        assert reached(plane) == {"10.80.255.2": "refused"}


async def test_an_endpoint_that_found_a_full_map_can_be_put_again() -> None:
    async with node_of(WEB, backends("web", NEAR)) as (node, plane):
        plane.is_full = True
        with pytest.raises(PlaneError):
            await node.put(TO_WEB)
        plane.is_full = False
        await node.put(TO_WEB)
        assert reached(plane) == {"10.80.255.2": "10.244.0.9"}


async def test_an_endpoint_without_an_address_is_described_without_traffic() -> None:
    """It is not in the node's view."""
    async with node_of() as (node, _):
        assert vpc_endpoint_traffic.summary(node, "pending") == {}


# The host network


async def test_vpc_default_is_connected_when_it_is_known(monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[Any] = []
    monkeypatch.setattr(host_link, "set_routes", lambda *args: calls.append(args))
    monkeypatch.setattr(host_network, "run_inside", lambda *_: None)
    monkeypatch.setattr("juneau.node.node.run_inside", lambda *_: None)
    monkeypatch.setattr(RecordingPlane, "put_nic", lambda _, nic: calls.append(nic), raising=False)
    link, netns, pool = (
        HostLink(7, "jh0", Mac("02:00:00:00:00:07")),
        Path("/run/netns/x"),
        IPv4Network("10.9.0.0/28"),
    )
    nic = Nic(7, "jh0", IN_DEFAULT, HOST_LINK_ADDRESS.ip, link.mac, is_host=True)
    async with node_of(network=(), host=link, host_netns=netns) as (node, plane):
        await node.put(DEFAULT)
        assert calls == [(netns, (node_port_rules.RANGE,))]
        await node.put(replace(VPCS[0], endpoint_pool=(pool,)))
        assert calls[1:] == [nic, (netns, (pool, node_port_rules.RANGE))]
        await node.put(SHOP)
        await node.put(VPCS[1])
        assert calls[3:] == []
        await node.sync(node.view, [])
        assert plane.nics == (nic,)
        assert calls[3:] == [(netns, (pool, node_port_rules.RANGE))], "compared with the kernel again"


async def test_a_pool_without_a_route_concerns_only_vpc_default(monkeypatch: pytest.MonkeyPatch) -> None:
    def set_routes(_: Path | None, pool: tuple[IPv4Network, ...]) -> None:
        if pool != (node_port_rules.RANGE,):
            raise PlaneError("the node has another route to it")

    monkeypatch.setattr(host_link, "set_routes", set_routes)
    monkeypatch.setattr(host_network, "run_inside", lambda *_: None)
    monkeypatch.setattr("juneau.node.node.run_inside", lambda *_: None)
    async with node_of(host=HostLink(7, "jh0", Mac("02:00:00:00:00:07"))) as (node, _):
        with pytest.raises(PlaneError):
            await node.put(replace(VPCS[0], endpoint_pool=(IPv4Network("10.9.0.0/28"),)))
        await node.put(replace(VPCS[1], consume=True))
        await node.put(replace(SHOP, route_table="guest"))


# Constant cost


async def test_a_change_costs_the_same_beside_ten_and_beside_three_hundred(maps: dict[str, DictMap]) -> None:
    """Every Service has an endpoint. All are in one VPC, each with a Subnet of its own."""

    def others(count: int) -> Iterator[Item]:
        for n in range(count):
            own = subnet(f"s{n}", "shop", 1000 + n, f"10.{81 + n // 256}.{n % 256}.0/24")
            served = pod(f"p{n}", own, str(own.cidr[10]))
            yield from (own, served, service(f"x{n}", f"10.97.{n // 256}.{n % 256}", "shop"))
            yield backends(f"x{n}", of_pod(served), SliceAddress(own.cidr[20]))
            yield endpoint(f"e{n}", "guest", f"10.90.{n // 256}.{n % 256}", f"x{n}")

    async def calls(count: int) -> list[int]:
        node = Node(new_plane(maps))
        try:
            await node.sync(view_of(*others(count)), [])
            items = (SHOP_WEB, SHOP_POD, backends("web", of_pod(SHOP_POD)), TO_WEB, GUEST, SHOP_DB)
            return await calls_of_changes(node, items)
        finally:
            await node.close()

    assert await calls(10) == await calls(300)


# In any order

ANYWHERE = IPv4Network("10.0.0.0/8")
ITEMS: tuple[Item, ...] = (
    *NETWORK,
    replace(VPCS[2], vpc_id=9),
    replace(SHOP, vni=99),
    replace(TABLES[1], table_id=7),
    WEB,
    SHOP_WEB,
    service("web", "10.96.0.11", "shop", only_local=True),
    service("api", "10.96.0.12", "shop"),
    SHOP_POD,
    replace(SHOP_POD, vpc="guest", subnet="guest"),
    pod("shop-1", SHOP_DB, "10.80.1.10"),
    backends("web", of_pod(SHOP_POD), SliceAddress(ip("10.80.1.9"))),
    backends("web", SliceAddress(ip("10.80.1.10"), ("default", "shop-1")), name="web-2"),
    backends("api", of_pod(SHOP_POD), name="web-2"),
    TO_WEB,
    replace(TO_WEB, accepted=False),
    replace(TO_WEB, service=("default", "api")),
    endpoint("to-api", "shop", "10.80.255.2", "api"),
    replace(WEB, shared=True),
    replace(WEB, shared=True, allowed_consumers=frozenset({"guest"})),
    replace(VPCS[2], consume=True),
    replace(VPCS[1], nat_source_subnet=""),
    replace(
        TABLES[2], routes=(Route(SHOP.cidr, "vpcPeering", "shop"), Route(ANYWHERE, "transitGateway", "hub"))
    ),
    TransitTable("spokes", 900, (TransitRoute(SHOP.cidr, "shop"), TransitRoute(ANYWHERE))),
    TransitTable("hub", 901),
    Attachment("guest", "guest", "hub", "spokes"),
    Attachment("guest", "guest", "hub", "hub"),
    Machine(NODE, ip("192.0.2.1")),
    Machine(NODE, ip("192.0.2.1"), zone="east"),
    backends(
        "api", *(SliceAddress(ip(f"10.80.1.{n}"), for_zones=(z,)) for n, z in ((7, "east"), (8, "west")))
    ),
    Machine("there", ip("192.0.2.2")),
    Machine("there", ip("192.0.2.3")),
    replace(SHOP_POD, node="there"),
    replace(pod("guest-1", GUEST, "10.80.0.10"), node="there"),
    replace(pod("guest-2", GUEST, "10.80.0.11"), node=NODE),
    NatSource("there.shop", "shop", ip("10.80.0.251"), "there"),
)


@given(st.data())
async def test_changes_in_any_order_end_where_a_sync_ends(data: st.DataObject) -> None:
    """Also if some of them find a full map, and are tried again."""
    only_used = data.draw(st.booleans())
    async with node_of(network=(), only_used=only_used) as (node, plane):
        for item in data.draw(st.permutations(ITEMS)) + data.draw(st.lists(st.sampled_from(ITEMS))):
            step = data.draw(st.sampled_from(("put", "put", "put", "put again", "remove")))
            if step == "remove":
                await node.remove(item)
                continue
            if step == "put again":
                plane.is_full = True
                with suppress(PlaneError):
                    await node.put(item)
                plane.is_full = False
            await node.put(item)
        changed = plane.held.everything()
        await node.sync(view_of(*node.view.items(), network=(), only_used=only_used), [])
        assert plane.held.everything() == changed


# Other nodes

HERE, THERE = Machine(NODE, ip("192.0.2.1")), Machine("there", ip("192.0.2.2"))


async def test_pods_and_source_addresses_of_other_nodes() -> None:
    remote, source = replace(SHOP_POD, node="there"), NatSource("s", "shop", ip("10.80.0.251"), "there")
    async with node_of(HERE, THERE, remote, source) as (node, plane):
        assert set(plane.held.nodes) == {THERE.address}
        assert plane.held.neighbours == {
            (SHOP.vni, SHOP_POD.ip): (THERE.address, True),
            (SHOP.vni, source.address): (THERE.address, False),
        }
        await node.put(replace(remote, node=NODE))
        await node.remove(source)
        assert plane.held.neighbours == {}


async def test_a_node_leaves_out_what_its_pods_cannot_reach() -> None:
    """The first Pod of a VPC adds the entries of its Subnets, and the last one removes them."""
    elsewhere = replace(pod("guest-1", GUEST, "10.80.0.10"), node="there")
    here = replace(pod("guest-2", GUEST, "10.80.0.11"), node=NODE)
    async with node_of(HERE, THERE, elsewhere, only_used=True) as (node, plane):
        held = plane.held
        for _ in range(2):
            assert GUEST.vni not in held.subnets
            assert held.neighbours == {}
            await node.put(here)
            assert GUEST.vni in held.subnets
            assert (GUEST.vni, elsewhere.ip) in held.neighbours
            await node.remove(here)
        assert SHOP.vni in held.subnets, "its Services can be called"
        leads = replace(TABLES[2], routes=(Route(SHOP.cidr, "vpcPeering", "shop"),))
        await node.put(leads)
        assert GUEST.vni in held.subnets, "its routes lead to other VPCs"
