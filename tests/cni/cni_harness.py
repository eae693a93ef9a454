"""A node daemon with a store and controllers in this process, and sandboxes as containerd makes them."""

from __future__ import annotations

import asyncio
import fcntl
import json
import os
import secrets
import subprocess
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Final

from juneau.base.asyncio_helpers import in_thread
from juneau.control import manifest_reader
from juneau.control.api import resources as res
from juneau.control.api.admission import Admission
from juneau.control.api.cluster_settings import Installation
from juneau.control.apply import apply
from juneau.control.controllers.bootstrap import CONTROLLERS, bootstrap
from juneau.control.controllers.manager import Manager
from juneau.control.store.embedded import EmbeddedStore
from juneau.lab.network import namespaces, node_host_network
from juneau.lab.pods.launch_plan import netns_prefix, node_netns
from juneau.node.cni.settings import CniSettings
from juneau.node.daemon import Daemon, DaemonSettings
from juneau.packetplane.types import PlaneSettings
from tests.cni.fake_node import NETWORK, FakeNode
from tests.timing.waiting import WAIT_TIMEOUT_S, until

NODE: Final = "here"


class CniHarness:
    def __init__(self, node: FakeNode, timeout_s: float) -> None:
        self.node = node
        self.name = f"t{secrets.token_hex(4)}"
        self.installation = Installation()
        self.store = EmbeddedStore(Admission(self.installation))
        plane = PlaneSettings(tap_name=f"jsvc-{self.name}", pin_path=f"/sys/fs/bpf/juneau-{self.name}")
        cni = CniSettings(
            conf_dir=node.directory,
            bin_dir=node.directory,
            plugin=node.program,
            socket=node.directory / "cni.sock",
            records=node.directory / "records",
            timeout_s=timeout_s,
        )
        node.settings = cni
        (cni.conf_dir / "10-cluster.conflist").write_text(json.dumps(NETWORK))
        host = namespaces.path(node_netns(self.name))
        self.settings = DaemonSettings(NODE, node.directory / "node.sock", plane, host, cni=cni)
        self._controllers: asyncio.Task[None] | None = None
        self.daemon: Daemon | None = None

    async def start(self) -> None:
        """Start the daemon, perhaps again."""
        self.daemon = Daemon(self.settings, self.store)
        await self.daemon.start()

    async def stop(self, *, keep: bool = True) -> None:
        daemon, self.daemon = self.daemon, None
        if daemon is not None:
            await daemon.close(keep_kernel_state=keep)

    async def apply(self, *documents: str) -> None:
        for manifest in manifest_reader.parse("---\n".join(documents)):
            await apply(self.store, manifest.resource)

    def start_controllers(self) -> None:
        self._controllers = asyncio.create_task(Manager(self.store, CONTROLLERS, self.installation).run())

    async def stop_controllers(self) -> None:
        if self._controllers is not None:
            self._controllers.cancel()
            await asyncio.wait([self._controllers])

    # Operations of the container runtime

    async def sandbox(self, container: str) -> None:
        await in_thread(partial(namespaces.create, self._netns(container)))

    async def end(self, container: str) -> None:
        """Remove the network namespace, as containerd does after DEL."""
        await in_thread(partial(namespaces.remove, self._netns(container)))

    async def call(
        self,
        command: str,
        container: str,
        pod: str = "",
        ports: Sequence[int] = (),
        *,
        as_docker: bool = False,
    ) -> dict[str, Any]:
        """Call the plugin for a container of `pod`, and return what it prints."""
        found = self.store.objects.get(res.Pod, pod, "default")
        variables = {"CNI_CONTAINERID": container, "CNI_NETNS": str(namespaces.path(self._netns(container)))}
        if found is not None:
            names = {"K8S_POD_NAMESPACE": "default", "K8S_POD_NAME": pod, "K8S_POD_UID": found.metadata.uid}
            variables["CNI_ARGS"] = ";".join(f"{key}={value}" for key, value in names.items())
        notes = found.metadata.annotations if found else {}
        if as_docker:  # cri-dockerd passes neither annotations nor the uid
            notes, variables["CNI_ARGS"] = None, f"K8S_POD_NAMESPACE=default;K8S_POD_NAME={pod}"
        done = await asyncio.to_thread(
            partial(self.node.call, command, notes, variables=variables, ports=ports)
        )
        assert (done.returncode != 0) == ("code" in done.stdout), done
        answer: dict[str, Any] = json.loads(done.stdout or "{}")
        return answer

    async def inside(self, container: str, *command: str) -> subprocess.CompletedProcess[str]:
        full = ["nsenter", f"--net={namespaces.path(self._netns(container))}", *command]
        return await asyncio.to_thread(
            partial(subprocess.run, full, capture_output=True, text=True, timeout=WAIT_TIMEOUT_S)
        )

    # Inspection

    @property
    def endpoints(self) -> list[res.NetworkEndpoint]:
        return self.store.objects.all(res.NetworkEndpoint)

    @property
    def records(self) -> list[str]:
        return sorted(path.name for path in self.node.settings.records.iterdir())

    def _netns(self, container: str) -> str:
        return f"{netns_prefix(self.name)}{container}"

    async def close(self) -> None:
        await self.stop(keep=False)
        await self.stop_controllers()
        for name in namespaces.names(netns_prefix(self.name)):
            await in_thread(partial(namespaces.remove, name))


@asynccontextmanager
async def cni_harness(node: FakeNode, timeout_s: float = 60) -> AsyncIterator[CniHarness]:
    world = CniHarness(node, timeout_s)
    lock = os.open(__file__, os.O_RDONLY)
    try:
        # One at a time: a daemon removes the interfaces of Pods for which it has no record.
        await asyncio.to_thread(fcntl.flock, lock, fcntl.LOCK_EX)
        await in_thread(partial(node_host_network.make, world.name, world.installation.pod_cidr))
        await bootstrap(world.store, world.installation)
        world.start_controllers()
        await world.start()
        daemon = world.daemon
        assert daemon is not None
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            await until(lambda: daemon.progress()["idle"])
            yield world
    finally:
        try:
            await world.close()
        finally:
            os.close(lock)


async def start(world: CniHarness, container: str, name: str) -> str:
    """Connect a Pod. Return its address."""
    await world.sandbox(container)
    result = await world.call("ADD", container, name)
    assert "ips" in result, result
    return str(result["ips"][0]["address"]).partition("/")[0]


async def pings(world: CniHarness, container: str, address: str) -> bool:
    return (await world.inside(container, "ping", "-c1", "-W30", address)).returncode == 0
