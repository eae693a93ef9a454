"""Why a Vpc may not connect to a Service, and why no backend is available."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from juneau.control.api.resources import ANNOTATION, Key
from juneau.model import policy
from juneau.model.cluster import (
    DEFAULT_VPC,
    ClusterView,
    ReservedNames,
    Service,
    ServicePort,
    SliceAddress,
    Vpc,
    VpcEndpoint,
)
from juneau.model.policy import Denial
from juneau.node.features.causes import WRONG_MAPS, Cause, Reason
from juneau.node.features.causes.explain_route_lookup import service_ranges
from juneau.services.built_in.dns.cluster_zone import KUBE_DNS

_NAMED: Final = 5


def key_of(service: Service) -> Key:
    return Key("Service", service.name, service.namespace)


def denied(view: ClusterView, service: Service, vpc: str) -> Cause | None:
    """Return why Pods of `vpc` may not connect to `service`, or None if they may."""
    key = key_of(service)
    caller = view.vpcs[vpc]
    owner = view.vpcs.get(service.vpc)
    if owner is None:
        text = f"{key} waits for its Vpc ({service.vpc}), which does not exist or is not ready"
        return Cause(text, f"create it, or correct the annotation {ANNOTATION}vpc", Reason.DENIED, key)
    denial = policy.denial(service, caller, owner)
    if denial is None:
        return None
    if policy.is_api_server(service) and vpc != DEFAULT_VPC:
        text = f"Vpc {vpc} may not call the API server"
        return Cause(text, f"set spec.apiServer: true in Vpc {vpc}", Reason.DENIED, key)
    if (service.namespace, service.name) == KUBE_DNS and service.vpc != vpc:
        text = f"Vpc {vpc} may not call {key}, which would tell it the names of all tenants' Services"
        advice = f"use the Subnet's own resolver, by the name kube-dns.kube-system.svc.{view.domain}"
        return Cause(text, advice, Reason.DENIED, key)
    found = _in_another_vpc(view, service)
    if found:  # allowing access would not help
        return found
    own = view.subnets_by_vpc.get(vpc, {}).values()
    hiding = next((s for cidr in service_ranges(view) for s in own if s.cidr.overlaps(cidr)), None)
    if hiding:
        text = f"Vpc {vpc} cannot have Service routing, because Subnet {hiding.name} overlaps the ClusterIPs"
        return Cause(text, f"create a VpcEndpoint for {key}, if another Vpc owns it, or replace the Subnet")
    if service.vpc == vpc:
        steps = [policy.routing_advice(vpc)]
    elif caller.consume:
        steps = list(_by_sharing(view, service, caller, owner))
    else:  # `consume` would also open every other Service that is shared with the Vpc, now or later
        steps = list(_without_consume(view, service, caller, owner))
    return Cause(_rule(denial, service, vpc), "; ".join(steps), Reason.DENIED, key)


def _rule(denial: Denial, service: Service, caller: str) -> str:
    key = key_of(service)
    owner = service.vpc
    match denial:
        case Denial.NO_ROUTING:
            return f"Vpc {caller} has no Service routing"
        case Denial.NO_CONSUMER:
            return f"{key} belongs to Vpc {owner}, and Vpc {caller} does not consume Services of others"
        case Denial.NOT_SHARED:
            return f"{key} of Vpc {owner} is not shared"
        case Denial.NO_PROVIDER:
            return f"Vpc {owner}, which owns {key}, is no provider"
        case Denial.NOT_LISTED:
            allowed = ", ".join(sorted(service.allowed_consumers))
            return f"{key} is shared with Vpc {allowed} only, not with {caller}"


def _by_sharing(view: ClusterView, service: Service, caller: Vpc, owner: Vpc) -> Iterator[str]:
    """Yield, as advice texts, the changes that would open a Service to `caller`, a Vpc that consumes shared
    Services. `owner` is the Service's Vpc.
    """
    key = key_of(service)
    note = f"{ANNOTATION}shared-service"
    if not service.shared:  # without a list, it would be shared with every consumer
        yield f'annotate {key} with {note}-allowed-consumer-vpcs: {caller.name} and {note}: "true"'
    elif service.allowed_consumers and caller.name not in service.allowed_consumers:
        yield f"add {caller.name} to the annotation {note}-allowed-consumer-vpcs of {key}"
    if not owner.nat_source_subnet:
        yield _become_provider(view, service, caller)


def _without_consume(view: ClusterView, service: Service, caller: Vpc, owner: Vpc) -> Iterator[str]:
    """Yield, as advice texts, the changes that would open a Service to `caller`, a Vpc that does not consume
    shared Services: a VpcEndpoint, or its own copy of an ExternalName Service. `owner` is the Service's Vpc.
    """
    if service.external_name:
        yield f"create a Service with the same externalName in Vpc {caller.name}"
        if not policy.has_service_routing(caller):
            yield policy.routing_advice(caller.name)
        return
    yield f"create a VpcEndpoint in Vpc {caller.name}, which opens only this Service, and call its address"
    if not caller.endpoint_pool:
        yield f"give Vpc {caller.name} a spec.endpointPool"
    if not owner.nat_source_subnet:
        yield _become_provider(view, service, caller)


def _become_provider(view: ClusterView, wanted: Service, caller: Vpc) -> str:
    """Return the advice to make the Vpc of Service `wanted` a provider, which is a Vpc whose shared Services
    other Vpcs may reach, so that `caller` can connect. The text also lists the Services that this would
    expose beyond that one connection.
    """
    owned = {name: each for name, each in view.services.items() if each.vpc == wanted.vpc}

    # Every shared Service opens. The wanted one counts too, unless only the caller may use it.
    opened = {
        name
        for name, each in owned.items()
        if each.shared and (each != wanted or each.allowed_consumers != {caller.name})
    }

    # So does each Service for which another Vpc already has a VpcEndpoint.
    for vpc, endpoints in view.endpoints_by_vpc.items():
        for endpoint in endpoints.values():
            if vpc == wanted.vpc or endpoint.service not in owned:
                continue
            if vpc != caller.name or owned[endpoint.service] != wanted:
                opened.add(endpoint.service)

    if not opened:
        return policy.provider_advice(wanted.vpc, "")
    names = ["/".join(name) for name in sorted(opened)]
    exposed = f"Service {', '.join(names[:_NAMED])}"
    if len(names) > _NAMED:
        exposed += f" and {len(names) - _NAMED} more"
    return policy.provider_advice(wanted.vpc, exposed)


def not_accepted(endpoint: VpcEndpoint | ReservedNames) -> Cause:
    key = Key("VpcEndpoint", endpoint.name)
    advice = f"juneau describe vpcendpoint {endpoint.name} says why"
    return Cause(f"{key} is not accepted", advice, Reason.NOT_READY, key)


def no_backend(view: ClusterView, service: Service, port: ServicePort | None = None) -> Cause:
    """Return why no backend gets connections to `port`.

    Without a port, return why a headless Service has no address.
    """
    key = key_of(service)
    listed = _listed(view, service)
    inside = [each for each in listed if policy.is_behind(view, service, each)]
    usable = {each for each in inside if each.ready or (port and each.draining)}
    if not listed and not service.selector:
        text = f"{key} has no selector, and no EndpointSlice gives it an address"
        advice = "add one of the two"
    elif listed and not inside:
        return _outside_its_vpc(view, service, listed)
    elif not usable:
        advice = "check its selector, and those Pods" if service.selector else "check its EndpointSlices"
        text = f"no ready Pod is behind {key}"
    elif port is not None and usable.isdisjoint(_listed(view, service, port)):
        text = f"no ready backend of {key} has a port for {port.port}/{port.proto.name.lower()}"
        what = (
            f"its targetPort {port.target_port}"
            if service.selector
            else "the port's name in its EndpointSlices"
        )
        advice = f"check {what}"
    elif port is not None and service.only_local:
        text = f"{key} has internalTrafficPolicy: Local, and no ready Pod on node {view.node}"
        return Cause(text, "run one of its Pods there, or remove its internalTrafficPolicy")
    else:
        return WRONG_MAPS
    return Cause(text, advice, Reason.NO_BACKEND, key)


def _outside_its_vpc(view: ClusterView, service: Service, listed: list[SliceAddress]) -> Cause:
    """Return the cause for a Service whose `listed` addresses are all outside its Vpc."""
    found = _in_another_vpc(view, service)
    if found:
        return found
    key = key_of(service)
    text = f"no address behind {key} is in Vpc {service.vpc}, to which it belongs"
    advice = f"check its annotation {ANNOTATION}vpc"
    if not any(each.pod for each in listed):
        advice = f"for a server outside, put the Service into Vpc {DEFAULT_VPC}, and create a VpcEndpoint"
    return Cause(text, advice, Reason.NO_BACKEND, key)


def _listed(view: ClusterView, service: Service, port: ServicePort | None = None) -> list[SliceAddress]:
    """Return the addresses in the Service's EndpointSlices. With `port`, only slices that have it count."""
    return [
        address
        for found in view.slices_by_service.get((service.namespace, service.name), {}).values()
        if port is None or any((each.name, each.proto) == (port.name, port.proto) for each in found.ports)
        for address in found.addresses
    ]


def _in_another_vpc(view: ClusterView, service: Service) -> Cause | None:
    """Return a cause if all Pods behind the Service are known, and are in one Vpc that is not the Service's.
    Otherwise return None.
    """
    pods = [view.pod(*each.pod) if each.pod else None for each in _listed(view, service)]
    vpcs = {pod.vpc if pod else service.vpc for pod in pods}
    if len(vpcs) != 1 or service.vpc in vpcs:
        return None
    vpc = vpcs.pop()
    text = f"{key_of(service)} belongs to Vpc {service.vpc}, but its Pods are in Vpc {vpc}"
    return Cause(text, f"set its annotation {ANNOTATION}vpc to {vpc}", Reason.NO_BACKEND, key_of(service))
