"""Runs all controllers on one informer cache and one work queue.

A change queues the object itself, its owner, the objects that it no longer refers to, and those that each
controller names in `related`. Most of the changes during the start of a Pod concern none of them. So a
controller can ignore a change, and the writes of a reconcile need not queue its own object again.

There is no periodic resync: an object that is not queued stays wrong. tests/control/test_triggers.py
therefore checks that a reconcile of all objects writes nothing, after any history of changes.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, Literal, TypeAlias

from juneau.base.time_slices import by_steps, checkpoint
from juneau.control.api import generated_names
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.conversion.recorded_addresses import only_record_differs
from juneau.control.api.graph.references import referenced_keys
from juneau.control.api.graph.tenant_attribution import tenant_of
from juneau.control.api.ipam.address_usage import only_usage_differs
from juneau.control.api.resources import (
    ALWAYS_SERVED,
    CustomResource,
    Key,
    NetworkPolicy,
    Pod,
    Resource,
    Subnet,
    Vpc,
    is_namespaced,
)
from juneau.control.controllers.base import Controller, TryAgain, has_same_request, ready
from juneau.control.controllers.fair_queue import WorkQueue
from juneau.control.store.informer import Informer, OnChange
from juneau.control.store.interface import Busy, Conflict, NotFound, Store, StoreError, Unavailable

log = logging.getLogger(__name__)

_WORKERS: Final = 64
"""The number of concurrent reconciles. With the watches, they fit into aiohttp's pool of 100 connections."""
_PER_TENANT: Final = 24
"""The most concurrent reconciles of objects in one tenant's own queue. A Pod takes up to 7 writes in a row,
so with a latency of 20 ms this limit lets a tenant start 170 Pods a second.
"""
_IN_ORDER: Final = 32
"""The most objects of one tenant in the FIFO that all tenants share. Further ones go to the tenant's own
queue, which is served round-robin.

The FIFO keeps the order of the changes, so a lab allocates the same ids and addresses in each run. This
number plus the limit on a tenant's own queue is less than the number of workers, so that one tenant's slow
writes never occupy them all.
"""
_BATCH: Final = 64
"""The most objects that one change adds to the queue at once. More are added later, in batches of this size,
because one change may concern all objects of a Vpc.
"""
_KINDS: Final = tuple(kind for kind in ALWAYS_SERVED if kind is not NetworkPolicy)  # only nodes read these

Result: TypeAlias = Literal["success", "requeue", "error"]
_Version: TypeAlias = tuple[Key, str]
"""An object and its resource version."""


@dataclass(slots=True)
class _RunningReconcile:
    """A running reconcile of a controller that ignores its own writes.

    A watch may report a write before its response arrives. So only at the end is it known which changes were
    the reconcile's own.
    """

    changes: set[_Version] = field(default_factory=set)
    """The key and resource version of each change that would have queued the object since its reconcile
    began.
    """
    writes: set[_Version] = field(default_factory=set)


_current_reconcile: Final[ContextVar[_RunningReconcile | None]] = ContextVar(
    "current_reconcile", default=None
)


