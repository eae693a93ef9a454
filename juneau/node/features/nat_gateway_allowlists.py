"""NATGateways: the external addresses to which each allows egress. See bpf/lib/nat_gateway.h."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network
from typing import Final

from juneau.control.api import resources as res
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import Key
from juneau.model import egress_addresses, egress_destinations
from juneau.model.cluster import ClusterView, EndpointSlice, Route, RouteTable, Service, Subnet, Vpc
from juneau.model.domain_patterns import parse_with_ports
from juneau.model.egress_destinations import AddressOwner
from juneau.model.index import Groups, Index, Named
from juneau.model.name_grants import GatewayNames, NameRule, OpenGateway, gateway_rule_id
from juneau.node import charged
from juneau.node.features import nat_flow_metrics
from juneau.node.features.base import Feature, FeatureContext, Kind
from juneau.node.features.causes import BY_SERVICE, WRONG_MAPS, Cause, Reason, explain_domain_denial
from juneau.node.features.causes.explain_route_lookup import blackhole
from juneau.node.features.causes.explain_service_failure import denied
from juneau.node.features.causes.traced_packet import Stage, Step, TracedPacket
from juneau.node.features.tracked_lookup import Lookup
from juneau.packetplane import RouteEntry, RouteType
from juneau.packetplane.bpf import abi
from juneau.packetplane.bpf.abi import PlaneCounter
from juneau.packetplane.maps import map_entries
from juneau.packetplane.maps.map_entries import COUNTERS, MapEntry
from juneau.services.metrics import Family

_EVERYWHERE: Final = IPv4Network("0.0.0.0/0")


@dataclass(frozen=True, slots=True)
class Gateway:
    name: str
    vpc: str
    table_id: int
    private: tuple[IPv4Network, ...] = ()
    """The private CIDRs that the gateway allows: those of `spec.allowedPrivateCIDRs` that the operator
    permits.
    """
    by_name: bool = False
    """Whether the gateway has `spec.allowedDomains`. It then allows only addresses that DNS has answered for
    those domains.
    """
    address: IPv4Address | None = None
    """The egress address, or None if servers see the address of the Pod's node."""

    @property
    def key(self) -> Key:
        return Key("NATGateway", self.name)

    @property
    def entry_type(self) -> RouteType:
        """The type of the entries in gateway_map that allow a destination."""
        if self.address:
            return RouteType.BY_NAME_FROM_ADDRESS if self.by_name else RouteType.FROM_ADDRESS
        return RouteType.BY_NAME if self.by_name else RouteType.GATEWAY


_BY_ID: Final = Index(Gateway, lambda gateway: gateway.table_id)
_BY_VPC: Final = Groups(Gateway, lambda gateway: gateway.vpc)


def _gateway(gateway: res.NATGateway, _: Objects, view: ClusterView) -> Gateway | None:
    """Return the view's object for a NATGateway, or None if it is being deleted or has no table id yet.

    A private CIDR that the operator forbids is left out at once, before the controller has rejected it.
    """
    table_id = _table_id(gateway)
    if not table_id:
        return None
    private = tuple(filter(view.tenancy.allows_range, gateway.spec.allowed_private_cidrs))
    by_name = gateway.spec.allowed_domains is not None
    return Gateway(gateway.name, gateway.spec.vpc, table_id, private, by_name, gateway.spec.egress_address)


def _names(gateway: res.NATGateway, *_: object) -> GatewayNames | None:
    table_id = _table_id(gateway)
    if gateway.spec.allowed_domains is None or not table_id:
        return None
    by_port: dict[int, list[str]] = {}
    for pattern, ports in map(parse_with_ports, gateway.spec.allowed_domains):
        for port in ports:
            by_port.setdefault(port, []).append(pattern)
    rules = (NameRule(gateway_rule_id(table_id, port), tuple(each)) for port, each in by_port.items())
    return GatewayNames(gateway.name, gateway.spec.vpc, tuple(rules))


def _open_gateway(gateway: res.NATGateway, *_: object) -> OpenGateway | None:
    is_open = gateway.spec.allowed_domains is None and _table_id(gateway)
    return OpenGateway(gateway.name, gateway.spec.vpc) if is_open else None


def _table_id(gateway: res.NATGateway) -> int:
    """Return the id of the gateway's table in gateway_map, or 0 if the gateway is being deleted or has no id
    yet.

    It is also 0 after `spec.allowedDomains` or `spec.egressAddress` was added or removed, until the
    controller has seen that change.
    """
    if gateway.is_deleted:
        return 0
    if gateway.spec.egress_address:
        return gateway.status.egress_table_id
    return gateway.status.table_id if gateway.spec.allowed_domains is None else gateway.status.domain_table_id


