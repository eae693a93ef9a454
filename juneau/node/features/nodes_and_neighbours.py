"""The other nodes, and the addresses that they have in Subnets: those of Pods, and their SNAT addresses."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from ipaddress import AddressValueError, IPv4Address
from typing import Final

from juneau.control.api import resources as res
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import Key
from juneau.model.cluster import (
    ClusterView,
    Machine,
    NatSource,
    Pod,
    Subnet,
)
from juneau.model.ids import Mac
from juneau.node import charged
from juneau.node.features.base import Feature, Kind
from juneau.node.features.causes import WRONG_MAPS, Cause, Reason
from juneau.node.features.causes.explain_service_failure import key_of
from juneau.node.features.causes.traced_packet import Stage, Step, TracedPacket
from juneau.node.features.tracked_lookup import Lookup
from juneau.packetplane import (
    Neighbour,
)
from juneau.packetplane.bpf.abi import PlaneCounter
from juneau.packetplane.maps import map_entries
from juneau.packetplane.maps.map_entries import MapEntry

_ZONE_LABEL: Final = "topology.kubernetes.io/zone"
_LIST_PODS: Final = "juneau get pods -A -o wide shows the addresses"
_TO_POD: Final = (PlaneCounter.PASS_ROUTED, PlaneCounter.PASS_SWITCHED, PlaneCounter.PASS_TO_PEER)
_NO_POD: Final = (
    PlaneCounter.DROP_NO_NEIGHBOUR,
    PlaneCounter.DROP_ARP_UNKNOWN,
    PlaneCounter.DROP_UNKNOWN_MAC,
    PlaneCounter.DROP_TO_GATEWAY,
    PlaneCounter.DROP_FOREIGN_VIP,
    PlaneCounter.DROP_NO_FLOW,
)


def _machine(node: res.Node, *_: object) -> Machine | None:
    if not node.internal_ip:
        return None
    address = IPv4Address(node.internal_ip)
    others = tuple(_other_addresses(node))
    return Machine(node.name, address, others, node.metadata.labels.get(_ZONE_LABEL, ""))


def _other_addresses(node: res.Node) -> Iterator[IPv4Address]:
    for each in node.status.addresses:
        if each.address != node.internal_ip:
            with suppress(AddressValueError):  # a name, or IPv6
                yield IPv4Address(each.address)


class Nodes(Feature[IPv4Address]):
    kinds = (Kind(res.Node, Machine, _machine),)
    triggers = (Machine,)

    def keys(self, view: ClusterView, item: Machine) -> Iterator[IPv4Address]:
        yield item.address

    def entries(self, cluster: Lookup, key: IPv4Address) -> Iterable[MapEntry]:
        machine = cluster.view.machine_by_address.get(key)
        return map_entries.of_node(key) if machine and machine.name != cluster.view.node else ()


def _pod(interface: res.NetworkInterface, objects: Objects, view: ClusterView) -> Pod | None:
    """Return the view's Pod for a NetworkInterface, or None if its address, its Subnet or its Pod object is
    missing.

    A node of a cluster does not watch the Pods of other nodes, so those are built from the interface alone,
    without labels.
    """
    spec = interface.spec
    status = interface.status
    subnet = objects.get(res.Subnet, spec.subnet)
    if not status.address or subnet is None:
        return None
    made = Pod(
        namespace=interface.namespace,
        name=spec.pod_ref.name,
        vpc=subnet.spec.vpc,
        subnet=spec.subnet,
        ip=IPv4Address(status.address),
        mac=Mac(status.mac_address),
        node=spec.node_name,
    )
    pod = objects.get(res.Pod, made.name, made.namespace)
    if pod is None:
        return made if view.only_used and made.node != view.node else None
    return replace(
        made,
        labels=pod.metadata.labels,
        hostname=pod.spec.hostname,
        subdomain=pod.spec.subdomain,
        ready=pod.is_ready,
        node=pod.spec.node_name,
    )


class Neighbours(Feature[tuple[int, int]]):
    """The entries for the addresses that other nodes have in Subnets: those of their Pods, and their SNAT
    addresses. The packet plane itself writes those of this node's Pods.

    The key is a VNI and an address. The address is an int, because there are many, and an IPv4Address hashes
    slowly.
    """

    kinds = (Kind(res.NetworkInterface, Pod, _pod),)
    triggers = (Subnet, Pod, NatSource)

    def keys(self, view: ClusterView, item: Subnet | Pod | NatSource) -> Iterator[tuple[int, int]]:
        match item:
            case Subnet():
                yield from ((item.vni, int(ip)) for ip in view.pods_elsewhere.get(item.name, ()))
                yield from ((item.vni, int(ip)) for ip in view.sources_elsewhere.get(item.vpc, ()))
            case Pod() if view.is_elsewhere(item):
                subnet = view.subnet(item.subnet)
                if subnet:
                    yield subnet.vni, int(item.ip)
            case NatSource() if view.is_elsewhere(item):
                subnet = view.subnet_at(item.vpc, item.address)
                if subnet:
                    yield subnet.vni, int(item.address)

    async def all_keys(self, view: ClusterView) -> Iterable[tuple[int, int]]:
        return (key for subnet in view.subnets.values() for key in self.keys(view, subnet))

    def tenant(self, view: ClusterView, key: tuple[int, int]) -> str:
        return charged.tenant(view, view.subnet_by_vni.get(key[0]))

    def entries(self, cluster: Lookup, key: tuple[int, int]) -> Iterable[MapEntry]:
        vni = key[0]
        address = IPv4Address(key[1])
        subnet = cluster.view.subnet_by_vni.get(vni)
        found = _neighbour(cluster, subnet, address) if subnet and cluster.used_vpc(subnet.vpc) else None
        return map_entries.of_neighbour(found, self.plane.vxlan_ifindex) if found else ()

    def path(self, packet: TracedPacket) -> Iterator[Step]:
        pod = packet.receiver
        if packet.predicted.counter in _TO_POD and pod:
            key = Key("Pod", pod.name, pod.namespace)
            yield Step(Stage.RECEIVER, f"{key} of Vpc {pod.vpc}", key)

    def cause(self, packet: TracedPacket) -> Cause | None:
        if packet.predicted.counter is PlaneCounter.DROP_UNKNOWN_NIC:
            return not_connected(packet.view, packet.pod)
        if packet.predicted.counter in _NO_POD or packet.ends_at_snat_address:
            return _missing_pod(packet)
        return None


def _neighbour(cluster: Lookup, subnet: Subnet, address: IPv4Address) -> Neighbour | None:
    """Return the Pod or SNAT address that another node has at this address, or None if there is none or its
    node is unknown.
    """
    view = cluster.view
    pod = view.pods_elsewhere.get(subnet.name, {}).get(address)
    if pod is not None:
        machine = cluster.find(Machine, pod.node)
        if machine:
            return Neighbour(view.tenant(subnet), address, pod.mac, machine.address)
    source = view.sources_elsewhere.get(subnet.vpc, {}).get(address)
    if source is not None and address in subnet.cidr:
        machine = cluster.find(Machine, source.node)
        if machine:
            return Neighbour(view.tenant(subnet), address, subnet.gateway_mac, machine.address, is_pod=False)
    return None


def _missing_pod(packet: TracedPacket) -> Cause:
    view = packet.view
    address = packet.probe.dst
    near = packet.subnet
    far = packet.far
    if far is None:
        return WRONG_MAPS
    if packet.receiver is not None:
        return not_connected(view, packet.receiver)
    if address == far.gateway:
        return Cause(f"{address} is the gateway of Subnet {far.name}, which only routes", _LIST_PODS)
    name = next((name for name, at in far.services if at == address), "")
    if name:
        if far.name == near.name:
            return Cause(f"service {name} does not answer at {address}", "juneau services says why")
        own = near.address_of(name)
        advice = f"use {own}" if own else f"enable it in spec.virtualServices of Subnet {near.name}"
        return Cause(f"service {name} at {address} answers only Pods of Subnet {far.name}", advice)
    for source in view.nat_sources.values():
        if (source.vpc, source.address) == (far.vpc, address):
            text = (
                f"{address} is the address that node {source.node} uses for SNAT to Services of Vpc {far.vpc}"
            )
            return Cause(f"{text}; it accepts no connections", _LIST_PODS)
    service = view.service_by_ip.get(address)
    if service:
        text = f"Subnet {far.name} hides the ClusterIP of {key_of(service)}"
        return Cause(text, "create a VpcEndpoint for it")
    floating = "a floating address, which a Pod adds to its interface, does not work in a Subnet"
    return Cause(f"no Pod has the address {address} ({floating})", _LIST_PODS)


def not_connected(view: ClusterView, pod: Pod) -> Cause:
    """Return why the maps have no entry for a Pod."""
    key = Key("Pod", pod.name, pod.namespace)
    if not view.is_elsewhere(pod):
        why = "it has not started yet, or it has ended" if pod.node else "it has no node yet"
        advice = f"juneau describe pod {pod.name} -n {pod.namespace}"
        return Cause(f"{key} is not connected: {why}", advice, Reason.NOT_READY, key)
    if pod.node not in view.machines:
        text = f"{key} is on node {pod.node}, which does not exist or has no IPv4 InternalIP"
        return Cause(text, "juneau get nodes -o wide")
    return WRONG_MAPS
