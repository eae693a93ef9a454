"""A node with services, whose watches a test can hold back by kind."""

import asyncio
from collections import defaultdict
from contextlib import asynccontextmanager
from ipaddress import IPv4Address

from juneau.control import manifest_reader
from juneau.control.api import resources as res
from juneau.control.store.embedded import EmbeddedStore
from juneau.model.ids import Mac
from juneau.node.sync.reconciler import NodeReconciler, _NotYet
from juneau.packetplane import Nic, ReturnPath
from juneau.services import VirtualService, VpcService
from juneau.testing import packets
from tests.manifests.manifest_text import subnet, vpc
from tests.node.recording_plane import RecordingPlane
from tests.node.served_node import ServedNode
from tests.timing.waiting import until


class LaggingStore:
    """The watch of each kind delivers its events only while its gate is open."""

    def __init__(self, store):
        self._store = store
        self.gates = defaultdict(asyncio.Event)

    def __getattr__(self, name):
        return getattr(self._store, name)

    def open_all(self):
        for kind in res.BY_KIND.values():
            self.gates[kind].set()

    async def watch(self, kind, version, selector):
        async for event in self._store.watch(kind, version, selector):
            await self.gates[kind].wait()
            yield event


class PerVpc(VpcService):
    offset, udp_ports = 5, (7,)

    def __init__(self, seen):
        self.seen = seen
        self.senders = []

    def handle_udp(self, request, responder):
        self.senders.append(request.payload)
        self.events_of(request.tenant)["calls"] += 1
        self.seen.append(("object", [*self.senders, self.vpc.uid.encode()]))
        self.seen.append(("counter", self.events_of(request.tenant)["calls"]))


class Sweeping(VirtualService):
    """As the tutorial of 0.5.0 has it."""

    offset, udp_ports = 6, (7,)

    def __init__(self, seen):
        self.seen = seen
        self.senders = defaultdict(list)

    def view_changed(self, vpcs):
        for vpc_id in self.senders.keys() - self.view.vpc_by_id.keys():
            del self.senders[vpc_id]

    def handle_udp(self, request, responder):
        self.senders[request.tenant.vpc_id].append(request.payload)
        self.seen.append(("dictionary", list(self.senders[request.tenant.vpc_id])))


class World:
    def __init__(self):
        self.store = EmbeddedStore()
        self.lagging = LaggingStore(self.store)
        self.lagging.open_all()
        self.seen = []
        self.node = ServedNode(RecordingPlane(), [PerVpc(self.seen), Sweeping(self.seen)], waits=False)
        self.reconciler = NodeReconciler(self.lagging, self.node, "here")
        self.writes_uids = False
        """Whether Subnets get `status.vpcUID`, which a controller of 0.7.0 does not write."""
        self.live = {}
        """By name: the id, the uid, and how many calls its Pod has made."""
        self.held = set()
        """Names whose changes wait in the node's queue, as behind other work of their tenant."""
        self._hold_changed = asyncio.Condition()
        apply = self.reconciler._apply

        async def apply_unless_held(key):
            async with self._hold_changed:
                await self._hold_changed.wait_for(lambda: key.name not in self.held)
            await apply(key)

        self.reconciler._apply = apply_unless_held

    async def hold(self, *names):
        async with self._hold_changed:
            self.held = set(names)
            self._hold_changed.notify_all()

    async def create(self, text, **status):
        [manifest] = manifest_reader.parse(text)
        made = await self.store.create(manifest.resource)
        if status:
            await self.store.update_status(
                made.model_copy(update={"status": made.status.model_copy(update=status)})
            )
        return made.metadata.uid

    async def replace(self, name, number):
        """Create a Vpc and its Subnet, after deleting those that have the name or the id."""
        for other in [other for other, (taken, *_) in self.live.items() if other == name or taken == number]:
            await self.store.delete(res.Subnet, other)
            await self.store.delete(res.Vpc, other)
            del self.live[other]
        uid = await self.create(vpc(name), vpc_id=number)
        await self.create(subnet(name, name), vni=number, vpc_uid=uid if self.writes_uids else "")
        self.live[name] = [number, uid.encode(), 0]

    async def connect(self, name):
        """Return the interface of a new Pod; None if the node would make it wait."""
        view = self.node.view
        if name not in view.subnets or name not in view.vpcs:
            return None
        nic = Nic(7, "pod", view.tenant(view.subnets[name]), IPv4Address("10.80.0.10"), Mac(bytes(6)))
        try:
            await self.reconciler._check_tenant(res.Key("NetworkEndpoint", "pod"), nic)
        except _NotYet:
            return None
        return nic

    async def call(self, name):
        """Send a datagram to each service, and check what they know. Return whether all have answered."""
        async with self.node._lock:  # as `attach` waits for the changes before it
            nic = await self.connect(name) if name in self.live else None
        await self.node.process.wait_idle()  # as a new Pod waits for the workers
        report = self.node.process.host.report
        if nic is None or report.is_starting or len(report.status([name])) < 2:
            return False
        stack = self.node.process.stacks.get(nic.tenant.vpc_id)
        _, uid, calls = self.live[name]
        self.seen.clear()
        for address in ("10.80.0.5", "10.80.0.6"):
            stack.receive(
                packets.udp(uid, src="10.80.0.10", dst=address, dport=7), ReturnPath(nic), stack.clock()
            )
        stack.settle()
        await until(lambda: len(self.seen) == 3)
        self.live[name][2] = calls = calls + 1
        assert dict(self.seen) == {
            "object": [uid] * (calls + 1),
            "counter": calls,
            "dictionary": [uid] * calls,
        }
        return True

    async def catch_up(self):
        await self.hold()
        self.lagging.open_all()

        def has_all():
            progress = self.reconciler.progress()
            seen = progress["seen"].items()
            is_current = all(version >= self.store.latest(res.BY_KIND[kind]) for kind, version in seen)
            process = self.node.process
            return progress["idle"] and is_current and process.is_idle and not process.host.report.is_starting

        await until(has_all)


@asynccontextmanager
async def running():
    world = World()
    following = asyncio.create_task(world.reconciler.run())
    try:
        await world.catch_up()
        yield world
    finally:
        following.cancel()
        await asyncio.wait([following])
        await world.node.close()


async def run_ready_tasks():
    for _ in range(200):
        await asyncio.sleep(0)