class Gateways(Feature[int]):
    """Writes the tables of allowed and blocked destinations in gateway_map. The key is a table id: that of a
    NATGateway, or GATEWAY_NEVER for the destinations that no gateway may reach.

    `NodeAddresses` writes the entries of GATEWAY_NEVER for the nodes' addresses.
    """

    kinds = (
        Kind(res.NATGateway, Gateway, _gateway),
        Kind(res.NATGateway, GatewayNames, _names),
        Kind(res.NATGateway, OpenGateway, _open_gateway),
    )
    triggers = (Gateway, Vpc, Subnet, RouteTable, Service, EndpointSlice)
    via = ("natGateway",)

    def __init__(self, context: FeatureContext) -> None:
        super().__init__(context)
        self._gateways: Collection[Gateway] = ()
        self.collectors["gateways"] = self._families

    def keys(self, view: ClusterView, item: Named) -> Iterator[int]:
        if isinstance(item, Gateway) or egress_destinations.depends_on(item):
            yield abi.GATEWAY_NEVER
        if isinstance(item, Gateway):
            yield item.table_id

    def tenant(self, view: ClusterView, key: int) -> str:
        return charged.tenant(view, view[_BY_ID].get(key))

    def entries(self, cluster: Lookup, key: int) -> Iterable[MapEntry]:
        view = cluster.view
        if key == abi.GATEWAY_NEVER:
            if not view.all(Gateway) or not egress_destinations.is_known(view):
                return ()
            return _table(key, [], [each.cidr for each in egress_destinations.ranges(view)])
        gateway = view[_BY_ID].get(key)
        if gateway is None or not cluster.used_vpc(gateway.vpc):
            return ()
        closed = egress_destinations.closed_ranges(gateway.private)
        table = _table(key, gateway.private, closed, gateway.entry_type, int(gateway.address or 0))
        return MapEntry(abi.GATEWAY_STATS_MAP, abi.u32(key), COUNTERS), *table

    def route(self, cluster: Lookup, vpc: Vpc, route: Route) -> RouteEntry | None:
        gateway = cluster.find(Gateway, route.target)
        if gateway is None or gateway.vpc != vpc.name:  # another Vpc may have created one of this name by now
            return None
        return RouteEntry(route.dst, RouteType.GATEWAY, gateway.table_id)

    # Metrics

    async def after_write(self, view: ClusterView, keys: Collection[int], *, is_all: bool) -> None:
        self._gateways = view.all(Gateway).values()

    def _families(self) -> Iterator[Family]:
        counters = self.plane.maps.opened[abi.GATEWAY_STATS_MAP]
        found = {(each.vpc, each.name): counters.get(abi.u32(each.table_id)) for each in self._gateways}
        stats: dict[tuple[str, ...], abi.EndpointStats] = {
            place: abi.EndpointStats.sum(raw) for place, raw in found.items() if raw
        }
        return nat_flow_metrics.families("gateway", "external servers", ("vpc", "gateway"), stats)

    # juneau trace

    def path(self, packet: TracedPacket) -> Iterator[Step]:
        gateway = _on_route(packet)
        if gateway:
            source = gateway.address or f"the address of node {packet.view.node}"
            text = f"{gateway.key}: from {source}"
            name = self._resolved_name(packet) if gateway.by_name else ""
            yield Step(Stage.GATEWAY, f"{text}, to {name}" if name else text, gateway.key)

    def _resolved_name(self, packet: TracedPacket) -> str:
        return self.plane.name_grants.name_of(packet.view.vpcs[packet.pod.vpc].vpc_id, packet.probe.dst)

    def cause(self, packet: TracedPacket) -> Cause | None:
        gateway = _on_route(packet)
        address = packet.probe.dst
        if gateway is None:
            return None if packet.is_at_node_ports else _not_routed(packet)
        if packet.vpc:
            text = f"the target is in Vpc {packet.vpc}, but the route to {address} points to {gateway.key}"
            return Cause(text, f"add a route by a VpcPeering or a TransitGateway, or {BY_SERVICE}")
        match packet.predicted.counter:
            case PlaneCounter.DROP_GATEWAY_FORBIDDEN:
                return _forbidden(packet)
            case PlaneCounter.DROP_GATEWAY_PRIVATE:
                return _private(packet, gateway)
            case PlaneCounter.DROP_GATEWAY_DOMAIN | PlaneCounter.DROP_GATEWAY_EXPIRED:
                listed = packet.view.all(GatewayNames).get(gateway.name)
                if not listed:
                    return WRONG_MAPS
                return explain_domain_denial.of_address(packet, listed, self._resolved_name(packet))
            case PlaneCounter.DROP_GATEWAY_NOT_READY if not egress_destinations.is_known(packet.view):
                text = "the node has not synced the cluster's addresses, so NATGateway egress fails closed"
                return Cause(text, "it needs Service default/kubernetes, and a ready Subnet default")
            case PlaneCounter.DROP_GATEWAY_NOT_READY:
                return WRONG_MAPS
            case PlaneCounter.DROP_EGRESS_ADDRESS:
                return _unusable_address(
                    packet.view, gateway, has_overlay=bool(self.plane.settings.tunnel_name)
                )
        return None


