"""The informer: lists and watches a store, caches its objects, and reports every change.

Objects reach the cache in three ways: by a list, by a watch, and as the response to a request of this
process. These arrive in any order, so an object replaces the cached one only if its resource version is
higher.

A restore of etcd breaks that order: versions go back, and objects change without events. So a list also
replaces cached objects of higher versions, and the informer lists again whenever the store contradicts the
cache.

While the store is unavailable, the cache keeps its content: an error must never look like a deletion.

A kind has one watch for each of its selectors. A `Selector` matches all objects, those on one node, those
whose label `juneau.loutres.me/in-vpc` (their Vpc) has one of some values, or those without that label.

After a restore of etcd without a revision bump, the informer's revision is in the API server's future. The
server accepts a watch from there, and then stays silent. So after a failed request, the informer reads the
current revision, with a list of one object. Listing everything would be certain, but would turn every network
fault into a full list by all nodes. The price is that the informer notices such a restore only if the
revision is still lower than before when it reconnects. A node also notices it when a new Pod's policies
differ from those that it knows.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import aclosing, nullcontext
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import Any, Final, TypeAlias, TypeVar

from juneau.base.backoff import Backoff
from juneau.base.time_slices import by_steps, checkpoint, paced
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import BY_KIND, ClusterNetworkPolicy, Key, NetworkPolicy, Resource
from juneau.control.api.watch_selectors import EVERYTHING, Selector
from juneau.control.store.interface import (
    NOT_SERVED,
    BadRequest,
    Expired,
    NotFound,
    Store,
    StoreError,
    UnknownPath,
    on_watch_open,
)

log = logging.getLogger(__name__)

_RETRIES: Final = Backoff(0.2, 30.0)
_HEALTHY_S: Final = 5.0
"""The seconds after which a watch counts as healthy. When a watch ends that has lasted longer, the delay
before it is restarted goes back to its minimum.
"""
_CRD_POLL_S: Final = 10.0
"""The seconds between two attempts to list an optional kind whose CRD is absent."""
_REPORT_S: Final = 10.0
"""The least number of seconds between two warnings that the cache is stale."""

_Policy = TypeVar("_Policy", NetworkPolicy, ClusterNetworkPolicy)
OnChange: TypeAlias = Callable[[Resource | None, Resource | None], None]
"""A function that is called with the old and the new version of an object. The old one is None for a new
object, and the new one for a deleted object.
"""


@dataclass(slots=True)
class _Watch:
    kind: type[Any]
    selector: Selector
    earlier: Sequence[_Watch] = ()
    """The watches of the same kind that precede this one and select by node. This watch ignores the objects
    that those match.
    """
    listed: Selector | None = None
    """The selector that the cache was listed with, or None if everything must be listed."""
    seen: int | None = None
    """The version from which the watch continues, or None before the first list."""
    ahead: dict[Selector, int] = field(default_factory=dict)
    """The selectors that were added and listed after the version from which the watch continues, each with
    the version of its list. Older events for their objects are skipped.
    """
    task: asyncio.Task[None] | None = None
    ended_at: float | None = None
    """The loop's time at which the watch ended, or None while it is open."""
    has_failed: bool = False
    """Whether a request has failed since the watch's resource version was last confirmed. The store may have
    been restored meanwhile, so that version must be checked.
    """
    unreadable: dict[str, set[tuple[str, int]]] = field(default_factory=dict)
    """The names and versions of the objects that a list has skipped because they cannot be parsed, by
    namespace. Their absence from the cache must not be taken for a restore of etcd.
    """

    def has(self, resource: Resource) -> bool:
        """Return whether this watch is responsible for `resource`, which its selector matches. It is, unless
        a preceding watch of the same kind selects by node and matches the object too.
        """
        return not any(each.selector.matches(resource) for each in self.earlier)

    def is_after_list(self, resource: Resource) -> bool:
        return not any(_version(resource) <= at and part.matches(resource) for part, at in self.ahead.items())


