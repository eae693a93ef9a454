"""Looks up a destination in the routes of a Subnet, and checks whether a missing route could be added."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from ipaddress import IPv4Address, IPv4Network
from typing import NamedTuple, Protocol, TypeVar

from juneau.control.api.resources import Key
from juneau.model.cluster import DEFAULT_VPC, ClusterView, Route, Subnet, TransitTable
from juneau.node.features.causes import BY_SERVICE, Cause, Reason, unknown


class _HasDst(Protocol):
    @property
    def dst(self) -> IPv4Network: ...


_R = TypeVar("_R", bound=_HasDst)


def longest(routes: Iterable[_R], address: IPv4Address) -> _R | None:
    return max((r for r in routes if address in r.dst), key=lambda route: route.dst.prefixlen, default=None)


def route_to(view: ClusterView, subnet: Subnet, address: IPv4Address) -> Route | None:
    """Return the route that Pods of `subnet` should use for `address`, or None if none matches.

    An address in `subnet` itself is always connected. Otherwise the longest prefix wins, among the Vpc's
    Subnets and the RouteTable's routes.
    """
    if address in subnet.cidr:  # they send directly, whatever the table says
        return Route(subnet.cidr, "connected", subnet.name)
    near = view.subnet_at(subnet.vpc, address)
    table = view.route_tables.get(subnet.route_table)
    connected = [Route(near.cidr, "connected", near.name)] if near else []
    return longest([*connected, *(table.routes if table else ())], address)


def transit_table(view: ClusterView, subnet: Subnet, route: Route) -> TransitTable | None:
    attachment = view.attachment_by_ends.get((subnet.vpc, route.target))
    return view.transit_tables.get(attachment.table) if attachment else None


def service_ranges(view: ClusterView) -> set[IPv4Network]:
    """Return the ranges of ClusterIPs, taken from the routes of type `service` in all RouteTables. The set is
    empty if no Vpc has Service routing.
    """
    routes = (route for table in view.route_tables.values() for route in table.routes)
    return {route.dst for route in routes if route.via == "service"}


class _Missing(NamedTuple):
    """The result of a lookup in a table that has no route to the address."""

    text: str
    transit: TransitTable | None = None
    gateway: str = ""


def destination(view: ClusterView, subnet: Subnet, address: IPv4Address) -> Subnet | None:
    """Return the Subnet to which the routes send packets from `subnet` to `address`, or None if there is
    none.
    """
    found = _look_up(view, subnet, address)
    return found if isinstance(found, Subnet) else None


def _look_up(view: ClusterView, subnet: Subnet, address: IPv4Address) -> Subnet | Cause | _Missing | None:
    """Follow the routes of `subnet` for `address`, and return one of:

    - the Subnet that they lead to;
    - a Cause, if they end at a blackhole, at an object that is missing, or in a Vpc that does not route the
      address to one of its Subnets;
    - `_Missing`, if the RouteTable or the TransitGateway's table has no matching route;
    - None, if the matching route leads to something other than a Subnet, such as a Service or a NATGateway.
    """
    route = route_to(view, subnet, address)
    table = Key("RouteTable", subnet.route_table)
    if table.name not in view.route_tables and address not in subnet.cidr:
        return unknown(table)
    if route is None:
        return _Missing(f"{table}, which Subnet {subnet.name} uses, has no route to {address}")
    match route.via:
        case "blackhole":
            return blackhole(table, route.dst, route.problem, is_declared=route.declared_via == "blackhole")
        case "connected" | "vpcPeering":
            return view.subnets.get(route.target) or unknown(Key("Subnet", route.target))
        case "transitGateway":
            return _look_up_transit(view, subnet, route, address)
    return None


def _look_up_transit(
    view: ClusterView, subnet: Subnet, route: Route, address: IPv4Address
) -> Subnet | Cause | _Missing:
    transit = transit_table(view, subnet, route)
    if transit is None:
        return unknown(Key("TransitGateway", route.target))
    found = longest(transit.routes, address)
    table = Key("TransitGatewayRouteTable", transit.name)
    if found is None:
        return _Missing(f"{table} has no route to {address}", transit, route.target)
    if not found.vpc:
        return blackhole(table, found.dst, found.problem, is_declared=found.is_declared_blackhole)
    far = view.subnet_at(found.vpc, address)
    if far is None:
        text = f"{table} routes to Vpc {found.vpc}, which has no Subnet with {address}"
        return Cause(text, "correct its route")
    return _more_specific_route(view, far, address) or far


def _more_specific_route(view: ClusterView, subnet: Subnet, address: IPv4Address) -> Cause | None:
    """Return why a TransitGateway cannot deliver to `address` in `subnet`, or None if it can.

    The lookup continues in the main table of the Subnet's Vpc, and only the route to a Subnet counts there.
    """
    main_table = view.route_tables.get(subnet.vpc)
    route = longest(main_table.routes, address) if main_table else None
    if route is None or route.dst.prefixlen <= subnet.cidr.prefixlen:
        return None
    table = Key("RouteTable", subnet.vpc)
    return Cause(
        f"{table} has a route to {route.dst}, which is more specific than Subnet {subnet.name},"
        " so packets from a TransitGateway do not reach that range",
        "remove this route from the main table, or move it to a RouteTable that the Vpc's Subnets name",
    )


def blackhole(table: Key, dst: IPv4Network, problem: str, *, is_declared: bool) -> Cause:
    """Return the cause for a blackhole route.

    `is_declared` says that the route is meant to drop packets. Otherwise `problem` explains it, in the form
    `cause: advice`.
    """
    if is_declared:
        text = f"{table} drops packets to {dst}, as its route of type blackhole says"
        advice = "if that is not wanted, remove this route, or add one with a longer prefix"
    else:
        cause, _, advice = problem.partition(": ")
        text = f"{table} drops packets to {dst}: {cause}"
    return Cause(text, advice, Reason.BLACKHOLE, table)


def obstacle(
    view: ClusterView, subnet: Subnet, source: IPv4Address, address: IPv4Address, vpc: str = ""
) -> Cause | None:
    """Return why the routes do not connect `source` in `subnet` with `address` both ways.

    Return None if they do, or if the route to `address` leads to something other than a Subnet, such as a
    Service or a NATGateway. Several Vpcs may have `address`: `vpc` names the intended one, or is "" for any.
    """
    found = _look_up(view, subnet, address)
    if isinstance(found, Subnet):
        return _return_route(view, found, subnet, source) if found.vpc != subnet.vpc else None
    if found is None:
        return None
    is_own = view.subnet_at(subnet.vpc, address) or address in view.service_by_ip
    if isinstance(found, Cause) and (is_own or found.reason is Reason.NOT_READY):
        return found
    targets = _targets(view, subnet, source, address, vpc)
    if isinstance(targets, Cause):
        return targets._replace(text=f"{found.text}; {targets.text}")
    return found if isinstance(found, Cause) else _add_route(view, found, subnet, source, targets)


def _return_route(view: ClusterView, peer: Subnet, subnet: Subnet, source: IPv4Address) -> Cause | None:
    found = _look_up(view, peer, source)
    match found:
        case Subnet() if found.name == subnet.name:
            return None
        case Cause():
            cause = found
        case _Missing(transit=None):
            route = f"a route to {subnet.cidr} to RouteTable {peer.route_table}"
            cause = Cause(found.text, f"add {route}, by the same VpcPeering or TransitGateway")
        case _Missing():
            cause = _propagate(view, found, [subnet])
        case _:
            cause = Cause(_routed_elsewhere(peer, source, found), BY_SERVICE)
    return cause._replace(text=f"there is no return route: {cause.text}")


def _routed_elsewhere(peer: Subnet, source: IPv4Address, to: Subnet | None) -> str:
    where = f"Subnet {to.name} of Vpc {to.vpc}" if to else "Services, a gateway or a router"
    return f"in Subnet {peer.name} of Vpc {peer.vpc}, the address {source} routes to {where}"


# What could be added


def _targets(
    view: ClusterView, subnet: Subnet, source: IPv4Address, address: IPv4Address, vpc: str
) -> list[Subnet] | Cause:
    """Return the Subnets with `address` to which a route could point, or why there is none."""
    found = [s for s in view.subnets.values() if address in s.cidr and vpc in ("", s.vpc)]
    if not found:
        return _outside(view, subnet.vpc, address)
    own = _Ranges(view, subnet.vpc)
    usable = []
    refusals = []
    for other in sorted(found, key=lambda each: each.vpc):
        back = _look_up(view, other, source)
        overlap = own.overlap(other.vpc)
        if other.vpc == DEFAULT_VPC:
            refusals.append("it is in the cluster network, which cannot be connected to a Vpc")
        elif overlap:
            refusals.append(f"it is in Vpc {other.vpc}, which cannot be connected: {overlap}")
        elif isinstance(back, Subnet) and back.name != subnet.name:
            refusals.append(f"there would be no return route: {_routed_elsewhere(other, source, back)}")
        else:
            usable.append(other)
    return usable or Cause(refusals[0], BY_SERVICE)


def _outside(view: ClusterView, vpc: str, address: IPv4Address) -> Cause:
    """Return why an address that is in no Subnet cannot be reached from a Pod of `vpc`."""
    by_slice = "a Service without selector, with an EndpointSlice and a VpcEndpoint"
    if address.is_link_local or address.is_multicast or address.is_reserved or address.is_unspecified:
        return Cause("such an address is not routable", "")
    machine = view.machine_by_address.get(address)
    if machine:
        return Cause(
            f"it is the address of node {machine.name}, which is not routable from a Vpc", f"use {by_slice}"
        )
    for endpoints in view.endpoints_by_vpc.values():
        found = endpoints.get(address)
        if found:
            text = f"it is the address of VpcEndpoint {found.name}, only for Pods of Vpc {found.vpc}"
            return Cause(text, f"create a VpcEndpoint for Service {'/'.join(found.service)} in Vpc {vpc}")
    if any(address in cidr for cidr in service_ranges(view)):
        return Cause("no Service has this ClusterIP", "juneau get services -A shows the addresses")
    advice = (
        "for a server outside, create a NATGateway and a route of type natGateway,"
        " or use the HTTP proxy (spec.virtualServices.proxy)"
    )
    return Cause("no ready Subnet has this address", advice, Reason.NO_SUBNET)


def _add_route(
    view: ClusterView, missing: _Missing, subnet: Subnet, source: IPv4Address, targets: list[Subnet]
) -> Cause:
    if missing.transit is not None:
        return _propagate(view, missing, targets)
    first, *others = targets
    advice = f"add one to {first.cidr}, by a VpcPeering or a TransitGateway with Vpc {first.vpc}"
    if destination(view, first, source) is None:
        advice += f", and one to {subnet.cidr} to RouteTable {first.route_table}"
    return Cause(missing.text, advice + (f" ({len(others)} more Vpcs have this address)" if others else ""))


def _propagate(view: ClusterView, missing: _Missing, targets: list[Subnet]) -> Cause:
    """Return the Cause for a route that a TransitGateway's table lacks. It advises to propagate the routes of
    a Vpc into that table. `targets` are the Subnets that contain the destination, whose Vpcs are the
    candidates.

    A Vpc can propagate only if it overlaps no Vpc in that table.
    """
    assert missing.transit is not None
    name = missing.transit.name
    refusal = ""
    there = {route.vpc for route in missing.transit.routes if route.vpc}
    there |= {each.vpc for each in view.attachments.values() if each.table == name}
    for target in sorted(
        targets, key=lambda each: (each.vpc, missing.gateway) not in view.attachment_by_ends
    ):
        ranges = _Ranges(view, target.vpc)
        overlap = next(filter(None, map(ranges.overlap, sorted(there - {target.vpc}))), "")
        attachment = view.attachment_by_ends.get((target.vpc, missing.gateway))
        if overlap:
            refusal = refusal or f"Vpc {target.vpc}, which has this address, cannot join it: {overlap}"
        elif attachment:
            advice = f"name {name} in spec.propagations of TransitGatewayAttachment {attachment.name}"
            return Cause(missing.text, advice)
        else:
            ends = f"Vpc {target.vpc} and TransitGateway {missing.gateway}"
            advice = f"it needs a ready TransitGatewayAttachment between {ends}, with a propagation to {name}"
            return Cause(missing.text, advice, Reason.NO_ATTACHMENT, Key("Vpc", target.vpc))
    return Cause(f"{missing.text}; {refusal}", BY_SERVICE)


class _Ranges:
    """The CIDRs of a Vpc: those of its Subnets, and the destinations of its Service and VpcEndpoint routes.
    Admission connects two Vpcs only if no Subnet of either overlaps such a CIDR of the other.
    """

    def __init__(self, view: ClusterView, vpc: str) -> None:
        self._view = view
        self._vpc = vpc
        self._subnets = sorted(subnet.cidr for subnet in view.subnets_by_vpc.get(vpc, {}).values())
        self._others = list(self._of_services(vpc))

    def overlap(self, vpc: str) -> str:
        """Return a text that names two overlapping CIDRs of this Vpc and of `vpc`, or "" if none overlap."""
        subnets = [subnet.cidr for subnet in self._view.subnets_by_vpc.get(vpc, {}).values()]
        for cidr in (*subnets, *self._of_services(vpc)):
            last = bisect_right(self._subnets, cidr.broadcast_address, key=lambda each: each.network_address)
            if last and self._subnets[last - 1].overlaps(cidr):
                return self._text(vpc, cidr, self._subnets[last - 1])
        found = ((cidr, own) for own in self._others for cidr in subnets if own.overlaps(cidr))
        return next((self._text(vpc, *pair) for pair in found), "")

    def _text(self, vpc: str, cidr: IPv4Network, own: IPv4Network) -> str:
        return f"{cidr} of Vpc {vpc} overlaps {own} of Vpc {self._vpc}"

    def _of_services(self, vpc: str) -> Iterator[IPv4Network]:
        table = self._view.route_tables.get(vpc)
        routes = table.routes if table else ()
        return (route.dst for route in routes if route.via in ("service", "vpcEndpoint"))
