"""Light nodes: they have the watches of a full node, each on its own connection, and count what arrives."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from aiohttp import ClientResponse, ClientSession

from bench.model import BenchError
from bench.scale import cluster_objects

KINDS: Final = ("pods", "networkinterfaces", "networkendpoints", "endpointslices", "nodes")
"""The kinds that change when a Pod starts or a kubelet updates its status. Light nodes watch only these."""


class LightNodes:
    def __init__(self, session: ClientSession, group: asyncio.TaskGroup) -> None:
        self.counts: Counter[str] = Counter()
        """Of all nodes together: `events`, `bytes`, and the bytes of each kind."""
        self.reached: set[int] = set()
        """The nodes that have received the address of the expected Pod."""
        self._expected = b"\0"
        self._session, self._group = session, group
        self._tasks: list[asyncio.Task[None]] = []

    async def join(self, nodes: Iterable[int], watches: Sequence[tuple[str, Mapping[str, str]]]) -> None:
        """`watches`: paths and queries of node 0."""
        chosen = [(path, query) for path, query in watches if path.rpartition("/")[2] in KINDS]
        for node in nodes:
            await asyncio.gather(*(self._open(node, path, query) for path, query in chosen))

    def expect(self, pod: str) -> None:
        self._expected, self.reached = f'"{pod}"'.encode(), set()

    def leave(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def _open(self, node: int, path: str, query: Mapping[str, str]) -> None:
        own = {name: _for_node(value, node) for name, value in query.items()}
        own |= {"allowWatchBookmarks": "false", "timeoutSeconds": "3600"}
        response = await self._session.get(path, params=own, raise_for_status=True)
        self._tasks.append(self._group.create_task(self._count(node, path.rpartition("/")[2], response)))

    async def _count(self, node: int, kind: str, response: ClientResponse) -> None:
        async with response:
            async for line in response.content:
                self.counts.update({"events": 1, "bytes": len(line), kind: len(line)})
                if kind == "networkinterfaces" and self._expected in line and b'"macAddress":"0' in line:
                    self.reached.add(node)
        raise BenchError(f"the API server has ended a watch of {kind} (is the machine too busy?)")


def _for_node(selector: str, node: int) -> str:
    """Replace the name and the VPCs of node 0 by those of another node."""
    for old, new in zip(
        *([cluster_objects.node_name(n), *cluster_objects.vpcs_of(n)] for n in (0, node)), strict=True
    ):
        selector = selector.replace(old, new)
    return selector
