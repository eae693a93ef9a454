"""The nftables sets of node addresses follow single Nodes, and end as a full write would leave them."""

import re
from ipaddress import IPv4Address
from types import SimpleNamespace

import pytest

from juneau.model.cluster import ClusterView, Machine
from juneau.model.ids import Mac
from juneau.node.networking import host_link, nat_gateway_rules, underlay_firewall
from juneau.node.networking.host_network import HostNetwork
from juneau.node.networking.nftables import Rules
from juneau.node.networking.rule_keeper import RuleKeeper
from juneau.packetplane import PlaneSettings
from tests.node.linux.host_link_topology import LINK
from tests.node.linux.host_link_topology import connected as connected
from tests.node.linux.host_link_topology import world as world

pytestmark = pytest.mark.root


async def test_nodes_are_added_changed_and_deleted(connected, monkeypatch):
    plane = SimpleNamespace(settings=PlaneSettings(tunnel_name="tunnel"), put_nic=lambda _: None)
    network = HostNetwork(
        plane, host_link.HostLink(1, LINK, Mac("02:00:00:00:00:01")), connected.node, RuleKeeper()
    )
    view, full_writes, write = ClusterView(), [], Rules.write
    await network.update(view, is_resync=True)
    monkeypatch.setattr(Rules, "write", lambda rules: full_writes.append(write(rules)))

    def held(name):
        listed = connected.in_node("nft", "list", "set", "ip", "juneau", name)
        return sorted(map(int, re.findall(r"198\.51\.100\.(\d+)", listed)))

    async def change(name, *hosts):
        """Without `hosts`, the Node is deleted."""
        address, *others = (IPv4Address(f"198.51.100.{each}") for each in hosts or [0])
        machine = Machine(name, address, tuple(others))
        (view.put if hosts else view.remove)(machine)
        await network.update(view, changed=[machine])
        return held(underlay_firewall.NODES), held(nat_gateway_rules.NODES)

    assert await change("a", 1, 2) == ([1], [1, 2])
    assert await change("b", 1) == ([1], [1, 2])
    assert await change("a", 2, 3) == ([1, 2], [1, 2, 3])
    assert await change("b") == ([2], [2, 3])
    assert await change("c", 4) == ([2, 4], [2, 3, 4])
    assert not full_writes
    connected.in_node("nft", "flush", "ruleset")
    assert await change("a") == ([4], [4])
    assert len(full_writes) == 1
