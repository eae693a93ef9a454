"""Says why a virtual service cannot have an address in a Subnet.

The controller leaves such a service out of the Subnet's status, from which DNS answers. Admission leaves out
the service's variables and file. Admission cannot rely on the status for that, because a Pod may be created
together with its Subnet.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from juneau.control.api import generated_names
from juneau.control.api.addresses.holders import find_holder, how_to_free
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.generated_names import SERVICE_FIELD
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.ipam.pool_allocation_order import PoolValues
from juneau.control.api.resources import (
    AllocationClaim,
    AllocationLease,
    AllocationPool,
    AllocationValue,
    Key,
    Subnet,
)
from juneau.model import addressing
from juneau.model.addressing import InstalledService

SERVICE_WITHOUT_ADDRESS: Final = "ServiceWithoutAddress"
"""The reason of a Subnet's True condition Ready if an enabled service has no address there."""
_REMOVE_OFFSET: Final = "remove the service's offset, so that each Subnet chooses a free address"


class AddressProblem(NamedTuple):
    cause: str
    advice: str
    holder: Key | None = None
    """The object that has the address. `cause` and `advice` name it, and it may be another tenant's."""


def find_problems(
    objects: Objects, subnet: Subnet, enabled: Sequence[InstalledService], installation: Installation
) -> dict[str, AddressProblem]:
    """Return a problem for each of the `enabled` services that cannot have an address, by the service's name.

    A service whose address IPAM is about to allocate has no problem.
    """
    pool = objects.get(AllocationPool, generated_names.subnet_pool(subnet.name))
    if pool is not None and not pool.is_owned_by(subnet):
        pool = None  # it is of an earlier Subnet with this name, and its addresses are about to be free

    enabled_names = {service.name for service in enabled}
    problems = {}
    for service in enabled:
        # If two enabled services want the same offset in the Subnet, only the one with precedence gets it.
        rivals = [name for name in installation.outranked_by.get(service.name, ()) if name in enabled_names]
        if rivals:
            cause = f"service {rivals[0]} of another package has the offset {service.offset} too"
            problem: AddressProblem | None = AddressProblem(cause, _REMOVE_OFFSET)
        elif service.offset is None:  # without a fixed offset, the service needs any free address from IPAM
            problem = _check_free_address(objects, subnet, pool, service.name)
        else:
            problem = _check_fixed_address(objects, subnet, pool, service.offset)
        if problem:
            problems[service.name] = problem
    return problems


def _check_fixed_address(
    objects: Objects, subnet: Subnet, pool: AllocationPool | None, offset: int
) -> AddressProblem | None:
    """Return why a virtual service cannot have the address at its fixed `offset` in the Subnet, or None if it
    can.
    """
    address = addressing.service_address(subnet.spec.cidr, offset)
    if address is None:
        return AddressProblem(f"{subnet.spec.cidr} has no address for the offset {offset}", _REMOVE_OFFSET)
    if pool is None or pool.spec.ip is None:
        return None  # the Subnet is new, and its pool will reserve the address

    holder = find_holder(objects, pool.name, AllocationValue(ip=str(address)))
    # The Subnet itself holds the addresses of its virtual services, so only another holder is a problem.
    if holder is not None and holder.kind != "Subnet":
        return AddressProblem(f"{holder} had {address} before it", how_to_free(objects, holder), holder)

    # The webhook may know a service before the controller does. Until then, IPAM may give the address to any
    # new Pod.
    if str(address) not in pool.spec.ip.excluded:
        cause = f"juneau's controller has not reserved {address} for it"
        return AddressProblem(cause, "try again in a moment")
    return None


def _check_free_address(
    objects: Objects, subnet: Subnet, pool: AllocationPool | None, service: str
) -> AddressProblem | None:
    """Return a problem if IPAM could not give a virtual service an address because the Subnet is full."""
    if pool is None:
        return None

    claim = objects.get(
        AllocationClaim, generated_names.claim(pool.name, subnet.key, SERVICE_FIELD + service)
    )
    # A claim stays Pending while IPAM cannot give it an address. That is a lasting problem only if the pool
    # is full, which means that it has a lease for each of its addresses.
    was_refused = claim is not None and claim.status.phase == "Pending"
    if was_refused and objects.count_referring(AllocationLease, pool) >= PoolValues(pool.spec).capacity:
        advice = f"delete a Pod in {subnet}, or disable the service there"
        return AddressProblem(f"all addresses of {subnet.spec.cidr} are in use", advice)
    return None
