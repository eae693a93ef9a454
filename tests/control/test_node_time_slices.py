"""A node applies watch events in short time slices, and skips work that changes nothing.

The time budget of a turn is 0 here, so each task takes one step in a turn.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from juneau.base import time_slices
from juneau.control.api import resources as res
from juneau.control.api.graph.object_index import Objects
from juneau.model.cluster import ClusterView
from juneau.node.sync import watch_scope
from juneau.node.sync.programming_latency import TimedQueue
from tests.control.cluster import Cluster, parse
from tests.control.watching_node import watching, web
from tests.manifests.manifest_text import subnet, vpc
from tests.timing.waiting import until

COUNT = 40
FEW = 5


@pytest.fixture
async def cluster(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """It has many Services in Vpc blue. The controllers are stopped."""
    made = Cluster()
    await made.start()
    selector = "{allowedNamespaces: {matchLabels: {team: blue}}}"
    await made.apply(namespace(team="blue"), vpc("blue", selector), subnet("blue", "blue"))
    await made.apply(*(web(f"s{n}", 10 + n, vpc="blue") for n in range(COUNT)))
    await made.stop()
    monkeypatch.setattr(time_slices, "BUDGET_S", 0)
    return made


def namespace(**labels: str) -> res.Namespace:
    return res.Namespace(metadata=res.ObjectMeta(name="default", labels=labels))


def ordinary_slice(number: int) -> res.EndpointSlice:
    metadata = res.ObjectMeta(name=f"web-{number}", labels={res.SERVICE_NAME_LABEL: "web"})
    backend = {"addresses": [f"10.244.0.{number}"], "targetRef": {"kind": "Pod", "name": "p"}}
    return res.EndpointSlice(metadata=metadata, address_type="IPv4", endpoints=[backend])


@asynccontextmanager
async def calls_by_turn(owner: Any, name: str, kind: str) -> AsyncIterator[list[int]]:
    """Count the calls of a function whose last argument is of this kind."""
    counts, function = [0], getattr(owner, name)

    def counted(*arguments: Any) -> Any:
        counts[-1] += getattr(arguments[-1], "kind", type(arguments[-1]).__name__) == kind
        return function(*arguments)

    def next_turn() -> None:
        nonlocal timer
        counts.append(0)
        timer = asyncio.get_running_loop().call_soon(next_turn)

    timer = asyncio.get_running_loop().call_soon(next_turn)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, name, counted)
        try:
            yield counts
        finally:
            timer.cancel()


@pytest.mark.parametrize("step", [Objects, ClusterView], ids=["list", "first view"])
async def test_the_start(cluster, step):
    async with calls_by_turn(step, "put", "Service") as counts, watching(cluster):
        assert max(counts) <= FEW < COUNT <= sum(counts)


async def test_a_burst_of_events(cluster):
    async with watching(cluster) as node:
        for number in range(COUNT):
            await cluster.store.create(ordinary_slice(number))
        async with calls_by_turn(Objects, "put", "EndpointSlice") as counts:
            await node.until(lambda: len(node.node.view.slices) == COUNT)
        assert max(counts) <= FEW < COUNT <= sum(counts)


async def test_the_backends_of_a_shared_service_are_read_once_in_time_slices(cluster):
    await cluster.write(*map(ordinary_slice, range(COUNT)))
    (shared,) = parse(web("web", 5))
    shared = shared.with_metadata(annotations={f"{res.ANNOTATION}shared-service": "true"})
    assert shared.shared
    cluster.admits = False
    async with (
        watching(cluster) as node,
        calls_by_turn(watch_scope, "_pod_addresses", "EndpointSlice") as counts,
    ):
        await cluster.write(shared)
        await node.until(lambda: ("default", "web") in node.node.view.services)
        await node.follower._watches.review()
        assert max(counts) <= FEW < COUNT == sum(counts)


async def test_a_namespace_loses_its_vpc(cluster):
    async with calls_by_turn(TimedQueue, "add", "Service") as counts, watching(cluster) as node:
        await cluster.write(namespace(team="red"))
        await node.until(lambda: not node.node.view.services)
        assert max(counts) <= FEW < COUNT == sum(counts)


async def test_a_label_that_grants_no_access_affects_no_service(cluster):
    async with calls_by_turn(TimedQueue, "add", "Service") as counts, watching(cluster) as node:
        await cluster.write(namespace(team="blue", colour="green"))
        await until(lambda: "colour" in node.follower.informer.objects.get(res.Namespace, "default").labels)
        await node.until(lambda: True)
        assert sum(counts) == 0
