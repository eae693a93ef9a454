"""Reconciles NATGateways: allocates the table id, and reports whether a route points to the gateway."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import takewhile
from typing import Final

from juneau.control.api import generated_names
from juneau.control.api.admission import egress_addresses, nat_gateways
from juneau.control.api.resources import (
    AUTOMATIC,
    AllocationClaim,
    Condition,
    Key,
    NATGateway,
    Node,
    ObjectMeta,
    Resource,
    RouteTable,
    Subnet,
    Via,
    Vpc,
)
from juneau.control.api.resources.nat_gateway import ROLLBACK_GUARD
from juneau.control.controllers.base import Controller, claimed_id, condition, pending, ready

_TABLE_ID = "status.tableID"
_DOMAIN_TABLE_ID = "status.domainTableID"
_EGRESS_TABLE_ID = "status.egressTableID"
_LOST: Final = "a rollback has removed {}: set it again, or recreate the gateway without it"


class NATGatewayController(Controller[NATGateway]):
    kind = NATGateway

    def related(self, changed: Resource) -> Iterator[Key | Resource]:
        match changed:
            case Vpc():
                yield from self.objects.referring(NATGateway, changed)
                for address in map(str, changed.spec.egress_addresses):
                    yield from self.objects.with_egress_address(NATGateway, address)
            case Node():
                for address in egress_addresses.primary_addresses(changed):
                    yield from self.objects.with_egress_address(NATGateway, address)
            case RouteTable() | Subnet():
                yield from self.objects.referring(NATGateway, Key("Vpc", changed.spec.vpc))
            case AllocationClaim() if changed.spec.attribute == ROLLBACK_GUARD:
                yield Key("NATGateway", changed.spec.resource_ref.name)

    async def reconcile(self, gateway: NATGateway) -> None:
        # With allowedDomains a gateway has the first guard, and with an egress address both.
        guard, address_guard = map(self._guard, generated_names.rollback_guards(gateway.key))

        if gateway.spec.egress_address:
            await self._allocate_with_address(gateway)
        elif address_guard and _was_pruned(gateway, address_guard, gateway.status.egress_table_id):
            await self._report_lost(gateway, "AddressLost", "spec.egressAddress")
        elif address_guard:
            await self.disown(guard or address_guard)  # each deletion queues the gateway again
        elif gateway.spec.allowed_domains is not None:
            await self._allocate_with_domains(gateway)
        elif guard and _was_pruned(gateway, guard, gateway.status.domain_table_id):
            await self._report_lost(gateway, "DomainsLost", "spec.allowedDomains")
        elif guard:
            await self.disown(guard)
        else:
            await self._allocate(gateway, _TABLE_ID)

    def _guard(self, name: str) -> AllocationClaim | None:
        claim = self.objects.get(AllocationClaim, name)
        return claim if claim and claim.spec.attribute == ROLLBACK_GUARD else None

    async def _report_lost(self, gateway: NATGateway, reason: str, field: str) -> None:
        await self.report(gateway, ready(False, reason, _LOST.format(field)), self._routed(gateway))

    async def _allocate_with_domains(self, gateway: NATGateway) -> None:
        claim = await self._allocate(gateway, _DOMAIN_TABLE_ID)
        if claim is not None and claimed_id(claim):
            name, _ = generated_names.rollback_guards(gateway.key)
            await self.own(claim, _new_guard(name, claim))

    async def _allocate_with_address(self, gateway: NATGateway) -> None:
        claim = await self._allocate(gateway, _EGRESS_TABLE_ID)
        vpc = self.objects.get(Vpc, gateway.spec.vpc)
        if claim is None or not claimed_id(claim) or vpc is None:
            return

        # The Vpc owns the guards, because an earlier controller releases the claim that it does not know.
        # The address guard comes first: without it, the other would be taken for that of allowedDomains.
        for name in reversed(generated_names.rollback_guards(gateway.key)):
            if await self.own(vpc, _new_guard(name, claim)) is None:
                return  # a released claim still has the name; its deletion queues the gateway again

    async def _allocate(self, gateway: NATGateway, attribute: str) -> AllocationClaim | None:
        """Claim a table id for the gateway, write it into the status field `attribute`, and report the
        conditions. Release the gateway's other claims. Return the claim, or None if it cannot be made yet.
        """
        claim = await self.claim(gateway, generated_names.ROUTE_TABLE_IDS, attribute)
        table_id = claimed_id(claim)
        refusals = nat_gateways.validate_nat_gateway(self.objects, gateway, None, self.installation)
        state = (
            self.missing(Key("Vpc", gateway.spec.vpc))
            or self.refusal(gateway, "NotAllowed", refusals)
            or (ready(True, "ReconcileSucceeded") if table_id else ready(False, "NotReady", pending(claim)))
        )

        await self.report(
            gateway,
            state,
            self._routed(gateway),
            table_id=table_id if attribute == _TABLE_ID else 0,
            domain_table_id=table_id if attribute == _DOMAIN_TABLE_ID else 0,
            egress_table_id=table_id if attribute == _EGRESS_TABLE_ID else 0,
        )
        await self.release(gateway, claim)
        return claim

    def _routed(self, gateway: NATGateway) -> Condition:
        tables = (
            t
            for t in self.objects.referring(RouteTable, gateway)
            if not nat_gateways.vpc_mismatch_message(t, gateway)
        )
        vias = (via for table in tables for via in _written_routes(table))
        if any(via.type == "natGateway" and via.nat_gateway == gateway.name for via in vias):
            return condition("Routed", True, "RouteFound")
        route = f"{{dst: 0.0.0.0/0, via: {{type: natGateway, natGateway: {gateway.name}}}}}"
        subnets = self.objects.referring(Subnet, Key("Vpc", gateway.spec.vpc))
        named = min(filter(None, (each.spec.route_table for each in subnets)), default=gateway.spec.vpc)
        hint = f"add {route} to spec.routes of RouteTable {named}"
        return condition("Routed", False, "NoRoute", f"no route points to it: {hint}")


def _new_guard(name: str, claim: AllocationClaim) -> AllocationClaim:
    spec = claim.spec.model_copy(update={"attribute": ROLLBACK_GUARD})
    return AllocationClaim(metadata=ObjectMeta(name=name), spec=spec)


def _was_pruned(gateway: NATGateway, guard: AllocationClaim, table_id: int) -> bool:
    """Return whether an earlier CRD has removed the guarded field. A user would have left its `table_id`."""
    return not table_id and guard.spec.resource_ref.uid == gateway.metadata.uid


def _written_routes(table: RouteTable) -> Iterator[Via]:
    """Yield the `via` of each route that users have written, the last one first.

    They are read from the end of `status.routes`, where they follow the automatic routes, which may be
    thousands.
    """
    vias = (route.via for route in reversed(table.status.routes))
    return takewhile(lambda via: via.type not in AUTOMATIC, vias)
