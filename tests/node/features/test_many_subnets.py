"""A node with many Subnets. A change of one object costs the same however many others there are.

The tests count function calls and map writes, because unlike times they are the same in each run.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from ipaddress import IPv4Address
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bench.scale.fake_kernel import DictMap, new_plane
from juneau.model.cluster import ClusterView, Pod, Service, Subnet, Vpc
from juneau.model.ids import Bound, Mac, Protocol, ServiceSpec, Vip, VirtualAddr
from juneau.netstack.wire import vnet
from juneau.node.node import Node
from juneau.packetplane import (
    Nic,
    PlaneError,
)
from juneau.packetplane.bpf import abi
from juneau.packetplane.plane import PacketPlane
from juneau.testing import packets
from juneau.worker.host.desired_bindings import desired_bindings
from juneau.worker.host.vip_table import BindError
from tests.node.node_fakes import (
    GATEWAY,
    SERVICE,
    Three,
    counting,
    entry,
    nic,
    node_of,
    spec_of,
    stop_background_jobs,
    stopped_stack_clock,
    view_of,
    vip,
    writes,
)
from tests.node.served_node import ServedNode
from tests.stand_ins import plane_objects as objects
from tests.stand_ins.plane_features import Features

CLUSTER_IP = IPv4Address("10.96.0.10")

# The packet plane


def subnet_of(subnet_id: int) -> Subnet:
    at = entry(subnet_id)
    return objects.subnet(at.tenant, f"{at.gateway}/24")


def features_of(
    plane: PacketPlane, subnet_ids: Iterable[int], bound: Callable[[], Bound] = Bound
) -> Features:
    """Its view has these Subnets and their Vpcs. Nothing is written yet."""
    view = ClusterView(node=objects.NODE)
    for subnet_id in subnet_ids:
        view.put(objects.vpc(entry(subnet_id).tenant))
        view.put(subnet_of(subnet_id))
    return Features(plane, view, bound)


def cost_of_one_more_vip(maps: dict[str, DictMap], count: int) -> tuple[int, int]:
    """Return the calls and map writes for adding and removing a VIP with 3 services, beside `count` VIPs."""
    plane = new_plane(maps)
    features_of(plane, range(1, count + 2)).sync([nic(n) for n in range(1, count + 2)])
    for subnet_id in range(1, count + 1):
        plane.add_vip(vip(subnet_id))
        plane.bind_service(spec_of(vip(subnet_id), 80))
    new_vip = vip(count + 1)

    def add_and_remove() -> None:
        plane.add_vip(new_vip)
        for port in (80, 81, 82):
            plane.bind_service(spec_of(new_vip, port))
        for port in (80, 81, 82):
            plane.unbind_service(spec_of(new_vip, port))
        plane.remove_vip(new_vip)

    add_and_remove()  # fills caches
    before = writes(maps)
    with counting() as count_calls:
        add_and_remove()
    return count_calls(), writes(maps) - before


def test_a_vip_costs_the_same_beside_ten_and_beside_two_hundred(maps: dict[str, DictMap]) -> None:
    few = cost_of_one_more_vip(maps, 10)
    assert few == cost_of_one_more_vip(maps, 200)
    assert few[1] == 2 * (2 + 3), "ARP, the VIP and three services, each added and removed"


def changes(subnet_id: int) -> list[tuple[str, Any]]:
    """Return one of each object that a Subnet can have: itself, a NAT source, a Pod's interface, a VIP."""
    at = entry(subnet_id)
    source = objects.nat_source(at.tenant, at.cidr[250])
    made = {"subnet": subnet_of(subnet_id), "source": source, "nic": nic(subnet_id), "vip": vip(subnet_id)}
    return list(made.items())


