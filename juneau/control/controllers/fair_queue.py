"""The work queue of controllers and nodes: round-robin among tenants, and FIFO within one.

One tenant can change thousands of objects at once, and another's Pod must not wait for them. So each tenant
has a queue of its own, and a limit on the workers that it occupies. A tenant with little work can use the
shared FIFO instead: one queue that keeps the objects of all such tenants in the order in which they were
added.

An object is in the queue at most once, and never runs twice at the same time. If it is added while it runs,
it runs again afterwards, so that no change is lost.

Low-priority kinds come last, because they depend on many other objects: a RouteTable is reconciled once after
all new Subnets of its Vpc. After a successful run, such an object has a cooldown of up to 1 s, during which
it is not run again.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Collection, Hashable
from typing import Final

from juneau.base.backoff import Backoff
from juneau.control.api.resources import Key

_RETRIES: Final = Backoff(0.01, 30.0)
_LONGEST_WAIT_S: Final = 1.0
"""The seconds after which an object of a low-priority kind no longer waits for its tenant's objects of other
kinds.
"""
_COOLDOWN_FACTOR: Final = 20
"""An object of a low-priority kind is reconciled again only after this multiple of the CPU time of its last
reconcile, but after at most `_MAX_COOLDOWN_S`. So a table with thousands of routes is not computed again for
each new one.
"""
_MAX_COOLDOWN_S: Final = 1.0
_MAX_QUICK_RETRIES: Final = 6
"""After this many failures in a row, an object's retries no longer keep the queue from being idle, and a
change during its failed run no longer cuts its backoff short.
"""
_SHARED: Final = object()


class _TenantQueue:
    def __init__(self) -> None:
        self.waiting: OrderedDict[Key, float] = OrderedDict()
        """The waiting objects of normal priority, each with the time at which it was queued. It is an
        OrderedDict because in a plain dict, finding the first key would skip all removed entries.
        """
        self.starting: OrderedDict[Key, float] = OrderedDict()
        """The waiting objects of the kinds that create work for other controllers, such as Pods, each with
        the time at which it was queued.
        """
        self.last: OrderedDict[Key, float] = OrderedDict()
        """The waiting objects of the low-priority kinds, each with the time at which it was queued."""
        self.running: dict[Key, float] = {}
        """The running objects, each with the value of `time.thread_time` at which its reconcile began."""

    def all(self) -> tuple[Key, ...]:
        return *self.waiting, *self.starting, *self.last, *self.running

    def due(self, last_kinds: Collection[str]) -> OrderedDict[Key, float]:
        """Return the FIFO of this tenant's waiting objects to dequeue from next. It is empty if none is due.

        That of the low-priority kinds `last_kinds` is chosen only if its first object has waited for more
        than 1 s, or if no object of another kind waits or runs.
        """
        others = self.waiting or self.starting
        if not self.last:
            return others
        is_overdue = next(iter(self.last.values())) < time.monotonic() - _LONGEST_WAIT_S
        is_alone = not others and all(key.kind in last_kinds for key in self.running)
        return self.last if is_overdue or is_alone else others


class WorkQueue:
    def __init__(
        self,
        last: Collection[str] = (),
        tenant_of: Callable[[Key], Hashable] = lambda key: None,
        *,
        per_tenant: int | None = None,
        in_order: int = 0,
        starting: Collection[str] = (),
    ) -> None:
        """`last` has the low-priority kinds. At most `per_tenant` objects of a tenant's own queue run at
        once.

        Up to `in_order` objects of each tenant may be in the shared FIFO, except those of low priority.
        Further ones go to the tenant's own queue, and so do all new ones while any of those waits there. The
        shared FIFO is served like another tenant, but all of its objects may run at once.

        In a tenant's own queue, objects of the kinds `starting` are served only when no object of normal
        priority waits. So the first Pods of a burst get their addresses before work on the last ones begins.
        """
        self._starting_kinds = starting
        self._in_order = in_order
        self._shared: dict[Key, Hashable] = {}
        """The tenant of each object that waits or runs in the shared FIFO."""
        self._shared_counts: Counter[Hashable] = Counter()
        self._kinds = last
        self._tenant_of = tenant_of
        self._per_tenant = per_tenant
        self._queues: OrderedDict[Hashable, _TenantQueue] = OrderedDict()
        """The queues of the tenants that have work. The one that was served last is at the end."""
        self._tenants: dict[Key, Hashable] = {}
        """The tenant in whose queue each waiting or running object is, or the marker `_SHARED` if it is in
        the shared FIFO.
        """
        self._running_count = 0
        self._cooldowns: dict[Key, float] = {}
        """The value of `time.monotonic` before which each object of a low-priority kind is not run again."""
        self._again: set[Key] = set()
        """The objects that were added while they were running."""
        self._failures: dict[Key, int] = {}
        self._delayed: dict[Key, asyncio.TimerHandle] = {}
        self._barriers: dict[asyncio.Event, Counter[Key]] = {}
        """For each caller that waits in `WorkQueue.drained` until the queue's present objects are processed:
        the event that ends its wait, and how many more times each object must be processed before that.
        """
        self._idle_workers: deque[asyncio.Future[None]] = deque()
        """A future for each idle worker that waits in `WorkQueue.take`. They are woken one at a time, because
        waking all of them would cost more than processing an object.
        """

    def add(self, key: Key) -> None:
        if key in self._tenants and key in self._queues[self._tenants[key]].running:
            # The running reconcile may have read the object before this change.
            self._again.add(key)
            return

        cooldown = self._cooldowns.get(key, 0) - time.monotonic()
        if cooldown > 0:
            if key not in self._delayed:
                self._delay(key, cooldown)
            return
        if key in self._shared:
            return  # it keeps its place in the shared FIFO

        tenant = self._tenant_of(key)
        if self._tenants.get(key, tenant) != tenant:
            self._leave(key)  # it waits in the queue of a tenant to which it no longer belongs
        if self._may_share(key, tenant):
            self._shared[key] = tenant
            self._shared_counts[tenant] += 1
            tenant = _SHARED
        self._tenants[key] = tenant
        queue = self._queues.get(tenant)
        if queue is None:
            queue = _TenantQueue()
            self._queues[tenant] = queue

        if key.kind in self._kinds:
            fifo = queue.last
        elif key.kind in self._starting_kinds and tenant is not _SHARED:
            fifo = queue.starting
        else:
            fifo = queue.waiting
        fifo.setdefault(key, time.monotonic())  # an object that waits already keeps its place and its time
        self._wake_worker()

    async def take(self) -> Key:
        """Wait until an object is due, mark it as running, and return its key. Call `done` or `failed`
        afterwards.
        """
        try:
            while (key := self._next()) is None:
                woken = asyncio.get_running_loop().create_future()
                self._idle_workers.append(woken)
                await woken
        finally:
            if len(self._tenants) > self._running_count:  # more objects may be due
                self._wake_worker()
        return key

    def _wake_worker(self) -> None:
        while self._idle_workers:
            woken = self._idle_workers.popleft()
            if not woken.cancelled():
                woken.set_result(None)
                return

    async def drained(self, tenants: Collection[Hashable] | None = None) -> None:
        """Wait until each object that `tenants` have waiting or running now has been processed, with or
        without success. None stands for all tenants.

        It also waits for other tenants' objects in the shared FIFO, but not for objects that wait for a retry
        or a cooldown.
        """
        queues = filter(None, map(self._queues.get, self._queues if tenants is None else (*tenants, _SHARED)))
        pending = Counter({key: 2 if key in self._again else 1 for queue in queues for key in queue.all()})
        if not pending:
            return
        finished = asyncio.Event()
        self._barriers[finished] = pending
        try:
            await finished.wait()
        finally:
            del self._barriers[finished]

    def done(self, key: Key) -> None:
        self._failures.pop(key, None)
        timer = self._delayed.pop(key, None)
        if timer:
            timer.cancel()
        if key.kind in self._kinds:
            used = time.thread_time() - self._queues[self._tenants[key]].running[key]
            self._cooldowns[key] = time.monotonic() + min(_COOLDOWN_FACTOR * used, _MAX_COOLDOWN_S)
        self._finish(key)

    def failed(self, key: Key, least: float = 0.0) -> None:
        """End the run of an object, and queue it again after an exponential backoff of up to 30 s, or after
        `least` seconds if that is longer. A call of `add` can queue it sooner.
        """
        count = self._failures.get(key, 0) + 1
        self._failures[key] = count
        self._delay(key, max(least, _RETRIES.nth(count)))
        if count >= _MAX_QUICK_RETRIES:  # our own status update may have requeued it: keep the backoff
            self._again.discard(key)
        self._finish(key)

    @property
    def is_idle(self) -> bool:
        """Whether nothing waits or runs. Objects that keep failing may still be retried later."""
        soon = (key for key in self._delayed if self._failures.get(key, 0) < _MAX_QUICK_RETRIES)
        return not (self._queues or any(soon))

    @property
    def depth(self) -> int:
        """The number of objects that wait or run, without those that wait for a retry or a cooldown."""
        return len(self._tenants)

    def _may_share(self, key: Key, tenant: Hashable) -> bool:
        queue = self._queues.get(tenant)
        has_backlog = queue is not None and bool(queue.waiting or queue.starting)
        return (
            not has_backlog and key.kind not in self._kinds and self._shared_counts[tenant] < self._in_order
        )

    def _next(self) -> Key | None:
        """Mark the next due object as running and return it, or return None.

        Only tenants with a running object are skipped, so the search is short.
        """
        for tenant, queue in self._queues.items():
            if tenant is not _SHARED and len(queue.running) == self._per_tenant:
                continue
            due = queue.due(self._kinds)
            if due:
                key, _ = due.popitem(last=False)
                queue.running[key] = time.thread_time()
                self._running_count += 1
                self._queues.move_to_end(tenant)
                return key
        return None

    def _leave(self, key: Key) -> None:
        if key in self._shared:
            owner = self._shared.pop(key)
            self._shared_counts[owner] -= 1
            if not self._shared_counts[owner]:
                del self._shared_counts[owner]
        tenant = self._tenants.pop(key)
        queue = self._queues[tenant]
        for place in (queue.waiting, queue.starting, queue.last, queue.running):
            place.pop(key, None)
        if not (queue.waiting or queue.starting or queue.last or queue.running):
            del self._queues[tenant]

    def _delay(self, key: Key, seconds: float) -> None:
        timer = self._delayed.pop(key, None)
        if timer:
            timer.cancel()
        self._delayed[key] = asyncio.get_running_loop().call_later(seconds, self._retry, key)

    def _retry(self, key: Key) -> None:
        self._delayed.pop(key, None)
        self._cooldowns.pop(key, None)
        self.add(key)

    def _finish(self, key: Key) -> None:
        self._leave(key)
        self._running_count -= 1
        if len(self._tenants) > self._running_count:
            self._wake_worker()
        if key in self._again:
            self._again.discard(key)
            self.add(key)
        for finished, pending in self._barriers.items():
            if key in pending:
                pending[key] -= 1
                if not pending[key] or key not in self._tenants:
                    del pending[key]
                if not pending:
                    finished.set()
