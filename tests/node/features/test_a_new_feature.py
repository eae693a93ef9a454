"""A feature with a kind and an index of its own needs nothing but its line in the table."""

from dataclasses import dataclass

import pytest

from bench.scale.fake_kernel import DictMap, new_plane
from juneau.model.index import Groups
from juneau.node.features import bpf_map_writer
from juneau.node.features.base import Feature
from juneau.packetplane import Nic, PlaneError
from juneau.packetplane.bpf import abi
from juneau.packetplane.maps.map_entries import MapEntry
from tests.node.node_fakes import Three, nic, node_of


@dataclass(frozen=True)
class Mark:
    name: str
    subnet_id: int


BY_SUBNET = Groups(Mark, lambda mark: mark.subnet_id)
NIC = nic(2)
KEY = abi.u32(NIC.ifindex)


class Marks(Feature):
    """Writes for each interface how many Marks its Subnet has."""

    triggers = (Nic,)

    def keys(self, view, item):
        yield item.name

    def entries(self, cluster, key):
        if found := cluster.find(Nic, key):
            marks = cluster.group(BY_SUBNET, found.tenant.subnet_id)
            yield MapEntry(abi.NODE_MAP, abi.u32(found.ifindex), abi.u32(len(marks)))


@pytest.fixture(autouse=True)
def _table(monkeypatch):
    monkeypatch.setattr(bpf_map_writer, "FEATURES", (Marks, *bpf_map_writer.FEATURES))


async def test_entries_follow_what_they_were_made_from(maps):
    async with node_of(new_plane(maps), Three(), 2) as node:
        held = maps["node_map"].held
        await node.put(Mark("a", 2))
        await node.attach(NIC)
        assert held == {KEY: abi.u32(1)}
        await node.put(Mark("b", 2))
        assert held == {KEY: abi.u32(2)}
        await node.put(Mark("a", 3))
        assert held == {KEY: abi.u32(1)}
        assert not any(isinstance(item, Mark) for item in node.view.items()), "workers would get it"
        await node.sync(node.view, [])
        assert held == {}


async def test_entries_of_an_interface_come_before_it_and_go_after_it(maps, monkeypatch):
    async with node_of(new_plane(maps), Three(), 2) as node:
        changed = []
        monkeypatch.setattr(DictMap, "set", lambda opened, *_: changed.append(opened.spec))
        monkeypatch.setattr(DictMap, "delete", lambda opened, _: changed.append(opened.spec))
        await node.attach(NIC)
        await node.detach(NIC.ifindex)
        order = [spec for spec in changed if spec in (abi.NODE_MAP, abi.NIC_MAP)]
        assert order == [abi.NODE_MAP, abi.NIC_MAP, abi.NIC_MAP, abi.NODE_MAP]


async def test_an_interface_whose_entries_do_not_fit_is_not_connected(maps):
    async with node_of(new_plane(maps, node_map=0), Three(), 2) as node:
        with pytest.raises(PlaneError, match="write node_map"):
            await node.attach(NIC)
        assert (maps["nic_map"].held, node.plane.path_of(NIC.ifindex)) == ({}, None)
