"""IPAM: allocates addresses and ids from AllocationPools to AllocationClaims.

No value may ever have two users, although a controller can stop between any two writes, and its cache can be
stale. So a lease marks a value as used, and its name contains the value: the store refuses a second lease for
it, even if two controllers run by mistake. The lease belongs to its claim, and the claim to its object. They
are deleted together, and the value is free again.

What a controller keeps in memory, such as the position of its search and the reuse delays, only decides which
free value is chosen. Uniqueness must never depend on it.

Claims and leases from a backup name the uids of earlier objects, and are deleted. Restored objects get their
addresses back from annotations: a Subnet records those of its virtual services and StatefulSet Pods in one.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from itertools import chain, filterfalse
from typing import Any, Final, NamedTuple

from juneau.control.api import generated_names
from juneau.control.api.addresses import holders
from juneau.control.api.conversion import caller_ranges, recorded_addresses
from juneau.control.api.ipam import address_usage
from juneau.control.api.ipam.pool_allocation_order import PoolValues
from juneau.control.api.resources import (
    BY_KIND,
    AllocationClaim,
    AllocationLease,
    AllocationLeaseSpec,
    AllocationPool,
    AllocationValue,
    ClaimReference,
    Condition,
    Key,
    Node,
    ObjectMeta,
    PoolReference,
    Resource,
    Subnet,
    Vpc,
)
from juneau.control.api.resources.meta import ALLOCATED
from juneau.control.api.resources.nat_gateway import ROLLBACK_GUARD
from juneau.control.api.resources.vpc import AddressUsage
from juneau.control.controllers.base import (
    WITHIN_LIMITS,
    Controller,
    TryAgain,
    address_kept_conditions,
    condition,
    field_manager,
    has_same_request,
    ready,
)
from juneau.control.controllers.broadcast_budget import BroadcastBudget
from juneau.control.controllers.waiting_claims import ANY, WaitingClaims
from juneau.control.store.interface import NotFound
from juneau.model.cluster import DEFAULT_VPC

REUSE_DELAY_S: Final = 600.0
"""The seconds for which a freed address of a Subnet, or of the endpoint pool of Vpc `default`, is not reused,
unless no other is free. A node that has missed the deletion of a Pod would apply its NetworkPolicy
permissions to the next Pod with this address. An ingress controller that has missed the deletion of a
VpcEndpoint of Vpc `default` would send its requests to another tenant.

A pinned address skips this delay only in the namespace that had it last, or for the same object.
"""
_MAX_DRAWS: Final = 64
_RECENT_USE_HINT: Final = f"less than {REUSE_DELAY_S / 60:.0f} minutes ago: wait, or ask for another"
_MAX_WOKEN: Final = 32
"""The most waiting claims of a pool that one freed value or served claim queues. Each one that is served
queues the next.
"""


class _Record(NamedTuple):
    """What a Subnet's annotation of recorded addresses should be."""

    text: str
    left_out: int
    """How many addresses do not fit into it."""
    replaces: str
    """The annotation from which `text` was computed."""


