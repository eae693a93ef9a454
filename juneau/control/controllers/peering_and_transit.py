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
    pending_message,
    ready,
)
from juneau.control.controllers.routes import (
    REQUESTED_BLACKHOLE,
    RouteProblem,
    not_found_problem,
    not_ready_problem,
    sorted_by_address,
    state_fields,
)


class VpcPeeringController(Controller[VpcPeering]):
    kind = VpcPeering

    def related(self, changed: Resource) -> Iterator[Key | Resource]:
        if isinstance(changed, Vpc):
            yield from self.objects.referring(VpcPeering, changed)

    async def reconcile(self, peering: VpcPeering) -> None:
        """Report whether the peering is ready: both Vpcs exist, and their CIDRs did not overlap when the
        peering was created or last changed.
        """
        first_vpc, second_vpc = (Key("Vpc", name) for name in peering.spec.vpcs)
        problem = self.missing_object_condition(first_vpc, second_vpc)
        if problem is None and not _was_checked_for_overlaps(peering):
            refusals = cidr_overlaps.check_connection(
                self.objects, first_vpc.name, [second_vpc], self.installation
            )
            problem = self.refusal_condition(peering, "Overlapping", refusals)
        await self.report(peering, problem or ready(True, "ReconcileSucceeded"))


def _was_checked_for_overlaps(link: VpcPeering | TransitGatewayAttachment) -> bool:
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
        """Create the gateway's default route table, which has the gateway's name, and report the result."""
        table = await self._ensure_default_table(gateway)
        if table is not None:
            await self.report(gateway, ready(True, "ReconcileSucceeded"), default_route_table=table.name)
            return

        # Another table has the name that the default table needs.
        other_table = self.objects.get(TransitGatewayRouteTable, gateway.name)
        owner_name = other_table.spec.transit_gateway if other_table else ""
        owner = "an earlier TransitGateway" if owner_name == gateway.name else f"TransitGateway {owner_name}"
        message = f"{other_table} belongs to {owner}: delete it, because the default table needs this name"
        await self.report(gateway, ready(False, "DefaultRouteTableMissing", message), default_route_table="")

    async def _ensure_default_table(self, gateway: TransitGateway) -> TransitGatewayRouteTable | None:
        """Create the gateway's default table, and return it. Return None if another table has its name."""
        existing = self.objects.get(TransitGatewayRouteTable, gateway.name)
        if existing is not None and existing.spec.transit_gateway != gateway.name:
            return None
        spec = TransitGatewayRouteTableSpec(transit_gateway=gateway.name)  # the routes are the user's
        return await self.ensure_owned(
            gateway, TransitGatewayRouteTable(metadata=ObjectMeta(name=gateway.name), spec=spec)
        )


class TransitGatewayAttachmentController(Controller[TransitGatewayAttachment]):
    kind = TransitGatewayAttachment

    def related(self, changed: Resource) -> Iterator[Key | Resource]:
        if isinstance(changed, Vpc | TransitGateway | TransitGatewayRouteTable):
            yield from self.objects.referring(TransitGatewayAttachment, changed)

    async def reconcile(self, attachment: TransitGatewayAttachment) -> None:
        """Report whether the attachment is ready: its Vpc, gateway and tables exist and fit together."""
        spec = attachment.spec
        table_names = dict.fromkeys((attachment.association, *attachment.propagations))
        required = [Key("Vpc", spec.vpc), Key("TransitGateway", spec.transit_gateway)]
        required += [Key("TransitGatewayRouteTable", name) for name in table_names]

        table_keys = sorted(attachment.tables)
        foreign_tables = inter_vpc.check_tables_belong_to_gateway(
            self.objects, spec.transit_gateway, table_keys
        )
        problem = self.missing_object_condition(*required)
        if problem is None:
            problem = self.refusal_condition(attachment, "RouteTableForeign", foreign_tables)
        if problem is None and not _was_checked_for_overlaps(attachment):
            overlaps = cidr_overlaps.check_connection(self.objects, spec.vpc, table_keys, self.installation)
            problem = self.refusal_condition(attachment, "Overlapping", overlaps)
        await self.report(attachment, problem or ready(True, "ReconcileSucceeded"))


