"""An index of the CIDRs in use, by place. A place is a Vpc or a TransitGatewayRouteTable.

Finding those that overlap a CIDR is a binary search.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Iterator
from ipaddress import IPv4Network
from typing import Final, NamedTuple, TypeAlias

from juneau.control.api.resources import Key

_SHORTEST_PREFIX: Final = 16
"""The shortest prefix that a Subnet or an endpoint pool can have."""

_SortKey: TypeAlias = tuple[int, int, Key, str]
"""The sort key of a CIDR: first address, prefix length, owner and Vpc."""


class OwnedCidr(NamedTuple):
    owner: Key
    """The key of the object that has this CIDR: a Subnet, or a Vpc if the CIDR is in its `spec.endpointPool`.
    """
    vpc: str
    cidr: IPv4Network

    def __str__(self) -> str:
        return f"{'endpoint pool' if self.is_pool else self.owner} {self.cidr}"

    @property
    def is_pool(self) -> bool:
        return self.owner.kind == "Vpc"


class CidrIndex:
    """The CIDRs at each place. Those of a Vpc are also indexed under each TransitGatewayRouteTable that it
    uses.
    """

    def __init__(self) -> None:
        self._places: dict[Key, _SortedCidrs] = {}
        self._tables: dict[str, frozenset[Key]] = {}
        """The TransitGatewayRouteTables that each Vpc uses, by the name of the Vpc."""
        self._of_all_vpcs: _SortedCidrs | None = None
        """It is built at its first use, because only a cluster with `routedCIDRs` needs it."""

    def add(self, found: OwnedCidr) -> None:
        if self._of_all_vpcs is not None:
            self._of_all_vpcs.add(_sort_key(found), found)
        for place in (Key("Vpc", found.vpc), *self._tables.get(found.vpc, ())):
            self._add(place, _sort_key(found), found)

    def remove(self, found: OwnedCidr) -> None:
        if self._of_all_vpcs is not None:
            self._of_all_vpcs.remove(_sort_key(found))
        for place in (Key("Vpc", found.vpc), *self._tables.get(found.vpc, ())):
            self._remove(place, _sort_key(found))

    def share(self, vpc: str, tables: frozenset[Key]) -> None:
        """Index the CIDRs of `vpc` under exactly these TransitGatewayRouteTables."""
        before = self._tables.pop(vpc, frozenset())
        if tables:
            self._tables[vpc] = tables
        own = self._places.get(Key("Vpc", vpc))
        if own is None:
            return
        for place in before ^ tables:
            for entry, found in own.ranges.items():
                if place in tables:
                    self._add(place, entry, found)
                else:
                    self._remove(place, entry)

    def at(self, place: Key) -> list[OwnedCidr]:
        return list(self._places[place].ranges.values()) if place in self._places else []

    def overlapping(self, place: Key, cidr: IPv4Network) -> Iterator[OwnedCidr]:
        return self._places[place].overlapping(cidr) if place in self._places else iter(())

    def overlapping_in_any_vpc(self, cidr: IPv4Network) -> Iterator[OwnedCidr]:
        if self._of_all_vpcs is None:
            self._of_all_vpcs = _SortedCidrs()
            for place in self._places.values():
                for entry, found in place.ranges.items():
                    self._of_all_vpcs.add(entry, found)
        return self._of_all_vpcs.overlapping(cidr)

    def _add(self, place: Key, entry: _SortKey, found: OwnedCidr) -> None:
        if place not in self._places:
            self._places[place] = _SortedCidrs()
        self._places[place].add(entry, found)

    def _remove(self, place: Key, entry: _SortKey) -> None:
        if place in self._places:
            self._places[place].remove(entry)
            if not self._places[place].ranges:
                del self._places[place]


class _SortedCidrs:
    def __init__(self) -> None:
        self.ranges: dict[_SortKey, OwnedCidr] = {}
        self._sorted: list[_SortKey] = []
        self._lengths: Counter[int] = Counter()
        """How many CIDRs have each prefix length."""

    def add(self, entry: _SortKey, found: OwnedCidr) -> None:
        if entry not in self.ranges:
            insort(self._sorted, entry)
            self._lengths[entry[1]] += 1
        self.ranges[entry] = found

    def remove(self, entry: _SortKey) -> None:
        if self.ranges.pop(entry, None) is not None:
            del self._sorted[bisect_left(self._sorted, entry)]
            self._lengths[entry[1]] -= 1

    def overlapping(self, cidr: IPv4Network) -> Iterator[OwnedCidr]:
        """Yield the CIDRs inside `cidr`, then those that contain it."""
        first = int(cidr.network_address)
        own = cidr.prefixlen
        yield from self._between((first, own), (first + (1 << (32 - own)), 0))
        for length in sorted(self._lengths):
            if _SHORTEST_PREFIX <= length < own:
                start = first >> (32 - length) << (32 - length)
                yield from self._between((start, length), (start, length + 1))

    def _between(self, low: tuple[int, int], high: tuple[int, int]) -> Iterator[OwnedCidr]:
        for position in range(bisect_left(self._sorted, low), bisect_left(self._sorted, high)):
            yield self.ranges[self._sorted[position]]


def _sort_key(found: OwnedCidr) -> _SortKey:
    return int(found.cidr.network_address), found.cidr.prefixlen, found.owner, found.vpc
