"""Tells BPF the caller range of each Vpc, and which providers allow caller addresses.

A provider is a Vpc that shares Services with other Vpcs. A caller address is the source address at which a
backend of such a Service sees a Pod of another Vpc. It is in the caller range of that Pod's Vpc.

Which Services use caller addresses is an entry of `services.Services`, so that a Service is never reachable
without that entry.
"""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import IPv4Address

from juneau.control.api.resources import Key
from juneau.model import caller_addresses
from juneau.model.cluster import ClusterView, Subnet, Vpc
from juneau.node import charged
from juneau.node.features.base import Feature
from juneau.node.features.causes import Cause, Reason
from juneau.node.features.causes.traced_packet import Stage, Step, TracedPacket
from juneau.node.features.tracked_lookup import Lookup
from juneau.packetplane.bpf import abi, abi_callers
from juneau.packetplane.bpf.abi import PlaneCounter
from juneau.packetplane.maps.map_entries import MapEntry

_NONE = bytes(4)


class CallerAddresses(Feature[int]):
    """The entry with each Vpc's caller range and SNAT Subnet, keyed by the Vpc's id."""

    triggers = (Vpc,)

    def keys(self, view: ClusterView, item: Vpc) -> Iterator[int]:
        if item.caller_range or item.caller_addresses:
            yield item.vpc_id

    def tenant(self, view: ClusterView, key: int) -> str:
        return charged.tenant(view, view.vpc_by_id.get(key))

    def entries(self, cluster: Lookup, key: int) -> Iterator[MapEntry]:
        vpc = cluster.view.vpc_by_id.get(key)
        if vpc is None or not cluster.uses(vpc.name):
            return
        own_range = vpc.caller_range.network_address.packed if vpc.caller_range else _NONE
        subnet = _snat_subnet(cluster, vpc)
        if subnet is not None:
            value = abi_callers.VPC.pack(own_range, subnet.vni, subnet.cidr.network_address.packed)
            yield MapEntry(abi.CALLER_VPC_MAP, abi.u32(key), value)
        elif vpc.caller_range:
            yield MapEntry(abi.CALLER_VPC_MAP, abi.u32(key), abi_callers.VPC.pack(own_range, 0, _NONE))

    def path(self, packet: TracedPacket) -> Iterator[Step]:
        for address in packet.predicted.caller_addresses:
            yield Step(Stage.SOURCE, _describe(packet, address))

    def cause(self, packet: TracedPacket) -> Cause | None:
        if _is_to_caller(packet):
            text = f"{packet.probe.dst} is a caller address, which only takes replies"
            return Cause(text, "to call a tenant, create a VpcEndpoint for one of its Services")
        if packet.predicted.counter is not PlaneCounter.DROP_NO_CALLER_ADDRESS or packet.service is None:
            return None
        view = packet.view
        client = Key("Vpc", packet.pod.vpc)
        if view.vpcs[client.name].caller_range is None:
            text = f"the Service uses caller addresses, and {client} has no caller range"
            return Cause(text, f"juneau describe vpc {client.name}", Reason.NOT_READY, client)
        backend = view.pods_by_vpc_ip.get((packet.service.vpc, packet.predicted.backend or packet.probe.dst))
        if backend is not None and view.is_elsewhere(backend):
            text = (
                f"this node has no caller address: its SNAT address in Vpc {backend.vpc} is not among the"
                f" first {caller_addresses.NODES} of the natSourceSubnet"
            )
            return Cause(text, "name a natSourceSubnet without Pods")
        text = f"other Pods of {client} on this node have the caller addresses that this Pod can get"
        delay = caller_addresses.REUSE_DELAY_S
        return Cause(text, f"wait: the address of a deleted Pod is free after {delay} s")


def _is_to_caller(packet: TracedPacket) -> bool:
    """Return whether the packet goes to a caller address, other than by a Service route, and its sender is in
    a Vpc that allows caller addresses. BPF on the caller's node drops such a packet.
    """
    vpc = packet.view.vpcs.get(packet.pod.vpc)
    is_provider = vpc is not None and vpc.caller_addresses
    is_to_service = packet.route is not None and packet.route.via == "service"
    return is_provider and packet.probe.dst in caller_addresses.SPACE and not is_to_service


def _snat_subnet(cluster: Lookup, vpc: Vpc) -> Subnet | None:
    """Return the Vpc's natSourceSubnet, or None if the Vpc does not allow caller addresses, or that Subnet is
    missing or belongs to another Vpc.
    """
    subnet = cluster.subnet(vpc.nat_source_subnet) if vpc.caller_addresses else None
    return subnet if subnet is not None and subnet.vpc == vpc.name else None


def _describe(packet: TracedPacket, address: IPv4Address) -> str:
    if caller_addresses.is_of_pod(address):
        owner = "this Pod, for backends on its node"
    else:
        owner = f"Vpc {packet.pod.vpc} on this node, for backends on other nodes"
    return f"SNAT from {packet.probe.src} to {address}: the caller address of {owner}"