class TransitGatewayRouteTableController(Controller[TransitGatewayRouteTable]):
    kind = TransitGatewayRouteTable
    works_while_deleted = True
    is_low_priority = True

    def related(self, changed: Resource) -> Iterator[Key | Resource]:
        """Yield the tables whose routes may depend on the object that has changed."""
        match changed:
            case TransitGatewayAttachment():
                yield from self._propagation_tables(changed)
                yield from self.objects.referring(TransitGatewayRouteTable, changed)
            case TransitGateway():
                yield from self.objects.referring(TransitGatewayRouteTable, changed)
            case Subnet():  # its route is in each table into which an attachment of its Vpc propagates
                vpc = Key("Vpc", changed.spec.vpc)
                for attachment in self.objects.referring(TransitGatewayAttachment, vpc):
                    yield from self._propagation_tables(attachment)

    def _propagation_tables(self, attachment: TransitGatewayAttachment) -> Iterator[Key]:
        return (Key("TransitGatewayRouteTable", name) for name in attachment.propagations)

    async def reconcile(self, table: TransitGatewayRouteTable) -> None:
        """Give the table its id, and write its static and propagated routes into its status."""
        claim = await self.ensure_claim(table, generated_names.TRANSIT_TABLE_IDS, "status.tableID")
        table_id = claimed_id(claim)

        # Static routes always fit. The attachments share the remaining space, so that one Vpc with many
        # Subnets cannot displace the routes of the others.
        subnets_by_attachment = [
            (attachment, self._subnets_with_vni(attachment))
            async for attachment in paced(self._propagating_attachments(table))
        ]
        subnet_counts = [len(subnets) for _, subnets in subnets_by_attachment]
        shares = _fair_shares(subnet_counts, MAX_RESOLVED_ROUTES - len(table.spec.routes))
        propagated = (
            _resolved_route(subnet.spec.cidr, attachment, origin="propagated", problem=None)
            for (attachment, subnets), share in zip(subnets_by_attachment, shares, strict=True)
            for subnet in subnets[:share]
        )

        # Of two routes to one destination the first counts, so a static route overrides a propagated one.
        routes: dict[IPv4Network, ResolvedTransitRoute] = {}
        async for route in paced(chain(self._static_routes(table), propagated)):
            routes.setdefault(route.dst, route)

        if no_gateway := self.missing_object_condition(Key("TransitGateway", table.spec.transit_gateway)):
            readiness = no_gateway
        elif not table_id:
            readiness = ready(False, "NotReady", pending_message(claim))
        else:
            readiness = ready(True, "ReconcileSucceeded")

        conditions = [readiness]
        dropped_count = sum(subnet_counts) - sum(shares)
        if dropped_count:
            text = (
                f"{MAX_RESOLVED_ROUTES + dropped_count} routes, allowed {MAX_RESOLVED_ROUTES}; the Vpcs with"
                " the most Subnets lose those with the highest addresses: use several tables"
            )
            conditions.append(condition(WITHIN_LIMITS, False, "TooManyRoutes", text))
        await self.report(table, *conditions, table_id=table_id, routes=tuple(routes.values()))

    def _static_routes(self, table: TransitGatewayRouteTable) -> Iterator[ResolvedTransitRoute]:
        """Yield the routes of the table's spec. A route whose attachment is unusable is a blackhole."""
        for route in table.spec.routes:
            name = route.attachment
            problem: RouteProblem | None
            attachment = self.objects.get(TransitGatewayAttachment, name) if name else None
            if not name:
                problem = REQUESTED_BLACKHOLE  # without an attachment, it is a blackhole on purpose
            elif attachment is None:
                problem = not_found_problem(Key("TransitGatewayAttachment", name))
            elif attachment.spec.transit_gateway != table.spec.transit_gateway:
                cause = f"{attachment} connects to TransitGateway {attachment.spec.transit_gateway}"
                problem = RouteProblem("TransitGatewayAttachmentForeign", f"{cause}: name another")
            else:
                problem = not_ready_problem(attachment)
            yield _resolved_route(route.dst, attachment, "static", problem)

    def _propagating_attachments(self, table: TransitGatewayRouteTable) -> Iterator[TransitGatewayAttachment]:
        """Yield the ready attachments that propagate their Vpc's Subnets into the table, sorted by name."""
        attachments = self.objects.referring(TransitGatewayAttachment, table)
        for attachment in sorted(attachments, key=lambda attachment: attachment.name):
            is_attached = attachment.spec.transit_gateway == table.spec.transit_gateway
            is_ready = not_ready_problem(attachment) is None
            if table.name in attachment.propagations and is_attached and is_ready:
                yield attachment

    def _subnets_with_vni(self, attachment: TransitGatewayAttachment) -> list[Subnet]:
        """Return those Subnets of the attachment's Vpc that can be routed to, sorted by address."""
        subnets = self.objects.referring(Subnet, Key("Vpc", attachment.spec.vpc))
        return sorted_by_address(subnet for subnet in subnets if subnet.status.vni)


def _fair_shares(amounts: list[int], capacity: int) -> list[int]:
    """Divide `capacity` among the amounts in `amounts` by max-min fairness, and return the shares in the same
    order. If they do not all fit, only the largest amounts are cut.
    """
    # The smallest come first, so that what they leave of an equal share goes to the larger ones.
    shares = amounts.copy()
    smallest_first = sorted(range(len(amounts)), key=lambda index: amounts[index])
    for served_count, index in enumerate(smallest_first):
        equal_share = capacity // (len(amounts) - served_count)
        shares[index] = min(amounts[index], equal_share)
        capacity -= shares[index]
    return shares


def _resolved_route(
    dst: IPv4Network,
    attachment: TransitGatewayAttachment | None,
    origin: Literal["static", "propagated"],
    problem: RouteProblem | None,
) -> ResolvedTransitRoute:
    """Return an entry for the table's `status.routes`: Active, or a Blackhole if there is a `problem`."""
    target: dict[str, Any] = {"attachment": attachment.name, "vpc": attachment.spec.vpc} if attachment else {}
    return ResolvedTransitRoute(dst=dst, origin=origin, **target, **state_fields(problem))