@given(st.lists(st.tuples(st.booleans(), st.sampled_from([*changes(1), *changes(2)])), max_size=14))
def test_changes_one_by_one_give_what_applying_everything_gives(
    maps: dict[str, DictMap], steps: list[tuple[bool, tuple[str, Any]]]
) -> None:
    plane = new_plane(maps)
    nics: dict[int, Nic] = {}
    vips: set[Vip] = set()
    features = features_of(plane, (), lambda: Bound(tuple(vips)))
    features.put(*(objects.vpc(entry(subnet_id).tenant, is_provider=True) for subnet_id in (1, 2)))
    for is_added, (kind, item) in steps:
        if kind in ("subnet", "source") and is_added:
            features.put(item)
        elif kind == "source" or (kind == "subnet" and nic(item.vni).ifindex not in nics):
            features.remove(item)
        elif kind == "nic" and is_added and item.tenant.subnet_id in features.view.subnet_by_vni:
            plane.put_nic(item)
            nics[item.ifindex] = item
        elif kind == "nic" and not is_added:
            plane.remove_nic(item.ifindex)
            nics.pop(item.ifindex, None)
        elif kind == "vip":
            (plane.add_vip if is_added else plane.remove_vip)(item)
            (vips.add if is_added else vips.discard)(item)
    before = writes(maps)
    features.sync(list(nics.values()))
    assert writes(maps) == before, "the maps agree already"


def test_an_interface_takes_over_the_address_of_an_older_one(maps: dict[str, DictMap]) -> None:
    """This happens when a Pod is created again before its old interface is removed."""
    plane = new_plane(maps)
    features = features_of(plane, [1])
    features.sync()
    old, new = nic(1), nic(1)._replace(ifindex=77, ifname="jv-new")
    plane.put_nic(old)
    plane.put_nic(new)
    plane.remove_nic(old.ifindex)
    path = plane.path_to(new.tenant.vpc_id, new.ip)
    assert path is not None
    assert path.ifindex == 77
    before = writes(maps)
    features.sync([new])
    assert writes(maps) == before


def test_a_pod_stays_connected_while_it_or_its_subnet_is_put_again(
    maps: dict[str, DictMap], monkeypatch: pytest.MonkeyPatch
) -> None:
    """BPF ends a flow to an endpoint if its client or its backend is missing for a moment."""
    plane = new_plane(maps)
    features = features_of(plane, [1])
    features.view.put(objects.vpc(entry(1).tenant, is_provider=True))
    features.sync()
    plane.put_nic(nic(1))
    deleted: list[str] = []
    monkeypatch.setattr(DictMap, "delete", lambda opened, _: deleted.append(opened.spec.name))
    plane.put_nic(nic(1))
    features.put(objects.nat_source(entry(1).tenant, entry(1).cidr[250]))
    assert deleted == []


def test_a_full_map_keeps_no_old_permission_and_stops_no_new_one(maps: dict[str, DictMap]) -> None:
    plane = new_plane(maps, slot_map=1)
    features, (tenant, cidr, *_) = features_of(plane, [1]), entry(1)
    old, new = (objects.endpoint(tenant, ip, CLUSTER_IP) for ip in ("10.9.0.2", "10.9.0.3"))
    features.sync()
    features.put(*objects.service(tenant, CLUSTER_IP, (80, 80)), old)
    features.view.remove(old)
    for item in (*objects.service(tenant, CLUSTER_IP, (80, 80), [cidr[10], cidr[11]]), new):
        features.view.put(item)
    with pytest.raises(PlaneError, match="write slot_map: all 1 entries are taken"):
        features.sync([nic(1)])
    assert list(maps["endpoint_map"].held) == [abi.EndpointKey(tenant.vpc_id, new.address.packed).pack()]
    assert plane.path_to(nic(1).tenant.vpc_id, nic(1).ip), "services can answer the Pod"


def test_a_vip_that_does_not_fit_into_the_map_leaves_nothing_behind(maps: dict[str, DictMap]) -> None:
    plane, vips = new_plane(maps, virtual_service_map=3 + 2), (vip(1), vip(2))  # three are the gateways
    features = features_of(plane, (1, 2, 3), lambda: Bound(vips))
    features.sync()
    arp = maps["arp_table"].items()
    with pytest.raises(PlaneError, match="write virtual_service_map: all 5 entries are taken"):
        plane.add_vip(vip(3))
    assert maps["arp_table"].items() == arp
    features.sync()
    plane.remove_vip(vip(1))
    plane.add_vip(vip(3))


# The node


async def test_one_more_subnet_is_the_same_work_at_ten_and_at_two_hundred(maps: dict[str, DictMap]) -> None:
    """`sync` compares everything but writes only entries that differ."""

    async def steps(count: int) -> list[int]:
        async with node_of(new_plane(maps), Three(), count) as node:
            found = []
            for target in (count + 1, count, count):
                before = writes(maps)
                await node.sync(view_of(target), [])
                found.append(writes(maps) - before)
            return found

    few = await steps(10)
    assert few == await steps(200)
    assert few[0] == 3 + 1 + 2 + 3, (
        "Subnet, route, gateway's ARP; the gateway as a VIP; another VIP, with ARP; three services"
    )
    assert few[2] == 0


