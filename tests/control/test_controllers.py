"""What controllers reconcile: IPAM, SNAT addresses, routes, and the objects that they own."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from ipaddress import IPv4Network
from typing import Any

import pytest

from juneau.control.api.ipam.pool_allocation_order import PoolValues, endpoint_range
from juneau.control.api.resources import (
    AllocationPool,
    AllocationPoolSpec,
    Condition,
    NetworkInterface,
    Node,
    Pod,
    RouteTable,
    ServiceNATAttachment,
    Subnet,
    TransitGatewayRouteTable,
    Vpc,
    VpcEndpoint,
)
from juneau.control.apply import wait_gone
from juneau.control.store.interface import Busy
from tests.control.cluster import Cluster, CountingStore, node
from tests.control.controller_manifests import GATEWAY, GUEST, POOL, PROVIDER, attachment
from tests.manifests.manifest_text import backends, endpoint, ours, pod, subnet, vpc, with_ip

SHOP = (vpc("shop"), subnet("a", "shop"))


async def test_a_subnet_lists_the_address_and_the_mac_of_each_service(cluster: Cluster):
    await cluster.apply(*SHOP, pod("p", "a"))
    status = cluster.get(Subnet, "a").status
    assert 2 <= status.vni < 2**24
    assert status.gateway == "10.80.0.1"
    assert {service.name: service.address for service in status.services} == {
        "dns": "10.80.0.2",
        "ntp": "10.80.0.3",
        "proxy": "10.80.0.9",
        "hello": "10.80.0.4",
    }
    macs = {service.name: service.mac for service in status.services}
    assert len({*macs.values(), status.gateway_mac}) == 5
    assert (status.dns, status.dns_mac) == ("10.80.0.2", macs["dns"])
    assert (status.ntp, status.ntp_mac) == ("10.80.0.3", macs["ntp"])
    assert cluster.get(NetworkInterface, "p.eth0").status.address == "10.80.0.5"


async def test_a_disabled_service_takes_no_address_and_keeps_the_one_it_had(cluster: Cluster):
    off, on = (
        vpc("shop", f"{{virtualServices: {{hello: {{enabled: {enabled}}}}}}}")
        for enabled in ("false", "true")
    )

    def address() -> str:
        found = cluster.get(Subnet, "a").status.services
        return next((service.address for service in found if service.name == "hello"), "")

    await cluster.apply(off, subnet("a", "shop"), pod("p", "a"))
    assert (address(), cluster.get(NetworkInterface, "p.eth0").status.address) == ("", "10.80.0.4")
    await cluster.apply(on)
    assert address() == "10.80.0.5"
    await cluster.apply(off, pod("q", "a"))
    assert (address(), cluster.get(NetworkInterface, "q.eth0").status.address) == ("", "10.80.0.6")
    await cluster.apply(on)
    assert address() == "10.80.0.5"


@pytest.mark.parametrize("cluster", ["embedded"], indirect=True)  # Kubernetes would look for the StatefulSet
async def test_a_recreated_pod_of_a_stateful_set_keeps_its_address(cluster: Cluster):
    owner = "{apiVersion: apps/v1, kind: StatefulSet, name: db, uid: '7', controller: true}"
    await cluster.apply(*SHOP, pod("web", "a"))
    member = pod("db-0", "a").replace("{name: db-0", f"{{ownerReferences: [{owner}], name: db-0")
    await cluster.apply(member)
    await cluster.delete(Pod, "web")
    await cluster.delete(Pod, "db-0")
    await cluster.apply(pod("other", "a"), pod("another", "a"), member)
    addresses = {i.spec.pod_ref.name: i.status.address for i in cluster.objects.all(NetworkInterface)}
    assert addresses == {"db-0": "10.80.0.6", "other": "10.80.0.7", "another": "10.80.0.8"}
    assert cluster.state(NetworkInterface, "db-0.eth0").status == "True"
    for address in ("10.80.0.60", "10.80.0.60", "10.80.0.70"):  # of the StatefulSet's template
        await cluster.delete(Pod, "db-0")
        await cluster.apply(
            member.replace('/subnet: "a"', f'/subnet: "a", juneau.loutres.me/address: "{address}"')
        )
        assert cluster.get(NetworkInterface, "db-0.eth0").status.address == address


async def test_each_node_has_one_snat_address_in_a_provider_vpc(cluster: Cluster):
    await cluster.apply(node("n1", "192.0.2.1"), node("n2", "192.0.2.2"))
    await cluster.apply(vpc("shop"), subnet("a", "shop"), subnet("b", "shop", "10.80.1.0/24"))

    def sources() -> dict[str, str]:
        return {found.name: found.status.assigned_ip for found in cluster.objects.all(ServiceNATAttachment)}

    for name, place in (("a", "10.80.0"), ("b", "10.80.1")):
        await cluster.apply(vpc("shop", PROVIDER % name))
        found = sources()
        assert {found.pop("n1--shop"), found.pop("n2--shop")} == {f"{place}.5", f"{place}.6"}
        assert found == {"n1--default": "192.0.2.1", "n2--default": "192.0.2.2"}
    first = sources()["n1--shop"]
    await cluster.delete(Node, "n2")
    assert sources() == {"n1--default": "192.0.2.1", "n1--shop": first}
    await cluster.apply(vpc("shop"))
    assert sources() == {"n1--default": "192.0.2.1"}


async def test_nothing_is_allocated_in_subnet_default(cluster: Cluster):
    await cluster.apply(node("n1", "192.0.2.1"), pod("p"))
    assert cluster.state(Subnet, "default").status == "True"
    assert not [pool for pool in cluster.objects.all(AllocationPool) if pool.spec.type == "ip"]
    assert not cluster.objects.all(NetworkInterface)


@pytest.mark.parametrize(
    ("cidrs", "addresses"),
    [
        (["10.0.0.0/29"], [2, 3, 4, 5, 6]),
        (["10.0.0.0/30"], [2]),
        (["10.0.0.0/31"], [0, 1]),
        (["10.0.0.7/32"], [7]),
        (["10.0.0.8/30", "10.0.0.0/31"], [10, 0, 1]),
    ],
    ids=str,
)
def test_the_first_address_of_an_endpoint_pool_is_reserved(cidrs: list[str], addresses: list[int]):
    spec = AllocationPoolSpec(type="ip", ip=endpoint_range(tuple(map(IPv4Network, cidrs))))
    values = PoolValues(spec)
    found = [value.ip for position in range(len(values)) if (value := values.at(position))]
    assert found == [f"10.0.0.{last}" for last in addresses]
    assert values.capacity == len(addresses)


async def test_an_endpoint_keeps_its_address_when_it_gets_another_service(cluster: Cluster):
    both = (with_ip("web"), backends("web"), with_ip("api", "10.96.0.11"), backends("api", "false"))
    await cluster.apply(GUEST, *both, endpoint("first", "guest"), endpoint("e", "guest"))
    before = cluster.get(VpcEndpoint, "e").status.address
    await cluster.apply(endpoint("e", "guest").replace("web", "api"))
    assert cluster.get(VpcEndpoint, "e").status.address == before == "10.80.255.3"
    assert cluster.state(VpcEndpoint, "e").reason == "BackendUnavailable"
    await cluster.apply(backends("api"))
    assert cluster.state(VpcEndpoint, "e").reason == "Ready"


async def test_an_endpoint_gets_an_address_as_soon_as_there_is_one(cluster: Cluster):
    def addresses() -> dict[str, str]:
        return {name: cluster.get(VpcEndpoint, name).status.address for name in waiting}

    waiting = {"one", "two", "three"}
    await cluster.apply(vpc("guest", POOL % "10.80.255.1/32"), *(endpoint(name, "guest") for name in waiting))
    for _ in range(2):
        holder = next(name for name, address in addresses().items() if address == "10.80.255.1")
        waiting.remove(holder)
        states = [cluster.state(VpcEndpoint, name, "AddressAllocated").reason for name in waiting]
        assert states == ["Allocating"] * len(waiting)
        if len(waiting) > 1:
            await cluster.delete(VpcEndpoint, holder)
    await cluster.apply(vpc("guest", POOL % "10.80.255.1/32, 10.80.255.8/31"))
    assert cluster.get(VpcEndpoint, holder).status.address == "10.80.255.1"
    assert list(addresses().values()) == ["10.80.255.8"]


ROUTES = {
    "10.1.0.0/24": ("{type: vpcPeering, vpcPeering: link}", ""),
    "10.1.0.0/25": (
        "{type: vpcPeering, vpcPeering: link}",
        "no Subnet of Vpc peer has the CIDR 10.1.0.0/25: write the CIDR of one of its Subnets exactly",
    ),
    "10.2.0.0/24": ("{type: vpcPeering, vpcPeering: none}", "VpcPeering none does not exist: create it"),
    "10.3.0.0/24": (
        "{type: vpcPeering, vpcPeering: foreign}",
        "VpcPeering foreign connects Vpc peer and far, not shop: name another",
    ),
    "10.4.0.0/16": ("{type: transitGateway, transitGateway: hub}", ""),
    "10.5.0.0/16": (
        "{type: transitGateway, transitGateway: hub}",
        "TransitGatewayRouteTable hub has no route into 10.5.0.0/16: attach the Vpc that has these addresses",
    ),
    "10.6.0.0/16": (
        "{type: transitGateway, transitGateway: other}",
        "no TransitGatewayAttachment connects Vpc shop to TransitGateway other: create one",
    ),
    "10.7.0.0/16": ("{type: blackhole}", "drops packets, as asked"),
    "10.8.0.0/16": ("{type: connected}", None),
}
"""Destination → via, and the message; None: the route is ignored."""


async def test_a_bad_route_does_not_affect_the_others(cluster: Cluster):
    routes = ", ".join(f"{{dst: {dst}, via: {via}}}" for dst, (via, _) in ROUTES.items())
    await cluster.apply(
        *(
            *SHOP,
            vpc("peer"),
            subnet("b", "peer", "10.1.0.0/24"),
            vpc("far"),
            subnet("c", "far", "10.4.1.0/24"),
        ),
        ours("VpcPeering", "link", "{vpcs: [shop, peer]}"),
        ours("VpcPeering", "foreign", "{vpcs: [peer, far]}"),
        *(GATEWAY, attachment("x", "shop"), attachment("y", "far")),
        ours("RouteTable", "shop", f"{{vpc: shop, routes: [{routes}]}}"),
    )
    table = cluster.get(RouteTable, "shop")
    found = {str(route.dst): route for route in table.status.routes}
    assert found.keys() == {dst for dst, (_, text) in ROUTES.items() if text is not None} | {"10.80.0.0/24"}
    for dst, (_, text) in ROUTES.items():
        if text is not None:
            assert found[dst].state == ("Blackhole" if text else "Active"), found[dst]
            assert found[dst].message.startswith(text)
    assert found["10.1.0.0/24"].subnet == "b"
    assert table.status.is_true("Ready")
    assert cluster.state(RouteTable, "shop", "RoutesActive").message.endswith("(and 4 more)")


async def test_routes_of_a_transit_gateway(cluster: Cluster):
    static = "{dst: 10.9.0.0/16, attachment: x}, {dst: 10.80.0.0/24}, {dst: 10.7.0.0/16, attachment: none}"
    table = ours("TransitGatewayRouteTable", "hub", f"{{transitGateway: hub, routes: [{static}]}}")
    await cluster.apply(*SHOP, subnet("b", "shop", "10.80.1.0/24"), GATEWAY, attachment("x", "shop"), table)
    found = {str(r.dst): r for r in cluster.get(TransitGatewayRouteTable, "hub").status.routes}
    assert {dst: (route.origin, route.vpc, route.state, route.message) for dst, route in found.items()} == {
        "10.9.0.0/16": ("static", "shop", "Active", ""),
        "10.80.0.0/24": ("static", "", "Blackhole", "drops packets, as asked"),
        "10.7.0.0/16": ("static", "", "Blackhole", "TransitGatewayAttachment none does not exist: create it"),
        "10.80.1.0/24": ("propagated", "shop", "Active", ""),
    }


async def test_a_main_table_that_the_user_wrote_first_keeps_its_routes(cluster: Cluster):
    await cluster.stop()
    drop = "{dst: 10.7.0.0/16, via: {type: blackhole}}"
    await cluster.write(*SHOP, ours("RouteTable", "shop", f"{{vpc: shop, routes: [{drop}]}}"))
    await cluster.start()
    await cluster.settled()
    table = cluster.get(RouteTable, "shop")
    assert [str(route.dst) for route in table.status.routes] == ["10.80.0.0/24", "10.7.0.0/16"]
    assert cluster.state(Vpc, "shop").status == "True"
    await cluster.delete(Subnet, "a")
    await cluster.delete(Vpc, "shop")
    assert cluster.objects.get(RouteTable, "shop") is None


LONG = ".".join(["x" * 63] * 3 + ["y" * 61])


async def test_similar_and_long_names_do_not_collide(cluster: Cluster):
    names = ("a.b", "a-b", "a--b", "a---b", LONG, LONG[:-1] + "z")
    for name in names:
        await cluster.write(
            vpc(name, POOL % "10.81.0.0/24"), subnet(name, name), pod(name, name), endpoint(name, name)
        )
    await cluster.settled()
    for name in names:
        assert cluster.state(Vpc, name).status == "True"
        assert cluster.state(Subnet, name).status == "True"
        assert cluster.get(VpcEndpoint, name).status.address == "10.81.0.2"
    assert len(cluster.objects.all(NetworkInterface)) == len(names)
    assert all(found.status.address == "10.80.0.5" for found in cluster.objects.all(NetworkInterface))


async def test_the_same_names_work_again_at_once(cluster: Cluster):
    everything = (
        GUEST,
        subnet("a", "guest"),
        pod("p", "a"),
        with_ip("web"),
        backends("web"),
        endpoint("e", "guest"),
    )
    await cluster.apply(*everything)
    for _ in range(3):
        await cluster.stop()  # so that leftovers exist
        await cluster.store.delete(VpcEndpoint, "e")
        await cluster.store.delete(Pod, "p", "default")
        await cluster.write(pod("p", "a"), endpoint("e", "guest"))
        await cluster.start()
        await cluster.settled()
        assert cluster.state(VpcEndpoint, "e").reason == "Ready"
        await cluster.delete(VpcEndpoint, "e")
        await cluster.delete(Pod, "p")
        await cluster.delete(Subnet, "a")
        vpc_before = cluster.get(Vpc, "guest")
        await cluster.store.delete(Vpc, "guest")
        await wait_gone(cluster.store, vpc_before)
        await cluster.apply(*everything)
        assert cluster.state(VpcEndpoint, "e").reason == "Ready"
        assert cluster.get(NetworkInterface, "p.eth0").status.address == "10.80.0.5"


@pytest.mark.parametrize(("pinned", "phase"), [("", "Succeeded"), ("10.80.0.5", "Failed")])
async def test_a_finished_pod_releases_its_address(cluster: Cluster, pinned: str, phase: str):
    await cluster.apply(*SHOP, pod("p", "a", pinned))
    found = cluster.get(Pod, "p")
    status = found.status.model_copy(update={"phase": phase})
    await cluster.store.update_status(found.model_copy(update={"status": status}))
    await cluster.settled()
    await cluster.apply(pod("q", "a", "10.80.0.5"))
    assert cluster.get(NetworkInterface, "q.eth0").status.address == "10.80.0.5"


async def test_a_pod_that_started_in_another_network_is_reported(cluster: Cluster):
    """On a new node, before juneau's CNI plugin was there."""

    async def start(address: str) -> Condition:
        found = cluster.get(Pod, "p")
        status = found.status.model_copy(update={"pod_ip": address})
        await cluster.store.update_status(found.model_copy(update={"status": status}))
        await cluster.settled()
        return cluster.state(NetworkInterface, "p.eth0")

    await cluster.apply(*SHOP, pod("p", "a"))
    state = await start("10.244.0.9")
    assert (state.status, state.reason) == ("False", "PodNotInSubnet")
    assert state.message.startswith("Pod default/p has 10.244.0.9 of another network, and is not in Subnet a")
    assert (await start("10.80.0.5")).status == "True"


