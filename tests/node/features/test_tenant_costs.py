"""Whatever one tenant's Services cost, they cost that tenant alone. The tests count; `make limits` times."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import replace
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from bench.scale.fake_kernel import new_plane
from juneau.base.asyncio_helpers import until
from juneau.control.api.resources import Key
from juneau.model.cluster import EndpointSlice, ServicePort, SliceAddress, SlicePort, Vpc
from juneau.model.ids import Protocol
from juneau.node.features import backends, bpf_map_writer, stepwise_entry_updates
from juneau.node.features.services import Services
from juneau.node.features.tracked_lookup import Lookup
from juneau.node.node import Node
from juneau.packetplane import PlaneError
from juneau.packetplane.maps import entry_ownership, reconciler
from tests.node.endpoint_objects import GUEST, SHOP, VPCS, endpoint, ip, of_pod, pod, service, view_of
from tests.node.node_fakes import counting, stop_background_jobs, writes

OPEN_GUEST = Vpc("guest", 6, consume=True)
LARGE, SMALL = ip("10.96.0.1"), ip("10.96.0.2")
CALLS_PER_ITERATION = 40_000
"""About 5 ms."""


def ports(count):
    return tuple(ServicePort(f"p{number}", 1000 + number, Protocol.TCP) for number in range(count))


def slice_of(name, port_count, addresses, number=1):
    targets = tuple(SlicePort(each.name, each.port, each.proto) for each in ports(port_count))
    return EndpointSlice("default", f"{name}-{number}", name, targets, tuple(addresses))


def hosts(count, first=10):
    return [SliceAddress(SHOP.cidr[first + number]) for number in range(count)]


def large(port_count, **fields):
    return service("large", str(LARGE), "shop", ports=ports(port_count), **fields)


def small():
    return service("small", str(SMALL), "guest", ports=ports(1))


def backends_of(maps, cluster_ip):
    return sum(key[:4] == cluster_ip.packed for key in maps["backend_map"].held)


@asynccontextmanager
async def node_with(maps, *items, **sizes):
    node = Node(new_plane(maps, **sizes))
    node.warnings = []
    node.events.sink = lambda key, reason, _: node.warnings.append((key, reason))
    stop_background_jobs(node)
    try:
        await node.sync(view_of(OPEN_GUEST, *items), [])
        yield node
    finally:
        await node.close()


async def calls_by_iteration(change):
    """Return the function calls in each iteration of the event loop."""
    with counting() as calls:
        task, turns, before = asyncio.ensure_future(change), [], 0
        while not task.done():
            await asyncio.sleep(0)
            turns.append(calls() - before)
            before = calls()
    await task
    return turns


# Capacity


async def test_a_tenant_scales_up_although_another_has_filled_the_map(maps):
    items = large(38), slice_of("large", 38, hosts(26)), small(), slice_of("small", 1, hosts(2))
    async with node_with(maps, *items, backend_map=990, slot_map=990) as node:
        assert (backends_of(maps, LARGE), node.warnings) == (988, [])
        await node.put(slice_of("small", 1, hosts(14)))
        assert backends_of(maps, SMALL) == 14
        assert node.warnings == [(Key("Service", "large", "default"), "MapQuotaExceeded")]
        kept = backends_of(maps, LARGE)
        assert kept >= 990 // 2
        await node.sync(node.view, [])
        await until(lambda: node.is_idle)
        assert (backends_of(maps, SMALL), backends_of(maps, LARGE)) == (14, kept)
        await node.put(slice_of("small", 1, hosts(2)))
        await node.sync(node.view, [])
        await until(lambda: node.is_idle)
        assert backends_of(maps, LARGE) == 988


async def test_a_service_keeps_its_backends_if_more_do_not_fit_and_tries_again_cheaply(maps):
    async with node_with(maps, large(50), slice_of("large", 50, hosts(10)), backend_map=600) as node:
        before = {name: dict(maps[name].held) for name in ("backend_map", "slot_map", "service_map")}
        more, calls = slice_of("large", 50, hosts(20)), []
        for _ in range(2):
            with counting() as count, pytest.raises(PlaneError, match="write backend_map"):
                await node.put(more)
            calls.append(count())
            assert {name: maps[name].held for name in before} == before
        assert calls[1] < calls[0] / 50
        assert node.warnings == [(Key("Service", "large", "default"), "MapQuotaExceeded")]


async def test_a_node_starts_after_bounded_work_however_much_a_tenant_asks_for(maps):
    def services(count):
        for number in range(count):
            yield service(f"s{number}", f"10.96.1.{number}", "shop", ports=ports(100))
            yield slice_of(f"s{number}", 100, hosts(20))

    node = Node(new_plane(maps, backend_map=4100))
    try:
        view = view_of(OPEN_GUEST, *services(40), small(), slice_of("small", 1, hosts(100)))
        with patch.object(backends, "Backend", side_effect=backends.Backend) as made:
            with suppress(PlaneError):
                await node.sync(view, [])
            assert made.call_count < 40 * 2000 / 5
        assert backends_of(maps, SMALL) == 100
        assert len(maps["backend_map"].held) == 4100
    finally:
        await node.close()


async def test_above_its_limit_a_service_uses_some_of_its_ready_endpoints(maps, monkeypatch):
    monkeypatch.setattr(backends, "MAX_BACKENDS", 100)
    listed = [each._replace(ready=False) for each in hosts(20)] + hosts(20, first=100)
    async with node_with(maps, large(10), slice_of("large", 10, listed)) as node:
        assert (backends_of(maps, LARGE), len(maps["slot_map"].held)) == (100, 100)
        assert node.warnings == [(Key("Service", "large", "default"), "TooManyBackends")]


# Work


@settings(max_examples=12)
@given(st.integers(1, 2000), st.lists(st.tuples(st.integers(1, 2000), st.integers(0, 200)), max_size=4))
async def test_work_is_linear_and_comes_in_short_time_slices(maps, port_count, slices):
    limit = 1500
    with patch.object(backends, "MAX_BACKENDS", limit):
        made = [slice_of("large", count, hosts(size), n) for n, (count, size) in enumerate(slices)]
        async with node_with(maps, *made) as node:
            turns = await calls_by_iteration(node.put(large(port_count)))
            entries = sum(len(maps[name].held) for name in ("backend_map", "slot_map", "service_map"))
            turns += await calls_by_iteration(node.remove(large(port_count)))
    assert port_count <= entries <= port_count + 2 * limit
    assert max(turns) < CALLS_PER_ITERATION
    assert sum(turns) < 2000 + 150 * (entries + sum(map(sum, slices)))


async def test_a_small_change_overtakes_a_large_one_of_another_tenant(maps):
    async with node_with(maps, large(200), small()) as node:
        long = asyncio.create_task(node.put(slice_of("large", 200, hosts(25))))
        await until(lambda: backends_of(maps, LARGE))
        await node.put(slice_of("small", 1, hosts(3)))
        assert backends_of(maps, SMALL) == 3
        assert not long.done()
        await long
        assert backends_of(maps, LARGE) == 5000


async def test_a_tenant_does_not_pay_for_a_large_service_that_names_its_pod(maps):
    victim = pod("victim", GUEST, "10.80.0.9")
    own = pod("victim", SHOP, "10.80.0.9")
    async with node_with(maps, own, large(200), slice_of("large", 200, [*hosts(9), of_pod(own)])) as node:
        await node.put(victim)
        assert backends_of(maps, LARGE) == 2000
        await until(lambda: node.is_idle)
        assert backends_of(maps, LARGE) == 1800


async def test_entries_of_another_tenant_that_do_not_fit_fail_no_change(maps, caplog):
    shared = large(1, shared=True, allowed_consumers=frozenset({"late"}))
    async with node_with(maps, shared, endpoint_map=1) as node:
        await node.put(Vpc("late", 9, consume=True))
        assert "entries of shop: write endpoint_map" in caplog.text
        assert len(maps["endpoint_map"].held) == 1


async def test_the_periodic_resync_does_not_recompute_a_large_service(maps):
    async with node_with(maps, large(200), slice_of("large", 200, hosts(25))) as node:
        right = dict(maps["slot_map"].held)
        maps["slot_map"].held.popitem()
        with patch.object(backends, "Backend", side_effect=AssertionError):
            await node.sync(node.view, [])
        assert maps["slot_map"].held == right


PODS = [pod(f"p{number}", SHOP, f"10.80.0.{20 + number}") for number in range(3)]
ITEMS = [
    *PODS,
    replace(PODS[0], vpc="guest", subnet="guest"),
    *(large(count, shared=True) for count in (1, 4)),
    *(slice_of("large", 4, [*hosts(count), *map(of_pod, PODS)]) for count in (0, 3)),
    small(),
    slice_of("small", 1, hosts(5)),
    endpoint("to-large", "guest", "10.80.255.2", "large"),
    OPEN_GUEST,
    *VPCS[1:],
    SHOP,
]


@given(st.lists(st.tuples(st.sampled_from("+++-s"), st.sampled_from(ITEMS), st.integers(0, 12)), max_size=25))
async def test_changes_that_overtake_each_other_end_where_a_sync_ends(maps, steps):
    with ExitStack() as patches:
        for module in (entry_ownership, reconciler, stepwise_entry_updates, bpf_map_writer):
            patches.enter_context(patch.object(module, "BATCH", 4))
        async with node_with(maps, *ITEMS[:-4]) as node, asyncio.TaskGroup() as group:
            tasks = []
            for verb, item, turns in steps:
                change = node.sync(node.view, []) if verb == "s" else None
                tasks.append(group.create_task(change or (node.put if verb == "+" else node.remove)(item)))
                for _ in range(turns):
                    await asyncio.sleep(0)
            await asyncio.gather(*tasks)
            await until(lambda: node.is_idle)
            before = writes(maps)
            await node.sync(view_of(*node.view.items(), network=()), [])
            assert writes(maps) == before


async def test_computing_entries_changes_no_state_and_emits_no_event(maps, monkeypatch):
    async with node_with(maps, large(1), slice_of("large", 1, hosts(2))) as node:
        feature, events = node.feature(Services), []
        [key] = feature.called
        recorded = feature.called.pop(key)
        node.events.sink = lambda *event: events.append(event)
        monkeypatch.setattr(backends, "MAX_BACKENDS", 0)
        cluster = Lookup(node.view)
        assert any(list(feature.entries(cluster, key)))
        assert (feature.called, events) == ({}, [])
        assert cluster.summary.cluster_ip == recorded.cluster_ip
        assert [reason for _, reason, _ in cluster.warnings] == ["TooManyBackends"]
