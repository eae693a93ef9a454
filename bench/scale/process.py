"""The controllers, or one full node, in a process of their own: so CPU time and memory are theirs alone.

The process reads commands from its standard input, and answers each with its counters when it is idle.
"""

from __future__ import annotations

import asyncio
import json
import math
import mmap
import sys
import time
import zlib
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from contextlib import ExitStack, asynccontextmanager
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

from aiohttp import ClientResponse, StreamReader

from bench.model import ROOT, BenchError
from bench.scale import cluster_objects
from bench.scale.fake_kernel import fake_kernel, new_plane
from juneau.base import python_gc_tuning
from juneau.base.asyncio_helpers import until
from juneau.control.controllers.bootstrap import CONTROLLERS
from juneau.control.controllers.manager import Manager
from juneau.control.controllers.readiness_events import ConditionEventRecorder
from juneau.control.store import cached_objects
from juneau.control.store.client import ApiStore
from juneau.control.store.cluster_connection import ClusterConnection
from juneau.node.node import Node
from juneau.node.sync.reconciler import NodeReconciler
from juneau.packetplane.bpf import abi

CONTROLLER: Final = "controller"


class Process:
    """The simulator's handle of such a process."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        assert process.stdin is not None
        assert process.stdout is not None
        self._commands, self._answers = process.stdin, process.stdout

    async def ask(self, command: str = "count") -> dict[str, Any]:
        self._commands.write(f"{command}\n".encode())
        line = await self._answers.readline()
        if not line:
            raise BenchError(f"{command}: a process of the simulator has ended (see its error above)")
        return dict(json.loads(line))


@asynccontextmanager
async def started(kubeconfig: Path, name: str) -> AsyncIterator[Process]:
    """`name`: of a node, or CONTROLLER."""
    pipe = asyncio.subprocess.PIPE
    command = "setpriv", "--pdeathsig", "KILL", sys.executable, "-m", __name__, str(kubeconfig), name
    process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, cwd=ROOT)
    try:
        yield Process(process)
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


class _Metered(ClusterConnection):
    def __init__(self, kubeconfig: Path) -> None:
        super().__init__(kubeconfig)
        self._counts = Counter(calls=0, events=0, objects=0)
        self._bodies: list[StreamReader] = []
        self._watches: list[tuple[str, Mapping[str, str]]] = []

    def counters(self) -> dict[str, Any]:
        received = sum(body.total_bytes for body in self._bodies)
        return {**self._counts, "bytes": received, "watches": self._watches}

    async def _send(self, *arguments: Any, **options: Any) -> ClientResponse:
        self._counts["calls"] += 1
        response = await super()._send(*arguments, **options)
        self._bodies.append(response.content)
        return response

    async def request(self, *arguments: Any, **options: Any) -> Any:
        answer = await super().request(*arguments, **options)
        self._counts["objects"] += len(answer.get("items") or ())
        return answer

    async def watch(self, path: str, query: Mapping[str, str]) -> AsyncGenerator[Any, None]:
        self._watches.append((path, query))
        try:
            async for event in super().watch(path, {**query, "timeoutSeconds": "3600"}):
                self._counts["events"] += event["type"] != "BOOKMARK"
                yield event
        finally:
            self._watches.remove((path, query))


class _Controllers:
    def __init__(self, store: ApiStore, connection: _Metered) -> None:
        self._events = ConditionEventRecorder(connection, CONTROLLER)
        self._manager = Manager(store, CONTROLLERS, cluster_objects.INSTALLATION, self._events.on_change)

    async def run(self) -> None:
        await asyncio.gather(self._manager.run(), self._events.run())

    async def do(self, command: str) -> dict[str, float]:
        await self._manager.informer.wait_synced()
        await until(lambda: self._manager.is_idle)
        return {}


class _FullNode:
    def __init__(self, store: ApiStore, name: str, stack: ExitStack) -> None:
        self._maps = stack.enter_context(fake_kernel())
        stack.enter_context(patch("socket.if_nametoindex", lambda name: zlib.crc32(name.encode()) >> 1))
        stack.enter_context(patch("juneau.node.sync.reconciler._REPAIR_S", math.inf))  # measured on its own
        plane = new_plane(self._maps, **{spec.name: spec.max_entries for spec in abi.MAPS})
        self._node = Node(plane)
        self._reconciler = NodeReconciler(store, self._node, name, only_used=True)
        self.run = self._reconciler.run

    async def do(self, command: str) -> dict[str, float]:
        await self._reconciler.wait_synced()
        match command.split():
            case ["compare"]:
                await self._reconciler._resync("compare the maps")
            case ["await", subnet, address]:
                key = abi.ArpKey(self._node.view.subnets[subnet].vni, IPv4Address(address).packed).pack()
                await until(lambda: key in self._maps[abi.ARP_TABLE.name].held)
        await until(lambda: self._reconciler.progress()["idle"])
        return {"entries": sum(len(each.held) for each in self._maps.values())}


def _resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * mmap.PAGESIZE


async def _main(kubeconfig: str, name: str) -> None:
    connection = _Metered(Path(kubeconfig))
    trim_pod = cached_objects.for_controller if name == CONTROLLER else cached_objects.for_node
    async with ApiStore(connection, trim_pod=trim_pod) as store, asyncio.TaskGroup() as group:
        with ExitStack() as stack:
            # A timer's requests would count for whichever change is being measured.
            stack.enter_context(patch("juneau.control.store.informer._CRD_POLL_S", math.inf))
            role = _Controllers(store, connection) if name == CONTROLLER else _FullNode(store, name, stack)
            if name != CONTROLLER:
                stack.enter_context(python_gc_tuning.rare_collections())  # as the node daemon does
            cpu, resident = time.process_time(), _resident_bytes()
            running = group.create_task(role.run())
            while command := await asyncio.to_thread(sys.stdin.readline):
                found = await role.do(command)
                found |= {"cpu": time.process_time() - cpu, "memory": _resident_bytes() - resident}
                print(json.dumps(found | connection.counters()), flush=True)
            running.cancel()


if __name__ == "__main__":
    asyncio.run(_main(*sys.argv[1:]))
