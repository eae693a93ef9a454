"""Two nodes, each with a packet plane in a network namespace of its own, joined by VXLAN."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from ipaddress import IPv4Address
from typing import TypeVar

from juneau.linux.namespaces import set_netns
from juneau.model import cluster as model
from juneau.model.ids import TenantId
from juneau.node.networking import underlay_firewall
from juneau.packetplane import PlaneSettings
from tests.packetplane.plane_harness import PlaneHarness, Pod, run, within, world
from tests.stand_ins import plane_objects as objects

_T = TypeVar("_T")

NODES = IPv4Address("192.0.2.1"), IPv4Address("192.0.2.2")
ONE, TWO, PROVIDER = TenantId(7, 70), TenantId(9, 0x10001), TenantId(8, 80)
UPSTAIRS = TenantId(7, 71)
"""Another Subnet of the first VPC."""
TENANTS = {ONE: "10.80.0.1/24", UPSTAIRS: "10.80.1.1/24", TWO: "10.80.0.1/24", PROVIDER: "10.80.0.1/24"}
NAT_SOURCES = "10.80.0.201", "10.80.0.202"


class Node:
    """Runs functions in the network namespace of a node."""

    def __init__(self, netns: str, address: IPv4Address, nat_source: str) -> None:
        self.machine, self.nat_source = model.Machine(netns, address), nat_source
        self._thread = ThreadPoolExecutor(1, initializer=set_netns, initargs=(f"/run/netns/{netns}",))
        self._worlds = ExitStack()
        self.world: PlaneHarness = self.do(
            lambda: self._worlds.enter_context(world(netns, tunnel_name="jt-tunnel"))
        )
        self.do(underlay_firewall.rules(PlaneSettings().tunnel_port, NODES).write)
        self.subnets = {
            tenant: self.world.subnet(tenant, at, nat_source=nat_source if tenant == PROVIDER else "")
            for tenant, at in TENANTS.items()
        }

    def do(self, work: Callable[[], _T]) -> _T:
        return self._thread.submit(work).result()

    def pod(self, tenant: TenantId, ip: str) -> Pod:
        return self.do(lambda: self.world.pod(self.subnets[tenant], ip))

    def object_of(self, pod: Pod) -> model.Pod:
        """Return what other nodes know of a Pod of this node."""
        subnet = self.subnets[pod.nic.tenant]
        place = subnet.vpc, subnet.name, pod.nic.ip, pod.nic.mac
        return model.Pod(objects.NAMESPACE, f"{subnet.name}.{pod.ip}", *place, node=self.machine.name)

    def close(self) -> None:
        self.do(self._worlds.close)
        self._thread.shutdown()


class Cluster:
    def __init__(self, nodes: list[Node]) -> None:
        self.nodes = nodes

    def apply(self) -> None:
        """Give each node the Pods and the SNAT address of the other."""
        for node, other in (self.nodes, self.nodes[::-1]):
            source = objects.nat_source(PROVIDER, other.nat_source, other.machine.name)
            for item in (node.machine, other.machine, source, *map(other.object_of, other.world.pods)):
                node.world.view.put(item)
            node.do(node.world.apply)


@contextmanager
def cluster() -> Iterator[Cluster]:
    tag = secrets.token_hex(3)
    names = f"jt-{tag}a", f"jt-{tag}b"
    nodes: list[Node] = []
    try:
        for name in names:
            run("ip", "netns", "add", name)
        ends = ("eth0", "netns", names[0], "type", "veth", "peer", "name", "eth0", "netns", names[1])
        run("ip", "link", "add", *ends)
        for name, address, source in zip(names, NODES, NAT_SOURCES, strict=True):
            for command in ("link set lo up", "link set eth0 up", f"addr add {address}/24 dev eth0"):
                run(*within(name), "ip", *command.split())
            nodes.append(Node(name, address, source))
        yield Cluster(nodes)
    finally:
        for node in nodes:
            node.close()
        for name in names:
            run("ip", "netns", "del", name, check=False)
