"""Admission rules for Pods."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import AddressValueError, IPv4Address

from juneau.control.api import generated_names
from juneau.control.api.admission import bandwidth, tenancy
from juneau.control.api.admission.refusal_and_common_rules import Refusal
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.graph.deletion_protection import live_root_owner
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.mutation import address_check, namespace_decision
from juneau.control.api.resources import (
    ANNOTATION,
    AllocationLease,
    AllocationValue,
    Key,
    NetworkInterface,
    Node,
    Pod,
    Resource,
    Subnet,
)
from juneau.model import addressing, probe_ports
from juneau.model.cluster import DEFAULT_SUBNET, DEFAULT_VPC

_UNSUPPORTED = {
    "security-groups": ("security groups", "use a NetworkPolicy or a ClusterNetworkPolicy"),
    "networks": ("additional networks", "leave it out"),
    "elastic-ip": ("elastic IPs", "leave it out"),
}


def validate_pod(
    objects: Objects, new: Pod, old: Pod | None, installation: Installation
) -> Iterator[Refusal]:
    """Yield the reasons against creating a Pod or, if `old` is given, against updating it."""
    yield from bandwidth.check_limits(new, old)
    if old is not None:
        yield from _check_immutable_annotations(new, old)
        # This init container holds back a Pod that has started outside its Subnet, so it must stay as it is.
        if address_check.container_of(new.spec) != address_check.container_of(old.spec):
            cause = f"init container {address_check.NAME} cannot be changed"
            yield Refusal(cause, "name only your own containers, or delete the Pod and create it again")
        return
    for key, (feature, hint) in _UNSUPPORTED.items():
        if new.metadata.annotation(key):
            yield Refusal(f"annotation {ANNOTATION}{key}: {feature} are not supported", hint)

    # The remaining rules apply only to a new Pod.
    subnet_name = DEFAULT_SUBNET if new.spec.host_network else new.subnet
    namespace = namespace_decision.without_recorded_vpc(tenancy.namespace_of(objects, new))
    refusal = tenancy.check_subnet_access(objects, namespace, subnet_name, installation.tenancy)
    if refusal:
        # A Pod cannot wait for missing objects, because its spec cannot be mutated later.
        yield refusal._replace(waits=False)
        return  # the Subnet may be another tenant's, and the rules below could name Pods in it
    if new.spec.host_network:
        for key in ("subnet", "address"):
            if new.metadata.annotation(key):
                cause = f"annotation {ANNOTATION}{key}: a Pod with spec.hostNetwork is in no Subnet"
                yield Refusal(cause, "leave out one of the two")
        return
    subnet = objects.get(Subnet, new.subnet)
    if subnet is not None and subnet.spec.vpc != DEFAULT_VPC:
        yield from _refuse_host_ports(new, subnet)
        # With strict tenancy, a Pod that bypasses the scheduler must still run on a node that has juneau.
        if new.spec.node_name and installation.restricts_placement:
            yield from _check_named_node(objects, new.spec.node_name)
    if subnet is not None and new.pinned_address:
        yield from _check_pinned_address(objects, new, subnet, installation)


def _check_immutable_annotations(new: Pod, old: Pod) -> Iterator[Refusal]:
    """Refuse a change of the annotations that have decided the Pod's Subnet, address and probe ports."""
    for key in ("subnet", "address", probe_ports.ANNOTATION):
        before = old.metadata.annotation(key)
        after = new.metadata.annotation(key)
        if before != after:
            change = f"from {before or 'none'} to {after or 'none'}"
            cause = f"annotation {ANNOTATION}{key} cannot be changed {change}"
            yield Refusal(cause, "delete the Pod and create it again")


def _check_named_node(objects: Objects, name: str) -> Iterator[Refusal]:
    """Refuse a Pod that names a node without juneau, which would start it in the cluster network.

    Usually `webhooks.placement` checks the node when the scheduler binds a Pod to it. A Pod with
    `spec.nodeName` bypasses the scheduler, so it is checked here.
    """
    node = objects.get(Node, name)
    if node is None or not node.has_proof:
        cause = f"spec.nodeName: node {name} does not exist, or juneau has not started there"
        yield Refusal(
            cause, "wait until juneau runs there, or leave the field out", because=(Key("Node", name),)
        )