class PoolController(Controller[AllocationPool]):
    kind = AllocationPool
    is_low_priority = True
    ignores_own_writes = True

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._records: dict[str, _Record] = {}
        """A cache by the Subnet's name, because computing a record takes a pass over the Subnet's Pods."""
        self._write_budget = BroadcastBudget(lambda: self.objects.count(Node), lambda key: self.enqueue(key))

    def related(self, changed: Resource) -> Iterator[Key | Resource]:
        """Yield the pools to reconcile after a change of an object, and drop cached state that it
        outdates.
        """
        if isinstance(changed, AllocationLease):
            yield Key("AllocationPool", changed.spec.pool_ref.name)
        elif isinstance(changed, AllocationPool) and self.objects.at(changed.key) is None:
            # A deleted pool no longer waits for its turn to write.
            self._write_budget.release(changed.key)
        elif isinstance(changed, Vpc):
            yield Key("AllocationPool", generated_names.endpoint_pool(changed.name))
        elif isinstance(changed, Subnet):
            if self._is_replaced(changed):  # a new Subnet of this name must not get the cached annotation
                self._records.pop(changed.name, None)
            yield Key("AllocationPool", generated_names.subnet_pool(changed.name))
        else:
            yield from self._invalidate_record(changed)

    def _is_replaced(self, subnet: Subnet) -> bool:
        """Return whether the Subnet is gone, even if a new one has its name."""
        current = self.objects.at(subnet.key)
        return current is None or current.metadata.uid != subnet.metadata.uid

    def _invalidate_record(self, changed: Resource) -> Iterator[Key]:
        """If `changed` outdates the addresses that a Subnet's annotation records for a restore from a backup,
        drop the cached text of that annotation, and yield the Subnet's pool to be reconciled.
        """
        # Only the addresses of StatefulSet Pods' interfaces and of virtual services' claims are recorded.
        entry = recorded_addresses.entry_to_record(changed)
        if not entry:
            return
        subnet_name, holder, address = entry
        subnet = self.objects.get(Subnet, subnet_name)
        if subnet is None:
            return

        # The annotation has a size limit, so a deletion may make room for an address that was left out.
        is_gone = self.objects.at(changed.key) is None
        if is_gone or recorded_addresses.record_of(subnet).by_holder.get(holder) != address:
            self._records.pop(subnet_name, None)
            yield Key("AllocationPool", generated_names.subnet_pool(subnet_name))

    async def reconcile(self, pool: AllocationPool) -> None:
        """Write how many of the pool's values are in use into its status, and into that of its Subnet or Vpc.

        Also update the Subnet's annotation from which StatefulSet Pods and virtual services get their
        addresses back after a restore from a backup.
        """
        used = self.objects.count_referring(AllocationLease, pool)
        capacity = PoolValues(pool.spec).capacity
        if used < capacity:
            conditions = [ready(True, "ReconcileSucceeded")]
        else:
            conditions = [ready(False, "Exhausted", _exhausted_message(pool))]

        # The annotation has a size limit, so some addresses may not fit.
        subnet = recorded_addresses.subnet_of(self.objects, pool)
        annotation, unrecorded_count = self._annotation_to_record(subnet) if subnet else ("", 0)
        if unrecorded_count:
            problem = f"{unrecorded_count} addresses of StatefulSet Pods would not survive a restore"
            conditions.append(
                condition(WITHIN_LIMITS, False, "TooManyToRecord", f"{problem}: use several Subnets")
            )
        await self.report(pool, *conditions, capacity=capacity, allocated=used)

        # Every node watches Subnets and Vpcs, so writes to them are rate-limited: pools take turns.
        updated_owner = self._owner_with_usage(pool, AddressUsage(used=used, free=max(capacity - used, 0)))
        if self._is_rate_limited(pool, updated_owner, annotation):
            return  # the pool is queued again when it has its turn
        if updated_owner is not None:
            with suppress(NotFound):  # the Subnet or Vpc was deleted meanwhile
                self.cache_written(
                    await self.store.apply_status(updated_owner, field_manager(type(updated_owner)))
                )
        if subnet is not None:
            await self.record_addresses(subnet.key, annotation)
        self._write_budget.release(pool.key)  # ends this pool's turn

    def _owner_of(self, pool: AllocationPool) -> Subnet | Vpc | None:
        """Return the Subnet whose addresses the pool has, or the Vpc whose endpoint pool it is, or None."""
        objects = self.objects
        return recorded_addresses.subnet_of(objects, pool) or recorded_addresses.vpc_of(objects, pool)

    def _owner_with_usage(self, pool: AllocationPool, usage: AddressUsage) -> Subnet | Vpc | None:
        """Return a copy of the pool's Subnet or Vpc with the address counts `usage` in its status.

        Return None if there is nothing to write: the status is up to date, the owner is gone or has no Ready
        condition yet, or it is a Vpc that no longer has an endpoint pool.
        """
        owner = self._owner_of(pool)
        if owner is None or not pool.is_owned_by(owner) or not owner.status.condition("Ready"):
            return None
        if isinstance(owner, Vpc) and owner.spec.endpoint_pool is None:
            return None

        old_status = owner.status
        new_status = old_status.with_conditions(
            [address_usage.availability_condition(owner, usage)], generation=old_status.observed_generation
        )
        if new_status.conditions == old_status.conditions and usage == old_status.addresses:
            return None
        return owner.model_copy(update={"status": new_status.model_copy(update={"addresses": usage})})

    def _is_rate_limited(
        self, pool: AllocationPool, updated_owner: Subnet | Vpc | None, annotation: str
    ) -> bool:
        """Return whether a write to the pool's Subnet or Vpc must wait for the cluster-wide rate limit. If
        so, the pool is queued again when it has its turn.

        `updated_owner` has the status to write, or is None. `annotation` has the addresses to record for a
        restore, or is "". Only the frequent changes are limited: those from the start or end of a Pod or
        VpcEndpoint.
        """
        owner = self._owner_of(pool)
        if owner is None:
            return False
        if updated_owner is not None and updated_owner.status.conditions != owner.status.conditions:
            return False  # a changed condition, such as an almost full pool, is reported at once

        old_annotation = owner.metadata.annotation(ALLOCATED)
        if annotation and annotation != old_annotation:
            if not recorded_addresses.have_same_services(old_annotation, annotation):
                return False  # a service's address changes rarely, so it is recorded at once
            # Only Pods' addresses differ. That is urgent, because a backup taken now would lack them.
            return not self._write_budget.request(pool.key, is_urgent=True)

        if updated_owner is None:
            return False  # there is nothing to write
        is_urgent = address_usage.differs_much(owner.status.addresses, updated_owner.status.addresses)
        return not self._write_budget.request(pool.key, is_urgent=is_urgent)

    def _annotation_to_record(self, subnet: Subnet) -> tuple[str, int]:
        """Return what the Subnet's annotation of recorded addresses should be, and how many do not fit."""
        annotation = subnet.metadata.annotation(ALLOCATED)
        record = self._records.get(subnet.name)
        # The cached result is valid before and after we write it, but not after anyone else's write.
        if record is None or annotation not in (record.text, record.replaces):
            record = _Record(
                *recorded_addresses.updated_annotation(self.objects, subnet), replaces=annotation
            )
            self._records[subnet.name] = record
        return record.text, record.left_out


