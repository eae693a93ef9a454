"""Builds the ingress Service for `spec.ingress` of a VpcEndpoint. It lists only the endpoint's addresses.

Ingress controllers connect to the addresses in a Service's EndpointSlices. The addresses of a Vpc's Pods are
not routed in the cluster network, but those of the endpoint are routed to juneau on every node.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Any, Final, TypeAlias

from juneau.control.api.admission.node_port_and_ingress import ingress_service_key
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import (
    ANNOTATION,
    GROUP,
    SERVICE_NAME_LABEL,
    Endpoint,
    EndpointConditions,
    EndpointPort,
    EndpointSlice,
    ObjectMeta,
    Resource,
    Service,
    ServicePort,
    ServiceSpec,
    TargetReference,
    VpcEndpoint,
)
from juneau.model import policy

_MANAGED_BY: Final = "endpointslice.kubernetes.io/managed-by"

PortNames: TypeAlias = frozenset[tuple[str, str]]
"""A set of a Service's ports, each given by its name and protocol."""


@dataclass(slots=True)
class Backends:
    """The backends that Kubernetes lists for a Service, with the ports that each one serves. Pods may differ
    in their ports, because a Pod does not serve a port whose named `targetPort` it does not declare.
    """

    pods: dict[str, Endpoint] = field(default_factory=dict)
    """The Pods that may get an address of their own, by name. They need not be ready."""
    pod_ports: dict[str, PortNames] = field(default_factory=dict)
    """The Service ports that each Pod in `Backends.pods` serves, by the Pod's name."""
    ports: PortNames | None = None
    """The ports that any backend has, or None if there is no backend."""
    other_ports: PortNames = frozenset()
    """The ports of ready backends that are not in `pods`, such as the addresses of a hand-written slice."""

    def add(self, backend: Endpoint, ports: PortNames, pod: str) -> None:
        """Add a backend. `pod` is its Pod's name if it may get an address of its own, else ""."""
        self.ports = ports | (self.ports or frozenset())
        if pod and ports:
            # Two EndpointSlices may list the same Pod for a moment. Then merge its ports, and prefer the
            # entry that is ready.
            self.pod_ports[pod] = ports | self.pod_ports.get(pod, frozenset())
            if backend.is_ready or pod not in self.pods:
                self.pods[pod] = backend
        elif backend.is_ready:
            # It gets no address of its own, so the endpoint's address must serve its ports.
            self.other_ports |= ports


def served_ports(service: Service, endpoint_slice: EndpointSlice | None = None) -> PortNames:
    """Return the names and protocols of a Service's TCP and UDP ports. If `endpoint_slice` is given,
    return only those that it lists.
    """
    names = frozenset((port.name, port.protocol) for port in _carried_ports(service))
    if endpoint_slice is None:
        return names
    return names & {(port.name, port.protocol) for port in endpoint_slice.ports or () if port.port}


def build_service_and_slices(
    endpoint: VpcEndpoint, service: Service, address: str, backends: Backends
) -> tuple[Service, list[EndpointSlice]]:
    """Return the ingress Service and its EndpointSlices: as in Kubernetes, one for each set of ports.

    The Service is headless and belongs to the Vpc of `service`, so it gives its namespace nothing in the
    cluster's own network that tenancy.strict would forbid.
    """
    key = ingress_service_key(endpoint)
    metadata = ObjectMeta(
        name=key.name, namespace=key.namespace, owner_references=(endpoint.owner_reference(),)
    )
    all_ports = _port_fields(service)
    labels = {SERVICE_NAME_LABEL: key.name, _MANAGED_BY: GROUP}

    slices = []
    entries_by_ports = _endpoints_by_ports(endpoint, address, backends, served_ports(service))
    for port_names, entries in entries_by_ports.items():
        ports = [port for port in all_ports if (port["name"], port["protocol"]) in port_names]
        # The name has a hash of the ports, so the new slice is created before the old one is deleted.
        digest = blake2b(repr((endpoint.metadata.uid, address, ports)).encode(), digest_size=4).hexdigest()
        endpoint_slice = EndpointSlice(
            metadata=metadata.model_copy(update={"name": f"{key.name}-{digest}", "labels": labels}),
            address_type="IPv4",
            endpoints=entries,
            ports=[EndpointPort.model_validate(port) for port in ports],
        )
        slices.append(endpoint_slice)

    spec = ServiceSpec(cluster_ip="None", ports=[ServicePort.model_validate(port) for port in all_ports])
    service_metadata = metadata.model_copy(update={"annotations": {f"{ANNOTATION}vpc": service.vpc}})
    return Service(metadata=service_metadata, spec=spec), slices


