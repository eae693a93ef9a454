"""A control plane in memory, and a node that watches its store."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, cast

from juneau.control import manifest_reader
from juneau.control.api import resources as res
from juneau.control.api.admission import Admission
from juneau.control.api.cluster_settings import Installation
from juneau.control.apply import apply
from juneau.control.controllers.bootstrap import CONTROLLERS, bootstrap
from juneau.control.controllers.manager import Manager
from juneau.control.store.embedded import EmbeddedStore
from juneau.node.node import Node
from juneau.node.sync.reconciler import NodeReconciler
from tests.manifests.manifest_text import ours
from tests.node.recording_plane import RecordingPlane
from tests.timing.waiting import until

SLICE = """
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: web-1, labels: {kubernetes.io/service-name: web}}
endpoints:
- {addresses: [10.244.0.9], conditions: {ready: true}}
- {addresses: [169.254.169.254]}
- {addresses: [wrong]}
ports: [{port: 8080}]
"""


class Delayed:
    """A store that reports nothing about one kind until it is `released`."""

    def __init__(self, store: EmbeddedStore, kind: type[res.Resource]) -> None:
        self._store, self._kind, self.released = store, kind, asyncio.Event()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    async def watch(self, kind: type[Any], version: int, selector: Any) -> AsyncIterator[Any]:
        if kind is self._kind:
            await self.released.wait()
        async for event in self._store.watch(kind, version, selector):
            yield event


class ControlPlane:
    def __init__(self, installation: Installation | None = None) -> None:
        self.installation = installation or Installation()
        self.store = EmbeddedStore(Admission(self.installation))
        self.plane = RecordingPlane()
        self.controllers = asyncio.create_task(asyncio.sleep(0))

    async def apply(self, *documents: str) -> None:
        for manifest in manifest_reader.parse("---\n".join(documents)):
            await apply(self.store, manifest.resource)

    def start_controllers(self) -> None:
        self.controllers = asyncio.create_task(Manager(self.store, CONTROLLERS, self.installation).run())

    async def stop_controllers(self) -> None:
        self.controllers.cancel()
        await asyncio.wait([self.controllers])


@asynccontextmanager
async def world(
    kind: type[res.Resource] | None = None, installation: Installation | None = None
) -> AsyncIterator[tuple[ControlPlane, Node, Delayed]]:
    made = ControlPlane(installation)
    await bootstrap(made.store, made.installation)
    made.start_controllers()
    node = Node(cast(Any, made.plane))
    store = Delayed(made.store, kind or res.Node)
    reconciler = NodeReconciler(cast(Any, store), node, "here", tenancy=made.installation.tenancy)
    following = asyncio.create_task(reconciler.run())
    try:
        await until(lambda: reconciler.progress()["idle"])
        yield made, node, store
    finally:
        following.cancel()
        await asyncio.wait([following])
        await made.stop_controllers()
        await node.close()


async def connect(made: ControlPlane, name: str) -> None:
    """Write the NetworkEndpoint of a Pod that exists, as the CNI service does."""
    uid = (await made.store.get(res.Pod, name, "default")).metadata.uid
    spec = f"""{{nodeName: here, subnet: a, address: 10.80.0.5, macAddress: "02:00:00:00:00:05",
        hostInterface: {name}, podRef: {{name: {name}, uid: {uid}, interface: eth0}}}}"""
    await made.apply(ours("NetworkEndpoint", name, spec))