class LeaseController(Controller[AllocationLease]):
    """Deletes the leases of a backup that Kubernetes' garbage collector would leave.

    It also sets the condition Released on the lease of a caller range whose Vpc is gone. Such a range is the
    CIDR of source addresses that identifies one Vpc to other Vpcs' Services.
    """

    kind = AllocationLease

    def ignores(self, old: Resource | None, new: Resource | None) -> bool:
        """Return True for the usual lease, which needs no work: it is not of a caller range, nor from a
        backup.
        """
        return isinstance(new, AllocationLease) and not caller_ranges.is_lease(new) and not _is_restored(new)

    def related(self, changed: Resource) -> Iterator[Key | Resource]:
        if isinstance(changed, Vpc):
            yield from caller_ranges.leases_for_vpc_name(self.objects, changed.name)

    async def reconcile(self, lease: AllocationLease) -> None:
        """Report whether the lease of a Vpc's source address range (caller range) is still in use. Delete any
        other lease if it is left from a backup.
        """
        if caller_ranges.is_lease(lease):
            is_held = caller_ranges.is_held(self.objects, lease)
            reason = "InUse" if is_held else "VpcDeleted"
            # A lease that was never released needs no condition, which saves a write for each new lease.
            if not is_held or lease.status.condition(caller_ranges.RELEASED):
                await self.report(lease, condition(caller_ranges.RELEASED, not is_held, reason))
        elif _is_restored(lease):
            await self.delete(lease)


def _is_restored(lease: AllocationLease) -> bool:
    """Return whether a lease names a controller's claim, but is not owned by it, as after a restore."""
    claim = lease.spec.claim_ref
    is_generated = generated_names.is_claim_of(lease.spec.pool_ref.name, claim.name)
    is_owned_by_claim = any((owner.name, owner.uid) == (claim.name, claim.uid) for owner in lease.owners)
    return is_generated and not is_owned_by_claim


def _is_generated(claim: AllocationClaim) -> bool:
    """Return whether a controller has written the claim, and not a user."""
    return any(generated_names.is_claim_of(pool.name, claim.name) for pool in claim.spec.pool_refs)