async def test_a_change_costs_the_same_in_ten_subnets_and_in_a_thousand(maps: dict[str, DictMap]) -> None:
    """Subnet, interface, Pod and Service are added and removed. No map is read as a whole."""

    async def calls(count: int) -> list[int]:
        async with node_of(new_plane(maps), Three(), count) as node:
            new = view_of(count + 1).subnets[f"s{count}"]
            pod = Pod("default", "p", new.vpc, new.name, new.cidr[10], Mac(b"\x02" * 6))
            nic = Nic(5, "jv5", node.view.tenant(new), pod.ip, pod.mac)
            service = Service("default", "web", new.vpc)
            stop_background_jobs(node)

            async def add_and_remove() -> list[int]:
                found = []
                for change in (
                    lambda: node.put(new),
                    lambda: node.put(pod),
                    lambda: node.put(service),
                    lambda: node.remove(service),
                    lambda: node.remove(pod),
                    lambda: node.remove(new),
                ):
                    with counting() as count_calls:
                        await change()
                    found.append(count_calls())
                return found

            with stopped_stack_clock():
                await add_and_remove()  # fills caches
                dumps = sum(opened.dumps for opened in maps.values())
                found = await add_and_remove()
            await node.put(new)
            await node.attach(nic)
            await node.detach(nic.ifindex)
            assert sum(opened.dumps for opened in maps.values()) == dumps
            return found

    assert await calls(10) == await calls(1000)


async def test_changes_one_by_one_end_where_a_sync_ends(maps: dict[str, DictMap]) -> None:
    """Vpcs may come after their Subnets; a Pod at a service's address displaces the service."""
    target = view_of(6)
    pod_at_vip = Pod("default", "p", "a", "s0", target.subnets["s0"].cidr[3], Mac(b"\x02" * 6))
    node = ServedNode(new_plane(maps), [Three()])
    try:
        for item in (
            *target.subnets.values(),
            *target.vpcs.values(),
            *target.route_tables.values(),
            pod_at_vip,
        ):
            await node.put(item)
        assert {row.error for row in node.process.host.report.status() if row.subnet == "s0"} == {
            f"{pod_at_vip.ip} is taken by pod default/p"
        }
        await node.remove(pod_at_vip)
        await node.remove(target.vpcs["b"])
        assert not [row for row in node.process.host.report.status() if row.vpc == "b"]
        await node.put(target.vpcs["b"])
        assert [row.error for row in node.process.host.report.status()] == [""] * 18
        before = writes(maps)
        await node.sync(target, [])
        assert writes(maps) == before, "the maps agree already"
    finally:
        await node.close()


@pytest.mark.parametrize("full", ["route_map", "subnet_map"])
async def test_a_subnet_that_found_a_full_map_can_be_put_again(maps: dict[str, DictMap], full: str) -> None:
    view = view_of(3)
    async with node_of(new_plane(maps, **{full: 2}), Three(), 2) as node:
        subnet, before = view.subnets["s2"], maps[full].items()
        with pytest.raises(PlaneError, match=f"write {full}: all 2 entries are taken"):
            await node.put(subnet)
        assert maps[full].held == before
        await node.remove(view.subnets["s0"])
        await node.put(subnet)
        assert len(maps["subnet_map"].held) == len(maps["route_map"].held) == 2
        assert {row.subnet for row in node.process.host.report.status() if not row.error} == {"s1", "s2"}


async def test_the_node_keeps_virtual_addresses_and_gateways(maps: dict[str, DictMap]) -> None:
    """`sync` restores emptied maps. No service can take the address of a gateway."""
    async with node_of(new_plane(maps), Three(), 3) as node:
        held = {spec.name: dict(maps[spec.name].held) for spec in abi.RECONCILED}
        for name in held:
            maps[name].held.clear()
        await node.sync(view_of(3), [])
        assert {name: maps[name].held for name in held} == held
        subnet = node.view.subnets["s0"]
        gateway = VirtualAddr(subnet.gateway, 80, Protocol.TCP)
        with pytest.raises(BindError, match=f"{subnet.gateway}, which belongs to the gateway"):
            await node.process.registry.listen_tcp(
                ServiceSpec(1000, node.view.tenant(subnet), gateway, SERVICE), lambda *_: None
            )


