"""A store in memory. It behaves like a Kubernetes API server with its garbage collector.

Differences, because there are no controllers of Kubernetes beside it:
- An object whose owners or namespace are deleted is deleted at once, without admission.
- Creating an object creates its namespace too. Pods have no grace period.
- It does not track field managers.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final, Literal, NamedTuple, TypeAlias
from uuid import uuid4

from juneau.control.api.admission import Refusal, Warnings
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import (
    BY_KIND,
    LAB_KINDS,
    CustomResource,
    EndpointSlice,
    Key,
    Namespace,
    Node,
    ObjectMeta,
    OwnerReference,
    R,
    Resource,
    Service,
    is_namespaced,
    now,
)
from juneau.control.api.watch_selectors import EVERYTHING, Selector
from juneau.control.store.interface import (
    AlreadyExists,
    Conflict,
    Event,
    Expired,
    Listing,
    NotFound,
    Refused,
    Versions,
    listed_name,
)

_HISTORY: Final = 4096
_BOOKMARK_S: Final = 60.0
_KEPT: Final = ("uid", "resource_version", "generation", "creation_timestamp", "deletion_timestamp")
"""The fields of the metadata that only the store writes."""
_warnings: Final[ContextVar[Warnings]] = ContextVar("warnings", default=None)

Admit: TypeAlias = Callable[[Objects, Resource | None, Resource | None, Warnings], Resource | None]
"""A function that admits a change. It returns the new version, perhaps changed, or raises ValueError to
refuse.

