"""Tells the policer which addresses of the cluster network are on this node.

BPF passes a packet to the kernel before that routes it, and so cannot see whether it will cross the link.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from ipaddress import AddressValueError, IPv4Address
from typing import Final

from juneau.control.api import resources as res
from juneau.control.api.graph.object_index import Objects
from juneau.model.bandwidth import UNLIMITED
from juneau.model.cluster import DEFAULT_SUBNET, ClusterView, Vpc
from juneau.model.ids import DEFAULT_VPC_ID
from juneau.model.index import Groups
from juneau.node.features.bandwidth_limits import LimitedPod
from juneau.node.features.base import Feature, Kind
from juneau.node.features.tracked_lookup import Lookup
from juneau.packetplane.bpf import abi
from juneau.packetplane.bpf.abi_bandwidth import KEY, LIMIT
from juneau.packetplane.maps.map_entries import MapEntry

_VPCS_BY_LIMITED: Final = Groups(Vpc, lambda vpc: vpc.bandwidth != UNLIMITED)


@dataclass(frozen=True, slots=True)
class OrdinaryPod:
    """A Pod of the cluster network on this node."""

    namespace: str
    name: str
    ip: IPv4Address


def _ordinary_pod(pod: res.Pod, _: Objects, view: ClusterView) -> OrdinaryPod | None:
    if pod.spec.node_name != view.node or pod.subnet != DEFAULT_SUBNET or pod.has_ended:
        return None
    if pod.spec.host_network:  # kube-proxy may DNAT the node's address to another node
        return None
    try:
        return OrdinaryPod(pod.namespace, pod.name, IPv4Address(pod.status.pod_ip))
    except AddressValueError:  # it has no address yet, or one of IPv6
        return None


class BandwidthExemptions(Feature[tuple[str, str]]):
    kinds = (Kind(res.Pod, OrdinaryPod, _ordinary_pod),)
    triggers = (OrdinaryPod,)

    def keys(self, view: ClusterView, item: OrdinaryPod) -> Iterator[tuple[str, str]]:
        yield item.namespace, item.name

    def entries(self, cluster: Lookup, key: tuple[str, str]) -> Iterator[MapEntry]:
        pod = cluster.view.all(OrdinaryPod).get(key)
        if pod is None:
            return

        has_limits = bool(cluster.group(_VPCS_BY_LIMITED, True)) or cluster.all(LimitedPod)
        if has_limits:
            yield MapEntry(abi.BANDWIDTH_MAP, KEY.pack(DEFAULT_VPC_ID, int(pod.ip), 0), LIMIT.pack(0, 0))