class ClaimController(Controller[AllocationClaim]):
    kind = AllocationClaim
    ignores_own_writes = True

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._search_start: dict[str, tuple[str, int]] = {}
        """For each pool by name, a text with its uid and generation, and the position at which the search for
        a free value starts. The position is valid only while that text is current.
        """
        self._waiting = WaitingClaims()
        self._delays: dict[str, ReuseDelay] = {}
        """The addresses whose reuse is delayed, by pool."""
        self._namespace_by_lease: dict[str, str] = {}
        """For each lease whose claim was deleted first, by the lease's uid: the namespace of the object that
        had the value. The reuse delay needs it, and leases do not record it.
        """
        self._held_for_claims: dict[tuple[str, str], set[Key]] = {}
        """The claims that ask for a specific address and wait for the end of its reuse delay, by pool and
        address. Claims that accept any address do not get it.
        """
        self._kept_for_pod: dict[Key, Key] = {}
        """The claims whose NetworkInterface is gone, but whose Pod still runs, by the Pod's key."""
        self._leases_being_created: set[str] = set()
        """The names of the leases that are being written."""
        self._skipped_addresses: dict[str, dict[str, None]] = {}
        """For each pool, the free addresses that the search has skipped because an annotation records them
        for an object that may be restored. They are used after all when the search finds no other.
        """

    def ignores(self, old: Resource | None, new: Resource | None) -> bool:
        """Return True if only the status of a pool has changed, which concerns no claim."""
        if isinstance(old, AllocationPool) and isinstance(new, AllocationPool):
            return has_same_request(old, new)
        return False

    def related(self, changed: Resource) -> Iterator[Key | Resource]:
        """Yield the claims to reconcile after a change of an object. If the change frees an address or id,
        also make that value available to later allocations.
        """
        # A claim that was kept only for a running Pod must be checked again when that Pod changes.
        if changed.key in self._kept_for_pod:
            yield self._kept_for_pod.pop(changed.key)

        match changed:
            # A claim was deleted or replaced, so the claims that wait behind it may get a value.
            case AllocationClaim() if changed.is_deleted or self.objects.at(changed.key) is not changed:
                yield from self._on_claim_change(changed)

            case AllocationPool():
                yield from self._waiting.all(changed.name)
                yield from self._claims_outside_pool(changed)
                if self.objects.at(changed.key) is None:  # the pool was deleted
                    self._delays.pop(changed.name, None)
                    self._skipped_addresses.pop(changed.name, None)

            case AllocationLease():
                pool = changed.spec.pool_ref.name
                yield from self._waiting.first(pool, str(changed.spec.value))
                if self.objects.at(changed.key) is None:  # its value is free now
                    is_delayed = self._delay_reuse(changed)
                    if not is_delayed:
                        self._rewind_search(pool, changed.spec.value)
                    yield from self._next_waiting_claims(pool)

            # The claims of a deleted object are abandoned.
            case _ if self._is_gone(changed.key, changed.metadata.uid):
                owned = self.objects.owned(changed.metadata.uid)
                yield from (dependent for dependent in owned if isinstance(dependent, AllocationClaim))

    def _on_claim_change(self, old: AllocationClaim) -> Iterator[Key]:
        """If the claim `old` was deleted or its spec has changed, take it off the waiting lists, and yield
        the claims that may get a value in its place.
        """
        claim = self.objects.get(AllocationClaim, old.name)
        if claim is None or claim.is_deleted or claim.spec != old.spec:
            yield from self._release_hold(old)
            yield from self._stop_waiting(old)
        if claim is None:
            # Its leases are deleted next. Their reuse delay needs the namespace, which only the claim has.
            for lease in self.objects.owned(old.metadata.uid):
                self._namespace_by_lease[lease.metadata.uid] = old.spec.resource_ref.namespace

    def _stop_waiting(self, claim: AllocationClaim) -> list[Key]:
        """Remove a claim from those that wait for a value. Return the claims that are next in its pools."""
        self._waiting.remove(claim.key)
        return [key for pool in claim.spec.pool_refs for key in self._next_waiting_claims(pool.name)]

    def _next_waiting_claims(self, pool_name: str) -> list[Key]:
        """Return the first claims that wait for any value of this pool: one for each free value, but at
        least one and at most `_MAX_WOKEN`. Return [] if none waits or the pool is missing.
        """
        waiting = self._waiting.first(pool_name, ANY, _MAX_WOKEN)
        pool = self.objects.get(AllocationPool, pool_name)
        if not waiting or pool is None:
            return []
        free_count = PoolValues(pool.spec).capacity - self.objects.count_referring(AllocationLease, pool)
        return waiting[: max(free_count, 1)]  # some leases may have values that are no longer in the pool

    def _claims_outside_pool(self, pool: AllocationPool) -> Iterator[Key]:
        """Yield the claims whose value is no longer in the pool's ranges, and restart the search for free
        values. Do nothing if the pool's uid and generation are the same as at the last check or search.
        """
        seen_version, _ = self._search_start.get(pool.name, ("", 0))
        if seen_version != _pool_version(pool):
            self._search_start[pool.name] = _pool_version(pool), 0
            values = PoolValues(pool.spec)
            for lease in self.objects.referring(AllocationLease, pool):
                if lease.spec.value not in values:
                    yield Key("AllocationClaim", lease.spec.claim_ref.name)

    async def reconcile(self, claim: AllocationClaim) -> None:
        """Give the claim exactly one lease, which reserves an address or id, and write that value into the
        claim's status.
        """
        if self._is_abandoned(claim):
            pod = holders.find_running_pod(self.objects, claim)
            if pod is None:
                await self.delete(claim)
                return
            # The address of a running Pod cannot change, so keep it for the Pod's next NetworkInterface.
            self._kept_for_pod[pod.key] = claim.key

        # Delete the leases that are left from an earlier claim of the same name.
        leases_for_name = list(self.objects.referring(AllocationLease, claim))
        leases = [lease for lease in leases_for_name if lease.is_owned_by(claim)]
        for lease in leases_for_name:
            if not lease.is_owned_by(claim):
                await self.delete_if_of_earlier_owner(claim, lease)

        earlier_value = self._earlier_value(claim)
        kept_lease = self._choose_lease_to_keep(claim, leases)
        for lease in leases:
            if lease is not kept_lease:
                await self.delete(lease)

        if kept_lease is None:
            kept_lease = await self._allocate(claim)
        else:
            self._leave_waiting_list(claim)

        # If the claim loses the value in its status, reconcile it once more, because this run has taken that
        # value for the one which the claim should get again.
        if claim.status.value and (kept_lease is None or kept_lease.spec.value != claim.status.value):
            self.enqueue(claim.key)
        if kept_lease is not None:
            conditions = (
                ready(True, "Allocated"),
                *_address_change_conditions(claim, earlier_value.ip, kept_lease.spec.value.ip),
            )
            await self.report(claim, *conditions, phase="Allocated", value=kept_lease.spec.value)

    def _choose_lease_to_keep(
        self, claim: AllocationClaim, leases: list[AllocationLease]
    ) -> AllocationLease | None:
        """Return the one of its `leases` that the claim keeps, or None if it may keep none."""
        valid_leases = [lease for lease in leases if self._may_keep(lease, claim)]
        for lease in valid_leases:
            if lease.spec.value == claim.status.value:
                return lease
        # A controller may have stopped after it created a lease, and before it wrote the claim's status.
        return valid_leases[0] if valid_leases else None

    def _leave_waiting_list(self, claim: AllocationClaim) -> None:
        """Note that a claim gets a value, and queue the claims that have waited behind it."""
        for key in self._stop_waiting(claim):
            self.enqueue(key)

    def _earlier_value(self, claim: AllocationClaim) -> AllocationValue:
        """Return the value in the claim's status, or else the address that an annotation has recorded for its
        object, as for a restore. The result is empty if there is neither, or if the annotation is malformed.
        """
        if claim.status.value:
            return claim.status.value
        try:
            return AllocationValue(ip=recorded_addresses.earlier_address(self.objects, claim))
        except ValueError:  # users can edit the annotation
            return AllocationValue()

    def _is_abandoned(self, claim: AllocationClaim) -> bool:
        """Return whether a claim must be deleted because its object is gone. A claim that was orphaned on
        purpose, and still has its lease, is kept for the next cluster-scoped object of that name.

        Kubernetes does not delete the claim if its object has a namespace, because claims have none. It also
        misses an object that is deleted and created again while its garbage collector is disconnected.
        """
        claimant = claim.spec.resource_ref
        if (claimant.kind, claim.spec.attribute) == ("NATGateway", ROLLBACK_GUARD):
            return True
        if claimant.namespace:  # the claim has no owner reference, so nobody can have orphaned it on purpose
            return self._is_gone(claimant.key, claimant.uid)
        if claimant.kind == "VpcEndpoint" and not claimant.uid and _is_generated(claim):
            # The claim of an endpoint with a wildcard names no uid, so look the endpoint up by name. Such a
            # claim is deleted only if it owns no lease, as after a restore from a backup.
            return self.objects.at(claimant.key) is None and not self.objects.owned(claim.metadata.uid)
        if claimant.kind not in BY_KIND or not claimant.uid or not self._is_gone(claimant.key, claimant.uid):
            return False  # the object exists, or the claim names an unknown kind or no uid

        # The object is gone. The claim stays only if it was orphaned and still owns a lease, which a claim
        # from a backup does not.
        is_owned = any(owner.uid == claimant.uid for owner in claim.owners)
        return is_owned or not self.objects.owned(claim.metadata.uid)

    def _is_gone(self, key: Key, uid: str) -> bool:
        """Return whether the object with this key and uid no longer exists, even if a new one has its
        name.
        """
        current = self.objects.at(key)
        return current is None or current.metadata.uid != uid

    def _may_keep(self, lease: AllocationLease, claim: AllocationClaim) -> bool:
        """Return whether the claim may keep the lease. It may not if it requests another value, or if the
        lease's pool exists and no longer contains the value.
        """
        requested = _requested_value(claim)
        if requested and requested != lease.spec.value:
            return False
        pool = self.objects.get(AllocationPool, lease.spec.pool_ref.name)
        return pool is None or lease.spec.value in PoolValues(pool.spec)

    async def _allocate(self, claim: AllocationClaim) -> AllocationLease | None:
        """Allocate an address or id from the first of the claim's pools that has one, and return its new
        lease.

        If no pool has one, write the reasons into the claim's status, put the claim on the waiting list, and
        return None. Raise TryAgain instead if the claim asks for a recently freed address that may not be
        reused yet.
        """
        requested = _requested_value(claim)
        namespace = claim.spec.resource_ref.namespace
        reasons = []
        awaited_by_pool = {}
        is_delayed = False
        earlier = self._earlier_value(claim)  # what the claim's object had before, and should get again

        for pool_name in (reference.name for reference in claim.spec.pool_refs):
            pool = self.objects.get(AllocationPool, pool_name)
            awaited_by_pool[pool_name] = str(requested) if requested else ANY
            if pool is None:
                reasons.append(f"AllocationPool {pool_name} does not exist yet")
            elif self._reuse_delay(pool).is_delayed_for(requested.ip, claim):
                # The address was freed only recently, and a node may still take it for its former user's.
                former_user = "outside this namespace" if namespace else "by another object"
                reasons.append(f"{requested} was in use {former_user} {_RECENT_USE_HINT}")
                self._held_for_claims.setdefault((pool_name, requested.ip), set()).add(claim.key)
                is_delayed = True
            elif earlier and not requested and self._is_about_to_be_free(pool, earlier):
                reasons.append(f"waits until an earlier AllocationLease of {earlier} is deleted")
                awaited_by_pool[pool_name] = str(earlier)
            else:
                if requested:
                    value = requested if self._is_free(pool, requested) else None
                else:
                    value = self._choose_value(pool, claim, earlier)
                if value:
                    self._leave_waiting_list(claim)
                    return await self._create_lease(claim, pool, value)
                if requested:
                    reasons.append(self._taken_message(pool, requested, namespace))
                else:
                    reasons.append(_exhausted_message(pool))

        # No pool has a value now, so the claim waits in all of them.
        self._waiting.put(claim.key, awaited_by_pool)
        for pool_name, value_text in awaited_by_pool.items():
            # A claim that waits for one specific value gives up its turn for any value to the next claims.
            if value_text != ANY:
                for key in self._next_waiting_claims(pool_name):
                    self.enqueue(key)

        readiness = ready(False, "AllocationFailed" if requested else "Pending", "; ".join(reasons))
        await self.report(claim, readiness, phase="Pending", value=AllocationValue())
        if is_delayed:
            raise TryAgain(readiness.message)
        return None

    def _is_free(self, pool: AllocationPool, value: AllocationValue) -> bool:
        """Return whether the pool may allocate `value`, and no lease has it."""
        return PoolValues(pool.spec).can_allocate(value) and self._lease_of(pool, value) is None

    def _is_about_to_be_free(self, pool: AllocationPool, value: AllocationValue) -> bool:
        """Return whether `value` is held by a lease that will soon be deleted, because the lease is from a
        backup, or its claim or that claim's object is gone.
        """
        lease = self._lease_of(pool, value)
        if lease is None:
            return False
        if not lease.owners:
            return _is_restored(lease)

        claim = self.objects.get(AllocationClaim, lease.spec.claim_ref.name)
        if claim is None or not lease.is_owned_by(claim):
            return True
        return self._is_abandoned(claim) and holders.find_running_pod(self.objects, claim) is None

    def _choose_value(
        self, pool: AllocationPool, claim: AllocationClaim, earlier: AllocationValue
    ) -> AllocationValue | None:
        """Return a value for a claim that accepts any: its `earlier` one if possible, or else a free one."""
        is_held_for_others = (pool.name, earlier.ip) in self._held_for_claims
        is_delayed = self._reuse_delay(pool).is_delayed_for(earlier.ip, claim)
        if earlier and not is_held_for_others and not is_delayed and self._is_free(pool, earlier):
            return earlier

        # A node that has missed a Subnet's deletion still sends with its VNI, so the next Subnet must not
        # get it (decision 0108). A lab has only one node, and keeps its ids the same from run to run.
        if pool.name == generated_names.VNIS and not self.installation.is_lab:
            return self._find_random_free(pool)
        return self._find_first_free(pool, claim.spec.resource_ref.namespace)

    def _find_random_free(self, pool: AllocationPool) -> AllocationValue | None:
        """Return any free value of the pool, each with the same chance, or None if there is none."""

        def is_free(value: AllocationValue | None) -> bool:
            if value is None or self._lease_of(pool, value):  # None stands for a value that the pool excludes
                return False
            return generated_names.lease(pool.name, value) not in self._leases_being_created

        # Most pools are almost empty, so a few draws find a free value without a scan.
        values = PoolValues(pool.spec)
        for _ in range(min(_MAX_DRAWS, len(values))):
            value = values.at(secrets.randbelow(len(values)))
            if is_free(value):
                return value

        # The pool is nearly full, so it has hardly more values than there are leases.
        free_values = list(filter(is_free, map(values.at, range(len(values)))))
        return secrets.choice(free_values) if free_values else None

    def _find_first_free(self, pool: AllocationPool, namespace: str) -> AllocationValue | None:
        """Return a free address or id of the pool for an object in `namespace`, or None if there is none.

        Two kinds of free addresses are the last resort: those freed so recently that their reuse is delayed,
        and those that an annotation records for an object that may be restored from a backup.
        """
        values = PoolValues(pool.spec)
        version = _pool_version(pool)
        delayed = self._reuse_delay(pool)
        skipped = self._skipped_addresses.setdefault(pool.name, {})

        # Go on where the last search has ended, so that an allocation does not scan all used values.
        seen_version, start = self._search_start.get(pool.name, (version, 0))
        if seen_version != version:  # the pool has changed, so the position means nothing
            start = 0
        for position in range(start, len(values)):
            value = values.at(position)
            if value is None:  # the pool excludes this value
                continue
            is_held_for_others = (pool.name, value.ip) in self._held_for_claims
            if value.ip in delayed or is_held_for_others or self._lease_of(pool, value):
                continue
            if recorded_addresses.is_reserved(self.objects, pool, value.ip):  # for a restore from a backup
                skipped[value.ip] = None
                continue
            self._search_start[pool.name] = version, position + 1
            return value
        self._search_start[pool.name] = version, len(values)
        return self._find_last_resort(pool, namespace, delayed)

    def _find_last_resort(
        self, pool: AllocationPool, namespace: str, delayed: ReuseDelay
    ) -> AllocationValue | None:
        """Return an address for an object in `namespace` from a pool that has no ordinary free one, or None.

        The first choice is an address in `delayed`, the recently freed ones, that this namespace or a lease
        from a backup has freed. Next is one that an annotation records for an object that may be restored.
        The last choice is any other recently freed address.
        """
        skipped = self._skipped_addresses[pool.name]
        is_recorded = partial(recorded_addresses.is_reserved, self.objects, pool)
        freed = chain(delayed.freed_by(namespace), delayed.freed_by(namespace=None))
        delayed_but_harmless = filterfalse(is_recorded, freed)
        recorded_addresses_left = (ip for ip in skipped if ip not in delayed)
        for ip in chain(delayed_but_harmless, recorded_addresses_left, delayed.fallbacks(namespace)):
            value = AllocationValue(ip=ip)
            is_held_for_others = (pool.name, value.ip) in self._held_for_claims
            is_being_leased = generated_names.lease(pool.name, value) in self._leases_being_created
            if not is_held_for_others and not is_being_leased and self._is_free(pool, value):
                return value
        return None

    def _delay_reuse(self, lease: AllocationLease) -> bool:
        """Keep the address of a deleted lease from being reused for REUSE_DELAY_S, and return True. Return
        False if its pool has no such delay.
        """
        # The namespace that had the address may reuse it sooner. That namespace is in the lease's claim, or
        # was saved when the claim was deleted.
        namespace = self._namespace_by_lease.pop(lease.metadata.uid, None)
        claim = self.objects.get(AllocationClaim, lease.spec.claim_ref.name)
        if claim is not None and lease.is_owned_by(claim):
            namespace = claim.spec.resource_ref.namespace
        pool = self.objects.get(AllocationPool, lease.spec.pool_ref.name)
        if pool is None or not _has_reuse_delay(pool):
            return False
        until = asyncio.get_running_loop().time() + REUSE_DELAY_S
        self._reuse_delay(pool).add(lease.spec.value.ip, namespace, until, lease.spec.claim_ref.name)
        return True

    def _reuse_delay(self, pool: AllocationPool) -> ReuseDelay:
        """Return the addresses of a pool whose reuse is still delayed. Those whose delay has ended are free
        again.
        """
        delay = self._delays.setdefault(pool.name, ReuseDelay())
        for address in delay.expire(asyncio.get_running_loop().time()):
            self._rewind_search(pool.name, AllocationValue(ip=address))
        return delay

    def _release_hold(self, claim: AllocationClaim) -> Iterator[Key]:
        """Stop holding a recently freed address for this claim, which has asked for exactly that address.

        If it is held for no other claim, make it available to all, and yield the next claims that ask for it.
        """
        requested = _requested_value(claim)
        for pool_name in (reference.name for reference in claim.spec.pool_refs):
            holding_claims = self._held_for_claims.get((pool_name, requested.ip))
            if holding_claims is None:
                continue  # the address is not held in this pool
            holding_claims.discard(claim.key)
            if not holding_claims:
                del self._held_for_claims[pool_name, requested.ip]
                self._rewind_search(pool_name, requested)
                yield from self._waiting.first(pool_name, requested.ip)

    def _rewind_search(self, pool_name: str, value: AllocationValue) -> None:
        """Make the search for a free value in this pool start at `value` or earlier, so that it finds
        this value again.
        """
        pool = self.objects.get(AllocationPool, pool_name)
        position = PoolValues(pool.spec).position(value) if pool else None
        if pool is None or position is None:
            self._search_start.pop(pool_name, None)  # the next search starts at the beginning
        elif pool.name in self._search_start:  # without an entry, the search starts at the beginning anyway
            seen_version, start = self._search_start[pool.name]
            self._search_start[pool.name] = seen_version, min(start, position)

    async def _create_lease(
        self, claim: AllocationClaim, pool: AllocationPool, value: AllocationValue
    ) -> AllocationLease:
        """Create the lease of `value`. Its name contains the value, so the store refuses a second one."""
        reference = ClaimReference(name=claim.name, uid=claim.metadata.uid)
        name = generated_names.lease(pool.name, value)
        metadata = ObjectMeta(name=name, owner_references=(claim.owner_reference(),))
        spec = AllocationLeaseSpec(pool_ref=PoolReference(name=pool.name), value=value, claim_ref=reference)
        lease = AllocationLease(metadata=metadata, spec=spec)

        # Other claims are reconciled during the write, and must not choose this value.
        self._leases_being_created.add(lease.name)
        try:
            created = await self._create(lease)
        except BaseException:
            # The search has passed this value, which may still be free, so the next one starts over.
            self._search_start.pop(pool.name, None)
            raise
        finally:
            self._leases_being_created.discard(lease.name)

        # The value is taken, so it is no longer a candidate of any kind.
        self._reuse_delay(pool).discard(value.ip)
        self._held_for_claims.pop((pool.name, value.ip), None)
        self._skipped_addresses.get(pool.name, {}).pop(value.ip, None)
        return created

    def _lease_of(self, pool: AllocationPool, value: AllocationValue) -> AllocationLease | None:
        return self.objects.get(AllocationLease, generated_names.lease(pool.name, value))

    def _taken_message(self, pool: AllocationPool, value: AllocationValue, namespace: str) -> str:
        """Return the message for a claim in `namespace` that cannot have the `value` it asks for. The message
        does not reveal the objects of other namespaces.
        """
        lease = self._lease_of(pool, value)
        if lease is None:
            return f"{value} is not in AllocationPool {pool.name}, or is reserved there: ask for another"
        holder = holders.find_holder(self.objects, pool.name, value)
        if holder is None:
            return f"{value} is taken: ask for another"
        if holder.namespace not in ("", namespace):
            return f"{value} is taken in another namespace: ask for another"
        if holder.kind == "Subnet":
            return f"{value} is taken by a service of {holder}: ask for another"
        advice = holders.how_to_free(self.objects, holder)
        return f"{value} is taken by {holder}: ask for another, or {advice}"


