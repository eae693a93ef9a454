"""Vpcs are deleted, and others get their names and ids, while the node lags. None sees another's state."""

import asyncio
import random
from collections import defaultdict
from contextlib import asynccontextmanager
from ipaddress import IPv4Address
from itertools import accumulate, count
from unittest.mock import AsyncMock, Mock, patch

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from juneau.base import time_slices
from juneau.control import manifest_reader
from juneau.control.api import resources as res
from juneau.control.store.embedded import EmbeddedStore
from juneau.control.store.interface import Refused
from juneau.model.cluster import RouteTable, Subnet, Vpc
from juneau.model.ids import Mac
from juneau.node.node import Node
from juneau.node.sync.reconciler import NodeReconciler, _NotYet
from juneau.packetplane import Nic, ReturnPath
from juneau.services import VirtualService, VpcService
from juneau.testing import packets
from tests.manifest_text import ours, service, subnet, vpc
from tests.node.recording_plane import RecordingPlane
from tests.waiting import until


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
        self.node = Node(RecordingPlane(), [PerVpc(self.seen), Sweeping(self.seen)])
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
        if nic is None or self.node.host.is_starting or len(self.node.host.status([name])) < 2:
            return False
        stack = self.node.stacks.get(nic.tenant.vpc_id)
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
            return progress["idle"] and is_current and not self.node.host.is_starting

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


def drawn_time_slices(seed):
    """Let the seed, and not the machine's speed, decide where a time slice ends."""
    draw = random.Random(seed)
    chance = draw.choice([0, 0.02, 0.1, 0.3, 1])
    seconds = accumulate(draw.random() < chance for _ in count())
    return patch.object(time_slices, "perf_counter", lambda: next(seconds))


names = st.sampled_from(["blue", "red"])
steps = st.one_of(
    st.tuples(st.just("replace"), names, st.sampled_from([2, 3])),
    st.tuples(st.just("lag"), st.sets(st.sampled_from([res.Vpc, res.Subnet]))),
    st.tuples(st.sampled_from(["call", "hold"]), names),
    st.tuples(st.just("run"), st.integers(1, 40)),
)
BOTH = {res.Vpc, res.Subnet}


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(st.lists(steps, max_size=12), st.integers(0, 1000), st.booleans())
@example([("lag", BOTH), ("replace", "blue", 2)], 0, False)
@example([("lag", BOTH), ("replace", "red", 2)], 0, False)
@example([("hold", "blue"), ("replace", "red", 2), ("run", 200), ("call", "red")], 0, False)
@example([("lag", {res.Vpc}), ("replace", "blue", 2), ("run", 200), ("call", "blue")], 0, False)
def test_no_vpc_sees_the_state_of_another(plan, seed, writes_uids):
    async def main():
        async with running() as world:
            world.writes_uids = writes_uids
            await world.replace("blue", 2)
            await world.catch_up()
            assert await world.call("blue")
            for step, *arguments in plan:
                if step == "lag":
                    world.lagging.open_all()
                    for kind in arguments[0]:
                        world.lagging.gates[kind].clear()
                elif step == "run":
                    for _ in range(arguments[0]):
                        await asyncio.sleep(0)
                else:
                    await getattr(world, step)(*arguments)
            await world.catch_up()
            for name in world.live:
                assert await world.call(name)

    with drawn_time_slices(seed):
        asyncio.run(main())


async def run_ready_tasks():
    for _ in range(200):
        await asyncio.sleep(0)


async def test_a_vpc_that_is_deleted_while_it_waits_leaves_its_id_to_the_next():
    async with running() as world:
        await world.replace("blue", 2)
        await world.catch_up()
        await world.hold("blue")
        world.lagging.gates[res.Subnet].clear()
        await world.replace("blue", 3)
        await run_ready_tasks()
        async with world.node._lock:
            await world.hold()
            await run_ready_tasks()
            busy = asyncio.create_task(world.node._lock.acquire())  # another change, after blue's removal
            await world.replace("red", 3)
            await run_ready_tasks()
        await busy
        await run_ready_tasks()
        world.node._lock.release()
        await world.catch_up()
        assert world.node.view.vpc_by_id[3].name == "red"
        assert world.node.view.subnet_by_vni[3].name == "red"
        assert await world.call("red")


async def test_a_service_that_is_deleted_while_it_waits_leaves_its_address_to_the_next():
    spec = "{clusterIP: 10.96.0.10, ports: [{port: 80}]}"
    async with running() as world:
        await world.replace("blue", 2)
        await world.create(service("old", spec))
        await world.catch_up()
        await world.hold("old")
        await world.store.delete(res.Service, "old", "default")
        await world.create(service("old", spec))
        await run_ready_tasks()
        async with world.node._lock:
            await world.hold()
            await run_ready_tasks()
            await world.store.delete(res.Service, "old", "default")
            await world.create(service("new", spec, "blue"))
            await run_ready_tasks()
        await world.catch_up()
        assert world.node.view.service_by_ip[IPv4Address("10.96.0.10")].name == "new"


