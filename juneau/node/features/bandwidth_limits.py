"""The token buckets of Vpcs and Pods with a bandwidth limit. See bpf/lib/bandwidth.h."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from ipaddress import IPv4Address
from typing import Any, Final, TypeAlias

from juneau.control.api import resources as res
from juneau.control.api.conversion.bandwidth_limits import bandwidth_of
from juneau.control.api.graph.object_index import Objects
from juneau.model.bandwidth import UNLIMITED, Bandwidth
from juneau.model.cluster import ClusterView, Vpc
from juneau.model.index import Index
from juneau.node import charged
from juneau.node.features.base import Feature, FeatureContext, Kind
from juneau.node.features.tracked_lookup import Lookup
from juneau.packetplane import Nic
from juneau.packetplane.bpf import abi
from juneau.packetplane.bpf.abi_bandwidth import DIRECTIONS, KEY, LIMIT, LIMITED_VPC_BITS, NO_POD, Bucket
from juneau.packetplane.maps.map_entries import MapEntry
from juneau.services.metrics import Family

_BURST_NS: Final = 250_000_000
"""It exceeds Linux's least retransmission timeout, 200 ms, so a sender loses no tokens while it waits."""
MIN_BURST_BYTES: Final = 65_536
"""The usual limit of a GSO packet."""
_NIC_BY_ADDRESS: Final = Index(Nic, lambda nic: (nic.tenant.subnet_id, nic.ip))

_Key: TypeAlias = int | tuple[str, str]
"""The id of a Vpc, or the namespace and name of a Pod."""


@dataclass(frozen=True, slots=True)
class LimitedPod:
    """A Pod of this node with a bandwidth annotation. It is no part of `Nic`, whose changes end flows."""

    namespace: str
    name: str
    subnet: str
    ip: IPv4Address
    bandwidth: Bandwidth


def _limited_pod(interface: res.NetworkInterface, objects: Objects, _: ClusterView) -> LimitedPod | None:
    spec = interface.spec
    if not interface.status.address:
        return None
    pod = objects.get(res.Pod, spec.pod_ref.name, interface.namespace)
    if pod is None or pod.metadata.uid != spec.pod_ref.uid:
        return None

    bandwidth = bandwidth_of(pod)
    if bandwidth == UNLIMITED:
        return None
    return LimitedPod(pod.namespace, pod.name, spec.subnet, IPv4Address(interface.status.address), bandwidth)


