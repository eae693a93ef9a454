"""Finds who holds an address of a Subnet, and says how a user frees that address."""

from __future__ import annotations

from juneau.control.api import generated_names
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import (
    ANNOTATION,
    AllocationClaim,
    AllocationLease,
    AllocationValue,
    Key,
    NetworkInterface,
    Pod,
)


def find_holder(objects: Objects, pool: str, value: AllocationValue) -> Key | None:
    """Return the object to which IPAM has allocated a value of `pool`, or None.

    The address of a NetworkInterface counts as that of its Pod, if the Pod exists.
    """
    # A lease marks the value as allocated. It names the claim that asked for the value, and the claim names
    # the object that it was made for.
    lease = objects.get(AllocationLease, generated_names.lease(pool, value))
    claim = objects.get(AllocationClaim, lease.spec.claim_ref.name) if lease else None
    if claim is None:
        return None

    claimant = claim.spec.resource_ref.key
    pod = _find_pod(objects, claimant)
    return pod.key if pod else claimant


def how_to_free(objects: Objects, holder: Key) -> str:
    """Return the steps that free the address of a `holder` from `find_holder`."""
    pod = objects.get(Pod, holder.name, holder.namespace) if holder.kind == "Pod" else None
    if pod is None:  # the holder is of another kind, or is gone
        return f"delete {holder}"

    if pod.pinned_address:  # the next Pod would ask for the same address
        return f"change the annotation {ANNOTATION}address in the manifest of {pod}, and delete {pod}"

    if pod.stateful_set:  # the next Pod would take over the interface, with its address
        workload = Key("StatefulSet", pod.stateful_set[0].name, pod.namespace)
        interface = Key("NetworkInterface", generated_names.interface(pod.name), pod.namespace)
        return f"scale {workload} down until {pod} is gone, delete {interface}, and scale it up again"

    return f"delete {pod}"


def find_running_pod(objects: Objects, claim: AllocationClaim) -> Pod | None:
    """Return the Pod that runs with the address of a NetworkInterface's claim, or None. The interface itself
    need not exist.
    """
    address = claim.status.value.ip
    pod = _find_pod(objects, claim.spec.resource_ref.key) if address else None
    if pod is None or pod.has_ended or pod.status.pod_ip != address:
        return None

    # An earlier Pod of this name may have had the same address in another Subnet.
    is_of_its_subnet = claim.spec.pool_refs[0].name == generated_names.subnet_pool(pod.subnet)
    return pod if is_of_its_subnet else None


def _find_pod(objects: Objects, claimant: Key) -> Pod | None:
    """Return the Pod for which `claimant` is the NetworkInterface, or None."""
    if claimant.kind != "NetworkInterface":
        return None

    interface = objects.get(NetworkInterface, claimant.name, claimant.namespace)
    # The interface may be gone while its Pod still runs. The Pod's name is then derived from the interface's.
    name = interface.spec.pod_ref.name if interface else generated_names.pod_of_interface(claimant.name)
    return objects.get(Pod, name, claimant.namespace)
