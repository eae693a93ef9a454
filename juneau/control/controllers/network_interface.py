"""Reconciles Pods' NetworkInterfaces, and ServiceNATAttachments: nodes' SNAT addresses in provider Vpcs.

A provider Vpc is one with `spec.service.provider`, which lets other Vpcs connect to its Services.
"""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import IPv4Address
from typing import Any, Final

from juneau.control.api import generated_names
from juneau.control.api.addresses.holders import find_running_pod
from juneau.control.api.admission import Refusal
from juneau.control.api.admission.tenancy import interfaces_affected_by
from juneau.control.api.conversion.recorded_addresses import has_address_in
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import (
    AllocationClaim,
    AllocationValue,
    Condition,
    Key,
    Namespace,
    NetworkEndpoint,
    NetworkInterface,
    NetworkInterfaceSpec,
    Node,
    ObjectMeta,
    Pod,
    PodReference,
    Resource,
    ServiceNATAttachment,
    Subnet,
    Vpc,
)
from juneau.control.api.resources.network_interface import NAMESPACE_ALLOWED
from juneau.control.api.watch_selectors import VPC_LABEL, vpc_label_value
from juneau.control.controllers.base import (
    Controller,
    address_kept_conditions,
    condition,
    has_same_request,
    owners_of_deleted_pool,
    pending_message,
    ready,
)
from juneau.control.store.interface import Conflict
from juneau.model import addressing
from juneau.model.cluster import DEFAULT_VPC

POD_NOT_IN_SUBNET: Final = "PodNotInSubnet"


class PodController(Controller[Pod]):
    """Gives each Pod of a Vpc a NetworkInterface."""

    kind = Pod
    starts_work = True
    ignores_own_writes = True

    def related(self, changed: Resource) -> Iterator[Key | Resource]:
        if isinstance(changed, Subnet):
            yield from self.objects.referring(Pod, changed)

    def ignores(self, old: Resource | None, new: Resource | None) -> bool:
        """Return whether a change from `old` to `new` cannot affect any Pod's NetworkInterface."""
        match old, new:
            case Pod(), Pod():
                return _interface_inputs(old) == _interface_inputs(new)
            case NetworkInterface(), NetworkInterface():
                return has_same_request(old, new)
            case Subnet(), Subnet():
                return old.spec.vpc == new.spec.vpc
        # A NetworkEndpoint belongs to a Pod, so its changes would queue that Pod, but `reconcile` reads none.
        return isinstance(new or old, NetworkEndpoint)

    async def reconcile(self, pod: Pod) -> None:
        """Create or update the Pod's NetworkInterface, which gets it an address. Delete an
        interface that the Pod no longer needs, or cannot take over from an earlier Pod of its name.
        """
        name = generated_names.interface(pod.name)
        existing = self.objects.get(NetworkInterface, name, pod.namespace)

        if pod.has_ended:
            # The interface of a StatefulSet's Pod stays, so that the next Pod of this name gets its address.
            if existing is not None and pod.releases_address:
                await self.delete(existing)
            return

        # A gated Pod gets no address yet, because a job queue may hold back more Pods than the Subnet has
        # addresses. A lab, which runs without Kubernetes, ignores scheduling gates.
        if pod.spec.scheduling_gates and not self.installation.is_lab:
            if existing is not None and existing.is_owned_by(pod) and not pod.stateful_set:
                await self.delete(existing)  # a stored Pod may have one despite its gate
            return

        subnet = self.objects.get(Subnet, pod.subnet)
        if pod.spec.host_network or subnet is None:
            return  # it needs no address, or is queued again when its Subnet is created
        if subnet.spec.vpc == DEFAULT_VPC and not self.installation.allocate_in_default:
            return  # the cluster's own CNI plugin gives it an address

        reference = PodReference(name=pod.name, uid=pod.metadata.uid, interface=generated_names.POD_INTERFACE)
        spec = NetworkInterfaceSpec(
            pod_ref=reference, node_name=pod.spec.node_name, subnet=subnet.name, address=pod.pinned_address
        )
        vpc_label = vpc_label_value(subnet.spec.vpc)

        # The interface may be that of an earlier Pod with this name. After a Conflict, we are called again.
        if existing is not None:
            if _must_be_replaced(existing, spec, vpc_label):
                await self.delete(existing)
                raise Conflict(f"{existing} is replaced, because {pod} asks for another address")

            is_inherited = existing.spec.pod_ref.uid != reference.uid
            if is_inherited and self.find_subnet_refusal(pod, subnet.name):
                await self.delete(existing)
                raise Conflict(f"{existing} is replaced, because {pod} may not have its address")

        metadata = ObjectMeta(name=name, namespace=pod.namespace, labels={VPC_LABEL: vpc_label})
        # The interface of a StatefulSet's Pod is kept for the next Pod of this name, which gets its address.
        await self.ensure_owned(pod, NetworkInterface(metadata=metadata, spec=spec), keepers=pod.stateful_set)


