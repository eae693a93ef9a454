"""DNATs what arrives at a node port of a Vpc, or at the address of its load balancer, into the packet plane.

The kernel replaces the destination by an address that stands for the node port, and routes it through
`juneau0`. The client's address stays, so session affinity works. The rules are the same for any number of
Services, which are elements of their maps. See decision 0034.

The table also DNATs the ClusterIPs of `features/cluster_ips.py`, for ordinary Pods and the node.

Everything here blocks and works in the current network namespace: that of the node.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Collection, Iterator, Mapping
from ipaddress import IPv4Address, IPv4Network, collapse_addresses
from typing import Final, TypeAlias

from juneau.model.ids import Protocol
from juneau.node.networking import conntrack, host_link, nft_elements, nftables
from juneau.node.networking.nft_elements import Element
from juneau.node.networking.routed_cidr_routes import LAST_NODE_UID
from juneau.packetplane.bpf import abi

TABLE: Final = nftables.Table("ip", "juneau_in")
RANGE: Final = host_link.NODE_PORT_TARGETS
"""The DNAT targets that stand for node ports: the last two bytes of each address are the port number. Linux
routes these addresses, and no Pod or machine can have one.
"""
RESTRICTED: Final = RANGE[0]
"""The DNAT target for load balancers with `loadBalancerSourceRanges`, at which BPF checks the client. Earlier
versions of juneau drop packets to it.
"""

Port: TypeAlias = tuple[int, int]
"""A protocol and a destination port before DNAT."""
ALL_UDP: Final[Port] = Protocol.UDP, 0
"""Stands for every UDP port."""

_PRIORITY: Final = -99
"""The priority of the chains. It is after kube-proxy's, so Services of the cluster network take precedence.
"""
_EPHEMERAL_PORT: Final = (32_768).to_bytes(2)
"""The start of Linux's default ip_local_port_range."""
_ADDRESSES = "addresses"
_NODE_PORTS = "node_ports"
_BALANCERS = "balancers"
_CLUSTER_IPS = "cluster_ips"
_PORT: Final = struct.Struct("!B3xH2x")
_TARGET: Final = struct.Struct("!IH2x")
_RESTRICTED = RESTRICTED.packed
_IN_RANGE = RESTRICTED.packed[:2]

_DECLARATIONS: Final = nftables.Rules(
    TABLE,
    (),
    declared={
        f"set {_ADDRESSES}": "typeof ip daddr",
        f"map {_NODE_PORTS}": "typeof ip protocol . tcp dport : ip daddr . tcp dport",
        f"map {_BALANCERS}": "typeof ip daddr . ip protocol . tcp dport : ip daddr . tcp dport",
        f"map {_CLUSTER_IPS}": "typeof ip daddr . ip protocol . tcp dport : ip daddr . tcp dport",
    },
)
_LINES: Final = tuple(
    f"meta l4proto {proto} {rule}"
    for proto in ("tcp", "udp")
    for rule in (  # a node port wins over a load balancer that has the node's address
        f"ip daddr @{_ADDRESSES} dnat ip to ip protocol . th dport map @{_NODE_PORTS}",
        f"dnat ip to ip daddr . ip protocol . th dport map @{_BALANCERS}",
    )
)
RULES: Final = nftables.Rules(
    TABLE,
    [
        nftables.Chain(hook, f"nat hook {hook} priority {_PRIORITY}", _LINES)
        for hook in ("prerouting", "output")
    ],
)
"""The DNAT rules, which look up the destination in the nftables maps. Write them only after the maps'
elements: otherwise a connection that arrives in between would find no entry.
"""


def rules_with_cluster_ips(pod_cidrs: Collection[IPv4Network]) -> nftables.Rules:
    """Return RULES and, unless `pod_cidrs` is empty, the rules for ClusterIPs.

    They share their chains, so that a daemon which writes those chains replaces them all.
    """
    if not pod_cidrs:
        return RULES

    pods = ", ".join(map(str, collapse_addresses(pod_cidrs)))
    clients = {"prerouting": f"ip saddr {{ {pods} }}", "output": f"meta skuid <= {LAST_NODE_UID}"}
    dnat = f"meta l4proto tcp dnat ip to ip daddr . ip protocol . th dport map @{_CLUSTER_IPS}"
    chains = [chain._replace(rules=[*chain.rules, f"{clients[chain.name]} {dnat}"]) for chain in RULES.chains]
    return nftables.Rules(TABLE, chains)


def node_address(address: IPv4Address) -> tuple[Element, bytes]:
    return Element(_ADDRESSES, address.packed), b""


def node_port(proto: int, number: int) -> tuple[Element, bytes]:
    return Element(_NODE_PORTS, _PORT.pack(proto, number)), _TARGET.pack(abi.NODE_PORT_BASE + number, number)


def balancer(address: IPv4Address, port: Port, number: int, *, is_restricted: bool) -> tuple[Element, bytes]:
    """Return the nftables map element and value that DNAT a load balancer's address and port to the node port
    `number`.

    `is_restricted` says that the Service has `loadBalancerSourceRanges`. The target address is then
    RESTRICTED, where BPF checks the client.
    """
    target = _TARGET.pack(abi.NODE_PORT_BASE + (0 if is_restricted else number), number)
    return Element(_BALANCERS, address.packed + _PORT.pack(*port)), target


