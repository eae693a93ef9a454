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


def check_unicast(what: str, cidr: IPv4Network) -> Iterator[Refusal]:
    if any(map(cidr.overlaps, _NOT_UNICAST)):
        yield Refusal(f"{what} {cidr}: no unicast addresses", "choose a range in 10.0.0.0/8")


def check_new_cidr(
    objects: Objects, what: str, new: OwnedCidr, counts: Callable[[OwnedCidr], bool] | None = None
) -> Iterator[Refusal]:
    """Refuse the new CIDR of a Subnet or endpoint pool if it overlaps a Subnet or pool of its own Vpc or of a
    connected one. Two pools may overlap each other.

    `what` names the field in the message. If `counts` is given, only the existing CIDRs for which it returns
    True are considered.
    """
    found = next(
        filter(counts, _conflicting_cidrs(objects, new, vpc_connectivity.connected_places(objects, new.vpc))),
        None,
    )
    if found is not None and found.vpc == new.vpc:
        cause = f"{what} {new.cidr} overlaps {found} of the same Vpc"
        yield Refusal(cause, "choose another range", (found.owner,))
    elif found is not None:
        where = f"of Vpc {found.vpc}, which is connected to Vpc {new.vpc}"
        because = (found.owner, *vpc_connectivity.connection_keys(objects, new.vpc))
        yield Refusal(f"{what} {new.cidr} overlaps {found} {where}", "choose another range", because)


def check_connection(
    objects: Objects, vpc: str, places: Iterable[Key], installation: Installation
) -> Iterator[Refusal]:
    """Refuse to connect `vpc` to the Vpcs at `places` if a Subnet of one side overlaps a Subnet or endpoint
    pool of the other, or overlaps the Service CIDR while the other side has Service routing.
    """
    places = tuple(places)
    for own in objects.ranges.at(Key("Vpc", vpc)):
        for found in _conflicting_cidrs(objects, own, places):
            if found.vpc != vpc:
                cause = f"{own} of Vpc {vpc} overlaps {found} of Vpc {found.vpc}"
                because = (own.owner, found.owner, *vpc_connectivity.connection_keys(objects, found.vpc))
                yield Refusal(cause, "Vpcs with the same addresses cannot be connected", because)
                return
    yield from _check_shadowed_services(objects, vpc, places, installation)


def check_service_cidr_overlap(
    objects: Objects, new: OwnedCidr, installation: Installation
) -> Iterator[Refusal]:
    """Refuse a new Subnet that overlaps a Service CIDR if its Vpc or a connected one calls Services."""
    services = installation.service_cidr_at(new.cidr)
    if services is None:
        return
    for place in vpc_connectivity.connected_places(objects, new.vpc):
        for vpc in vpc_connectivity.vpcs_at(objects, place):
            if _has_service_routing(objects, vpc):
                cause = f"spec.cidr {new.cidr} overlaps the Service CIDR {services}"
                hint = f"Pods of Vpc {vpc} call Services there; take a range such as 10.80.0.0/24"
                yield Refusal(
                    cause, hint, (Key("Vpc", vpc), *vpc_connectivity.connection_keys(objects, new.vpc))
                )
                return


def find_subnet_in_service_cidr(
    objects: Objects, places: Iterable[Key], installation: Installation, *, but: str = ""
) -> OwnedCidr | None:
    """Return a Subnet at `places` that overlaps a Service CIDR, or None. Subnets of the Vpc `but` are
    skipped.
    """
    for place, services in product(places, installation.service_cidrs):
        for found in objects.ranges.overlapping(place, services):
            if not found.is_pool and found.vpc != but:
                return found
    return None


def _conflicting_cidrs(objects: Objects, new: OwnedCidr, places: Iterable[Key]) -> Iterator[OwnedCidr]:
    for place in places:
        for found in objects.ranges.overlapping(place, new.cidr):
            if found.owner != new.owner and not (found.is_pool and new.is_pool):
                yield found


def _check_shadowed_services(
    objects: Objects, vpc: str, places: tuple[Key, ...], installation: Installation
) -> Iterator[Refusal]:
    """Refuse to connect `vpc` to the Vpcs at `places` if one side has a Subnet that overlaps a Service CIDR,
    and the other has Service routing. That Subnet would shadow the ClusterIPs that the other side calls.
    """
    hint = "Vpcs whose Subnets overlap the Service CIDR cannot be connected to Vpcs that call Services"
    found = None
    if _has_service_routing(objects, vpc):
        found = find_subnet_in_service_cidr(objects, places, installation, but=vpc)
    if found is not None:
        cause = f"{found} of Vpc {found.vpc} would hide Services from Pods of Vpc {vpc}"
        yield Refusal(
            cause, hint, (found.owner, Key("Vpc", vpc), *vpc_connectivity.connection_keys(objects, found.vpc))
        )
        return
    own = find_subnet_in_service_cidr(objects, [Key("Vpc", vpc)], installation)
    if own is not None:
        others = (
            other for place in places for other in vpc_connectivity.vpcs_at(objects, place) if other != vpc
        )
        other = next((other for other in others if _has_service_routing(objects, other)), None)
        if other:
            cause = f"{own} of Vpc {vpc} would hide Services from Pods of Vpc {other}"
            yield Refusal(
                cause, hint, (own.owner, Key("Vpc", other), *vpc_connectivity.connection_keys(objects, other))
            )


def _has_service_routing(objects: Objects, vpc: str) -> bool:
    found = objects.get(Vpc, vpc)
    return found is not None and policy.has_service_routing(found.spec)