def _interface_inputs(pod: Pod) -> object:
    """Return the fields of a Pod that determine the spec and the owners of its NetworkInterface."""
    spec = pod.spec
    placement = (spec.node_name, spec.host_network, spec.scheduling_gates)
    return placement, pod.subnet, pod.pinned_address, pod.has_ended, pod.owners


def _must_be_replaced(existing: NetworkInterface, new: NetworkInterfaceSpec, vpc_label: str) -> bool:
    """Return whether an interface is of another Vpc, or of an earlier Pod that asked for another address."""
    old_vpc_label = existing.metadata.labels.get(VPC_LABEL)
    if old_vpc_label is not None and old_vpc_label != vpc_label:
        return True

    old = existing.spec
    is_of_earlier_pod = old.pod_ref.uid != new.pod_ref.uid
    return is_of_earlier_pod and (old.subnet, old.address) != (new.subnet, new.address)


def _allocation_is_imminent(
    resource: NetworkInterface | ServiceNATAttachment, claim: AllocationClaim | None
) -> bool:
    """Return whether the claim exists, and neither it nor the object has a condition yet, so that an address
    is about to be allocated.

    A pending status is not written then, because it would send one more watch event to many nodes.
    """
    return claim is not None and not claim.status.conditions and not resource.status.conditions


def _is_orphaned(objects: Objects, resource: NetworkInterface | NetworkEndpoint) -> bool:
    """Return whether the Pod of `resource` is gone, and it has no owner with which it would be deleted. That
    happens after a restore from a backup.
    """
    pod_ref = resource.spec.pod_ref
    if resource.owners or not pod_ref.uid:
        return False

    pod = objects.get(Pod, pod_ref.name, resource.namespace)
    return pod is None or pod.metadata.uid != pod_ref.uid


class NetworkEndpointController(Controller[NetworkEndpoint]):
    """Deletes NetworkEndpoints that were restored from a backup, and whose Pod is gone. If its node is gone
    too, such an object would block the next Pod with the same name.
    """

    kind = NetworkEndpoint

    def related(self, changed: Resource) -> Iterator[Key | Resource]:
        """If `changed` is a Pod, yield its NetworkEndpoints that have no owner. Kubernetes deletes the others
        together with the Pod.
        """
        if isinstance(changed, Pod):
            endpoints = self.objects.referring(NetworkEndpoint, changed)
            yield from (endpoint for endpoint in endpoints if not endpoint.owners)

    def ignores(self, old: Resource | None, new: Resource | None) -> bool:
        """Return True unless the change may leave a NetworkEndpoint without an owner and without its Pod."""
        if isinstance(new, NetworkEndpoint):
            return bool(new.owners)
        return old is not None and new is not None  # of other objects, only creations and deletions count

    async def reconcile(self, endpoint: NetworkEndpoint) -> None:
        """Delete the endpoint if its Pod is gone and it has no owner, as after a restore from a backup."""
        if self.installation.is_lab:  # its kubelet sets no owners, and deletes the endpoints itself
            return
        if _is_orphaned(self.objects, endpoint):
            await self.delete(endpoint)