def cluster_ip(address: IPv4Address, port: int, target: IPv4Address, to_port: int) -> tuple[Element, bytes]:
    """Return the element and value that DNAT a TCP port of a ClusterIP to a VpcEndpoint or a routed Pod."""
    key = address.packed + _PORT.pack(Protocol.TCP, port)
    return Element(_CLUSTER_IPS, key), _TARGET.pack(int(target), to_port)


def declare() -> dict[Element, bytes]:
    """Create the sets and maps that are missing, and return all elements. Raises PlaneError or OSError."""
    _DECLARATIONS.write()
    names = _ADDRESSES, _NODE_PORTS, _BALANCERS, _CLUSTER_IPS
    return {element: value for name in names for element, value in nft_elements.read(TABLE, name).items()}


def remove() -> None:
    """Remove the table for node ports, if it has rules. Raises PlaneError or OSError."""
    if TABLE.has_rules():  # most nodes never need the module that removes tables
        TABLE.remove()


def port_to_flush(element: Element) -> Port | None:
    """Return the protocol and port whose conntrack entries become stale when this nftables element changes.
    For a node's address, that is ALL_UDP.

    Return None for a TCP node port, because the packet plane itself ends those connections.
    """
    if element.set == _ADDRESSES:
        return ALL_UDP
    proto, port = _PORT.unpack(element.key[-_PORT.size :])
    return (proto, port) if proto == Protocol.UDP or element.set != _NODE_PORTS else None


def flush_outdated(
    ports: Collection[Port], elements: Mapping[Element, bytes], admits: Callable[[int, bytes], bool]
) -> None:
    """Delete the conntrack entries to `ports` that `elements` would translate differently. Raises OSError.

    Conntrack keeps the NAT decision of a flow's first packet for as long as packets arrive. So a UDP client
    that sent before the rule existed would never be DNATed, and one whose load balancer was deleted would
    still be DNATed. UDP entries are deleted whichever rule created them; TCP connections keep their server.

    `admits` gets a node port and a client's address, and returns whether the source ranges allow the client.
    """
    conntrack.delete(entry for entry in _entries(ports) if _is_outdated(entry, elements, admits))


def _entries(ports: Collection[Port]) -> Iterator[conntrack.Entry]:
    """Yield the conntrack entries that may concern these ports, with at most two dumps for each protocol."""
    for proto in (Protocol.TCP, Protocol.UDP):
        wanted = {port.to_bytes(2): port for of, port in ports if of == proto}
        if (proto, 0) in ports:
            yield from conntrack.entries(proto)
        elif len(wanted) == 1:
            [only] = wanted.values()
            yield from conntrack.entries(proto, only)
            if proto == Protocol.UDP:
                yield from conntrack.entries(proto, None, only)
        elif wanted:
            for each in conntrack.entries(proto):
                if each.original.dst_port in wanted or each.original.src_port in wanted:
                    yield each


def _target(elements: Mapping[Element, bytes], address: bytes, port: bytes, proto: int) -> bytes | None:
    """Return the address and port to which the rules DNAT this destination, packed as a value of the nftables
    maps, or None if they do not DNAT it.
    """
    key = _PORT.pack(proto, int.from_bytes(port))
    target = elements.get(Element(_NODE_PORTS, key)) if Element(_ADDRESSES, address) in elements else None
    return target or elements.get(Element(_BALANCERS, address + key))


def _is_outdated(
    entry: conntrack.Entry, elements: Mapping[Element, bytes], admits: Callable[[int, bytes], bool]
) -> bool:
    client, dialled, _, port, proto = entry.original
    reached = entry.reply.src
    as_cluster_ip = Element(_CLUSTER_IPS, dialled + _PORT.pack(proto, int.from_bytes(port)))
    if reached == dialled and as_cluster_ip in elements:
        return True  # its first SYN came before a backend was ready, so no retransmission would be DNATed

    target = _target(elements, dialled, port, proto)
    if not reached.startswith(_IN_RANGE):  # no DNAT, or that of kube-proxy or of a hostPort
        return proto == Protocol.UDP and (target is not None or _is_from_former_server(entry, elements))
    if target is None or target[4:6] != entry.reply.src_port:
        return True
    # BPF checks the source ranges only for flows that were DNATed to RESTRICTED. Other entries predate the
    # Service's source ranges, or this version of juneau.
    is_unchecked = target.startswith(_RESTRICTED) and reached != _RESTRICTED
    return is_unchecked and not admits(int.from_bytes(entry.reply.src_port), client)


def _is_from_former_server(entry: conntrack.Entry, elements: Mapping[Element, bytes]) -> bool:
    """Return whether a conntrack entry's original source is an address and port that the rules now DNAT.

    That happens if the server that had them before sent the first packet, as SIP peers do. Its peer's packets
    then count as replies, which bypass the rules. Ephemeral and SNATed source ports are left alone: otherwise
    a load balancer at the node's address would receive the replies to other clients.
    """
    source, _, port, _, proto = entry.original
    return port < _EPHEMERAL_PORT and _target(elements, source, port, proto) is not None
