"""Compiles the rules of some policies into what they grant to addresses and to Pods. Pure.

The cost is linear in the rules and in the result, and is charged to a budget before the work is done.
"""

from __future__ import annotations

from array import array
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from juneau.base.interruptible_work import Budget, Steps
from juneau.model.netpol.port_sets import ALL_PORTS, PortSet, UnionCache, content_id, cut, pack, port_set
from juneau.model.netpol.semantics import (
    Block,
    Direction,
    PeerSelector,
    Policy,
    PolicyPod,
    PortName,
    with_port,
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
    number: int = 0
    """A hash of the prefixes and their ports, or 0 if there are no prefixes."""


class Grants(NamedTuple):
    addresses: AddressGrants = AddressGrants()
    pods: Mapping[int, tuple[PeerSelector, PortSet]] = {}
    """Each peer selector of the rules with the ports that it allows, by `PeerSelector.number`. For a selector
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
    own: defaultdict[PortName, list[int]] = defaultdict(list)
    if direction is Direction.INGRESS:
        for name, number in pod.ports:
            own[name].append(pack(name.protocol, number, number))

    granted: defaultdict[PeerSelector | Block, set[PortSet]] = defaultdict(set)
    for policy in policies:
        for peers, ports, names in (yield from policy.body.rules(direction)):
            if direction is Direction.EGRESS:
                # The number can differ for each peer, so the name becomes part of the peer's selector.
                work.spend(_NAME_COST * len(peers) * len(names))
                for named in (with_port(peer, name) for name in names for peer in peers):
                    granted[named].add(ALL_PORTS)
                    yield
            elif any(name in own for name in names):
                named_ranges = [packed for name in names for packed in own.get(name, ())]
                work.spend(len(named_ranges) + len(ports.packed))
                ports = yield from port_set([*ports.packed, *named_ranges])
            if ports.entries:
                for peer in peers:
                    granted[peer].add(ports)
                    yield
        yield

    # An ipBlock can be compiled now. The entries of a selector depend on the Pods that it matches.
    blocks = {}
    pods = {}
    for peer, sets in granted.items():
        if isinstance(peer, Block):
            blocks[peer] = yield from unions.of(sets)
        else:
            pods[peer.number] = peer, (yield from unions.of(sets))
        yield
    return Grants((yield from compile_addresses(blocks, work, entries)), pods)


def compile_addresses(blocks: Mapping[Block, PortSet], work: Budget, entries: Budget) -> Steps[AddressGrants]:
    """Turn blocks and their ports into prefixes for a longest-prefix match. Raise OverQuota if a budget runs
    out.
    """
    work.spend(_PREFIX_COST * sum(each.prefixes for each in blocks))
    own: dict[int, PortSet] = {}
    shared: defaultdict[int, set[PortSet]] = defaultdict(set)  # the prefixes of several blocks
    for each, ports in blocks.items():
        for first, last in each.ranges():
            for start, length in cut(first, last, 32):
                if own.setdefault(start << 8 | length, ports) is not ports:
                    shared[start << 8 | length].add(ports)
            yield
    unions = UnionCache(work)
    left = entries.left
    meaning = array("Q")
    prefixes: dict[int, PortSet] = {}
    port_sets: dict[int, PortSet] = {}
    # The last address and the ports of each prefix that contains the current one, the longest at the end.
    around: list[tuple[int, PortSet]] = []
    for key in sorted(own):
        yield
        first = key >> 8
        length = key & 0xFF
        ports = own[key]
        while around and around[-1][0] < first:
            around.pop()
        if around or key in shared:
            ports = yield from unions.of({ports, *shared.get(key, ()), *(each for _, each in around[-1:])})
            if around and ports == around[-1][1]:
                continue
        entries.spend(1 if ports.number in port_sets else 1 + ports.entries)
        prefixes[key] = port_sets.setdefault(ports.number, ports)
        meaning.extend((key, ports.number))
        around.append((first + (1 << (32 - length)) - 1, ports))
    number = content_id(meaning.tobytes()) if prefixes else 0
    return AddressGrants(prefixes, tuple(port_sets.values()), left - entries.left, number)
