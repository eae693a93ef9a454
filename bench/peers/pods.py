"""A client and a server in two Pods, on one node or on two: joined by juneau's BPF, or by the kernel alone.

A node is a network namespace. juneau's has a packet plane and the tunnel's firewall, but no daemon, which
these packets never reach.
"""

from __future__ import annotations

import asyncio
import json
import secrets
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from typing import Final, NamedTuple, TypeAlias

from bench.handler import PORTS
from bench.model import BenchError, Peer, PeerFactory, Settings
from bench.netns import MTU, VethEnd, add_veth, ip, namespace, within
from bench.peers import kernel
from bench.targets import BRIDGE, ONE_NODE, TWO_NODES, VXLAN
from juneau.linux.namespaces import set_netns
from juneau.model import addressing
from juneau.model.cluster import ClusterView, Machine, Pod, RouteTable, Subnet, Vpc
from juneau.model.ids import TenantId
from juneau.node.address_table import AddressTable
from juneau.node.features.bpf_map_writer import MapWriter
from juneau.node.networking import underlay_firewall
from juneau.packetplane import Nic, PlaneError, PlaneSettings
from juneau.packetplane.plane import PacketPlane, cleanup

_CIDR: Final = IPv4Network("10.80.0.0/24")
_SERVER, _CLIENT = _CIDR[11], _CIDR[10]
_NODES: Final = IPv4Address("192.0.2.1"), IPv4Address("192.0.2.2")
_NODE_MTU: Final = 1500
_TENANT: Final = TenantId(2, 2)


class Node(NamedTuple):
    netns: str
    address: IPv4Address
    pods: Sequence[IPv4Address]

    def ip(self, command: str) -> str:
        return ip(self.netns, command)


Switch: TypeAlias = Callable[[Node, Sequence[Node]], AbstractContextManager[None]]
"""Connects the Pods of a node with each other, and with those of the other nodes."""


@contextmanager
def pods(name: str, switch: Switch, count: int, settings: Settings) -> Iterator[Peer]:
    """Start the server Pod and the client Pod on `count` nodes."""
    with ExitStack() as stack:
        placed = [[_SERVER, _CLIENT]] if count == 1 else [[_SERVER], [_CLIENT]]
        nodes = [Node(stack.enter_context(namespace("node")), _NODES[n], placed[n]) for n in range(count)]
        if count > 1:
            add_veth(*(VethEnd("eth0", node.netns, f"{node.address}/24") for node in nodes), mtu=_NODE_MTU)
        netns = {pod: stack.enter_context(_pod(node, pod)) for node in nodes for pod in node.pods}
        for node in nodes:
            stack.enter_context(switch(node, [other for other in nodes if other is not node]))
        server = stack.enter_context(kernel.server(netns[_SERVER], settings))
        enter = [*settings.client(), *within(netns[_CLIENT])]
        yield Peer(name=name, address=str(_SERVER), ports=PORTS, enter=enter, pids=lambda: [server.pid])


@contextmanager
def _pod(node: Node, address: IPv4Address) -> Iterator[str]:
    with namespace("pod") as netns:
        mac = str(addressing.pod_mac(address))
        add_veth(VethEnd(_ifname(address), node.netns), VethEnd("eth0", netns, f"{address}/24", mac))
        yield netns


def _ifname(pod: IPv4Address) -> str:
    return f"pod{pod.packed[-1]}"


@contextmanager
def _bridge(node: Node, others: Sequence[Node]) -> Iterator[None]:
    node.ip("link add br0 up type bridge")
    for pod in node.pods:
        node.ip(f"link set {_ifname(pod)} master br0")
    for other in others:
        tunnel = f"id {_TENANT.subnet_id} dstport 4789 remote {other.address}"
        node.ip(f"link add vxlan0 mtu {MTU} master br0 up type vxlan {tunnel}")
    yield


@contextmanager
def _plane(node: Node, others: Sequence[Node]) -> Iterator[None]:
    name = f"jbench{secrets.token_hex(3)}"
    settings = PlaneSettings(tap_name=name, pin_path=f"/sys/fs/bpf/{name}", tunnel_name="tunnel")
    with ThreadPoolExecutor(1, initializer=set_netns, initargs=(f"/run/netns/{node.netns}",)) as inside:
        try:
            plane = inside.submit(PacketPlane.open, settings).result()
            try:
                inside.submit(underlay_firewall.rules(settings.tunnel_port, _NODES).write).result()
                inside.submit(asyncio.run, _program(plane, node, others)).result()
                yield
            finally:
                inside.submit(plane.close).result()
        except PlaneError as error:
            raise BenchError(str(error)) from error
        finally:
            inside.submit(cleanup, settings).result()


async def _program(plane: PacketPlane, node: Node, others: Sequence[Node]) -> None:
    """Fill the BPF maps by running the node daemon's features. No stack serves the gateway address."""
    mac, name = addressing.pod_mac, "bench"
    view = ClusterView(node=node.netns)
    view.put(Vpc(name, _TENANT.vpc_id))
    view.put(RouteTable(name, name, _TENANT.vpc_id))
    gateway = _CIDR[addressing.GATEWAY], addressing.gateway_mac(name)
    view.put(Subnet(name, name, _TENANT.subnet_id, _CIDR, *gateway, dns=None, route_table=name))
    for each in (node, *others):
        view.put(Machine(each.netns, each.address))
        for pod in each.pods:
            view.put(Pod(name, _ifname(pod), name, name, pod, mac(pod), node=each.netns))
    ifindex = {link["ifname"]: link["ifindex"] for link in json.loads(node.ip("-json link"))}
    nics = [Nic(ifindex[_ifname(pod)], _ifname(pod), _TENANT, pod, mac(pod)) for pod in node.pods]
    failed: list[PlaneError] = []
    await MapWriter(plane, AddressTable(plane, lambda: view), {}, None).resync(view, nics, failed)
    if failed:
        raise failed[0]


PEERS: Final[dict[str, PeerFactory]] = {
    name: partial(pods, name, switch, count)
    for name, switch, count in (
        (ONE_NODE, _plane, 1),
        (BRIDGE, _bridge, 1),
        (TWO_NODES, _plane, 2),
        (VXLAN, _bridge, 2),
    )
}
