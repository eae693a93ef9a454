"""Tenants share each map max-min fairly, and an update that does not fit keeps what worked."""

from __future__ import annotations

import gc
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bench.scale.fake_kernel import fake_kernel, new_plane
from juneau.packetplane import PlaneError
from juneau.packetplane.bpf import abi
from juneau.packetplane.maps.map_entries import MapEntry

CAPACITY = 60


def entries(owner, numbers, spec=abi.BACKEND_MAP, value=b"1"):
    return [MapEntry(spec, f"{owner} {number}".encode(), value) for number in numbers]


def counts(opened):
    """By the first letter of the owner, which is its tenant."""
    return Counter(key[:1].decode() for key in opened.held)


@pytest.fixture
def maps():
    with fake_kernel() as opened:
        yield opened


def test_fair_shares_apply_only_when_the_map_is_full(maps):
    reconciler, lost = new_plane(maps, backend_map=CAPACITY).maps, []
    reconciler.on_shortage = lambda owner, error: lost.append(owner)
    reconciler.replace("a", entries("a", range(58)), tenant="a")
    reconciler.replace("b", entries("b", range(2)), tenant="b")
    assert (counts(maps["backend_map"]), lost) == ({"a": 58, "b": 2}, [])
    reconciler.replace("b", entries("b", range(30)), tenant="b")
    assert (counts(maps["backend_map"]), set(lost)) == ({"a": 30, "b": 30}, {"a"})
    for tenant in "ab":
        with pytest.raises(PlaneError, match="write backend_map: all 60 entries are taken"):
            reconciler.replace(tenant, entries(tenant, range(31)), tenant=tenant)
        assert counts(maps["backend_map"]) == {"a": 30, "b": 30}


def test_the_nodes_own_entries_evict_those_of_tenants_and_stay(maps):
    reconciler = new_plane(maps, backend_map=CAPACITY).maps
    reconciler.replace("a", entries("a", range(CAPACITY)), tenant="a")
    reconciler.replace("n", entries("n", range(55)))
    assert counts(maps["backend_map"]) == {"a": 5, "n": 55}
    with pytest.raises(PlaneError):
        reconciler.replace("b", entries("b", range(6)), tenant="b")
    assert counts(maps["backend_map"]) == {"a": 5, "n": 55}


def test_a_route_table_is_evicted_as_a_whole(maps):
    """Packets for a missing prefix would take a wider route."""
    reconciler = new_plane(maps, route_map=10).maps
    reconciler.replace("a1", entries("a1", range(6), abi.ROUTE_MAP), tenant="a")
    reconciler.replace("a2", entries("a2", range(4), abi.ROUTE_MAP), tenant="a")
    reconciler.replace("b", entries("b", range(1), abi.ROUTE_MAP), tenant="b")
    assert Counter(key.split()[0] for key in maps["route_map"].held) == {b"a1": 6, b"b": 1}


def test_an_update_that_does_not_fit_adds_nothing_but_still_revokes(maps):
    reconciler = new_plane(maps, backend_map=3).maps

    def service(backends, callers, value):
        slots = entries("s", range(len(backends)), abi.SLOT_MAP, value)
        return [*entries("s", backends, value=value), *slots, *entries("s", callers, abi.ENDPOINT_MAP)]

    reconciler.replace("s", service([1, 2], [1, 2], b"old"), tenant="a")
    with pytest.raises(PlaneError):
        reconciler.replace("s", service([2, 3, 4, 5], [2, 3], b"new"), tenant="a")
    assert maps["backend_map"].held == {b"s 2": b"new"}
    assert maps["slot_map"].held == {b"s 0": b"old", b"s 1": b"old"}
    assert list(maps["endpoint_map"].held) == [b"s 2"]


def test_a_gateway_whose_update_does_not_fit_fails_closed(maps):
    reconciler = new_plane(maps, gateway_map=2).maps
    reconciler.replace("g", entries("g", range(2), abi.GATEWAY_MAP), tenant="a")
    with pytest.raises(PlaneError):
        reconciler.replace("g", entries("g", range(3), abi.GATEWAY_MAP), tenant="a")
    assert maps["gateway_map"].held == {}


def test_entries_are_exchanged_in_a_full_map(maps):
    reconciler = new_plane(maps, backend_map=3).maps
    for numbers in ([1, 2, 3], [3, 4, 5]):
        reconciler.replace("a", entries("a", numbers), tenant="a")
    assert sorted(maps["backend_map"].held) == [b"a 3", b"a 4", b"a 5"]


def test_a_resync_serves_the_small_tenant_in_any_order(maps):
    for order in ("ab", "ba"):
        reconciler = new_plane(maps, backend_map=CAPACITY).maps
        owners = {"a": {f"a{n}": 10 for n in range(9)}, "b": {"b": 20}}
        wanted = [
            (owner, entries(owner, range(n))) for tenant in order for owner, n in owners[tenant].items()
        ]
        for owner, _ in wanted:
            reconciler.charge(owner, owner[0])
        with pytest.raises(PlaneError):
            reconciler.resync(wanted)
        assert counts(maps["backend_map"]) == {"a": 40, "b": 20}


@pytest.mark.parametrize("damage", [None, (2999, 2), (5000, 1), (7, None)])
def test_a_large_map_is_verified_in_steps_while_it_changes(maps, damage):
    spec, reconciler = abi.NODE_MAP, new_plane(maps).maps
    opened = maps[spec.name]

    def nodes(first, count):
        return [MapEntry(spec, abi.u32(first + number), abi.u32(1)) for number in range(count)]

    owners = {"changing": nodes(10_000, 5), "large": nodes(0, 3000)}
    reconciler.resync(owners.items())
    if damage and damage[1]:
        opened.held[abi.u32(damage[0])] = abi.u32(damage[1])
    elif damage:
        del opened.held[abi.u32(damage[0])]
    dumps = opened.dumps
    for step, _ in enumerate(reconciler.verifying(), 1):
        owners["changing"] = nodes(10_000 + step, 5 + step)
        reconciler.replace("changing", owners["changing"])
    reconciler.resync(owners.items())
    assert opened.held == {each.key: each.value for found in owners.values() for each in found}
    assert opened.dumps - dumps == bool(damage), "only a damaged map is read while the maps are locked"


@given(st.lists(st.tuples(st.sampled_from("abc"), st.integers(0, 2), st.integers(0, 5), st.integers(0, 70))))
def test_a_tenant_within_its_share_gets_and_keeps_all(steps):
    share = CAPACITY // 3
    with fake_kernel() as maps:
        reconciler, opened = new_plane(maps, backend_map=CAPACITY).maps, maps["backend_map"]
        for tenant, number, first, size in steps:
            owner, before = f"{tenant}{number}", counts(opened)
            new = entries(owner, range(first, first + size))
            needed = before[tenant] - len(reconciler.entries_of(owner)) + size
            try:
                reconciler.replace(owner, new, tenant=tenant)
            except PlaneError:
                assert needed > share
                assert needed + before.total() - before[tenant] > CAPACITY
                assert counts(opened)[tenant] <= before[tenant]
            else:
                assert opened.held.keys() >= {entry.key for entry in new}
            for other in set("abc") - {tenant}:
                assert counts(opened)[other] >= min(before[other], share)


def test_entries_of_a_large_owner_do_not_prolong_garbage_collections(maps):
    def tracked():
        for _ in range(2):  # the first one untracks the inner tuples
            gc.collect()
        return len(gc.get_objects())

    reconciler = new_plane(maps).maps
    before = tracked()
    reconciler.replace("a", entries("a", range(5000)), tenant="a")
    assert tracked() - before < 500
