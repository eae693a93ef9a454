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
class _Pass:
    """A running reconcile of a controller that ignores its own writes.

    A watch may report a write before its response arrives. So only at the end is it known which changes were
    the reconcile's own.
    """

    changes: set[_Version] = field(default_factory=set)
    """The key and resource version of each change that would have queued the object since its reconcile
    began.
    """
    writes: set[_Version] = field(default_factory=set)


_current_pass: Final[ContextVar[_Pass | None]] = ContextVar("current_pass", default=None)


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
        made = [controller(store, self.informer, installation) for controller in controllers]
        self.controllers = {controller.kind.__name__: controller for controller in made}
        for controller in made:
            controller.enqueue = self._add
            controller.on_written = _note_write
        self._selective = [
            each for each in self.controllers.values() if type(each).ignores is not Controller.ignores
        ]
        """The controllers that override `Controller.ignores`. Only they are asked whether a change can be
        ignored.
        """
        self._watch = watch
        self.on_reconciled: Callable[[str, Result, float], None] = lambda kind, result, seconds: None
        self._pacing = by_steps if getattr(store, "is_reproducible", False) else nullcontext
        last = {kind for kind, controller in self.controllers.items() if controller.last}
        starting = {kind for kind, controller in self.controllers.items() if controller.starts_work}
        tenant = partial(tenant_of, self.informer.objects)
        self._queue = WorkQueue(last, tenant, per_tenant=_PER_TENANT, in_order=_IN_ORDER, starting=starting)
        self._passes: dict[Key, _Pass] = {}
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
                group.create_task(self._feed())
                await self.informer.wait_synced()
                for _ in range(_WORKERS):
                    group.create_task(self._work())

    @property
    def is_idle(self) -> bool:
        """Whether nothing is left to do. Objects that keep failing may still be retried later."""
        return self._queue.is_idle and not self._backlog

    @property
    def depth(self) -> int:
        """The number of objects that wait or are being reconciled, without those that wait for a retry."""
        return self._queue.depth + sum(map(len, self._backlog.values()))

    async def settled(self, latest: Callable[[type[Resource]], int]) -> None:
        """Wait until the informer has seen the last change of each kind, and no reconcile is left to do.
        `latest` returns the resource version of a kind's last change in the store.
        """
        seen = self.informer.seen
        while not self.is_idle or any(seen.get(kind, -1) < latest(kind) for kind in _KINDS):  # noqa: ASYNC110
            await asyncio.sleep(0 if self.is_idle else 0.001)

    def _on_change(self, old: Resource | None, new: Resource | None) -> None:
        self._watch(old, new)
        changed = new or old
        assert changed is not None
        key = changed.key
        version = (key, new.metadata.resource_version) if new else None
        pool = _only_pool_concerned(old, new)
        if pool:
            self._add(Key("AllocationPool", pool), version)
            return
        heeding = dict(self.controllers)
        for controller in self._selective:
            if controller.ignores(old, new):
                del heeding[controller.kind.__name__]
        if key.kind in heeding or changed.is_deleted:
            self._add(key, version)
        self._add_all(key, dict.fromkeys(self._concerned(old, new, heeding)), version)
        for controller in self.controllers.values():
            freed = controller.freed(key)
            if freed:  # also after their own writes, because `freed` has forgotten their refusals
                self._add_all(key, dict.fromkeys(freed), None)

    def _concerned(
        self, old: Resource | None, new: Resource | None, heeding: Mapping[str, Controller[Any]]
    ) -> Iterator[Key]:
        """Yield the objects to queue because another has changed from `old` to `new`: its owner, those that
        controllers name as related, and those that it no longer refers to. If it is gone, or more than its
        status has changed, also yield those that it referred to and that are being deleted.

        `heeding` has the controllers that do not ignore the change, by the name of their kind.
        """
        if old is not None and (new is None or not has_same_request(old, new)):
            yield from self._linked(old, heeding)
            kept = {target for _, target in referenced_keys(new)} if new else set()
            for _, target in referenced_keys(old):
                found = self.informer.objects.at(target)
                if found is not None and found.is_deleted:
                    yield target  # its finalizer may be removable now
                elif target.kind in heeding and target not in kept:
                    yield target
        if new is not None:
            yield from self._linked(new, heeding)

    def _linked(self, changed: Resource, heeding: Mapping[str, Controller[Any]]) -> Iterator[Key]:
        """Yield the controlling owner of `changed`, and the objects that controllers name in `related` for
        it. Only the controllers in `heeding` count, which has those that do not ignore the change, by the
        name of their kind.
        """
        # Users can list any number of other owners, also objects of other tenants.
        owner = next((each for each in changed.owners if each.controller), None)
        if owner and owner.kind in heeding:
            yield Key(owner.kind, owner.name, changed.namespace if is_namespaced(owner.kind) else "")
        for controller in heeding.values():
            for related in controller.related(changed):
                yield related if isinstance(related, Key) else related.key

    def _add_all(self, changed: Key, concerned: Mapping[Key, None], version: _Version | None) -> None:
        """Queue the objects `concerned` by a change of the object `changed`. If they are more than 64, leave
        them to a background task, which queues them in batches.
        """
        if len(concerned) <= _BATCH:
            for key in concerned:
                if key.kind in self.controllers and self.informer.objects.at(key) is not None:
                    self._add(key, version)
            return
        tenant = tenant_of(self.informer.objects, changed)
        self._backlog.setdefault(tenant, OrderedDict()).update(concerned)
        self._has_backlog.set()

    async def _feed(self) -> None:
        """Queue the objects that were set aside because one change concerned too many at once. Do so in
        batches, round-robin among tenants, until cancelled.
        """
        while await self._has_backlog.wait():
            tenant, keys = self._backlog.popitem(last=False)
            for _ in range(min(len(keys), _BATCH)):
                self._add(keys.popitem(last=False)[0])
            if keys:
                self._backlog[tenant] = keys
            elif not self._backlog:
                self._has_backlog.clear()
            await checkpoint()

    def _add(self, key: Key, change: _Version | None = None) -> None:
        """Queue an object, if its kind has a controller. `change` is the key and resource version that cause
        this.

        If the object is being reconciled by a controller that ignores its own writes, the decision waits for
        the end of that reconcile, and nothing is queued if `change` was one of its writes.
        """
        if change is not None and key in self._passes:
            self._passes[key].changes.add(change)
        elif key.kind in self.controllers:
            self._queue.add(key)

    @contextmanager
    def _ignoring_own_writes(self, key: Key) -> Iterator[None]:
        running = _Pass()
        self._passes[key] = running
        token = _current_pass.set(running)
        try:
            yield
        finally:
            _current_pass.reset(token)
            del self._passes[key]
            if not running.changes <= running.writes:
                self._queue.add(key)

    async def _work(self) -> None:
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
                self._queue.failed(key, error.seconds)
                result = "error"
            except Exception:  # a defect that concerns one object must not stop the others
                log.exception("%s", key)
                self._queue.failed(key)
                result = "error"
            except BaseException:
                self._queue.failed(key)
                raise
            else:
                self._queue.done(key)
            self.on_reconciled(key.kind, result, time.monotonic() - began)
            await asyncio.sleep(0)

    async def _reconcile(self, controller: Controller[Any], key: Key) -> None:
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
    running = _current_pass.get()
    if running is not None:
        running.writes.add((written.key, written.metadata.resource_version))


def _only_pool_concerned(old: Resource | None, new: Resource | None) -> str:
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
