"""The base class of controllers: status updates, owned objects, IPAM claims and finalizers."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator
from typing import Any, ClassVar, Final, Generic, Literal, TypeVar

from juneau.control.api import generated_names
from juneau.control.api.admission import Refusal, size_limits, tenancy
from juneau.control.api.cluster_settings import SERVICES_CONFIGURED, Installation
from juneau.control.api.conversion.recorded_addresses import ADDRESS_KEPT
from juneau.control.api.graph.deletion_protection import DELETING, FINALIZER, find_blocking_user
from juneau.control.api.graph.object_index import Objects, only_status_differs
from juneau.control.api.resources import (
    ANNOTATION,
    AllocationClaim,
    AllocationClaimSpec,
    AllocationPool,
    AllocationValue,
    Condition,
    Key,
    ObjectMeta,
    OwnerReference,
    PoolReference,
    R,
    Resource,
    ResourceReference,
    ServicePackage,
)
from juneau.control.api.resources.meta import ALLOCATED
from juneau.control.api.resources.vpc import CALLER_RANGE
from juneau.control.store.informer import Informer
from juneau.control.store.interface import AlreadyExists, Conflict, NotFound, Store, StoreError
from juneau.model.cluster import DEFAULT_VPC

log = logging.getLogger(__name__)

C = TypeVar("C", bound=Resource)

WITHIN_LIMITS: Final = "WithinLimits"
"""The type of a condition that an object has only while it exceeds a size limit. Its status is always False.
"""
_ONLY_WHILE_FALSE: Final = (WITHIN_LIMITS, ADDRESS_KEPT, SERVICES_CONFIGURED, CALLER_RANGE)
"""The types of the conditions that exist only while they are False. `Controller.report` removes such a
condition from an object's status unless it is passed again.
"""
_MAX_MESSAGE_LENGTH: Final = 1024
"""The most characters in a condition's message. A longer one, such as a list of a tenant's ports or names,
loses its middle, because the schema would refuse it.
"""


class TryAgain(Exception):
    """Raised to requeue an object with backoff, because it waits for something that causes no watch event."""


class Controller(Generic[R]):
    """Reconciles the objects of `kind`."""

    kind: ClassVar[type[Resource]]
    is_low_priority: ClassVar[bool] = False
    """Whether this kind has low priority in the queue, because it depends on many objects."""
    works_while_deleted: ClassVar[bool] = False
    """Whether an object is reconciled, and stays ready, while its finalizer waits for its users."""

    starts_work: ClassVar[bool] = False
    """Whether reconciling this kind creates work for other controllers, as a Pod does. When many objects of
    one tenant are queued, those of this kind wait for the others, so that work in progress finishes first.
    """
    ignores_own_writes: ClassVar[bool] = False
    """Whether the writes of a reconcile do not queue its own object again. Set it only if one reconcile does
    all that is possible.
    """

    def __init__(self, store: Store, informer: Informer, installation: Installation) -> None:
        self.store = store
        self._installation = installation
        self._informer = informer
        self._refusal_causes: dict[Key, frozenset[Key]] = {}
        """For the key of each object that was reported as violating an admission rule, the keys of the
        objects whose change may end the violation. They include its own.
        """
        self._refused_because_of: dict[Key, dict[Key, None]] = {}
        """For each object that is involved in the violation of an admission rule, the violating objects, as
        an ordered set. They are reconciled again when the involved object changes.
        """
        self.enqueue: Callable[[Key], None] = lambda key: None
        """The function that queues an object for a reconcile. The manager sets it."""
        self.on_written: Callable[[Resource], None] = lambda resource: None
        """The function that is called with the object that the store returns for each of this controller's
        writes. The manager sets it, to recognize a reconcile's own writes.
        """
        self._timers: dict[Key, asyncio.TimerHandle] = {}

    @property
    def objects(self) -> Objects:
        return self._informer.objects

    @property
    def installation(self) -> Installation:
        return self._installation.with_packages(self.objects.all(ServicePackage))

    @property
    def field_manager(self) -> str:
        """The field manager of this controller, for server-side apply."""
        return field_manager(self.kind)

    def requeue_after(self, key: Key, seconds: float) -> None:
        """Queue the object for a reconcile after `seconds`. This replaces the timer of an earlier call for
        the same object.
        """

        def expire() -> None:
            del self._timers[key]
            self.enqueue(key)

        timer = self._timers.get(key)
        if timer:
            timer.cancel()
        self._timers[key] = asyncio.get_running_loop().call_later(seconds, expire)

    def related(self, changed: Resource) -> Iterator[Key | Resource]:
        """Yield the objects of this controller's kind that must be reconciled because `changed` has changed.
        The manager itself queues `changed` and its owner.
        """
        yield from ()

    def ignores(self, old: Resource | None, new: Resource | None) -> bool:
        """Return whether a change of an object of any kind cannot alter the result of any `reconcile`.

        `old` is None for a new object, and `new` for a deleted one. `related` is not called for an ignored
        change. Do not decide by a status that this controller writes: a write may be under way.
        """
        return False

    def cache_written(self, written: Resource) -> None:
        """Put the store's response to a write into the cache."""
        self._informer.learn(written)
        self.on_written(written)

    def take_unblocked_keys(self, changed: Key) -> list[Key]:
        """Return the objects that were reported as violating an admission rule because of the object
        `changed`, and forget those violations. The caller must reconcile them again.
        """
        if not self._refusal_causes:  # the usual case: no object of this kind violates a rule
            return []
        refused_keys = [*self._refused_because_of.get(changed, ())]
        for key in refused_keys:
            self._forget_refusal(key)
        return refused_keys

    def _forget_refusal(self, key: Key) -> None:
        """Forget that the object `key` violates an admission rule, and which objects were involved."""
        for cause in self._refusal_causes.pop(key, ()):
            del self._refused_because_of[cause][key]
            if not self._refused_because_of[cause]:
                del self._refused_because_of[cause]

    def refusal_condition(self, resource: R, reason: str, refusals: Iterable[Refusal]) -> Condition | None:
        """Return a False Ready condition with `reason` for the first of `refusals`, or None if there is none.
        `resource` is reconciled again when an object involved in that refusal changes.

        Controllers repeat admission rules, because admission cannot check a rule while one of its objects is
        missing, or is created at the same moment.
        """
        refusal = next(iter(refusals), None)
        if refusal is None:
            return None

        self._forget_refusal(resource.key)
        causes = frozenset((resource.key, *refusal.because))
        self._refusal_causes[resource.key] = causes
        for cause in causes:
            self._refused_because_of.setdefault(cause, {})[resource.key] = None
        return ready(False, reason, refusal.message)

    def missing_object_condition(self, *needed: Key) -> Condition | None:
        """Return a False Ready condition that names the first of these objects that does not exist, or None
        if all exist.
        """
        for key in needed:
            if self.objects.at(key) is None:
                return not_found_condition(key)
        return None

    def find_subnet_refusal(self, resource: Resource, subnet: str) -> Refusal | None:
        """Return why the namespace of `resource` may not use `subnet`, or None if it may."""
        namespace = tenancy.namespace_of(self.objects, resource)
        return tenancy.check_subnet_access(self.objects, namespace, subnet, self.installation.tenancy)

    def size_limit_condition(self, resource: R) -> Condition | None:
        """Return the False condition WithinLimits if the object exceeds a limit on its lists, and otherwise
        None. Such an object was stored before the limit existed, or without admission.
        """
        # The object is not being changed, so it counts as its own previous version.
        excess = next(size_limits.exceeded_limits(self.objects, new=resource, old=resource), None)
        if excess is None:
            return None
        text = f"{excess}; {excess.limit.stored}, but it cannot grow: {excess.limit.hint}"
        return condition(WITHIN_LIMITS, False, "TooLarge", text)

    async def reconcile(self, resource: R) -> None:
        """Reconcile `resource`. Called after each relevant change; it may be cancelled at any point."""
        raise NotImplementedError

    async def finalize(self, resource: R) -> None:
        """Remove juneau's finalizer from an object that is being deleted, if no other object uses it.
        Otherwise report in its Ready condition which user the deletion waits for, as part of a normal
        reconcile if `works_while_deleted` is set.
        """
        if FINALIZER not in resource.metadata.finalizers:
            return
        wait_message = self._deletion_wait_message(resource)
        if not wait_message:  # no object uses it
            self.cache_written(await self.store.update(resource.without_finalizer(FINALIZER)))
        elif self.works_while_deleted:
            await self.reconcile(resource)
        else:
            await self.report(resource, ready(False, DELETING, wait_message))

    def _deletion_wait_message(self, deleted: Resource) -> str:
        """Return a message that names an object which still uses `deleted`, or "" if none does."""
        blocker = find_blocking_user(self.objects, deleted)
        if blocker:
            reference, user = blocker
            return f"waits until {user} is deleted, which uses it ({reference.field})"
        return ""

    def _condition_during_deletion(self, resource: R, original: Condition) -> Condition:
        """Return the condition `original` as it is reported for an object that is being deleted. The message
        of a Ready condition then names an object that still uses `resource`, if there is one. Other
        conditions are unchanged.
        """
        if original.type != "Ready" or original.reason == DELETING:
            return original
        wait_message = self._deletion_wait_message(resource)
        if not wait_message:
            return original
        # The deletion changes neither the condition's status, nor the reason why an object is not ready.
        if original.status == "True":
            return ready(True, DELETING, wait_message)
        return ready(False, original.reason, f"{original.message}; its deletion {wait_message}")

    async def report(self, resource: R, *conditions: Condition, **fields: Any) -> R:
        """Write the status if it differs: its `conditions`, and other `fields` by their Python name. Return
        the object as it is now.

        WithinLimits is added if the object exceeds a size limit. Conditions of other types stay, except those
        that exist only while they are False, such as AddressKept: these are removed unless they are passed
        again.
        """
        if resource.is_deleted:
            conditions = tuple(self._condition_during_deletion(resource, passed) for passed in conditions)
        excess = self.size_limit_condition(resource)
        if excess:
            conditions += (excess,)

        old_status: Any = resource.status  # type: ignore[attr-defined]
        generation = resource.metadata.generation
        new_status = old_status.model_copy(update=fields).with_conditions(conditions, generation=generation)

        # Remove the conditions of problems that have ended.
        ended_types = set(_ONLY_WHILE_FALSE) - {passed.type for passed in conditions}
        if any(current.type in ended_types for current in new_status.conditions):
            remaining = tuple(current for current in new_status.conditions if current.type not in ended_types)
            new_status = new_status.model_copy(update={"conditions": remaining})

        if new_status != old_status:
            changed = resource.model_copy(update={"status": new_status})
            resource = await self.store.apply_status(changed, self.field_manager)
            self.cache_written(resource)
        return resource

    async def report_with_vpc_uid(
        self, resource: R, vpc_name: str, *conditions: Condition, **fields: Any
    ) -> R:
        """Like `report`, and also write the uid of the Vpc named `vpc_name` into `status.vpcUID`. While that
        Vpc is missing, the earlier uid stays.
        """
        vpc = self.objects.at(Key("Vpc", vpc_name))
        if vpc is not None and vpc_name != DEFAULT_VPC:  # the cluster network never goes to another tenant
            fields["vpc_uid"] = vpc.metadata.uid
        return await self.report(resource, *conditions, **fields)

    async def record_addresses(self, key: Key, addresses: str) -> None:
        """Write the text `addresses` into the annotation `juneau.loutres.me/allocated` of the object `key`,
        so that it can get the same addresses after a restore from a backup. Do nothing if `addresses` is "".
        """
        if addresses:
            await self.annotate(key, {ANNOTATION + ALLOCATED: addresses})

    async def annotate(self, key: Key, annotations: dict[str, str]) -> None:
        """Add annotations to the object `key`, unless it has them, is gone or is being deleted. Call this
        after reporting the object's status.

        The write needs the webhooks. If it fails, the object still works, so no condition changes: an
        exception only requeues the reconcile.
        """
        resource = self.objects.at(key)
        if resource is None or resource.is_deleted:
            return
        if annotations.items() <= resource.metadata.annotations.items():
            return  # it has them already

        changed = resource.with_metadata(annotations=annotations)
        try:
            self.cache_written(await self.store.annotate(changed))
        except (Conflict, NotFound):
            raise  # the cache is stale, which the manager handles
        except StoreError as error:
            log.warning("%s: write the annotation %s: %s", key, ", ".join(annotations), error)
            raise TryAgain(str(error)) from error

    async def ensure_owned(
        self, owner: Resource, desired: C, keepers: tuple[OwnerReference, ...] = ()
    ) -> C | None:
        """Create or update `desired` with `owner` as its owner, and return the stored object. Return None if
        it has another owner; it is then deleted if that was an earlier object with the name of `owner`.

        Fields that the spec of `desired` does not set are left to others. `keepers` are additional owners:
        the object is kept while one of them exists, and the next `owner` adopts it. A cluster-scoped object
        gets no owner references if `owner` has a namespace.
        """
        can_have_owner = desired.namespaced or not owner.namespaced
        owners = (owner.owner_reference(), *keepers) if can_have_owner else ()
        existing = self.objects.get(type(desired), desired.name, desired.namespace)
        if existing is None:
            return await self._create(desired.with_metadata(owner_references=owners))

        # Never take over the object of another owner, unless a keeper has kept it for us.
        existing_owner_uids = {reference.uid for reference in existing.owners}
        is_owned = existing.is_owned_by(owner)
        is_kept = any(keeper.uid in existing_owner_uids for keeper in keepers)
        if existing.owners and not is_owned and not is_kept:
            await self.delete_if_of_earlier_owner(owner, existing)
            return None

        # Write only if an owner is missing, or a field differs that `desired` sets.
        spec = desired.spec  # type: ignore[attr-defined]
        old_spec = existing.spec  # type: ignore[attr-defined]
        has_all_owners = is_owned and all(reference.uid in existing_owner_uids for reference in owners)
        has_same_spec = all(getattr(old_spec, name) == getattr(spec, name) for name in spec.model_fields_set)
        if has_all_owners and has_same_spec:
            return existing
        changed = existing.with_metadata(owner_references=owners).model_copy(update={"spec": spec})
        applied = await self.store.apply(changed, self.field_manager)
        self.cache_written(applied)
        return applied

    async def _create(self, resource: C) -> C:
        """Create an object, and return it as stored. If it exists, raise Conflict, so that the reconcile is
        repeated.
        """
        try:
            created = await self.store.create(resource, self.field_manager)
        except AlreadyExists as error:  # the informer cache is stale
            raise Conflict(str(error)) from None
        self.cache_written(created)
        return created

    async def delete(self, resource: Resource) -> None:
        """Delete an object that a controller has created. It is no error if the object is gone already."""
        try:
            await self.store.delete(
                type(resource), resource.name, resource.namespace, uid=resource.metadata.uid
            )
        except NotFound:
            pass

    async def delete_if_of_earlier_owner(self, owner: Resource, dependent: Resource) -> None:
        """Delete `dependent` if it belonged to an earlier object with the name of `owner`.

        Kubernetes' garbage collection misses an object that was deleted and recreated while it was
        disconnected from the API server, and would never delete `dependent`.
        """
        # The present owner cannot have created an object that is older than itself.
        is_older = str(dependent.metadata.creation_timestamp) < str(owner.metadata.creation_timestamp)
        owner_names = {(reference.kind, reference.name) for reference in dependent.owners}
        if not dependent.is_deleted and (owner.kind, owner.name) in owner_names and is_older:
            await self.delete(dependent)

    async def ensure_claim(
        self, owner: Resource, pool: str, attribute: str, requested: AllocationValue | None = None
    ) -> AllocationClaim | None:
        """Create or update the AllocationClaim for a value of `pool`, and return it. `attribute` is the field
        of `owner` that will have the value, and `requested` asks for a specific value.

        Return None while the pool is being deleted, or while the claim belongs to an earlier object with the
        name of `owner`. Afterwards, call `release_claims` with all claims that `owner` still needs, because
        an earlier pool is deleted only when it has no claims.
        """
        existing_pool = self.objects.get(AllocationPool, pool)
        if existing_pool is not None and existing_pool.is_deleted:
            return None
        reference = ResourceReference(
            api_version=owner.api_version,
            kind=owner.kind,
            namespace=owner.namespace,
            name=owner.name,
            uid=owner.metadata.uid,
        )
        spec = AllocationClaimSpec(
            pool_refs=(PoolReference(name=pool),),
            resource_ref=reference,
            attribute=attribute,
            requested_number=requested.number if requested else 0,
            requested_ip=requested.ip if requested else "",
        )
        name = generated_names.claim(pool, owner.key, attribute)
        return await self.ensure_owned(owner, AllocationClaim(metadata=ObjectMeta(name=name), spec=spec))

    async def release_claims(self, owner: Resource, *, keep: Iterable[AllocationClaim | None] = ()) -> None:
        """Delete the AllocationClaims that `owner` owns, except those in `keep`. This frees their addresses
        and ids.
        """
        kept_names = {claim.name for claim in keep if claim is not None}
        for dependent in self.objects.owned(owner.metadata.uid):
            if isinstance(dependent, AllocationClaim) and dependent.name not in kept_names:
                await self.delete(dependent)


