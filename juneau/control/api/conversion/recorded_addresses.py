"""The addresses that must survive a restore, recorded in annotations. See decision 0078.

A restore from a backup brings back no status, and no AllocationClaim or AllocationLease that is still valid.
So a VpcEndpoint records its own address, and a Subnet those of its holders: its virtual services, such as
DNS, and its StatefulSet Pods. Users may edit the annotations, so IPAM treats them only as preferences.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import lru_cache
from hashlib import blake2b
from ipaddress import IPv4Address
from typing import Final, NamedTuple

from juneau.control.api import generated_names
from juneau.control.api.conversion import storage_keys
from juneau.control.api.generated_names import SERVICE_FIELD
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import (
    ANNOTATION,
    BY_KIND,
    AllocationClaim,
    AllocationPool,
    Key,
    NetworkInterface,
    Pod,
    Resource,
    Subnet,
    Vpc,
    VpcEndpoint,
)
from juneau.control.api.resources.meta import ALLOCATED

ADDRESS_KEPT: Final = "AddressKept"
"""The type of a condition that an object has only if IPAM could not give it its earlier address."""
MOST_RECORDED: Final = 2048
"""The most entries in the annotation of one Subnet. `kubectl apply` copies them, and all annotations of an
object must fit into 256 KiB.
"""
_SERVICE_PREFIX: Final = "service/"
_MAX_ADDRESS_LENGTH: Final = len("255.255.255.255")


class Record(NamedTuple):
    """The parsed annotation of a Subnet, whose text has the form `HOLDER=ADDRESS,…`."""

    by_holder: Mapping[str, str]
    """The address of each holder, which is `service/NAME` or the hashed name of a Pod. Holders that no longer
    exist come first, in the order in which they were removed.
    """
    addresses: frozenset[str]

    @property
    def services(self) -> dict[str, str]:
        """The recorded address of each virtual service, by its name, even if the service does not run any
        more.
        """
        return {
            holder.removeprefix(_SERVICE_PREFIX): address
            for holder, address in self.by_holder.items()
            if holder.startswith(_SERVICE_PREFIX)
        }


def record_of(subnet: Subnet) -> Record:
    """Return the addresses that a Subnet's annotation records for a restore from a backup."""
    return _parse_record(subnet.metadata.annotation(ALLOCATED))


def have_same_services(text: str, other_text: str) -> bool:
    """Return whether two annotations record the same addresses for virtual services."""
    return _parse_record(text).services == _parse_record(other_text).services


@lru_cache(64)
def _parse_record(text: str) -> Record:
    """Parse an annotation of the form `HOLDER=ADDRESS,…`. Users may edit it, so skip invalid entries, and
    those beyond `MOST_RECORDED`.
    """
    by_holder = {}
    for entry in text.split(",", MOST_RECORDED)[:MOST_RECORDED]:
        holder, _, address = entry.partition("=")
        if 0 < len(address) <= _MAX_ADDRESS_LENGTH:
            by_holder[holder] = address
    return Record(by_holder, frozenset(by_holder.values()))


def _holder_name(user: Key, attribute: str) -> str:
    """Return the name under which a service or a Pod is recorded in the annotation. `user` and `attribute`
    are the object and the field that the address is claimed for.

    A Pod's name is hashed, because tenants of other namespaces may read the Subnet.
    """
    if attribute.startswith(SERVICE_FIELD):
        return _SERVICE_PREFIX + attribute.removeprefix(SERVICE_FIELD)
    return blake2b(f"{user.namespace}/{user.name}".encode(), digest_size=6).hexdigest()


def earlier_address(objects: Objects, claim: AllocationClaim) -> str:
    """Return the address that the object for which `claim` was made has or had, or "" if none is known. That
    object is a VpcEndpoint, a NetworkInterface, or a Subnet that needs the address for a virtual service.
    """
    key = claim.spec.resource_ref.key
    attribute = claim.spec.attribute
    if key.kind not in BY_KIND:  # juneau does not watch this kind, so it cannot look the object up
        return ""
    match objects.at(key):
        case VpcEndpoint() as endpoint if attribute == "status.address":
            # After a restore, only the annotation has the address. Users may edit it, so its length is
            # limited.
            return endpoint.status.address or endpoint.metadata.annotation(ALLOCATED)[:_MAX_ADDRESS_LENGTH]
        case NetworkInterface(status=status) if status.address:
            return status.address
        case NetworkInterface(spec=spec):
            subnet = objects.get(Subnet, spec.subnet)
            if subnet is None:
                return ""
            pod = objects.get(Pod, spec.pod_ref.name, key.namespace)
            if pod is not None and pod.metadata.uid == spec.pod_ref.uid and has_address_in(pod, subnet):
                # The Pod still runs, but its earlier interface was deleted, or is not in a snapshot of etcd.
                return pod.status.pod_ip
            # The Subnet's annotation records the addresses of StatefulSet Pods for a restore.
            return record_of(subnet).by_holder.get(_holder_name(key, attribute), "")
        case Subnet() as subnet if attribute.startswith(SERVICE_FIELD):
            # Try the status first, because the annotation lacks an address that came from a fixed offset.
            for service in subnet.status.services:
                if SERVICE_FIELD + service.name == attribute:
                    return service.address
            return record_of(subnet).by_holder.get(_holder_name(key, attribute), "")
    return ""