class BandwidthLimits(Feature[_Key]):
    """Writes the limits of this node's Pods, and of all Vpcs: a node may forward a Vpc's traffic without
    having any of its Pods.
    """

    kinds = (Kind(res.NetworkInterface, LimitedPod, _limited_pod),)
    triggers = (Vpc, LimitedPod)

    def __init__(self, context: FeatureContext) -> None:
        super().__init__(context)
        self._bit_by_key: dict[_Key, int] = {}
        """For each key that has entries, its Vpc's bit of `PlaneConfig.limited_vpcs`."""
        self._key_count_by_bit: Counter[int] = Counter()
        self._vpcs: Mapping[int, Vpc] = {}
        self.collectors["bandwidth"] = self._families

    def keys(self, view: ClusterView, item: Vpc | LimitedPod) -> Iterator[_Key]:
        if item.bandwidth != UNLIMITED:
            yield item.vpc_id if isinstance(item, Vpc) else (item.namespace, item.name)

    def tenant(self, view: ClusterView, key: _Key) -> str:
        # A Vpc without its entries would have no limit. So they are the node's own, which are never evicted.
        return "" if isinstance(key, int) else charged.tenant(view, view.all(LimitedPod).get(key))

    def entries(self, cluster: Lookup, key: _Key) -> Iterator[MapEntry]:
        return _vpc_entries(cluster, key) if isinstance(key, int) else _pod_entries(cluster, key)

    def record(self, key: _Key, summary: int | None) -> None:
        """`summary` is the id of the Vpc for which the key has entries."""
        if key in self._bit_by_key:
            self._key_count_by_bit[self._bit_by_key.pop(key)] -= 1
        if summary is not None:
            bit = summary % LIMITED_VPC_BITS
            self._bit_by_key[key] = bit
            self._key_count_by_bit[bit] += 1

    async def after_write(self, view: ClusterView, keys: Collection[_Key], *, is_all: bool) -> None:
        self._vpcs = view.vpc_by_id
        if is_all:
            for deleted in self._bit_by_key.keys() - keys:
                self.record(deleted, None)

        mask = sum(1 << bit for bit, count in self._key_count_by_bit.items() if count)
        if mask != self.plane.maps.config.limited_vpcs:
            self.plane.maps.configure(limited_vpcs=mask)

    # Counters

    def usage(self) -> list[dict[str, Any]]:
        """Return the counters of each limited Vpc and direction that has had traffic here, ready for JSON."""
        return [
            {"vpc": vpc, "direction": direction, "drops": bucket.drops, "pod_drops": bucket.pod_drops}
            for vpc, direction, bucket in self._used_buckets()
        ]

    def _used_buckets(self) -> Iterator[tuple[str, str, Bucket]]:
        """Leave out unused buckets, or each node would have series for each limited Vpc of the cluster."""
        direction_names = {number: name for name, number in DIRECTIONS.items()}
        if not self.plane.maps.config.limited_vpcs:
            return

        for key, value in self.plane.maps.opened[abi.BANDWIDTH_MAP].items().items():
            vpc_id, ifindex, direction = KEY.unpack(key)
            bucket = Bucket.unpack(value)
            is_used = bucket.bytes_ or bucket.drops or bucket.pod_drops
            if is_used and ifindex == NO_POD and vpc_id in self._vpcs:
                yield self._vpcs[vpc_id].name, direction_names[direction], bucket

    def _families(self) -> Iterator[Family]:
        limits = {}
        passed = {}
        drops = {}
        for vpc, direction, bucket in self._used_buckets():
            drops[vpc, direction, "pod"] = bucket.pod_drops
            if bucket.bits_per_s:
                drops[vpc, direction, "vpc"] = bucket.drops
                limits[vpc, direction] = bucket.bits_per_s / 8
                passed[vpc, direction] = bucket.bytes_

        labels = ("vpc", "direction")
        yield Family("bandwidth_limit_bytes_per_second", "A Vpc's limit on this node.", labels, limits)
        yield Family("bandwidth_bytes_total", "Bytes that were charged to a Vpc's limit.", labels, passed)
        text = "Packets above the bandwidth limit of a Vpc, or of one of its Pods."
        yield Family("bandwidth_drops_total", text, (*labels, "limit"), drops)


def _vpc_entries(cluster: Lookup, vpc_id: int) -> Iterator[MapEntry]:
    vpc = cluster.view.vpc_by_id.get(vpc_id)
    for direction, limit in _limits(vpc.bandwidth if vpc else UNLIMITED):
        cluster.summary = vpc_id
        yield MapEntry(abi.BANDWIDTH_MAP, KEY.pack(vpc_id, NO_POD, direction), limit, rank=1)


def _pod_entries(cluster: Lookup, name: tuple[str, str]) -> Iterator[MapEntry]:
    pod = cluster.view.all(LimitedPod).get(name)
    if pod is None:
        return
    subnet = cluster.subnet(pod.subnet)
    nic = cluster.at(_NIC_BY_ADDRESS, (subnet.vni, pod.ip)) if subnet else None
    if nic is None:
        return

    vpc_id = nic.tenant.vpc_id
    cluster.summary = vpc_id
    for direction, limit in _limits(pod.bandwidth):
        # The Vpc's bucket counts the Pod's drops, so it must exist even if the Vpc has no limit.
        yield MapEntry(abi.BANDWIDTH_MAP, KEY.pack(vpc_id, NO_POD, direction), LIMIT.pack(0, 0))
        yield MapEntry(abi.BANDWIDTH_MAP, KEY.pack(vpc_id, nic.ifindex, direction), limit)


def _limits(bandwidth: Bandwidth) -> Iterator[tuple[int, bytes]]:
    """Yield the number and the packed LIMIT of each limited direction."""
    for direction, bits_per_s in bandwidth._asdict().items():
        if bits_per_s:
            min_burst_ns = MIN_BURST_BYTES * 8 * 10**9 // bits_per_s
            yield DIRECTIONS[direction], LIMIT.pack(bits_per_s, max(_BURST_NS, min_burst_ns))