def field_manager(kind: type[Resource]) -> str:
    return f"juneau-{kind.__name__.lower()}"


def has_same_request(old: Resource, new: Resource) -> bool:
    """Return whether two versions of an object agree in spec, labels, annotations and owners, and in whether
    they are being deleted.
    """
    return old.is_deleted == new.is_deleted and only_status_differs(old, new)


def owners_of_deleted_pool(changed: Resource) -> Iterator[Key]:
    """Yield the key of the Vpc or Subnet that owns `changed`, if `changed` is an AllocationPool with a
    deletion timestamp. Otherwise yield nothing.
    """
    if isinstance(changed, AllocationPool) and changed.is_deleted:
        for owner in changed.metadata.owner_references:
            yield Key(owner.kind, owner.name)


def claimed_id(claim: AllocationClaim | None) -> int:
    """Return the id that is allocated to a claim, or 0 if it has none yet."""
    return claim.status.value.number if claim else 0


def pending_message(claim: AllocationClaim | None) -> str:
    """Return a message that says why a claim has no value yet: that of its Ready condition, or a general one
    if the claim or that condition does not exist.
    """
    readiness = claim.status.condition("Ready") if claim else None
    return readiness.message if readiness else "waits for its AllocationClaim"


def address_kept_conditions(*claims: AllocationClaim | None) -> list[Condition]:
    """Return a list with the False condition AddressKept if one of these claims got another address than its
    object had before, and otherwise [].
    """
    messages = []
    for claim in claims:
        address_kept = claim.status.condition(ADDRESS_KEPT) if claim else None
        if address_kept:
            messages.append(address_kept.message)
    text = "; ".join(messages)
    return [condition(ADDRESS_KEPT, False, "AddressChanged", text)] if text else []


def not_found_condition(key: Key) -> Condition:
    """Return the False Ready condition for an object that needs the missing object `key`. Its reason names
    the missing kind, such as VpcNotFound.
    """
    return ready(False, f"{key.kind}NotFound", f"{key} does not exist: create it")


def condition(type_: str, status: bool | Literal["Unknown"], reason: str, message: str = "") -> Condition:
    """Return a condition for an object's status. A message that is too long for the schema is shortened."""
    status_text: Any = status if isinstance(status, str) else str(status)
    return Condition(type=type_, status=status_text, reason=reason, message=shortened_message(message))


def shortened_message(message: str) -> str:
    """Return a message unchanged, or with its middle replaced by "…" if it has more than 1,024 characters.
    The end is kept because it says what to do.
    """
    half = _MAX_MESSAGE_LENGTH // 2 - 1
    return message if len(message) <= _MAX_MESSAGE_LENGTH else f"{message[:half]}… {message[-half:]}"


def ready(status: bool, reason: str, message: str = "") -> Condition:
    return condition("Ready", status, reason, message)
