"""Programs a packet plane as a node does: from a ClusterView, through the features and their Writer.

Unlike a Node, it does not start the plane, so a test can do that itself and read the TAP.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from juneau.model.cluster import ClusterView
from juneau.model.ids import Bound
from juneau.model.index import Named
from juneau.node.address_table import AddressTable
from juneau.node.features.bpf_map_writer import MapWriter
from juneau.packetplane import Nic, PlaneError
from juneau.packetplane.plane import PacketPlane
from juneau.services.metrics import Collectors


class _Addresses(AddressTable):
    """Has the gateways, which the features bind, and what the test has bound in the plane itself."""

    def __init__(
        self, plane: PacketPlane, view: Callable[[], ClusterView], of_test: Callable[[], Bound]
    ) -> None:
        super().__init__(plane, view)
        self._of_test = of_test

    def bound(self) -> Bound:
        more = self._of_test()
        return Bound((*super().bound().vips, *more.vips), more.services)


class Features:
    """Each method raises the first PlaneError after it has done all that it can, as those of Node do."""

    def __init__(self, plane: PacketPlane, view: ClusterView, bound: Callable[[], Bound] = Bound) -> None:
        self.view = view
        self.collectors: Collectors = {}
        self._writer = MapWriter(plane, _Addresses(plane, lambda: self.view, bound), self.collectors, None)

    def sync(self, nics: Sequence[Nic] = ()) -> None:
        """Compare the maps with the whole view, as `Node.sync` does."""
        for nic in list(self.view.all(Nic).values()):
            self.view.remove(nic)
        for nic in nics:
            if not nic.is_host:
                self.view.put(nic)
        self._run(lambda failed: self._writer.resync(self.view, nics, failed))

    def put(self, *items: Named) -> None:
        """Write only what each change concerns, as `Node.put` does."""

        async def write(failed: list[PlaneError]) -> None:
            for item in items:
                old = self.view.put(item)
                await self._write([item] if old in (None, item) else [old, item], failed, is_new=old != item)

        self._run(write)

    def remove(self, *items: Named) -> None:
        async def write(failed: list[PlaneError]) -> None:
            for item in items:
                if old := self.view.remove(item):
                    await self._write([old], failed, is_new=True)

        self._run(write)

    async def _write(self, versions: list[Named], failed: list[PlaneError], *, is_new: bool) -> None:
        await self._writer.erase(await self._writer.write(self.view, versions, (), failed, is_new=is_new))

    def _run(self, work: Callable[[list[PlaneError]], Coroutine[Any, Any, None]]) -> None:
        """The caller may be on an event loop already. A new thread inherits its network namespace."""
        failed: list[PlaneError] = []

        async def until_idle() -> None:
            await work(failed)
            while self._writer.backlog:
                await self._writer.catch_up(next(iter(self._writer.backlog)))

        with ThreadPoolExecutor(1) as thread:
            thread.submit(asyncio.run, until_idle()).result()
        if failed:
            raise failed[0]