Its arguments are all objects, the new version (None for a deletion), the old version (None for a creation),
and a list for warnings.
"""


class EmbeddedStore:
    is_reproducible = True
    """Tells the manager of the controllers to yield to the event loop after a fixed number of steps, instead
    of after a fixed time. This store answers without delay, so the same manifests then always get the same
    ids and addresses.
    """

    def __init__(
        self, admit: Admit = lambda objects, new, old, warnings: new, *, history: int = _HISTORY
    ) -> None:
        """`history` is the number of changes of each kind that are kept. A slower watcher must list again."""
        self.objects = Objects()
        """The stored objects. Other code must only read them."""
        self.version = time.time_ns() // 1000
        """The version of the last change. It starts above those of any earlier store, so that a client of
        such a store notices and lists again.
        """
        self._admit = admit
        self._history = {kind: _History(history, self.version) for kind in LAB_KINDS}
        self._uids: set[str] = set()
        self._gone: set[str] = set()
        """The uids of deleted objects of the kinds that only a lab stores, such as Deployments."""
        self.on_change: Callable[[Resource], None] = lambda resource: None
        """A function that is called with each object that was added, changed or removed. It must not write.
        """

    # Reading

    async def get(self, kind: type[R], name: str, namespace: str = "") -> R:
        found = self.objects.get(kind, name, namespace)
        if found is None:
            raise NotFound(f"{Key(kind.__name__, name, namespace)} not found")
        return found

    async def list(self, kind: type[R], selector: Selector = EVERYTHING) -> Listing[R]:
        return Listing([*filter(selector.matches, self.objects.all(kind))], self.version)

    async def versions(self, kind: type[R], namespace: str) -> Versions:
        found = {
            listed_name(each.name, each.namespace, namespace): int(each.metadata.resource_version)
            for each in self.objects.all(kind)
            if namespace in ("", each.namespace)
        }
        return Versions(found, self.version)

    async def current_version(self, kind: type[R]) -> int:
        return self.version

    async def watch(
        self, kind: type[R], resource_version: int, selector: Selector = EVERYTHING
    ) -> AsyncGenerator[Event[R], None]:
        history = self._history[kind]
        seen = resource_version
        if not seen:
            seen = self.version
            for resource in filter(selector.matches, self.objects.all(kind)):
                yield Event("ADDED", int(resource.metadata.resource_version), resource)
        while True:
            if not history.forgotten <= seen <= self.version:
                raise Expired(f"changes of {kind.plural} after version {seen} are not known: list again")
            changed = history.changed
            for change in history.after(seen):
                seen = change.resource_version
                event = change.event(selector)
                if event:
                    yield event
            try:
                async with asyncio.timeout(_BOOKMARK_S):
                    await changed.wait()
            except TimeoutError:
                if not changed.is_set():
                    seen = self.version
                    yield Event("BOOKMARK", seen)

    def latest(self, kind: type[Resource]) -> int:
        """Return the resource version of the last change of this kind, or 0 if there was none."""
        return self._history[kind].latest

    @contextmanager
    def warnings(self) -> Iterator[Sequence[Refusal]]:
        """Collect the warnings of admission for the writes of this task."""
        collected: list[Refusal] = []
        token = _warnings.set(collected)
        try:
            yield collected
        finally:
            _warnings.reset(token)

    # Writing

    async def create(self, resource: R, manager: str = "") -> R:
        if self.objects.at(resource.key) is not None:
            raise AlreadyExists(f"{resource} already exists")
        # The kubelet creates a Node together with its status.
        status = _field(resource, "status") if isinstance(resource, Node) else _empty_status(resource)
        created: R = self._admitted(_with(resource, _fresh(), status), None)
        if created.namespaced and self.objects.get(Namespace, created.namespace) is None:
            self._add(Namespace(metadata=ObjectMeta(name=created.namespace, **_fresh())))
        return self._add(created)

    async def update(self, resource: R) -> R:
        old = self._current(resource)
        kept = {name: getattr(old.metadata, name) for name in _KEPT}
        new: R = self._admitted(_with(resource, kept, _field(old, "status")), old)
        if old.is_deleted and not set(new.metadata.finalizers) <= set(old.metadata.finalizers):
            raise Refused(f"{old} is being deleted: it cannot get new finalizers")
        if new == old:
            return old
        if new.is_deleted and not new.metadata.finalizers:
            self._remove(new)
            return new
        if _field(new, "spec") != _field(old, "spec"):
            new = _with(new, {"generation": old.metadata.generation + 1})
        new = self._record("MODIFIED", new)
        self._collect([new])
        return new

    async def update_status(self, resource: R) -> R:
        old = self._current(resource)
        status = _field(resource, "status")
        return old if status == _field(old, "status") else self._record("MODIFIED", _with(old, {}, status))

    async def apply(self, resource: R, manager: str) -> R:
        old: Any = self._current(resource)
        spec: Any = _field(resource, "spec")
        fields = {name: getattr(spec, name) for name in spec.model_fields_set}
        merged = _with(old, {"owner_references": resource.metadata.owner_references})
        return await self.update(merged.model_copy(update={"spec": old.spec.model_copy(update=fields)}))

    async def apply_status(self, resource: R, manager: str) -> R:
        old: Resource = self._current(resource)
        if isinstance(resource, Service) and isinstance(old, Service) and not resource.status.load_balancer:
            # As with server-side apply, the field of another manager stays.
            status = resource.status.model_copy(update={"load_balancer": old.status.load_balancer})
            return await self.update_status(resource.model_copy(update={"status": status}))
        return await self.update_status(resource)

    async def annotate(self, resource: R) -> R:
        old = self._current(resource)
        return await self.update(
            _with(old, {"annotations": old.metadata.annotations | resource.metadata.annotations})
        )

    async def remove_annotation(self, resource: R, key: str) -> R:
        old = self._current(resource)
        annotations = {name: value for name, value in old.metadata.annotations.items() if name != key}
        return await self.update(_with(old, {"annotations": annotations}))

    async def label(self, resource: R) -> R:
        old = self._current(resource)
        return await self.update(_with(old, {"labels": old.metadata.labels | resource.metadata.labels}))

    async def remove_label(self, resource: R, key: str) -> R:
        old = self._current(resource)
        labels = {name: value for name, value in old.metadata.labels.items() if name != key}
        return await self.update(_with(old, {"labels": labels}))

    async def set_endpoints(self, resource: EndpointSlice) -> EndpointSlice:
        return await self.update(self._current(resource).model_copy(update={"endpoints": resource.endpoints}))

    async def delete(self, kind: type[R], name: str, namespace: str = "", *, uid: str = "") -> None:
        found = await self.get(kind, name, namespace)
        if uid and found.metadata.uid != uid:
            raise Conflict(f"{found} was deleted and made again meanwhile")
        if not found.is_deleted:
            self._admitted(None, found)
            self._delete(found)

    def _current(self, resource: R) -> R:
        old = self.objects.get(type(resource), resource.name, resource.namespace)
        if old is None:
            raise NotFound(f"{resource} not found")
        known = old.metadata
        given = resource.metadata
        if isinstance(resource, CustomResource) and not given.resource_version:
            raise Refused(f"{resource}: metadata.resourceVersion is missing (read the object first)")
        if given.uid not in ("", known.uid) or given.resource_version not in ("", known.resource_version):
            raise Conflict(f"{resource} has changed since it was read: read it again and repeat the change")
        return old

    def _admitted(self, new: Resource | None, old: Resource | None) -> Any:
        try:
            return self._admit(self.objects, new, old, _warnings.get())
        except ValueError as error:
            raise Refused(str(error)) from None

    def _add(self, resource: R) -> R:
        self._uids.add(resource.metadata.uid)
        created = self._record("ADDED", resource)
        self._collect([created])
        return created

    def _record(self, kind: Literal["ADDED", "MODIFIED", "DELETED"], resource: R) -> R:
        """Give the object the next resource version, store it (or remove it for "DELETED"), and notify the
        watchers. Return the object with that version.
        """
        self.version += 1
        resource = _with(resource, {"resource_version": str(self.version)})
        old = self.objects.remove(resource.key) if kind == "DELETED" else self.objects.put(resource)
        self._history[type(resource)].append(_Change(self.version, old, resource, kind == "DELETED"))
        self.on_change(resource)
        return resource

    # Deleting

    def _delete(self, resource: Resource) -> None:
        if not resource.metadata.finalizers:
            self._remove(resource)
        elif not resource.is_deleted:
            stamp = {"deletion_timestamp": now(), "generation": resource.metadata.generation + 1}
            self._record("MODIFIED", _with(resource, stamp))

    def _remove(self, resource: Resource) -> None:
        self._uids.discard(resource.metadata.uid)
        if resource.kind not in BY_KIND:
            self._gone.add(resource.metadata.uid)
        self._record("DELETED", resource)
        self._collect(self.objects.owned(resource.metadata.uid))
        if isinstance(resource, Namespace):
            for kind in (kind for kind in LAB_KINDS if kind.namespaced):
                for inside in self.objects.all(kind):
                    if inside.namespace == resource.name and self.objects.at(inside.key) is inside:
                        self._delete(inside)

    def _collect(self, resources: Iterable[Resource]) -> None:
        """Delete those of `resources` whose owners are all gone, and remove gone owners from the others.

        Like Kubernetes, leave a cluster-scoped object alone if an owner has a namespace.
        """
        for resource in resources:
            owners = resource.metadata.owner_references
            if not resource.namespaced and any(is_namespaced(owner.kind) for owner in owners):
                continue
            found = tuple(filter(self._exists, owners))
            # Unchanged, or already deleted by a cascade.
            if found == owners or self.objects.at(resource.key) is not resource:
                continue
            if found:
                self._record("MODIFIED", _with(resource, {"owner_references": found}))
            else:
                self._delete(resource)

    def _exists(self, owner: OwnerReference) -> bool:
        """Return whether an owner exists. An owner whose kind juneau does not watch on a cluster, such as a
        Deployment, is assumed to exist unless this store has deleted it.
        """
        return owner.uid in self._uids if owner.kind in BY_KIND else owner.uid not in self._gone


class _Change(NamedTuple):
    resource_version: int
    old: Resource | None
    new: Resource
    is_deletion: bool

    def event(self, selector: Selector) -> Event[Any] | None:
        """Return the event that a watcher with this selector gets, or None if it gets none."""
        was_selected = self.old is not None and selector.matches(self.old)
        if not self.is_deletion and selector.matches(self.new):
            return Event("MODIFIED" if was_selected else "ADDED", self.resource_version, self.new)
        return Event("DELETED", self.resource_version, self.new) if was_selected else None


class _History:
    """The last changes of one kind."""

    def __init__(self, size: int, version: int) -> None:
        self.events: deque[_Change] = deque(maxlen=size)
        self.forgotten = version
        """The version of the newest change that was evicted, or the store's first version if none was. A
        watch from an older version raises Expired.
        """
        self.changed = asyncio.Event()
        """The event on which watchers of this kind wait. The next change sets it, and replaces it with a new
        one.
        """

    @property
    def latest(self) -> int:
        return self.events[-1].resource_version if self.events else 0

    def append(self, event: _Change) -> None:
        if len(self.events) == self.events.maxlen:
            self.forgotten = self.events[0].resource_version
        self.events.append(event)
        self.changed.set()
        self.changed = asyncio.Event()

    def after(self, version: int) -> list[_Change]:
        found: list[_Change] = []
        for event in reversed(self.events):
            if event.resource_version <= version:
                break
            found.append(event)
        return found[::-1]


def _fresh() -> dict[str, Any]:
    return {
        "uid": str(uuid4()),
        "resource_version": "",
        "generation": 1,
        "creation_timestamp": now(),
        "deletion_timestamp": None,
    }


def _with(resource: R, metadata: dict[str, Any], status: Any = None) -> R:
    changed = resource.with_metadata(**metadata)
    return changed if status is None else changed.model_copy(update={"status": status})


def _field(resource: Resource, name: str) -> Any:
    """Return the spec or the status of an object, or None if its kind has no such field."""
    return getattr(resource, name, None)


def _empty_status(resource: Resource) -> Any:
    """Return the default status, which a new object gets because only `update_status` can write one. Return
    None if its kind has no status.
    """
    field = type(resource).model_fields.get("status")
    return field.get_default(call_default_factory=True) if field else None