class Informer:
    def __init__(
        self,
        store: Store,
        kinds: Sequence[type[Resource]],
        on_change: OnChange,
        selectors: Mapping[type[Resource], Sequence[Selector]] | None = None,
        *,
        urgent: Collection[type[Resource]] = (),
    ) -> None:
        """Prepare to cache the objects of `kinds` from `store`, and to call `on_change` for each change.

        Of a kind that is in `selectors`, only the objects that match one of its selectors are cached. No
        object may match two selectors of its kind, unless the first one selects by node.

        The watches of the `urgent` kinds read many events in each iteration of the event loop, even if other
        tasks have used up that iteration's time budget.
        """
        self._urgent = urgent
        self.objects = Objects()
        """The cache. Other code must only read it."""
        self.seen: dict[type[Resource], int] = {}
        """The resource version of the cache, by kind; without an entry, the kind has not been listed yet."""
        self._store = store
        self._on_change = on_change
        self._watches: list[_Watch] = []
        for kind in kinds:
            self._watches += _watches(kind, (selectors or {}).get(kind, [EVERYTHING]))
        self._advanced = asyncio.Event()
        """The event that is set when a watch has made progress."""
        self._synced = asyncio.Event()
        self._retry_at = -inf
        """The loop's time at which failed watches are tried again."""
        self._reported_at: float | None = None
        """When the log last said that the cache is stale, or None if it has not since the cache was up to
        date.
        """

    async def run(self) -> None:
        """Watch the store until cancelled. While it is unavailable, the cache keeps its content."""
        self._group = asyncio.TaskGroup()
        async with self._group:
            for watch in self._watches:
                watch.ended_at = asyncio.get_running_loop().time()
                self._start(watch)

    async def select(self, labels: Mapping[type[Resource], frozenset[str]]) -> None:
        """Change the Vpcs whose objects are cached, and wait until the objects of the added ones have
        arrived.

        `labels` has the new label values, at least one, for each kind that is selected by label. Only the
        objects with added values are listed, and those with removed values leave the cache. Call it after
        `wait_synced`, from one task.
        """
        assert all(labels.values()), "an empty set selects objects without the label"
        watches = [watch for watch in self._watches if watch.selector.labels]
        for watch in watches:
            old = watch.selector.labels or frozenset()
            new = labels[watch.kind]
            if old != new:
                watch.selector = Selector(labels=new)
                self._start(watch)
            if old - new:
                await self._drop(watch, Selector(labels=old - new), lambda _: True)
        await self._until(lambda: all(watch.listed == watch.selector for watch in watches))

    async def catch_up(self, kind: type[_Policy], namespace: str) -> None:
        """Wait until the cache has every change that was made before this call to the objects of `kind` in a
        namespace.

        It usually costs one small request, and waits only if there are such changes that have not arrived. If
        the response shows that etcd was restored, all kinds are listed again. The kind must have no
        selectors. Raise StoreError if the request fails.
        """
        watch = next(each for each in self._watches if each.kind is kind)
        seen = self.seen.get(kind, NOT_SERVED)
        cached = self._versions(kind, namespace)
        by_name, at = await self._store.versions(kind, namespace)

        def missed() -> set[tuple[str, int]]:
            """Return the name and version of each object in the store's response that the cache lacks in that
            version, although the watch is past it. Objects that are known to be unparsable are left out.
            """
            lacking = by_name.items() - cached.items() - watch.unreadable.get(namespace, set())
            return {(name, version) for name, version in lacking if version <= seen}

        if NOT_SERVED < at < seen or missed():
            await self._list_again(watch)
            cached = self._versions(kind, namespace)
            watch.unreadable.setdefault(namespace, set()).update(missed())
            return

        def is_same() -> bool:
            return by_name == self._versions(kind, namespace)

        if not self._is_watching(kind):  # a restore with a revision bump brings back objects without events
            await self._until(lambda: is_same() or self.seen.get(kind, -1) >= at)
        newest = max(by_name.values(), default=NOT_SERVED if kind.optional_versions else 0)
        await self._until(lambda: self.seen.get(kind, -1) >= newest)
        for known in self.objects.inside(kind, namespace):
            if known.name not in by_name and _version(known) <= at:  # deleted
                await self._until(partial(self._has_passed, known, at))
                if not self._is_outdated(known):  # a restore has removed it, without an event
                    await self._list_again(watch)
                    return

    def _has_passed(self, deleted: Resource, at: int) -> bool:
        return self._is_outdated(deleted) or self.seen[type(deleted)] >= at

    def _versions(self, kind: type[_Policy], namespace: str) -> dict[str, int]:
        return {each.name: _version(each) for each in self.objects.inside(kind, namespace)}

    async def _list_again(self, awaited: _Watch) -> None:
        """List all kinds again, because etcd was restored, and wait until the list of the watch `awaited` is
        cached.

        The versions in the cache belong to a history that is lost, so they cannot be compared with new ones.
        """
        log.warning("the store contradicts the cached %s, as after a restore", awaited.kind.plural)
        for watch in self._watches:
            watch.listed = None
            if watch.ended_at is None:
                watch.ended_at = asyncio.get_running_loop().time()
            self._start(watch)
        await self._until(lambda: awaited.listed is not None)

    def _is_outdated(self, resource: Resource) -> bool:
        found = self.objects.at(resource.key)
        return found is None or found.metadata.uid != resource.metadata.uid

    async def wait_watching(self, kind: type[Resource]) -> None:
        """Wait until all watches of this kind are open, as far as the informer knows."""
        await self._until(partial(self._is_watching, kind))

    def _is_watching(self, kind: type[Resource]) -> bool:
        return all(each.ended_at is None for each in self._watches if each.kind is kind)

    def selectors(self) -> Iterator[tuple[type[Resource], Selector]]:
        """Yield the kind and the selector of each watch."""
        return ((watch.kind, watch.selector) for watch in self._watches)

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self._advanced.clear()
            await self._advanced.wait()

    @property
    def has_synced(self) -> bool:
        """Whether all kinds have been listed once."""
        return self._synced.is_set()

    @property
    def age_s(self) -> float:
        """The seconds for which the cache may have been stale, or 0 while all watches are open.

        It counts from the earliest time at which one of the watches that are closed now was found to have
        ended.
        """
        ends = [watch.ended_at for watch in self._watches if watch.ended_at is not None]
        return asyncio.get_running_loop().time() - min(ends) if ends else 0.0

    async def wait_synced(self) -> None:
        await self._synced.wait()

    def learn(self, resource: Resource) -> None:
        """Cache an object that the store has just returned, without waiting for the watch."""
        if _version(resource) > self.seen.get(type(resource), 0):  # otherwise the watch was faster
            self._put(resource)

    async def refresh(self, key: Key) -> bool:
        """Read one object from the store now, and update or remove it in the cache. Return whether the cached
        object has changed as a result.
        """
        before = self.objects.at(key)
        try:
            self.learn(await self._store.get(BY_KIND[key.kind], key.name, key.namespace))
        except NotFound:
            if before is not None and self.objects.at(key) is before:
                self._on_change(self.objects.remove(key), None)
        return self.objects.at(key) is not before

    def _start(self, watch: _Watch) -> None:
        if watch.task is not None:
            watch.task.cancel()
        watch.task = self._group.create_task(self._list_and_watch(watch), name=f"watch {watch.kind.plural}")

    async def _list_and_watch(self, watch: _Watch) -> None:
        delay = _RETRIES.first_s
        clock = asyncio.get_running_loop().time
        on_watch_open.set(partial(self._note_arrival, watch))
        while True:
            least = 0.0
            was_listed = watch.listed is not None
            watching_since = inf
            try:
                await self._complete(watch)
                while watch.seen == NOT_SERVED:
                    await asyncio.sleep(_CRD_POLL_S)
                    self._advance(watch, await self._list(watch, watch.selector))
                watching_since = clock()
                with by_steps() if watch.kind in self._urgent else nullcontext():
                    await self._watch(watch)
            except Expired as error:
                watch.listed = None
                log.info("watch %s: %s", watch.kind.plural, error)
            except StoreError as error:
                least = error.seconds
                watch.has_failed = True
                log.warning("watch %s: %s", watch.kind.plural, error)
                self._report_age()
                if isinstance(error, NotFound | UnknownPath) and watch.kind.optional_versions:
                    watch.listed = None  # its CRD has changed
                if isinstance(error, BadRequest) and watch.selector.node:  # CRDs without selectableFields
                    log.warning("watch the %s of all nodes instead (update the CRDs)", watch.kind.plural)
                    watch.selector = EVERYTHING
                    watch.listed = None
            if watch.ended_at is None:
                watch.ended_at = clock()
            if clock() - watching_since > _HEALTHY_S:
                delay = _RETRIES.first_s
            if was_listed and watch.listed is None:
                continue  # usual after a restart of the API server: it is available, so list now
            await asyncio.sleep(least + self._until_retry(delay))
            delay = _RETRIES.after(delay)

    def _until_retry(self, delay: float) -> float:
        """Return the seconds until the next attempt of a watch whose backoff is `delay`.

        Watches share their jitter. Otherwise they would return up to 45 s apart after an outage, and the
        cache would mix old objects of some kinds with new ones of others for that long.
        """
        now = asyncio.get_running_loop().time()
        if not now < self._retry_at <= now + 1.5 * delay:
            self._retry_at = now + delay * random.uniform(0.5, 1.5)
        return self._retry_at - now

    def _report_age(self) -> None:
        now = asyncio.get_running_loop().time()
        if self._reported_at is None or now - self._reported_at >= _REPORT_S:
            self._reported_at = now
            text = "changes in the cluster do not arrive: the view of it is at least %.0f s old"
            log.warning(text, self.age_s)

    def _note_arrival(self, watch: _Watch) -> None:
        self._advanced.set()
        if watch.ended_at is None:
            return
        ended_at = watch.ended_at
        watch.ended_at = None
        if self._reported_at is not None and all(each.ended_at is None for each in self._watches):
            self._reported_at = None
            age_s = asyncio.get_running_loop().time() - ended_at
            log.info("changes in the cluster arrive again: the view of it was at least %.0f s old", age_s)

    async def _complete(self, watch: _Watch) -> None:
        """Prepare the cache for a watch to start. List all of its objects if it is new or has expired, and
        otherwise only those of label values that were added to its selector.
        """
        if watch.has_failed and watch.listed is not None and watch.seen != NOT_SERVED:
            await self._check_version(watch)
        watch.has_failed = False
        if watch.listed is None:
            watch.ahead.clear()
            self._advance(watch, await self._list(watch, watch.selector))
        else:
            added = frozenset(watch.selector.labels or ()).difference(watch.listed.labels or ())
            if added:
                part = Selector(labels=added)
                watch.ahead[part] = await self._list(watch, part)
        watch.listed = watch.selector
        self._advanced.set()
        if all(each.seen is not None for each in self._watches):
            self._synced.set()

    async def _check_version(self, watch: _Watch) -> None:
        """Raise Expired if etcd was restored without a revision bump.

        The API server would accept a watch from a version in its future, and send nothing.
        """
        assert watch.seen is not None
        version = await self._store.current_version(watch.kind)
        if version < watch.seen:
            raise Expired(f"the version has gone back from {watch.seen} to {version}: list again")

    async def _list(self, watch: _Watch, selector: Selector) -> int:
        """List the objects that `selector` matches into the cache, and return the version of the list.

        A list is a consistent read, so it replaces all that was cached before it began, even with lower
        versions: etcd may have been restored. Only what was cached meanwhile can be newer.
        """
        before = self.objects.all(watch.kind)  # while it exists, no other object gets one of these ids
        earlier = set(map(id, before))
        items, version = await self._store.list(watch.kind, selector)
        found: set[Key] = set()
        async for resource in paced(filter(watch.has, items)):
            found.add(resource.key)
            old = self.objects.at(resource.key)
            if id(old) not in earlier:
                self._put(resource)
            elif old != resource:
                self._replace(old, resource)

        def is_gone(known: Resource) -> bool:
            is_older = id(known) in earlier or version == NOT_SERVED or _version(known) <= version
            return is_older and known.key not in found

        await self._drop(watch, selector, is_gone)
        return version

    async def _drop(self, watch: _Watch, part: Selector, is_gone: Callable[[Resource], bool]) -> None:
        """Remove the cached objects of a watch that `part` matches and for which `is_gone` is true."""
        async for known in paced(self.objects.all(watch.kind)):
            is_current = self.objects.at(known.key) is known
            if is_current and part.matches(known) and watch.has(known) and is_gone(known):
                self._on_change(self.objects.remove(known.key), None)

    async def _watch(self, watch: _Watch) -> None:
        assert watch.seen is not None  # after `_complete`
        async with aclosing(self._store.watch(watch.kind, watch.seen, watch.selector)) as events:
            async for type_, version, resource in events:
                if resource is not None and watch.has(resource):
                    if type_ == "DELETED":
                        self._remove(resource)
                    elif watch.is_after_list(resource):
                        self._put(resource)
                self._advance(watch, version)
                await checkpoint()  # a burst of events is read from a buffer, without any wait

    def _advance(self, watch: _Watch, version: int) -> None:
        self._note_arrival(watch)
        watch.seen = version
        self.seen[watch.kind] = version
        watch.ahead = {part: at for part, at in watch.ahead.items() if at > version}

    def _put(self, resource: Resource) -> None:
        old = self.objects.at(resource.key)
        if old is None or _version(old) < _version(resource):  # otherwise this process wrote it
            self._replace(old, resource)

    def _replace(self, old: Resource | None, resource: Resource) -> None:
        if old is not None and old.metadata.uid != resource.metadata.uid:
            self._on_change(self.objects.remove(old.key), None)  # deleted and recreated
            old = None
        self.objects.put(resource)
        self._on_change(old, resource)

    def _remove(self, resource: Resource) -> None:
        old = self.objects.at(resource.key)
        if old is not None and _version(old) < _version(resource):  # otherwise it was recreated meanwhile
            self._on_change(self.objects.remove(old.key), None)


def _watches(kind: type[Resource], selectors: Sequence[Selector]) -> Iterator[_Watch]:
    by_node: tuple[_Watch, ...] = ()
    for selector in selectors:
        watch = _Watch(kind, selector, by_node)
        if selector.node:
            by_node += (watch,)
        yield watch


def _version(resource: Resource) -> int:
    return int(resource.metadata.resource_version or 0)
