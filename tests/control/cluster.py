"""A store with its controllers, as in a lab or a cluster, for tests."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from functools import partial
from typing import Any

from juneau.control import manifest_reader
from juneau.control.api.admission import Admission, Refusal, Warnings
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import Condition, Node, NodeAddress, NodeStatus, ObjectMeta, R, Resource
from juneau.control.apply import apply
from juneau.control.controllers.base import ready
from juneau.control.controllers.bootstrap import CONTROLLERS, bootstrap
from juneau.control.controllers.manager import Manager
from juneau.control.store.embedded import EmbeddedStore
from juneau.model.addressing import InstalledService
from tests.timing.waiting import WAIT_TIMEOUT_S

SERVICES = (
    InstalledService("dns", 2),
    InstalledService("ntp", 3),
    InstalledService("proxy", 9),
    InstalledService("hello"),
)
_WRITES = (
    "create",
    "update",
    "update_status",
    "apply",
    "apply_status",
    "annotate",
    "label",
    "remove_annotation",
    "remove_label",
    "set_endpoints",
    "delete",
)


class Cluster:
    """`apply` manifests, then look at `get`, `state` or `store`."""

    def __init__(self, services: Iterable[InstalledService] = SERVICES, **installed: Any) -> None:
        self.installation = Installation(services=tuple(services), **installed)
        self.admits = True
        """False: everything is accepted, as in a cluster whose webhooks are down."""
        self.forbidden: type[Resource] | None = None
        """No object of this kind can be created, as if another webhook of the cluster refused it."""
        self._admission = Admission(self.installation)
        self.store: Any = EmbeddedStore(self.admit)
        """As users see it."""
        self.controllers = self.store
        """As controllers see it."""

    @property
    def objects(self) -> Objects:
        """All objects, after `settled`."""
        found: Objects = self.store.objects
        return found

    async def start(self, store: Any = None) -> None:
        """Start the controllers. They may be stopped and started again on the same store.

        With `store`, they see this one, for example a `CountingStore`.
        """
        await bootstrap(self.controllers, self.installation)
        self.manager = Manager(store or self.controllers, CONTROLLERS, self.installation)
        self._task = asyncio.create_task(self.manager.run())

    async def stop(self) -> BaseException | None:
        """Stop the controllers. Return the error with which they had exited, if any."""
        self._task.cancel()
        await asyncio.wait([self._task])
        return None if self._task.cancelled() else self._task.exception()

    async def settled_or_ended(self) -> None:
        """Wait until the controllers have nothing left to do, or end."""
        await self.unless_ended(self.settled())

    async def unless_ended(self, step: Coroutine[Any, Any, None]) -> None:
        """Run `step`, but do not wait any longer once the controllers have ended."""
        task = asyncio.create_task(step)
        await asyncio.wait([task, self._task], return_when=asyncio.FIRST_COMPLETED)
        task.cancel()
        await asyncio.wait([task])
        if not task.cancelled():
            task.result()

    async def settled(self) -> None:
        """Wait until the controllers have nothing left to do."""
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            await self.manager.settled(self.store.latest)

    async def apply(self, *given: str | Resource) -> None:
        """Create or change these objects, and wait until the controllers have reconciled them."""
        await self.write(*given)
        await self.settled()

    async def write(self, *given: str | Resource) -> None:
        """Like `apply`, without waiting."""
        for each in given:
            for resource in parse(each):
                await apply(self.store, resource)

    async def clear_status(self, kind: type[Resource], name: str, *, reason: str = "") -> None:
        """Remove all fields of a cluster-scoped object's status, as a CRD without them does. With a `reason`,
        the status then says that the object is not ready.
        """
        stored = await self.store.get(kind, name)
        status = {"conditions": [ready(False, reason)]} if reason else {}
        await self.store.update_status(kind.model_validate(stored.to_json() | {"status": status}))

    async def delete(self, kind: type[Resource], name: str, namespace: str = "default") -> None:
        await self.store.delete(kind, name, _namespace(kind, namespace))
        await self.settled()

    def get(self, kind: type[R], name: str, namespace: str = "default") -> R:
        found = self.objects.get(kind, name, _namespace(kind, namespace))
        assert found is not None, f"{kind.__name__} {name} does not exist"
        return found

    def state(self, kind: type[Resource], name: str, type_: str = "Ready") -> Condition:
        """Return a condition of an object."""
        found = self.get(kind, name).status.condition(type_)  # type: ignore[attr-defined]
        assert found is not None, f"{kind.__name__} {name} has no condition {type_}"
        return found

    def admit(
        self, objects: Objects, new: Resource | None, old: Resource | None, warnings: Warnings = None
    ) -> Resource | None:
        if old is None and type(new) is self.forbidden:
            raise ValueError(f"{new} is forbidden by policy")
        return self._admission(objects, new, old, warnings) if self.admits else new

    def warn(self, objects: Objects, new: Resource | None, old: Resource | None) -> list[Refusal]:
        """Return the warnings of a change that is admitted."""
        self.admit(objects, new, old, found := [])
        return found


def parse(given: str | Resource) -> list[Resource]:
    return [m.resource for m in manifest_reader.parse(given)] if isinstance(given, str) else [given]


def node(name: str, address: str) -> Node:
    status = NodeStatus(addresses=[NodeAddress(type="InternalIP", address=address)])
    return Node(metadata=ObjectMeta(name=name), status=status)


class CountingStore:
    """Passes calls on to a store, and counts the writes."""

    def __init__(self, store: EmbeddedStore) -> None:
        self.writes = 0
        self._store = store

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._store, name)
        return partial(self._write, method) if name in _WRITES else method

    async def _write(self, method: Callable[..., Awaitable[Any]], *args: Any, **kwargs: Any) -> Any:
        self.writes += 1
        return await method(*args, **kwargs)


def _namespace(kind: type[Resource], namespace: str) -> str:
    return namespace if kind.namespaced else ""
