"""Packs compiled NetworkPolicies into entries of the BPF maps. All functions are pure.

An isolated Pod has a rule set for each direction. A rule set allows ports for address blocks and for classes,
which are groups of peer Pods that the selectors treat alike. Every entry except a Pod's isolation only
allows. So a full or half-written map fails closed.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from juneau.model.netpol.allow_rule_compiler import AddressGrants
from juneau.model.netpol.compiled_policy_parts import Layer, PolicyPart
from juneau.model.netpol.peer_classes import split_peer_key
from juneau.model.netpol.port_sets import ALL_PORTS, PortSet, split_into_prefixes
from juneau.model.netpol.rule_set_compiler import RuleSets
from juneau.model.netpol.semantics import Direction
from juneau.packetplane.bpf import abi, abi_policy
from juneau.packetplane.maps.map_entries import MapEntry

_ALLOWED: Final = abi.u32(1)


def entries_of(
    sets: RuleSets, part: PolicyPart, vpc_id: int = 0, *, audit: bool = False
) -> Iterable[MapEntry]:
    """Return the map entries for `part`, one piece of the compiled policies `sets`, in the order of writing.

    A part is what a rule set allows for addresses or for one class, the class of one Pod, or the isolation of
    one Pod. The entries are packed one by one, on demand. `vpc_id` is the id of `part.vpc`, which the class
    of a Pod of another Vpc needs. With `audit`, denied packets are only counted.
    """
    match part.layer:
        case Layer.ADDRESSES:
            return of_addresses(part.id[0], sets.address_grants(part))
        case Layer.GRANTS:
            ports = sets.granted_ports(part)
            if ports:
                return of_ports(part.id[0], part.id[1], ports)
        case Layer.CLASS:
            number = sets.class_id_of(part)
            if number:
                return [of_class(part.id[0], number, vpc_id if part.remote else None)]
        case Layer.GUARD:
            guard = sets.rule_set_ids(part.id[0], part.vpc)
            if guard:
                ingress = guard.get(Direction.INGRESS, 0)
                egress = guard.get(Direction.EGRESS, 0)
                return [of_isolation(part.id[0], abi_policy.Isolation(ingress, egress, audit))]
    return ()


def of_isolation(ifindex: int, isolation: abi_policy.Isolation) -> MapEntry:
    return MapEntry(abi.POLICY_NIC_MAP, abi.u32(ifindex), isolation.pack())


def of_class(place: int, number: int, seen_from: int | None = None) -> MapEntry:
    """Return the entry that puts a Pod into the class `number`.

    `place` is the Pod's Subnet id and address, packed by `peer_key_of`. `seen_from` is the id of the Vpc
    whose selectors define the class, if that is not the Pod's own Vpc.
    """
    subnet_id, address = split_peer_key(place)
    ip = address.packed
    value = abi_policy.NUMBER.pack(number)
    if seen_from is None:
        return MapEntry(abi.POLICY_CLASS_MAP, abi.ArpKey(subnet_id, ip).pack(), value)
    return MapEntry(abi.POLICY_REMOTE_MAP, abi_policy.REMOTE_KEY.pack(seen_from, subnet_id, ip), value)


def of_addresses(rule_set: int, addresses: AddressGrants) -> Iterator[MapEntry]:
    for ports in addresses.port_sets:
        yield from of_ports(rule_set, ports.id, ports)
    for prefix, ports in addresses.prefixes.items():
        first = (prefix >> 8).to_bytes(4, "big")
        length = prefix & 0xFF
        key = abi_policy.BlockKey(abi_policy.BLOCK_BITS + length, rule_set, first)
        yield MapEntry(abi.POLICY_BLOCK_MAP, key.pack(), abi_policy.NUMBER.pack(ports.id))


def of_ports(rule_set: int, peer: int, ports: PortSet) -> Iterator[MapEntry]:
    """Yield the entries with which the rule set with the id `rule_set` allows `ports` for `peer`.

    `peer` is the number of a class. For address blocks it is the id of `ports` itself, to which separate
    entries map each block.
    """
    if ports is ALL_PORTS:
        key = abi_policy.RuleKey(abi_policy.PEER_BITS, rule_set, peer, 0, 0)
        yield MapEntry(abi.POLICY_RULE_MAP, key.pack(), _ALLOWED)
    for proto, first, last in ports.ranges():
        for start, length in split_into_prefixes(first, last, 16):
            key = abi_policy.RuleKey(abi_policy.PROTO_BITS + length, rule_set, peer, proto, start)
            yield MapEntry(abi.POLICY_RULE_MAP, key.pack(), _ALLOWED)