def _endpoints_by_ports(
    endpoint: VpcEndpoint, address: str, backends: Backends, all_ports: PortNames
) -> dict[PortNames, list[Endpoint]]:
    """Return the entries of the EndpointSlices, by the set of ports that they serve: the Pods' own addresses,
    and the VpcEndpoint's `address` for the ports that those do not cover. The key `all_ports` always exists,
    even if its list is empty.
    """
    entries_by_ports: dict[PortNames, list[Endpoint]] = {all_ports: []}
    covered_ports: set[tuple[str, str]] = set()
    for pod_address in endpoint.status.pod_addresses:
        if pod_address.freed_at is None:  # a freed address leads nowhere, so it is not listed
            backend = backends.pods[pod_address.pod]
            ports = backends.pod_ports[pod_address.pod]
            pod = TargetReference(kind="Pod", namespace=endpoint.spec.service.namespace, name=pod_address.pod)
            node_field: dict[str, Any] = {"node_name": backend.node_name} if backend.node_name else {}
            entry = Endpoint(
                addresses=[pod_address.address], conditions=backend.conditions, target_ref=pod, **node_field
            )
            entries_by_ports.setdefault(ports, []).append(entry)
            if backend.is_ready:
                covered_ports.update(ports)

    if endpoint.spec.max_pod_addresses:
        # After a rollout, all addresses may be in their reuse delay. The Ingress must not fail for those ten
        # minutes, so the endpoint's own address serves the ports that no ready Pod's address covers.
        ready_pod_ports = (
            backends.pod_ports[name] for name, backend in backends.pods.items() if backend.is_ready
        )
        shared_ports = backends.other_ports | (frozenset().union(*ready_pod_ports) - covered_ports)
    else:
        # No Pod has an address of its own. The endpoint's address serves the ports that any backend has, or
        # all ports while there is no backend.
        shared_ports = all_ports if backends.ports is None else backends.ports
    if shared_ports:
        shared_entry = Endpoint(addresses=[address], conditions=EndpointConditions(ready=True))
        entries_by_ports.setdefault(shared_ports, []).append(shared_entry)
    return entries_by_ports


def find_restored_copies(objects: Objects, desired: Service) -> Iterator[Service | EndpointSlice]:
    """Yield the copies of `desired` and its EndpointSlices that a restore has created without an owner."""
    service = objects.get(Service, desired.name, desired.namespace)
    if (
        service is not None
        and not service.owners
        and immutable_content(service) == immutable_content(desired)
    ):
        yield service
    for endpoint_slice in objects.referring(EndpointSlice, desired):
        if not endpoint_slice.owners and endpoint_slice.metadata.labels.get(_MANAGED_BY) == GROUP:
            yield endpoint_slice


def immutable_content(resource: Resource) -> object:
    """Return a value by which an existing ingress Service or EndpointSlice is compared with the wanted one.
    If the values differ, the object must be replaced.

    The value leaves out a slice's endpoints, which can be updated in place, and metadata that others may add.
    """
    match resource:
        case Service(spec=spec):
            return resource.key, resource.vpc, spec.cluster_ip, spec.selector, _port_fields(resource)
        case EndpointSlice():
            ports = [(port.name, port.port, port.protocol) for port in resource.ports or ()]
            return resource.key, resource.service, resource.metadata.labels.get(_MANAGED_BY), ports
    return None


def comparable_endpoints(endpoint_slice: EndpointSlice) -> object:
    """Return a value by which the endpoints of an existing EndpointSlice are compared with the wanted ones:
    their addresses, conditions, Pods and nodes.
    """
    return [
        (
            entry.addresses,
            dict(entry.conditions),
            entry.target_ref and dict(entry.target_ref),
            entry.node_name,
        )
        for entry in endpoint_slice.endpoints or ()
    ]


def _port_fields(service: Service) -> list[dict[str, object]]:
    """Return the fields of a Service's TCP and UDP ports that the ingress Service and its slices copy."""
    return [
        port.model_dump(include={"name", "port", "protocol", "app_protocol"}, exclude_none=True)
        for port in _carried_ports(service)
    ]


def _carried_ports(service: Service) -> list[ServicePort]:
    return [port for port in service.spec.ports if policy.is_carried(port.protocol)]
