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


def table_facts(cluster: Cluster, table: RouteTable | None) -> Iterator[Fact]:
    """Yield a report line for each active route of the table that leads to a router Pod."""
    for route in table.status.routes if table else ():
        if route.via.router and route.state == "Active":
            pod = _active_router_pod(cluster, route) or "no Pod"
            yield "router", f"{pod} of Service {route.via.router} forwards to and from {route.dst}"


def service_facts(cluster: Cluster, service: Service) -> Iterator[Fact]:
    """Yield a report line for each active route that uses this Service as its router."""
    # Use only the RouteTables that are cached already. A tenant may not read them, and most Services are not
    # routers, so they have nothing to show.
    for table in cluster.objects.referring(RouteTable, service):
        for route in table.status.routes:
            if route.via.router and route.via.router.key == service.key and route.state == "Active":
                pod = _active_router_pod(cluster, route) or "no Pod"
                yield "router for", f"{route.dst} in {table}; {pod} is active"


def pod_facts(cluster: Cluster, pod: Pod) -> Iterator[Fact]:
    """Yield a report line for each active route whose router is a Service that selects this Pod."""
    for service in cluster.objects.inside(Service, pod.namespace):
        if service.selects(pod):
            yield from service_facts(cluster, service)


def find_router_for(cluster: Cluster, table: RouteTable, address: IPv4Address) -> Pod | Finding | None:
    """Return the router to which the table leads an address, or why its route has none. Return None if the
    address has no route of the type `router`.
    """
    route = longest(table.status.routes, address)
    if route is None or route.via.type != "router":
        return None
    if route.state != "Active":
        return condition_findings.route_finding(cluster, table, route)
    if pod := _active_router_pod(cluster, route):
        return pod

    cause = f"Service {route.via.router}, the router for {route.dst}, has no ready Pod"
    service = _router_service(cluster, route)
    backend_problem = next(service_checks.check_backends(cluster, service), None) if service else None
    if backend_problem:
        return Finding(f"{cause}: {backend_problem.cause}", backend_problem.advice)
    return Finding(cause, "describe that Service")


def _router_service(cluster: Cluster, route: ResolvedRoute) -> Service | None:
    reference = route.via.router
    return cluster.get(Service, reference.name, reference.namespace) if reference else None


def _active_router_pod(cluster: Cluster, route: ResolvedRoute) -> Pod | None:
    """Return the Pod that forwards the packets of a route to a router, or None if no Pod does."""
    service = _router_service(cluster, route)
    if service is None:
        return None

    # Load what `active_pod` needs into the cache. A client with limited permissions reads only on demand.
    cluster.all(Subnet)
    cluster.all(EndpointSlice, service.namespace)
    key = active_pod(cluster.objects, service)
    return cluster.get(Pod, key.name, key.namespace) if key else None
