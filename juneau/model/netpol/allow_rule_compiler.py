"""Compiles the rules of some policies into what they grant to addresses and to Pods. Pure.

The cost is linear in the rules and in the result, and is charged to a budget before the work is done.
"""

from __future__ import annotations

from array import array
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from juneau.base.interruptible_work import Budget, Steps
from juneau.model.netpol.port_sets import (
    ALL_PORTS,
    PortSet,
    UnionCache,
    content_id,
    make_port_set,
    pack_port_range,
    split_into_prefixes,
)
from juneau.model.netpol.semantics import (
    Block,
    Direction,
    PeerSelector,
    Policy,
    PolicyPod,
    PortName,
    selector_with_named_port,
)

_PREFIX_COST: Final = 2
_NAME_COST: Final = 4


class AddressGrants(NamedTuple):
    """The ports that some NetworkPolicies together allow for each address prefix, in one direction.

    Only the longest matching prefix counts, so each prefix also has the ports of those that contain it. An
    `except` CIDR is not an entry, but a gap between entries.
    """

    prefixes: Mapping[int, PortSet] = {}
    """The allowed ports of each prefix, by the key `first_address << 8 | length`."""
    port_sets: Sequence[PortSet] = ()
    """The distinct sets of allowed ports that the address prefixes have. Each is listed once, even if several
    prefixes share it.
    """
    entries: int = 0
    id: int = 0
    """A hash of the prefixes and their ports, or 0 if there are no prefixes."""


class Grants(NamedTuple):
    addresses: AddressGrants = AddressGrants()
    pods: Mapping[int, tuple[PeerSelector, PortSet]] = {}
    """Each peer selector of the rules with the ports that it allows, by `PeerSelector.id`. For a selector
    with a named port, these ports are ignored, because each Pod has its own numbers for the name.
    """


def compile_grants(
    policies: Iterable[Policy], direction: Direction, pod: PolicyPod, work: Budget, entries: Budget
) -> Steps[Grants]:
    """Return what the policies allow in one direction for `pod`, which is one of the Pods that they select.

    The work is charged to `work`, and the map entries for addresses to `entries`. Raise OverQuota if one runs
    out.
    """
    unions = UnionCache(work)

    # A port's name is resolved on the destination. For ingress, that is this Pod.
    own_named_ports: defaultdict[PortName, list[int]] = defaultdict(list)
    if direction is Direction.INGRESS:
        for name, number in pod.ports:
            own_named_ports[name].append(pack_port_range(name.protocol, number, number))

    ports_by_peer: defaultdict[PeerSelector | Block, set[PortSet]] = defaultdict(set)
    for policy in policies:
        for peers, ports, port_names in (yield from policy.body.rules(direction)):
            if direction is Direction.EGRESS:
                # The number can differ for each peer, so the name becomes part of the peer's selector.
                # ALL_PORTS is only a placeholder: such a selector grants the numbers that each Pod has.
                work.spend(_NAME_COST * len(peers) * len(port_names))
                for name in port_names:
                    for peer in peers:
                        ports_by_peer[selector_with_named_port(peer, name)].add(ALL_PORTS)
                        yield  # let other work run
            elif any(name in own_named_ports for name in port_names):
                # For ingress, the names stand for this Pod's own numbers, so add those to the rule's ports.
                named_ranges = [packed for name in port_names for packed in own_named_ports.get(name, ())]
                work.spend(len(named_ranges) + len(ports.packed))
                ports = yield from make_port_set([*ports.packed, *named_ranges])
            if ports.entries:  # a rule with only named ports may have no numbered port
                for peer in peers:
                    ports_by_peer[peer].add(ports)
                    yield
        yield

    # An ipBlock can be compiled now. The entries of a selector depend on the Pods that it matches.
    ports_by_block = {}
    grants_by_selector = {}
    for peer, port_sets in ports_by_peer.items():
        if isinstance(peer, Block):
            ports_by_block[peer] = yield from unions.union(port_sets)
        else:
            grants_by_selector[peer.id] = peer, (yield from unions.union(port_sets))
        yield
    addresses = yield from compile_addresses(ports_by_block, work, entries)
    return Grants(addresses, grants_by_selector)


def compile_addresses(blocks: Mapping[Block, PortSet], work: Budget, entries: Budget) -> Steps[AddressGrants]:
    """Turn blocks and their ports into prefixes for a longest-prefix match. Raise OverQuota if a budget runs
    out.
    """
    work.spend(_PREFIX_COST * sum(block.prefix_count for block in blocks))

    # Split the blocks into prefixes. A prefix's key is `first_address << 8 | length`.
    first_ports: dict[int, PortSet] = {}  # from the first block that has the prefix
    further_ports: defaultdict[int, set[PortSet]] = defaultdict(set)  # from the other blocks that have it
    for block, ports in blocks.items():
        for first, last in block.ranges():
            for start, length in split_into_prefixes(first, last, 32):
                key = start << 8 | length
                ports_of_first_block = first_ports.setdefault(key, ports)
                if ports_of_first_block is not ports:
                    further_ports[key].add(ports)
            yield  # let other work run

    # Only the longest match counts, so each prefix also needs the ports of the prefix that contains it.
    # In sorted order, a prefix comes before those that it contains.
    unions = UnionCache(work)
    entries_before = entries.left
    hash_input = array("Q")
    prefixes: dict[int, PortSet] = {}
    port_sets: dict[int, PortSet] = {}
    # The last address and the ports of each prefix that contains the current one, the longest at the end.
    enclosing: list[tuple[int, PortSet]] = []
    for key in sorted(first_ports):
        yield
        first = key >> 8
        length = key & 0xFF
        while enclosing and enclosing[-1][0] < first:
            enclosing.pop()  # it ends before this prefix

        ports = first_ports[key]
        inherited_ports = [enclosing[-1][1]] if enclosing else []
        if inherited_ports or key in further_ports:
            ports = yield from unions.union({ports, *further_ports.get(key, ()), *inherited_ports})
            if ports in inherited_ports:
                continue  # the enclosing prefix already allows the same ports

        # Prefixes with the same ports share the map entries of those ports.
        entries.spend(1 if ports.id in port_sets else 1 + ports.entries)
        prefixes[key] = port_sets.setdefault(ports.id, ports)
        hash_input.extend((key, ports.id))
        last = first + (1 << (32 - length)) - 1
        enclosing.append((last, ports))

    # The id is a hash of the content, so the caller can tell whether the maps must be written again.
    grants_id = content_id(hash_input.tobytes()) if prefixes else 0
    return AddressGrants(prefixes, tuple(port_sets.values()), entries_before - entries.left, grants_id)
