"""Admission rules and warnings for caller addresses.

A Service that asks for them sees each client of another Vpc at an address in that Vpc's caller range, so its
backends can tell tenants apart.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from juneau.control.api.admission.refusal_and_common_rules import Refusal
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import (
    ANNOTATION,
    Namespace,
    NetworkInterface,
    Pod,
    Resource,
    Service,
    Subnet,
    Vpc,
)
from juneau.model import caller_addresses
from juneau.model.addressing import SERVICES_LABEL
from juneau.model.caller_addresses import FIELD, LOOKUP, NODES
from juneau.model.cluster import DEFAULT_VPC

_ANNOTATION_KEY: Final = ANNOTATION + caller_addresses.ANNOTATION
_MAX_EXAMINED_PODS: Final = 256
"""The most Pods of a namespace that are examined for the warning about a Service's backends in another Vpc.
"""


def check_vpc(vpc: Vpc) -> Iterator[Refusal]:
    """Refuse `callerAddresses` in Vpc `default`, the cluster network."""
    if vpc.name == DEFAULT_VPC and vpc.spec.caller_addresses:
        cause = f"{FIELD}: any host of the cluster network could forge a caller address"
        yield Refusal(cause, "run the backends in a Vpc of their own")


def check_service(new: Service, old: Service | None) -> Iterator[Refusal]:
    """Refuse a Service that would shadow the caller lookup service, or whose annotation `caller-addresses` is
    changed to an invalid value.
    """
    # A Pod's DNS search domains would resolve the lookup service's name to this Service.
    if (new.namespace, new.name) == (SERVICES_LABEL, LOOKUP):
        cause = f"through their search domains, Pods would take it for the built-in service {LOOKUP}"
        yield Refusal(cause, "choose another name")
    value = new.metadata.annotations.get(_ANNOTATION_KEY)
    is_changed = old is None or old.metadata.annotations.get(_ANNOTATION_KEY) != value
    if is_changed and value not in (None, "true", "false"):
        yield Refusal(
            f"annotation {_ANNOTATION_KEY}: {value!r:.40} is not allowed", 'write "true" or "false"'
        )


def vpc_warnings(objects: Objects, new: Vpc, old: Resource | None) -> Iterator[Refusal]:
    """Warn of a SNAT Subnet that is too large for caller addresses, and of an update that turns them off
    while Services use them.
    """
    yield from _warn_of_large_snat_subnet(objects, new)
    if isinstance(old, Vpc) and old.spec.caller_addresses and not new.spec.caller_addresses:
        services = [service for service in objects.referring(Service, new) if service.caller_addresses]
        if services:
            more = f" and {len(services) - 1} more" if len(services) > 1 else ""
            cause = f"{FIELD}: the backends of {services[0]}{more} can no longer tell their callers apart"
            yield Refusal(cause, "their connections from other Vpcs end")


def _warn_of_large_snat_subnet(objects: Objects, vpc: Vpc) -> Iterator[Refusal]:
    """Warn if a Vpc with `spec.callerAddresses` has more than 2,048 addresses in its `natSourceSubnet`, where
    each node gets a SNAT address. A caller range has an address only for the nodes whose SNAT address is
    among the first 2,048 of that Subnet.
    """
    if not vpc.spec.caller_addresses:
        return
    subnet = objects.get(Subnet, vpc.spec.nat_source_subnet)
    if subnet is not None and subnet.spec.cidr.num_addresses > NODES:
        cause = (
            f"{FIELD}: a node whose SNAT address is not among the first {NODES} of {subnet} cannot call"
            " backends on other nodes"
        )
        yield Refusal(cause, "name a natSourceSubnet without Pods", because=(subnet.key,))


def why_without_effect(objects: Objects, service: Service) -> tuple[str, Refusal] | None:
    """Return why a Service that asks for caller addresses gets none. Return None if nothing prevents it, if
    it does not ask for them, or if its Vpc is missing or not yet known.

    The result is the reason for the Service's condition, such as "NotAllowed", and the explanation.
    """
    vpc = objects.get(Vpc, service.vpc)
    if not service.caller_addresses or service.awaited_subnet or vpc is None:
        return None
    no_effect = f"annotation {_ANNOTATION_KEY} has no effect"
    if vpc.name == DEFAULT_VPC:
        cause = f"{no_effect} in the cluster network, which does not check source addresses"
        return "NotInVpc", Refusal(cause, f"move the Service and its Pods into a Vpc with {FIELD}")
    if not vpc.spec.caller_addresses:
        cause = f"{no_effect}, because {vpc} does not allow it"
        return "NotAllowed", Refusal(cause, f"ask an operator to set {FIELD}: true", because=(vpc.key,))
    if service.spec.type == "ExternalName" or service.spec.cluster_ip == "None":
        return "NoClusterIP", Refusal(f"{no_effect} without a ClusterIP", "give the Service one")
    return None


def service_warnings(objects: Objects, service: Service) -> Iterator[Refusal]:
    """Warn if a Service asks for caller addresses in vain, or has backends that cannot get them."""
    problem = why_without_effect(objects, service)
    if problem is not None:
        _, warning = problem
        yield warning
    elif service.caller_addresses and not service.awaited_subnet:  # while it waits, its Vpc is unknown
        yield from _warn_of_backends_outside_vpc(objects, service)


def _warn_of_backends_outside_vpc(objects: Objects, service: Service) -> Iterator[Refusal]:
    """Warn if the Service selects a Pod outside its Vpc. If its selector matches no Pod yet, warn if its
    namespace puts new Pods outside that Vpc.
    """
    # The Pods are found by their NetworkInterfaces, whose status has a copy of the Pod's labels.
    selected = [
        candidate
        for candidate in objects.inside(NetworkInterface, service.namespace)[:_MAX_EXAMINED_PODS]
        if _selects(service, candidate.status.pod_labels or {})
    ]
    for interface in selected:
        if _vpc_of_subnet(objects, interface.spec.subnet) != service.vpc:
            yield outside_vpc_warning(service, f"Pod {interface.spec.pod_ref.name} is")
            return
    namespace = objects.get(Namespace, service.namespace)
    is_namespace_in_other_vpc = (
        namespace is not None and _vpc_of_subnet(objects, namespace.subnet) != service.vpc
    )
    if is_namespace_in_other_vpc and service.spec.selector and not selected:
        yield outside_vpc_warning(
            service, f"Pods of this namespace without the annotation {ANNOTATION}subnet are"
        )


def backend_warnings(objects: Objects, pod: Pod, subject: str) -> Iterator[Refusal]:
    """Warn if a Pod is outside the Vpc of a Service with caller addresses that selects it. Services of the
    cluster network are skipped.

    `subject` begins the message. It names the Pod and has a verb, as in "its Pods are".
    """
    namespace = objects.get(Namespace, pod.namespace)
    # A Pod without the annotation goes into the Subnet of its namespace.
    subnet = pod.metadata.annotation("subnet")
    if not subnet and namespace is not None:
        subnet = namespace.subnet
    vpc = DEFAULT_VPC if pod.spec.host_network else _vpc_of_subnet(objects, subnet)
    for service in services_selecting(objects, pod):
        is_service_vpc_known = not service.awaited_subnet
        if is_service_vpc_known and service.vpc not in (vpc, DEFAULT_VPC):
            yield outside_vpc_warning(service, subject)


def services_selecting(objects: Objects, pod: Pod) -> list[Service]:
    """Return the Services that select a Pod and ask for caller addresses."""
    services = objects.inside(Service, pod.namespace)
    return [service for service in services if service.caller_addresses and service.selects(pod)]


def outside_vpc_warning(service: Service, subject: str) -> Refusal:
    """Return the warning about backends outside a Service's Vpc. `subject` begins it, as in "Pod web is"."""
    cause = f"{subject} outside Vpc {service.vpc}, where {service} cannot send its callers"
    return Refusal(cause, "backends must be in a Subnet of that Vpc, without hostNetwork")


def _selects(service: Service, labels: Mapping[str, str]) -> bool:
    return bool(service.spec.selector) and service.spec.selector.items() <= labels.items()


def _vpc_of_subnet(objects: Objects, subnet_name: str) -> str:
    subnet = objects.get(Subnet, subnet_name)
    return subnet.spec.vpc if subnet else DEFAULT_VPC
