"""Vpcs are deleted, and others get their names and ids, while the node lags. None sees another's state."""

import asyncio
import random
from ipaddress import IPv4Address
from itertools import accumulate, count
from unittest.mock import AsyncMock, Mock, patch

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from juneau.base import time_slices
from juneau.control.api import resources as res
from juneau.model.cluster import RouteTable, Subnet, Vpc
from juneau.node.sync.reconciler import _NotYet
from tests.manifests.manifest_text import ours, service, subnet, vpc
from tests.node.sync.lagging_node import run_ready_tasks, running
from tests.timing.waiting import until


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
        stack = world.node.process.stacks.get(2)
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
        assert world.node.process.stacks.get(2) is not stack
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


async def test_a_new_pod_is_not_connected_to_the_predecessor_of_its_subnet():
    async with running() as world:
        await world.replace("blue", 2)
        await world.catch_up()
        nic = await world.connect("blue")
        await world.hold("blue")
        await world.replace("blue", 2)
        cache = world.reconciler.informer.objects
        uid = (await world.store.get(res.Subnet, "blue")).metadata.uid
        await until(lambda: uid in [each.metadata.uid for each in cache.all(res.Subnet)])
        world.reconciler._nic = lambda endpoint: nic
        world.reconciler.policy_barrier.admits = lambda endpoint: True
        endpoint = Mock(status=res.Status(), namespace="default", **{"spec.subnet": "blue"})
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