def _requested_value(claim: AllocationClaim) -> AllocationValue:
    return AllocationValue(number=claim.spec.requested_number, ip=claim.spec.requested_ip)


def _address_change_conditions(claim: AllocationClaim, earlier: str, address: str) -> list[Condition]:
    """Return the condition AddressKept=False, in a list, if the claim's object got `address` instead of its
    `earlier` one. Return [] if it has kept its address, or asks for a specific one.
    """
    if _requested_value(claim):
        return []
    if earlier in ("", address):
        return address_kept_conditions(claim)  # the condition from a previous change stays, if there is one
    attribute = claim.spec.attribute
    text = f"{attribute} was {earlier}, which is taken or not in the pool any more, and is {address} now"
    return [condition(recorded_addresses.ADDRESS_KEPT, False, "AddressChanged", text)]


def _has_reuse_delay(pool: AllocationPool) -> bool:
    """Return whether the pool's freed addresses wait before they are reused. `REUSE_DELAY_S` says why."""
    is_of_subnet = any(owner.kind == "Subnet" for owner in pool.owners)
    return is_of_subnet or pool.name == generated_names.endpoint_pool(DEFAULT_VPC)


def _exhausted_message(pool: AllocationPool) -> str:
    """Return a message that says that the pool is full, and what the user can do about it."""
    unit = "ids" if pool.spec.type == "number" else "addresses"
    problem = f"all {PoolValues(pool.spec).capacity} {unit} of AllocationPool {pool.name} are in use"
    owner = next((Key(reference.kind, reference.name) for reference in pool.metadata.owner_references), None)
    if owner and owner.kind == "Vpc":
        return f"{problem}: add a CIDR to spec.endpointPool of {owner}, or delete a VpcEndpoint"
    if owner:  # a Subnet
        return f"{problem}: delete Pods in {owner}, or use another Subnet"
    # The pools of ids have no owner.
    return f"{problem}: raise its spec.number.max, or delete objects that have one"


