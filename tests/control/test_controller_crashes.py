"""The controllers may be stopped between any two writes, while users change objects."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from juneau.control import manifest_reader
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import ALL, BY_KIND, AllocationLease, Key, Namespace, Resource, Status
from juneau.control.apply import LAST_APPLIED
from juneau.control.ipam_audit import audit
from juneau.control.store.embedded import EmbeddedStore
from juneau.control.store.interface import StoreError
from tests.control.cluster import Cluster, CountingStore, node
from tests.control.controller_manifests import GATEWAY, POOL, PROVIDER, attachment
from tests.manifests.manifest_text import backends, endpoint, ours, pod, subnet, vpc, with_ip

NODE = node("n1", "192.0.2.1")
ROUTES = (
    "{dst: 10.81.0.0/24, via: {type: vpcPeering, vpcPeering: link}}, "
    "{dst: 10.81.0.0/16, via: {type: transitGateway, transitGateway: hub}}"
)
STATIC = "{dst: 10.82.0.0/24, attachment: y}"
CHANGES: dict[str, str | Key] = {
    "red": vpc("red", POOL % "10.90.0.0/28"),
    "blue": vpc("blue", PROVIDER % "b"),
    "r": subnet("r", "red"),
    "b": subnet("b", "blue"),
    "c": subnet("c", "blue", "10.80.1.0/28"),
    "web": with_ip("web"),
    "backends": backends("web"),
    "e": endpoint("e", "red"),
    "f": endpoint("f", "red"),
    "p": pod("p", "r"),
    "q": pod("q", "r"),
    "o": pod("o", "b"),
    "red without a pool": vpc("red"),
    "blue with sources from c": vpc("blue", PROVIDER % "c"),
    "blue without sources": vpc("blue"),
    "web of blue": with_ip("web", owner="blue"),
}
CONNECTIONS: dict[str, str | Key] = {
    "red with one address": vpc("red", POOL % "10.90.0.1/32"),
    "green": vpc("green"),
    "g": subnet("g", "green", "10.81.0.0/24"),
    "link": ours("VpcPeering", "link", "{vpcs: [red, green]}"),
    "hub": GATEWAY,
    "x": attachment("x", "red"),
    "y": attachment("y", "green"),
    "routes of red": ours("RouteTable", "red", f"{{vpc: red, routes: [{ROUTES}]}}"),
    "routes of hub": ours("TransitGatewayRouteTable", "hub", f"{{transitGateway: hub, routes: [{STATIC}]}}"),
}


EVERYTHING = [name for name in CHANGES if " " not in name]
CONNECTED = [name for name in CONNECTIONS if name != "red with one address"]


def _keys(changes: dict[str, str | Key]) -> dict[Key, None]:
    return dict.fromkeys(manifest_reader.parse(str(text))[0].resource.key for text in changes.values())


KEYS = _keys(CHANGES)
CONNECTIONS |= {f"delete {key}": key for key in _keys(CONNECTIONS)}
CHANGES |= {f"delete {key}": key for key in KEYS}


class ProcessLifetime(NamedTuple):
    """What users do while one process of the controllers runs, and when it ends."""

    changes: list[str]
    """Names of `CHANGES`."""
    pause: int
    """Event loop iterations between two changes."""
    last: int
    """The number of its writes."""
    is_written: bool
    """Whether the store still gets the write at which the process ends."""
    latency: int = 0
    """Event loop iterations before and after each write."""


class Crash(BaseException):
    """The process crashes."""


class CrashingStore(CountingStore):
    """Crashes the process at one of its writes."""

    def __init__(self, store: EmbeddedStore, life: ProcessLifetime) -> None:
        super().__init__(store)
        self._life = life

    async def _write(self, method: Callable[..., Awaitable[Any]], *args: Any, **kwargs: Any) -> Any:
        await turns(self._life.latency)
        if self.writes < self._life.last:
            written = await super()._write(method, *args, **kwargs)
            await turns(self._life.latency)
            return written
        if self.writes == self._life.last and self._life.is_written:
            await super()._write(method, *args, **kwargs)
        raise Crash


FEWER = settings(max_examples=settings.default.max_examples // 4)
"""Each example takes 0.1 s."""
LIVES = st.lists(
    st.builds(
        ProcessLifetime,
        st.lists(st.sampled_from(list(CHANGES)), max_size=8),
        st.integers(0, 20),
        st.integers(0, 200),
        st.booleans(),
        st.integers(0, 3),
    ),
    min_size=1,
    max_size=4,
)


@pytest.mark.slow
@FEWER
@given(LIVES)
def test_crashes_change_nothing_in_the_end(lives: list[ProcessLifetime]):
    first = lives[0]._replace(changes=EVERYTHING + lives[0].changes)
    asyncio.run(check([first, *lives[1:]]))


@pytest.mark.slow
@pytest.mark.parametrize("is_written", [True, False], ids=["after", "before"])
def test_a_crash_at_each_write(is_written: bool):
    few = ["red", "r", "e", "p"]
    for last in range(60):
        asyncio.run(
            check(
                [
                    ProcessLifetime(few, 3, last, is_written),
                    ProcessLifetime(["delete Pod default/p"], 0, 2, False),
                ]
            )
        )


@pytest.mark.slow
@FEWER
@given(
    st.lists(st.sampled_from([*CHANGES, *CONNECTIONS]), max_size=10), st.integers(0, 20), st.integers(0, 3)
)
def test_after_a_restart_there_is_nothing_to_do(changes: list[str], pause: int, latency: int):
    """Otherwise the controllers have missed a change."""
    everything = EVERYTHING + CONNECTED
    asyncio.run(
        restart(ProcessLifetime(everything + changes, pause, last=2**32, is_written=True, latency=latency))
    )


async def restart(life: ProcessLifetime) -> None:
    cluster = Cluster()
    await cluster.store.create(NODE)
    await live(cluster, life, set())
    witness = CountingStore(cluster.store)
    await cluster.start(witness)
    await cluster.settled()
    await cluster.stop()
    assert not witness.writes


async def check(lives: list[ProcessLifetime]) -> None:
    cluster, expected = Cluster(), set[Key]()
    await cluster.store.create(NODE)
    for life in lives:
        await live(cluster, life, expected)
    await cluster.start()
    await cluster.settled()
    assert await cluster.stop() is None
    objects = cluster.store.objects
    assert not audit(objects)
    assert {key for key in KEYS if objects.at(key)} == expected
    undisturbed = await made_without_trouble([found for key in KEYS if (found := objects.at(key))])
    assert summary(objects) == summary(undisturbed)


async def live(cluster: Cluster, life: ProcessLifetime, expected: set[Key]) -> None:
    await cluster.start(CrashingStore(cluster.store, life))
    for change in map((CHANGES | CONNECTIONS).__getitem__, life.changes):
        with suppress(StoreError):  # refused, or there is nothing to delete
            if isinstance(change, str):
                await cluster.unless_ended(cluster.write(change))
                (manifest,) = manifest_reader.parse(change)
                found = cluster.store.objects.at(manifest.resource.key)
                if found is not None and not found.is_deleted:
                    expected.add(found.key)
            else:
                await cluster.store.delete(BY_KIND[change.kind], change.name, change.namespace)
                expected.discard(change)
        await turns(life.pause)
    await cluster.settled_or_ended()
    await cluster.stop()


async def turns(count: int) -> None:
    """Let others run."""
    for _ in range(count):
        await asyncio.sleep(0)


async def made_without_trouble(resources: list[Resource]) -> Objects:
    """Return the objects of a new cluster that gets the manifests of these."""
    cluster = Cluster()
    cluster.admits = False  # a change may have been possible only at its time
    await cluster.start()
    await cluster.store.create(NODE)
    order = sorted(resources, key=lambda resource: ALL.index(type(resource)))
    await cluster.apply(*(resource.metadata.annotations[LAST_APPLIED] + "\n" for resource in order))
    await cluster.stop()
    return cluster.store.objects


def summary(objects: Objects) -> dict[str, object]:
    """Return what does not depend on the order of events: the objects, their conditions and routes."""
    found: dict[str, object] = {"leases": len(objects.all(AllocationLease))}
    for kind in set(ALL) - {AllocationLease, Namespace}:
        for resource in objects.all(kind):
            status = getattr(resource, "status", None)
            conditions = {c.type: c.reason for c in status.conditions} if isinstance(status, Status) else {}
            found[str(resource)] = conditions, getattr(status, "routes", ())
    return found