async def test_invalid_addresses_do_no_harm(cluster: Cluster):
    cluster.admits = False
    excluded = "{type: ip, ip: {cidrs: [10.0.0.0/30], excluded: [10.0.0.999]}}"
    await cluster.apply(
        *SHOP, ours("AllocationPool", "mine", excluded), pod("p", "a", "10.80.0.999"), pod("q", "a")
    )
    assert cluster.get(AllocationPool, "mine").status.capacity == 2
    assert (
        "10.80.0.999 is not in AllocationPool subnet-ip-a"
        in cluster.state(NetworkInterface, "p.eth0").message
    )
    assert cluster.state(NetworkInterface, "q.eth0").status == "True"


async def test_a_subnet_that_provides_source_addresses_can_be_made_again_at_once(cluster: Cluster):
    await cluster.apply(node("n1", "192.0.2.1"), vpc("shop", PROVIDER % "a"), subnet("a", "shop"))
    before = cluster.get(Subnet, "a")
    await cluster.store.delete(Subnet, "a")
    await wait_gone(cluster.store, before)
    await cluster.apply(subnet("a", "shop", "10.80.7.0/24"))
    assert cluster.state(Subnet, "a").status == "True"
    assert cluster.get(ServiceNATAttachment, "n1--shop").status.assigned_ip in ("10.80.7.4", "10.80.7.5")


class Overloaded(CountingStore):
    """Refuses the first writes, as an API server that has too much to do."""

    blames = False
    """Whether an object was reported as the cause."""

    async def _write(self, method: Callable[..., Awaitable[Any]], *args: Any, **kwargs: Any) -> Any:
        self.blames |= "ReconcileFailed" in repr(args[0])
        self.writes += 1
        if self.writes <= 10:
            raise Busy("too many requests", 0.01)
        return await method(*args, **kwargs)


async def test_an_overloaded_api_server_is_no_fault_of_the_objects():
    cluster = Cluster()
    store = Overloaded(cluster.store)
    await cluster.start(store)
    await cluster.apply(*SHOP, pod("p", "a"))
    assert cluster.state(NetworkInterface, "p.eth0").status == "True"
    assert not store.blames
    assert await cluster.stop() is None