def _pool_version(pool: AllocationPool) -> str:
    """Return a text that changes whenever the pool's spec does, or the pool is created again."""
    return f"{pool.metadata.uid} {pool.metadata.generation}"


class _Freed(NamedTuple):
    until: float
    namespace: str | None
    claim: str


class ReuseDelay:
    """The freed addresses of one pool whose reuse is delayed, and the namespaces that had them.

    A namespace is "" for a cluster-scoped user of an address, and None if it is not known.
    """

    def __init__(self) -> None:
        self._freed: OrderedDict[str, _Freed] = OrderedDict()
        """The delayed addresses, the earliest first."""
        self._by_namespace: dict[str | None, OrderedDict[str, None]] = {}

    def __contains__(self, address: str) -> bool:
        return address in self._freed

    def add(self, address: str, namespace: str | None, until: float, claim: str = "") -> None:
        """Delay the reuse of an address until the loop's time `until`. `namespace` and `claim` had it
        last.
        """
        self.discard(address)
        self._freed[address] = _Freed(until, namespace, claim)
        self._by_namespace.setdefault(namespace, OrderedDict())[address] = None

    def discard(self, address: str) -> None:
        """End the delay of an address, if it has one."""
        freed = self._freed.pop(address, None)
        if freed:
            del self._by_namespace[freed.namespace][address]
            if not self._by_namespace[freed.namespace]:
                del self._by_namespace[freed.namespace]

    def expire(self, now: float) -> Iterator[str]:
        """Forget the addresses whose delay is over, and yield them."""
        while self._freed:
            earliest = next(iter(self._freed))
            if self._freed[earliest].until > now:
                return
            self.discard(earliest)
            yield earliest

    def is_delayed_for(self, address: str, claim: AllocationClaim) -> bool:
        """Return whether someone else has freed `address` so recently that `claim` may not have it yet.

        The same claim may reuse it at once, and so may any object of the same namespace. Cluster-scoped
        objects, whose namespace is "", do not count as sharing one.
        """
        freed = self._freed.get(address)
        if freed is None or freed.claim == claim.name:
            return False
        namespace = claim.spec.resource_ref.namespace
        is_same_namespace = namespace != "" and freed.namespace == namespace
        return not is_same_namespace

    def freed_by(self, namespace: str | None) -> Iterator[str]:
        """Yield the delayed addresses that `namespace` had last, or with None those whose namespace is
        unknown.
        """
        yield from self._by_namespace.get(namespace, ())

    def fallbacks(self, namespace: str) -> Iterator[str]:
        """Yield the delayed addresses, for use when the pool has no other free ones. Those that `namespace`
        has freed come first.

        So a tenant cannot cycle through the pool to obtain the address that another has just freed.
        """
        yield from self.freed_by(namespace)
        yield from self._freed
