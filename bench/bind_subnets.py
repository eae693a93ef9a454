"""Measure a node with COUNT Subnets: `python -m bench.bind_subnets COUNT`.

Prints, as JSON, how many seconds it takes to bind three listeners in every Subnet, and how many milliseconds
one more Subnet with a Pod then takes to be added and removed. As on a cluster, the service runs in a
worker. There is no lab, because reading manifests is not part of the measurement.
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
from pathlib import Path
from socket import if_nametoindex
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final

import uvloop

from bench.netns import HOST, VethEnd, add_veth, ip
from juneau.model import addressing
from juneau.model.cluster import ClusterView, Pod, Subnet, Vpc
from juneau.model.ids import MAX_VNI, TenantId
from juneau.node.node import Node
from juneau.packetplane import Nic, PlaneSettings
from juneau.packetplane.plane import PacketPlane, cleanup
from juneau.services.packages import packages
from juneau.supervision.settings import WorkerSettings
from juneau.supervision.worker_program import WorkerProgram
from juneau.worker.load import ServiceReference

BINDINGS: Final = 3
PER_VPC: Final = 10
CHANGES: Final = 50
CIDR: Final = IPv4Network("192.168.0.0/24")
"""Of the Subnet that is added and removed; no other one uses it."""


def subnet_of(name: str, vpc: str, vni: int, cidr: IPv4Network) -> Subnet:
    reserved = (("bench", cidr[3]),)  # a worker gets only an address that the controller has reserved
    return Subnet(name, vpc, vni, cidr, cidr[1], addressing.gateway_mac(name), cidr[2], services=reserved)


def view_of(count: int) -> ClusterView:
    view = ClusterView()
    for number in range(-(-count // PER_VPC)):
        view.put(Vpc(f"v{number}", number + 2))
    for number in range(count):
        cidr = IPv4Network((10 << 24 | number << 8, 24))
        view.put(subnet_of(f"s{number}", f"v{number // PER_VPC}", number + 2, cidr))
    return view


async def measure(plane: PacketPlane, view: ClusterView, ifname: str, folder: Path) -> dict[str, float]:
    """Raises RuntimeError if a binding is missing."""
    node = Node(plane)
    service = packages([ServiceReference("bench.service:Bench")], installed=False)
    settings = WorkerSettings(folder)
    worker = WorkerProgram(service, settings)
    try:
        await node.workers.start(service, settings)
        worker.start()
        await node.sync(ClusterView(), [])
        await node.workers.wait_serving()  # the start of its process is not measured

        start = time.perf_counter()
        await node.sync(view, [])
        while not node.workers.is_idle:  # noqa: ASYNC110 (there is no event for it)
            await asyncio.sleep(0.001)
        seconds = time.perf_counter() - start

        status = await node.workers.status()
        if errors := [row["error"] for row in status if row["error"]]:
            raise RuntimeError(f"{len(errors)} bindings failed: {errors[0]}")
        if len(status) != BINDINGS * len(view.subnets):
            raise RuntimeError(f"{len(status)} bindings in {len(view.subnets)} Subnets")
        times = [await change(node, ifname) for _ in range(CHANGES)]
    finally:
        await worker.stop()
        await node.close()
    return {"seconds": seconds, "change_ms": median(times) * 1000}


async def change(node: Node, ifname: str) -> float:
    """Add a Subnet and the interface of its only Pod, and remove all again; returns seconds."""
    subnet = subnet_of("new", "v0", MAX_VNI, CIDR)
    pod = Pod("default", "new", "v0", "new", CIDR[10], addressing.pod_mac(CIDR[10]))
    tenant = TenantId(node.view.vpcs["v0"].vpc_id, subnet.vni)
    nic = Nic(if_nametoindex(ifname), ifname, tenant, pod.ip, pod.mac)
    start = time.perf_counter()
    await node.put(subnet)
    await node.put(pod)
    await node.attach(nic)
    await node.workers.wait_applied(tenant.vpc_id)
    await node.detach(nic.ifindex)
    await node.remove(pod)
    await node.remove(subnet)
    await node.workers.wait_applied(tenant.vpc_id)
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
    plane = PacketPlane.open_without_tap(settings)
    try:
        with (
            veth(f"{name}v"),
            TemporaryDirectory() as folder,
            asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
        ):
            print(json.dumps(runner.run(measure(plane, view, f"{name}v", Path(folder)))))
    finally:
        cleanup(settings)


if __name__ == "__main__":
    main()
