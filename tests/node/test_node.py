"""A node keeps its invariants if steps fail, callers are cancelled, and objects are added and deleted."""

from __future__ import annotations

import asyncio
import gc
import json
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import aiohttp
import pytest

from bench.scale.fake_kernel import DictMap, new_plane
from juneau.base import time_slices
from juneau.model.cluster import ClusterView, Subnet, Vpc
from juneau.model.ids import Mac, TenantId
from juneau.netstack.types import Endpoint
from juneau.node.observe import client, metrics, service_and_failure_stats
from juneau.node.observe.control_socket import ControlSocket
from juneau.node.observe.health import Health
from juneau.packetplane import Nic, PlaneError, RouteType, tc_filters
from juneau.packetplane.bpf import abi
from juneau.worker.process import connections
from tests.harness.measurements import effort, measure, measure_seconds
from tests.node.node_fakes import Three, nic, node_of, view_of
from tests.node.served_node import ServedNode
from tests.stand_ins import plane_objects as objects
from tests.stand_ins.plane_features import Features
from tests.stand_ins.ports import reserved_port
from tests.timing.waiting import until

Maps = dict[str, DictMap]


def pod_nic(view: ClusterView, name: str, ifindex: int = 5) -> Nic:
    subnet = view.subnets[name]
    ip = subnet.cidr[10]
    return Nic(ifindex, f"jv{ifindex}", view.tenant(subnet), ip, Mac(b"\x02\x00" + ip.packed))


def route_to(subnet: Subnet) -> bytes:
    return abi.RouteValue(RouteType.CONNECTED, subnet.vni).pack()


class SlowToEnd(Three):
    """The UDP handler takes a second to end after it was cancelled."""

    udp_ports, tcp_ports = (7,), ()

    async def wait(self) -> None:
        try:
            await asyncio.sleep(60)
        except asyncio.CancelledError:
            await asyncio.sleep(1)

    def handle_udp(self, request: Any, responder: Any) -> Any:
        return self.wait()


async def start_handler(node: ServedNode, subnet: str) -> None:
    """Deliver a datagram to the only service in `subnet`."""
    vni = node.view.subnets[subnet].vni
    (binding,) = (b for b in node.process.registry.bindings() if b.spec.tenant.subnet_id == vni)
    binding._port.wait_for_handlers.__self__.datagram_received(b"x", ("10.0.0.1", 1))
    await asyncio.sleep(0)


@contextmanager
def yields_to_loop(limit: str, least: int, clock: Callable[[], float] = time.thread_time) -> Iterator[None]:
    """Check that the body lets others run `least` times. The bench judges the CPU time of its longest slice.

    With `time.process_time`, this includes the time for which it waits until another thread releases the GIL.
    """
    turns: list[float] = []

    async def watch(last: float) -> None:
        while True:
            now = clock()
            turns.append(now - last)
            last = now
            await asyncio.sleep(0)

    gc.collect()
    gc.disable()  # otherwise collections are the longest slices
    watching = asyncio.create_task(watch(clock()))
    try:
        with patch.object(time_slices, "BUDGET_S", effort(test=0, bench=time_slices.BUDGET_S)):
            yield
    finally:
        gc.enable()
        watching.cancel()
    assert len(turns) >= least
    measure(limit, max(turns) * 1000)


# Failing steps


async def test_a_pod_whose_subnet_was_removed_does_not_stop_a_sync(maps: Maps) -> None:
    node = ServedNode(new_plane(maps), [Three()])
    try:
        await node.sync(view_of(3), [pod_nic(view_of(4), "s3")])
        assert len(node.process.registry.bindings()) == 9
    finally:
        await node.close()


async def test_an_interface_that_vanished_is_reported_and_all_services_run(
    maps: Maps, monkeypatch: pytest.MonkeyPatch
) -> None:
    view = view_of(3)
    present, vanished = pod_nic(view, "s0", 5), pod_nic(view, "s1", 6)
    monkeypatch.setattr(
        tc_filters, "attach", lambda _, nics, fd: {n: "No such device" for n in nics if n == vanished}
    )
    node = ServedNode(new_plane(maps), [Three()])
    try:
        with pytest.raises(PlaneError, match="jv6: No such device"):
            await node.sync(view, [present, vanished])
        assert len(node.process.registry.bindings()) == 9
    finally:
        await node.close()


