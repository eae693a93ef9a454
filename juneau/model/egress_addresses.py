"""Egress addresses: source addresses that belong to one VPC each, for its NATGateways. See decision 0100."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from ipaddress import IPv4Address
from typing import Final

from juneau.model.cluster import ClusterView, Vpc
from juneau.model.index import Index

MAX_PER_VPC: Final = 8
MAX_PER_CLUSTER: Final = 120
"""A node has 128 link-local sources. The rest lets a VPC replace all its addresses in one update."""

_OWNERS: Final = Index(Vpc, lambda vpc: vpc.name if vpc.egress_addresses else None)


def listed(view: ClusterView) -> Iterator[IPv4Address]:
    """Yield the egress addresses of all VPCs, also those that cannot be used."""
    for vpc in view[_OWNERS].values():
        yield from vpc.egress_addresses


def usable(view: ClusterView) -> dict[IPv4Address, Vpc]:
    """Return the VPC of each egress address, except addresses that two VPCs list, and nodes' InternalIPs.

    Admission refuses both, but cannot see a concurrent update, or a node that joins later.
    """
    owner_counts = Counter(listed(view))
    return {
        address: vpc
        for vpc in view[_OWNERS].values()
        for address in vpc.egress_addresses
        if owner_counts[address] == 1 and address not in view.machine_by_address
    }


def is_supported_interface(interface: str, main_interface: str | None) -> bool:
    """Return whether tunnel packets for an address on `interface` pass the node's reverse path check.

    `main_interface` has the node's InternalIP. Packets for an address on lo are routed, and arrive there too.
    """
    return interface in (main_interface, "lo")
