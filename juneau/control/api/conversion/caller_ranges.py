"""Finds the caller range that a Vpc has, and chooses one for a Vpc that needs it. The functions only read.

A Vpc's caller range is a /20 with the source addresses at which backends in other Vpcs see its clients. It is
usable if it is in the configured pool, overlaps no Pod or Service CIDR, and lacks 255.255.255.255.

Backends name a tenant by its range, in files that juneau cannot see. So a range must stay with its Vpc, and
must not soon go to another. An AllocationLease marks each range that was ever allocated. Unlike other leases
it has no owner and no claim, and outlives its Vpc. See decision 0092.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime, timedelta
from hashlib import blake2b
from ipaddress import IPv4Address, IPv4Network
from operator import itemgetter
from typing import Final

from juneau.control.api import generated_names
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import (
    ANNOTATION,
    AllocationClaim,
    AllocationLease,
    AllocationLeaseSpec,
    AllocationValue,
    ClaimReference,
    Key,
    ObjectMeta,
    PoolReference,
    Vpc,
)
from juneau.control.api.resources.meta import ALLOCATED
from juneau.model.caller_addresses import RANGE_PREFIX, SPACE, range_of

POOL: Final = "caller-range"
"""The pool name in `spec.poolRef` of the leases for caller ranges. There is no AllocationPool of this name.
"""
RELEASED: Final = "Released"
"""The type of a lease's condition that is True while no Vpc has the range. Its transition time is the time of
the release.
"""
REUSE_DELAY: Final = timedelta(days=1)

_RANGE_SIZE: Final = 1 << (32 - RANGE_PREFIX)
_BROADCAST: Final = IPv4Address("255.255.255.255")


def is_lease(lease: AllocationLease) -> bool:
    """Return whether an AllocationLease marks a valid caller range, and not a value of an ordinary pool."""
    if lease.spec.pool_ref.name != POOL:
        return False
    # The lease stores only the first address of the range.
    return _parse_caller_range(f"{lease.spec.value.ip}/{RANGE_PREFIX}") is not None


def range_in(lease: AllocationLease) -> IPv4Network:
    """Return the caller range that a lease marks. The lease stores only the range's first address."""
    return range_of(IPv4Address(lease.spec.value.ip))


def vpc_name(lease: AllocationLease) -> str:
    """Return the name of the Vpc for which a lease was made."""
    return lease.metadata.annotation("vpc")


def new_lease(vpc: Vpc, cidr: IPv4Network) -> AllocationLease:
    """Return an AllocationLease, not yet stored, that marks `cidr` as the caller range of `vpc`."""
    value = AllocationValue(ip=str(cidr.network_address))
    metadata = ObjectMeta(name=generated_names.lease(POOL, value), annotations={f"{ANNOTATION}vpc": vpc.name})
    # No such claim exists. The reference lets the index find all leases of Vpcs with this name.
    claim = ClaimReference(name=_placeholder_claim_key(vpc.name).name, uid=vpc.metadata.uid)
    spec = AllocationLeaseSpec(pool_ref=PoolReference(name=POOL), value=value, claim_ref=claim)
    return AllocationLease(metadata=metadata, spec=spec)


def leases_for_vpc_name(objects: Objects, vpc: str) -> list[AllocationLease]:
    """Return the leases of all Vpcs that have had this name."""
    return [
        lease for lease in objects.referring(AllocationLease, _placeholder_claim_key(vpc)) if is_lease(lease)
    ]


def lease_at(objects: Objects, cidr: IPv4Network) -> AllocationLease | None:
    """Return the lease that marks the caller range `cidr`, or None if that range was never allocated."""
    value = AllocationValue(ip=str(cidr.network_address))
    return objects.get(AllocationLease, generated_names.lease(POOL, value))


def lease_of(objects: Objects, vpc: Vpc) -> AllocationLease | None:
    """Return the lease of the caller range that a Vpc holds, or None.

    Among the leases made for a Vpc of this name, it is found by the range in the Vpc's status, or else by the
    Vpc's uid. A restored Vpc has a new uid and no status, so the last resort is the range in its annotation.
    """
    leases = leases_for_vpc_name(objects, vpc.name)
    in_status = (lease for lease in leases if range_in(lease) in vpc.status.caller_ranges)
    by_uid = (lease for lease in leases if lease.spec.claim_ref.uid == vpc.metadata.uid)
    in_annotation = (lease for lease in leases if range_in(lease) == recorded_range(vpc))
    return next(in_status, None) or next(by_uid, None) or next(in_annotation, None)