class NetworkInterfaceController(Controller[NetworkInterface]):
    kind = NetworkInterface
    ignores_own_writes = True

    def ignores(self, old: Resource | None, new: Resource | None) -> bool:
        """Return whether a change from `old` to `new` cannot affect the status of any interface."""
        match old, new:
            case Pod(), Pod():
                # An interface's status has a copy of its Pod's labels and named ports, and reports a Pod that
                # has another address than the interface.
                if old.metadata.labels != new.metadata.labels or old.named_ports != new.named_ports:
                    return False
                return old.status.pod_ip == new.status.pod_ip or self._got_expected_ip(old, new)
            case Subnet(), Subnet():
                return old.spec == new.spec and old.status.is_true("Ready") == new.status.is_true("Ready")
            case Vpc(), Vpc():
                return old.spec.allowed_namespaces == new.spec.allowed_namespaces
        return False

    def _got_expected_ip(self, old: Pod, new: Pod) -> bool:
        """Return whether this change gives a Pod its first IP address, and that is the address of its
        NetworkInterfaces.

        If a write that is under way changes that address, `reconcile` queues the interface again.
        """
        if old.status.pod_ip:
            return False
        interfaces = self.objects.referring(NetworkInterface, new)
        return all(interface.status.address == new.status.pod_ip for interface in interfaces)

    def related(self, changed: Resource) -> Iterator[Key | Resource]:
        """Yield the interfaces to reconcile after a change of another object."""
        # If `changed` is an address pool that is being deleted, its Subnet's interfaces are affected.
        for subnet in owners_of_deleted_pool(changed):
            yield from self.objects.referring(NetworkInterface, subnet)

        match changed:
            case Pod():
                yield from self.objects.referring(NetworkInterface, changed)
            case Namespace() | Subnet():
                yield from interfaces_affected_by(self.objects, changed)
            case Vpc() if changed.spec.allowed_namespaces is not None:
                yield from interfaces_affected_by(self.objects, changed)
            case AllocationClaim() if changed.spec.resource_ref.kind == NetworkInterface.__name__:
                claimant = changed.spec.resource_ref  # an owner reference does not name the namespace
                yield Key(claimant.kind, claimant.name, claimant.namespace)

    async def reconcile(self, interface: NetworkInterface) -> None:
        """Claim an address for the interface, and write it, or why there is none, into its status."""
        if _is_orphaned(self.objects, interface):
            await self.delete(interface)
            return

        subnet_name = interface.spec.subnet
        subnet = self.objects.get(Subnet, subnet_name)
        if subnet is None:
            await self.release_claims(interface)
            text = f"Subnet {subnet_name} does not exist: create it, or delete the Pod"
            ready_condition = ready(False, "SubnetNotFound", text)
            await self.report(interface, ready_condition, address="", mac_address="")
            return

        is_of_running_pod = await self._take_over_claim(interface)
        # A Subnet that is not ready gives out no new address, but an address that is in use stays.
        if not interface.status.address and not is_of_running_pod and not subnet.status.is_true("Ready"):
            ready_condition = ready(
                False, "SubnetNotReady", f"Subnet {subnet_name} is not ready: see its conditions"
            )
            await self.report(interface, ready_condition)
            return

        # A running Pod keeps its address even if its namespace may no longer use the Subnet.
        refusal = self.find_subnet_refusal(interface, subnet_name)
        keeps_address = is_of_running_pod or self._has_address(interface)
        enforced_refusals = [refusal] if refusal and not keeps_address else []
        denied_condition = self.refusal_condition(interface, "NamespaceNotAllowed", enforced_refusals)
        if denied_condition:
            await self.release_claims(interface)
            await self.report(interface, denied_condition, address="", mac_address="")
            return

        pool = generated_names.subnet_pool(subnet_name)
        pinned = AllocationValue(ip=interface.spec.address)
        claim = await self.ensure_claim(interface, pool, "status.address", pinned)
        await self.release_claims(interface, keep=[claim])
        if _allocation_is_imminent(interface, claim):
            return  # the allocation queues the interface again

        address = claim.status.value.ip if claim else ""
        pod = self.objects.get(Pod, interface.spec.pod_ref.name, interface.namespace)
        ready_condition = _ready_condition(subnet, address, claim, pod)
        mac = str(addressing.pod_mac(IPv4Address(address))) if address else ""
        fields: dict[str, Any] = {"address": address, "mac_address": mac}
        if pod is not None and pod.metadata.uid == interface.spec.pod_ref.uid:
            # Copy these only from the interface's own Pod, and not from another Pod of the same name.
            fields |= {"pod_labels": pod.metadata.labels, "named_ports": pod.named_ports}
        await self.report(
            interface,
            ready_condition,
            *_namespace_condition(interface, refusal),
            *address_kept_conditions(claim),
            **fields,
        )

        # The checks above have relied on the old address, so repeat them if it has changed.
        if interface.status.address not in ("", address):
            self.enqueue(interface.key)

    async def _take_over_claim(self, interface: NetworkInterface) -> bool:
        """If the interface's Pod already runs with the address of a claim, make the interface the owner of
        that claim, and return True. IPAM keeps such a claim when somebody deletes the Pod's interface.
        """
        claim = self._find_claim(interface)
        pod = find_running_pod(self.objects, claim) if claim else None
        if claim is None or pod is None or pod.metadata.uid != interface.spec.pod_ref.uid:
            return False

        if not claim.is_owned_by(interface):
            reference = claim.spec.resource_ref.model_copy(update={"uid": interface.metadata.uid})
            spec = claim.spec.model_copy(update={"resource_ref": reference})
            self.cache_written(
                await self.store.apply(claim.model_copy(update={"spec": spec}), self.field_manager)
            )
        return True

    def _has_address(self, interface: NetworkInterface) -> bool:
        """Return whether the interface has an address of the Subnet that its spec names now."""
        claim = self._find_claim(interface)
        return bool(interface.status.address) and claim is not None and claim.is_owned_by(interface)

    def _find_claim(self, interface: NetworkInterface) -> AllocationClaim | None:
        pool = generated_names.subnet_pool(interface.spec.subnet)
        return self.objects.get(AllocationClaim, generated_names.claim(pool, interface.key, "status.address"))