def has_address_in(pod: Pod, subnet: Subnet) -> bool:
    try:
        return IPv4Address(pod.status.pod_ip) in subnet.spec.cidr
    except ValueError:  # the Pod has no address yet, or it is IPv6
        return False


def _pool_owner_name(pool: AllocationPool, pool_name: Callable[[str], str]) -> str:
    """Return the name of the Subnet or Vpc that `pool` belongs to, or "" if it belongs to none. `pool_name`
    maps the name of a Subnet or Vpc to that of its pool.

    A restored pool has no owner reference until it is adopted, so then the result is derived from the pool's
    name.
    """
    if pool.owners:
        name = pool.owners[0].name
    else:
        pool_name_prefix = pool_name("")
        name = pool.name.removeprefix(pool_name_prefix)
    # The pool is of the wanted type only if this owner's pool would have exactly its name.
    return name if pool.name == pool_name(name) else ""


def subnet_of(objects: Objects, pool: AllocationPool) -> Subnet | None:
    """Return the Subnet whose addresses this pool has, or None if it is another pool or the Subnet is
    missing.
    """
    return objects.get(Subnet, _pool_owner_name(pool, generated_names.subnet_pool))


def vpc_of(objects: Objects, pool: AllocationPool) -> Vpc | None:
    """Return the Vpc whose endpoint pool this is, or None if it is another pool or the Vpc is missing."""
    return objects.get(Vpc, _pool_owner_name(pool, generated_names.endpoint_pool))


def is_reserved(objects: Objects, pool: AllocationPool, address: str) -> bool:
    """Return whether a free address of `pool` is recorded in its Subnet's annotation, or is requested or
    recorded by a VpcEndpoint. Its holder may still ask for it, so others should get it last.
    """
    subnet = subnet_of(objects, pool)
    if subnet:
        return address in record_of(subnet).addresses
    # The pool is no Subnet's, so it may be the endpoint pool of a Vpc.
    return bool(objects.endpoints_at(_pool_owner_name(pool, generated_names.endpoint_pool), address))


def entry_to_record(resource: Resource) -> tuple[str, str, str] | None:
    """Return (Subnet name, holder name, address) if the object has an address that its Subnet must record
    for a restore, and otherwise None.

    Such an object is the NetworkInterface of a StatefulSet's Pod, or the claim of a virtual service.
    """
    if isinstance(resource, NetworkInterface):
        address = resource.status.address
        if address and any(owner.kind == "StatefulSet" for owner in resource.owners):
            return resource.spec.subnet, _holder_name(resource.key, attribute=""), address
    elif isinstance(resource, AllocationClaim):
        address = resource.status.value.ip
        user = resource.spec.resource_ref
        if address and user.kind == "Subnet":  # a Subnet claims addresses for its virtual services
            return user.name, _holder_name(user.key, resource.spec.attribute), address
    return None


def updated_annotation(objects: Objects, subnet: Subnet) -> tuple[str, int]:
    """Return the text that a Subnet's annotation should have, and how many addresses of existing holders do
    not fit into its `MOST_RECORDED` entries.

    A holder is a virtual service or a StatefulSet's Pod. One that has left stays while there is room: it may
    be restored later than the Subnet.
    """
    users = (*objects.owned(subnet.metadata.uid), *objects.referring(NetworkInterface, subnet))
    entries = filter(None, map(entry_to_record, users))
    current = {holder: address for _, holder, address in entries}
    recorded = record_of(subnet).by_holder

    # Order the holders: those that have left, those that are recorded and still exist, and new ones.
    departed = [(holder, recorded[holder]) for holder in recorded if holder not in current]
    remaining = [(holder, current[holder]) for holder in recorded if holder in current]
    added = [(holder, address) for holder, address in current.items() if holder not in recorded]

    # Keep the end of that list. So a new holder displaces one that has left, but never one that still exists.
    room_for_added = MOST_RECORDED - len(remaining)
    kept = dict((departed + remaining + added[:room_for_added])[-MOST_RECORDED:])

    to_write = recorded if kept == recorded else kept  # a new order alone is not worth an update
    text = ",".join(f"{holder}={address}" for holder, address in to_write.items())
    return text, len(current.keys() - kept.keys())


def annotations_without_records(resource: Resource) -> dict[str, str]:
    """Return the annotations of an object, except those that controllers record for a restore."""
    records = (ANNOTATION + ALLOCATED, storage_keys.RECORD)
    return {key: text for key, text in resource.metadata.annotations.items() if key not in records}


def only_record_differs(old: Resource | None, new: Resource | None) -> bool:
    """Return whether two versions of a Subnet differ only in the addresses that it records for a restore."""
    if not isinstance(old, Subnet) or not isinstance(new, Subnet):
        return False
    return (
        old.metadata.annotations != new.metadata.annotations
        and annotations_without_records(old) == annotations_without_records(new)
        and old.metadata.uid == new.metadata.uid
        and old.metadata.labels == new.metadata.labels
        and old.metadata.generation == new.metadata.generation  # so the spec is the same
        and old.is_deleted == new.is_deleted
        and old.status == new.status
    )