async def test_a_vpc_gets_no_stack_of_one_whose_removal_hands_the_lock_over():
    async with running() as world:
        await world.replace("blue", 2)
        await world.catch_up()
        stack = world.node.stacks.get(2)
        erase = world.node._writer.erase

        async def erase_in_steps(owners):
            world.node._writer.erase = erase
            for _ in range(400):
                await world.node._lock.hand_over()
            await erase(owners)

        world.node._writer.erase = erase_in_steps
        await world.hold("red")
        world.lagging.gates[res.Subnet].clear()
        await world.replace("red", 2)
        await run_ready_tasks()
        await world.catch_up()
        assert world.node.stacks.get(2) is not stack
        assert await world.call("red")


async def test_an_object_of_any_kind_with_another_uid_is_removed_first():
    text = service("web", "{clusterIP: 10.96.0.10, ports: [{port: 80}]}")
    async with running() as world:
        await world.create(text)
        await world.catch_up()
        old = world.node.view.services["default", "web"]
        changes = []
        world.node.workers.put = lambda item, before: changes.append(("put", item))
        world.node.workers.remove = lambda item: changes.append(("remove", item))
        world.lagging.gates[res.Service].clear()
        await world.store.delete(res.Service, "web", "default")
        await world.create(text)
        await world.catch_up()
        assert changes == [("remove", old), ("put", old)]


async def test_a_vpc_does_not_take_the_id_of_one_that_still_exists():
    async with running() as world:
        await world.replace("blue", 2)
        await world.catch_up()
        with pytest.raises(_NotYet, match="still has its id"):
            await world.reconciler._free_id(Vpc("red", 2), await world.store.get(res.Vpc, "blue"))
        assert world.node.view.vpc_by_id[2].name == "blue"


async def test_a_vpc_that_is_being_deleted_does_not_take_its_id_back():
    async with running() as world:
        await world.replace("blue", 2)
        await world.catch_up()
        assert not await world.reconciler._free_id(Vpc("red", 2), Mock(is_deleted=True))
        assert world.node.view.vpc_by_id[2].name == "blue"


@pytest.mark.parametrize("may_get", [True, False])
async def test_a_new_pod_is_not_connected_to_the_predecessor_of_its_subnet(may_get):
    async with running() as world:
        await world.replace("blue", 2)
        await world.catch_up()
        nic = await world.connect("blue")
        await world.hold("blue")
        await world.replace("blue", 2)
        cache = world.reconciler.informer.objects
        uid = (await world.store.get(res.Subnet, "blue")).metadata.uid
        await until(lambda: uid in [each.metadata.uid for each in cache.all(res.Subnet)])
        if not may_get:
            world.lagging.get = AsyncMock(side_effect=Refused("the role may only list and watch"))
        world.reconciler._nic = lambda endpoint: nic
        world.reconciler.policy_barrier.admits = lambda endpoint: True
        endpoint = Mock(status=res.Status())
        with pytest.raises(_NotYet, match="Subnet blue was created again"):
            await world.reconciler._connect(res.Key("NetworkEndpoint", "pod"), endpoint)
        assert world.node.plane.nics == ()


async def create_blue(world, number):
    """Create a Vpc, a Subnet and a RouteTable, which all have the id `number`."""
    uid = await world.create(vpc("blue"), vpc_id=number)
    await world.create(subnet("blue", "blue"), vni=number, vpc_uid=uid)
    await world.create(ours("RouteTable", "blue", "{vpc: blue}"), table_id=number, vpc_uid=uid)


def ids_of_blue(world):
    fields = {Vpc: "vpc_id", Subnet: "vni", RouteTable: "table_id"}
    return [getattr(world.node.view.all(kind).get("blue"), field, None) for kind, field in fields.items()]


@pytest.mark.parametrize(
    ("lagging", "ids"),
    [(res.Vpc, [2, None, None]), (res.Subnet, [3, None, 3]), (res.RouteTable, [3, 3, None])],
)
async def test_objects_of_two_vpcs_with_one_name_are_never_combined(lagging, ids):
    async with running() as world:
        await create_blue(world, 2)
        await world.catch_up()
        put = world.node.put
        states = []

        async def put_and_record(item):
            await put(item)
            states.append(ids_of_blue(world))

        world.node.put = put_and_record
        world.lagging.gates[lagging].clear()
        for kind in (res.Subnet, res.RouteTable, res.Vpc):
            await world.store.delete(kind, "blue")
        await create_blue(world, 3)
        await run_ready_tasks()
        await until(lambda: world.reconciler.progress()["idle"] and ids_of_blue(world) == ids)

        await world.catch_up()
        assert ids_of_blue(world) == [3, 3, 3]
        assert not [state for state in states if 2 in state and 3 in state]
        assert not [row async for row in world.reconciler.applied() if "differs" in row]


async def test_an_upgrade_and_a_rollback_do_not_remove_a_subnet():
    async with running() as world:
        await world.replace("blue", 2)
        await world.catch_up()
        world.node.remove = AsyncMock()
        for uid in (world.node.view.vpcs["blue"].uid, ""):
            stored = await world.store.get(res.Subnet, "blue")
            status = res.SubnetStatus(vni=2, vpc_uid=uid)
            await world.store.update_status(stored.model_copy(update={"status": status}))
            await world.catch_up()
            assert await world.call("blue")
        world.node.remove.assert_not_called()
