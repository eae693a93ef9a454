"""Which addresses count as outside the cluster, and so may be reached.

NATGateways, the HTTP proxy and `juneau run` share this rule. All send from the host network, so servers
and firewalls attribute their traffic to the node.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from enum import Enum
from ipaddress import IPv4Address, IPv4Network
from typing import Final, NamedTuple

from juneau.model import egress_addresses
from juneau.model.addressing import METADATA
from juneau.model.cluster import (
    DEFAULT_SUBNET,
    DEFAULT_VPC,
    ClusterView,
    EndpointSlice,
    Machine,
    RouteTable,
    Service,
    Subnet,
    Vpc,
)
from juneau.model.policy import API_SERVER

SPECIAL: Final = (*METADATA, *map(IPv4Network, ("0.0.0.0/8", "127.0.0.0/8", "192.0.0.0/24", "224.0.0.0/3")))
PRIVATE: Final = tuple(
    map(
        IPv4Network,
        (
            *("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"),  # RFC 1918
            "100.64.0.0/10",  # RFC 6598
            "198.18.0.0/15",  # RFC 2544
            *("192.0.2.0/24", "198.51.100.0/24", "203.0.113.0/24"),  # RFC 5737
        ),
    )
)
"""The CIDRs that the internet does not route, except those that are always blocked, such as loopback and
link-local (`SPECIAL`). These are blocked unless a gateway or a proxy lists them.
"""


class AddressOwner(Enum):
    """The owner of an address that is always blocked. The value completes "the address is …"."""

    SPECIAL = "a link-local, metadata, loopback or multicast address"
    API = "the API server's"
    NODE = "a node's"
    PODS = "in the cluster's Pod range"
    SERVICES = "in the cluster's Service range"
    POOL = f"in the endpoint pool of Vpc {DEFAULT_VPC}"
    ROUTED = f"in the routedCIDRs of Vpc {DEFAULT_VPC}"


class UnlistedPrivate(Enum):
    """The reason for blocking a private address, which lasts only until the user lists its range."""

    PRIVATE = "private"


class BlockedCidr(NamedTuple):
    cidr: IPv4Network
    owner: AddressOwner


def is_known(view: ClusterView) -> bool:
    """Return whether the view has synced, and has the API server's Service and Subnet `default`, from which
    blocked addresses are derived. Until then, egress fails closed.
    """
    return view.synced and API_SERVER in view.services and DEFAULT_SUBNET in view.subnets


def ranges(view: ClusterView) -> Iterator[BlockedCidr]:
    """Yield the CIDRs that are blocked whatever the settings say: `SPECIAL`, the API server's addresses, the
    Pod and Service ranges, egress addresses, and the endpoint pool and routed CIDRs of Vpc `default`. They
    may overlap. The addresses of nodes are always blocked too, but are not yielded.
    """
    yield from _before_nodes(view)
    yield from _ranges(view)


def depends_on(item: object) -> bool:
    """Return whether a change of `item`, an object of a ClusterView such as a Subnet or a Service, can change
    which addresses are blocked.
    """
    match item:
        case Vpc() if item.egress_addresses:
            return True
        case Vpc() | RouteTable():
            return item.name == DEFAULT_VPC
        case Subnet():
            return item.name == DEFAULT_SUBNET
        case Service():
            return (item.namespace, item.name) == API_SERVER
        case EndpointSlice():
            return (item.namespace, item.service) == API_SERVER
    return isinstance(item, Machine)


def owner_of(view: ClusterView, address: IPv4Address) -> AddressOwner | None:
    """Return the owner of an address that no setting can allow, or None for any other address.

    The cost does not grow with the number of nodes.
    """
    found = _first(_before_nodes(view), address)
    if found:
        return found
    return AddressOwner.NODE if address in view.node_addresses else _first(_ranges(view), address)


def why_blocked(
    address: IPv4Address, listed: Iterable[IPv4Network], view: ClusterView | None = None
) -> AddressOwner | UnlistedPrivate | None:
    """Return why egress may not reach an address, or None if it may.

    `listed` has the private ranges that the user has allowed. Pass no `view` if there is no cluster.
    Addresses that are always blocked are checked first, because some of them lie in private ranges. A
    gateway's BPF tables hold the same decision, made from `ranges` and then `closed_ranges`.
    """
    owner = _first(_special(), address) if view is None else owner_of(view, address)
    if owner is not None:
        return owner
    if is_private(address) and not any(address in cidr for cidr in listed):
        return UnlistedPrivate.PRIVATE
    return None


def closed_ranges(listed: Collection[IPv4Network]) -> list[IPv4Network]:
    """Return the private ranges that need a deny entry in a longest-prefix match table that allows the CIDRs
    `listed`. These are all that no listed CIDR contains as a whole.
    """
    return [cidr for cidr in PRIVATE if not any(map(cidr.subnet_of, listed))]


def is_private(address: IPv4Address) -> bool:
    return any(address in cidr for cidr in PRIVATE)


def _first(ranges: Iterator[BlockedCidr], address: IPv4Address) -> AddressOwner | None:
    return next((owner for cidr, owner in ranges if address in cidr), None)


def _special() -> Iterator[BlockedCidr]:
    return (BlockedCidr(cidr, AddressOwner.SPECIAL) for cidr in SPECIAL)


def _before_nodes(view: ClusterView) -> Iterator[BlockedCidr]:
    yield from _special()
    service = view.services.get(API_SERVER)
    if service and service.cluster_ip:
        yield BlockedCidr(IPv4Network(service.cluster_ip), AddressOwner.API)
    for found in view.slices_by_service.get(API_SERVER, {}).values():
        yield from (BlockedCidr(IPv4Network(each.ip), AddressOwner.API) for each in found.addresses)


def _ranges(view: ClusterView) -> Iterator[BlockedCidr]:
    subnet = view.subnets.get(DEFAULT_SUBNET)
    if subnet:
        yield from (BlockedCidr(cidr, AddressOwner.PODS) for cidr in subnet.ranges)
    if view.service_cidr:
        yield BlockedCidr(view.service_cidr, AddressOwner.SERVICES)
    table = view.route_tables.get(DEFAULT_VPC)
    if table:
        yield from (
            BlockedCidr(route.dst, AddressOwner.SERVICES) for route in table.routes if route.via == "service"
        )
    vpc = view.vpcs.get(DEFAULT_VPC)
    if vpc:  # every node routes them, and they lead to other tenants
        yield from (BlockedCidr(cidr, AddressOwner.POOL) for cidr in vpc.endpoint_pool)
        yield from (BlockedCidr(cidr, AddressOwner.ROUTED) for cidr in vpc.routed_cidrs)
    for address in egress_addresses.listed(view):  # a node has it, and it is the end of a tunnel
        yield BlockedCidr(IPv4Network(address), AddressOwner.NODE)
