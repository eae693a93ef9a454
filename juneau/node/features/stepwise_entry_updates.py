"""Computes and writes the BPF map entries of one owner, which is one key of one feature, in short steps
between which other changes may be applied.

The caller holds the node's lock. `hand_over` releases it to waiters, so the view may change at each `await`.
An owner is busy from its first step to its last; other changes that need it wait, and recompute it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Sequence
from contextlib import asynccontextmanager
from typing import Any, Final, TypeAlias

from juneau.model.cluster import ClusterView
from juneau.node.features.base import Feature
from juneau.node.features.object_dependency_index import Dependencies, EntryOwner
from juneau.node.features.tracked_lookup import Lookup
from juneau.node.object_warnings import NodeEvents
from juneau.packetplane.maps.entry_ownership import BATCH, MapFull
from juneau.packetplane.maps.map_entries import MapEntry
from juneau.packetplane.plane import PacketPlane

HandOver: TypeAlias = Callable[[], Awaitable[None]]

_OWNER_COST: Final = 8
"""The fixed work of processing one owner, expressed in map entries. `LockBudget` adds it to the owner's
actual entries when it decides whether to hand the lock over. It uses no map quota.
"""


class LockBudget:
    """Counts the work of one change, in entries, and hands the lock over after each batch.

    `BackgroundJob` also divides long work, but for another purpose: it limits a job's share of the CPU, while
    this class lets waiting tasks take a lock.
    """

    def __init__(self, hand_over: HandOver) -> None:
        self.hand_over = hand_over
        self.spent = 0
        self._handed_over_at = 0

    async def spend(self, entries: int) -> None:
        """Count the work for one owner, which is `entries` plus a fixed cost. Hand the lock over once the
        work since the last such handover reaches BATCH (256) entries.
        """
        self.spent += entries + _OWNER_COST
        if self.spent - self._handed_over_at >= BATCH:
            self._handed_over_at = self.spent
            await self.hand_over()


class EntryOwners:
    def __init__(self, plane: PacketPlane, features: Sequence[Feature[Any]], events: NodeEvents) -> None:
        self.view = ClusterView()
        self.dependencies = Dependencies()
        self.busy: set[EntryOwner] = set()
        self.shortages: dict[EntryOwner, MapFull] = {}
        """The owners that lack entries because a map is full."""
        self._plane = plane
        self._features = features
        self._events = events

    def tenant_of(self, owner: EntryOwner) -> str:
        return self._features[owner.feature].tenant(self.view, owner.key)

    def account_of(self, owner: EntryOwner) -> Hashable:
        """Return the key of the map quota that the owner's entries use: the Vpc's id if its tenant is a Vpc,
        None if they are the node's own, and otherwise the tenant's name.
        """
        tenant = self.tenant_of(owner)
        vpc = self.view.vpcs.get(tenant)
        if vpc:
            return vpc.vpc_id
        return tenant or None

    def is_large(self, owner: EntryOwner) -> bool:
        shortage = self.shortages.get(owner)
        return self._plane.maps.is_large(owner) or (shortage is not None and shortage.growth >= BATCH)

    def lasting_shortage(self, owner: EntryOwner) -> MapFull | None:
        """Return the owner's last MapFull error if the map still has no room, so that a retry would fail.
        Return None if it has room now, or the owner lacks no entries.
        """
        shortage = self.shortages.get(owner)
        return shortage.copy() if shortage and not self._plane.maps.has_room(owner, shortage) else None

    @asynccontextmanager
    async def holding(self, owner: EntryOwner, budget: LockBudget) -> AsyncIterator[None]:
        while owner in self.busy:
            await budget.hand_over()
        self.busy.add(owner)
        try:
            yield
        finally:
            self.busy.remove(owner)

    async def make(
        self,
        owner: EntryOwner,
        budget: LockBudget,
        gives_up: Callable[[Sequence[MapEntry]], bool] | None = None,
    ) -> Sequence[MapEntry] | None:
        """Compute and return an owner's entries, without writing them. The caller must have marked the owner
        as busy, with the context manager `holding`.

        After each BATCH items that the feature yields, `gives_up` is called with the entries among them. If
        it returns True, the work stops and the result is None.
        """
        feature = self._features[owner.feature]
        cluster = Lookup(self.view)
        entries: list[MapEntry] = []
        shown = 0
        self.dependencies.in_progress[owner] = cluster.reads
        try:
            for count, entry in enumerate(feature.entries(cluster, owner.key), 1):
                if entry is not None:
                    entries.append(entry)
                if not count % BATCH:
                    if gives_up is not None and gives_up(entries[shown:]):
                        return None
                    shown = len(entries)
                    if feature.is_preemptible:
                        await budget.hand_over()
                    else:
                        await asyncio.sleep(0)
        finally:
            del self.dependencies.in_progress[owner]
        self.dependencies.set(owner, cluster.reads)
        feature.record(owner.key, cluster.summary)
        for warning in cluster.warnings:
            self._events.warn(*warning)
        return entries if len(entries) >= BATCH else tuple(entries)

    async def write(self, owner: EntryOwner, entries: Sequence[MapEntry], budget: LockBudget) -> None:
        """Replace the owner's entries in the maps. The caller must have marked the owner as busy, with the
        context manager `holding`.

        Raises MapFull, after recording and reporting the shortage, if the entries do not fit, and PlaneError
        if a write fails.
        """
        self.shortages.pop(owner, None)
        try:
            for _ in self._plane.maps.replacing(owner, entries, tenant=self.account_of(owner)):
                await budget.hand_over()
        except MapFull as error:
            self.note_shortage(owner, error)
            raise

    def note_shortage(self, owner: EntryOwner, error: MapFull) -> None:
        self.shortages[owner] = error.copy()  # the original's traceback references all entries
        subject = self._features[owner.feature].subject(self.view, owner.key)
        if subject:
            text = (
                f"{error.spec.name} is full on node {self.view.node}, and this tenant needs more than its"
                " quota: some entries are missing there (use fewer ports, backends, routes or rules)"
            )
            self._events.warn(subject, "MapQuotaExceeded", text)
