"""Reconciles NATGateways: allocates the table id, and reports whether a route points to the gateway."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import takewhile

from juneau.control.api import generated_names
from juneau.control.api.admission import egress_addresses, nat_gateways
from juneau.control.api.resources import (
    AUTOMATIC,
    AllocationClaim,
    Condition,
    Key,
    NATGateway,
    Node,
    Resource,
    RouteTable,
    Subnet,
    Via,
    Vpc,
)
from juneau.control.api.resources.nat_gateway import ROLLBACK_GUARD
from juneau.control.controllers.base import Controller, claimed_id, condition, pending_message, ready

_TABLE_ID = "status.tableID"
_DOMAIN_TABLE_ID = "status.domainTableID"
_EGRESS_TABLE_ID = "status.egressTableID"


class NATGatewayController(Controller[NATGateway]):
    kind = NATGateway

    def related(self, changed: Resource) -> Iterator[Key | Resource]:
        """Yield the gateways to reconcile after a change of another object."""
        match changed:
            case Vpc():
                yield from self.objects.referring(NATGateway, changed)
                for address in map(str, changed.spec.egress_addresses):
                    yield from self.objects.with_egress_address(NATGateway, address)
            case Node():  # an egress address must not be a node's own
                for address in egress_addresses.primary_addresses(changed):
                    yield from self.objects.with_egress_address(NATGateway, address)
            case RouteTable() | Subnet():  # they decide the condition Routed
                yield from self.objects.referring(NATGateway, Key("Vpc", changed.spec.vpc))
            case AllocationClaim() if changed.spec.attribute == ROLLBACK_GUARD:
                # Until it is deleted, it may have the name of the claim that the gateway needs.
                yield Key("NATGateway", changed.spec.resource_ref.name)

    async def reconcile(self, gateway: NATGateway) -> None:
        """Give the gateway a table id, and report its conditions."""
        if _has_lost_a_restriction(gateway):
            return  # it would allow too much, so it gets no id until it has that field again

        if gateway.spec.egress_address:
            await self._allocate(gateway, _EGRESS_TABLE_ID)
        elif gateway.spec.allowed_domains is not None:
            await self._allocate(gateway, _DOMAIN_TABLE_ID)
        else:
            await self._allocate(gateway, _TABLE_ID)

    async def _allocate(self, gateway: NATGateway, attribute: str) -> None:
        """Claim a table id for the gateway, write it into the status field `attribute`, and report the
        conditions. Release the gateway's other claims.
        """
        claim = await self.ensure_claim(gateway, generated_names.ROUTE_TABLE_IDS, attribute)
        table_id = claimed_id(claim)
        old_version = None  # check the gateway as admission checks a new one
        refusals = nat_gateways.validate_nat_gateway(self.objects, gateway, old_version, self.installation)
        if no_vpc := self.missing_object_condition(Key("Vpc", gateway.spec.vpc)):
            readiness = no_vpc
        elif refused := self.refusal_condition(gateway, "NotAllowed", refusals):
            readiness = refused
        elif not table_id:
            readiness = ready(False, "NotReady", pending_message(claim))
        else:
            readiness = ready(True, "ReconcileSucceeded")

        # Each kind of gateway has a status field of its own, so a node sees an id only together with the
        # restriction that it must enforce.
        await self.report(
            gateway,
            readiness,
            self._routed_condition(gateway),
            table_id=table_id if attribute == _TABLE_ID else 0,
            domain_table_id=table_id if attribute == _DOMAIN_TABLE_ID else 0,
            egress_table_id=table_id if attribute == _EGRESS_TABLE_ID else 0,
        )
        await self.release_claims(gateway, keep=[claim])

    def _routed_condition(self, gateway: NATGateway) -> Condition:
        """Return the condition Routed, which says whether a route of the gateway's Vpc points to the
        gateway.
        """
        for table in self.objects.referring(RouteTable, gateway):
            if nat_gateways.vpc_mismatch_message(table, gateway):
                continue  # a table of another Vpc cannot use the gateway
            for via in _user_route_vias(table):
                if via.type == "natGateway" and via.nat_gateway == gateway.name:
                    return condition("Routed", True, "RouteFound")

        # Suggest a table that a Subnet names, or else the Vpc's main table.
        subnets = self.objects.referring(Subnet, Key("Vpc", gateway.spec.vpc))
        table_names = [subnet.spec.route_table for subnet in subnets if subnet.spec.route_table]
        table_name = min(table_names, default=gateway.spec.vpc)
        route = f"{{dst: 0.0.0.0/0, via: {{type: natGateway, natGateway: {gateway.name}}}}}"
        hint = f"add {route} to spec.routes of RouteTable {table_name}"
        return condition("Routed", False, "NoRoute", f"no route points to it: {hint}")


def _has_lost_a_restriction(gateway: NATGateway) -> bool:
    """Return whether the gateway still lacks a field that, by its stored status, a rollback has removed."""
    readiness = gateway.status.condition("Ready")
    if readiness is None or gateway.spec.egress_address:
        return False
    if readiness.reason == "DomainsLost":
        return gateway.spec.allowed_domains is None
    return readiness.reason == "AddressLost"


def _user_route_vias(table: RouteTable) -> Iterator[Via]:
    """Yield the `via` of each route that users have written, the last one first.

    They are read from the end of `status.routes`, where they follow the automatic routes, which may be
    thousands.
    """
    vias = (route.via for route in reversed(table.status.routes))
    return takewhile(lambda via: via.type not in AUTOMATIC, vias)
