"""A lab's control plane: an in-memory store, juneau's controllers, and emulations of Kubernetes' own."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from aiohttp import web

from juneau.base.asyncio_helpers import in_thread, until
from juneau.control.api import resources as res
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.manifest.manifest_errors import Manifest
from juneau.control.api.manifest.manifest_order import in_creation_order
from juneau.control.apply import apply
from juneau.control.controllers.bootstrap import CONTROLLERS, bootstrap
from juneau.control.controllers.manager import Manager
from juneau.control.store.embedded import EmbeddedStore
from juneau.control.store.interface import Refused
from juneau.control.store.server import ApiServer
from juneau.lab.kube.pod_service_emulation import (
    API_PORT,
    NODE,
    EndpointSliceController,
    LabAdmission,
    api_service,
)
from juneau.lab.kube.workload_controllers import WorkloadController
from juneau.lab.kubelet.runtime import PodRuntime
from juneau.lab.network import node_host_network
from juneau.lab.network.slirp_egress import NoUplinkAdmission
from juneau.lab.settings import LabSettings
from juneau.lab.state import StateDir

log = logging.getLogger(__name__)

_RESTART_S: Final = 0.5
_IPAM_S: Final = 20.0


class LabStore(EmbeddedStore):
    """A lab's object store.

    Like a cluster's webhook, it delays the creation of a Pod until the virtual services of the Pod's Subnet,
    such as DNS, have addresses. If they still have none once the controllers are idle, or after 20 seconds,
    it refuses the Pod.
    """

    def __init__(self, admission: LabAdmission, settled: Callable[[], Awaitable[None]]) -> None:
        super().__init__(admission)
        self._too_early = partial(admission.too_early, self.objects)
        self._settled = settled

    async def create(self, resource: res.R, manager: str = "") -> res.R:
        if self._too_early(resource):
            with suppress(TimeoutError):
                await asyncio.wait_for(self._settled(), _IPAM_S)
            cause = self._too_early(resource)
            if cause:
                raise Refused(cause)
        return await super().create(resource, manager)


class ControlPlane:
    """The store, the controllers and the API servers of a lab. Call `start` once, and `close` in any case."""

    def __init__(self, found: Installation, settings: LabSettings, state: StateDir) -> None:
        admission = LabAdmission(found) if settings.uplink else NoUplinkAdmission(found)
        self.store: EmbeddedStore = LabStore(admission, lambda: self._managers[0].settled(self.store.latest))
        self._installation = found
        own = partial(PodRuntime, settings=settings, state=state, stored=self.store.objects)
        self._managers = (
            Manager(self.store, CONTROLLERS, found),
            Manager(self.store, (EndpointSliceController, own), found),
        )
        runtime: Any = self._managers[1].controllers["Pod"]
        self.runtime: PodRuntime = runtime
        self._workloads = WorkloadController(self.store, self.runtime.follow_configuration)
        self._running: list[asyncio.Task[None]] = []
        self._lab = settings.name
        self._servers: list[ApiServer] = []

    async def start(self, path: Path, routes: Sequence[web.RouteDef] = ()) -> None:
        """Start the controllers, an API server on the Unix socket `path`, and a read-only one at the node's
        IP address.

        The server on the Unix socket also serves the extra `routes`.
        """
        await bootstrap(self.store, self._installation)
        address = res.NodeAddress(type="InternalIP", address=str(node_host_network.ADDRESS))
        node = await self.store.create(res.Node(metadata=res.ObjectMeta(name=NODE)))
        await self.store.update_status(
            node.model_copy(update={"status": res.NodeStatus(addresses=[address])})
        )
        for resource in api_service(address.address):
            await self.store.create(resource)
        self._running = [asyncio.create_task(keep_running(manager)) for manager in self._managers]
        self._running.append(asyncio.create_task(self._workloads.run()))
        self._servers = [ApiServer(self.store, routes), ApiServer(self.store, read_only=True)]
        await self._servers[0].start(path)
        await self._servers[1].start_on(
            await in_thread(partial(node_host_network.listen, self._lab, API_PORT))
        )

    async def create(self, manifests: Sequence[Manifest]) -> None:
        for manifest in in_creation_order(manifests):
            await apply(self.store, manifest.resource)

    @property
    def is_making_pods(self) -> bool:
        return not self._workloads.is_idle

    async def settled(self) -> None:
        """Wait until the controllers have nothing left to do."""
        for _ in range(2):  # twice, because one controller's writes may trigger another
            await until(lambda: self._workloads.is_idle)
            for manager in self._managers:
                await manager.settled(self.store.latest)

    async def close(self) -> None:
        for server in self._servers:
            await server.stop()
        for task in self._running:
            task.cancel()
        if self._running:
            await asyncio.wait(self._running)
        await self.runtime.stop()


async def keep_running(manager: Manager) -> None:
    """Run the manager's controllers until cancelled. After a crash, log the exception and restart them."""
    while True:
        try:
            await manager.run()
        except Exception:
            log.exception("the controllers crashed, and are restarted")
        await asyncio.sleep(_RESTART_S)
