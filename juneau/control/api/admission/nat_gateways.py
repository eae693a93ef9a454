"""Admission rules for NATGateway, and for the routes that point to one."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import IPv4Network
from typing import Final

from juneau.control.api.admission.refusal_and_common_rules import Refusal
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import NATGateway, RouteTable, Vpc
from juneau.model import egress_destinations
from juneau.model.cluster import DEFAULT_VPC
from juneau.model.egress_destinations import AddressOwner, BlockedCidr

_FIELD: Final = "spec.allowedPrivateCIDRs"


def gateway(
    _objects: Objects, new: NATGateway, _old: NATGateway | None, installation: Installation
) -> Iterator[Refusal]:
    if new.spec.vpc == DEFAULT_VPC:
        cause = f"Vpc {DEFAULT_VPC} is the cluster network, whose egress does not pass through juneau"
        yield Refusal(cause, "name another Vpc")
    for cidr in new.spec.allowed_private_cidrs:
        if not installation.tenancy.allows_range(cidr):
            cause = f"{_FIELD}: {cidr} is not in the operator's list tenancy.allowedServers"
            yield Refusal(cause, "leave it out, or have it listed there without a port")


def without_effect(new: NATGateway, installation: Installation) -> Iterator[Refusal]:
    """Yield a warning for each listed CIDR that allows no additional egress."""
    never = [
        *(BlockedCidr(cidr, AddressOwner.SPECIAL) for cidr in egress_destinations.SPECIAL),
        *(BlockedCidr(cidr, AddressOwner.PODS) for cidr in installation.pod_cidrs),
        *(BlockedCidr(cidr, AddressOwner.SERVICES) for cidr in installation.service_cidrs),
    ]
    for cidr in new.spec.allowed_private_cidrs:
        if owner := _owner(never, cidr):
            yield Refusal(f"{_FIELD}: {cidr} stays blocked, because it is {owner.value}", "leave it out")
        elif not any(map(cidr.overlaps, egress_destinations.PRIVATE)):
            hint = "to limit what Pods reach, narrow the dst of the route"
            yield Refusal(f"{_FIELD}: {cidr} is public, and public addresses are allowed anyway", hint)


def untrusted_upstreams(objects: Objects, new: NATGateway) -> Iterator[Refusal]:
    """Yield a warning if the Vpc's own DNS servers resolve the allowed domains."""
    vpc = objects.get(Vpc, new.spec.vpc)
    if vpc and new.spec.allowed_domains and vpc.spec.virtual_services.get("dns", {}).get("upstreams"):
        cause = f"spec.allowedDomains: only the node's nameservers open addresses, but {vpc} names its own"
        yield Refusal(cause, "remove its spec.virtualServices.dns.upstreams")


def _owner(never: list[BlockedCidr], cidr: IPv4Network) -> AddressOwner | None:
    return next((each.owner for each in never if cidr.subnet_of(each.cidr)), None)


def foreign(table: RouteTable, found: NATGateway) -> str:
    """Return why the routes of `table` cannot use a gateway; "" if it is one of their Vpc."""
    if found.spec.vpc == table.spec.vpc:
        return ""
    return f"{found} belongs to Vpc {found.spec.vpc}, not to Vpc {table.spec.vpc}"


def routes(objects: Objects, new: RouteTable, old: RouteTable | None) -> Iterator[Refusal]:
    known = set(old.spec.routes if old else ())
    for route in new.spec.routes:
        is_new = route.via.type == "natGateway" and route not in known
        found = objects.get(NATGateway, route.via.nat_gateway) if is_new else None
        if found is not None and (cause := foreign(new, found)):
            yield Refusal(f"spec.routes: {route.dst}: {cause}", "name one of the same Vpc", (found.key,))
