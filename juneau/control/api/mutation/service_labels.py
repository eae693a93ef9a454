"""Mutates a Service of a Vpc: adds a label that makes kube-proxy ignore it, and one that names the Vpc.

kube-proxy would forward its packets to the hosts that have the addresses of its Pods in the cluster network.
So a new Service in a namespace whose Pods are in a Vpc belongs to that Vpc too, unless it names another.
"""

from __future__ import annotations

from typing import Final

from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import ANNOTATION, Namespace, Resource, Service, Subnet
from juneau.control.api.resources.core import VPC_OF_SUBNET
from juneau.control.api.watch_selectors import VPC_LABEL, vpc_label_value
from juneau.model.cluster import DEFAULT_SUBNET, DEFAULT_VPC
from juneau.model.tenant_trust import TRUSTING, Tenancy

PROXY_NAME: Final = "service.kubernetes.io/service-proxy-name"
"""The label that makes kube-proxy ignore a Service."""
_OURS: Final = "juneau"


def mutate_service(
    objects: Objects, service: Service, old: Resource | None, tenancy: Tenancy = TRUSTING
) -> Service:
    """Return the Service as it should be stored, with the Vpc that it inherits from its namespace, if any.

    In a Vpc other than `default`, it gets the labels `service-proxy-name`, for kube-proxy, and `in-vpc`, with
    the Vpc's name; elsewhere juneau's labels are removed. An author's own proxy name is kept, except in a Vpc
    under strict tenancy. `in-vpc` is left out while the Service names its Vpc by a Subnet that does not exist
    yet. It is not added to an existing Service that lacks it for another reason.
    """
    before = old if isinstance(old, Service) else None
    service = with_vpc(objects, _annotated(service, _unwritten_vpc(objects, service, before)))
    labels = service.metadata.labels
    if service.vpc != DEFAULT_VPC:
        # Strict tenancy overrides the author's proxy name: that proxy would serve it in the cluster network.
        wanted = labels | {PROXY_NAME: _OURS} if tenancy.strict else {PROXY_NAME: _OURS, **labels}
        if service.awaited_subnet:
            wanted.pop(VPC_LABEL, None)
        # When an EndpointSlice gets the label later, nodes may lose its backends for a moment.
        elif before is None or before.awaited_subnet or VPC_LABEL in before.metadata.labels | labels:
            wanted[VPC_LABEL] = vpc_label_value(service.vpc)
    else:
        wanted = {key: value for key, value in labels.items() if (key, value) != (PROXY_NAME, _OURS)}
        wanted.pop(VPC_LABEL, None)
    return service if wanted == labels else service.with_metadata(labels=wanted)


def with_vpc(objects: Objects, service: Service) -> Service:
    """Return the Service with its annotation `vpc` resolved to the name of a Vpc, if that annotation names a
    Subnet that exists now. Otherwise return it unchanged.
    """
    subnet = objects.get(Subnet, service.awaited_subnet)
    return _annotated(service, subnet.spec.vpc) if subnet else service


def _annotated(service: Service, vpc: str) -> Service:
    annotations = service.metadata.annotations | {f"{ANNOTATION}vpc": vpc}
    return service.with_metadata(annotations=annotations) if vpc else service


def _unwritten_vpc(objects: Objects, service: Service, old: Service | None) -> str:
    """Return the annotation `vpc` to add to a Service that comes without one, or "" if none is to be added.

    Only a new Service inherits the Vpc of its namespace, in the form `subnet:NAME`. An existing one keeps its
    earlier annotation, as its Pods keep their Subnet. In a namespace without the label `subnet`, nothing is
    added in either case.
    """
    namespace = objects.get(Namespace, service.namespace)
    if (
        service.metadata.annotation("vpc")
        or namespace is None
        or not namespace.subnet
        or service.is_api_server
    ):
        return ""
    if old is not None:
        return old.metadata.annotation("vpc")
    return VPC_OF_SUBNET + namespace.subnet if namespace.subnet != DEFAULT_SUBNET else ""
