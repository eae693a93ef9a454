"""Admission warnings: changes that are allowed, but may not do what their author expects."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from ipaddress import IPv4Network
from typing import Final

from juneau.control.api.admission import (
    caller_addresses,
    client_configuration_warnings,
    cluster_cidrs,
    copied_pod_warnings,
    disconnections,
    egress_addresses,
    link_local_pools,
    nat_gateways,
    netpol_snat_warnings,
    node_port_and_ingress,
    routed_subnets,
    routers,
    service_packages,
    unserved_service_reasons,
    vpc_storage_keys,
)
from juneau.control.api.admission.refusal_and_common_rules import Refusal, check_exists
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.conversion.cluster_network_policies import cluster_policy_of
from juneau.control.api.conversion.network_policies import unenforced_part_messages
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.manifest.allowlists import find_removed_allowlists
from juneau.control.api.mutation import address_check, namespace_decision, probe_finder
from juneau.control.api.mutation.pod_subnet_and_dns import subnet_of
from juneau.control.api.resources import (
    ANNOTATION,
    ClusterNetworkPolicy,
    Container,
    Key,
    Namespace,
    NATGateway,
    NetworkPolicy,
    Pod,
    Resource,
    Service,
    ServicePackage,
    Subnet,
    Vpc,
)
from juneau.control.api.resources.core import REVOKED
from juneau.model.cluster import DEFAULT_SUBNET, DEFAULT_VPC

_MAX_LISTED_SERVICES: Final = 3


def find_warnings(
    objects: Objects, written: Resource, mutated: Resource, old: Resource | None, installation: Installation
) -> Iterator[Refusal]:
    """Yield the warnings about an admitted change.

    `written` is the object as its author wrote it, and `mutated` is the object after mutation.
    """
    yield from disconnections.warnings(objects, mutated, old, installation.tenancy)

    # Allowlists that the change removes. A Subnet without such a list inherits that of its Vpc.
    inherited = objects.get(Vpc, mutated.spec.vpc) if isinstance(mutated, Subnet) else None
    yield from (Refusal(str(removal)) for removal in find_removed_allowlists(mutated, old, inherited))

    # Features whose fields must agree between objects.
    if isinstance(mutated, NATGateway | Vpc | Subnet):
        yield from nat_gateways.warn_of_differing_allowlists(objects, mutated)
        yield from egress_addresses.warnings(objects, mutated)
    if isinstance(mutated, Vpc):
        yield from link_local_pools.warnings(mutated, old)
        yield from caller_addresses.vpc_warnings(objects, mutated, old)
    if isinstance(written, Vpc) and isinstance(old, Vpc):
        yield from vpc_storage_keys.warn_if_key_is_not_restored(written, old)
    yield from routers.warnings(objects, mutated, installation)
    yield from routed_subnets.warnings(objects, mutated, old)

    yield from _kind_specific_warnings(objects, written, mutated, old, installation)


def _kind_specific_warnings(
    objects: Objects, written: Resource, mutated: Resource, old: Resource | None, installation: Installation
) -> Iterator[Refusal]:
    """Yield the warnings that concern only one kind. `written` is the object before mutation, and `old` is
    None for a creation. A field that cannot change later gets its warning only at the creation.
    """
    old_subnet_label = old.subnet if isinstance(old, Namespace) else ""
    match written, mutated:
        case Pod(), Pod() if old is None:
            yield from _warn_of_ineffective_label(mutated)
            yield from _pod_warnings(objects, written, mutated)
            yield from _warn_of_deleted_network(objects, mutated)
            yield from client_configuration_warnings.find_warnings(objects, mutated, installation)
            yield from copied_pod_warnings.warn_of_copied_settings(objects, written, mutated, installation)
            yield from caller_addresses.backend_warnings(objects, mutated, subject="it is")
        case Pod(), Pod() if isinstance(old, Pod) and address_check.has_other_image(written, old):
            # Mutation has undone the change of that image, so tell the author.
            cause = f"init container {address_check.NAME} keeps its image"
            yield Refusal(cause, "new Pods get the one in the chart's value initImage")
        case Service(), Service():
            yield from _service_warnings(objects, written, mutated, old, installation)
        case _, ClusterNetworkPolicy():  # shortfalls are the parts of a policy that juneau does not honour
            yield from map(Refusal, cluster_policy_of(mutated).shortfalls)
        case _, ServicePackage():
            yield from service_packages.warnings(objects, mutated)
        case _, NetworkPolicy():
            yield from map(Refusal, unenforced_part_messages(mutated))
            yield from netpol_snat_warnings.warn_of_unmatched_clients(objects, mutated)
        case _, Namespace() if mutated.subnet != old_subnet_label:
            yield from _namespace_warnings(objects, mutated, old_subnet_label, installation)
        case _, Subnet() if old is None and mutated.name != DEFAULT_SUBNET:
            yield from cluster_cidrs.check_pod_and_node_overlap(
                objects, "spec.cidr", mutated.spec.cidr, installation
            )
        case _, NATGateway():
            yield from nat_gateways.warn_of_ineffective_cidrs(mutated, installation)
            yield from nat_gateways.warn_of_untrusted_upstreams(objects, mutated)
        case _, Vpc() if mutated.name == DEFAULT_VPC and mutated.spec.endpoint_pool:
            # This pool's addresses are in the cluster network, beside those of ordinary Pods and nodes.
            for cidr in mutated.spec.endpoint_pool.cidrs:
                yield from cluster_cidrs.check_pod_and_node_overlap(
                    objects, "endpoint pool", cidr, installation
                )


def _service_warnings(
    objects: Objects, written: Service, mutated: Service, old: Resource | None, installation: Installation
) -> Iterator[Refusal]:
    """Yield the warnings about a Service. `written` is the Service before mutation."""
    yield from caller_addresses.service_warnings(objects, mutated)
    yield from _warn_of_ineffective_label(mutated)
    if isinstance(old, Service):
        yield from _warn_of_omitted_vpc_annotation(objects, written, mutated, old)
    for _, problem in unserved_service_reasons.find_problems(objects, mutated, installation):
        yield problem
    closed_ports = node_port_and_ingress.why_node_ports_are_closed(objects, mutated)
    if closed_ports:
        yield closed_ports
    yield from node_port_and_ingress.warn_of_ignored_fields(mutated)


def _warn_of_ineffective_label(resource: Pod | Service) -> Iterator[Refusal]:
    """Warn if a Pod or Service has a label where its author probably meant juneau's annotation. Only the
    annotation places it in a Subnet or Vpc.
    """
    labels = resource.metadata.labels

    def warning(label: str, location: str, annotation: str) -> Refusal:
        cause = f"label {ANNOTATION}{label} has no effect on a {resource.kind}, so it is in {location}"
        return Refusal(cause, f"write the annotation {ANNOTATION}{annotation}")

    # A label that agrees with where the object is may be meant for selectors, so it gets no warning.
    if isinstance(resource, Pod):
        if labels.get(f"{ANNOTATION}subnet") not in (None, resource.subnet):
            yield warning("subnet", f"Subnet {resource.subnet}", annotation="subnet")
        return
    if labels.get(f"{ANNOTATION}vpc") not in (None, resource.vpc):
        yield warning("vpc", f"Vpc {resource.vpc}", annotation="vpc")
    # A Service has no Subnet. If it is in the cluster network, that label was probably meant to move it.
    if f"{ANNOTATION}subnet" in labels and resource.vpc == DEFAULT_VPC:
        yield warning("subnet", f"Vpc {resource.vpc}", annotation="vpc")


def _pod_warnings(objects: Objects, written: Pod, mutated: Pod) -> Iterator[Refusal]:
    """Warn of settings of a new Pod that do not work as written in its Subnet. `written` is the Pod before
    mutation.
    """
    subnet = subnet_of(objects, mutated)
    if subnet is None:
        return

    # juneau puts its own DNS entries first, which may push out the author's.
    servers = set(mutated.spec.dns_config.nameservers)
    domains = set(mutated.spec.dns_config.searches)
    dropped = [s for s in written.spec.dns_config.nameservers if s not in servers]
    if dropped:
        yield Refusal(
            f"dnsConfig.nameservers: {', '.join(dropped)} left out, because a Pod can have only three"
        )
    dropped = [s for s in written.spec.dns_config.searches if s not in domains]
    if dropped:
        yield Refusal(
            f"dnsConfig.searches: {', '.join(dropped)} left out, because the list would be too long"
        )

    # The kubelet calls probes from the node's network, which has no route into the Vpc.
    for host in probe_finder.explicit_hosts(mutated.to_json().get("spec", {})):
        with suppress(ValueError):  # skip a host name, because only the node knows its address
            for owned in objects.ranges.overlapping(Key("Vpc", subnet.spec.vpc), IPv4Network(host)):
                vpc = Key("Vpc", owned.vpc)  # do not name the Subnet, which may be another tenant's
                cause = f"a probe or hook names host {host}, but the kubelet cannot call addresses of {vpc}"
                yield Refusal(cause, "leave host out to call the Pod itself, or use exec")

    # A variable that juneau adds to `env` hides one of the same name in `envFrom`.
    mutated_containers = _containers_by_name(mutated)
    for name, container in _containers_by_name(written).items():
        own_names = {variable.name for variable in container.env}
        added = [
            variable.name
            for variable in mutated_containers.get(name, container).env
            if variable.name not in own_names
        ]
        if added and (container.model_extra or {}).get("envFrom"):
            cause = f"container {name}: juneau sets {', '.join(added)}, which takes precedence over envFrom"
            yield Refusal(cause, "to keep another value, name the variable in env")


def _warn_of_deleted_network(objects: Objects, pod: Pod) -> Iterator[Refusal]:
    """Warn if a new Pod's Subnet or Vpc is being deleted, because the Pod delays that deletion."""
    subnet = subnet_of(objects, pod)
    if subnet is None:
        return
    for network in subnet, objects.get(Vpc, subnet.spec.vpc):
        if network is not None and network.is_deleted:
            cause = f"{network} is being deleted, and stays only while it is in use"
            hint = "for a new network, delete its Pods, wait until it is gone, and create it again"
            yield Refusal(cause, hint, because=(network.key,))
            return


