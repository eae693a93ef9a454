"""Which kinds refer to which, and what happens when the target is deleted.

This table is the only place for these rules. Admission, controllers, the indexes of `Objects` and the table
in the documentation all follow it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, Literal, NamedTuple, TypeAlias

from juneau.control.api.resources import (
    AllocationClaim,
    AllocationLease,
    AllocationPool,
    DNSRecord,
    DNSZone,
    EndpointSlice,
    Key,
    NATGateway,
    NetworkEndpoint,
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
    TransitGatewayRouteTable,
    Vpc,
    VpcEndpoint,
    VpcPeering,
)

Effect: TypeAlias = Literal["refuse", "report", "delete"]
"""What deleting the target does: it is refused; the referring object stays and reports it; or the referring
object is deleted too. An object that the target *owns* is always deleted with it."""


class Reference(NamedTuple):
    kind: type[Resource]
    """The kind that refers to `target`."""
    field: str
    target: type[Resource]
    names: Callable[[Any], Iterable[str | Key]]
    """Returns the names of the targets, or their keys if they may be in another namespace."""
    effect: Effect
    required: bool = False
    """The object has no effect without the target. Admission warns if it is missing, and refuses a Pod."""
    reported: str = ""
    """With effect report: where the missing target is seen."""


REFERENCES: Final = (
    Reference(Subnet, "spec.vpc", Vpc, lambda s: (s.spec.vpc,), "refuse", required=True),
    Reference(RouteTable, "spec.vpc", Vpc, lambda t: (t.spec.vpc,), "refuse", required=True),
    Reference(VpcEndpoint, "spec.vpc", Vpc, lambda e: (e.spec.vpc,), "refuse", required=True),
    Reference(DNSZone, "spec.vpc", Vpc, lambda z: (z.spec.vpc,), "refuse", required=True),
    Reference(VpcPeering, "spec.vpcs", Vpc, lambda p: p.spec.vpcs, "refuse", required=True),
    Reference(TransitGatewayAttachment, "spec.vpc", Vpc, lambda a: (a.spec.vpc,), "refuse", required=True),
    Reference(NATGateway, "spec.vpc", Vpc, lambda g: (g.spec.vpc,), "refuse", required=True),
    Reference(ServiceNATAttachment, "spec.vpc", Vpc, lambda a: (a.spec.vpc,), "delete"),
    Reference(
        Service,
        "annotation juneau.loutres.me/vpc",
        Vpc,
        lambda s: (Key("Subnet", s.awaited_subnet) if s.awaited_subnet else s.vpc,),
        "report",
        required=True,
        reported="it reports VpcNotFound, and its VpcEndpoints ServiceVpcNotFound",
    ),
    Reference(
        Vpc,
        "spec.service.provider.natSourceSubnet",
        Subnet,
        lambda v: (v.spec.nat_source_subnet,),
        "report",
        reported="it reports ProviderSubnetMissing",
    ),
    Reference(
        Pod, "annotation juneau.loutres.me/subnet", Subnet, lambda p: (p.subnet,), "refuse", required=True
    ),
    Reference(NetworkInterface, "spec.subnet", Subnet, lambda i: (i.spec.subnet,), "refuse"),
    Reference(NetworkEndpoint, "spec.subnet", Subnet, lambda e: (e.spec.subnet,), "refuse"),
    Reference(
        Subnet, "spec.routeTable", RouteTable, lambda s: (s.spec.route_table,), "refuse", required=True
    ),
    Reference(
        RouteTable,
        "spec.routes.via.vpcPeering",
        VpcPeering,
        lambda t: [route.via.vpc_peering for route in t.spec.routes],
        "report",
        reported="its route is a Blackhole",
    ),
    Reference(
        RouteTable,
        "spec.routes.via.transitGateway",
        TransitGateway,
        lambda t: [route.via.transit_gateway for route in t.spec.routes],
        "report",
        reported="its route is a Blackhole",
    ),
    Reference(
        RouteTable,
        "spec.routes.via.natGateway",
        NATGateway,
        lambda t: [route.via.nat_gateway for route in t.spec.routes],
        "report",
        reported="its route is a Blackhole",
    ),
    Reference(
        TransitGatewayAttachment,
        "spec.transitGateway",
        TransitGateway,
        lambda a: (a.spec.transit_gateway,),
        "refuse",
        required=True,
    ),
    Reference(
        TransitGatewayRouteTable,
        "spec.transitGateway",
        TransitGateway,
        lambda t: (t.spec.transit_gateway,),
        "refuse",
        required=True,
    ),
    Reference(
        TransitGatewayAttachment,
        "spec.association, spec.propagations",
        TransitGatewayRouteTable,
        lambda a: (a.association, *a.propagations),
        "refuse",
    ),
    Reference(
        TransitGatewayRouteTable,
        "spec.routes.attachment",
        TransitGatewayAttachment,
        lambda t: [route.attachment for route in t.spec.routes],
        "report",
        reported="its route is a Blackhole",
    ),
    Reference(
        VpcEndpoint,
        "spec.service",
        Service,
        lambda e: (Key("Service", e.spec.service.name, e.spec.service.namespace),),
        "report",
        reported="it reports ServiceNotFound",
    ),
    Reference(DNSRecord, "spec.zone", DNSZone, lambda r: (r.spec.zone,), "refuse", required=True),
    Reference(
        DNSRecord,
        "spec.sources.vpcEndpoint",
        VpcEndpoint,
        lambda r: [source.vpc_endpoint.name for source in r.spec.sources if source.vpc_endpoint],
        "report",
        reported="it reports SourceNotFound",
    ),
    Reference(
        DNSRecord,
        "spec.sources.networkInterface",
        NetworkInterface,
        lambda r: [
            Key("NetworkInterface", source.network_interface.name, source.network_interface.namespace)
            for source in r.spec.sources
            if source.network_interface
        ],
        "report",
        reported="it reports SourceNotFound",
    ),
    Reference(EndpointSlice, "label kubernetes.io/service-name", Service, lambda s: (s.service,), "delete"),
    Reference(NetworkInterface, "spec.podRef", Pod, lambda i: (i.spec.pod_ref.name,), "delete"),
    Reference(NetworkEndpoint, "spec.podRef", Pod, lambda e: (e.spec.pod_ref.name,), "delete"),
    Reference(ServiceNATAttachment, "spec.nodeName", Node, lambda a: (a.spec.node_name,), "delete"),
    Reference(
        AllocationClaim,
        "spec.poolRefs",
        AllocationPool,
        lambda c: [p.name for p in c.spec.pool_refs],
        "refuse",
    ),
    Reference(AllocationLease, "spec.poolRef", AllocationPool, lambda e: (e.spec.pool_ref.name,), "refuse"),
    Reference(
        AllocationLease, "spec.claimRef", AllocationClaim, lambda e: (e.spec.claim_ref.name,), "delete"
    ),
)

PROTECTED: Final = frozenset(r.target for r in REFERENCES if r.effect == "refuse")
"""Kinds whose objects cannot be deleted while others refer to them."""

_BY_KIND: Final[dict[type[Resource], list[Reference]]] = {}
for _reference in REFERENCES:
    _BY_KIND.setdefault(_reference.kind, []).append(_reference)


def targets(resource: Resource) -> Iterator[tuple[Reference, Key]]:
    """Yield the objects that `resource` refers to."""
    for reference in _BY_KIND.get(type(resource), ()):
        for name in reference.names(resource):
            if isinstance(name, Key):
                yield reference, name
            elif name:
                namespace = resource.namespace if reference.target.namespaced else ""
                yield reference, Key(reference.target.__name__, name, namespace)
