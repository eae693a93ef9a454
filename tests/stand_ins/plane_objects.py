"""Objects of a ClusterView for tests of the packet plane. Their names follow from their ids and addresses."""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from typing import Any

from juneau.model.cluster import (
    DEFAULT_SUBNET,
    DEFAULT_VPC,
    Attachment,
    EndpointSlice,
    NatSource,
    Route,
    RouteTable,
    Service,
    ServicePort,
    SliceAddress,
    SlicePort,
    Subnet,
    TransitRoute,
    TransitTable,
    Vpc,
    VpcEndpoint,
)
from juneau.model.ids import DEFAULT_VPC_ID, Mac, Protocol, TenantId

GATEWAY_MAC = Mac("02:00:00:00:00:01")
NODE = "here"
"""The node whose view it is, unless a test has several."""
NAMESPACE = "shop"
_TRANSIT_GATEWAY = "transit"
_Address = str | IPv4Address
_Range = str | IPv4Network


def vpc_name(tenant: TenantId) -> str:
    return DEFAULT_VPC if tenant.vpc_id == DEFAULT_VPC_ID else f"vpc-{tenant.vpc_id}"


def subnet_name(tenant: TenantId) -> str:
    return DEFAULT_SUBNET if tenant.vpc_id == DEFAULT_VPC_ID else f"subnet-{tenant.subnet_id}"


def vpc(tenant: TenantId, *, is_provider: bool = False, **fields: Any) -> Vpc:
    return Vpc(vpc_name(tenant), tenant.vpc_id, subnet_name(tenant) if is_provider else "", **fields)


def subnet(tenant: TenantId, gateway: str, *, dns: str = "") -> Subnet:
    """`gateway`: its address and the prefix length, such as 10.80.0.1/24."""
    at, name = IPv4Interface(gateway), vpc_name(tenant)
    addresses = at.network, at.ip, GATEWAY_MAC, IPv4Address(dns) if dns else None
    return Subnet(subnet_name(tenant), name, tenant.subnet_id, *addresses, route_table=name)


def nat_source(tenant: TenantId, address: _Address, node: str = NODE) -> NatSource:
    return NatSource(f"{vpc_name(tenant)}.{node}", vpc_name(tenant), IPv4Address(address), node)


# Routes


def route_table(tenant: TenantId, *routes: Route) -> RouteTable:
    """Return the VPC's main table. It has the VPC's id."""
    return RouteTable(vpc_name(tenant), vpc_name(tenant), tenant.vpc_id, routes)


def route(dst: _Range, via: str, target: str = "") -> Route:
    return Route(IPv4Network(dst), via, target)


def peering(dst: _Range, peer: TenantId) -> Route:
    return route(dst, "vpcPeering", subnet_name(peer))


def transit(dst: _Range) -> Route:
    """It points to the table of the VPC's `attachment`."""
    return route(dst, "transitGateway", _TRANSIT_GATEWAY)


def attachment(tenant: TenantId, table_id: int) -> Attachment:
    return Attachment(vpc_name(tenant), vpc_name(tenant), _TRANSIT_GATEWAY, f"transit-{table_id}")


def transit_table(table_id: int, *routes: tuple[_Range, TenantId | None]) -> TransitTable:
    """Each route points to the tenant's VPC; None: it is a blackhole."""
    made = (TransitRoute(IPv4Network(dst), vpc_name(tenant) if tenant else "") for dst, tenant in routes)
    return TransitTable(f"transit-{table_id}", table_id, tuple(made))


# Services


def service(
    tenant: TenantId,
    cluster_ip: _Address,
    ports: tuple[int, int],
    backends: Iterable[_Address] = (),
    *,
    not_ready: Iterable[_Address] = (),
    protocols: tuple[Protocol, ...] = (Protocol.TCP, Protocol.UDP),
    name: tuple[str, str] | None = None,
    **fields: Any,
) -> tuple[EndpointSlice, Service]:
    """`ports`: that of the Service, and that of its backends. `name`: with the namespace in front."""
    name = name or _service_name(cluster_ip)
    addresses = (
        *(SliceAddress(IPv4Address(ip), ready=False) for ip in not_ready),
        *(SliceAddress(IPv4Address(ip)) for ip in backends),
    )
    own = tuple(ServicePort(proto.name, ports[0], proto) for proto in protocols)
    targets = tuple(SlicePort(proto.name, ports[1], proto) for proto in protocols)
    return (
        EndpointSlice(*name, name[1], targets, addresses),
        Service(*name, vpc_name(tenant), IPv4Address(cluster_ip), own, **fields),
    )


def endpoint(
    tenant: TenantId, address: _Address, cluster_ip: _Address, *, accepted: bool = True
) -> VpcEndpoint:
    name = vpc_name(tenant)
    return VpcEndpoint(f"{name}.{address}", name, IPv4Address(address), _service_name(cluster_ip), accepted)


def _service_name(cluster_ip: _Address) -> tuple[str, str]:
    return NAMESPACE, f"at-{cluster_ip}".replace(".", "-")
