"""Routed Subnets, whose Pods the cluster network reaches at their own addresses. See decision 0113.

To BPF, each Pod is a Service with one backend, and its address stands in for the ClusterIP.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from typing import Final, TypeAlias

from juneau.base.time_slices import paced
from juneau.control.api import resources as res
from juneau.control.api.resources import Key
from juneau.control.api.resources.vpc import ROUTED
from juneau.model.cluster import DEFAULT_SUBNET, DEFAULT_VPC, ClusterView, Pod, Subnet, Vpc
from juneau.model.ids import DEFAULT_VPC_ID, Protocol
from juneau.model.index import Groups
from juneau.node import charged
from juneau.node.features.base import Feature, FeatureContext, Kind
from juneau.node.features.causes import WRONG_MAPS, Cause
from juneau.node.features.causes.traced_packet import Stage, Step, TracedPacket
from juneau.node.features.nodes_and_neighbours import not_connected
from juneau.node.features.services import missing_source
from juneau.node.features.tracked_lookup import Lookup
from juneau.node.networking import routed_cidr_routes
from juneau.node.networking.rule_keeper import Check, KeptRules
from juneau.packetplane import Backend, EndpointEntry, ServiceEntry, ServicePortEntry
from juneau.packetplane.bpf.abi import PlaneCounter
from juneau.packetplane.maps import map_entries
from juneau.packetplane.maps.map_entries import MapEntry

_PODS_BY_SUBNET: Final = Groups(Pod, lambda pod: pod.subnet)
_PodKey: TypeAlias = tuple[str, IPv4Address]
"""The name of a Subnet, and the address of one of its Pods."""


@dataclass(frozen=True, slots=True)
class ClusterPorts:
    """The `clusterPorts` of the Subnet `name`."""

    name: str
    vpc: str
    ports: tuple[int, ...]
    problem: str
    """Why they are closed, as `cause: advice`, or "" if the controller has found the Subnet unique."""
    serves_cluster_ips: bool = False


def _cluster_ports(subnet: res.Subnet, *_: object) -> ClusterPorts | None:
    if not subnet.spec.cluster_ports:
        return None

    # The condition does not depend on the list of ports, so that of an earlier generation still holds.
    routed = subnet.status.condition(ROUTED)
    if routed is None:
        problem = "the controller has not checked them yet: see whether it runs"
    elif routed.status == "True":
        problem = ""
    else:
        problem = routed.message or routed.reason
    spec = subnet.spec
    return ClusterPorts(subnet.name, spec.vpc, spec.cluster_ports, problem, spec.serve_cluster_ips)


def is_reachable(cluster: Lookup, opened: ClusterPorts, address: IPv4Address) -> bool:
    """Return whether the cluster network reaches these ports at an address of their Subnet."""
    if opened.problem:
        return False

    # Check again what the node can see itself, so that access also ends while no controller runs.
    subnet = cluster.subnet(opened.name)
    vpc = cluster.vpc(opened.vpc)
    default = cluster.vpc(DEFAULT_VPC)
    if not (subnet and vpc and default and vpc.nat_source_subnet):
        return False
    if not any(map(subnet.cidr.subnet_of, default.routed_cidrs)):
        return False

    # If a Service CIDR was added in the range, the Pod would get that Service's clients.
    return cluster.at(ClusterView.service_by_ip, address) is None


class RoutedPods(Feature[_PodKey]):
    """The entries of each Pod in a Subnet with `clusterPorts`."""

    kinds = (Kind(res.Subnet, ClusterPorts, _cluster_ports),)
    triggers = (ClusterPorts, Pod)

    def keys(self, view: ClusterView, item: ClusterPorts | Pod) -> Iterable[_PodKey]:
        if isinstance(item, ClusterPorts):
            return [(item.name, pod.ip) for pod in view[_PODS_BY_SUBNET].get(item.name, {}).values()]
        return [(item.subnet, item.ip)] if item.subnet in view.all(ClusterPorts) else ()

    async def all_keys(self, view: ClusterView) -> Iterable[_PodKey]:
        subnets = list(view.all(ClusterPorts).values())
        return [key async for subnet in paced(subnets) for key in self.keys(view, subnet)]

    def tenant(self, view: ClusterView, key: _PodKey) -> str:
        return charged.tenant(view, view.subnets.get(key[0]))

    def subject(self, view: ClusterView, key: _PodKey) -> Key:
        return Key("Subnet", key[0])

    def entries(self, cluster: Lookup, key: _PodKey) -> Iterator[MapEntry]:
        name, address = key
        opened = cluster.view.all(ClusterPorts).get(name)
        if opened is None:
            return
        pod = cluster.view.pods_by_vpc_ip.get((opened.vpc, address))
        if pod is None or pod.subnet != name or not is_reachable(cluster, opened, address):
            return

        tenant = cluster.view.tenant(cluster.view.subnets[name])
        ports = [
            ServicePortEntry(port, Protocol.TCP, (Backend(tenant, address, port),)) for port in opened.ports
        ]
        yield from map_entries.of_service(ServiceEntry(address, tuple(ports)))
        yield from map_entries.of_endpoint(EndpointEntry(DEFAULT_VPC_ID, address, address))

    def path(self, packet: TracedPacket) -> Iterator[Step]:
        pod = packet.routed_pod
        if pod and packet.predicted.counter is PlaneCounter.PASS_TO_BACKEND:
            subnet = Key("Subnet", pod.subnet)
            yield Step(Stage.ENDPOINT, f"clusterPorts of {subnet} of Vpc {pod.vpc}", subnet)

            source = packet.view.nat_source_by_vpc.get(pod.vpc)
            if source:
                yield Step(Stage.SOURCE, f"SNAT to {source.address}")

            key = Key("Pod", pod.name, pod.namespace)
            yield Step(Stage.RECEIVER, f"{key} on node {pod.node}", key)

    def cause(self, packet: TracedPacket) -> Cause | None:
        if not packet.is_to_routed_cidr:
            return None
        if packet.probe.proto != Protocol.TCP:
            text = "clusterPorts carry only TCP; a ping is at most answered by the client's node"
            return Cause(text, "name a TCP port; for UDP, create a VpcEndpoint in Vpc default")

        counter = packet.predicted.counter
        pod = packet.routed_pod
        if packet.predicted.is_refused or counter is PlaneCounter.DROP_NO_ENDPOINT:
            return _why_closed(packet)
        if pod and counter is PlaneCounter.DROP_NO_SOURCE:
            return missing_source(packet.view, pod)
        if pod and counter is PlaneCounter.DROP_NO_BACKEND_LINK:
            return not_connected(packet.view, pod)
        return None


def _why_closed(packet: TracedPacket) -> Cause:
    probe = packet.probe
    subnet = packet.routed_subnet
    if subnet is None:
        return Cause(f"no Subnet has the routed address {probe.dst}", "juneau get subnets")

    opened = packet.view.all(ClusterPorts).get(subnet.name)
    if opened is None or probe.port not in opened.ports:
        text = f"port {probe.port} is not among the clusterPorts of Subnet {subnet.name}"
        return Cause(text, "add it to spec.clusterPorts, which opens it to all ordinary Pods and nodes")
    if opened.problem:
        cause, _, advice = opened.problem.partition(": ")
        return Cause(f"the clusterPorts of Subnet {subnet.name} are closed: {cause}", advice)
    if packet.routed_pod is None:
        return Cause(
            f"no Pod of Subnet {subnet.name} has the address {probe.dst}", "juneau get pods -A -o wide"
        )
    return WRONG_MAPS


class RoutedCidrs(Feature[str]):
    """Keeps the host network's routes to the `routedCIDRs`. It has one key, and no map entries."""

    triggers = (Vpc, Subnet)

    def __init__(self, context: FeatureContext) -> None:
        super().__init__(context)
        self._routed: tuple[IPv4Network, ...] = ()
        self._pod_cidrs: tuple[IPv4Network, ...] = ()
        self._is_written = False
        self._rules = KeptRules(
            Check.ROUTED_CIDRS, "routes to the routedCIDRs", self._has_routes, self._write
        )

    def keys(self, view: ClusterView, item: Vpc | Subnet) -> Iterable[str]:
        vpc = item.name if isinstance(item, Vpc) else item.vpc
        return [DEFAULT_VPC] if vpc == DEFAULT_VPC else ()

    async def all_keys(self, view: ClusterView) -> Iterable[str]:
        return [DEFAULT_VPC]

    async def after_write(self, view: ClusterView, keys: Collection[str], *, is_all: bool) -> None:
        vpc = view.vpcs.get(DEFAULT_VPC)
        subnet = view.subnets.get(DEFAULT_SUBNET)
        routed = vpc.routed_cidrs if vpc else ()
        pod_cidrs = subnet.ranges if subnet else ()
        if self._is_written and (routed, pod_cidrs) == (self._routed, self._pod_cidrs):
            return

        self._routed = routed
        self._pod_cidrs = pod_cidrs
        self._is_written = True  # if the write fails, the keeper repeats it
        await self.keeper.write(self._rules)

    async def _has_routes(self) -> bool:
        if not self._routed or self.in_host_netns is None:
            return True
        return await self.in_host_netns(partial(routed_cidr_routes.are_there, self._routed, self._pod_cidrs))

    async def _write(self) -> None:
        if self.in_host_netns is not None:
            await self.in_host_netns(partial(routed_cidr_routes.keep, self._routed, self._pod_cidrs))
