"""A Node that joins, reports or leaves costs each node the same however many nodes there are."""

from dataclasses import replace
from ipaddress import IPv4Address

import pytest

from bench.scale.fake_kernel import new_plane
from juneau.model.cluster import Machine, Service
from juneau.model.ids import Mac
from juneau.model.policy import API_SERVER
from juneau.node import node as node_module
from juneau.node.features.nat_gateway_allowlists import Gateway
from juneau.node.features.node_ports import NodePortVpc
from juneau.node.networking import host_link, host_network, node_address_sets
from juneau.node.networking.nftables import Rules
from juneau.node.node import Node
from juneau.packetplane.bpf import abi
from tests.node.node_fakes import counting, nic, stop_background_jobs, view_of, writes


def machine(number):
    return Machine(f"n{number}", IPv4Address("11.0.0.1") + number, (IPv4Address("12.0.0.1") + number,))


@pytest.fixture
def firewall(monkeypatch):
    """What is written to nftables: "all rules", or the number of changed elements."""
    written = []
    monkeypatch.setattr(Rules, "write", lambda _: written.append("all rules"))
    monkeypatch.setattr(node_address_sets, "write", lambda changes: written.append(len(changes)))
    monkeypatch.setattr(host_link, "set_routes", lambda *_: False)
    monkeypatch.setattr(host_network.probe_routes, "keep", lambda *_: False)
    monkeypatch.setattr(host_network, "run_inside", lambda _, work: work())
    monkeypatch.setattr(node_module, "run_inside", lambda *_: None)
    return written


async def costs(maps, firewall, nodes):
    """Return the calls, map writes and firewall writes of each change, beside a gateway and node ports."""
    view = view_of(3)
    pods = replace(view.remove(view.subnets["s0"]), name="default")
    api = Service(*API_SERVER, cluster_ip=IPv4Address("10.96.0.1"))
    for item in (pods, api, Gateway("out", "b", 70), NodePortVpc("b"), *map(machine, range(nodes))):
        view.put(item)
    node = Node(new_plane(maps), host=host_link.HostLink(9, "jh0", Mac("02:00:00:00:00:09")))
    stop_background_jobs(node)
    await node.sync(view, [nic(3)._replace(tenant=view.tenant(view.subnets["s1"]))])
    assert len(maps[abi.GATEWAY_MAP.name].held) > 2 * nodes
    found = []
    for change in 2 * [node.put, node.put, node.remove]:  # the first round fills caches
        before = writes(maps)
        firewall.clear()
        with counting() as calls:
            await change(machine(1000))
        found.append((calls(), writes(maps) - before, [*firewall]))
    await node.close()
    return found[3:]


async def test_the_cost_is_the_same_beside_ten_and_three_hundred_nodes(maps, firewall):
    few, many = [await costs(maps, firewall, nodes) for nodes in (10, 300)]
    assert [each[1:] for each in few] == [each[1:] for each in many]
    assert [each[2] for each in many] == [[2], [], [2]]
    for fewer, more in zip(few, many, strict=True):
        assert more[0] <= 1.1 * fewer[0]
