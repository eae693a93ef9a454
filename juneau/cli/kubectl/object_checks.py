"""Checks an object for problems, and follows its references to the object with the root cause.

A node's trace result is the JSON in which a node daemon predicts a packet's path. If the packet would be
dropped, its `cause` says why, and its `advice` says what to try.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from ipaddress import IPv4Address
from typing import Any, Final

from juneau.cli.kubectl import (
    bandwidth_report,
    condition_findings,
    legacy_reason_codes,
    pod_checks,
    routed_subnet_report,
    service_checks,
    system_pod_checks,
    virtual_service_checks,
)
from juneau.cli.kubectl.cluster_client import Cluster
from juneau.cli.kubectl.findings_report import Finding
from juneau.control.api import resources as res
from juneau.control.api.conversion.recorded_addresses import ADDRESS_KEPT
from juneau.control.api.resources import Pod, Resource, Service
from juneau.control.api.resources.vpc_endpoint import POD_ADDRESSES
from juneau.node.features.causes import Reason

_IN_A_CLUSTER: Final = {
    "juneau get": "kubectl get",
    "juneau describe": "kubectl juneau describe",
    "juneau dns query": "kubectl juneau dns query",
    "juneau drops": "kubectl juneau drops",
    "juneau services": "juneau services, in the Pod of the node's daemon,",
}
"""Maps each lab command that a node's trace result may recommend to the equivalent command for a cluster."""


def check(cluster: Cluster, resource: Resource) -> Iterator[Finding]:
    """Yield the problems that the checks for the object's kind find, whether or not they affect a particular
    connection.
    """
    yield from condition_findings.deleted_in_use(resource)
    match resource:
        case Pod():
            yield from pod_checks.check(cluster, resource)
            yield from bandwidth_report.check_pod(resource)
        case Service():
            yield from service_checks.check(cluster, resource)
        case res.Node():
            yield from system_pod_checks.daemon(cluster, resource.name)
            yield from system_pod_checks.stopped_rollout(cluster, resource.name)
            yield from virtual_service_checks.on_node(cluster, resource.name)
        case res.Vpc():
            yield from condition_findings.not_ready(cluster, resource)
            yield from bandwidth_report.check_vpc(cluster, resource)
            yield from routed_subnet_report.check_vpc(cluster, resource)
        case res.Subnet():
            yield from condition_findings.not_ready(cluster, resource)
            yield from virtual_service_checks.settings(resource)
            yield from virtual_service_checks.missing_addresses(resource)
            yield from virtual_service_checks.dns_aliases(cluster, resource)
            yield from routed_subnet_report.check_subnet(resource)
        case res.VpcEndpoint():
            yield from _of_endpoint(cluster, resource)
        case res.RouteTable() | res.TransitGatewayRouteTable():
            yield from _of_table(cluster, resource)
        case res.AllocationPool():
            yield from _of_pool(cluster, resource)
        case res.NetworkInterface():
            yield from condition_findings.not_ready(cluster, resource)
            yield from condition_findings.not_allowed(resource, str(resource))
        case res.CustomResource():
            yield from condition_findings.not_ready(cluster, resource)


def _of_endpoint(cluster: Cluster, endpoint: res.VpcEndpoint) -> Iterator[Finding]:
    yield from service_checks.of_endpoint(cluster, endpoint)
    yield from routed_subnet_report.check_endpoint(cluster, endpoint)
    own = endpoint.status.condition(POD_ADDRESSES)
    if own and own.status == "False":
        yield condition_findings.from_message(str(endpoint), own.message)
    changed = endpoint.status.condition(ADDRESS_KEPT)
    if changed:
        advice = "update its clients, and write the address that it shall have into spec.address"
        yield Finding(f"{endpoint}: {changed.message}", advice)


def _of_table(cluster: Cluster, table: condition_findings.AnyTable) -> Iterator[Finding]:
    yield from condition_findings.not_ready(cluster, table)
    if condition_findings.is_outdated(table):
        return
    for route in table.status.routes:
        if route.state != "Active" and not condition_findings.drops_on_request(table, route):
            yield condition_findings.of_route(cluster, table, route)

    summary = table.status.condition("RoutesActive")
    if summary and summary.reason in ("RouterNotReady", "RouterShadowed"):
        dst, _, message = summary.message.partition(": ")
        yield condition_findings.from_message(f"{table} has no router to or from {dst}", message)


