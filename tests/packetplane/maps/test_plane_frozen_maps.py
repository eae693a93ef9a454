"""A draining process shares the DNS cache and the name grants with its successor. The maps are in memory."""

from bench.scale.fake_kernel import DictMap
from juneau.node.workers.built_in_lifecycle import WRITABLE_MAPS
from juneau.packetplane.bpf import abi
from juneau.packetplane.maps.dns_cache import DnsCache
from juneau.packetplane.maps.name_grants import NameGrantMaps


def test_it_changes_neither_the_generations_nor_the_lease_of_the_successor():
    maps = {spec: DictMap(spec, 64) for spec in WRITABLE_MAPS}
    old, new = DnsCache(maps, 1450), DnsCache(maps, 1450)
    old._new_generation(7)
    old.is_frozen = True
    new._new_generation(7)
    new.set_bypass(True)
    before = [dict(each.held) for each in maps.values()]
    old.renew_lease()
    old.invalidate(7)
    assert [each.held for each in maps.values()] == before


def test_it_keeps_the_grants_of_a_vpc_that_it_does_not_know():
    grants = NameGrantMaps({spec: DictMap(spec, 64) for spec in abi.NAME_GRANTS}, lambda: 0)
    grants.grant(7, 1, 1, bytes(4), 60)
    for grants.is_frozen in (True, False):
        list(grants.sweep(lambda vpc_id: False))
        assert grants.is_granted(7, 1, bytes(4)) == grants.is_frozen
