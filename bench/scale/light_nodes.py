"""Light nodes: they copy every watch that a full node has opened, and count what arrives.

A watch that selects by the node's name or VPCs has a connection for each node. The others deliver the same
events to all nodes, so they are opened once, and each event counts for every node.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping, Sequence

from aiohttp import ClientResponse, ClientSession

from bench.model import BenchError
from bench.scale import cluster_objects


class LightNodes:
    def __init__(self, session: ClientSession, group: asyncio.TaskGroup) -> None:
        self.counts: Counter[str] = Counter()
        """Of all nodes together: `events`, `bytes`, and the events of each kind."""
        self.reached: set[int] = set()
        """The nodes that have received the address of the expected Pod."""
        self._expected = b"\0"
        self._session, self._group = session, group
        self._tasks: list[asyncio.Task[None]] = []

    async def join(self, nodes: int, watches: Sequence[tuple[str, Mapping[str, str]]]) -> None:
        """Open the watches of that many nodes. `watches` has the paths and queries of node 0."""
        individual = []
        for path, query in watches:
            if _for_node(query, cluster_objects.BLOCK) == query:  # that node has other VPCs too
                await self._open(range(nodes), path, query)
            else:
                individual.append((path, query))

        for node in range(nodes):
            await asyncio.gather(
                *(self._open([node], path, _for_node(query, node)) for path, query in individual)
            )

    def expect(self, pod: str) -> None:
        self._expected, self.reached = f'"{pod}"'.encode(), set()

    def leave(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def _open(self, nodes: Sequence[int], path: str, query: Mapping[str, str]) -> None:
        parameters = {**query, "allowWatchBookmarks": "false", "timeoutSeconds": "3600"}
        response = await self._session.get(path, params=parameters, raise_for_status=True)
        self._tasks.append(self._group.create_task(self._count(nodes, path.rpartition("/")[2], response)))

    async def _count(self, nodes: Sequence[int], kind: str, response: ClientResponse) -> None:
        async with response:
            async for line in response.content:
                self.counts.update({"events": len(nodes), "bytes": len(line) * len(nodes), kind: len(nodes)})
                if kind == "networkinterfaces" and self._expected in line and b'"macAddress":"0' in line:
                    self.reached.update(nodes)
        raise BenchError(f"the API server has ended a watch of {kind} (is the machine too busy?)")


def _for_node(query: Mapping[str, str], node: int) -> Mapping[str, str]:
    """Replace the name and the VPCs of node 0 by those of another node."""
    for old, new in zip(_names(0), _names(node), strict=True):
        query = {parameter: value.replace(old, new) for parameter, value in query.items()}
    return query


def _names(node: int) -> list[str]:
    return [cluster_objects.node_name(node), *cluster_objects.vpcs_of(node)]
