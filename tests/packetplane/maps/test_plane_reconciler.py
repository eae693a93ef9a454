"""What the reconciler writes into the maps, and in which order."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bench.scale.fake_kernel import fake_kernel, new_plane
from juneau.packetplane import PlaneError
from juneau.packetplane.bpf import abi, abi_bandwidth
from juneau.packetplane.maps.map_entries import COUNTERS, MapEntry


@pytest.fixture
def maps():
    with fake_kernel() as opened:
        yield opened


SMALL = (abi.NODE_MAP, abi.SUBNET_MAP)
few = st.sampled_from([b"1", b"2", b"3"])
some_entries = st.lists(st.builds(MapEntry, st.sampled_from(SMALL), few, few, st.integers(0, 1)), max_size=4)


@given(st.lists(st.tuples(st.sampled_from("abc"), some_entries)), st.dictionaries(few, few, max_size=2))
def test_single_changes_and_a_resync_agree(steps, garbage):
    """Of the entries with one key, one of the highest rank is written. An owner gets all new keys or none."""
    with fake_kernel() as maps:
        reconciler, owners = new_plane(maps, node_map=2).maps, {}
        for owner, entries in steps:
            try:
                reconciler.replace(owner, entries)
            except PlaneError:
                had = {each[:2] for each in owners.get(owner, ())}
                entries = [each for each in entries if each[:2] in had]
            owners[owner] = entries
            assert_written(maps, owners)
        maps["node_map"].held = garbage
        reconciler.resync(owners.items())
        assert_written(maps, owners)
        for owner in owners:
            reconciler.replace(owner, ())
        assert_written(maps, {})


def assert_written(maps, owners):
    claims = [each for entries in owners.values() for each in {e[:2]: e for e in entries}.values()]
    for spec in SMALL:
        assert maps[spec.name].held.keys() == {each.key for each in claims if each.spec == spec}
        for key, value in maps[spec.name].held.items():
            rivals = [each for each in claims if each[:2] == (spec, key)]
            assert MapEntry(spec, key, value, max(each.rank for each in rivals)) in rivals


def test_each_change_raises_the_epoch_once(maps):
    reconciler, entry = new_plane(maps, node_map=1).maps, MapEntry(abi.NODE_MAP, b"1", b"1")
    for entries, epoch in (([entry], 1), ([entry], 1), ([entry._replace(value=b"2")], 2)):
        reconciler.replace("a", entries)
        assert abi.PlaneConfig.unpack(maps["plane_config_map"].held[bytes(4)]).epoch == epoch
    with pytest.raises(PlaneError):
        reconciler.replace("a", [entry, entry._replace(key=b"2")])
    assert (reconciler.config.epoch, maps["node_map"].held) == (3, {b"1": b"1"})


def test_what_did_not_fit_is_written_by_the_next_change_of_its_owner(maps):
    reconciler = new_plane(maps, node_map=1).maps
    owners = {key: [MapEntry(abi.NODE_MAP, key, b"1")] for key in (b"a", b"b")}
    with pytest.raises(PlaneError):
        reconciler.resync(owners.items())
    reconciler.replace(b"a", ())
    reconciler.replace(b"b", owners[b"b"])
    assert list(maps["node_map"].held) == [b"b"]


def test_counters_keep_what_bpf_has_counted(maps):
    reconciler, entries = new_plane(maps).maps, [MapEntry(abi.ENDPOINT_STATS_MAP, b"1", COUNTERS)]
    reconciler.replace("a", entries)
    stats = maps["endpoint_stats_map"].held
    assert stats == {b"1": bytes(abi.ENDPOINT_STATS_MAP.value_size)}
    stats[b"1"] = b"counted"
    reconciler.replace("a", entries)
    reconciler.resync([("b", entries)])
    assert stats == {b"1": b"counted"}


def test_a_map_that_is_not_reconciled_takes_no_entries(maps):
    with pytest.raises(ValueError, match=r"affinity_map.*RECONCILED"):
        new_plane(maps).maps.replace("a", [MapEntry(abi.AFFINITY_MAP, b"1", b"1")])


@pytest.mark.parametrize(
    ("spec", "capacity", "old_is_there"),
    [(abi.ENDPOINT_MAP, 2, False), (abi.POLICY_RULE_MAP, 2, True), (abi.POLICY_RULE_MAP, 1, False)],
)
def test_whether_a_resync_deletes_or_writes_first(maps, spec, capacity, old_is_there):
    reconciler = new_plane(maps, **{spec.name: capacity}).maps
    opened, seen = maps[spec.name], []
    opened.held[b"old"], write = b"1", opened.set
    opened.set = lambda *entry: (seen.append(b"old" in opened.held), write(*entry))
    reconciler.resync([("a", [MapEntry(spec, b"new", b"1")])])
    assert (seen, list(opened.held)) == ([old_is_there], [b"new"])


@pytest.mark.parametrize("bits_per_s", [1_000, 7])
def test_many_buckets_are_verified_by_their_limits_alone(maps, bits_per_s):
    reconciler = new_plane(maps).maps
    keys = [abi_bandwidth.KEY.pack(vpc_id, 0, 0) for vpc_id in range(3_000)]
    entries = [MapEntry(abi.BANDWIDTH_MAP, key, abi_bandwidth.LIMIT.pack(1_000, 1)) for key in keys]
    reconciler.replace("a", entries)
    buckets = maps["bandwidth_map"]
    buckets.held[keys[0]] = abi_bandwidth.Bucket(bits_per_s, 1, drops=5).pack()

    list(reconciler.verifying())
    reconciler.resync([("a", entries)])
    assert buckets.held[keys[0]] == abi_bandwidth.Bucket(1_000, 1, drops=5).pack()
    assert buckets.dumps == (bits_per_s != 1_000)