def test_the_host_calls_address_once_per_subnet() -> None:
    calls: list[str] = []

    class Recorder(Three):
        def _juneau_address(self, subnet: Subnet) -> IPv4Address | None:
            calls.append(subnet.name)
            return super()._juneau_address(subnet)

    desired = desired_bindings(Recorder(), view_of(50))
    assert len(desired.specs) == 150
    assert sorted(calls) == sorted(set(calls))


async def test_when_the_map_is_full_some_bindings_fail_and_the_others_work(maps: dict[str, DictMap]) -> None:
    """Twelve Subnets need 12 gateways, 12 VIPs and 36 services."""
    plane = new_plane(maps, virtual_service_map=12 + 6 * 4)
    async with node_of(plane, Three(), 12) as node:
        rows = node.process.host.report.status()
        refused = [row.error for row in rows if row.error]
        assert len(rows) == 36
        assert len(node.process.registry.bindings()) == 36 - len(refused)
        assert refused
        assert all("all 36 entries are taken" in error for error in refused)
        assert node.process.registry.metrics.total("bind_errors") == len(refused)
        await node.sync(view_of(5), [])
        assert not any(row.error for row in node.process.host.report.status())


async def test_one_vpc_has_sockets_for_more_than_a_thousand_subnets(maps: dict[str, DictMap]) -> None:
    plane = new_plane(maps)
    vpcs = {"a": Vpc("a", 1)}
    subnets = {
        f"s{n}": Subnet(f"s{n}", "a", n, entry(n).cidr, entry(n).gateway, GATEWAY, None)
        for n in range(2, 1102)
    }
    node = ServedNode(plane, [Three()])
    try:
        await node.sync(ClusterView(vpcs, subnets), [])
        assert not [row.error for row in node.process.host.report.status() if row.error]
        assert len(node.process.registry.bindings()) == 3 * 1100
    finally:
        await node.close()


# A packet


class Echo(Three):
    def handle_udp(self, request: Any, responder: Any) -> None:
        responder.write_response(request.payload)


def frame_of(pod: Nic, service: Vip, port: int, payload: bytes) -> bytes:
    packet = packets.udp(payload, src=str(pod.ip), dst=str(service.ip), dport=port)
    stamp = abi.Stamp(abi.STAMP_TAG, pod.tenant.subnet_id, abi.STAMP_TAG, pod.ifindex)
    return vnet.PLAIN + stamp.pack() + b"\x08\x00" + packet


async def echoes(node: Node, pod: socket.socket, frames: Sequence[bytes]) -> int:
    """Return the function calls until all frames are answered, including those of the event loop."""
    with counting() as count:
        node.plane._dispatcher.read_batch(partial(next, iter(frames), None), len(frames))
        await asyncio.sleep(0)
        await asyncio.sleep(0)
    assert [pod.recv(2048)[-2:] for _ in frames] == [frame[-2:] for frame in frames]
    return count()


async def test_a_packet_costs_the_same_in_one_subnet_and_in_a_thousand(maps: dict[str, DictMap]) -> None:
    async def calls(count: int) -> list[int]:
        async with node_of(new_plane(maps), Echo(), count) as node:
            view = view_of(count)
            middle = view.subnets[f"s{count // 2}"]
            tenant, ip = view.tenant(middle), middle.cidr[10]
            pod = Nic(5, "jv5", tenant, ip, Mac(b"\x02\x00" + ip.packed))
            await node.sync(view, [pod])
            link, far_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
            far_end.settimeout(60)
            node.plane._sender._sockets[node.plane._dispatcher.paths[5]] = link
            stop_background_jobs(node)
            service = Vip(tenant, middle.cidr[3], SERVICE)
            batches = [[frame_of(pod, service, 7, b"%02d" % n) for n in range(size)] for size in (1, 1, 16)]
            with far_end:
                return [await echoes(node, far_end, batch) for batch in batches][1:]  # the first fills caches

    with stopped_stack_clock():
        one, sixteen = in_one_subnet = await calls(1)
        assert await calls(1000) == in_one_subnet
    assert sixteen < 16 * one, "frames of one batch share the work at its end"