class Manager:
    def __init__(
        self,
        store: Store,
        controllers: Sequence[Callable[..., Controller[Any]]],
        installation: Installation,
        watch: OnChange = lambda old, new: None,
    ) -> None:
        """Each of `controllers` is a Controller class or a factory, and is called with the store, the
        informer and the installation. `watch` is called with the old and the new version of each changed
        object.
        """
        # All tenants' Pods arrive through one watch. If it lagged behind a burst, so would another's Pod.
        self.informer = Informer(store, _KINDS, self._on_change, urgent=(Pod,))
        instances = [controller(store, self.informer, installation) for controller in controllers]
        self.controllers = {controller.kind.__name__: controller for controller in instances}
        for controller in instances:
            controller.enqueue = self._add
            controller.on_written = _note_write
        self._filtering_controllers = [
            controller
            for controller in self.controllers.values()
            if type(controller).ignores is not Controller.ignores
        ]
        """The controllers that override `Controller.ignores`. Only they are asked whether a change can be
        ignored.
        """
        self._watch = watch
        self.on_reconciled: Callable[[str, Result, float], None] = lambda kind, result, seconds: None

        # With a lab's store, the order of work must not depend on the clock, so that ids are reproducible.
        self._pacing = by_steps if getattr(store, "is_reproducible", False) else nullcontext

        low_priority = {kind for kind, controller in self.controllers.items() if controller.is_low_priority}
        starting = {kind for kind, controller in self.controllers.items() if controller.starts_work}
        tenant_of_key = partial(tenant_of, self.informer.objects)
        self._queue = WorkQueue(
            low_priority, tenant_of_key, per_tenant=_PER_TENANT, in_order=_IN_ORDER, starting=starting
        )
        self._running: dict[Key, _RunningReconcile] = {}
        self._backlog: OrderedDict[Key, OrderedDict[Key, None]] = OrderedDict()
        """The objects that are not in the work queue yet, because one change concerned too many to add them
        at once. Each key is the tenant, a Vpc or namespace, of the changed object. Its value is an ordered
        set of the objects to queue.
        """
        self._has_backlog = asyncio.Event()

    async def run(self) -> None:
        """Run the informer and, once its cache is filled, the workers that reconcile queued objects, until
        cancelled.
        """
        with self._pacing():
            async with asyncio.TaskGroup() as group:
                group.create_task(self.informer.run())
                group.create_task(self._queue_backlog())
                await self.informer.wait_synced()
                for _ in range(_WORKERS):
                    group.create_task(self._run_worker())

    @property
    def is_idle(self) -> bool:
        """Whether nothing is left to do. Objects that keep failing may still be retried later."""
        return self._queue.is_idle and not self._backlog

    @property
    def depth(self) -> int:
        """The number of objects that wait or are being reconciled, without those that wait for a retry."""
        return self._queue.depth + sum(map(len, self._backlog.values()))

    async def settled(self, latest_version: Callable[[type[Resource]], int]) -> None:
        """Wait until the informer has seen the last change of each kind, and no reconcile is left to do.
        `latest_version` returns the resource version of a kind's last change in the store.
        """

        def is_behind() -> bool:
            return any(self.informer.seen.get(kind, -1) < latest_version(kind) for kind in _KINDS)

        while not self.is_idle or is_behind():  # noqa: ASYNC110
            # If only the informer is behind, it needs just a turn of the event loop. Reconciles may take
            # longer.
            await asyncio.sleep(0 if self.is_idle else 0.001)

    def _on_change(self, old: Resource | None, new: Resource | None) -> None:
        """Queue all objects that a change affects. `old` is None for a new object, and `new` for a deleted
        one.
        """
        self._watch(old, new)
        changed = new or old
        assert changed is not None
        key = changed.key
        version = (key, new.metadata.resource_version) if new else None

        # A change of address counts comes with each Pod, and concerns only the pool's controller.
        pool_name = _only_affected_pool(old, new)
        if pool_name:
            self._add(Key("AllocationPool", pool_name), version)
            return

        # Queue the object itself and those that depend on it, except for controllers that ignore the change.
        interested = dict(self.controllers)
        for controller in self._filtering_controllers:
            if controller.ignores(old, new):
                del interested[controller.kind.__name__]
        if key.kind in interested or changed.is_deleted:  # a finalizer always runs
            self._add(key, version)
        self._add_all(key, dict.fromkeys(self._affected_keys(old, new, interested)), version)

        # The change may end another object's violation of an admission rule.
        for controller in self.controllers.values():
            unblocked = controller.take_unblocked_keys(key)
            if unblocked:
                # Without a version, they are queued even if the change was their own write. That is needed
                # because the controller has forgotten their violations, and must note them again.
                self._add_all(key, dict.fromkeys(unblocked), version=None)

    def _affected_keys(
        self, old: Resource | None, new: Resource | None, interested: Mapping[str, Controller[Any]]
    ) -> Iterator[Key]:
        """Yield the objects to queue because another has changed from `old` to `new`: its owner, those that
        controllers name as related, and those that it no longer refers to. If it is gone, or more than its
        status has changed, also yield those that it referred to and that are being deleted.

        `interested` has the controllers that do not ignore the change, by the name of their kind.
        """
        if old is not None and (new is None or not has_same_request(old, new)):
            yield from self._owner_and_related(old, interested)
            still_referenced = {target for _, target in referenced_keys(new)} if new else set()
            for _, target in referenced_keys(old):
                referenced = self.informer.objects.at(target)
                if referenced is not None and referenced.is_deleted:
                    yield target  # its finalizer may be removable now
                elif target.kind in interested and target not in still_referenced:
                    yield target  # it has lost a user
        if new is not None:
            yield from self._owner_and_related(new, interested)

    def _owner_and_related(
        self, changed: Resource, interested: Mapping[str, Controller[Any]]
    ) -> Iterator[Key]:
        """Yield the controlling owner of `changed`, and the objects that controllers name in `related` for
        it. Only the controllers in `interested` count, which has those that do not ignore the change, by the
        name of their kind.
        """
        # Users can list any number of other owners, also objects of other tenants.
        owner = next((reference for reference in changed.owners if reference.controller), None)
        if owner and owner.kind in interested:
            yield Key(owner.kind, owner.name, changed.namespace if is_namespaced(owner.kind) else "")
        for controller in interested.values():
            for related in controller.related(changed):
                yield related if isinstance(related, Key) else related.key

    def _add_all(self, changed: Key, affected: Mapping[Key, None], version: _Version | None) -> None:
        """Queue the objects that a change of the object `changed` has affected. If they are more than 64,
        leave them to a background task, which queues them in batches.
        """
        if len(affected) <= _BATCH:
            for key in affected:
                if key.kind in self.controllers and self.informer.objects.at(key) is not None:
                    self._add(key, version)
            return
        tenant = tenant_of(self.informer.objects, changed)
        self._backlog.setdefault(tenant, OrderedDict()).update(affected)
        self._has_backlog.set()

    async def _queue_backlog(self) -> None:
        """Queue the objects that were set aside because one change concerned too many at once. Do so in
        batches, round-robin among tenants, until cancelled.
        """
        while await self._has_backlog.wait():
            tenant, keys = self._backlog.popitem(last=False)
            for _ in range(min(len(keys), _BATCH)):
                key, _ = keys.popitem(last=False)
                self._add(key)
            if keys:
                self._backlog[tenant] = keys  # at the end, behind the other tenants
            elif not self._backlog:  # no tenant has objects left, so sleep until there are new ones
                self._has_backlog.clear()
            await checkpoint()

    def _add(self, key: Key, change: _Version | None = None) -> None:
        """Queue an object, if its kind has a controller. `change` is the key and resource version that cause
        this.

        If the object is being reconciled by a controller that ignores its own writes, the decision waits for
        the end of that reconcile, and nothing is queued if `change` was one of its writes.
        """
        if change is not None and key in self._running:
            self._running[key].changes.add(change)
        elif key.kind in self.controllers:
            self._queue.add(key)

    @contextmanager
    def _ignoring_own_writes(self, key: Key) -> Iterator[None]:
        """Hold back the changes that would queue the object `key` while it is reconciled. At the end, queue
        it again only if one of those changes was not this reconcile's own write.
        """
        running = _RunningReconcile()
        self._running[key] = running
        token = _current_reconcile.set(running)
        try:
            yield
        finally:
            _current_reconcile.reset(token)
            del self._running[key]
            if running.changes - running.writes:
                self._queue.add(key)

    async def _run_worker(self) -> None:
        """Reconcile queued objects, one at a time, until cancelled. After a failure, the queue retries."""
        while True:
            key = await self._queue.take()
            began = time.monotonic()
            result: Result = "success"
            controller = self.controllers[key.kind]
            try:
                with self._ignoring_own_writes(key) if controller.ignores_own_writes else nullcontext():
                    await self._reconcile(controller, key)
            except (Conflict, TryAgain) as error:  # Conflict: the cache was stale
                log.debug("%s: %s", key, error)
                self._queue.failed(key)
                result = "requeue"
            except NotFound:
                self._queue.done(key)  # deleted meanwhile; its deletion is reported by the store
            except StoreError as error:
                log.warning("%s: %s", key, error)
                self._queue.failed(key, min_delay_s=error.seconds)
                result = "error"
            except Exception:  # a defect that concerns one object must not stop the others
                log.exception("%s", key)
                self._queue.failed(key)
                result = "error"
            except BaseException:  # this worker is cancelled, so the object must not stay marked as running
                self._queue.failed(key)
                raise
            else:
                self._queue.done(key)
            self.on_reconciled(key.kind, result, time.monotonic() - began)
            await asyncio.sleep(0)  # a reconcile need not await anything, so let other tasks run

    async def _reconcile(self, controller: Controller[Any], key: Key) -> None:
        """Reconcile the object `key`, or finalize it if it is being deleted. If a write is refused, show the
        error in the object's Ready condition, and raise it.
        """
        resource = self.informer.objects.at(key)
        if resource is None:
            return
        if resource.is_deleted:
            await controller.finalize(resource)
            return
        try:
            await controller.reconcile(resource)
        except (Conflict, NotFound, Unavailable, Busy):  # they say nothing about this object
            raise
        except StoreError as error:
            if isinstance(resource, CustomResource):  # the status of Pods and Services belongs to others
                await controller.report(resource, ready(False, "ReconcileFailed", str(error)))
            raise


def _note_write(written: Resource) -> None:
    """Record a write as the running reconcile's own, if that reconcile ignores its own writes."""
    running = _current_reconcile.get()
    if running is not None:
        running.writes.add((written.key, written.metadata.resource_version))


def _only_affected_pool(old: Resource | None, new: Resource | None) -> str:
    """Return the name of the AllocationPool of a Subnet or Vpc, if only the address usage or the recorded
    addresses of that object have changed. Such a change concerns only the pool's controller, which writes
    both.

    Return "" for any other change.
    """
    if isinstance(new, Subnet) and (only_record_differs(old, new) or only_usage_differs(old, new)):
        return generated_names.subnet_pool(new.name)
    if isinstance(new, Vpc) and new.spec.endpoint_pool is not None and only_usage_differs(old, new):
        return generated_names.endpoint_pool(new.name)
    return ""
