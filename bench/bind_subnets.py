"""Measure a node with COUNT Subnets: `python -m bench.bind_subnets COUNT`.

Prints, as JSON, how many seconds it takes to bind three listeners in every Subnet, and how many milliseconds
one more Subnet with a Pod then takes to be added and removed. The process has a packet plane of its own and
no lab, because reading manifests is not part of the measurement.
"""

from __future__ import annotations

import asyncio
import json
import secrets
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from ipaddress import IPv4Network
from socket import if_nametoindex
from statistics import median
from typing import Final

import uvloop

from bench.netns import HOST, VethEnd, add_veth, ip
from bench.service import Bench
from juneau.model import addressing
from juneau.model.cluster import ClusterView, Pod, Subnet, Vpc
from juneau.model.ids import MAX_VNI, TenantId
from juneau.node.node import Node
from juneau.packetplane import Nic, PlaneSettings
from juneau.packetplane.plane import PacketPlane, cleanup

BINDINGS: Final = 3
PER_VPC: Final = 10
CHANGES: Final = 50
CIDR: Final = IPv4Network("192.168.0.0/24")
"""Of the Subnet that is added and removed; no other one uses it."""


def view_of(count: int) -> ClusterView:
    view = ClusterView()
    for number in range(-(-count // PER_VPC)):
        view.put(Vpc(f"v{number}", number + 2))
    for number in range(count):
        name, cidr = f"s{number}", IPv4Network((10 << 24 | number << 8, 24))
        mac = addressing.gateway_mac(name)
        view.put(Subnet(name, f"v{number // PER_VPC}", number + 2, cidr, cidr[1], mac, cidr[2]))
    return view


async def measure(plane: PacketPlane, view: ClusterView, ifname: str) -> dict[str, float]:
    """Raises RuntimeError if a binding is missing."""
    node = Node(plane, [Bench()])
    try:
        start = time.perf_counter()
        await node.sync(view, [])
        seconds = time.perf_counter() - start
        status = node.host.status()
        if errors := [row.error for row in status if row.error]:
            raise RuntimeError(f"{len(errors)} bindings failed: {errors[0]}")
        if len(status) != BINDINGS * len(view.subnets):
            raise RuntimeError(f"{len(status)} bindings in {len(view.subnets)} Subnets")
        times = [await change(node, ifname) for _ in range(CHANGES)]
    finally:
        await node.close()
    return {"seconds": seconds, "change_ms": median(times) * 1000}


async def change(node: Node, ifname: str) -> float:
    """Add a Subnet and the interface of its only Pod, and remove all again; returns seconds."""
    subnet = Subnet("new", "v0", MAX_VNI, CIDR, CIDR[1], addressing.gateway_mac("new"), CIDR[2])
    pod = Pod("default", "new", "v0", "new", CIDR[10], addressing.pod_mac(CIDR[10]))
    tenant = TenantId(node.view.vpcs["v0"].vpc_id, subnet.vni)
    nic = Nic(if_nametoindex(ifname), ifname, tenant, pod.ip, pod.mac)
    start = time.perf_counter()
    await node.put(subnet)
    await node.put(pod)
    await node.attach(nic)
    await node.detach(nic.ifindex)
    await node.remove(pod)
    await node.remove(subnet)
    return time.perf_counter() - start


@contextmanager
def veth(name: str) -> Iterator[None]:
    add_veth(VethEnd(name), VethEnd(f"{name}p"), up=False)
    try:
        yield
    finally:
        ip(HOST, f"link del {name}")


def main() -> None:
    view = view_of(int(sys.argv[1]))
    name = f"jreg{secrets.token_hex(3)}"
    settings = PlaneSettings(tap_name=name, pin_path=f"/sys/fs/bpf/{name}")
    plane = PacketPlane.open(settings)
    try:
        with veth(f"{name}v"), asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            print(json.dumps(runner.run(measure(plane, view, f"{name}v"))))
    finally:
        cleanup(settings)


if __name__ == "__main__":
    main()