def _refuse_host_ports(new: Pod, subnet: Subnet) -> Iterator[Refusal]:
    """Refuse each hostPort. CRI-O would forward it to the host that has the Pod's address in the cluster
    network.
    """
    for container in (*new.spec.init_containers, *new.spec.containers):
        for port in container.ports:
            number = (port.model_extra or {}).get("hostPort")
            if number:
                cause = f"container {container.name}: hostPort {number} is not supported in {subnet}"
                yield Refusal(cause, "leave it out; a VpcEndpoint opens a Service to other networks")


def _check_pinned_address(
    objects: Objects, new: Pod, subnet: Subnet, installation: Installation
) -> Iterator[Refusal]:
    """Refuse the fixed IP in a Pod's annotation `address` if it is invalid, reserved or taken."""
    text = new.pinned_address
    cidr = subnet.spec.cidr
    where = f"annotation {ANNOTATION}address {text}"
    choose_another = "choose another, or leave it out to get a free one"
    try:
        address = IPv4Address(text)
    except AddressValueError:
        yield Refusal(f"{where}: not an IPv4 address", "write it as 10.80.0.10, without a prefix")
        return
    if subnet.spec.vpc == DEFAULT_VPC and not installation.allocate_in_default:
        yield Refusal(f"{where}: the cluster's CNI plugin allocates addresses in {subnet}", "leave it out")
        return
    if address not in cidr:
        yield Refusal(f"{where}: outside {subnet} {cidr}", choose_another)
        return
    reserved_for = addressing.reserved(cidr, installation.services).get(address)
    if reserved_for:
        yield Refusal(f"{where}: reserved in {subnet} for {reserved_for}", choose_another)
        return
    holder = _find_address_holder(objects, new, subnet)
    if holder is not None:
        # A tenant must not learn the names of another namespace's Pods.
        holder_label = holder if holder.namespace in ("", new.namespace) else "a Pod of another namespace"
        yield Refusal(
            f"{where}: taken by {holder_label}",
            _advice_for_replica(new, holder) or choose_another,
            because=(holder.key,),
        )


def _advice_for_replica(new: Pod, holder: Resource) -> str:
    """Return advice if `holder`, which has the address that `new` pins, is a Pod of the same workload as
    `new`. Otherwise return "".
    """
    owner = next((reference for reference in new.owners if reference.controller), None)
    if owner is None or not isinstance(holder, Pod) or holder.namespace != new.namespace:
        return ""
    if any(reference.uid == owner.uid for reference in holder.owners):
        return f"only one Pod of {owner.kind} {owner.name} can have it: run one at a time, or leave it out"
    # In a rolling update, the two Pods have different ReplicaSets of the same Deployment.
    if _deployment_name(new) and _deployment_name(new) == _deployment_name(holder):
        strategy = "strategy.type: Recreate, or maxSurge: 0 with maxUnavailable: 1"
        return f"the old Pod must end first: give Deployment {_deployment_name(new)} {strategy}"
    return ""


def _deployment_name(pod: Pod) -> str:
    """Return the name of the Pod's Deployment, which its ReplicaSet's name begins with; "" if it has none."""
    # A Deployment names each ReplicaSet DEPLOYMENT-HASH, and puts the same hash into this label of the Pods.
    suffix = f"-{pod.metadata.labels.get('pod-template-hash')}"
    for owner in pod.owners:
        if owner.kind == "ReplicaSet" and owner.name.endswith(suffix):
            return owner.name.removesuffix(suffix)
    return ""


def _find_address_holder(objects: Objects, new: Pod, subnet: Subnet) -> Resource | None:
    """Return the other object that has or will get the address that `new` requests, or None if it is free."""
    for pod in objects.pinned(subnet.name, new.pinned_address):
        if pod.key != new.key and not pod.is_deleted and not pod.releases_address:
            return pod

    # No other Pod pins the address, but IPAM may have allocated it.
    value = AllocationValue(ip=new.pinned_address)
    lease = objects.get(
        AllocationLease, generated_names.lease(generated_names.subnet_pool(subnet.name), value)
    )
    # The lease's chain of owners leads to the object for which the address was allocated.
    holder = live_root_owner(objects, lease) if lease else None
    if isinstance(holder, Pod) and holder.releases_address:
        return None  # that Pod has ended, and no StatefulSet will recreate it
    own_interface = Key(NetworkInterface.__name__, generated_names.interface(new.name), new.namespace)
    if holder is not None and holder.key == own_interface:  # a StatefulSet keeps the address for this Pod
        return None
    return holder
