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
        self.low_priority: OrderedDict[Key, float] = OrderedDict()
        """The waiting objects of the low-priority kinds, each with the time at which it was queued."""
        self.running: dict[Key, float] = {}
        """The running objects, each with the value of `time.thread_time` at which its reconcile began."""

    def all_keys(self) -> tuple[Key, ...]:
        return *self.waiting, *self.starting, *self.low_priority, *self.running

    def next_fifo(self, low_priority_kinds: Collection[str]) -> OrderedDict[Key, float]:
        """Return the FIFO of this tenant's waiting objects to dequeue from next. It is empty if none is due.

        That of the low-priority kinds `low_priority_kinds` is chosen only if its first object has waited for
        more than 1 s, or if no object of another kind waits or runs.
        """
        normal_fifo = self.waiting or self.starting
        if not self.low_priority:
            return normal_fifo
        oldest_queued_at = next(iter(self.low_priority.values()))
        is_overdue = oldest_queued_at < time.monotonic() - _LONGEST_WAIT_S
        is_alone = not normal_fifo and all(key.kind in low_priority_kinds for key in self.running)
        return self.low_priority if is_overdue or is_alone else normal_fifo


class WorkQueue:
    def __init__(
        self,
        low_priority: Collection[str] = (),
        tenant_of: Callable[[Key], Hashable] = lambda key: None,
        *,
        per_tenant: int | None = None,
        in_order: int = 0,
        starting: Collection[str] = (),
    ) -> None:
        """`low_priority` has the low-priority kinds. At most `per_tenant` objects of a tenant's own queue run
        at once.

        Up to `in_order` objects of each tenant may be in the shared FIFO, except those of low priority.
        Further ones go to the tenant's own queue, and so do all new ones while any of those waits there. The
        shared FIFO is served like another tenant, but all of its objects may run at once.

        In a tenant's own queue, objects of the kinds `starting` are served only when no object of normal
        priority waits. So the first Pods of a burst get their addresses before work on the last ones begins.
        """
        self._starting_kinds = starting
        self._max_shared_per_tenant = in_order
        self._shared: dict[Key, Hashable] = {}
        """The tenant of each object that waits or runs in the shared FIFO."""
        self._shared_counts: Counter[Hashable] = Counter()
        self._low_priority_kinds = low_priority
        self._tenant_of = tenant_of
        self._max_running_per_tenant = per_tenant
        self._queues: OrderedDict[Hashable, _TenantQueue] = OrderedDict()
        """The queues of the tenants that have work. The one that was served last is at the end."""
        self._tenants: dict[Key, Hashable] = {}
        """The tenant in whose queue each waiting or running object is, or the marker `_SHARED` if it is in
        the shared FIFO.
        """
        self._running_count = 0
        self._cooldowns: dict[Key, float] = {}
        """The value of `time.monotonic` before which each object of a low-priority kind is not run again."""
        self._added_while_running: set[Key] = set()
        """The objects that were added while they were running."""
        self._failures: dict[Key, int] = {}
        self._timers: dict[Key, asyncio.TimerHandle] = {}
        self._drain_waiters: dict[asyncio.Event, Counter[Key]] = {}
        """For each caller that waits in `WorkQueue.drained` until the queue's present objects are processed:
        the event that ends its wait, and how many more times each object must be processed before that.
        """
        self._idle_workers: deque[asyncio.Future[None]] = deque()
        """A future for each idle worker that waits in `WorkQueue.take`. They are woken one at a time, because
        waking all of them would cost more than processing an object.
        """

    def add(self, key: Key) -> None:
        """Queue an object, unless it waits already. If it is running or cooling down, it runs afterwards."""
        if self._is_running(key):
            # The running reconcile may have read the object before this change.
            self._added_while_running.add(key)
            return

        cooldown_s = self._cooldowns.get(key, 0) - time.monotonic()
        if cooldown_s > 0:
            if key not in self._timers:  # otherwise an existing timer will queue it
                self._add_later(key, cooldown_s)
            return
        if key in self._shared:
            return  # it keeps its place in the shared FIFO

        tenant = self._tenant_of(key)
        if key in self._tenants and self._tenants[key] != tenant:
            self._remove(key)  # it waits in the queue of a tenant to which it no longer belongs
        if self._may_use_shared_fifo(key, tenant):
            self._shared[key] = tenant
            self._shared_counts[tenant] += 1
            tenant = _SHARED
        self._tenants[key] = tenant
        queue = self._queues.get(tenant)
        if queue is None:
            queue = _TenantQueue()
            self._queues[tenant] = queue

        # In the shared FIFO, all kinds keep the order in which they were added.
        if key.kind in self._low_priority_kinds:
            fifo = queue.low_priority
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
            while (key := self._start_next()) is None:
                waiter = asyncio.get_running_loop().create_future()
                self._idle_workers.append(waiter)
                await waiter
        finally:
            # Workers are woken one at a time, so each one wakes the next. A cancelled worker does so too,
            # because it may have been woken for an object that it will not take now.
            if self._has_waiting_objects():
                self._wake_worker()
        return key

    def _is_running(self, key: Key) -> bool:
        return key in self._tenants and key in self._queues[self._tenants[key]].running

    def _has_waiting_objects(self) -> bool:
        """Return whether any object is queued but does not run yet."""
        waiting_or_running_count = len(self._tenants)
        return waiting_or_running_count > self._running_count

    def _wake_worker(self) -> None:
        """Wake one idle worker, if there is one. Workers that were cancelled meanwhile are skipped."""
        while self._idle_workers:
            waiter = self._idle_workers.popleft()
            if not waiter.cancelled():
                waiter.set_result(None)
                return

    async def drained(self, tenants: Collection[Hashable] | None = None) -> None:
        """Wait until each object that `tenants` have waiting or running now has been processed, with or
        without success. None stands for all tenants.

        It also waits for other tenants' objects in the shared FIFO, but not for objects that wait for a retry
        or a cooldown.
        """
        awaited_tenants = list(self._queues) if tenants is None else [*tenants, _SHARED]
        queues = [self._queues[tenant] for tenant in awaited_tenants if tenant in self._queues]

        # An object that was added while it runs must finish this run and the next.
        pending_runs: Counter[Key] = Counter()
        for queue in queues:
            for key in queue.all_keys():
                pending_runs[key] = 2 if key in self._added_while_running else 1
        if not pending_runs:
            return

        finished = asyncio.Event()
        self._drain_waiters[finished] = pending_runs
        try:
            await finished.wait()
        finally:
            del self._drain_waiters[finished]

    def done(self, key: Key) -> None:
        """End the successful run of an object, and cancel any retry of an earlier failure."""
        self._failures.pop(key, None)
        timer = self._timers.pop(key, None)
        if timer:
            timer.cancel()
        if key.kind in self._low_priority_kinds:
            # The longer the run took, the longer the object waits, so that it cannot take up all the CPU
            # time.
            began_at = self._queues[self._tenants[key]].running[key]
            cpu_s = time.thread_time() - began_at
            self._cooldowns[key] = time.monotonic() + min(_COOLDOWN_FACTOR * cpu_s, _MAX_COOLDOWN_S)
        self._end_run(key)

    def failed(self, key: Key, min_delay_s: float = 0.0) -> None:
        """End the run of an object, and queue it again after an exponential backoff of up to 30 s, or after
        `min_delay_s` seconds if that is longer. A call of `add` can queue it sooner.
        """
        failure_count = self._failures.get(key, 0) + 1
        self._failures[key] = failure_count
        self._add_later(key, max(min_delay_s, _RETRIES.nth(failure_count)))
        if failure_count >= _MAX_QUICK_RETRIES:
            # Our own status update may have queued it again, which must not cut the backoff short.
            self._added_while_running.discard(key)
        self._end_run(key)

    @property
    def is_idle(self) -> bool:
        """Whether nothing waits or runs. Objects that keep failing may still be retried later."""
        # An object with a timer waits for a retry or for the end of its cooldown.
        due_soon = (key for key in self._timers if self._failures.get(key, 0) < _MAX_QUICK_RETRIES)
        return not (self._queues or any(due_soon))

    @property
    def depth(self) -> int:
        """The number of objects that wait or run, without those that wait for a retry or a cooldown."""
        return len(self._tenants)

    def _may_use_shared_fifo(self, key: Key, tenant: Hashable) -> bool:
        """Return whether a tenant's object may go into the FIFO that all tenants share."""
        queue = self._queues.get(tenant)
        if queue is not None and (queue.waiting or queue.starting):
            return False  # it would overtake the tenant's earlier objects
        if key.kind in self._low_priority_kinds:
            return False  # its tenant's own queue holds it back behind the objects of other kinds
        return self._shared_counts[tenant] < self._max_shared_per_tenant

    def _start_next(self) -> Key | None:
        """Mark the next due object as running and return it, or return None.

        Only tenants with a running object are skipped, so the search is short.
        """
        for tenant, queue in self._queues.items():
            is_at_limit = len(queue.running) == self._max_running_per_tenant
            if is_at_limit and tenant is not _SHARED:  # all objects of the shared FIFO may run at once
                continue
            fifo = queue.next_fifo(self._low_priority_kinds)
            if fifo:
                key, _ = fifo.popitem(last=False)
                queue.running[key] = time.thread_time()
                self._running_count += 1
                self._queues.move_to_end(tenant)  # round-robin
                return key
        return None

    def _remove(self, key: Key) -> None:
        """Remove a waiting or running object from its queue, and drop that queue if it is empty then."""
        if key in self._shared:  # give its place in the shared FIFO back to its tenant
            real_tenant = self._shared.pop(key)
            self._shared_counts[real_tenant] -= 1
            if not self._shared_counts[real_tenant]:
                del self._shared_counts[real_tenant]

        tenant = self._tenants.pop(key)
        queue = self._queues[tenant]
        for keys in (queue.waiting, queue.starting, queue.low_priority, queue.running):
            keys.pop(key, None)
        if not (queue.waiting or queue.starting or queue.low_priority or queue.running):
            del self._queues[tenant]

    def _add_later(self, key: Key, seconds: float) -> None:
        """Queue an object after `seconds`. This replaces an earlier timer for the object."""
        timer = self._timers.pop(key, None)
        if timer:
            timer.cancel()
        self._timers[key] = asyncio.get_running_loop().call_later(seconds, self._on_timer, key)

    def _on_timer(self, key: Key) -> None:
        """Queue an object whose retry delay or cooldown has ended."""
        self._timers.pop(key, None)
        self._cooldowns.pop(key, None)
        self.add(key)

    def _end_run(self, key: Key) -> None:
        """Remove an object that has run. Queue it again if it has changed meanwhile."""
        self._remove(key)
        self._running_count -= 1
        if self._has_waiting_objects():  # this run may have held back its tenant's next object
            self._wake_worker()
        if key in self._added_while_running:
            self._added_while_running.discard(key)
            self.add(key)
        self._count_run_for_drain_waiters(key)

    def _count_run_for_drain_waiters(self, key: Key) -> None:
        """Tell the callers of `drained` that the object `key` has run once, and wake each caller that waits
        for no other run. A caller waits for a number of runs of each object that was queued at its call.
        """
        is_queued_again = key in self._tenants
        for finished, pending_runs in self._drain_waiters.items():
            if key not in pending_runs:
                continue
            pending_runs[key] -= 1
            # If the object is not queued again, its next run would follow a retry delay or a cooldown, and
            # callers do not wait for those.
            if pending_runs[key] == 0 or not is_queued_again:
                del pending_runs[key]
            if not pending_runs:
                finished.set()
