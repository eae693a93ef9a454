"""What operators see: the VpcEndpoint document's example, and every reason of every condition."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import NamedTuple, TypeAlias

import pytest
import yaml

from juneau.control.api.resources import (
    AllocationClaim,
    AllocationPool,
    DNSRecord,
    DNSZone,
    NetworkInterface,
    Node,
    Pod,
    Resource,
    RouteTable,
    Service,
    ServiceNATAttachment,
    Subnet,
    TransitGateway,
    TransitGatewayAttachment,
    Vpc,
    VpcEndpoint,
    VpcPeering,
)
from tests.control.cluster import Cluster, node
from tests.control.controller_manifests import (
    GATEWAY,
    GUEST,
    ONE_IP,
    POOL,
    PROVIDER,
    ZONE,
    attachment,
    record,
)
from tests.control.vpc_endpoint_example import DOCUMENT, DOCUMENT_ROUTES, is_part
from tests.manifests.manifest_text import backends, endpoint, ours, pod, service, subnet, vpc, with_ip


async def test_the_example_of_the_vpcendpoint_document(cluster: Cluster):
    await cluster.apply(DOCUMENT, with_ip("nginx"), backends("nginx"))
    found = cluster.get(VpcEndpoint, "nginx")
    assert found.status.address == "10.80.255.2"
    assert found.status.allocation_claim == "vpc-endpoint-ip-guest-vpc--vpcendpoint--nginx--status-address"
    assert {c.type: (c.status, c.reason) for c in found.status.conditions} == {
        "AddressAllocated": ("True", "Allocated"),
        "ServiceAccepted": ("True", "Accepted"),
        "Ready": ("True", "Ready"),
    }
    assert is_part(yaml.safe_load(DOCUMENT_ROUTES), cluster.get(RouteTable, "guest-vpc").to_json())


async def test_an_endpoint_reports_ports_of_unsupported_protocols(cluster: Cluster):
    ports = "[{name: a, port: 80}, {name: b, port: 3868, protocol: SCTP}]"
    web = service("web", f"{{clusterIP: 10.96.0.10, ports: {ports}}}")
    await cluster.apply(GUEST, web, backends("web"), endpoint("e", "guest"))
    for condition in ("ServiceAccepted", "Ready"):
        state = cluster.state(VpcEndpoint, "e", condition)
        assert (state.status, state.message) == (
            "True",
            "Service default/web cannot be reached at 3868/SCTP: only TCP and UDP are supported",
        )


Step: TypeAlias = str | Node | Callable[[Cluster], Awaitable[None]]
"""Objects to apply, or something else that happens."""


class Case(NamedTuple):
    kind: type[Resource]
    name: str
    type: str
    reason: str
    steps: tuple[Step, ...]
    message: str = ""
    """A part of it."""


def deleted(kind: type[Resource], name: str) -> Step:
    return lambda cluster: cluster.delete(kind, name)


async def webhooks_down(cluster: Cluster) -> None:
    cluster.admits = False


def forbidden(kind: type[Resource]) -> Step:
    async def step(cluster: Cluster) -> None:
        cluster.forbidden = kind

    return step


def numbers(pool: str, last: int) -> str:
    return ours("AllocationPool", pool, f"{{type: number, number: {{min: 2, max: {last}}}}}")


CONSUMER = "{service: {consume: true}}"
WEB = with_ip("web")
STUCK = pod("p", "a").replace("name: p", "name: p, finalizers: [example.org/backup]")


def peering(one: str, other: str) -> str:
    return ours("VpcPeering", "link", f"{{vpcs: [{one}, {other}]}}")


INTERFACE_OF_P = "{networkInterface: {namespace: default, name: p.eth0}}"


CASES = [
    Case(VpcEndpoint, "e", "AddressAllocated", "Allocated", (GUEST, endpoint("e", "guest"))),
    Case(
        VpcEndpoint,
        "e",
        "AddressAllocated",
        "VpcUnavailable",
        (webhooks_down, endpoint("e", "guest")),
        "Vpc guest does not exist: create it",
    ),
    Case(
        VpcEndpoint,
        "e",
        "AddressAllocated",
        "EndpointPoolNotConfigured",
        (webhooks_down, GUEST, endpoint("e", "guest"), vpc("guest")),
        "Vpc guest has no spec.endpointPool: add one",
    ),
    Case(
        VpcEndpoint,
        "late",
        "AddressAllocated",
        "Allocating",
        (vpc("guest", POOL % "10.80.255.1/32"), endpoint("e", "guest"), endpoint("late", "guest")),
        "add a CIDR to spec.endpointPool of Vpc guest, or delete a VpcEndpoint",
    ),
    Case(VpcEndpoint, "e", "ServiceAccepted", "Accepted", (GUEST, WEB, endpoint("e", "guest"))),
    Case(
        VpcEndpoint,
        "e",
        "ServiceAccepted",
        "VpcUnavailable",
        (webhooks_down, WEB, endpoint("e", "guest")),
        "Vpc guest does not exist: create it",
    ),
    Case(
        VpcEndpoint,
        "e",
        "ServiceAccepted",
        "ServiceNotFound",
        (GUEST, WEB, endpoint("e", "guest"), deleted(Service, "web")),
        "Service default/web does not exist: create it, or name another in spec.service",
    ),
    Case(
        VpcEndpoint,
        "e",
        "ServiceAccepted",
        "ClusterIPUnavailable",
        (GUEST, service("web", "{clusterIP: None}"), endpoint("e", "guest")),
        "Service default/web has no ClusterIP: name a Service that is neither headless nor ExternalName",
    ),
    Case(
        VpcEndpoint,
        "e",
        "ServiceAccepted",
        "ServiceVpcNotFound",
        (GUEST, vpc("shop"), with_ip("web", owner="shop"), endpoint("e", "guest"), deleted(Vpc, "shop")),
        "Service default/web belongs to Vpc shop, which does not exist: create it, or correct the annotation",
    ),
    Case(
        VpcEndpoint,
        "e",
        "ServiceAccepted",
        "ServiceRoutingDisabled",
        (GUEST, vpc("shop"), with_ip("web", owner="shop"), endpoint("e", "guest")),
        "belongs to Vpc shop, which has no Service routing: set spec.service.provider.natSourceSubnet in",
    ),
    Case(
        VpcEndpoint,
        "e",
        "ServiceAccepted",
        "NotAServiceProvider",
        (GUEST, vpc("shop", CONSUMER), with_ip("web", owner="shop"), endpoint("e", "guest")),
        "is no provider: set spec.service.provider.natSourceSubnet in Vpc shop, but first check",
    ),
    Case(VpcEndpoint, "e", "Ready", "Ready", (GUEST, WEB, backends("web"), endpoint("e", "guest"))),
    Case(VpcEndpoint, "e", "Ready", "VpcUnavailable", (webhooks_down, endpoint("e", "guest")), "create it"),
    Case(
        VpcEndpoint,
        "e",
        "Ready",
        "EndpointPoolNotConfigured",
        (webhooks_down, WEB, vpc("guest"), endpoint("e", "guest")),
        "add one with its cidrs",
    ),
    Case(
        VpcEndpoint,
        "late",
        "Ready",
        "AddressPending",
        (vpc("guest", POOL % "10.80.255.1/32"), endpoint("e", "guest"), endpoint("late", "guest")),
        "all 1 addresses of AllocationPool vpc-endpoint-ip-guest are in use",
    ),
    Case(VpcEndpoint, "e", "Ready", "ServiceNotAccepted", (GUEST, endpoint("e", "guest")), "create it"),
    Case(
        VpcEndpoint,
        "e",
        "Ready",
        "BackendUnavailable",
        (GUEST, WEB, backends("web"), endpoint("e", "guest"), backends("web", "false")),
        "no ready Pod of Vpc default is behind Service default/web: check its selector, and those Pods",
    ),
    Case(  # the Service selects a Pod of another Vpc
        VpcEndpoint,
        "e",
        "Ready",
        "BackendUnavailable",
        (GUEST, subnet("a", "guest"), WEB, pod("p", "a"), backends("web", pod="p"), endpoint("e", "guest")),
        "no ready Pod of Vpc default is behind Service default/web: check its selector, and those Pods",
    ),
    Case(
        VpcEndpoint,
        "e",
        "Ready",
        "BackendUnavailable",
        (
            GUEST,
            service("web", "{clusterIP: 10.96.0.10, ports: [{port: 3868, protocol: SCTP}]}"),
            backends("web"),
            endpoint("e", "guest"),
        ),
        "only TCP and UDP are supported",
    ),
    Case(Vpc, "shop", "Ready", "ReconcileSucceeded", (vpc("shop"),)),
    Case(
        Vpc,
        "shop",
        "Ready",
        "Deleting",
        (
            vpc("shop"),
            subnet("a", "shop"),
            STUCK,
            deleted(Pod, "p"),
            deleted(Subnet, "a"),
            deleted(Vpc, "shop"),
        ),
        "waits until Subnet a is deleted, which uses it (spec.vpc)",
    ),
    Case(
        Vpc,
        "shop",
        "Ready",
        "MainRouteTableNotReady",
        (numbers("route-table-id", 2), vpc("shop")),
        "RouteTable shop is not ready: see its conditions",
    ),
    Case(
        Vpc,
        "shop",
        "Ready",
        "MainRouteTableMissing",
        (webhooks_down, vpc("other"), ours("RouteTable", "shop", "{vpc: other}"), vpc("shop")),
        "RouteTable shop belongs to Vpc other: delete it, because the main table needs this name",
    ),
    Case(
        Vpc,
        "shop",
        "Ready",
        "NotReady",
        (numbers("vpc-id", 2), vpc("other"), vpc("shop")),
        "all 1 ids of AllocationPool vpc-id are in use: raise its spec.number.max",
    ),
    Case(
        Vpc,
        "shop",
        "Ready",
        "ReconcileFailed",
        (forbidden(RouteTable), vpc("shop")),
        "RouteTable shop is forbidden by policy",
    ),
    Case(
        Vpc,
        "shop",
        "Ready",
        "ProviderSubnetMissing",
        (vpc("shop", PROVIDER % "a"),),
        "Subnet a does not exist: create it, or name another in spec.service.provider.natSourceSubnet",
    ),
    Case(
        Vpc,
        "shop",
        "Ready",
        "ProviderSubnetForeign",
        (vpc("other"), subnet("a", "other"), vpc("shop", PROVIDER % "a")),
        "Subnet a is in Vpc other: name a Subnet of Vpc shop in spec.service.provider.natSourceSubnet",
    ),
    Case(Subnet, "a", "Ready", "ReconcileSucceeded", (vpc("shop"), subnet("a", "shop"))),
    Case(
        Subnet,
        "a",
        "Ready",
        "Deleting",
        (vpc("shop"), subnet("a", "shop"), STUCK, deleted(Pod, "p"), deleted(Subnet, "a")),
        "waits until Pod default/p is deleted, which uses it",
    ),
    Case(
        Subnet,
        "b",
        "Ready",
        "Overlapping",
        (vpc("shop"), subnet("a", "shop"), webhooks_down, subnet("b", "shop", "10.80.0.128/25")),
        "has addresses of Subnet a, which is older: delete one of the two",
    ),
    Case(
        Subnet,
        "a",
        "Ready",
        "VpcNotFound",
        (webhooks_down, subnet("a", "shop")),
        "Vpc shop does not exist: create it",
    ),
    Case(
        Subnet,
        "b",
        "Ready",
        "VpcNotReady",
        (numbers("vpc-id", 2), vpc("other"), vpc("shop"), subnet("b", "shop")),
        "Vpc shop is not ready (it has no id yet): see its conditions",
    ),
    Case(
        Subnet,
        "a",
        "Ready",
        "NotReady",
        (numbers("subnet-vni", 2), vpc("shop"), subnet("a", "shop")),
        "all 1 ids of AllocationPool subnet-vni are in use",
    ),
    Case(
        Subnet,
        "a",
        "Ready",
        "ReconcileFailed",
        (vpc("shop"), forbidden(AllocationPool), subnet("a", "shop")),
        "AllocationPool subnet-ip-a is forbidden by policy",
    ),
    Case(RouteTable, "shop", "Ready", "ReconcileSucceeded", (vpc("shop"),)),
    Case(
        RouteTable,
        "shop",
        "Ready",
        "NotReady",
        (numbers("route-table-id", 2), vpc("shop")),
        "all 1 ids of AllocationPool route-table-id are in use",
    ),
    Case(
        RouteTable,
        "t",
        "Ready",
        "VpcNotFound",
        (webhooks_down, ours("RouteTable", "t", "{vpc: shop}")),
        "Vpc shop does not exist: create it",
    ),
    Case(RouteTable, "shop", "RoutesActive", "AllActive", (vpc("shop"), subnet("a", "shop"))),
    Case(
        RouteTable,
        "shop",
        "RoutesActive",
        "Blackhole",
        (
            vpc("shop"),
            ours("RouteTable", "shop", "{vpc: shop, routes: [{dst: 10.9.0.0/24, via: %s}]}")
            % "{type: vpcPeering, vpcPeering: link}",
        ),
        "10.9.0.0/24: VpcPeering link does not exist: create it",
    ),
    Case(
        AllocationClaim,
        "subnet-vni--subnet--a--status-vni",
        "Ready",
        "Allocated",
        (vpc("shop"), subnet("a", "shop")),
    ),
    Case(
        AllocationClaim,
        "subnet-vni--subnet--a--status-vni",
        "Ready",
        "Pending",
        (numbers("subnet-vni", 2), vpc("shop"), subnet("a", "shop")),
        "all 1 ids of AllocationPool subnet-vni are in use",
    ),
    Case(
        AllocationClaim,
        "subnet-ip-a--networkinterface--default--q.eth0--status-address",
        "Ready",
        "AllocationFailed",
        (vpc("shop"), subnet("a", "shop"), pod("p", "a"), webhooks_down, pod("q", "a", "10.80.0.5")),
        "10.80.0.5 is taken by Pod default/p: ask for another, or delete Pod default/p",
    ),
    Case(AllocationPool, "vpc-id", "Ready", "ReconcileSucceeded", ()),
    Case(
        AllocationPool,
        "vpc-endpoint-ip-guest",
        "Ready",
        "Exhausted",
        (vpc("guest", POOL % "10.80.255.1/32"), endpoint("e", "guest")),
        "add a CIDR to spec.endpointPool of Vpc guest",
    ),
    Case(
        NetworkInterface,
        "p.eth0",
        "Ready",
        "ReconcileSucceeded",
        (vpc("shop"), subnet("a", "shop"), pod("p", "a")),
    ),
    Case(
        NetworkInterface,
        "q.eth0",
        "Ready",
        "AddressPending",
        (vpc("shop"), subnet("a", "shop"), pod("p", "a"), webhooks_down, pod("q", "a", "10.80.0.5")),
        "10.80.0.5 is taken by Pod default/p",
    ),
    Case(
        NetworkInterface,
        "p.eth0",
        "Ready",
        "SubnetNotReady",
        (numbers("subnet-vni", 2), vpc("shop"), subnet("a", "shop"), pod("p", "a")),
        "Subnet a is not ready: see its conditions",
    ),
    Case(
        ServiceNATAttachment,
        "n1--shop",
        "Ready",
        "ReconcileSucceeded",
        (node("n1", "192.0.2.1"), vpc("shop", PROVIDER % "a"), subnet("a", "shop")),
    ),
    Case(
        ServiceNATAttachment,
        "n1--shop",
        "Ready",
        "AddressPending",
        (node("n1", "192.0.2.1"), vpc("shop", PROVIDER % "a")),
        "Vpc shop has no Subnet a: see the conditions of the Vpc",
    ),
    Case(VpcPeering, "link", "Ready", "ReconcileSucceeded", (vpc("a"), vpc("b"), peering("a", "b"))),
    Case(
        VpcPeering,
        "link",
        "Ready",
        "VpcNotFound",
        (webhooks_down, vpc("a"), peering("a", "b")),
        "Vpc b does not exist: create it",
    ),
    Case(TransitGateway, "hub", "Ready", "ReconcileSucceeded", (GATEWAY,)),
    Case(
        TransitGateway,
        "hub",
        "Ready",
        "DefaultRouteTableMissing",
        (
            webhooks_down,
            ours("TransitGateway", "other", "{}"),
            ours("TransitGatewayRouteTable", "hub", "{transitGateway: other}"),
            GATEWAY,
        ),
        "TransitGatewayRouteTable hub belongs to TransitGateway other: delete it",
    ),
    Case(
        TransitGatewayAttachment,
        "x",
        "Ready",
        "ReconcileSucceeded",
        (GATEWAY, vpc("a"), attachment("x", "a")),
    ),
    Case(
        TransitGatewayAttachment,
        "x",
        "Ready",
        "VpcNotFound",
        (webhooks_down, GATEWAY, attachment("x", "a")),
        "Vpc a does not exist: create it",
    ),
    Case(
        TransitGatewayAttachment,
        "x",
        "Ready",
        "TransitGatewayNotFound",
        (webhooks_down, vpc("a"), attachment("x", "a")),
        "TransitGateway hub does not exist: create it",
    ),
    Case(
        TransitGatewayAttachment,
        "x",
        "Ready",
        "TransitGatewayRouteTableNotFound",
        (webhooks_down, GATEWAY, vpc("a"), attachment("x", "a", ", association: t")),
        "TransitGatewayRouteTable t does not exist: create it",
    ),
    Case(DNSZone, "z", "Ready", "Ready", (GUEST, ZONE)),
    Case(DNSZone, "z", "Ready", "VpcNotFound", (webhooks_down, ZONE), "Vpc guest does not exist: create it"),
    Case(
        DNSZone,
        "z2",
        "Ready",
        "DuplicateZone",
        (GUEST, ZONE, webhooks_down, ours("DNSZone", "z2", "{vpc: guest, domain: internal}")),
        "DNSZone z has the domain internal too and is older: delete one of the two",
    ),
    Case(DNSRecord, "www", "Ready", "Ready", (GUEST, ZONE, record("www", "{ip: 10.80.0.9}"))),
    Case(
        DNSRecord,
        "www",
        "Ready",
        "ZoneNotFound",
        (webhooks_down, record("www", "{ip: 10.80.0.9}")),
        "DNSZone z does not exist: create it",
    ),
    Case(
        DNSRecord,
        "www",
        "Ready",
        "ZoneNotReady",
        (webhooks_down, ZONE, record("www", "{ip: 10.80.0.9}")),
        "DNSZone z is not ready: see its conditions",
    ),
    Case(
        DNSRecord,
        "www2",
        "Ready",
        "DuplicateRecord",
        (GUEST, ZONE, record("www", ONE_IP), webhooks_down, record("www2", ONE_IP)),
        "DNSRecord www has the name www too and is older: delete one of the two",
    ),
    Case(
        DNSRecord,
        "www",
        "Ready",
        "SourceNotFound",
        (GUEST, ZONE, record("www", f"{ONE_IP}, {{vpcEndpoint: {{name: e}}}}")),
        "VpcEndpoint e does not exist: create it, or name another in vpcEndpoint",
    ),
    Case(
        DNSRecord,
        "www",
        "Ready",
        "SourceVpcMismatch",
        (GUEST, ZONE, vpc("shop"), subnet("a", "shop"), pod("p", "a"), record("www", INTERFACE_OF_P)),
        "NetworkInterface default/p.eth0 is in Vpc shop, but the zone is in Vpc guest: name another",
    ),
    Case(
        DNSRecord,
        "www",
        "Ready",
        "InvalidSource",
        (
            *(GUEST, ZONE, ours("NetworkInterface", "p.eth0", "{subnet: none, podRef: {name: p}}")),
            record("www", INTERFACE_OF_P),
        ),
        "NetworkInterface default/p.eth0 is in Subnet none, which does not exist: create it",
    ),
]


@pytest.mark.parametrize("case", CASES, ids=lambda case: f"{case.kind.__name__} {case.type} {case.reason}")
async def test_each_reason_says_what_to_do(cluster: Cluster, case: Case):
    for step in case.steps:
        await (cluster.apply(step) if isinstance(step, str | Node) else step(cluster))
    await cluster.settled()
    found = cluster.state(case.kind, case.name, case.type)
    works = not case.message or case.reason == "Deleting"
    assert (found.reason, found.status) == (case.reason, str(works))
    assert case.message in found.message
    assert found.observed_generation == cluster.get(case.kind, case.name).metadata.generation
    if case.reason == "ReconcileFailed":
        await cluster.stop()
        cluster.forbidden = None
        await cluster.start()
        await cluster.settled()
        assert cluster.state(case.kind, case.name).reason == "ReconcileSucceeded"
