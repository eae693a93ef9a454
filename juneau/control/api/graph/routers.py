"""Which Pod is the router behind a Service, for reports. Nodes choose it themselves, by the same rule."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import IPv4Address, IPv4Network

from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import Endpoint, EndpointSlice, Key, RouteTable, Service
from juneau.model.routers import MAX_ROUTER_ENDPOINTS, preference


def is_only_for_routes(objects: Objects, service: Service) -> bool:
    """Return whether the Service only names a router, and so needs no Service routing."""
    return not service.spec.ports and bool(objects.referring(RouteTable, service))


def has_too_many_endpoints(objects: Objects, service: Service) -> bool:
    """Return whether a router's Service has more than `MAX_ROUTER_ENDPOINTS` slices or endpoints."""
    slices = _ipv4_slices(objects, service)
    if len(slices) > MAX_ROUTER_ENDPOINTS:
        return True
    return sum(len(endpoint_slice.endpoints or ()) for endpoint_slice in slices) > MAX_ROUTER_ENDPOINTS


def active_pod(objects: Objects, service: Service) -> Key | None:
    """Return the Pod that gets the packets of the routes which name this Service as their router. Return None
    if there is no such Pod, so that the packets are dropped.
    """
    if has_too_many_endpoints(objects, service):
        return None  # nodes choose no router for such a Service

    # As on the nodes, a ready Pod wins over a draining one, and then the lowest address wins.
    ranked = [
        (preference(address, is_ready=endpoint.is_ready), name)
        for endpoint, name, address in _pod_endpoints_in_vpc(objects, service)
        if endpoint.is_ready or endpoint.is_draining
    ]
    if not ranked:
        return None
    _, name = min(ranked)
    return Key("Pod", name, service.namespace)


def _pod_endpoints_in_vpc(objects: Objects, service: Service) -> Iterator[tuple[Endpoint, str, IPv4Address]]:
    """Yield the endpoints that are Pods of the Service's namespace and Vpc, with name and address."""
    for endpoint_slice in _ipv4_slices(objects, service):
        for endpoint in endpoint_slice.endpoints or ():
            target = endpoint.target_ref
            if target is None or target.kind != "Pod" or target.namespace not in ("", service.namespace):
                continue
            try:
                address = IPv4Address(endpoint.addresses[0])
            except (IndexError, ValueError):  # a slice that a user wrote may lack a valid address
                continue
            containing_cidrs = objects.ranges.overlapping(Key("Vpc", service.vpc), IPv4Network(address))
            is_in_subnet = any(not owned.is_pool for owned in containing_cidrs)
            if is_in_subnet:
                yield endpoint, target.name, address


def _ipv4_slices(objects: Objects, service: Service) -> list[EndpointSlice]:
    return [
        endpoint_slice
        for endpoint_slice in objects.referring(EndpointSlice, service)
        if endpoint_slice.address_type == "IPv4"
    ]
