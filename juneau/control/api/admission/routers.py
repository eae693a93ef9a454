"""Admission rules for routes of the type `router`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Network

from juneau.control.api.admission.refusal_and_common_rules import Refusal
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import ANNOTATION, Key, Resource, RouteTable, Service, Subnet, Vpc
from juneau.model.cluster import DEFAULT_VPC
from juneau.model.policy import has_service_routing
from juneau.model.routers import NEVER_ROUTED
from juneau.model.virtual_service_settings import InvalidSettings, servers_in


def check_routes(table: RouteTable) -> Iterator[Refusal]:
    """Refuse `via.router` in a route of another type, and routes of the type `router` that could never have
    an effect.
    """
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


def wrong_vpc_refusal(service: Service, vpc: str) -> Refusal:
    """Return the refusal for a route of `vpc` whose router is a Service of another Vpc."""
    return Refusal(
        f"{service} is not in Vpc {vpc}", f"give it the annotation {ANNOTATION}vpc, or name another"
    )


def warnings(objects: Objects, new: Resource, installation: Installation) -> Iterator[Refusal]:
    """Warn of a route of type `router` that can have no effect. Also warn of a virtual service's upstream
    server in the range of such a route, because nodes connect to that server without the router.
    """
    if isinstance(new, RouteTable):
        yield from _route_table_warnings(objects, new, installation)
    elif isinstance(new, Vpc | Subnet):
        vpc = new.key if isinstance(new, Vpc) else Key("Vpc", new.spec.vpc)
        router_cidrs = [
            cidr for table in objects.referring(RouteTable, vpc) for cidr in _router_ranges(table)
        ]
        if isinstance(new, Subnet):  # packets for the Subnet's own addresses never go to a router
            yield from _warn_of_shadowed_routes(router_cidrs, new.spec.cidr, new)
        yield from _warn_of_servers_behind_router(new, router_cidrs, installation)
    elif isinstance(new, Service) and not new.awaited_subnet:  # while it awaits a Subnet, its Vpc is unknown
        tables = objects.referring(RouteTable, new)
        if any(table.spec.vpc != new.vpc for table in tables):
            # The table may be another tenant's, so the warning does not name it.
            cause = "a RouteTable of another Vpc names it as a router, which has no effect"
            yield Refusal(cause, f"check its annotation {ANNOTATION}vpc")


def _route_table_warnings(
    objects: Objects, table: RouteTable, installation: Installation
) -> Iterator[Refusal]:
    """Warn of a table's routes of type `router` whose Service is in another Vpc, whose destination is taken,
    or whose range contains a server that nodes connect to.
    """
    router_cidrs = _router_ranges(table)
    if not router_cidrs:
        return

    for router in filter(None, (route.via.router for route in table.spec.routes)):
        service = objects.get(Service, router.name, router.namespace)
        # The Vpc of a Service is unknown while the Service awaits a Subnet.
        if service and service.vpc != table.spec.vpc and not service.awaited_subnet:
            yield wrong_vpc_refusal(service, table.spec.vpc)

    vpc = objects.get(Vpc, table.spec.vpc)
    if vpc is None:
        return
    for cidr in router_cidrs:
        # The Subnets and endpoint pools of a Vpc do not overlap each other. So if one of them contains
        # `cidr`, it is the only one that overlaps `cidr`, and checking the first is enough.
        if owned := next(iter(objects.ranges.overlapping(vpc.key, cidr)), None):
            yield from _warn_of_shadowed_routes([cidr], owned.cidr, owned.owner)
    if has_service_routing(vpc.spec):
        for cidr in installation.service_cidrs:
            yield from _warn_of_shadowed_routes(router_cidrs, cidr, "the route to Services")

    yield from _warn_of_servers_behind_router(vpc, router_cidrs, installation)
    for subnet in objects.referring(Subnet, vpc):
        yield from _warn_of_servers_behind_router(subnet, router_cidrs, installation)


def _warn_of_shadowed_routes(
    router_cidrs: Sequence[IPv4Network], taken: IPv4Network, owner: object
) -> Iterator[Refusal]:
    """Warn of each router's CIDR that is inside `taken`, whose packets go to `owner` instead."""
    for cidr in router_cidrs:
        if cidr.subnet_of(taken):
            yield Refusal(
                f"the route for {cidr} leads to no router, because {owner} has {taken}",
                "choose another range",
            )


def _router_ranges(table: RouteTable) -> list[IPv4Network]:
    return [route.dst for route in table.spec.routes if route.via.type == "router"]


def _warn_of_servers_behind_router(
    owner: Vpc | Subnet, router_cidrs: Sequence[IPv4Network], installation: Installation
) -> Iterator[Refusal]:
    """Warn of each server in the settings of `owner`'s virtual services whose address is in a
    router's CIDR.
    """
    if not router_cidrs:
        return
    for field, address in _configured_server_addresses(owner, installation):
        if any(address in cidr for cidr in router_cidrs):
            cause = f"{field} of {owner}: nodes dial {address} in their own network, not through the router"
            yield Refusal(cause, "name a server that nodes reach, or let Pods ask this one directly")


def _configured_server_addresses(
    owner: Vpc | Subnet, installation: Installation
) -> Iterator[tuple[str, IPv4Address]]:
    """Yield the field and the address of each server in the owner's own settings of services."""
    for service in installation.services:
        settings = owner.spec.virtual_services.get(service.name)
        if not settings or service.settings is None:
            continue  # the owner has no settings for the service, or the service has none of its own
        try:
            servers = servers_in(service.settings, settings)
        except InvalidSettings:  # another rule reports that
            continue
        for field, host, _ in servers:
            with suppress(ValueError):  # skip a host name, because only the node knows its address
                yield f"spec.virtualServices.{service.name}.{field}", IPv4Address(host)