def _containers_by_name(pod: Pod) -> dict[str, Container]:
    return {container.name: container for container in (*pod.spec.init_containers, *pod.spec.containers)}


def _warn_of_omitted_vpc_annotation(
    objects: Objects, written: Service, mutated: Service, old: Service
) -> Iterator[Refusal]:
    """Warn if an update omits the Service's Vpc annotation, as a reapplied manifest does, and the Service
    thereby moves to the cluster network or stays in a Vpc other than that of its namespace.
    """
    was_in_known_vpc = old.vpc != DEFAULT_VPC and not old.awaited_subnet
    if written.metadata.annotation("vpc") or not was_in_known_vpc:
        return
    hint = f"to choose its Vpc, write the annotation {ANNOTATION}vpc"
    namespace = objects.get(Namespace, mutated.namespace)
    subnet = objects.get(Subnet, namespace.subnet) if namespace else None
    # Mutation restores the old annotation only if the namespace has the label `subnet`. Otherwise the Service
    # is left without one, which means the cluster network.
    if mutated.vpc != old.vpc:
        yield Refusal(f"it moves from Vpc {old.vpc} to the cluster network", hint)
    elif subnet is None or subnet.spec.vpc != mutated.vpc:
        yield Refusal(f"it stays in Vpc {old.vpc}, which is not that of its namespace", hint)


