"""A node that watches the store of a test cluster."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from bench.scale import cluster_objects
from bench.scale.fake_kernel import fake_kernel, new_plane
from juneau.control.api.watch_selectors import Selector
from juneau.node.node import Node
from juneau.node.sync import reconciler
from tests.control.cluster import Cluster
from tests.manifests.manifest_text import service
from tests.timing.waiting import until

HERE, THERE = 0, 1


class Watcher:
    """A node, and the store as it sees it."""

    def __init__(self, store: Any, maps: dict[str, Any]) -> None:
        self.store, self.maps, self.watch = store, maps, store.watch
        self.current_version = store.current_version
        self.get = store.get
        self.listed: list[str] = []
        self.may_list = asyncio.Event()
        self.may_list.set()
        self.node = Node(new_plane(maps))
        self.follower = reconciler.NodeReconciler(
            self, self.node, cluster_objects.node_name(HERE), only_used=True
        )

    async def list(self, kind: Any, selector: Selector) -> Any:
        await self.may_list.wait()
        listing = await self.store.list(kind, selector)
        self.listed += [found.name for found in listing.items]
        return listing

    def has(self, kind: Any) -> set[str]:
        found = self.follower.informer.objects.all(kind)
        return {each.name.removesuffix(".eth0") for each in found if each.namespace == "default"}

    def neighbours(self) -> int:
        return len(self.maps["fdb_map"].held)

    async def until(self, condition: Callable[[], Any]) -> None:
        await until(lambda: condition() and self.follower.progress()["idle"])


@asynccontextmanager
async def watching(cluster: Cluster, kind: type[Watcher] = Watcher) -> AsyncIterator[Watcher]:
    with fake_kernel() as maps:
        watcher = kind(cluster.store, maps)
        running = asyncio.create_task(watcher.follower.run())
        try:
            async with asyncio.timeout(120):
                await watcher.follower.wait_synced()
                yield watcher
        finally:
            running.cancel()
            await asyncio.wait([running])
            await watcher.node.close()


def web(name: str, number: int, **annotations: str) -> str:
    return service(name, f"{{clusterIP: 10.96.0.{number}, ports: [{{port: 80}}]}}", **annotations)
