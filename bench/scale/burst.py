"""Bursts of Pods on a real control plane with a scheduler.

Each burst has a new `juneau controller`, which runs behind a proxy that adds latency. This
process creates and deletes the Pods, and does what kubelets and node daemons would do. No webhook runs.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

from bench.scale import api_server, cluster_objects, controller_process, latency, realistic_pods
from bench.scale.controller_process import Controller
from e2e.control_plane import ControlPlane
from juneau.control.api import generated_names
from juneau.control.api import resources as res
from juneau.control.api.graph.object_index import Objects
from juneau.control.store import paths
from juneau.control.store.api_requests import MERGE, Connection
from juneau.control.store.client import ApiStore
from juneau.control.store.cluster_connection import ClusterConnection

_LATENCY_S: Final = 0.02
_NODES: Final = 20
_SINGLE_STARTS: Final = 15
_CLIENTS: Final = 20
"""The number of Pods that are created or deleted at once, and that are started at once."""
_TIMEOUT_S: Final = 3000.0
_UNTHROTTLED: Final = ("--kube-api-qps=1000", "--kube-api-burst=1000")


class Burst(NamedTuple):
    pods: int
    is_crowded: bool = False
    """Whether the Subnet has addresses for only about half of the Pods, and a DNSRecord selects them all."""
    with_details: bool = False
    """Whether single starts and the size of the caches are measured too."""
    counts_calls: bool = False
    """Whether the controller runs under a profiler, which counts its function calls but slows it."""

    def __str__(self) -> str:
        parts = [f"{self.pods:,} Pods"]
        if self.is_crowded:
            parts.append("full Subnet")
        if self.counts_calls:
            parts.append("profiled")
        return ", ".join(parts)


async def measure(binaries: Path, bursts: Sequence[Burst]) -> AsyncIterator[tuple[Burst, dict[str, float]]]:
    """Yield each burst with its figures, in seconds, bytes and counts for one Pod."""
    with api_server.started(binaries, Objects()) as plane:
        _start_kubernetes(plane)
        connection = ClusterConnection(plane.admin)
        async with connection, latency.proxy(plane.port, _LATENCY_S) as port:
            for number in range(_NODES):
                await _add_node(connection, number)
            for number, burst in enumerate(bursts):
                name = f"burst-{number}"
                await connection.request(
                    "POST", "/api/v1/namespaces", {"metadata": {"name": f"{name}-lease"}}
                )
                running = controller_process.started(
                    plane, port, f"{name}-lease", counts_calls=burst.counts_calls
                )
                async with (
                    asyncio.timeout(_TIMEOUT_S),
                    running as controller,
                    _kubelets(connection) as kubelets,
                ):
                    found = await _Run(connection, controller, kubelets).measure(name, burst)
                yield burst, found


def _start_kubernetes(plane: ControlPlane) -> None:
    """Start the scheduler and the garbage collector, and allow the controller everything."""
    options = (f"--kubeconfig={plane.admin}", "--secure-port=0", "--leader-elect=false", *_UNTHROTTLED)
    plane.run("kube-scheduler", *options)
    plane.run("kube-controller-manager", "--controllers=garbage-collector-controller", *options)
    group = f"--group={controller_process.GROUP}"
    plane.kubectl("create", "clusterrolebinding", "juneau", "--clusterrole=cluster-admin", group)


async def _add_node(connection: Connection, number: int) -> None:
    node = cluster_objects.node(number).to_json()
    node["status"]["allocatable"] = {"cpu": "1000", "memory": "1000Gi", "pods": "10000"}
    await connection.request("POST", paths.collection(res.Node), node)
    path = paths.item(res.Node, cluster_objects.node_name(number), "")
    await connection.request("PATCH", path, {"spec": {"taints": None}}, content_type=MERGE)  # not-ready


class _Kubelets:
    """Starts each Pod that has a node and an address."""

    def __init__(self, connection: Connection) -> None:
        self.addressed: dict[str, dict[str, float]] = {}
        """The time at which each Pod got its address, by namespace and name."""
        self.running: dict[str, set[str]] = {}
        """The Pods that have become ready, by namespace."""
        self._connection = connection
        self._store = ApiStore(connection)
        self._starting = asyncio.Semaphore(_CLIENTS)

    async def run(self) -> None:
        seen: set[str] = set()
        version = await self._store.current_version(res.NetworkInterface)
        async with asyncio.TaskGroup() as group:
            while True:
                async for event in self._store.watch(res.NetworkInterface, version):
                    version = event.resource_version
                    found = event.resource
                    if found is None or not found.status.address:
                        continue
                    times = self.addressed.setdefault(found.namespace, {})
                    times.setdefault(found.spec.pod_ref.name, time.monotonic())
                    if found.spec.node_name and found.metadata.uid not in seen:
                        seen.add(found.metadata.uid)
                        group.create_task(self._start(found))

    async def _start(self, interface: res.NetworkInterface) -> None:
        name = interface.spec.pod_ref.name
        path = paths.item(res.Pod, name, interface.namespace) + "/status"
        async with self._starting:
            endpoint = await self._store.create(cluster_objects.network_endpoint(interface))
            await self._store.update_status(cluster_objects.connected(endpoint))
            for is_ready in (False, True):
                status = realistic_pods.status(interface.status.address, is_ready=is_ready)
                await self._connection.request("PATCH", path, {"status": status}, content_type=MERGE)
        self.running.setdefault(interface.namespace, set()).add(name)


@asynccontextmanager
async def _kubelets(connection: Connection) -> AsyncIterator[_Kubelets]:
    kubelets = _Kubelets(connection)
    async with asyncio.TaskGroup() as group:
        task = group.create_task(kubelets.run())
        yield kubelets
        task.cancel()


class _Tenant:
    """A namespace, a Vpc and a Subnet, all with one name."""

    def __init__(self, connection: Connection, kubelets: _Kubelets, name: str) -> None:
        self.name = name
        self.addressed = kubelets.addressed.setdefault(name, {})
        self.running = kubelets.running.setdefault(name, set())
        self._connection = connection
        self._store = ApiStore(connection)
        self._owner: dict[str, Any] = {}
        self._numbers = count()

    async def create(self, prefix: int) -> None:
        name = self.name
        request = self._connection.request
        await request("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
        await request("POST", f"/api/v1/namespaces/{name}/serviceaccounts", {"metadata": {"name": "default"}})
        owners = f"/apis/apps/v1/namespaces/{name}/replicasets"
        self._owner = await request("POST", owners, realistic_pods.replica_set())
        await self._add(res.Vpc, {})
        await self._add(res.Subnet, {"vpc": name, "cidr": f"10.80.0.0/{prefix}"})
        while not (await self._store.get(res.Subnet, name)).status.is_true("Ready"):  # noqa: ASYNC110
            await asyncio.sleep(0.2)

    async def add_record(self) -> None:
        source = {"podSelector": {"namespace": self.name, "selector": {"matchLabels": realistic_pods.LABELS}}}
        await self._add(res.DNSZone, {"vpc": self.name, "domain": "shop.internal"})
        await self._add(res.DNSRecord, {"zone": self.name, "name": "www", "sources": [source]})

    async def _add(self, kind: type[res.Resource], spec: dict[str, Any]) -> None:
        await self._store.create(kind.model_validate({"metadata": {"name": self.name}, "spec": spec}))

    async def pool(self) -> res.AllocationPoolStatus:
        return (await self._store.get(res.AllocationPool, generated_names.subnet_pool(self.name))).status

    def new_name(self) -> str:
        return f"shop-6d4cf56db6-{next(self._numbers):05}"

    async def add_pod(self, name: str) -> None:
        pod = realistic_pods.pod(name, self.name, self._owner)
        await self._connection.request("POST", paths.collection(res.Pod, self.name), pod)

    async def start_one(self) -> float:
        """Start a Pod, and return the seconds until it had its address."""
        name = self.new_name()
        began = time.monotonic()
        await self.add_pod(name)
        await _until(lambda: name in self.running)
        return self.addressed[name] - began

    async def delete_pod(self, name: str) -> None:
        await self._connection.request(
            "DELETE", paths.item(res.Pod, name, self.name), {"gracePeriodSeconds": 0}
        )

    async def delete_pods(self, names: Iterable[str], allocated: int) -> None:
        """Delete Pods, and wait until only `allocated` addresses of the Subnet are in use."""
        await _for_each(self.delete_pod, names)
        while (await self.pool()).allocated > allocated:  # noqa: ASYNC110
            await asyncio.sleep(0.2)


class _Run:
    def __init__(self, connection: Connection, controller: Controller, kubelets: _Kubelets) -> None:
        self._connection = connection
        self._controller = controller
        self._kubelets = kubelets
        self._found: dict[str, float] = {}
        self._last: dict[str, float] = {}

    async def measure(self, name: str, burst: Burst) -> dict[str, float]:
        """Run a burst and its deletion."""
        tenant = _Tenant(self._connection, self._kubelets, name)
        other = _Tenant(self._connection, self._kubelets, f"{name}-other")
        await tenant.create(32 - round(math.log2(burst.pods / 2)) if burst.is_crowded else 16)
        await other.create(24)
        if burst.is_crowded:
            await tenant.add_record()
        self._last = await self._controller.counters()
        empty = await tenant.pool()
        alive = await self._start_all(tenant, other, burst.pods, empty.capacity - empty.allocated)
        await self._record("start", burst.pods + 1)
        if burst.with_details and not burst.counts_calls:
            for role in ("controller", "webhook"):
                self._found[f"cached.{role}"] = await self._controller.cached_bytes(role)
            self._last = await self._controller.counters()
        await tenant.delete_pods(alive, empty.allocated)
        await self._record("delete", len(alive))
        if burst.with_details:
            self._found["single.address"] = median([await other.start_one() for _ in range(_SINGLE_STARTS)])
            await self._record("single", _SINGLE_STARTS)
        await other.delete_pods(other.running, empty.allocated)
        return self._found

    async def _start_all(self, tenant: _Tenant, other: _Tenant, pods: int, free: int) -> list[str]:
        """Start a burst, and in the middle of it a Pod of `other`. Return the Pods that exist afterwards.

        Whenever the Subnet is full, the running Pods are deleted, so that others get their addresses.
        """
        names = [tenant.new_name() for _ in range(pods)]
        began = time.monotonic()
        await _for_each(tenant.add_pod, names[: pods // 2])
        beside = asyncio.create_task(other.start_one())
        await _for_each(tenant.add_pod, names[pods // 2 :])
        self._found["created"] = time.monotonic() - began
        deleted: set[str] = set()
        while len(deleted) + free < pods:
            await _until(lambda: len(tenant.running) == len(deleted) + free)
            running = tenant.running - deleted
            await _for_each(tenant.delete_pod, running)
            deleted.update(running)
        await _until(lambda: len(tenant.running) == pods)
        self._found["first"] = min(tenant.addressed.values()) - began
        self._found["last"] = max(tenant.addressed.values()) - began
        self._found["beside"] = await beside
        return [name for name in names if name not in deleted]

    async def _record(self, step: str, pods: int) -> None:
        before = self._last
        self._last = await self._controller.counters()
        for key, value in self._last.items():
            self._found[f"{step}.{key}"] = (value - before[key]) / pods


async def _for_each(request: Callable[[str], Awaitable[None]], names: Iterable[str]) -> None:
    left = iter(list(names))

    async def client() -> None:
        for name in left:
            await request(name)

    await asyncio.gather(*(client() for _ in range(_CLIENTS)))


async def _until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110
        await asyncio.sleep(0.05)