def _of_pool(cluster: Cluster, pool: res.AllocationPool) -> Iterator[Finding]:
    ready = pool.status.condition("Ready")
    what = ""
    if pool.owners and ready and ready.reason == "Exhausted":
        owner = pool.owners[0]
        what = f"{owner.kind} {owner.name} has no free address"
    yield from condition_findings.not_ready(cluster, pool, what)


def of_node(cluster: Cluster, traced: Mapping[str, Any], addresses: Sequence[str] = ()) -> Finding:
    """Return a finding with the cause and advice of the trace result `traced`. Lab commands in the advice are
    replaced by those for a cluster. If a route drops the packet because it waits for an object, the finding
    adds why that object is not ready.

    `addresses` has the destination of the traced packet, and then its source.
    """
    advice = traced["advice"]
    for in_lab, here in _IN_A_CLUSTER.items():
        advice = advice.replace(in_lab, here)
    awaited = _awaited_by_blackhole(cluster, traced, addresses)
    return condition_findings.followed(cluster, Finding(traced["cause"], advice), awaited)


def _awaited_by_blackhole(
    cluster: Cluster, traced: Mapping[str, Any], addresses: Sequence[str]
) -> res.Key | None:
    """If a route drops the traced packet or its reply because its target, such as a NATGateway, is not ready,
    return the key of that target. Otherwise return None. `addresses` has the packet's destination and source.
    """
    if not traced.get("reason"):
        return legacy_reason_codes.awaited_by_route(f"{traced['cause']}: {traced['advice']}")
    table = _about(cluster, traced) if traced["reason"] == Reason.BLACKHOLE else None
    if isinstance(table, condition_findings.AnyTable):
        for address in map(IPv4Address, addresses):
            matching: list[condition_findings.AnyRoute] = [
                each for each in table.status.routes if address in each.dst
            ]
            route = max(matching, key=lambda each: each.dst.prefixlen, default=None)
            if route is not None and route.state != "Active":
                return condition_findings.awaited_by_route(cluster, table, route)
    return None


def _about(cluster: Cluster, traced: Mapping[str, Any]) -> Resource | None:
    kind, *name = traced.get("about") or [""]
    return cluster.get(res.BY_KIND[kind], *name) if kind else None


def root_causes(
    cluster: Cluster, vpc: str, node: str, traced: Mapping[str, Any], target: str = ""
) -> list[Finding]:
    """Return the problems of objects that explain the cause in a node's trace result.

    Other problems of the same objects are left out. `vpc` is the client's Vpc, and `node` is the node that
    has traced. If a packet was traced, `target` is its destination as ADDRESS:PORT/PROTOCOL.
    """
    about = _about(cluster, traced)
    address, _, port = target.partition(":")
    match traced.get("reason"), about:
        case Reason.NO_BACKEND, Service() as service:
            return list(service_checks.backends(cluster, service, port))
        case Reason.DENIED, Service() as service:
            return service_checks.closed_by_mistake(cluster, service, vpc)
        case Reason.NOT_READY, Pod() as pod:
            found = [*pod_checks.no_address(cluster, pod), *pod_checks.disconnected(cluster, pod)]
            return found or list(pod_checks.not_started(cluster, pod))
        case Reason.NOT_READY, res.Vpc() as provider:  # the node has no SNAT address in this provider Vpc
            attachments = cluster.objects.referring(res.ServiceNATAttachment, provider)
            waiting: list[Resource] = [each for each in attachments if each.spec.node_name == node]
            return _not_ready(cluster, [provider]) or _not_ready(cluster, waiting)
        case Reason.NOT_READY, Resource() as other:
            return _not_ready(cluster, [other])
        case Reason.NO_ATTACHMENT, res.Vpc() as peer:
            return _not_ready(cluster, [*cluster.objects.referring(res.TransitGatewayAttachment, peer)])
        case Reason.NO_SUBNET, _:
            return _not_ready(
                cluster, [s for s in cluster.all(res.Subnet) if IPv4Address(address) in s.spec.cidr]
            )
    return []


def _not_ready(cluster: Cluster, resources: list[Resource]) -> list[Finding]:
    return [finding for each in resources for finding in condition_findings.not_ready(cluster, each)]
