"""What the reconciler writes into the maps, and in which order."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv4Network

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bench.scale.kernel import fake_kernel, new_plane
from juneau.model.ids import Bound, Mac, Protocol, ServiceSpec, TenantId, Vip, VirtualAddr
from juneau.packetplane import DesiredState, Nic, PlaneError, RouteTableEntry, SubnetEntry
from juneau.packetplane.bpf import abi
from juneau.packetplane.maps.map_entries import COUNTERS, MapEntry

GATEWAY_MAC, POD_MAC, VIP_MAC = (Mac(bytes([2, 0, 0, 0, 0, n])) for n in (1, 2, 3))
ONE, OTHER = TenantId(7, 1), TenantId(8, 0x10001)


def subnet(tenant: TenantId, cidr: str = "10.80.0.0/24") -> SubnetEntry:
    network = IPv4Network(cidr)
    return SubnetEntry(tenant, network, network[1], GATEWAY_MAC, table_id=0)


def nic(tenant: TenantId, ip: str = "10.80.0.10", ifindex: int = 5, mac: Mac = POD_MAC) -> Nic:
    return Nic(ifindex, f"veth{ifindex}", tenant, IPv4Address(ip), mac)


@pytest.fixture
def maps():
    with fake_kernel() as opened:
        yield opened


def contents(state: DesiredState, bound: Bound) -> dict[abi.MapSpec, dict[bytes, bytes]]:
    with fake_kernel() as maps:
        new_plane(maps).apply(state, lambda: bound)
    return {each.spec: each.held for each in maps.values() if each.spec != abi.CONFIG_MAP}


def test_tenants_with_the_same_addresses_share_no_keys() -> None:
    tables = tuple(RouteTableEntry(tenant.vpc_id, tenant.vpc_id) for tenant in (ONE, OTHER))
    state = DesiredState((subnet(ONE), subnet(OTHER)), (nic(ONE), nic(OTHER, ifindex=6)), tables)
    vips = [Vip(ONE, IPv4Address("10.80.0.2"), VIP_MAC), Vip(OTHER, IPv4Address("10.80.0.2"), VIP_MAC)]
    made = contents(state, Bound(tuple(vips)))
    counts = {spec.name: len(held) for spec, held in made.items() if held}
    assert counts == {
        "subnet_map": 2,
        "route_map": 2,
        "nic_map": 2,
        "fdb_map": 2,
        "arp_table": 6,
        "virtual_service_map": 2,
    }


def test_a_vip_may_take_the_gateways_address_but_not_a_pods() -> None:
    state = DesiredState((subnet(ONE),), (nic(ONE),))
    vips = tuple(Vip(ONE, IPv4Address(ip), VIP_MAC) for ip in ("10.80.0.1", "10.80.0.10"))
    arp = contents(state, Bound(vips))[abi.ARP_TABLE]
    assert arp[abi.ArpKey(1, bytes([10, 80, 0, 1])).pack()] == abi.ArpValue(0, VIP_MAC).pack()
    assert arp[abi.ArpKey(1, bytes([10, 80, 0, 10])).pack()] == abi.ArpValue(5, POD_MAC).pack()


def test_a_service_and_its_vip_have_separate_entries() -> None:
    spec = ServiceSpec(1001, ONE, VirtualAddr(IPv4Address("10.80.0.3"), 8080, Protocol.TCP), VIP_MAC)
    made = contents(DesiredState((subnet(ONE),)), Bound((Vip(ONE, spec.addr.ip, VIP_MAC),), (spec,)))
    assert made[abi.VIRTUAL_SERVICE_MAP] == {
        abi.VirtualServiceKey(1, spec.addr.ip.packed, 8080, 6).pack(): abi.VirtualServiceValue(
            1001, VIP_MAC
        ).pack(),
        abi.VirtualServiceKey(1, spec.addr.ip.packed, 0, 0).pack(): abi.VirtualServiceValue(
            0, VIP_MAC
        ).pack(),
    }


@pytest.mark.parametrize(
    ("state", "message"),
    [
        (DesiredState((subnet(ONE), subnet(TenantId(9, 1)))), "subnet_id 1: given twice"),
        (DesiredState((subnet(ONE),), (nic(ONE), nic(ONE, "10.80.0.11", mac=VIP_MAC))), "ifindex 5"),
        (DesiredState((subnet(ONE),), (nic(ONE), nic(ONE, ifindex=6, mac=VIP_MAC))), "pod address"),
        (DesiredState((subnet(ONE),), (nic(ONE), nic(ONE, "10.80.0.11", ifindex=6))), "pod mac"),
    ],
)
def test_conflicting_objects_are_refused(state: DesiredState, message: str) -> None:
    with pytest.raises(PlaneError, match=message):
        contents(state, Bound())


# Any entries

SMALL = (abi.NODE_MAP, abi.SUBNET_MAP)
few = st.sampled_from([b"1", b"2", b"3"])
some_entries = st.lists(st.builds(MapEntry, st.sampled_from(SMALL), few, few, st.integers(0, 1)), max_size=4)


@given(st.lists(st.tuples(st.sampled_from("abc"), some_entries)), st.dictionaries(few, few, max_size=2))
def test_single_changes_and_the_full_comparison_agree(steps, garbage):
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


def test_a_map_that_is_not_compared_takes_no_entries(maps):
    with pytest.raises(ValueError, match=r"affinity_map.*RECONCILED"):
        new_plane(maps).maps.replace("a", [MapEntry(abi.AFFINITY_MAP, b"1", b"1")])


@pytest.mark.parametrize(
    ("spec", "room", "old_is_there"),
    [(abi.ENDPOINT_MAP, 2, False), (abi.POLICY_RULE_MAP, 2, True), (abi.POLICY_RULE_MAP, 1, False)],
)
def test_whether_a_full_comparison_deletes_or_writes_first(maps, spec, room, old_is_there):
    reconciler = new_plane(maps, **{spec.name: room}).maps
    opened, seen = maps[spec.name], []
    opened.held[b"old"], write = b"1", opened.set
    opened.set = lambda *entry: (seen.append(b"old" in opened.held), write(*entry))
    reconciler.resync([("a", [MapEntry(spec, b"new", b"1")])])
    assert (seen, list(opened.held)) == ([old_is_there], [b"new"])
