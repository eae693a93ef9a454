"""The work queue of the controllers."""

from __future__ import annotations

import asyncio

from juneau.control.api.resources import Key
from juneau.control.controllers.fair_queue import WorkQueue
from juneau.testing.network import Network

SUBNET, POD, TABLE = Key("Subnet", "a"), Key("Pod", "p", "default"), Key("RouteTable", "t")


async def test_an_object_that_is_added_twice_is_taken_once():
    queue = WorkQueue()
    for key in (SUBNET, POD, SUBNET):
        queue.add(key)
    assert [await queue.take(), await queue.take()] == [SUBNET, POD]
    queue.done(SUBNET)
    queue.done(POD)
    assert queue.is_idle


async def test_an_object_that_changes_while_it_is_processed_is_requeued():
    queue = WorkQueue()
    queue.add(SUBNET)
    assert await queue.take() == SUBNET
    queue.add(SUBNET)
    queue.add(POD)
    assert await queue.take() == POD  # nobody else gets the Subnet now
    queue.done(SUBNET)
    assert await queue.take() == SUBNET


async def test_kinds_that_come_last_wait_until_the_others_are_done():
    queue = WorkQueue(low_priority={"RouteTable"})
    for key in (TABLE, SUBNET):
        queue.add(key)
    assert await queue.take() == SUBNET
    queue.add(POD)
    assert await queue.take() == POD
    queue.done(SUBNET)
    queue.done(POD)
    assert await queue.take() == TABLE


async def test_a_failed_object_is_taken_again_after_a_while():
    queue = WorkQueue()
    queue.add(SUBNET)
    queue.failed(await queue.take())
    assert not queue.is_idle
    assert await queue.take() == SUBNET


def test_an_object_that_fails_for_days_is_taken_every_30_s():
    async def main() -> None:
        queue, clock = WorkQueue(), asyncio.get_running_loop().time
        queue.add(SUBNET)
        for _ in range(2000):
            queue.failed(await queue.take())
            queue.add(POD)  # another object does not wait for it
            queue.done(await queue.take())
            failed = clock()
        assert await queue.take() == SUBNET
        assert 29 < clock() - failed < 31

    with Network(0) as network:
        network.run(main())


async def test_an_object_that_its_own_report_has_changed_waits_nevertheless():
    """Otherwise an error whose text is different each time would be repeated without a pause."""
    queue = WorkQueue()
    for _ in range(6):
        queue.add(SUBNET)
        queue.add(await queue.take())
        queue.failed(SUBNET)
    assert queue.is_idle


def pods(namespace, count):
    return [Key("Pod", str(number), namespace) for number in range(count)]


def by_namespace(key):
    return key.namespace


async def test_tenants_are_served_round_robin_and_each_in_order():
    queue, many, few = WorkQueue(tenant_of=by_namespace), pods("many", 1000), pods("few", 2)
    for key in (*many, *few):
        queue.add(key)
    assert [await queue.take() for _ in range(6)] == [many[0], few[0], many[1], few[1], many[2], many[3]]


async def test_a_tenant_holds_no_more_workers_than_it_may():
    queue, slow, other = WorkQueue(tenant_of=by_namespace, per_tenant=1), pods("slow", 2), pods("other", 2)
    for key in (*slow, *other):
        queue.add(key)
    assert await queue.take() == slow[0]
    for key in other:
        assert await queue.take() == key
        queue.done(key)
    queue.done(slow[0])
    assert await queue.take() == slow[1]


async def test_kinds_that_come_last_do_not_wait_for_other_tenants():
    queue = WorkQueue({"RouteTable"}, by_namespace)
    for key in (*pods("many", 100), TABLE):
        queue.add(key)
    assert TABLE in [await queue.take(), await queue.take()]


async def test_a_queued_object_moves_to_its_new_tenant():
    tenants = {SUBNET: "a", TABLE: "a", POD: "b"}
    queue = WorkQueue(tenant_of=tenants.get, per_tenant=1)
    for key in (SUBNET, TABLE):
        queue.add(key)
    assert await queue.take() == SUBNET
    tenants[TABLE] = "b"
    queue.add(TABLE)
    assert await queue.take() == TABLE
    queue.done(TABLE)
    queue.done(SUBNET)
    assert queue.is_idle


async def test_drained_waits_for_the_present_objects_of_the_named_tenants():
    queue = WorkQueue(tenant_of=by_namespace)
    queue.add(POD)
    queue.add(await queue.take())  # it changes while it is processed
    queue.add(SUBNET)
    drained = asyncio.create_task(queue.drained([POD.namespace]))
    await asyncio.sleep(0)
    queue.done(POD)
    assert {await queue.take(), await queue.take()} == {SUBNET, POD}
    await asyncio.sleep(0)
    assert not drained.done()
    queue.add(POD)  # a later change
    queue.done(POD)
    await drained
    assert not queue.is_idle


async def test_objects_stay_in_order_except_for_a_tenants_backlog():
    queue, many, few = WorkQueue(tenant_of=by_namespace, in_order=2), pods("many", 100), pods("few", 2)
    for key in (many[0], few[0], *many[1:], few[1]):
        queue.add(key)
    taken = [await queue.take() for _ in range(8)]
    assert taken[::2] == [many[0], few[0], many[1], few[1]]
    assert taken[1::2] == many[2:6]
