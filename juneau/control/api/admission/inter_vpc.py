"""Admission rules for VpcEndpoint, VpcPeering, and TransitGateway with its attachments and route tables."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from juneau.control.api.admission import cidr_overlaps, node_port_and_ingress, private_dns, routed_subnets
from juneau.control.api.admission.refusal_and_common_rules import Refusal, check_exists
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.ipam.pool_allocation_order import endpoint_values
from juneau.control.api.resources import (
    AllocationValue,
    Key,
    TransitGateway,
    TransitGatewayAttachment,
    TransitGatewayRouteTable,
    Vpc,
    VpcEndpoint,
    VpcPeering,
)
from juneau.model.cluster import DEFAULT_VPC


def validate_endpoint(
    objects: Objects, new: VpcEndpoint, old: VpcEndpoint | None, installation: Installation
) -> Iterator[Refusal]:
    """Yield the reasons against creating or updating a VpcEndpoint. `old` is None for a creation."""
    if old is None:
        vpc = objects.get(Vpc, new.spec.vpc)
        if vpc is not None and vpc.spec.endpoint_pool is None:
            hint = "add one with its cidrs to the Vpc first"
            yield Refusal(f"{vpc} has no spec.endpointPool", hint, because=(vpc.key,))

    # An endpoint may always keep the address that it has requested or received before.
    current_addresses = (old.spec.address, old.status.address) if old else ()
    if new.spec.address and new.spec.address not in current_addresses:
        yield from _check_requested_address(objects, new)
    yield from private_dns.check_endpoint_names(objects, new, old, installation)
    yield from node_port_and_ingress.check_endpoint(new, old)
    yield from routed_subnets.check_endpoint(new, old)


def _check_requested_address(objects: Objects, new: VpcEndpoint) -> Iterator[Refusal]:
    """Refuse a VpcEndpoint's `spec.address` that is outside its Vpc's pool, or that another endpoint uses for
    itself or for a Pod.
    """
    address = new.spec.address
    vpc = objects.get(Vpc, new.spec.vpc)
    where = f"spec.address {address}"
    hint = "choose another, or leave it out"
    if vpc is not None and vpc.spec.endpoint_pool is not None:
        pool = vpc.spec.endpoint_pool
        values = endpoint_values(pool.cidrs)
        if not values.can_allocate(AllocationValue(ip=address)):
            cidrs = ", ".join(map(str, pool.cidrs))
            yield Refusal(f"{where}: not a usable address of {vpc}'s pool {cidrs}", hint, because=(vpc.key,))
    for other in objects.endpoints_at(new.spec.vpc, address):
        if other.name != new.name and not other.is_deleted:
            yield Refusal(f"{where}: taken by {other}", hint, because=(other.key,))
    # An endpoint may also have given addresses of the same pool to its backend Pods.
    for other in objects.referring(VpcEndpoint, Key("Vpc", new.spec.vpc)):
        for pod_address in other.status.pod_addresses:
            is_in_use = pod_address.freed_at is None and not other.is_deleted
            if pod_address.address == address and is_in_use:
                yield Refusal(f"{where}: taken by {other} for a Pod", hint, because=(other.key,))


def validate_peering(
    objects: Objects, new: VpcPeering, old: VpcPeering | None, installation: Installation
) -> Iterator[Refusal]:
    """Refuse a new VpcPeering that names Vpc `default`, repeats another peering, or joins
    overlapping CIDRs.
    """
    if old is not None:  # its spec is immutable
        return
    one, other = new.spec.vpcs
    yield from _refuse_default_vpc(*new.spec.vpcs)
    if one == other:
        yield Refusal(f"spec.vpcs: both are Vpc {one}", "name two different Vpcs")
        return
    peerings = objects.referring(VpcPeering, Key("Vpc", one))
    duplicate = next((peering for peering in peerings if peering.spec.peer_of(one) == other), None)
    if duplicate is not None:
        yield Refusal(
            f"{duplicate} connects Vpc {one} and Vpc {other} already",
            f"use {duplicate}",
            because=(duplicate.key,),
        )
    else:
        yield from cidr_overlaps.check_connection(objects, one, [Key("Vpc", other)], installation)


def _refuse_default_vpc(*vpcs: str) -> Iterator[Refusal]:
    if DEFAULT_VPC in vpcs:
        cause = f"Vpc {DEFAULT_VPC} is the cluster network, which juneau cannot connect to others"
        yield Refusal(cause, "share a Service, or create a VpcEndpoint")


def validate_attachment(
    objects: Objects,
    new: TransitGatewayAttachment,
    old: TransitGatewayAttachment | None,
    installation: Installation,
) -> Iterator[Refusal]:
    """Refuse a TransitGatewayAttachment that repeats another, uses tables that are missing or belong to
    another gateway, or joins overlapping CIDRs.
    """
    gateway = new.spec.transit_gateway
    yield from _refuse_default_vpc(new.spec.vpc)
    if old is None:
        for other in objects.referring(TransitGatewayAttachment, Key("Vpc", new.spec.vpc)):
            if other.spec.transit_gateway == gateway:
                cause = f"{other} connects Vpc {new.spec.vpc} to TransitGateway {gateway} already"
                yield Refusal(cause, f"change {other} instead", because=(other.key,))
    added_tables = sorted(new.tables - (old.tables if old else frozenset()))
    yield from check_tables_belong_to_gateway(objects, gateway, added_tables)
    for key in added_tables:
        # The default table has the gateway's name. It need not exist yet, because a controller creates it.
        if key.name != gateway:
            field = "spec.association" if key.name == new.association else "spec.propagations"
            refusal = check_exists(objects, field, key)
            if refusal:
                yield refusal
    yield from cidr_overlaps.check_connection(objects, new.spec.vpc, added_tables, installation)


def check_tables_belong_to_gateway(
    objects: Objects, gateway: str, tables: Iterable[Key]
) -> Iterator[Refusal]:
    """Refuse each of the `tables` that exists and belongs to another TransitGateway than `gateway`."""
    for key in tables:
        table = objects.get(TransitGatewayRouteTable, key.name)
        if table is not None and table.spec.transit_gateway != gateway:
            cause = f"{table} belongs to TransitGateway {table.spec.transit_gateway}, not to {gateway}"
            yield Refusal(cause, "name a table of the same gateway", because=(table.key,))


def validate_transit_gateway(
    objects: Objects, new: TransitGateway, old: TransitGateway | None, _: Installation
) -> Iterator[Refusal]:
    """Refuse a new TransitGateway if another gateway's table has its name, which its default table needs."""
    if old is not None:
        return
    table = objects.get(TransitGatewayRouteTable, new.name)
    if table is not None and table.spec.transit_gateway != new.name:
        owner = table.spec.transit_gateway
        cause = f"{table} of TransitGateway {owner} has the name that the default table needs"
        yield Refusal(cause, "choose another name for the gateway", because=(table.key,))


def validate_transit_table(
    objects: Objects, new: TransitGatewayRouteTable, old: TransitGatewayRouteTable | None, _: Installation
) -> Iterator[Refusal]:
    """Refuse a new table with the name of another TransitGateway, whose default table needs that name."""
    if old is not None:
        return
    gateway = objects.get(TransitGateway, new.name)
    if gateway is not None and gateway.name != new.spec.transit_gateway:
        yield Refusal(
            f"the default table of {gateway} has this name", "choose another name", because=(gateway.key,)
        )
