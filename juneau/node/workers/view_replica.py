"""A worker's replica of the node's view. It applies each change to the worker's services."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from juneau.model.cluster import ClusterView, Item, Vpc
from juneau.node import change_impact
from juneau.node.stacks import Stacks
from juneau.services.runtime.service_host import ServiceHost


class ViewReplica:
    def __init__(self, host: ServiceHost, stacks: Stacks, followed: Callable[[int], None]) -> None:
        """`followed` is called with the number of handled changes when no others are waiting."""
        self.view = host.view
        self._host, self._stacks, self._followed = host, stacks, followed
        self._changes: asyncio.Queue[tuple[str, Any]] = asyncio.Queue()
        self._uses = change_impact.UsedVpcs(self.view)
        self._new: ClusterView | None = None
        """A view that is not complete yet."""

    def add(self, kind: str, change: Any) -> None:
        self._changes.put_nowait((kind, change))

    async def run(self) -> None:
        count = 0
        while True:
            kind, change = await self._changes.get()
            await self._apply(kind, change)
            count += 1
            if self._changes.empty():
                self._followed(count)

    async def _apply(self, kind: str, change: Any) -> None:
        match kind:
            case "view":
                self._new = ClusterView(**change, synced=False)
            case "items":
                assert self._new is not None  # after `view`
                for item in change:
                    self._new.put(item)
            case "synced":
                assert self._new is not None
                self._new.synced = True
                self.view, self._new = self._new, None
                self._uses = change_impact.UsedVpcs(self.view)
                await self._host.update(self.view)
                self._stacks.keep(self.view.vpc_by_id.keys())
            case "put":
                old = self.view.put(change)
                await self._update([change] if old is None or old == change else [old, change])
            case "remove":
                old = self.view.remove(change)
                await self._update([old] if old is not None else [])
            case "namespaces":
                self.view.namespaces = change
                self._host.view_changed(set(self.view.vpcs.values()))
            case "tenancy":
                self.view.tenancy = change
                self._host.view_changed(set(self.view.vpcs.values()))
                await self._host.update(self.view)

    async def _update(self, versions: list[Item]) -> None:
        if vpcs := change_impact.vpcs(self.view, versions):
            self._host.view_changed(vpcs)
        if subnets := change_impact.subnets(self.view, versions, self._uses.update(versions)):
            await self._host.update(self.view, subnets)
        if any(isinstance(item, Vpc) for item in versions):
            self._stacks.keep(self.view.vpc_by_id.keys())
