"""Admission warnings: changes that are allowed, but may not do what their author expects."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from ipaddress import IPv4Network
from typing import Final

from juneau.control.api.admission import (
    bandwidth,
    caller_addresses,
    client_configuration_warnings,
    cluster_cidrs,
    copied_pod_warnings,
    egress_addresses,
    link_local_pools,
    nat_gateways,
    netpol_snat_warnings,
    node_port_and_ingress,
    routed_subnets,
    routers,
    unserved_service_reasons,
    vpc_storage_keys,
)
from juneau.control.api.admission.refusal_and_common_rules import Refusal, check_exists
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.conversion.cluster_network_policies import cluster_policy_of
from juneau.control.api.conversion.network_policies import unenforced_part_messages
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.manifest.allowlists import find_removed_allowlists
from juneau.control.api.mutation import address_check, probe_finder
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
    Subnet,
    Vpc,
)
from juneau.control.api.resources.core import REVOKED
from juneau.model.cluster import DEFAULT_SUBNET, DEFAULT_VPC

_MAX_LISTED_SERVICES: Final = 3


def find_warnings(
    objects: Objects, given: Resource, made: Resource, old: Resource | None, installation: Installation
) -> Iterator[Refusal]:
    """Yield the warnings about an admitted change.

    `given` is the object as its author wrote it, and `made` is the object after mutation.
    """
    # Isolation that the change removes. A Subnet without a setting falls back to that of its Vpc.
    inherited = objects.get(Vpc, made.spec.vpc) if isinstance(made, Subnet) else None
    yield from (Refusal(str(each)) for each in find_removed_allowlists(made, old, inherited))

    # Features whose fields must agree between objects.
    if isinstance(made, NATGateway | Vpc | Subnet):
        yield from nat_gateways.warn_of_differing_allowlists(objects, made)
        yield from egress_addresses.warnings(objects, made)
    if isinstance(made, Vpc):
        yield from bandwidth.warn_if_not_enforced(objects, made)
        yield from link_local_pools.warnings(made, old)
        yield from caller_addresses.vpc_warnings(objects, made, old)
    if isinstance(given, Vpc) and isinstance(old, Vpc):
        yield from vpc_storage_keys.warn_if_key_is_not_restored(given, old)
    yield from routers.warnings(objects, made, installation)
    yield from routed_subnets.warnings(objects, made, old)

    # The rest by kind. What cannot change later gets its warning only at the creation.
    match given, made:
        case Pod(), Pod() if old is None:
            yield from _warn_of_ineffective_label(made, "subnet", made.subnet)
            yield from _pod_warnings(objects, given, made)
            yield from _warn_of_deleted_network(objects, made)
            yield from client_configuration_warnings.find_warnings(objects, made, installation)
            yield from copied_pod_warnings.warn_of_copied_settings(objects, given, made, installation)
            yield from caller_addresses.backend_warnings(objects, made, "it is")
        case Pod(), Pod() if isinstance(old, Pod) and address_check.has_other_image(given, old):
            cause = f"init container {address_check.NAME} keeps its image"
            yield Refusal(cause, "new Pods get the one in the chart's value initImage")
        case Service(), Service():
            yield from _service_warnings(objects, given, made, old, installation)
        case _, ClusterNetworkPolicy():
            yield from map(Refusal, cluster_policy_of(made).shortfalls)
        case _, NetworkPolicy():
            yield from map(Refusal, unenforced_part_messages(made))
            yield from netpol_snat_warnings.warn_of_unmatched_clients(objects, made)
        case _, Namespace() if made.subnet != (old.subnet if isinstance(old, Namespace) else ""):
            yield from _namespace_warnings(objects, made)
        case _, Subnet() if old is None and made.name != DEFAULT_SUBNET:
            yield from cluster_cidrs.check_pod_and_node_overlap(
                objects, "spec.cidr", made.spec.cidr, installation
            )
        case _, NATGateway():
            yield from nat_gateways.warn_of_ineffective_cidrs(made, installation)
            yield from nat_gateways.warn_of_untrusted_upstreams(objects, made)
        case _, Vpc() if made.name == DEFAULT_VPC and made.spec.endpoint_pool:
            for cidr in made.spec.endpoint_pool.cidrs:
                yield from cluster_cidrs.check_pod_and_node_overlap(
                    objects, "endpoint pool", cidr, installation
                )


def _service_warnings(
    objects: Objects, given: Service, made: Service, old: Resource | None, installation: Installation
) -> Iterator[Refusal]:
    yield from caller_addresses.service_warnings(objects, made)
    yield from _warn_of_ineffective_label(made, "vpc", made.vpc)
    yield from _warn_of_ineffective_label(made, "subnet", made.vpc, annotation="vpc")
    if isinstance(old, Service):
        yield from _warn_of_omitted_vpc_annotation(objects, given, made, old)
    for _, problem in unserved_service_reasons.find_problems(objects, made, installation):
        yield problem
    closed_ports = node_port_and_ingress.why_node_ports_are_closed(objects, made)
    if closed_ports:
        yield closed_ports
    yield from node_port_and_ingress.warn_of_ignored_fields(made, objects.get(Vpc, made.vpc))


def _warn_of_ineffective_label(
    made: Pod | Service, key: str, place: str, annotation: str = ""
) -> Iterator[Refusal]:
    """Warn if a Pod or Service has juneau's label `key`, which does not place it in a Subnet or Vpc.

    `place` is the name of the Subnet or Vpc that the object is in. `annotation` is the key of the annotation
    to suggest, if it is not `key`. There is no warning if the label's value is `place` or, with `annotation`,
    if `place` is not `default`: then the label may be meant for selectors.
    """
    value = made.metadata.labels.get(ANNOTATION + key)
    is_placed = place != DEFAULT_VPC if annotation else value == place
    if value is not None and not is_placed:
        where = f"{'Subnet' if isinstance(made, Pod) else 'Vpc'} {place}"
        cause = f"label {ANNOTATION}{key} has no effect on a {made.kind}, so it is in {where}"
        yield Refusal(cause, f"write the annotation {ANNOTATION}{annotation or key}")


def _pod_warnings(objects: Objects, given: Pod, made: Pod) -> Iterator[Refusal]:
    subnet = subnet_of(objects, made)
    if subnet is None:
        return
    servers = set(made.spec.dns_config.nameservers)
    domains = set(made.spec.dns_config.searches)
    lost = [s for s in given.spec.dns_config.nameservers if s not in servers]
    if lost:
        yield Refusal(f"dnsConfig.nameservers: {', '.join(lost)} left out, because a Pod can have only three")
    lost = [s for s in given.spec.dns_config.searches if s not in domains]
    if lost:
        yield Refusal(f"dnsConfig.searches: {', '.join(lost)} left out, because the list would be too long")
    for host in probe_finder.hosts(made.to_json().get("spec", {})):
        with suppress(ValueError):  # a name, which the node resolves
            for found in objects.ranges.overlapping(Key("Vpc", subnet.spec.vpc), IPv4Network(host)):
                vpc = Key("Vpc", found.vpc)  # the Subnet may be another tenant's
                cause = f"a probe or hook names host {host}, but the kubelet cannot call addresses of {vpc}"
                yield Refusal(cause, "leave host out to call the Pod itself, or use exec")
    completed = _containers_by_name(made)
    for name, container in _containers_by_name(given).items():
        own = {each.name for each in container.env}
        added = [each.name for each in completed.get(name, container).env if each.name not in own]
        if added and (container.model_extra or {}).get("envFrom"):
            cause = f"container {name}: juneau sets {', '.join(added)}, which takes precedence over envFrom"
            yield Refusal(cause, "to keep another value, name the variable in env")


def _warn_of_deleted_network(objects: Objects, pod: Pod) -> Iterator[Refusal]:
    subnet = subnet_of(objects, pod)
    if subnet is None:
        return
    for network in subnet, objects.get(Vpc, subnet.spec.vpc):
        if network is not None and network.is_deleted:
            cause = f"{network} is being deleted, and stays only while it is in use"
            hint = "for a new network, delete its Pods, wait until it is gone, and create it again"
            yield Refusal(cause, hint, (network.key,))
            return


def _containers_by_name(pod: Pod) -> dict[str, Container]:
    return {each.name: each for each in (*pod.spec.init_containers, *pod.spec.containers)}


def _warn_of_omitted_vpc_annotation(
    objects: Objects, given: Service, made: Service, old: Service
) -> Iterator[Refusal]:
    """Warn if an update omits the Service's Vpc annotation, as a reapplied manifest does, and the Service
    thereby moves to the cluster network or stays in a Vpc other than that of its namespace.
    """
    if given.metadata.annotation("vpc") or old.vpc == DEFAULT_VPC or old.awaited_subnet:
        return
    hint = f"to choose its Vpc, write the annotation {ANNOTATION}vpc"
    namespace = objects.get(Namespace, made.namespace)
    subnet = objects.get(Subnet, namespace.subnet) if namespace else None
    if made.vpc != old.vpc:
        yield Refusal(f"it moves from Vpc {old.vpc} to the cluster network", hint)
    elif subnet is None or subnet.spec.vpc != made.vpc:
        yield Refusal(f"it stays in Vpc {old.vpc}, which is not that of its namespace", hint)


def _namespace_warnings(objects: Objects, made: Namespace) -> Iterator[Refusal]:
    if made.subnet == REVOKED:
        return
    key = Key("Subnet", made.subnet or DEFAULT_SUBNET)
    missing = check_exists(objects, f"label {ANNOTATION}subnet", key) if key.name != DEFAULT_SUBNET else None
    if missing:
        cause = f"{missing.cause}, so new Pods are refused until it is created"
        yield Refusal(cause, missing.hint, missing.because)

    subnet = objects.get(Subnet, key.name)
    services = [each for each in objects.inside(Service, made.name) if each.spec.selector]
    if subnet:
        left = [each.name for each in services if each.vpc != subnet.spec.vpc]
    else:
        # The Subnet may yet be created in the Vpc of the Services, unless that is the cluster network.
        left = [each.name for each in services if each.vpc == DEFAULT_VPC]
    if left:
        names = ", ".join(left[:_MAX_LISTED_SERVICES])
        if len(left) > _MAX_LISTED_SERVICES:
            names += ", …"
        cause = f"its Services stay where they are, and will not reach new Pods in {key}: {names}"
        yield Refusal(cause, f"when you replace the Pods, give the Services the annotation {ANNOTATION}vpc")
