"""What `describe` and `trace` say about routers."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import IPv4Address

from juneau.cli.kubectl import condition_findings, service_checks
from juneau.cli.kubectl.cluster_client import Cluster
from juneau.cli.kubectl.findings_report import Fact, Finding
from juneau.control.api.graph.routers import active_pod
from juneau.control.api.resources import EndpointSlice, Pod, ResolvedRoute, RouteTable, Service, Subnet
from juneau.node.features.causes.explain_route_lookup import longest


def of_table(cluster: Cluster, table: RouteTable | None) -> Iterator[Fact]:
    for route in table.status.routes if table else ():
        if route.via.router and route.state == "Active":
            pod = _router(cluster, route) or "no Pod"
            yield "router", f"{pod} of Service {route.via.router} forwards to and from {route.dst}"


def of_service(cluster: Cluster, service: Service) -> Iterator[Fact]:
    # Only from the cache: a tenant may not read RouteTables, and most Services have nothing to show.
    for table in cluster.objects.referring(RouteTable, service):
        for route in table.status.routes:
            if route.via.router and route.via.router.key == service.key and route.state == "Active":
                pod = _router(cluster, route) or "no Pod"
                yield "router for", f"{route.dst} in {table}; {pod} is active"


def of_pod(cluster: Cluster, pod: Pod) -> Iterator[Fact]:
    for service in cluster.objects.inside(Service, pod.namespace):
        if service.selects(pod):
            yield from of_service(cluster, service)


def router_for(cluster: Cluster, table: RouteTable, address: IPv4Address) -> Pod | Finding | None:
    """Return the router to which the table leads an address, or why its route has none. Return None if the
    address has no route of the type `router`.
    """
    route = longest(table.status.routes, address)
    if route is None or route.via.type != "router":
        return None
    if route.state != "Active":
        return condition_findings.of_route(cluster, table, route)
    if pod := _router(cluster, route):
        return pod

    cause = f"Service {route.via.router}, the router for {route.dst}, has no ready Pod"
    service = _service(cluster, route)
    why = next(service_checks.backends(cluster, service), None) if service else None
    return Finding(f"{cause}: {why.cause}", why.advice) if why else Finding(cause, "describe that Service")


def _service(cluster: Cluster, route: ResolvedRoute) -> Service | None:
    named = route.via.router
    return cluster.get(Service, named.name, named.namespace) if named else None


def _router(cluster: Cluster, route: ResolvedRoute) -> Pod | None:
    service = _service(cluster, route)
    if service is None:
        return None

    # A client with limited permissions reads each kind on demand.
    cluster.all(Subnet)
    cluster.all(EndpointSlice, service.namespace)
    key = active_pod(cluster.objects, service)
    return cluster.get(Pod, key.name, key.namespace) if key else None
