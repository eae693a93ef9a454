"""The node daemon's part for Pods that the kubelet starts: serves the CNI plugin, and keeps it installed."""

from __future__ import annotations

import asyncio
import socket
from functools import partial

from juneau.control.api.resources import Key
from juneau.control.store.interface import Store
from juneau.node.cni.container_records import Records
from juneau.node.cni.install import Installer
from juneau.node.cni.pod_setup import Attachments
from juneau.node.cni.server import CniServer
from juneau.node.cni.settings import CniSettings
from juneau.node.node import Node
from juneau.node.sync.reconciler import NodeReconciler
from juneau.services.metrics import Family


class CniService:
    """The CNI server with its background tasks. Call `start` once, and `stop` in any case."""

    def __init__(
        self, settings: CniSettings, store: Store, reconciler: NodeReconciler, *, node: str, mtu: int
    ) -> None:
        """`node` is the name of this machine's Node, and `mtu` is that of the Pods' interfaces."""
        self._settings = settings
        self._reconciler = reconciler
        records = Records(settings.records)
        self._attachments = Attachments(
            store, reconciler, node, records, mtu=mtu, timeout_s=settings.timeout_s
        )
        self.server = CniServer(self._attachments)
        self._node_key = Key("Node", node)
        self._installer = Installer(settings)
        self._tasks: list[asyncio.Task[None]] = []

    @property
    def problem(self) -> str:
        """Why Pods of VPCs could start on the cluster network, or "" if they cannot."""
        return self._installer.problem

    def report_to(self, node: Node) -> None:
        """Show the problems of the installation in the node's Events and metrics."""
        self._installer.warn = partial(node.events.warn, self._node_key)
        node.collectors["cni"] = self._families

    def _families(self) -> list[Family]:
        text = "Times that another program has removed juneau's CNI configuration."
        return [Family.single("cni_configuration_removals_total", text, self._installer.removals)]

    def start(self, listener: socket.socket | None = None) -> None:
        self.server.start(self._settings.socket, listener)
        self._tasks = [
            asyncio.create_task(self._attachments.run(), name="remove leftover interfaces"),
            asyncio.create_task(self._install(), name="install the CNI plugin"),
        ]

    async def stop(self) -> None:
        """Stop serving.

        The plugin stays installed: it works without the daemon, except for new Pods of VPCs.
        """
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)
        await self.server.stop()

    async def _install(self) -> None:
        await self._reconciler.wait_synced()
        await self._installer.run()
