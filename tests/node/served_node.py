"""A node whose services run in the test's process, so that a test needs no root and can look at them.

The node's changes reach a real `ViewReplica` and `ServiceManager`, and their requests a real
`AddressAssignments`. Only the process and its channel are left out. One difference follows: a request that
the node refuses raises in the service's registry, while a real process gets no reply.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator

from juneau.base.asyncio_helpers import first_of
from juneau.base.time_slices import paced
from juneau.node.node import Node
from juneau.node.workers.address_assignments import AddressAssignments
from juneau.packetplane.plane import PacketPlane
from juneau.worker.host.registry import Registry
from juneau.worker.host.service_manager import ServiceManager
from juneau.worker.process.built_in_process import BuiltInProcess
from juneau.worker.process.metrics_collector import MetricsCollector
from juneau.worker.process.stacks import Stacks
from juneau.worker.process.view_replica import ViewReplica
from juneau.worker_protocol.messages import ViewFields
from juneau.worker_protocol.package_metrics import Quota
from juneau.worker_protocol.worker_metrics import counters_of


class _Requests:
    """The registry's `VipMaps`."""

    def __init__(self, assignments):
        self.add_vip = self.bind_service = assignments.assign
        self.remove_vip = self.unbind_service = assignments.unassign


class ServiceProcess(BuiltInProcess):
    """The process of the built-in services, which uses the plane's TAP and sockets in place of its own."""

    def __init__(self, plane, assignments, services):
        self.stacks = Stacks(
            asyncio.get_running_loop(),
            lambda: plane.link,
            plane.send,
            lambda vpc_id, ip: None,
            answers_everywhere=True,
        )
        self.registry = Registry(
            _Requests(assignments),
            self.stacks.get,
            kernel_dns_cache=plane.dns_cache if plane.settings.kernel_dns_cache else None,
            name_grants=plane.name_grants,
        )
        self.host = ServiceManager(self.registry, services)
        self.replica = ViewReplica(self.host, self.stacks, self._on_changes_applied)
        self.replica.on_subnets = self._update_gateways
        self._gateways = {}
        self._counters = Counter()
        self._collector = MetricsCollector(Quota())
        if isinstance(plane, PacketPlane):
            plane._dispatcher.receiver = self._receiver

        self._changes_sent = 0
        self._is_idle = asyncio.Event()
        self._is_idle.set()
        self._running = asyncio.create_task(self.replica.run())

    def receive(self, change):
        """Take one `Change` of the node. All changes pass here."""
        self._changes_sent += 1
        self._is_idle.clear()
        self.replica.add(change)

    def _on_changes_applied(self, count):
        if count == self._changes_sent:
            self._is_idle.set()

    @property
    def is_idle(self):
        return self._is_idle.is_set()

    async def wait_idle(self):
        """Wait until all changes are applied. Raise the replica's error if it has failed."""
        if not self.is_idle:
            await first_of(self._is_idle.wait(), asyncio.shield(self._running))

    async def rows(self, what):
        """Return the response to a diagnostic request of the daemon, such as "conns"."""
        rows = self._counter_rows() if what == "counters" else self._answers()[what]()
        return [row async for row in (rows if isinstance(rows, AsyncIterator) else paced(rows))]

    async def close(self):
        self._running.cancel()
        await asyncio.wait([self._running])
        await self.host.close()
        await self.registry.close()
        await asyncio.sleep(0)  # the stacks send their last RSTs and FINs in this loop iteration
        self.stacks.close()


class ServedNode(Node):
    """`sync`, `put` and `remove` wait until the services have applied the change, if `waits` is set."""

    def __init__(self, plane, services, *, waits=True):
        super().__init__(plane)
        assignments = AddressAssignments(self.addresses, lambda: self.view, "built-in", 0)
        assignments.is_built_in = True
        self.process = ServiceProcess(plane, assignments, services)
        self._waits = waits
        self._sent_view = None

        plane.on_path_removed = self.process.stacks.path_removed
        self.workers._send = self.process.receive
        self.workers.sync = self._send_view
        self.workers.ask = self._ask
        self.workers.status = lambda: self.process.rows("status")
        self.workers.counters = self._counters

    async def _send_view(self):
        if self.view is not self._sent_view:
            self._sent_view = self.view
            fields = ViewFields(*(getattr(self.view, name) for name in ViewFields._fields))
            self.process.receive(("view", fields))
            self.process.receive(("items", self.view.items()))
            self.process.receive(("synced",))

    async def _ask(self, what):
        return {"built-in": await self.process.rows(what)}

    async def _counters(self):
        return counters_of(await self.process.rows("counters"))

    async def _with_services(self, change):
        try:
            await change
        finally:
            if self._waits:
                await self.process.wait_idle()

    async def sync(self, view, nics):
        await self._with_services(super().sync(view, nics))

    async def put(self, item):
        await self._with_services(super().put(item))

    async def remove(self, item):
        await self._with_services(super().remove(item))

    async def close(self, **options):
        await self.process.close()
        await super().close(**options)
