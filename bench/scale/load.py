"""One run: starts a cluster, changes it as kubelets would, and measures what each change costs."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, aclosing, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from statistics import median
from typing import Final

from aiohttp import ClientSession, ClientTimeout, TCPConnector

from bench.model import BenchError
from bench.scale import api_server, cluster_objects, process, realistic_nodes
from bench.scale.light_nodes import LightNodes
from juneau.base.asyncio_helpers import until
from juneau.control.api import generated_names
from juneau.control.api import resources as res
from juneau.control.store import paths
from juneau.control.store.api_requests import JSON_PATCH, MERGE, Connection
from juneau.control.store.client import ApiStore
from juneau.control.store.cluster_connection import ClusterConnection
from juneau.control.store.interface import AlreadyExists

_CHANGES: Final = 10
"""How often each type of change is made."""
_QUIET_S: Final = 1.2
"""The controllers delay some writes by up to a second."""
_TIMEOUT_S: Final = 3000.0


async def measure(binaries: Path, nodes: int, full: int) -> dict[str, float]:
    """Return figures with names such as `pod.controller.calls`: type of change, component, and resource used.

    `full`: how many of the nodes run juneau's code.
    """
    async with asyncio.timeout(_TIMEOUT_S), AsyncExitStack() as stack:
        enter = stack.enter_async_context
        numbers = [n * nodes // full for n in range(full)]
        plane = stack.enter_context(api_server.started(binaries, await cluster_objects.build(nodes, numbers)))
        connection = await enter(ClusterConnection(plane.admin))
        controller = await enter(process.started(plane.admin, process.CONTROLLER))
        await controller.ask()
        daemons = {
            n: await enter(process.started(plane.admin, cluster_objects.node_name(n))) for n in numbers
        }
        connector = TCPConnector(limit=0, ssl=api_server.tls(plane))
        session = await enter(ClientSession(connection.where, connector=connector, timeout=ClientTimeout()))
        light_nodes = LightNodes(session, await enter(asyncio.TaskGroup()))
        stack.callback(light_nodes.leave)
        return await _Load(connection, nodes, controller, daemons, light_nodes).run()


class _Load:
    def __init__(
        self,
        connection: Connection,
        nodes: int,
        controller: process.Process,
        daemons: dict[int, process.Process],
        light_nodes: LightNodes,
    ) -> None:
        self._connection, self._store = connection, ApiStore(connection)
        self._nodes, self._controller, self._daemons, self._light_nodes = (
            nodes,
            controller,
            daemons,
            light_nodes,
        )
        self._found: dict[str, float] = {}
        self._last: dict[str, float] = {}
        self._heartbeat = datetime.now(UTC)

    async def run(self) -> dict[str, float]:
        await self._record("start", 1)
        await self._light_nodes.join(self._nodes, (await self._daemons[0].ask())["watches"])
        self._last = await self._settled()
        spread = range(0, self._nodes, self._nodes // _CHANGES)
        await self._step("report", self._report, spread)
        await self._step("policy", self._add_policy, range(_CHANGES))
        await self._step("port", self._add_node_port, range(_CHANGES))
        await self._ask_nodes("compare")
        await self._record("compare", 1)

        # These steps come late, because the updates of Subnets that they cause go on for minutes.
        await self._step("pod", self._start_backend, spread)
        self._found["pod.all.mean"] = self._found["pod.all.bytes"] / self._nodes
        await self._step("join", self._join, range(self._nodes, self._nodes + _CHANGES))
        for node in self._daemons:
            await self._start(cluster_objects.pod(f"first-{node}", cluster_objects.UNUSED, node))
        await self._record("first", 1)
        self._found["barrier"] = median([await self._policy_check() for _ in range(_CHANGES)])
        return self._found | {"delay": median([await self._delay(n) for n in range(5)])}

    # Changes

    async def _start_backend(self, node: int) -> None:
        vpc = cluster_objects.vpcs_of(node)[0]
        with suppress(AlreadyExists):  # admission rejects Pods without it
            account = {"metadata": {"name": "default"}}
            await self._connection.request("POST", f"/api/v1/namespaces/{vpc}/serviceaccounts", account)
        interface = await self._start(
            cluster_objects.pod(f"new-{node}", f"{vpc}-0", node, cluster_objects.APPS[0], vpc)
        )
        path = paths.item(res.EndpointSlice, cluster_objects.APPS[0], vpc)
        added = [{"op": "add", "path": "/endpoints/-", "value": cluster_objects.backend(interface)}]
        await self._connection.request("PATCH", path, added, content_type=JSON_PATCH)

    async def _start(self, pod: res.Pod) -> res.NetworkInterface:
        interface = await self._create(pod)
        endpoint = await self._store.create(cluster_objects.network_endpoint(interface))
        daemons = {cluster_objects.node_name(n): daemon for n, daemon in self._daemons.items()}
        if daemon := daemons.get(pod.spec.node_name):
            await daemon.ask(f"await {pod.subnet} {interface.status.address}")
        else:
            await self._store.update_status(cluster_objects.connected(endpoint))
        await self._set_status(pod, phase="Running", podIP=interface.status.address)
        await self._set_status(pod, conditions=[{"type": "Ready", "status": "True"}])
        return interface

    async def _create(self, pod: res.Pod) -> res.NetworkInterface:
        """Create a Pod, and wait for its address."""
        version = int((await self._store.create(pod)).metadata.resource_version)
        async with aclosing(self._store.watch(res.NetworkInterface, version)) as events:
            async for event in events:
                found = event.resource
                if found and found.name == generated_names.interface(pod.name) and found.status.address:
                    return found
        raise BenchError(f"{pod} got no address (see the errors of the controllers above)")

    async def _report(self, node: int) -> None:
        """A kubelet writes the status of its Node every 5 minutes."""
        self._heartbeat += timedelta(seconds=1)  # a write that changes nothing is not stored
        conditions = realistic_nodes.conditions(self._heartbeat.isoformat(timespec="seconds"))
        await self._set_status(cluster_objects.node(node), conditions=conditions)
        await self._controller.ask()

    async def _add_policy(self, number: int) -> None:
        """It selects a Pod of the first node."""
        await self._store.create(
            cluster_objects.policy(f"new-{number}", cluster_objects.vpcs_of(0)[0], 81 + number)
        )

    async def _add_node_port(self, number: int) -> None:
        await self._store.create(
            cluster_objects.node_port(f"new-{number}", cluster_objects.EXPOSED[0], 10 + number)
        )

    async def _join(self, node: int) -> None:
        manifest = realistic_nodes.manifest(cluster_objects.node(node))
        await self._connection.request("POST", "/api/v1/nodes", manifest)
        await self._controller.ask()

    async def _set_status(self, resource: res.Resource, **status: object) -> None:
        path = paths.item(type(resource), resource.name, resource.namespace)
        await self._connection.request("PATCH", f"{path}/status", {"status": status}, content_type=MERGE)

    # Measuring

    async def _delay(self, number: int) -> float:
        """Create a Pod that all nodes can reach; return the seconds until the last node knows its address."""
        pod = cluster_objects.pod(
            f"timed-{number}", cluster_objects.PROVIDER, self._nodes
        )  # on a node that has just joined
        self._light_nodes.expect(pod.name)
        began = time.monotonic()
        interface = await self._create(pod)
        await self._ask_nodes(f"await {pod.subnet} {interface.status.address}")
        await until(lambda: len(self._light_nodes.reached) == self._nodes)
        return time.monotonic() - began

    async def _policy_check(self) -> float:
        """Return the seconds of the request that a node makes before it connects a new Pod."""
        await self._report(0)  # after a write, the API server must ask etcd whether its cache is current
        began = time.monotonic()
        await self._store.versions(res.NetworkPolicy, cluster_objects.vpcs_of(0)[0])
        return time.monotonic() - began

    async def _ask_nodes(self, command: str) -> None:
        await asyncio.gather(*(daemon.ask(command) for daemon in self._daemons.values()))

    async def _step(self, name: str, change: Callable[[int], Awaitable[None]], nodes: Sequence[int]) -> None:
        for node in nodes:
            await change(node)
        await self._record(name, len(nodes))

    async def _record(self, name: str, changes: int) -> None:
        before, self._last = self._last, await self._settled()
        for key, value in self._last.items():
            self._found[f"{name}.{key}"] = (value - before.get(key, 0)) / changes

    async def _settled(self) -> dict[str, float]:
        """Return all counters, when events and calls have stopped."""
        now = await self._counters()
        while True:
            await asyncio.sleep(_QUIET_S)
            before, now = now, await self._counters()
            if all(now[key] == before.get(key) for key in now if key.endswith(("events", "calls"))):
                return now

    async def _counters(self) -> dict[str, float]:
        """`node`: the mean of the full nodes. `node0`: the first of them. `all`: the sum of all nodes."""
        found: dict[str, float] = {f"all.{key}": value for key, value in self._light_nodes.counts.items()}
        controller, *nodes = await asyncio.gather(
            *(each.ask() for each in (self._controller, *self._daemons.values()))
        )
        for who, answers in (("controller", [controller]), ("node", nodes), ("node0", nodes[:1])):
            total: Counter[str] = Counter()
            for answer in answers:
                total.update(answer | {"watches": len(answer["watches"])})
            found |= {f"{who}.{key}": value / len(answers) for key, value in total.items()}
        return found