def annotation_value(vpc: Vpc, cidr: IPv4Network) -> str:
    """Return the value of the annotation that records a Vpc's range for a restore, in the form `NAME=CIDR`.

    NAME is the Vpc's name, so that a copy under another name gets another range.
    """
    return f"{vpc.name}={cidr}"


def recorded_range(vpc: Vpc) -> IPv4Network | None:
    """Return the range in the Vpc's annotation, or None if that is missing, invalid or from another Vpc."""
    name, _, cidr = vpc.metadata.annotation(ALLOCATED).partition("=")
    return _parse_caller_range(cidr) if name == vpc.name else None


def earlier_range(vpc: Vpc) -> IPv4Network | None:
    """Return the range in a Vpc's status, or else the one in its annotation, whether the Vpc holds the lease
    or not. Return None if neither names one.
    """
    return next(iter(vpc.status.caller_ranges), None) or recorded_range(vpc)


def find_never_used_range(objects: Objects, installation: Installation, start: int) -> IPv4Network | None:
    """Return a usable range of `installation.caller_pool` that has no lease and that no Vpc's annotation
    records, or None if there is none.

    The search begins at the range with the index `start` in the pool, and wraps around.
    """
    # The annotation has the form NAME=CIDR. A restored Vpc will ask for that CIDR again.
    recorded_cidrs = {vpc.metadata.annotation(ALLOCATED).partition("=")[2] for vpc in objects.all(Vpc)}
    for cidr in _usable_ranges(installation, start):
        if lease_at(objects, cidr) is None and str(cidr) not in recorded_cidrs:
            return cidr
    return None


def find_longest_released_lease(
    objects: Objects, installation: Installation, now: datetime
) -> AllocationLease | None:
    """Return the lease that was released first, among those whose range is still usable and that no Vpc
    holds. Return None if none of them was released at least a day (`REUSE_DELAY`) before `now`.
    """
    released: list[tuple[datetime, AllocationLease]] = []
    for lease in objects.referring(AllocationLease, Key("AllocationPool", POOL)):
        condition = lease.status.condition(RELEASED)
        if condition is None or condition.status != "True":
            continue
        released_at = condition.last_transition_time
        if released_at is None or now - released_at < REUSE_DELAY:
            continue
        if not is_lease(lease):
            continue  # its value is not a valid caller range
        if _is_usable(range_in(lease), installation) and not is_held(objects, lease):
            released.append((released_at, lease))
    if not released:
        return None
    _, oldest = min(released, key=itemgetter(0))
    return oldest


def is_held(objects: Objects, lease: AllocationLease) -> bool:
    """Return whether the Vpc for which a lease was made exists, and still has that lease's range."""
    vpc = objects.get(Vpc, vpc_name(lease))
    current_lease = lease_of(objects, vpc) if vpc else None
    return current_lease is not None and current_lease.name == lease.name


def _usable_ranges(installation: Installation, start: int) -> Iterator[IPv4Network]:
    """Yield each usable range of the caller pool once. Begin at the index `start`, and wrap around."""
    pool = installation.caller_pool
    count = pool.num_addresses // _RANGE_SIZE
    for position in range(start, start + count):
        cidr = range_of(pool[(position % count) * _RANGE_SIZE])
        if _is_usable(cidr, installation):
            yield cidr


def _is_usable(cidr: IPv4Network, installation: Installation) -> bool:
    """Return whether a range is within `installation.caller_pool`, does not contain 255.255.255.255, and
    overlaps no Pod or Service CIDR of the cluster.
    """
    cluster_cidrs = (*installation.service_cidrs, *installation.pod_cidrs)
    in_pool = cidr.subnet_of(installation.caller_pool)
    return in_pool and _BROADCAST not in cidr and not any(map(cidr.overlaps, cluster_cidrs))


def _placeholder_claim_key(vpc: str) -> Key:
    """Return the AllocationClaim key, derived from the name `vpc`, that all leases of Vpcs with this name
    refer to. It serves only to find those leases in the index.

    No such claim exists, and IPAM never gives this name to a real claim.
    """
    return Key(AllocationClaim.__name__, f"{POOL}-of-{blake2b(vpc.encode(), digest_size=16).hexdigest()}")


def _parse_caller_range(text: str) -> IPv4Network | None:
    """Return the CIDR in `text` if it can be a caller range, and otherwise None. Users can write any text.

    A caller range is a /20 within 240.0.0.0/4 that does not contain 255.255.255.255.
    """
    try:
        cidr = IPv4Network(text)
    except ValueError:
        return None
    is_range = cidr.prefixlen == RANGE_PREFIX and cidr.subnet_of(SPACE) and _BROADCAST not in cidr
    return cidr if is_range else None
