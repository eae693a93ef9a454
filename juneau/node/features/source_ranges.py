"""`loadBalancerSourceRanges`, which bpf/lib/lb.h matches. Every entry allows, so a full map fails closed."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import IPv4Network
from typing import Final

from juneau.node.features.lookup import Lookup
from juneau.node.features.node_ports import Name, PerServiceFeature, served
from juneau.packetplane.bpf import abi
from juneau.packetplane.maps.map_entries import MapEntry

_ALL: Final = ("0.0.0.0/0",)
_ALLOWED: Final = abi.u32(1)


class SourceRanges(PerServiceFeature):
    """It is apart from `NodePorts`, so a change of backends reads no range."""

    def entries(self, cluster: Lookup, key: Name) -> Iterator[MapEntry | None]:
        """A load balancer without ranges has entries too: its connections may be from when it had some."""
        found = served(cluster, key)
        if not found or not found.exposure.balancers or not found.service.cluster_ip:
            return
        cluster_ip = found.service.cluster_ip.packed
        for text in found.exposure.clients or _ALL:
            try:
                cidr = IPv4Network(text.strip(), strict=False)
            except ValueError:  # if it lists only ranges of IPv6, no client of IPv4 is allowed
                yield None
                continue
            at = abi.SourceRangeKey(cidr.prefixlen, cluster_ip, cidr.network_address.packed)
            yield MapEntry(abi.SOURCE_RANGE_MAP, at.pack(), _ALLOWED)
        for port in found.exposure.ports:
            yield MapEntry(abi.BALANCER_MAP, abi.u32(port.node_port), cluster_ip)
