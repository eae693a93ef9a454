"""Admission rules for routes of the type `router`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Network

from juneau.control.api.admission.refusal_and_common_rules import Refusal
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import Key, RouteTable, Subnet, Vpc
from juneau.model.cluster import DEFAULT_VPC
from juneau.model.routers import NEVER_ROUTED
from juneau.model.virtual_service_settings import InvalidSettings, read


def routes(table: RouteTable) -> Iterator[Refusal]:
    """Refuse the routes that could never have an effect."""
    for route in table.spec.routes:
        where = f"spec.routes: {route.dst}"
        if route.via.type != "router":
            if route.via.router:
                cause = f"{where}: via.router has no effect with the type {route.via.type}"
                yield Refusal(cause, "remove it, or set via.type to router")
        elif table.spec.vpc == DEFAULT_VPC:
            cause = f"{where}: Vpc {DEFAULT_VPC} is the cluster network, which has no routers"
            yield Refusal(cause, "put the clients and the router into another Vpc")
        elif any(route.dst.subnet_of(cidr) for cidr in NEVER_ROUTED):
            cause = f"{where}: loopback, link-local, multicast and caller addresses never go to a router"
            yield Refusal(cause, "choose another range")


def warnings(
    objects: Objects, new: RouteTable | Vpc | Subnet, installation: Installation
) -> Iterator[Refusal]:
    """Warn of a router's range that lies inside one of the Vpc, or that has a server which nodes dial."""
    vpc = new.key if isinstance(new, Vpc) else Key("Vpc", new.spec.vpc)
    if not isinstance(new, RouteTable):
        if new.spec.virtual_services:
            ranges = [cidr for table in objects.referring(RouteTable, vpc) for cidr in _router_ranges(table)]
            yield from _servers_inside(new, ranges, installation)
        return

    ranges = _router_ranges(new)
    if not ranges:
        return

    for cidr in ranges:
        # The ranges of a Vpc are disjoint, so one that contains `cidr` is the only one that overlaps it.
        own = next(iter(objects.ranges.overlapping(vpc, cidr)), None)
        if own and cidr.subnet_of(own.cidr):
            cause = f"spec.routes: {cidr} goes to no router, because {own.owner} has {own.cidr}"
            yield Refusal(cause, "choose another range")

    for owner in (objects.get(Vpc, vpc.name), *objects.referring(Subnet, vpc)):
        if owner:
            yield from _servers_inside(owner, ranges, installation)


def _router_ranges(table: RouteTable) -> list[IPv4Network]:
    return [route.dst for route in table.spec.routes if route.via.type == "router"]


def _servers_inside(
    owner: Vpc | Subnet, ranges: Sequence[IPv4Network], installation: Installation
) -> Iterator[Refusal]:
    if not ranges:
        return
    for field, address in _named_addresses(owner, installation):
        if any(address in cidr for cidr in ranges):
            cause = f"{field} of {owner}: nodes dial {address} in their own network, not through the router"
            yield Refusal(cause, "name a server that nodes reach, or let Pods ask this one directly")


def _named_addresses(owner: Vpc | Subnet, installation: Installation) -> Iterator[tuple[str, IPv4Address]]:
    """Yield the field and the address of each server in the owner's own settings of services."""
    for service in installation.services:
        given = owner.spec.virtual_services.get(service.name)
        if not given or service.settings is None:
            continue
        try:
            settings = read(service.settings, given)
        except InvalidSettings:  # another rule reports that
            continue
        for field, host, _ in settings.named_servers():
            with suppress(ValueError):  # a name, which the node resolves
                yield f"spec.virtualServices.{service.name}.{field}", IPv4Address(host)
