"""Finds why a Service is not served in its Vpc. Admission warns of it, and its controller reports it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from juneau.control.api.admission import tenancy
from juneau.control.api.admission.refusal_and_common_rules import Refusal
from juneau.control.api.cluster_settings import SERVICE_CIDR_HINT, Installation
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.graph.routers import is_only_for_routes
from juneau.control.api.resources import EndpointSlice, Service, Vpc
from juneau.model import policy
from juneau.model.cluster import DEFAULT_VPC


def find_problems(
    objects: Objects,
    service: Service,
    installation: Installation,
    slices: Sequence[EndpointSlice] | None = None,
) -> Iterator[tuple[str, Refusal]]:
    """Yield each problem of a Service, as the reason for a condition, such as "OutsideServiceCIDR", and a
    refusal. Unshared Services of the cluster network are not checked, and another rule reports a missing Vpc.

    The addresses in `slices` are checked. By default, these are all EndpointSlices of the Service.
    """
    vpc = objects.get(Vpc, service.vpc)
    if vpc is None or (vpc.name == DEFAULT_VPC and not service.shared):
        return
    refusal = tenancy.check_service_access(objects, service, installation.tenancy)
    if refusal:
        yield "NamespaceNotAllowed", refusal
        return  # the Service is not served at all, so its other problems do not matter
    # A Service that only names the router of some routes is never called, so it needs no Service routing.
    if not policy.has_service_routing(vpc.spec) and not is_only_for_routes(objects, service):
        cause = f"{vpc} has no Service routing, so its Pods can neither resolve nor call this Service"
        yield "ServiceRoutingDisabled", Refusal(cause, policy.routing_advice(vpc.name), because=(vpc.key,))
    if service.is_outside(installation.service_cidrs):
        ranges = ", ".join(map(str, installation.service_cidrs))
        cause = f"ClusterIP {service.spec.cluster_ip} is outside {ranges}, so Pods of a Vpc cannot call it"
        yield "OutsideServiceCIDR", Refusal(cause, SERVICE_CIDR_HINT)
    if slices is None:
        slices = objects.referring(EndpointSlice, service)
    backends = (backend for endpoint_slice in slices for backend in endpoint_slice.endpoints or ())
    for backend in backends:
        refusal = tenancy.check_backend_access(objects, service, backend, installation.tenancy)
        if refusal:
            cause = f"{backend.addresses[0]} of its EndpointSlices is left out: {refusal.cause}"
            yield "AddressNotAllowed", refusal._replace(cause=cause)