def _warn_of_missing_subnet(
    objects: Objects, namespace: Namespace, old_label: str, installation: Installation
) -> Iterator[Refusal]:
    """Warn if the Subnet in a namespace's label is missing or being deleted, and say what becomes of Pods."""
    missing = check_exists(objects, f"label {ANNOTATION}subnet", Key("Subnet", namespace.subnet))
    if missing is None:
        return
    cause = f"{missing.cause}, so new Pods are refused until it is created"
    hint = missing.hint
    if namespace_decision.is_revoked(objects, namespace):
        cause += ", and the namespace stays revoked"
    elif disconnections.all_stay_connected(objects, namespace, installation.tenancy):
        cause += ", but running Pods stay connected"
        hint += f"; to disconnect them, set the label to {REVOKED}"

    # The old label's Subnet decides which Vpc the namespace keeps, so a webhook must not miss it.
    because = missing.because
    if old_label and old_label != REVOKED:
        because += (Key("Subnet", old_label),)
    yield Refusal(cause, hint, because)


def _namespace_warnings(
    objects: Objects, namespace: Namespace, old_label: str, installation: Installation
) -> Iterator[Refusal]:
    """Warn if the new value of a namespace's label `subnet` names a missing Subnet, or leaves its Services in
    another Vpc than its new Pods.
    """
    if namespace_decision.says_revoked(namespace) and namespace_decision.is_revoked(objects, namespace):
        return  # this value names no Subnet: an operator denies the namespace every Vpc on purpose
    key = Key("Subnet", namespace.subnet or DEFAULT_SUBNET)
    if key.name != DEFAULT_SUBNET:
        yield from _warn_of_missing_subnet(objects, namespace, old_label, installation)

    # A Service keeps its Vpc when the label changes, but new Pods follow the label.
    subnet = objects.get(Subnet, key.name)
    services = [service for service in objects.inside(Service, namespace.name) if service.spec.selector]
    if subnet:
        left_behind = [service.name for service in services if service.vpc != subnet.spec.vpc]
    else:
        # The Subnet may yet be created in the Vpc of the Services, unless that is the cluster network.
        left_behind = [service.name for service in services if service.vpc == DEFAULT_VPC]
    if left_behind:
        names = ", ".join(left_behind[:_MAX_LISTED_SERVICES])
        if len(left_behind) > _MAX_LISTED_SERVICES:
            names += ", …"
        cause = f"its Services stay where they are, and will not reach new Pods in {key}: {names}"
        yield Refusal(cause, f"when you replace the Pods, give the Services the annotation {ANNOTATION}vpc")
