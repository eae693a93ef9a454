"""Objects and counters for tests of a whole node, which run without root."""

from __future__ import annotations

import gc
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from ipaddress import IPv4Network
from math import inf
from types import FrameType
from typing import Any, Final

import pytest

from bench.scale.fake_kernel import DictMap
from juneau.base import time_slices
from juneau.model.cluster import ClusterView, Item, RouteTable, Subnet, Vpc
from juneau.model.ids import Mac, Protocol, ServiceSpec, TenantId, Vip, VirtualAddr
from juneau.node.node import Node
from juneau.packetplane import Nic, SubnetEntry
from juneau.packetplane.bpf import abi
from juneau.packetplane.plane import PacketPlane
from juneau.services import VirtualService
from tests.node.served_node import ServedNode

GATEWAY, SERVICE = Mac("02:00:00:00:00:01"), Mac("0a:00:00:00:00:03")


def entry(subnet_id: int) -> SubnetEntry:
    network = IPv4Network((0x0A00_0000 + (subnet_id << 8), 24))
    vpc_id = subnet_id % 7 + 1
    return SubnetEntry(TenantId(vpc_id, subnet_id), network, network[1], GATEWAY, table_id=vpc_id)


def vip(subnet_id: int, host: int = 3, mac: Mac = SERVICE) -> Vip:
    at = entry(subnet_id)
    return Vip(at.tenant, at.cidr[host], mac)


def nic(subnet_id: int, host: int = 10) -> Nic:
    at = entry(subnet_id)
    mac = Mac(b"\x02\x00" + at.cidr[host].packed)
    return Nic(1000 + subnet_id, f"jv{subnet_id}", at.tenant, at.cidr[host], mac)


def writes(maps: dict[str, DictMap]) -> int:
    """Return how many entries were written. The configuration and the upkeep of flows do not count."""
    return sum(opened.writes for opened in maps.values() if opened.spec in abi.RECONCILED)


def spec_of(vip: Vip, port: int) -> ServiceSpec:
    return ServiceSpec(1000, vip.tenant, VirtualAddr(vip.ip, port, Protocol.TCP), vip.mac)


_LOOP: Final = frozenset({"asyncio", "concurrent", "selectors", "threading"})


@contextmanager
def counting() -> Iterator[Callable[[], int]]:
    """Count function calls, those of C functions included.

    Those of the event loop are left out: while it waits for a thread, they depend on how busy the machine is.
    """
    calls = 0

    def on_event(frame: FrameType, event: str, _arg: object) -> None:
        nonlocal calls
        module: str = frame.f_globals.get("__name__", "")
        calls += event in ("call", "c_call") and module.partition(".")[0] not in _LOOP

    gc.disable()  # a collection would add calls that depend on earlier tests
    by_clock = time_slices.BUDGET_S, time_slices._CHECK_EVERY_S  # as would checkpoints that the clock decides
    time_slices.BUDGET_S, time_slices._CHECK_EVERY_S = time_slices.BUDGET_S and inf, inf
    sys.setprofile(on_event)
    try:
        yield lambda: calls
    finally:
        sys.setprofile(None)
        time_slices.BUDGET_S, time_slices._CHECK_EVERY_S = by_clock
        gc.enable()


def stop_background_jobs(node: Node) -> None:
    """Call it before `counting`: their timers add calls whenever a change waits, as it does for a thread."""
    for job in node.plane._background:
        job.stop()


@contextmanager
def stopped_stack_clock() -> Iterator[None]:
    """Use it around `counting`, and around an uncounted first round: after a pause, the dispatcher, the stack
    and the sender make more calls, and the length of a pause depends on how busy the machine is.
    """
    now_ns = time.monotonic_ns()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "monotonic_ns", lambda: now_ns)
        yield


async def calls_of_changes(node: Node, items: Sequence[Item]) -> list[int]:
    """Put all `items`, then remove them. Return the function calls of each change."""

    async def one_round() -> list[int]:
        found = []
        for change, item in [(change, item) for change in (node.put, node.remove) for item in items]:
            with counting() as calls:
                await change(item)
            found.append(calls())
        return found

    if isinstance(node.plane, PacketPlane):  # a fake of the packet plane has no jobs
        stop_background_jobs(node)
    with stopped_stack_clock():
        await one_round()  # fills caches, and removes those items that the node had before
        return await one_round()


class Three(VirtualService):
    """A service with three bindings in each Subnet."""

    offset = 3
    tcp_ports, udp_ports = (7, 8), (7,)

    def handle_udp(self, request: Any, responder: Any) -> None: ...


def view_of(count: int) -> ClusterView:
    names = {name: Vpc(name, number) for number, name in enumerate(("a", "b", "c"), 1)}
    subnets = [
        Subnet(f"s{n}", name, n + 2, at.cidr, at.gateway, GATEWAY, None, route_table=name)
        for n in range(count)
        for name, at in [("abc"[n % 3], entry(n + 2))]
    ]
    view = ClusterView(names, {subnet.name: subnet for subnet in subnets})
    for vpc in names.values():
        view.put(RouteTable(vpc.name, vpc.name, table_id=vpc.vpc_id))
    return view


@asynccontextmanager
async def node_of(plane: PacketPlane, service: VirtualService, count: int) -> Any:
    node = ServedNode(plane, [service])
    try:
        await node.sync(view_of(count), [])
        yield node
    finally:
        await node.close()
