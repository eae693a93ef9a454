"""Turns the conditions and route states of an object into findings, down to the root cause."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, TypeAlias

from juneau.cli.kubectl import legacy_reason_codes, system_pod_checks
from juneau.cli.kubectl.cluster_client import Cluster, Forbidden
from juneau.cli.kubectl.findings_report import Finding
from juneau.control.api import resources as res
from juneau.control.api.graph.deletion_protection import DELETING
from juneau.control.api.resources import Key, Resource
from juneau.control.api.resources.network_interface import NAMESPACE_ALLOWED
from juneau.control.api.resources.routing_and_peering import ResolvedRoute, ResolvedTransitRoute
from juneau.control.api.resources.unknown_values import UNKNOWN_TYPE

_MOST_STEPS: Final = 5

AnyTable: TypeAlias = res.RouteTable | res.TransitGatewayRouteTable
AnyRoute: TypeAlias = ResolvedRoute | ResolvedTransitRoute


def not_ready(cluster: Cluster, resource: Resource, what: str = "") -> Iterator[Finding]:
    """Yield a finding that says why an object is not ready, or nothing if it is ready.

    The finding's text begins with the symptom `what`, by default "OBJECT is not ready". If the Ready
    condition is missing or outdated, there is a finding only if no controller is ready to update it.
    """
    what = what or f"{resource} is not ready"
    ready = _ready(resource)
    if ready is None or is_outdated(resource):  # an older report may not be true any more
        yield from system_pod_checks.waits_for_controller(
            cluster, f"the latest change of {resource} has no effect"
        )
    elif ready.reason == "ReconcileFailed":  # its message is that of any error
        yield Finding(f"{what}: {ready.message}", system_pod_checks.CONTROLLER_LOG)
    elif ready.status != "True":
        yield followed(cluster, from_message(what, ready.message or ready.reason), _awaited(resource, ready))


def deleted_in_use(resource: Resource) -> Iterator[Finding]:
    """Yield a finding if an object is being deleted, but stays ready for as long as other objects use it."""
    ready = _ready(resource)
    if ready and (ready.status, ready.reason) == ("True", DELETING):
        advice = "delete its users too; a deletion cannot be undone, so apply it again once it is gone"
        yield Finding(f"{resource} is being deleted, and {ready.message}", advice)


def is_outdated(resource: Resource) -> bool:
    """Return whether the object's Ready condition describes an older generation of the object.

    A terminating object never counts as outdated: deletion increments the generation, but controllers may not
    observe that.
    """
    ready = _ready(resource)
    is_older = ready is not None and ready.observed_generation < resource.metadata.generation
    return is_older and not resource.is_deleted


def from_message(what: str, message: str) -> Finding:
    """Return a finding for the symptom `what` from a controller's message of the form "cause: advice"."""
    cause, _, advice = message.partition(": ")
    return Finding(f"{what}: {cause}", advice)


def of_service(service: res.Service, problem: res.CoreCondition) -> Finding:
    """Return a finding for a condition that reports a problem of the Service."""
    text = problem.message
    if problem.reason == "AddressNotAllowed":  # this message has the form "what happens: cause: what to do"
        text = text.replace(": ", ", because ", 1)
    return from_message(str(service), text)


def not_allowed(interface: res.NetworkInterface, what: str) -> Iterator[Finding]:
    """Yield a finding for the symptom `what` if the Pod with this `interface` is in a Subnet that its
    namespace may not use any more.
    """
    allowed = interface.status.condition(NAMESPACE_ALLOWED)
    if allowed and allowed.status == "False":
        yield from_message(what, allowed.message)


def of_route(cluster: Cluster, table: AnyTable, route: AnyRoute) -> Finding:
    """Return why a route of the table's status drops packets."""
    what = f"{table} drops packets to {route.dst}"
    return followed(cluster, from_message(what, route.message), awaited_by_route(cluster, table, route))


def drops_on_request(table: AnyTable, route: AnyRoute) -> bool:
    """Return whether a route drops packets on purpose: the table's spec declares it as a blackhole.

    If the spec has several routes to the destination, the first one counts.
    """
    if isinstance(route, ResolvedRoute):
        return route.via.type == "blackhole" and route.reason != UNKNOWN_TYPE
    assert isinstance(table, res.TransitGatewayRouteTable)
    return next((not each.attachment for each in table.spec.routes if each.dst == route.dst), False)


def awaited_by_route(cluster: Cluster, table: AnyTable, route: AnyRoute) -> Key | None:
    """Return the key of the object that a dropping route waits for, such as a NATGateway that is not ready,
    or None if it waits for none.
    """
    match route.reason, route, table:
        case "", _, _:
            return legacy_reason_codes.awaited_by_route(route.message)
        case "SubnetNotReady", ResolvedRoute(subnet=name), _:
            return Key("Subnet", name)
        case "VpcPeeringNotReady", ResolvedRoute(via=via), _:
            return Key("VpcPeering", via.vpc_peering)
        case "NATGatewayNotReady", ResolvedRoute(via=via), _:
            return Key("NATGateway", via.nat_gateway)
        case "TransitGatewayAttachmentNotReady", ResolvedTransitRoute(attachment=name), _:
            return Key("TransitGatewayAttachment", name)
        case "TransitGatewayAttachmentNotReady", ResolvedRoute(via=via), res.RouteTable(spec=spec):
            for each in cluster.all(res.TransitGatewayAttachment):
                if (each.spec.vpc, each.spec.transit_gateway) == (spec.vpc, via.transit_gateway):
                    return each.key
    return None


def _awaited(resource: Resource, ready: res.Condition) -> Key | None:
    """Return the key of the object that `resource` waits for according to its Ready condition, such as the
    Vpc of a Subnet, or None if it waits for none.
    """
    match ready.reason, resource:
        case "ZoneNotReady", res.DNSRecord(spec=record):
            return Key("DNSZone", record.zone)
        case "SubnetNotReady", res.NetworkInterface(spec=interface):
            return Key("Subnet", interface.subnet)
        case "VpcNotReady", res.Subnet(spec=subnet):
            return Key("Vpc", subnet.vpc)
        case "MainRouteTableNotReady", res.Vpc():
            return Key("RouteTable", resource.name)
    return None


def followed(cluster: Cluster, finding: Finding, awaited: Key | None) -> Finding:
    """Return `finding`, extended by the cause in the Ready condition of the object `awaited`, if that object
    is not ready.

    If it waits for another object, that one's cause is appended too, and so on for at most five objects. The
    advice is replaced by that of the last one.
    """
    for _ in range(_MOST_STEPS):
        if awaited is None:
            break
        try:
            other = cluster.get(res.BY_KIND[awaited.kind], awaited.name)
        except Forbidden:
            return finding._replace(advice=f"ask an administrator about {awaited}")
        ready = _ready(other) if other and not is_outdated(other) else None
        if other is None or ready is None or ready.status == "True":
            break
        finding = from_message(finding.cause, ready.message or ready.reason)
        awaited = _awaited(other, ready)
    return finding


def _ready(resource: Resource) -> res.Condition | None:
    status = getattr(resource, "status", None)
    return status.condition("Ready") if isinstance(status, res.Status) else None
