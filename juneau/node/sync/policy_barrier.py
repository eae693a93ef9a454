"""Delays a new Pod until the node enforces all policies that are older than the Pod.

Kubernetes does not order the watches of different kinds, so a node can learn of a Pod before a NetworkPolicy
that was created earlier. Before the node connects a Pod for the first time, it therefore lists the policies
of the Pod's namespace, with a consistent read. The Pod waits until the node has applied these versions, and
the deletion of all others. A watch could not prove that it is current: bookmarks come once a minute, and a
connection can be silent for 20 seconds before it counts as dead.

The list has only the metadata of one namespace, so its cost does not depend on other tenants. The policies
themselves still arrive by the watch, because a policy from the list could bring back one that the watch has
just deleted. If the node has the listed versions, the Pod starts even while the watch is down.

Without a response, the Pod does not start, and its Events say why. A running Pod never waits: its
NetworkEndpoint is `Ready`, so a restarted daemon connects it at once.

The labels of peers stay eventually consistent, because a list of all Namespaces for each Pod would be too
costly. These labels never decide whether a Pod is isolated, and an unknown Namespace matches no requirement
of a selector. But if the Pod's namespace has policies, the Pod also waits while the watch of Namespaces is
known to be down, and until the node has applied the changes of Namespace labels that are in its queue.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from juneau.base.backoff import Backoff
from juneau.control.api.resources import (
    ClusterNetworkPolicy,
    Key,
    Namespace,
    NetworkEndpoint,
    NetworkPolicy,
    Resource,
)
from juneau.control.store.informer import Informer
from juneau.control.store.interface import StoreError

log = logging.getLogger(__name__)

_RETRIES: Final = Backoff(0.2, 5.0)
_CLUSTER_SCOPED: Final = ""
"""The namespace in the key of an object that has none."""


@dataclass(slots=True)
class _Wait:
    uid: str
    """The uid of the NetworkEndpoint that waits."""
    task: asyncio.Task[None] | None = None
    """The task that waits for the policies, or None once the wait is over."""
    error: str = ""


class PolicyBarrier:
    def __init__(self, informer: Informer, on_open: Callable[[Key], None]) -> None:
        """`on_open` gets the key of a NetworkEndpoint that `admits` has refused, once it would admit it."""
        self._informer = informer
        self._on_admitted = on_open
        self._waits: dict[Key, _Wait] = {}
        self._queued_events: dict[str, dict[Key, asyncio.Event]] = {}
        """An event for each queued change that new Pods must wait for, by namespace ("" for a cluster-scoped
        object) and key. It is set once the change is applied.
        """
        self._running_events: dict[Key, asyncio.Event] = {}

    def on_change(self, old: Resource | None, new: Resource | None) -> None:
        """Record a change if new Pods must wait for it: that of a NetworkPolicy or ClusterNetworkPolicy, or
        the relabelling or deletion of a Namespace. Call it for each change that is queued.
        """
        changed = new or old
        # A Namespace that is not in the view yet matches no requirement of a selector.
        is_relabelled = isinstance(old, Namespace) and (not new or new.metadata.labels != old.metadata.labels)
        is_policy = isinstance(changed, NetworkPolicy | ClusterNetworkPolicy)
        if changed is not None and (is_relabelled or is_policy):
            self._queued_events.setdefault(changed.namespace, {}).setdefault(changed.key, asyncio.Event())

    @contextmanager
    def applying(self, key: Key) -> Iterator[None]:
        """Wrap the code that applies a change of the object `key`, and then wake the new Pods that wait for
        it.

        Each queued change that affects policies has an asyncio.Event, which is set when the block ends. It is
        set after an error too, because a policy that fails still isolates its Pods.
        """
        events = self._queued_events.get(key.namespace, {})
        if key not in events:  # no Pod has to wait for this change
            yield
            return

        # The event leaves `_queued_events`, so that a further change of this object gets a new one.
        self._running_events[key] = events.pop(key)
        if not events:
            del self._queued_events[key.namespace]
        try:
            yield
        finally:
            self._running_events.pop(key).set()

    def admits(self, endpoint: NetworkEndpoint) -> bool:
        """Return whether the endpoint's Pod may be connected, because the node enforces all older network
        policies.

        The first call for an endpoint starts a task that waits for those policies, and returns False.
        """
        key = endpoint.key
        uid = endpoint.metadata.uid
        wait = self._waits.get(key)
        if wait is None or wait.uid != uid:  # another uid is that of an earlier endpoint with this name
            self.forget(key)
            wait = _Wait(uid)
            self._waits[key] = wait
            wait.task = asyncio.create_task(
                self._wait_for_policies(key, wait), name=f"NetworkPolicies for {key}"
            )
        return wait.task is None  # the task clears this field when it is done

    def forget(self, key: Key) -> None:
        wait = self._waits.pop(key, None)
        if wait and wait.task:
            wait.task.cancel()

    def close(self) -> None:
        for key in list(self._waits):
            self.forget(key)

    @property
    def is_idle(self) -> bool:
        return not any(wait.task for wait in self._waits.values())

    def reason(self, key: Key) -> str:
        """Return why a NetworkEndpoint is being delayed, or "" if it is not."""
        wait = self._waits.get(key)
        if wait is None or wait.task is None:
            return ""
        cause = wait.error or "changes of them, or of Namespaces, have not reached it yet"
        return f"the node cannot enforce the NetworkPolicies of namespace {key.namespace} yet: {cause}"

    async def _wait_for_policies(self, key: Key, wait: _Wait) -> None:
        """Wait until the node enforces all network policies that exist now for a new Pod, and then allow the
        Pod to be connected.

        `key` is the Pod's NetworkEndpoint. `wait` is where other methods read this task's progress and last
        error.
        """
        # A watch may lag, so first bring the informer cache up to date with the API server.
        delay = _RETRIES.first_s
        while True:
            try:
                await self._informer.catch_up(NetworkPolicy, key.namespace)
                await self._informer.catch_up(ClusterNetworkPolicy, _CLUSTER_SCOPED)
                break
            except Exception as error:  # nothing awaits this task, so a defect must be logged here too
                wait.error = str(error)
                is_defect = not isinstance(error, StoreError)
                log.warning("%s: list its namespace's NetworkPolicies: %s", key, error, exc_info=is_defect)

                retry_after_s = error.seconds if isinstance(error, StoreError) else 0
                await asyncio.sleep(delay + retry_after_s)
                wait.error = ""
                delay = _RETRIES.after(delay)

        # Then wait until what the cache has is in the BPF maps.
        await self._wait_until_applied(key.namespace)
        objects = self._informer.objects
        if objects.inside(NetworkPolicy, key.namespace) or any(objects.keys(ClusterNetworkPolicy)):
            await self._informer.wait_watching(Namespace)  # policies may select Namespaces by label
            await self._wait_until_applied(_CLUSTER_SCOPED)  # Namespaces and ClusterNetworkPolicies

        wait.task = None  # `admits` returns True from now on
        self._on_admitted(key)  # the reconciler tries again to connect the Pod

    async def _wait_until_applied(self, namespace: str) -> None:
        """Wait until the changes that are now queued or running for a namespace are applied.

        Later changes are not waited for, so steady churn does not keep a Pod waiting.
        """
        running = (event for key, event in self._running_events.items() if key.namespace == namespace)
        for event in (*running, *self._queued_events.get(namespace, {}).values()):
            await event.wait()
