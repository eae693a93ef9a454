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
_OUR_PROXY_NAME: Final = "juneau"


def mutate_service(
    objects: Objects, service: Service, old: Resource | None, tenancy: Tenancy = TRUSTING
) -> Service:
    """Return the Service as it should be stored: with the Vpc that it inherits from its namespace, if any,
    and with juneau's labels only if it is in a Vpc other than `default`.
    """
    old_service = old if isinstance(old, Service) else None
    service = _with_vpc_annotation(service, _default_vpc_annotation(objects, service, old_service))
    # The annotation may now be `subnet:NAME`. If that Subnet exists, replace it by the name of its Vpc.
    service = with_vpc(objects, service)

    if service.vpc == DEFAULT_VPC:
        labels = _without_our_labels(service.metadata.labels)
    else:
        labels = _labels_in_vpc(service, old_service, tenancy)
    return service if labels == service.metadata.labels else service.with_metadata(labels=labels)


def _without_our_labels(labels: dict[str, str]) -> dict[str, str]:
    """Return a Service's labels without the two that juneau adds in a Vpc."""
    remaining = {key: value for key, value in labels.items() if key != VPC_LABEL}
    if remaining.get(PROXY_NAME) == _OUR_PROXY_NAME:  # another value is the author's
        del remaining[PROXY_NAME]
    return remaining


def _labels_in_vpc(service: Service, old: Service | None, tenancy: Tenancy) -> dict[str, str]:
    """Return the labels of a Service in a Vpc, with PROXY_NAME, which makes kube-proxy ignore the Service,
    and VPC_LABEL, by which nodes watch only the Services of their Vpcs.
    """
    written = service.metadata.labels
    if tenancy.strict:
        # Override the author's proxy name, because that proxy would serve the Service in the cluster network.
        labels = written | {PROXY_NAME: _OUR_PROXY_NAME}
    else:
        labels = {PROXY_NAME: _OUR_PROXY_NAME} | written  # a proxy name that the author has set stays

    if service.awaited_subnet:  # its Vpc is unknown until that Subnet exists
        labels.pop(VPC_LABEL, None)
        return labels

    # Do not add VPC_LABEL to an existing Service that nodes already serve without it. Its EndpointSlices
    # would get the label too, and during that change nodes could lose its backends for a moment.
    is_served_without_label = (
        old is not None and not old.awaited_subnet and VPC_LABEL not in old.metadata.labels | written
    )
    if not is_served_without_label:
        labels[VPC_LABEL] = vpc_label_value(service.vpc)
    return labels


def with_vpc(objects: Objects, service: Service) -> Service:
    """Return the Service with its annotation `vpc` resolved to the name of a Vpc, if that annotation names a
    Subnet that exists now. Otherwise return it unchanged.
    """
    subnet = objects.get(Subnet, service.awaited_subnet)
    return _with_vpc_annotation(service, subnet.spec.vpc) if subnet else service


def _with_vpc_annotation(service: Service, vpc: str) -> Service:
    """Return the Service with `vpc` in its annotation of that name. If `vpc` is "", change nothing."""
    if not vpc:
        return service
    return service.with_metadata(annotations=service.metadata.annotations | {f"{ANNOTATION}vpc": vpc})


def _default_vpc_annotation(objects: Objects, service: Service, old: Service | None) -> str:
    """Return the annotation `vpc` to add to a Service that comes without one, or "" if none is to
    be added.
    """
    # The API server's own Service stays in the cluster network, whatever the label of its namespace says.
    if service.metadata.annotation("vpc") or service.is_api_server:
        return ""
    namespace = objects.get(Namespace, service.namespace)
    if namespace is None or not namespace.subnet:
        return ""

    if old is not None:  # an existing Service stays in its Vpc, as its Pods stay in their Subnet
        return old.metadata.annotation("vpc")
    if namespace.subnet == DEFAULT_SUBNET:
        return ""  # a Service without the annotation is in the cluster network
    # The Subnet may not exist yet, so `subnet:NAME` stands for its Vpc until `with_vpc` resolves it.
    return VPC_OF_SUBNET + namespace.subnet
