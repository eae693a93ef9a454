"""Reverse zones of private addresses. Queries for them must not be sent to upstream servers (RFC 6303).

VPCs may use the same addresses, so a PTR query is answered with names that the client's VPC may see.
"""

from __future__ import annotations

from ipaddress import IPv4Address, IPv4Network
from typing import Final

from juneau.model import caller_addresses
from juneau.model.cluster import Vpc
from juneau.services.built_in.dns import names
from juneau.services.built_in.dns.cluster_zone import Node, Zone, answer_from
from juneau.services.built_in.dns.message import Answer, Record, Type

LOCAL_NETWORKS: Final = tuple(
    map(
        IPv4Network,
        (
            *("0.0.0.0/8", "10.0.0.0/8", "100.64.0.0/10", "127.0.0.0/8", "169.254.0.0/16", "172.16.0.0/12"),
            *("192.0.2.0/24", "192.168.0.0/16", "198.51.100.0/24", "203.0.113.0/24", "255.255.255.255/32"),
        ),
    )
)
LOCAL_IP6: Final = ("c.f", "d.f", "8.e.f", "9.e.f", "a.e.f", "b.e.f")
"""The zones below ip6.arpa for fc00::/7 and fe80::/10."""


def answer_reverse(zone: Zone, name: bytes, qtype: int, caller: Vpc) -> Answer | None:
    """Return the answer for a name in a local reverse zone, or None if `name` is in no such zone.

    Local are the zones of private and reserved addresses, of the Subnets of the VPC `caller`, and of each
    single address for which that VPC has a PTR record.
    """
    labels = names.labels_of(name)
    match labels[-2:]:
        case [b"in-addr", b"arpa"]:
            return _answer_ip4(zone, name, labels[:-2], qtype, caller)
        case [b"ip6", b"arpa"]:
            return _answer_ip6(zone, name, labels[:-2], qtype)
    return None


def _answer_ip4(zone: Zone, name: bytes, labels: list[bytes], qtype: int, caller: Vpc) -> Answer | None:
    octets = _octets(labels)
    exact = len(octets) == len(labels)
    prefix = IPv4Network((bytes(octets).ljust(4, b"\0"), 8 * len(octets)))
    pointers = zone.pointers(caller)
    local = _local_network(zone, prefix, caller)
    if local is None and exact and len(octets) == 4 and prefix.network_address in pointers:
        local = prefix
    if local is None:
        return None
    origin = _origin(local, octets)
    node = _node(zone, name, prefix, caller) if exact else None
    if node is None and name == origin:
        node = {Type.SOA: [zone.soa(name)]}
    return answer_from(node, name, qtype, zone.soa(origin))


def _node(zone: Zone, name: bytes, prefix: IPv4Network, caller: Vpc) -> Node | None:
    pointers = zone.pointers(caller)
    if prefix.prefixlen == 32:
        found = pointers.get(IPv4Address(prefix.network_address))
        if not found:
            return None
        return {Type.PTR: [Record(name, Type.PTR, zone.ttl, target) for target in found]}
    return {} if any(ip in prefix for ip in pointers) else None


def _local_network(zone: Zone, prefix: IPv4Network, caller: Vpc) -> IPv4Network | None:
    """Return the private or reserved network, or the Subnet of the client's VPC, that contains `prefix`, or
    None.

    If that VPC gives callers from other VPCs their own source addresses (caller addresses), their range
    counts too, because servers such as rsyslog look up each new client.
    """
    own = [subnet.cidr for subnet in zone.view.subnets_by_vpc.get(caller.name, {}).values()]
    if caller.caller_addresses:
        own.append(caller_addresses.SPACE)
    return next((network for network in (*LOCAL_NETWORKS, *own) if prefix.subnet_of(network)), None)


def _origin(network: IPv4Network, octets: list[int]) -> bytes:
    """Return the name, in wire form, of the reverse zone of `network` that contains the address `octets`,
    such as `10.in-addr.arpa.` for 10.0.0.0/8.

    Zones have whole octets, so 172.16.0.0/12 consists of sixteen.
    """
    size = min((network.prefixlen + 7) // 8, len(octets))
    return names.join(*(str(o).encode() for o in reversed(octets[:size])), suffix=names.IN_ADDR_ARPA)


def _octets(labels: list[bytes]) -> list[int]:
    """Return the octets of an address from its reversed labels, up to the first invalid label: the labels of
    `5.0.0.10` give [10, 0, 0, 5].
    """
    octets: list[int] = []
    for label in reversed(labels[-4:]):
        if not label.isdigit() or len(label) > 3:
            break
        has_leading_zero = len(label) > 1 and label.startswith(b"0")
        if has_leading_zero or int(label) > 255:
            break
        octets.append(int(label))
    return octets


def _answer_ip6(zone: Zone, name: bytes, labels: list[bytes], qtype: int) -> Answer | None:
    for ending in LOCAL_IP6:
        wanted = ending.encode().split(b".")
        if labels[-len(wanted) :] == wanted:
            origin = names.join(*wanted, suffix=names.IP6_ARPA)
            node: Node | None = {Type.SOA: [zone.soa(name)]} if name == origin else None
            return answer_from(node, name, qtype, zone.soa(origin))
    return None