def _table(
    table_id: int,
    opened: Iterable[IPv4Network],
    closed: Iterable[IPv4Network],
    allowed: RouteType = RouteType.GATEWAY,
    egress_address: int = 0,
) -> Iterator[MapEntry]:
    """Return the entries of a gateway's table: routes of type `allowed` for the CIDRs `opened`, blackholes
    for `closed`, and a default route of type `allowed` unless either has 0.0.0.0/0.

    The default route is last, so a half-written table fails closed.
    """
    routes = [
        *(RouteEntry(cidr, allowed, egress_address) for cidr in opened),
        *(RouteEntry(cidr, RouteType.BLACKHOLE) for cidr in closed),
    ]
    if all(route.dst != _EVERYWHERE for route in routes):
        routes.append(RouteEntry(_EVERYWHERE, allowed, egress_address))
    return map_entries.of_routes(abi.GATEWAY_MAP, table_id, routes)


def _on_route(packet: TracedPacket) -> Gateway | None:
    route = packet.route
    return packet.view.all(Gateway).get(route.target) if route and route.via == "natGateway" else None


def egress_address_of(packet: TracedPacket) -> IPv4Address | None:
    gateway = _on_route(packet)
    return gateway.address if gateway else None


def _unusable_address(view: ClusterView, gateway: Gateway, *, has_overlay: bool) -> Cause:
    if not has_overlay:
        text = f"the egress address of {gateway.key} needs the overlay between nodes, which a lab lacks"
        return Cause(text, "leave spec.egressAddress out")

    owner = egress_addresses.usable(view).get(gateway.address) if gateway.address else None
    if owner is None or owner.name != gateway.vpc:
        text = f"the egress address {gateway.address} does not belong to Vpc {gateway.vpc} alone"
        return Cause(text, f"juneau describe natgateway {gateway.name}")
    return Cause(
        f"node {view.node} has not set up the egress address {gateway.address}", "see its daemon's log"
    )


def _not_routed(packet: TracedPacket) -> Cause | None:
    """Return a cause if the destination is outside the cluster, and either its route to a NATGateway is not
    active, or it has no route although the Vpc has a gateway. Otherwise return None.
    """
    view = packet.view
    address = packet.probe.dst
    route = packet.route
    if packet.vpc or egress_destinations.owner_of(view, address) or address in view.vpc_addresses:
        return None
    table = Key("RouteTable", packet.subnet.route_table)
    if route and route.declared_via == "natGateway":
        return blackhole(table, route.dst, route.problem, is_declared=False)
    gateway = min(view[_BY_VPC].get(packet.pod.vpc, ()), default=None)
    if route or gateway is None or table.name not in view.route_tables:
        return None
    via = f"{{type: natGateway, natGateway: {gateway}}}"
    advice = f"for a server outside, add {{dst: {_EVERYWHERE}, via: {via}}} to its spec.routes"
    return Cause(
        f"{table}, which Subnet {packet.subnet.name} uses, has no route to {address}",
        advice,
        Reason.NO_SUBNET,
    )


def _forbidden(packet: TracedPacket) -> Cause:
    view = packet.view
    vpc = packet.pod.vpc
    address = packet.probe.dst
    owner = egress_destinations.owner_of(view, address)
    if owner is None:
        return WRONG_MAPS
    text = f"no NATGateway forwards to {address}, because it is {owner.value}"
    match owner:
        case AddressOwner.API:
            return Cause(text, f"call kubernetes.default.svc, with spec.apiServer: true in Vpc {vpc}")
        case AddressOwner.SERVICES:
            service = view.service_by_ip.get(address)
            if service:
                return denied(view, service, vpc) or WRONG_MAPS
            return Cause(f"{text}; no Service has it", "juneau get services -A shows the addresses")
        case AddressOwner.NODE:
            return Cause(text, "use a Service without selector, with an EndpointSlice and a VpcEndpoint")
        case AddressOwner.PODS:
            return Cause(text, BY_SERVICE)
        case AddressOwner.POOL:
            return Cause(text, f"create a VpcEndpoint for the same Service in Vpc {vpc}")
    return Cause(text, "")


def _private(packet: TracedPacket, gateway: Gateway) -> Cause:
    view = packet.view
    address = packet.probe.dst
    if any(address in cidr for cidr in gateway.private):
        return WRONG_MAPS
    advice = f"for a server outside, add {address}/32 to its spec.allowedPrivateCIDRs"
    if not view.tenancy.allows_range(IPv4Network(address)):
        advice += ", after the operator has added it to tenancy.allowedServers"
    if address in view.vpc_addresses:
        advice += "; for a Pod of another Vpc, add a route by a VpcPeering or a TransitGateway"
    return Cause(f"{address} is a private address that {gateway.key} does not list", advice)
