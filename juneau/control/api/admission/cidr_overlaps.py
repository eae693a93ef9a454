"""Admission rules against overlapping CIDRs: within a Vpc, between connected Vpcs, and with Services.

A place is the key of a Vpc, or that of a TransitGatewayRouteTable, which stands for all Vpcs that use the
table. A Vpc's endpoint pool is the CIDRs from which its VpcEndpoints get addresses.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from ipaddress import IPv4Network
from itertools import product
from typing import Final

from juneau.control.api.admission.refusal_and_common_rules import Refusal
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.graph import vpc_connectivity
from juneau.control.api.graph.cidr_index import OwnedCidr
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import Key, Vpc
from juneau.model import policy

_NOT_UNICAST: Final = tuple(map(IPv4Network, ("0.0.0.0/8", "127.0.0.0/8", "224.0.0.0/3")))
"""The ranges in which no host can have an address (RFC 1122 section 3.2.1.3)."""


def check_unicast(field_label: str, cidr: IPv4Network) -> Iterator[Refusal]:
    """Refuse a CIDR that overlaps a range without unicast addresses, such as loopback or multicast."""
    if any(map(cidr.overlaps, _NOT_UNICAST)):
        yield Refusal(f"{field_label} {cidr}: no unicast addresses", "choose a range in 10.0.0.0/8")


def check_new_cidr(
    objects: Objects, field_label: str, new: OwnedCidr, is_relevant: Callable[[OwnedCidr], bool] | None = None
) -> Iterator[Refusal]:
    """Refuse the new CIDR of a Subnet or endpoint pool if it overlaps a Subnet or pool of its own Vpc or of a
    connected one. Two pools may overlap each other.

    `field_label` names the field in the message. If `is_relevant` is given, only the existing CIDRs for which
    it returns True are considered.
    """
    conflicts = _conflicting_cidrs(objects, new, vpc_connectivity.connected_places(objects, new.vpc))
    conflict = next(filter(is_relevant, conflicts), None)
    if conflict is None:
        return

    overlap = f"{field_label} {new.cidr} overlaps {conflict}"
    if conflict.vpc == new.vpc:
        yield Refusal(f"{overlap} of the same Vpc", "choose another range", because=(conflict.owner,))
    else:
        cause = f"{overlap} of Vpc {conflict.vpc}, which is connected to Vpc {new.vpc}"
        because = (conflict.owner, *vpc_connectivity.connection_keys(objects, new.vpc))
        yield Refusal(cause, "choose another range", because)


def check_connection(
    objects: Objects, vpc: str, places: Iterable[Key], installation: Installation
) -> Iterator[Refusal]:
    """Refuse to connect `vpc` to the Vpcs at `places` if a Subnet of one side overlaps a Subnet or endpoint
    pool of the other, or overlaps the Service CIDR while the other side has Service routing.

    A place is the key of a Vpc, or that of a TransitGatewayRouteTable, which stands for all Vpcs that use the
    table.
    """
    places = tuple(places)
    for own_cidr in objects.ranges.at(Key("Vpc", vpc)):
        for conflict in _conflicting_cidrs(objects, own_cidr, places):
            if conflict.vpc != vpc:  # a TransitGatewayRouteTable may also list the CIDRs of `vpc` itself
                cause = f"{own_cidr} of Vpc {vpc} overlaps {conflict} of Vpc {conflict.vpc}"
                because = (
                    own_cidr.owner,
                    conflict.owner,
                    *vpc_connectivity.connection_keys(objects, conflict.vpc),
                )
                yield Refusal(cause, "Vpcs with the same addresses cannot be connected", because)
                return
    yield from _check_shadowed_services(objects, vpc, places, installation)


def check_service_cidr_overlap(
    objects: Objects, new: OwnedCidr, installation: Installation
) -> Iterator[Refusal]:
    """Refuse a new Subnet that overlaps a Service CIDR if its Vpc or a connected one calls Services."""
    service_cidr = installation.service_cidr_at(new.cidr)
    if service_cidr is None:
        return
    # A place is a Vpc, or a TransitGatewayRouteTable that stands for all Vpcs which use it.
    for place in vpc_connectivity.connected_places(objects, new.vpc):
        for vpc in vpc_connectivity.vpcs_at(objects, place):
            if _has_service_routing(objects, vpc):
                cause = f"spec.cidr {new.cidr} overlaps the Service CIDR {service_cidr}"
                hint = f"Pods of Vpc {vpc} call Services there; take a range such as 10.80.0.0/24"
                yield Refusal(
                    cause,
                    hint,
                    because=(Key("Vpc", vpc), *vpc_connectivity.connection_keys(objects, new.vpc)),
                )
                return


def find_subnet_in_service_cidr(
    objects: Objects, places: Iterable[Key], installation: Installation, *, except_vpc: str = ""
) -> OwnedCidr | None:
    """Return a Subnet that overlaps a Service CIDR, or None. The search covers `places`, which are the keys
    of Vpcs, or of TransitGatewayRouteTables that stand for the Vpcs which use them. Subnets of the Vpc
    `except_vpc` are skipped.
    """
    for place, service_cidr in product(places, installation.service_cidrs):
        for owned in objects.ranges.overlapping(place, service_cidr):
            if not owned.is_pool and owned.vpc != except_vpc:
                return owned
    return None


def _conflicting_cidrs(objects: Objects, new: OwnedCidr, places: Iterable[Key]) -> Iterator[OwnedCidr]:
    """Yield the CIDRs of other objects that overlap `new`, in the Vpcs and TransitGatewayRouteTables
    `places`. Two endpoint pools may overlap each other.
    """
    for place in places:
        for other in objects.ranges.overlapping(place, new.cidr):
            if other.owner != new.owner and not (other.is_pool and new.is_pool):
                yield other


def _check_shadowed_services(
    objects: Objects, vpc: str, places: tuple[Key, ...], installation: Installation
) -> Iterator[Refusal]:
    """Refuse to connect `vpc` to the Vpcs at `places` if one side has a Subnet that overlaps a Service CIDR,
    and the other has Service routing. That Subnet would shadow the ClusterIPs that the other side calls.

    A place is the key of a Vpc, or that of a TransitGatewayRouteTable, which stands for all Vpcs that use the
    table.
    """

    def refusal(subnet: OwnedCidr, client_vpc: str, other_side: str) -> Refusal:
        cause = f"{subnet} of Vpc {subnet.vpc} would hide Services from Pods of Vpc {client_vpc}"
        hint = "Vpcs whose Subnets overlap the Service CIDR cannot be connected to Vpcs that call Services"
        connections = vpc_connectivity.connection_keys(objects, other_side)
        return Refusal(cause, hint, because=(subnet.owner, Key("Vpc", client_vpc), *connections))

    # A Subnet of the other side may shadow the Services that `vpc` calls.
    if _has_service_routing(objects, vpc):
        their_subnet = find_subnet_in_service_cidr(objects, places, installation, except_vpc=vpc)
        if their_subnet is not None:
            yield refusal(their_subnet, client_vpc=vpc, other_side=their_subnet.vpc)
            return

    # Or a Subnet of `vpc` may shadow the Services that the other side calls.
    own_subnet = find_subnet_in_service_cidr(objects, [Key("Vpc", vpc)], installation)
    if own_subnet is None:
        return
    for place in places:
        for other_vpc in vpc_connectivity.vpcs_at(objects, place):
            if other_vpc != vpc and _has_service_routing(objects, other_vpc):
                yield refusal(own_subnet, client_vpc=other_vpc, other_side=other_vpc)
                return


def _has_service_routing(objects: Objects, vpc_name: str) -> bool:
    vpc = objects.get(Vpc, vpc_name)
    return vpc is not None and policy.has_service_routing(vpc.spec)