async def test_a_subnet_that_a_full_map_left_out_can_be_put(maps: Maps) -> None:
    node, view = ServedNode(new_plane(maps, route_map=2), [Three()]), view_of(3)
    try:
        with pytest.raises(PlaneError, match="route_map"):
            await node.sync(view, [])
        routes = maps["route_map"].held
        (missing,) = (s for s in view.subnets.values() if route_to(s) not in routes.values())
        await node.remove(next(s for s in view.subnets.values() if s != missing))
        await node.put(missing)
        assert route_to(missing) in routes.values()
    finally:
        await node.close()


async def test_if_a_new_vni_finds_a_full_map_the_old_one_is_removed_all_the_same(maps: Maps) -> None:
    async with node_of(new_plane(maps, subnet_map=3), Three(), 3) as node:
        old = node.view.subnets["s0"]
        with pytest.raises(PlaneError, match="subnet_map"):
            await node.put(replace(old, vni=99))
        assert abi.u32(old.vni) not in maps["subnet_map"].held
        await node.put(replace(old, vni=99))
        assert abi.u32(99) in maps["subnet_map"].held


async def test_a_pod_whose_filter_failed_leaves_no_entries(
    maps: Maps, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with node_of(new_plane(maps), Three(), 3) as node:
        pod = pod_nic(node.view, "s0")
        monkeypatch.setattr(tc_filters, "attach", lambda _, nics, fd: dict.fromkeys(nics, "No such device"))
        with pytest.raises(PlaneError, match="No such device"):
            await node.attach(pod)
        assert abi.u32(pod.ifindex) not in maps["nic_map"].held
        assert node.plane.path_to(pod.tenant.vpc_id, pod.ip) is None


async def test_failed_bindings_leave_no_counters(maps: Maps) -> None:
    async with node_of(new_plane(maps, virtual_service_map=3), Three(), 3) as node:
        await node.sync(ClusterView(), [])
        assert {labels.tenant for labels in node.process.registry.metrics.snapshot()} == {TenantId(0, 0)}


# Cancelled callers


async def test_a_cancelled_remove_is_completed(maps: Maps) -> None:
    async with node_of(new_plane(maps), SlowToEnd(), 3) as node:
        await start_handler(node, "s0")
        subnet = node.view.subnets["s0"]
        with suppress(TimeoutError):
            await asyncio.wait_for(node.remove(subnet), 0.1)
        assert abi.u32(subnet.vni) not in maps["subnet_map"].held


@pytest.mark.parametrize("turns", range(9))
async def test_a_cancelled_remove_loses_no_binding(maps: Maps, turns: int) -> None:
    async with node_of(new_plane(maps), Three(), 3) as node:
        subnet = node.view.subnets["s0"]
        task = asyncio.create_task(node.remove(subnet))
        for _ in range(turns):
            await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        await node.remove(subnet)
        assert subnet.vni not in {b.spec.tenant.subnet_id for b in node.process.registry.bindings()}
        await node.put(subnet)
        assert [row.error for row in node.process.host.report.status()] == [""] * 9


async def test_detach_after_a_cancelled_attach_is_final(maps: Maps, monkeypatch: pytest.MonkeyPatch) -> None:
    async with node_of(new_plane(maps), Three(), 3) as node:
        put_nic = node.plane.put_nic

        began = threading.Event()

        def slow(nic: Nic) -> None:
            began.set()
            time.sleep(0.2)
            put_nic(nic)

        monkeypatch.setattr(node.plane, "put_nic", slow)
        pod = pod_nic(node.view, "s0")
        attaching = asyncio.create_task(node.attach(pod))
        await until(began.is_set)
        attaching.cancel()
        await asyncio.wait([attaching])
        await node.detach(pod.ifindex)
        assert abi.u32(pod.ifindex) not in maps["nic_map"].held


async def test_close_waits_for_a_cancelled_sync(maps: Maps, monkeypatch: pytest.MonkeyPatch) -> None:
    """As with Ctrl-C during `juneau lab up`."""
    plane = new_plane(maps)
    node, log, apply = ServedNode(plane, [Three()]), [], plane.maps.resync

    began, cancelled = threading.Event(), threading.Event()

    def slow(*args: Any) -> None:
        began.set()
        cancelled.wait(60)
        time.sleep(0.2)
        log.append("written")
        apply(*args)

    monkeypatch.setattr(plane.maps, "resync", slow)
    monkeypatch.setattr(plane.maps, "close", lambda: log.append("closed"))
    task = asyncio.create_task(node.sync(view_of(3), []))
    await until(began.is_set)
    task.cancel()
    cancelled.set()
    with pytest.raises(asyncio.CancelledError):
        await task
    await node.close()
    assert log == ["written", "closed"]


# VPCs and Subnets that are created again


async def test_the_gateway_answers_after_its_subnet_got_a_new_vni(maps: Maps) -> None:
    async with node_of(new_plane(maps), Three(), 3) as node:
        subnet = node.view.subnets["s0"]
        await node.put(replace(subnet, vni=99))
        assert int(subnet.gateway) in node.process.stacks.get(node.view.tenant(subnet).vpc_id).stack.addresses


async def test_the_gateway_answers_after_its_vpc_was_deleted_and_added_again(maps: Maps) -> None:
    async with node_of(new_plane(maps), Three(), 3) as node:
        without = view_of(3)
        without.remove(without.vpcs["a"])
        await node.sync(without, [])
        await node.sync(view_of(3), [])
        subnet = node.view.subnets["s0"]
        assert int(subnet.gateway) in node.process.stacks.get(node.view.tenant(subnet).vpc_id).stack.addresses


async def test_a_vpc_with_a_new_id_leaves_no_stack(maps: Maps) -> None:
    async with node_of(new_plane(maps), Three(), 3) as node:
        await node.put(Vpc("a", 77))
        assert {vpc_id for vpc_id, _ in node.process.stacks} == {2, 3, 77}


async def test_the_connections_of_a_pod_end_with_its_interface(
    maps: Maps, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another Pod may get its address."""
    monkeypatch.setattr(tc_filters, "attach", lambda *_: {})
    async with node_of(new_plane(maps), Three(), 1) as node:
        interface, gateway = pod_nic(node.view, "s0"), node.view.subnets["s0"].gateway
        await node.attach(interface)
        vpc_id = interface.tenant.vpc_id
        path = node.plane.path_to(vpc_id, interface.ip)
        stack = node.process.stacks.get(vpc_id).stack
        stack.tcp_connect(Endpoint(int(interface.ip), 80), local=Endpoint(int(gateway), 0), path=path, now=1)
        assert len(list(stack.tcp.connections())) == 1
        await node.detach(interface.ifindex)
        await asyncio.sleep(0)
        assert not list(stack.tcp.connections())


def test_interfaces_of_a_subnet_whose_vpc_got_a_new_id(maps: Maps) -> None:
    plane, moved = new_plane(maps), TenantId(55, 1)
    features, old = Features(plane, ClusterView()), nic(1)
    vpc = objects.vpc(old.tenant)
    features.put(vpc, objects.subnet(old.tenant, "10.0.1.1/24"))
    plane.put_nic(old)
    features.put(replace(vpc, vpc_id=moved.vpc_id))
    new = old._replace(ifindex=77, ifname="new", tenant=moved)
    plane.put_nic(new)
    plane.remove_nic(old.ifindex)
    key = abi.ArpKey(1, new.ip.packed).pack()
    assert maps["arp_table"].held[key] == abi.ArpValue(77, new.mac).pack()
    plane.remove_nic(new.ifindex)
    assert key not in maps["arp_table"].held


# One tenant does not delay another


@pytest.mark.measures
async def test_a_handler_that_does_not_end_delays_no_other_pod(maps: Maps) -> None:
    may_end = asyncio.Event()

    class Stubborn(SlowToEnd):
        async def wait(self) -> None:
            while not may_end.is_set():
                with suppress(asyncio.CancelledError):
                    await may_end.wait()

    async with node_of(new_plane(maps), Stubborn(), 3) as node:
        await start_handler(node, "s0")
        pod = pod_nic(node.view, "s1")
        try:
            with measure_seconds("change.beside_stubborn_handler"):
                async with asyncio.timeout(60):
                    await node.remove(node.view.subnets["s0"])
                    await node.attach(pod)
            assert abi.u32(pod.ifindex) in maps["nic_map"].held
        finally:
            may_end.set()


async def test_diagnostics_work_while_a_vpc_is_removed(maps: Maps) -> None:
    async with node_of(new_plane(maps), SlowToEnd(), 3) as node:
        node.plane._reader.tap.kernel_drops = lambda: 0  # type: ignore[method-assign]
        control = ControlSocket(node)
        await start_handler(node, "s0")
        removing = asyncio.create_task(node.remove(node.view.vpcs["a"]))
        while not removing.done():
            assert "plane" in await control.drops()
            await asyncio.sleep(0)
        await removing
        assert "a" not in (await control.drops())["stacks"]


async def test_prometheus_reads_metrics_and_nothing_else(maps: Maps) -> None:
    async with node_of(new_plane(maps), SlowToEnd(), 1) as node, aiohttp.ClientSession() as client:
        node.plane._reader.tap.kernel_drops = lambda: 0  # type: ignore[method-assign]
        control = ControlSocket(node)
        with reserved_port() as port:
            await control.serve_metrics("127.0.0.1", port)
        async with client.get(f"http://127.0.0.1:{port}/metrics") as answer:
            assert "juneau_plane_events" in await answer.text()
        async with client.get(f"http://127.0.0.1:{port}/v1/flows") as answer:
            assert answer.status == 404
        await control.stop()


@pytest.mark.measures
async def test_a_vpc_with_many_subnets_is_added_in_short_time_slices(maps: Maps) -> None:
    view = view_of(1000)
    vpc = view.vpcs["a"]
    node = ServedNode(new_plane(maps), [Three()])
    try:
        view.remove(vpc)
        await node.sync(view, [])
        with yields_to_loop("turn.new_vpc", 10):
            await node.put(vpc)
        assert len(node.process.registry.bindings()) == 3000
    finally:
        await node.close()


def connect_often(node: ServedNode, vpc_id: int, count: int) -> None:
    """Open connections from a Subnet's gateway to Pods that do not answer."""
    local = Endpoint(int(node.view.subnets["s0"].gateway), 0)
    for number in range(count):
        remote = Endpoint(0x0A00_0200 + number % 200, 1 + number // 200)
        node.process.stacks.get(vpc_id).stack.tcp_connect(remote, local=local, path="pod", now=1)


def read_answer(path: Path, what: str) -> bytes:
    with client._request(path, "GET", what) as response:
        return response.read()


@pytest.mark.measures
async def test_many_connections_are_listed_in_short_time_slices(maps: Maps, tmp_path: Path) -> None:
    async with node_of(new_plane(maps), Three(), 1000) as node:
        connect_often(node, 1, 10_000)
        control = ControlSocket(node)
        await control.start(tmp_path / "socket")
        try:
            for what, count in (("conns", 10_000), ("listeners", 2_000)):
                with yields_to_loop("turn.diagnostics", 10):
                    answer = await asyncio.to_thread(read_answer, tmp_path / "socket", what)
                assert len(json.loads(answer)) == count
        finally:
            await control.stop()


@pytest.mark.measures
async def test_a_thousand_subnets_are_aggregated_in_short_time_slices(maps: Maps) -> None:
    async with node_of(new_plane(maps), Three(), 1000) as node:
        node.plane._reader.tap = Mock(fds=[], kernel_drops=lambda: 0, uso=False)
        connect_often(node, 1, 1000)
        with yields_to_loop("turn.diagnostics", 10):
            text = await metrics.text(node, Health(node))
            tables = Counter([table async for table, _ in service_and_failure_stats.page(node, Health(node))])
        assert text.count(b'event="bound"') == 1000
        assert (tables["subnets"], tables["services"], tables["connections"]) == (1000, 1000, 50)


async def test_connections_and_vpcs_may_end_while_they_are_listed(maps: Maps) -> None:
    async with node_of(new_plane(maps), Three(), 3) as node:
        connect_often(node, 1, 100)
        rows = connections.established(node.process)
        first = await anext(rows)
        stack = node.process.stacks.get(1)
        stack.remove_path("pod")
        await node.remove(node.view.vpcs["a"])
        assert not list(stack.stack.tcp.connections())
        assert [row["vpc"] async for row in rows] == [""] * 99
        assert first["vpc"] == "a"


@pytest.mark.measures
async def test_a_full_table_of_flows_does_not_stop_the_event_loop(maps: Maps) -> None:
    """A Pod can fill it."""
    async with node_of(new_plane(maps), Three(), 3) as node:
        maps["virtual_service_flow_map"].held = {
            abi.FlowKey(2, bytes(4), bytes(4), n >> 16, n & 0xFFFF, 6).pack(): abi.FlowValue(
                1, 0, 5, bytes(6), bytes(6), 1, 60, 1, n * 40_503 % (1 << 17)
            ).pack()
            for n in range(1 << 17)
        }
        with yields_to_loop("turn.diagnostics", 10, time.process_time):
            rows = await ControlSocket(node).flows()
        assert [row["last_seen_ns"] for row in rows] == list(range((1 << 17) - 1, (1 << 17) - 1_001, -1))
