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
        self._by_place: dict[Key, _SortedCidrs] = {}
        self._transit_tables: dict[str, frozenset[Key]] = {}
        """The TransitGatewayRouteTables that each Vpc uses, by the name of the Vpc."""
        self._cidrs_of_all_vpcs: _SortedCidrs | None = None
        """It is built at its first use, because only a cluster with `routedCIDRs` needs it."""

    def add(self, owned: OwnedCidr) -> None:
        """Index a CIDR under its Vpc, and under each TransitGatewayRouteTable that the Vpc uses."""
        sort_key = _sort_key(owned)
        if self._cidrs_of_all_vpcs is not None:  # otherwise it is built at its first use
            self._cidrs_of_all_vpcs.add(sort_key, owned)
        for place in (Key("Vpc", owned.vpc), *self._transit_tables.get(owned.vpc, ())):
            self._add_at(place, sort_key, owned)

    def remove(self, owned: OwnedCidr) -> None:
        """Remove a CIDR from its Vpc, and from each TransitGatewayRouteTable that the Vpc uses."""
        sort_key = _sort_key(owned)
        if self._cidrs_of_all_vpcs is not None:  # otherwise it is built at its first use
            self._cidrs_of_all_vpcs.remove(sort_key)
        for place in (Key("Vpc", owned.vpc), *self._transit_tables.get(owned.vpc, ())):
            self._remove_at(place, sort_key)

    def set_transit_tables(self, vpc: str, tables: frozenset[Key]) -> None:
        """Index the CIDRs of `vpc` under exactly these TransitGatewayRouteTables."""
        old_tables = self._transit_tables.pop(vpc, frozenset())
        if tables:
            self._transit_tables[vpc] = tables

        vpc_cidrs = self._by_place.get(Key("Vpc", vpc))
        if vpc_cidrs is None:
            return
        added_or_removed_tables = old_tables ^ tables
        for table in added_or_removed_tables:
            for sort_key, owned in vpc_cidrs.by_sort_key.items():
                if table in tables:
                    self._add_at(table, sort_key, owned)
                else:
                    self._remove_at(table, sort_key)

    def at(self, place: Key) -> list[OwnedCidr]:
        """Return all CIDRs of `place`, which is the key of a Vpc or of a TransitGatewayRouteTable."""
        return list(self._by_place[place].by_sort_key.values()) if place in self._by_place else []

    def overlapping(self, place: Key, cidr: IPv4Network) -> Iterator[OwnedCidr]:
        """Yield the CIDRs of `place`, a Vpc or TransitGatewayRouteTable, that overlap `cidr`."""
        return self._by_place[place].overlapping(cidr) if place in self._by_place else iter(())

    def overlapping_in_any_vpc(self, cidr: IPv4Network) -> Iterator[OwnedCidr]:
        """Yield the CIDRs of all Vpcs that overlap `cidr`."""
        # Only a cluster with `routedCIDRs` needs this index, so it is built at its first use.
        if self._cidrs_of_all_vpcs is None:
            # A CIDR may be indexed at several places, but adding it again changes nothing.
            self._cidrs_of_all_vpcs = _SortedCidrs()
            for cidrs in self._by_place.values():
                for sort_key, owned in cidrs.by_sort_key.items():
                    self._cidrs_of_all_vpcs.add(sort_key, owned)
        return self._cidrs_of_all_vpcs.overlapping(cidr)

    def _add_at(self, place: Key, sort_key: _SortKey, owned: OwnedCidr) -> None:
        if place not in self._by_place:
            self._by_place[place] = _SortedCidrs()
        self._by_place[place].add(sort_key, owned)

    def _remove_at(self, place: Key, sort_key: _SortKey) -> None:
        if place in self._by_place:
            self._by_place[place].remove(sort_key)
            if not self._by_place[place].by_sort_key:
                del self._by_place[place]


class _SortedCidrs:
    def __init__(self) -> None:
        self.by_sort_key: dict[_SortKey, OwnedCidr] = {}
        self._sorted_keys: list[_SortKey] = []
        self._prefix_length_counts: Counter[int] = Counter()
        """How many CIDRs have each prefix length."""

    def add(self, sort_key: _SortKey, owned: OwnedCidr) -> None:
        if sort_key not in self.by_sort_key:
            insort(self._sorted_keys, sort_key)
            self._prefix_length_counts[owned.cidr.prefixlen] += 1
        self.by_sort_key[sort_key] = owned

    def remove(self, sort_key: _SortKey) -> None:
        removed = self.by_sort_key.pop(sort_key, None)
        if removed is not None:
            del self._sorted_keys[bisect_left(self._sorted_keys, sort_key)]
            self._prefix_length_counts[removed.cidr.prefixlen] -= 1

    def overlapping(self, cidr: IPv4Network) -> Iterator[OwnedCidr]:
        """Yield the CIDRs inside `cidr`, then those that contain it."""
        # The CIDRs are sorted by first address and then by prefix length, so those inside are adjacent.
        first_address = int(cidr.network_address)
        end_address = first_address + (1 << (32 - cidr.prefixlen))
        yield from self._between((first_address, cidr.prefixlen), (end_address, 0))

        # For each shorter prefix, only one network can contain `cidr`.
        for length in sorted(self._prefix_length_counts):
            if _SHORTEST_PREFIX <= length < cidr.prefixlen:
                host_bits = 32 - length
                network_address = (first_address >> host_bits) << host_bits
                # Several owners may have exactly this network, so search for a range of keys.
                yield from self._between((network_address, length), (network_address, length + 1))

    def _between(self, low: tuple[int, int], high: tuple[int, int]) -> Iterator[OwnedCidr]:
        """Yield the CIDRs whose (first address, prefix length) is at least `low` and less than `high`."""
        for position in range(bisect_left(self._sorted_keys, low), bisect_left(self._sorted_keys, high)):
            yield self.by_sort_key[self._sorted_keys[position]]


def _sort_key(owned: OwnedCidr) -> _SortKey:
    return int(owned.cidr.network_address), owned.cidr.prefixlen, owned.owner, owned.vpc
