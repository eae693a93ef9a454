"""TransitGateways: their route tables, and the routes of VPCs that point to them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from juneau.control.api import resources as res
from juneau.control.api.resources import Key
from juneau.model.cluster import (
    Attachment,
    ClusterView,
    Route,
    RouteTable,
    TransitRoute,
    TransitTable,
    Vpc,
)
from juneau.node.features.base import Feature, Kind, is_outdated
from juneau.node.features.causes.explain_route_lookup import longest, transit_table
from juneau.node.features.causes.traced_packet import Stage, Step, TracedPacket
from juneau.node.features.tracked_lookup import Lookup
from juneau.packetplane import (
    RouteEntry,
    RouteType,
)
from juneau.packetplane.bpf import abi
from juneau.packetplane.maps import map_entries
from juneau.packetplane.maps.map_entries import MapEntry


def _transit_table(table: res.TransitGatewayRouteTable, *_: object) -> TransitTable | None:
    if not table.status.table_id:
        return None
    static = {route.dst: route for route in reversed(table.spec.routes)}  # the first for a CIDR counts
    blackholes = {dst for dst, route in static.items() if not route.attachment}
    routes = (
        TransitRoute(route.dst, route.vpc)
        if route.state == "Active"
        else TransitRoute(route.dst, "", route.message, route.dst in blackholes)
        for route in table.status.routes
    )
    return TransitTable(table.name, table.status.table_id, tuple(routes))


def _attachment(attachment: res.TransitGatewayAttachment, *_: object) -> Attachment | None:
    if not attachment.status.is_true("Ready") or is_outdated(attachment, "Ready"):
        return None
    spec = attachment.spec
    return Attachment(attachment.name, spec.vpc, spec.transit_gateway, attachment.association)


class TransitTables(Feature[int]):
    """The routes of each TransitGatewayRouteTable, keyed by the table's id."""

    kinds = (
        Kind(res.TransitGatewayRouteTable, TransitTable, _transit_table),
        Kind(res.TransitGatewayAttachment, Attachment, _attachment, condition="Ready"),
    )
    triggers = (TransitTable,)
    via = ("transitGateway",)

    def keys(self, view: ClusterView, item: TransitTable) -> Iterator[int]:
        yield item.table_id

    def tenant(self, view: ClusterView, key: int) -> str:
        return str(self.subject(view, key) or "")

    def subject(self, view: ClusterView, key: int) -> Key | None:
        table = view.transit_table_by_id.get(key)
        return Key("TransitGatewayRouteTable", table.name) if table else None

    def entries(self, cluster: Lookup, key: int) -> Iterable[MapEntry]:
        table = cluster.view.transit_table_by_id.get(key)
        routes = (_to_vpc(cluster, route) for route in (table.routes if table else ()))
        return map_entries.of_routes(abi.TRANSIT_MAP, key, routes)

    def route(self, cluster: Lookup, vpc: Vpc, route: Route) -> RouteEntry | None:
        attachment = cluster.at(ClusterView.attachment_by_ends, (vpc.name, route.target))
        table = cluster.find(TransitTable, attachment.table) if attachment else None
        return RouteEntry(route.dst, RouteType.TRANSIT, table.table_id) if table else None

    def path(self, packet: TracedPacket) -> Iterator[Step]:
        route = packet.route
        if route is not None and route.via in self.via and packet.predicted.route:
            table = transit_table(packet.view, packet.subnet, route)
            found = longest(table.routes, packet.probe.dst) if table else None
            if table and found:
                text = f"TransitGatewayRouteTable {table.name}: {found.dst} to {found.vpc or 'nowhere'}"
                yield Step(Stage.GATEWAY, text)


def _to_vpc(cluster: Lookup, route: TransitRoute) -> RouteEntry:
    """Return the entry that continues the lookup in the target Vpc's main table, or else a blackhole.

    The main table has the routes to all of the Vpc's Subnets. If it has a more specific route inside a
    Subnet, BPF drops the packets to that range.
    """
    main = cluster.find(RouteTable, route.vpc) if route.vpc else None
    if main:
        return RouteEntry(route.dst, RouteType.VPC, main.table_id)
    return RouteEntry(route.dst, RouteType.BLACKHOLE)