def _ready_condition(
    subnet: Subnet, address: str, claim: AllocationClaim | None, pod: Pod | None
) -> Condition:
    """Return an interface's Ready condition. `address` is what its `claim` was allocated, or "" if nothing
    yet.
    """
    if not address:
        return ready(False, "AddressPending", pending_message(claim))

    if pod is not None and pod.status.pod_ip not in ("", address):
        if has_address_in(pod, subnet):
            # Its claim was lost, as in a restore of etcd, and the address was taken.
            text = f"{pod} has {pod.status.pod_ip}, which {subnet} no longer allocates to it"
        else:  # it was started without juneau's CNI plugin
            text = f"{pod} has {pod.status.pod_ip} of another network, and is not in {subnet}"
        return ready(False, POD_NOT_IN_SUBNET, f"{text}: delete {pod}, and create it again")

    return ready(True, "ReconcileSucceeded")


def _namespace_condition(interface: NetworkInterface, refusal: Refusal | None) -> Iterator[Condition]:
    """Yield the condition NamespaceAllowed. It is False if there is a `refusal`, which says why the namespace
    of a running Pod may no longer use its Subnet. Without one, yield it as True, but only if the interface
    has that condition already.
    """
    if refusal is not None:
        cause = f"{refusal.cause}, so the Pod has no network"
        text = f"{cause}: delete the Pod, or {refusal.hint}"
        yield condition(NAMESPACE_ALLOWED, False, "NamespaceNotAllowed", text)
    elif interface.status.condition(NAMESPACE_ALLOWED):
        yield condition(NAMESPACE_ALLOWED, True, "Allowed")


class ServiceNATAttachmentController(Controller[ServiceNATAttachment]):
    kind = ServiceNATAttachment

    def related(self, changed: Resource) -> Iterator[Key | Resource]:
        """Yield the attachments to reconcile after a change of another object."""
        # If `changed` is an address pool that is being deleted, the Vpcs that use its Subnet are affected.
        for subnet in owners_of_deleted_pool(changed):
            for vpc in self.objects.referring(Vpc, subnet):
                yield from self.objects.referring(ServiceNATAttachment, vpc)
        match changed:
            case Vpc() | Node():
                yield from self.objects.referring(ServiceNATAttachment, changed)
            case Subnet():
                yield from self.objects.referring(ServiceNATAttachment, Key("Vpc", changed.spec.vpc))

    async def reconcile(self, attachment: ServiceNATAttachment) -> None:
        """Give a node its SNAT address in a Vpc that offers Services to other Vpcs, and write it into the
        attachment's status. Delete an attachment that is not needed.
        """
        vpc = self.objects.get(Vpc, attachment.spec.vpc)
        node = self.objects.get(Node, attachment.spec.node_name)
        expected_name = generated_names.nat_attachment(attachment.spec.node_name, attachment.spec.vpc)
        has_generated_name = attachment.name == expected_name  # otherwise no controller has created it
        if vpc is None or node is None or not vpc.spec.nat_source_subnet or not has_generated_name:
            await self.delete(attachment)
            return

        label = vpc_label_value(vpc.name)
        if attachment.metadata.labels.get(VPC_LABEL) != label:  # a stored one may lack the label
            attachment = await self.store.label(attachment.with_metadata(labels={VPC_LABEL: label}))
            self.cache_written(attachment)

        # In the cluster's own network the node has an address already. Elsewhere it claims one.
        claim = None
        subnet_name = vpc.spec.nat_source_subnet
        subnet = self.objects.get(Subnet, subnet_name)
        if vpc.name == DEFAULT_VPC:
            address = node.internal_ip
            problem = f"Node {node.name} has no InternalIP: see its status.addresses"
        elif subnet is None or subnet.spec.vpc != vpc.name:
            address = ""
            problem = f"Vpc {vpc.name} has no Subnet {subnet_name}: see the conditions of the Vpc"
        else:
            pool = generated_names.subnet_pool(subnet_name)
            claim = await self.ensure_claim(attachment, pool, "status.assignedIP")
            address = claim.status.value.ip if claim else ""
            problem = pending_message(claim)
        await self.release_claims(attachment, keep=[claim])

        if _allocation_is_imminent(attachment, claim):
            return  # the allocation queues the attachment again
        readiness = ready(True, "ReconcileSucceeded") if address else ready(False, "AddressPending", problem)
        await self.report(attachment, readiness, assigned_ip=address)
