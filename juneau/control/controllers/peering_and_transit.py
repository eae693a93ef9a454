"""Reconciles VpcPeerings, and TransitGateways with their attachments and route tables."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import IPv4Network
from itertools import chain
from typing import Any, Literal

from juneau.base.time_slices import paced
from juneau.control.api import generated_names
from juneau.control.api.admission import cidr_overlaps, inter_vpc
from juneau.control.api.resources import (
    Key,
    ObjectMeta,
    ResolvedTransitRoute,
    Resource,
    Subnet,
    TransitGateway,
    TransitGatewayAttachment,
    TransitGatewayRouteTable,
    TransitGatewayRouteTableSpec,
    Vpc,
    VpcPeering,
)
from juneau.control.api.resources.routing_and_peering import MAX_RESOLVED_ROUTES
from juneau.control.controllers.base import (
    WITHIN_LIMITS,
    Controller,
    claimed_id,
    condition,
    pending,
    ready,
)
from juneau.control.controllers.routes import (
    REQUESTED,
    RouteProblem,
    by_address,
    not_found,
    not_ready,
    state_fields,
)


class VpcPeeringController(Controller[VpcPeering]):
    kind = VpcPeering

    def related(self, changed: Resource) -> Iterator[Key | Resource]:
        if isinstance(changed, Vpc):
            yield from self.objects.referring(VpcPeering, changed)

    async def reconcile(self, peering: VpcPeering) -> None:
        one, other = (Key("Vpc", name) for name in peering.spec.vpcs)
        problem = self.missing(one, other)
        if problem is None and not _was_checked(peering):
            refusals = cidr_overlaps.check_connection(self.objects, one.name, [other], self.installation)
            problem = self.refusal(peering, "Overlapping", refusals)
        await self.report(peering, problem or ready(True, "ReconcileSucceeded"))


def _was_checked(link: VpcPeering | TransitGatewayAttachment) -> bool:
    """Return whether a link was ready at its present generation, so that it needs no check for overlaps.

    An overlap that arises later leaves the link ready. The new Subnet is the one that is not ready.
    """
    return link.status.is_true("Ready") and link.status.observed_generation == link.metadata.generation


class TransitGatewayController(Controller[TransitGateway]):
    kind = TransitGateway
    works_while_deleted = True

    def related(self, changed: Resource) -> Iterator[Key | Resource]:
        if isinstance(changed, TransitGatewayRouteTable):
            yield Key("TransitGateway", changed.name)  # the default table, or another that has its name

    async def reconcile(self, gateway: TransitGateway) -> None:
        table = await self._ensure_default_table(gateway)
        state = ready(True, "ReconcileSucceeded")
        if table is None:
            other = self.objects.get(TransitGatewayRouteTable, gateway.name)
            owner = other.spec.transit_gateway if other else ""
            owner = f"TransitGateway {owner}" if owner != gateway.name else "an earlier TransitGateway"
            hint = "delete it, because the default table needs this name"
            state = ready(False, "DefaultRouteTableMissing", f"{other} belongs to {owner}: {hint}")
        await self.report(gateway, state, default_route_table=table.name if table else "")

    async def _ensure_default_table(self, gateway: TransitGateway) -> TransitGatewayRouteTable | None:
        found = self.objects.get(TransitGatewayRouteTable, gateway.name)
        if found is not None and found.spec.transit_gateway != gateway.name:
            return None
        spec = TransitGatewayRouteTableSpec(transit_gateway=gateway.name)  # the routes are the user's
        return await self.own(
            gateway, TransitGatewayRouteTable(metadata=ObjectMeta(name=gateway.name), spec=spec)
        )


class TransitGatewayAttachmentController(Controller[TransitGatewayAttachment]):
    kind = TransitGatewayAttachment

    def related(self, changed: Resource) -> Iterator[Key | Resource]:
        if isinstance(changed, Vpc | TransitGateway | TransitGatewayRouteTable):
            yield from self.objects.referring(TransitGatewayAttachment, changed)

    async def reconcile(self, attachment: TransitGatewayAttachment) -> None:
        needed = [Key("Vpc", attachment.spec.vpc), Key("TransitGateway", attachment.spec.transit_gateway)]
        tables = dict.fromkeys((attachment.association, *attachment.propagations))
        needed += [Key("TransitGatewayRouteTable", name) for name in tables]
        spec = attachment.spec
        used = sorted(attachment.tables)
        foreign = inter_vpc.check_tables_belong_to_gateway(self.objects, spec.transit_gateway, used)
        problem = self.missing(*needed) or self.refusal(attachment, "RouteTableForeign", foreign)
        if problem is None and not _was_checked(attachment):
            refusals = cidr_overlaps.check_connection(self.objects, spec.vpc, used, self.installation)
            problem = self.refusal(attachment, "Overlapping", refusals)
        await self.report(attachment, problem or ready(True, "ReconcileSucceeded"))


class TransitGatewayRouteTableController(Controller[TransitGatewayRouteTable]):
    kind = TransitGatewayRouteTable
    works_while_deleted = True
    last = True

    def related(self, changed: Resource) -> Iterator[Key | Resource]:
        match changed:
            case TransitGatewayAttachment():
                yield from self._tables(changed)
                yield from self.objects.referring(TransitGatewayRouteTable, changed)
            case TransitGateway():
                yield from self.objects.referring(TransitGatewayRouteTable, changed)
            case Subnet():
                vpc = Key("Vpc", changed.spec.vpc)
                for attachment in self.objects.referring(TransitGatewayAttachment, vpc):
                    yield from self._tables(attachment)

    def _tables(self, attachment: TransitGatewayAttachment) -> Iterator[Key]:
        return (Key("TransitGatewayRouteTable", name) for name in attachment.propagations)

    async def reconcile(self, table: TransitGatewayRouteTable) -> None:
        claim = await self.claim(table, generated_names.TRANSIT_TABLE_IDS, "status.tableID")
        table_id = claimed_id(claim)

        # Static routes always fit. The attachments share the remaining space, so that one Vpc with many
        # Subnets cannot displace the routes of the others.
        wanted = [(each, self._subnets(each)) async for each in paced(self._propagating(table))]
        counts = [len(subnets) for _, subnets in wanted]
        shares = _shares(counts, MAX_RESOLVED_ROUTES - len(table.spec.routes))
        propagated = (
            _route(subnet.spec.cidr, attachment, "propagated", None)
            for (attachment, subnets), share in zip(wanted, shares, strict=True)
            for subnet in subnets[:share]
        )

        # Of two routes to one destination the first counts, so a static route overrides a propagated one.
        routes: dict[IPv4Network, ResolvedTransitRoute] = {}
        async for route in paced(chain(self._static(table), propagated)):
            routes.setdefault(route.dst, route)

        if no_gateway := self.missing(Key("TransitGateway", table.spec.transit_gateway)):
            readiness = no_gateway
        elif not table_id:
            readiness = ready(False, "NotReady", pending(claim))
        else:
            readiness = ready(True, "ReconcileSucceeded")

        states = [readiness]
        missing = sum(counts) - sum(shares)
        if missing:
            text = (
                f"{MAX_RESOLVED_ROUTES + missing} routes, allowed {MAX_RESOLVED_ROUTES}; the Vpcs with"
                " the most Subnets lose those with the highest addresses: use several tables"
            )
            states.append(condition(WITHIN_LIMITS, False, "TooManyRoutes", text))
        await self.report(table, *states, table_id=table_id, routes=tuple(routes.values()))

    def _static(self, table: TransitGatewayRouteTable) -> Iterator[ResolvedTransitRoute]:
        for route in table.spec.routes:
            name = route.attachment
            problem: RouteProblem | None
            attachment = self.objects.get(TransitGatewayAttachment, name) if name else None
            if not name:
                problem = REQUESTED
            elif attachment is None:
                problem = not_found(Key("TransitGatewayAttachment", name))
            elif attachment.spec.transit_gateway != table.spec.transit_gateway:
                cause = f"{attachment} connects to TransitGateway {attachment.spec.transit_gateway}"
                problem = RouteProblem("TransitGatewayAttachmentForeign", f"{cause}: name another")
            else:
                problem = not_ready(attachment)
            yield _route(route.dst, attachment, "static", problem)

    def _propagating(self, table: TransitGatewayRouteTable) -> Iterator[TransitGatewayAttachment]:
        attachments = self.objects.referring(TransitGatewayAttachment, table)
        for attachment in sorted(attachments, key=lambda a: a.name):
            is_attached = attachment.spec.transit_gateway == table.spec.transit_gateway
            if table.name in attachment.propagations and is_attached and not not_ready(attachment):
                yield attachment

    def _subnets(self, attachment: TransitGatewayAttachment) -> list[Subnet]:
        subnets = self.objects.referring(Subnet, Key("Vpc", attachment.spec.vpc))
        return by_address(subnet for subnet in subnets if subnet.status.vni)


def _shares(wanted: list[int], capacity: int) -> list[int]:
    """Divide `capacity` among the amounts in `wanted` by max-min fairness, and return the shares in the same
    order. If they do not all fit, only the largest amounts are cut.
    """
    shares = wanted.copy()
    for served, position in enumerate(sorted(range(len(wanted)), key=wanted.__getitem__)):
        shares[position] = min(wanted[position], capacity // (len(wanted) - served))
        capacity -= shares[position]
    return shares


def _route(
    dst: IPv4Network,
    attachment: TransitGatewayAttachment | None,
    origin: Literal["static", "propagated"],
    problem: RouteProblem | None,
) -> ResolvedTransitRoute:
    target: dict[str, Any] = {"attachment": attachment.name, "vpc": attachment.spec.vpc} if attachment else {}
    return ResolvedTransitRoute(dst=dst, origin=origin, **target, **state_fields(problem))
