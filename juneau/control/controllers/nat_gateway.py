"""Reconciles NATGateways: allocates the table id, and reports whether a route points to the gateway."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import takewhile

from juneau.control.api import generated_names
from juneau.control.api.admission import nat_gateways
from juneau.control.api.resources import (
    AUTOMATIC,
    Condition,
    Key,
    NATGateway,
    Resource,
    RouteTable,
    Subnet,
    Via,
    Vpc,
)
from juneau.control.controllers.base import Controller, claimed_id, condition, pending, ready


class NATGatewayController(Controller[NATGateway]):
    kind = NATGateway

    def related(self, changed: Resource) -> Iterator[Key | Resource]:
        match changed:
            case Vpc():
                yield from self.objects.referring(NATGateway, changed)
            case RouteTable() | Subnet():
                yield from self.objects.referring(NATGateway, Key("Vpc", changed.spec.vpc))

    async def reconcile(self, gateway: NATGateway) -> None:
        claim = await self.claim(gateway, generated_names.ROUTE_TABLE_IDS, "status.tableID")
        table_id = claimed_id(claim)
        refusals = nat_gateways.gateway(self.objects, gateway, None, self.installation)
        state = (
            self.missing(Key("Vpc", gateway.spec.vpc))
            or self.refusal(gateway, "NotAllowed", refusals)
            or (ready(True, "ReconcileSucceeded") if table_id else ready(False, "NotReady", pending(claim)))
        )
        await self.report(gateway, state, self._routed(gateway), table_id=table_id)

    def _routed(self, gateway: NATGateway) -> Condition:
        tables = (
            t for t in self.objects.referring(RouteTable, gateway) if not nat_gateways.foreign(t, gateway)
        )
        vias = (via for table in tables for via in _written_routes(table))
        if any(via.type == "natGateway" and via.nat_gateway == gateway.name for via in vias):
            return condition("Routed", True, "RouteFound")
        route = f"{{dst: 0.0.0.0/0, via: {{type: natGateway, natGateway: {gateway.name}}}}}"
        subnets = self.objects.referring(Subnet, Key("Vpc", gateway.spec.vpc))
        named = min(filter(None, (each.spec.route_table for each in subnets)), default=gateway.spec.vpc)
        hint = f"add {route} to spec.routes of RouteTable {named}"
        return condition("Routed", False, "NoRoute", f"no route points to it: {hint}")


def _written_routes(table: RouteTable) -> Iterator[Via]:
    """Yield the targets of `spec.routes`, read from the end of `status.routes`.

    They follow the automatic routes there, which may be thousands.
    """
    vias = (route.via for route in reversed(table.status.routes))
    return takewhile(lambda via: via.type not in AUTOMATIC, vias)
