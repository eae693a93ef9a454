"""Writes the entries of all features into the BPF maps.

All tenants share the maps and the node's lock, and one object can determine thousands of entries, also those
of other tenants. Recomputing everything after each change would let one tenant delay all others.

So entries are grouped by owner, which is one key of one feature. `MapWriter` tracks which objects each owner
has read, and after a change it recomputes only the owners that depend on the changed object. If those of
other tenants are many or large, they are deferred to the `backlog` of those tenants. An owner is large if it
has or needs at least BATCH (256) entries.

A change here must keep these rules:

- A change writes its own tenant's entries before it completes. An error in another tenant's does not fail it.
- Owners are written in the order of `registry.FEATURES` and erased in reverse, so that a packet finds what an
  entry refers to.
- Other changes may run at each `await`. A resync must not overwrite what they have written meanwhile.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Iterable, Sequence
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Any, Final

from juneau.base.asyncio_helpers import postponed
from juneau.model.cluster import ClusterView
from juneau.model.index import Named, name_of
from juneau.node import charged
from juneau.node.address_table import AddressTable
from juneau.node.features.base import Feature, FeatureContext, HostNetnsRunner
from juneau.node.features.object_dependency_index import EntryOwner
from juneau.node.features.registry import FEATURES
from juneau.node.features.stepwise_entry_updates import EntryOwners, HandOver, LockBudget
from juneau.node.features.tracked_lookup import dependencies_on, use_of
from juneau.node.networking.rule_keeper import RuleKeeper
from juneau.node.object_warnings import NodeEvents
from juneau.packetplane import Nic, PlaneError
from juneau.packetplane.bpf import abi
from juneau.packetplane.maps.entry_ownership import BATCH, MapFull
from juneau.packetplane.maps.map_entries import MapEntry, OwnedEntries
from juneau.packetplane.maps.reconciler import UNCHANGED
from juneau.packetplane.plane import PacketPlane
from juneau.services.metrics import Collectors

log = logging.getLogger(__name__)

_FOR_OTHERS: Final = 8 * BATCH
"""The work, in entries, that a change does for other tenants before it leaves the rest to their backlogs."""
_SMALL_TENANT: Final = 1 / 16
"""When a map is overfull, the first resync may defer a tenant's entries, but only if the tenant uses more
than this fraction of that map.
"""
_FEATURE: Final = attrgetter("feature")


class MapWriter:
    """Computes and writes the features' entries.

    Methods with the argument `failed` add errors to it, and do all steps that can still be done.
    """

    def __init__(
        self,
        plane: PacketPlane,
        addresses: AddressTable,
        collectors: Collectors,
        in_host_netns: HostNetnsRunner | None,
        hand_over: HandOver = lambda: asyncio.sleep(0),
        keeper: RuleKeeper | None = None,
    ) -> None:
        """`hand_over` is awaited between steps of long work, so that other changes get the node's lock."""
        self._plane = plane
        self._addresses = addresses
        self._hand_over = hand_over
        self.events = NodeEvents()
        self.features: list[Feature[Any]] = []
        context = FeatureContext(
            plane, addresses, collectors, in_host_netns, self.features, self.events, keeper or RuleKeeper()
        )
        self.features += [feature(context) for feature in FEATURES]
        self.backlog: dict[str, dict[EntryOwner, None]] = {}
        """The owners that wait for `catch_up`, by tenant."""
        self._triggered_by: dict[type[Named], list[int]] = {}
        """The indexes into `features` of the features that a change of each kind of object triggers."""
        for number, feature in enumerate(self.features):
            for kind in feature.triggers:
                self._triggered_by.setdefault(kind, []).append(number)
        self._owners = EntryOwners(plane, self.features, self.events)
        self._gone: set[EntryOwner] = set()
        """The owners that were recomputed to have no entries. Their old entries stay in the maps until
        `erase`.
        """
        self._touched: set[EntryOwner] | None = None
        """The owners that changes have written since the running `resync` began, or None if none is running.
        """
        self._failed: defaultdict[tuple[type, Hashable], list[EntryOwner]] = defaultdict(list)
        """The owners that an object's change has failed to write since the last `resync`, by the object's
        kind and name. They are retried only with that object, so an owner that never fits does not fail other
        changes.
        """
        self._lost: list[tuple[Hashable, MapFull]] = []
        """Owners whose entries were evicted or did not fit, each with the error, until they are recorded as
        shortages. The packet plane appends from any thread.
        """
        plane.maps.on_shortage = lambda owner, error: self._lost.append((owner, error.copy()))

    # Everything

    async def resync(self, view: ClusterView, nics: Sequence[Nic], failed: list[PlaneError]) -> None:
        """Reconcile all BPF maps and filters with `view` and with `nics`, the interfaces of the local Pods.
        Errors are appended to `failed`.

        If `view` is the same object as in the previous call, other changes may be applied while this runs,
        including added and removed interfaces.
        """
        is_same = view is self._owners.view
        self._owners.view = view
        before = set(view.all(Nic).values())
        if is_same:
            for _ in self._plane.maps.verifying():
                await self._hand_over()

        # Recompute the entries. That includes the owners of failed writes, which so need no retry.
        keys = [dict.fromkeys(await feature.apply_all(view)) for feature in self.features]
        self._failed.clear()
        touched = set(self._owners.busy)
        self._touched = touched
        try:
            every = (EntryOwner(number, key) for number, of_one in enumerate(keys) for key in of_one)
            if is_same:
                made = await self._make_again(every, touched)
            else:
                made = await self._make_first(every)
        finally:
            self._touched = None

        # What a change has written meanwhile is newer than what was computed here.
        for owner in touched:
            made[owner] = UNCHANGED
            keys[owner.feature][owner.key] = None

        # Forget the dependencies of owners that are gone, and the shortages of those that are tried again.
        for owner in list(self._owners.dependencies.owners()):
            if owner.key not in keys[owner.feature]:
                self._owners.dependencies.set(owner, frozenset())
        for owner in [each for each in self._owners.shortages if made.get(each) is not UNCHANGED]:
            del self._owners.shortages[owner]

        # The features' other kernel state is written even if a map has failed.
        nics = _with_changes(nics, before, set(view.all(Nic).values()))
        owned: Iterable[OwnedEntries] = made.items()
        with postponed(PlaneError, failed):
            await asyncio.to_thread(self._plane.resync, owned, nics, self._addresses.bound)
        self._note_lost()
        for feature, of_one in zip(self.features, keys, strict=True):
            with postponed(PlaneError, failed):
                await feature.after_write(view, of_one, is_all=True)

    async def _make_first(self, every: Iterable[EntryOwner]) -> dict[EntryOwner, Sequence[MapEntry]]:
        """Compute the owners' entries for the first resync with a view.

        Once the entries exceed a map's capacity, a large owner is left to its tenant's backlog if that tenant
        has more than `_SMALL_TENANT` of the capacity. So the node's startup time is bounded by the size of
        the maps, however many entries tenants need.
        """
        budget = LockBudget(partial(asyncio.sleep, 0))
        made = {}
        counts: Counter[tuple[abi.MapSpec, str | None]] = Counter()

        def is_too_much(tenant: str, batch: Sequence[MapEntry]) -> bool:
            found = False
            for spec, count in Counter(entry.spec for entry in batch).items():
                counts.update({(spec, tenant): count, (spec, None): count})
                capacity = self._plane.maps.opened[spec].max_entries
                found |= counts[spec, None] > capacity and counts[spec, tenant] > capacity * _SMALL_TENANT
            return found and bool(tenant)

        for owner in every:
            tenant = self._owners.tenant_of(owner)
            async with self._owners.holding(owner, LockBudget(self._hand_over)):
                entries = await self._owners.make(owner, budget, partial(is_too_much, tenant))
            if entries is None:
                self._defer(tenant, owner)
            elif entries:
                made[owner] = self._for_resync(owner, entries)
            await budget.spend(len(entries or ()))
        return made

    async def _make_again(
        self, every: Iterable[EntryOwner], touched: set[EntryOwner]
    ) -> dict[EntryOwner, Sequence[MapEntry]]:
        """Recompute the owners for a periodic resync, and return their entries. Large owners, and those in
        `touched`, which a change has written meanwhile, get `UNCHANGED` instead.

        Large owners are recomputed only when a change affects them or missing entries may fit now, so that an
        idle tenant does not cause that work.
        """
        budget = LockBudget(self._hand_over)
        made: dict[EntryOwner, Sequence[MapEntry]] = {}
        for owner in every:
            tenant = self._owners.tenant_of(owner)
            entries = None
            if owner not in touched and not self._owners.is_large(owner):
                async with self._owners.holding(owner, budget):
                    is_waiting = owner in self.backlog.get(tenant, ())
                    entries = await self._owners.make(owner, budget, _at_first_batch if is_waiting else None)
            if entries is None:
                made[owner] = UNCHANGED
                shortage = self._owners.shortages.get(owner)
                if shortage and not self._owners.lasting_shortage(owner):
                    self._defer(tenant, owner)
                elif shortage:
                    self._owners.note_shortage(owner, shortage)
            elif entries:
                made[owner] = self._for_resync(owner, entries)
            await budget.spend(len(entries or ()))
        return made

    def _for_resync(self, owner: EntryOwner, entries: Sequence[MapEntry]) -> Sequence[MapEntry]:
        self._plane.maps.charge(owner, self._owners.account_of(owner))
        known = self._plane.maps.entries_of(owner) if len(entries) < BATCH else ()
        return known if known == entries else entries  # so a resync does not hold them all twice

    # One change

    async def write(
        self,
        view: ClusterView,
        versions: Sequence[Named],
        uses: Collection[str],
        failed: list[PlaneError],
        *,
        is_new: bool,
    ) -> list[EntryOwner]:
        """Write the entries that a change concerns, and return the owners that now have none, for `erase`.

        `versions` has the object before and after its change. `uses` has the VPCs that the node has begun or
        ceased to use. `is_new` is False if the object has not changed, as in a retry after a failure.
        """
        self._owners.view = view
        changed = type(versions[0]), name_of(versions[0])
        concerned = {
            EntryOwner(number, key): None
            for number in self._triggered_by.get(changed[0], ())
            for key in await self.features[number].apply_change(view, versions)
        }

        again = dict.fromkeys(self._failed.pop(changed, ()))
        if is_new:
            reads = (dependency for item in versions for dependency in dependencies_on(view, item))
            concerned |= self._owners.dependencies.readers({*reads, *map(use_of, uses)})
        else:
            # Retries can go on for ever, so they must be cheap. A large owner is recomputed only if it has
            # failed, and may fit now.
            concerned = {owner: None for owner in concerned if not self._owners.is_large(owner)}
            for owner in filter(self._owners.is_large, list(again)):
                shortage = self._owners.lasting_shortage(owner)
                if shortage:
                    failed.append(shortage)
                    self._failed[changed].append(owner)
                    del again[owner]

        gone, not_written = await self._write(concerned | again, charged.tenant(view, versions[-1]), failed)
        if not_written:
            self._failed[changed] += not_written
        return gone

    async def erase(self, owners: list[EntryOwner]) -> None:
        budget = LockBudget(self._hand_over)
        for owner in reversed(owners):
            async with self._owners.holding(owner, budget):
                if owner in self._gone:  # otherwise a later change has given it entries
                    self._gone.remove(owner)
                    self._touch(owner)
                    await self._owners.write(owner, (), budget)
            await budget.spend(0)

    async def catch_up(self, tenant: str) -> None:
        """Recompute and write the owners that were deferred to this tenant's backlog, by other tenants'
        changes or by a resync. Errors are only logged.
        """
        failed: list[PlaneError] = []
        gone, _ = await self._write(self.backlog.pop(tenant), "", failed)
        await self.erase(gone)
        for error in dict.fromkeys(map(str, failed)):
            log.warning("entries of %s: %s", tenant, error)

    async def _write(
        self, owners: Iterable[EntryOwner], payer: str, failed: list[PlaneError]
    ) -> tuple[list[EntryOwner], list[EntryOwner]]:
        """Write the owners' entries. Return the owners without entries, and those that had an error.

        `payer` is the tenant whose change this is, or "" to write all owners now. Other tenants' owners may
        be deferred, and their errors are logged instead of added to `failed`.
        """
        view = self._owners.view
        budget = LockBudget(self._hand_over)
        for_others = 0
        written: dict[EntryOwner, bool] = {}
        """For each owner that was written or had an error: False if it belongs to a tenant other than
        `payer`, whose change this is. All are True if `payer` is "".
        """
        errors: dict[EntryOwner, PlaneError] = {}
        deferred: set[str] = set()

        for owner in sorted(owners, key=_FEATURE):
            tenant = self._owners.tenant_of(owner)
            spent = budget.spent

            # Other tenants' owners must not delay the payer. Once one is deferred, so are the later ones of
            # its tenant, because their entries may refer to it.
            is_own = not payer or tenant in ("", payer)
            must_wait = tenant in deferred or for_others > _FOR_OTHERS or owner in self._owners.busy
            may_try = is_own or not must_wait
            try:
                if may_try and await self._rewrite(owner, budget, only_small=not is_own):
                    written[owner] = is_own
                else:
                    deferred.add(tenant)
                    self._defer(tenant, owner)
            except PlaneError as error:
                written[owner] = is_own
                errors[owner] = error
            await budget.spend(0)
            if not is_own:
                for_others += budget.spent - spent

        self._note_lost()
        await self._after_write(view, written, errors)
        for owner, cause in errors.items():
            if written[owner]:
                failed.append(cause)
            else:
                log.warning("entries of %s: %s", self._owners.tenant_of(owner), cause)
        return [owner for owner in written if owner in self._gone], list(errors)

    async def _after_write(
        self, view: ClusterView, written: Iterable[EntryOwner], errors: dict[EntryOwner, PlaneError]
    ) -> None:
        """Call each feature's `after_write` with its written keys, and add its failure to `errors`."""
        for number, group in groupby(written, _FEATURE):
            keys = [owner.key for owner in group]
            try:
                await self.features[number].after_write(view, keys, is_all=False)
            except PlaneError as error:
                for key in keys:
                    errors.setdefault(EntryOwner(number, key), error)

    async def _rewrite(self, owner: EntryOwner, budget: LockBudget, *, only_small: bool) -> bool:
        """Recompute and write an owner's entries, and return True. If it has none now, its old ones stay
        until `erase`.

        With `only_small`, write nothing for a large owner, and return False.
        """
        if only_small and self._owners.is_large(owner):
            return False
        async with self._owners.holding(owner, budget):
            entries = await self._owners.make(owner, budget, _at_first_batch if only_small else None)
            if entries is None:
                return False
            self._touch(owner)
            budget.spent += len(entries)
            if entries:
                self._gone.discard(owner)
                await self._owners.write(owner, entries, budget)
            else:
                self._gone.add(owner)
        return True

    def _defer(self, tenant: str, owner: EntryOwner) -> None:
        self.backlog.setdefault(tenant, {})[owner] = None

    def _touch(self, owner: EntryOwner) -> None:
        if self._touched is not None:
            self._touched.add(owner)

    def _note_lost(self) -> None:
        while self._lost:
            owner, error = self._lost.pop()
            if isinstance(owner, EntryOwner):
                self._owners.note_shortage(owner, error)


def _at_first_batch(batch: Sequence[MapEntry]) -> bool:
    """Return True. As the `gives_up` callback of `EntryOwners.make`, it stops the computation of any owner
    that yields BATCH or more items.
    """
    return True


def _with_changes(nics: Sequence[Nic], before: set[Nic], now: set[Nic]) -> list[Nic]:
    """Return `nics` without the interfaces that are in `before` but not in `now`, and with those that are in
    `now` but not in `before`.
    """
    removed = before - now
    return [*(nic for nic in nics if nic not in removed), *(now - before)]
