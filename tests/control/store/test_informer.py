"""The informer cache converges to the store's objects after any interruption."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from juneau.control.api.resources import (
    Namespace,
    NetworkPolicy,
    ObjectMeta,
    Subnet,
    SubnetSpec,
    Vpc,
    VpcSpec,
    VpcStatus,
)
from juneau.control.store.embedded import EmbeddedStore
from juneau.control.store.informer import Informer
from juneau.control.store.interface import StoreError
from juneau.testing.network import Network
from tests.control.store.store_connection import Connection

KINDS = (Vpc, Subnet)


def vpc(name="blue", **metadata):
    return Vpc(metadata=ObjectMeta(name=name, **metadata))


class ChangeChecker:
    """Checks that the reported changes fit together."""

    def __init__(self, store) -> None:
        self.informer = Informer(store, KINDS, self.on_change)
        self.objects = {}
        self.changes = []
        self.is_restored = False

    def on_change(self, old, new) -> None:
        key = (old or new).key
        assert old is not new
        assert self.objects.get(key) is old
        if old and new:
            assert old.metadata.uid == new.metadata.uid
            assert self.is_restored or int(old.metadata.resource_version) < int(new.metadata.resource_version)
        self.objects[key] = new
        self.changes.append((old and old.name, new and new.name))

    def assert_same(self, store: EmbeddedStore) -> None:
        for kind in KINDS:
            expected = {resource.key: resource for resource in store.objects.all(kind)}
            assert {resource.key: resource for resource in self.informer.objects.all(kind)} == expected
            assert {k: r for k, r in self.objects.items() if r and k.kind == kind.__name__} == expected


def simulate(main, *, seed=0, history=1000):
    """Run `main(store, connection, follower)` in virtual time, beside the informer."""

    async def run() -> None:
        store = EmbeddedStore(history=history)
        connection = Connection(store)
        follower = ChangeChecker(connection)
        running = asyncio.create_task(follower.informer.run())
        await main(store, connection, follower)
        connection.is_down = False
        await asyncio.sleep(100)
        assert not running.done()
        follower.assert_same(store)
        running.cancel()

    with Network(seed) as network:
        network.run(run())


# What is written

NAMES = ("a", "b", "c")


async def create(store, informer, name):
    informer.learn(await store.create(vpc(name)))


async def create_subnet(store, informer, name):
    owner = await store.get(Vpc, name)
    metadata = ObjectMeta(name=name, owner_references=(owner.owner_reference(),))
    informer.learn(
        await store.create(Subnet(metadata=metadata, spec=SubnetSpec(vpc=name, cidr="10.0.0.0/24")))
    )


async def protect(store, informer, name):
    old = await store.get(Vpc, name)
    finalizers = () if old.metadata.finalizers else ("x",)
    metadata = old.metadata.model_copy(update={"finalizers": finalizers})
    informer.learn(await store.update(old.model_copy(update={"metadata": metadata})))


async def change(store, informer, name):
    old = await store.get(Vpc, name)
    spec = VpcSpec(enforce_security_groups=not old.spec.enforce_security_groups)
    informer.learn(await store.update(old.model_copy(update={"spec": spec})))


async def report(store, informer, name):
    old = await store.get(Vpc, name)
    informer.learn(await store.update_status(old.model_copy(update={"status": VpcStatus(vpc_id=3)})))


async def delete(store, informer, name):
    await store.delete(Vpc, name)


WRITES = (create, create_subnet, protect, change, report, delete)
BREAKS = ("end", "lose", "restore", "wait")

writes = st.tuples(st.sampled_from(WRITES), st.sampled_from(NAMES), st.booleans(), st.integers(0, 3))
breaks = st.tuples(st.sampled_from(BREAKS), st.sampled_from((0, 0.1, 1, 70)))


@given(
    st.lists(writes | breaks, max_size=40),
    st.integers(0, 99),
    st.sampled_from((2, 1000)),
    st.sampled_from((0, 0.5)),
)
def test_after_any_writes_and_interruptions_the_cache_is_correct(steps, seed, history, pause):
    """Some writes are learnt at once, as controllers do, and some are only seen in the watch."""

    async def main(store, connection, follower):
        connection.pause = pause
        nobody = Informer(store, KINDS, lambda old, new: None)
        for step in steps:
            if len(step) == 4:
                write, name, learns, turns = step
                with suppress(StoreError):
                    await write(store, follower.informer if learns else nobody, name)
                for _ in range(turns):
                    await asyncio.sleep(0)
            else:
                what, seconds = step
                if what in ("lose", "restore"):
                    connection.is_down = what == "lose"
                if what in ("end", "lose"):
                    connection.interrupt()
                await asyncio.sleep(seconds)

    simulate(main, seed=seed, history=history)


@given(
    st.lists(writes, max_size=8), st.lists(writes, max_size=8), st.lists(writes, max_size=8), st.booleans()
)
def test_after_a_restore_the_cache_has_the_snapshot(before, lost, after, is_bumped):
    """Without a revision bump, the restore is noticed only while the version is lower than it was."""

    async def main(store, connection, follower):
        nobody = Informer(store, KINDS, lambda old, new: None)

        async def run(steps, informer):
            for write, name, *_ in steps:
                with suppress(StoreError):
                    await write(store, informer, name)

        await run(before, follower.informer)
        snapshot, version = [each for kind in KINDS for each in store.objects.all(kind)], store.version
        await run(lost, follower.informer)
        await asyncio.sleep(10)
        connection.is_down = follower.is_restored = True
        connection.interrupt()
        await asyncio.sleep(10)
        connection.restore(snapshot, store.version + 1000 if is_bumped else version)
        await run(after if is_bumped else (), nobody)
        connection.is_down = False

    simulate(main)


def test_a_version_that_has_gone_back_is_listed_although_the_server_would_accept_the_watch():
    async def main(store, connection, follower):
        async def watch(kind, version, selector):  # as kube-apiserver does
            if version > store.version:
                await asyncio.Event().wait()
            async for event in Connection.watch(connection, kind, version, selector):
                yield event

        connection.watch, version = watch, store.version
        await store.create(vpc())
        await asyncio.sleep(10)
        connection.is_down = True
        connection.interrupt()
        await asyncio.sleep(10)
        connection.restore([], version)

    simulate(main)


def test_catching_up_waits_for_a_restored_policy():
    async def main(store, connection, follower):
        informer = Informer(connection, [NetworkPolicy], lambda old, new: None)
        running = asyncio.create_task(informer.run())
        closed = await store.create(NetworkPolicy(metadata=ObjectMeta(name="closed")))
        await store.delete(NetworkPolicy, "closed", "default")
        await asyncio.sleep(10)
        connection.is_down = True
        connection.interrupt()
        await asyncio.sleep(60)
        connection.restore([closed], store.version + 1000)
        connection.is_down = False
        await informer.catch_up(NetworkPolicy, "default")
        assert informer.objects.all(NetworkPolicy) == [closed]
        running.cancel()

    simulate(main)


@pytest.mark.parametrize("watch_ends", [True, False])
@pytest.mark.parametrize("later_writes", [0, 20], ids=["lower revision", "revision has caught up"])
@pytest.mark.parametrize("lost", ["creation", "deletion", "update"])
def test_catching_up_notices_a_restore_without_a_revision_bump(lost, later_writes, watch_ends):
    async def main():
        store = EmbeddedStore()
        connection = Connection(store)
        informer = Informer(connection, [NetworkPolicy, Namespace], lambda old, new: None)
        running = asyncio.create_task(informer.run())
        closed = await store.create(NetworkPolicy(metadata=ObjectMeta(name="closed")))
        namespace = await store.create(Namespace(metadata=ObjectMeta(name="a")))
        version = store.version
        await store.update(namespace.with_metadata(labels={"trusted": "yes"}))
        if lost == "creation":
            await store.create(NetworkPolicy(metadata=ObjectMeta(name="open")))
        elif lost == "deletion":
            await store.delete(NetworkPolicy, "closed", "default")
        else:
            await store.update(closed.with_metadata(labels={"changed": "yes"}))
        await asyncio.sleep(10)
        if watch_ends:
            connection.is_down = True
            connection.interrupt()
            await asyncio.sleep(60)
        connection.restore([closed, namespace], version + later_writes)
        connection.is_down = False
        await informer.catch_up(NetworkPolicy, "default")
        assert informer.objects.all(NetworkPolicy) == [closed]
        await informer.wait_watching(Namespace)
        assert informer.objects.all(Namespace) == [namespace]
        running.cancel()

    simulate(lambda *_: main())


def test_a_policy_that_cannot_be_read_is_taken_for_a_restore_only_once():
    async def main():
        store = EmbeddedStore()
        connection = Connection(store)
        await store.create(NetworkPolicy(metadata=ObjectMeta(name="unreadable")))

        async def skipping(kind, selector):
            listing = await Connection.list(connection, kind, selector)
            return listing._replace(items=[])

        connection.list = skipping
        informer = Informer(connection, [NetworkPolicy], lambda old, new: None)
        running = asyncio.create_task(informer.run())
        await informer.wait_synced()
        for _ in range(3):
            await informer.catch_up(NetworkPolicy, "default")
        assert connection.requests["list"] == 2
        running.cancel()

    simulate(lambda *_: main())


def test_deletions_that_were_missed_are_reported():
    async def main(store, connection, follower):
        for name in NAMES:
            await store.create(vpc(name))
        await asyncio.sleep(10)
        connection.is_down = True
        connection.interrupt()
        await store.delete(Vpc, "a")
        await store.delete(Vpc, "b")
        await store.create(vpc("b"))
        for _ in range(5):
            await change(store, follower.informer, "c")  # more than the store remembers
        connection.is_down = False
        follower.changes.clear()
        await asyncio.sleep(60)
        assert sorted(follower.changes, key=str) == [("a", None), ("b", None), (None, "b")]

    simulate(main, history=2)


def test_a_watch_that_ended_continues_without_a_new_list():
    async def main(store, connection, follower):
        await follower.informer.wait_synced()
        for name in NAMES:
            await asyncio.sleep(10)
            connection.interrupt()
            await store.create(vpc(name))
        await asyncio.sleep(10)
        assert connection.requests == {"list": len(KINDS), "watch": 4 * len(KINDS)}

    simulate(main)


@pytest.mark.parametrize("fails", ["list", "slow list", "watch", "both end at once"])
def test_a_failing_store_is_retried_with_backoff(fails, caplog):
    async def main(store, connection, follower):
        async def fail(*_):
            connection.requests["failed"] += 1
            await asyncio.sleep(6 if fails == "slow list" else 0)
            raise StoreError("no connection")

        async def fail_later(*_):
            connection.requests["failed"] += 1
            if fails == "watch":
                raise StoreError("no connection")
            return
            yield

        if "list" in fails:
            connection.list = fail
        else:
            connection.watch = fail_later
        await asyncio.sleep(600)
        assert 20 * len(KINDS) < connection.requests["failed"] < 60 * len(KINDS)
        del connection.__dict__["list" if "list" in fails else "watch"]

    caplog.set_level(logging.ERROR)
    simulate(main)


@pytest.mark.parametrize("seed", range(10))
def test_after_an_outage_it_pauses_only_once(seed):
    """Although the store has forgotten the changes, like an API server that was started again."""

    async def main(store, connection, follower):
        await asyncio.sleep(10)
        connection.is_down = True
        connection.interrupt()
        await asyncio.sleep(60)
        for name in NAMES:
            await store.create(vpc(name))
        connection.is_down = False
        await asyncio.sleep(45)  # the longest pause
        follower.assert_same(store)

    simulate(main, seed=seed, history=2)


@pytest.mark.parametrize("outage_s", [10, 30, 120])
def test_after_an_outage_all_watches_return_together(outage_s):
    async def main(store, connection, follower):
        await asyncio.sleep(10)
        connection.is_down = True
        connection.interrupt()
        await asyncio.sleep(outage_s)

        connection.requests.clear()
        connection.is_down = False
        opened = set()
        for _ in range(460):  # the longest pause is 45 s
            await asyncio.sleep(0.1)
            opened.add(connection.requests["watch"])
        assert opened - {0} == {len(KINDS)}

    simulate(main)


def test_learning_never_brings_a_deleted_object_back():
    async def main(store, connection, follower):
        created = await store.create(vpc(finalizers=("x",)))
        await asyncio.sleep(10)
        await store.delete(Vpc, "blue")
        deleted = await store.get(Vpc, "blue")
        metadata = deleted.metadata.model_copy(update={"finalizers": ()})
        last = await store.update(deleted.model_copy(update={"metadata": metadata}))
        await asyncio.sleep(10)
        for old in (created, deleted, last):
            follower.informer.learn(old)
        assert follower.objects == {created.key: None}

    simulate(main)


def test_an_object_that_is_deleted_while_it_is_read_does_not_come_back():
    async def main(store, connection, follower):
        async def get(*names):
            found = await store.get(*names)
            await asyncio.sleep(1)
            return found

        connection.get = get
        created = await store.create(vpc())
        await asyncio.sleep(10)
        reading = asyncio.create_task(follower.informer.refresh(created.key))
        await asyncio.sleep(0.5)
        await store.delete(Vpc, "blue")
        assert await reading
        assert follower.objects == {created.key: None}

    simulate(main)


def test_the_deletion_of_an_earlier_object_does_not_remove_the_new_one():
    async def main(store, connection, follower):
        await store.create(vpc())
        await asyncio.sleep(10)
        follower.changes.clear()
        await store.delete(Vpc, "blue")
        follower.informer.learn(await store.create(vpc()))
        await asyncio.sleep(10)
        assert follower.changes == [("blue", None), (None, "blue")]

    simulate(main)


@pytest.mark.parametrize("seed", range(10))
def test_a_change_at_the_moment_of_a_bookmark_is_not_lost(seed):
    """The seed decides what runs first."""

    async def main(store, connection, follower):
        await follower.informer.wait_synced()
        for number in range(5):
            await store.create(vpc(f"v{number}"))  # ends the wait for a bookmark, and starts the next one
            await asyncio.sleep(60)

    simulate(main, seed=seed)


def test_an_object_learnt_while_a_list_is_under_way_stays():
    async def main(store, connection, follower):
        connection.pause = 1
        await asyncio.sleep(0.5)
        follower.informer.learn(await store.create(vpc()))
        await asyncio.sleep(10)
        assert follower.changes == [(None, "blue")]

    simulate(main)


async def test_synced_means_that_every_kind_was_listed(store):
    await store.create(vpc())
    informer = Informer(store, (Vpc, Namespace), lambda old, new: None)
    running = asyncio.create_task(informer.run())
    await informer.wait_synced()
    assert set(informer.seen) == {Vpc, Namespace}
    assert [found.name for found in informer.objects.all(Vpc)] == ["blue"]
    running.cancel()
