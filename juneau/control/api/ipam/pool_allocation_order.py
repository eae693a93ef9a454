"""The addresses or ids of an AllocationPool, in allocation order."""

from __future__ import annotations

from ipaddress import AddressValueError, IPv4Address, IPv4Network
from typing import Final

from juneau.control.api.resources import AllocationPoolSpec, AllocationValue, IpRange

_ALL_USABLE: Final = 31
"""The shortest prefix that has neither a network nor a broadcast address (RFC 3021)."""


class PoolValues:
    """The addresses or ids of a pool, indexed by position from 0. An excluded address keeps its position, but
    the value there is None. Network and broadcast addresses have no position, except in a /31 or /32.
    """

    def __init__(self, spec: AllocationPoolSpec) -> None:
        """Read the ranges of a pool of addresses or of numbers. Addresses are kept as numbers too."""
        self._is_ip = spec.type == "ip"
        self._ranges: list[tuple[int, int]] = []
        """The first and the last value of each range."""
        self._excluded: frozenset[int] = frozenset()
        if self._is_ip and spec.ip is not None:
            self._ranges = [_usable_range(cidr) for cidr in spec.ip.cidrs]
            self._excluded = frozenset(map(_address_as_int, spec.ip.excluded))
        elif spec.number is not None:
            self._ranges = [(spec.number.min, spec.number.max)]

    def __len__(self) -> int:
        return sum(last - first + 1 for first, last in self._ranges)

    @property
    def capacity(self) -> int:
        """The number of values that the pool can hand out in total, including those in use."""
        excluded_count = 0
        for number in self._excluded:
            if any(first <= number <= last for first, last in self._ranges):
                excluded_count += 1
        return len(self) - excluded_count

    def at(self, position: int) -> AllocationValue | None:
        """Return the value at a position, counted across all ranges, or None if that value is excluded."""
        for first, last in self._ranges:
            if position <= last - first:
                value = first + position
                return None if value in self._excluded else self._to_value(value)
            position -= last - first + 1  # skip this range, and count from the start of the next
        raise IndexError(position)

    def position(self, value: AllocationValue) -> int | None:
        """Return the position of `value`, even if it is excluded. Return None if it is in no range of the
        pool.
        """
        number = _address_as_int(value.ip) if value.ip else value.number
        if bool(value.ip) != self._is_ip:  # an address in a pool of numbers, or the reverse
            return None
        range_start_position = 0
        for first, last in self._ranges:
            if first <= number <= last:
                return range_start_position + number - first
            range_start_position += last - first + 1
        return None

    def can_allocate(self, value: AllocationValue) -> bool:
        """Return whether `value` is in a range of the pool, and is not excluded. It may be in use."""
        position = self.position(value)
        return position is not None and self.at(position) is not None

    def __contains__(self, value: AllocationValue) -> bool:
        return self.position(value) is not None

    def _to_value(self, number: int) -> AllocationValue:
        return AllocationValue(ip=str(IPv4Address(number))) if self._is_ip else AllocationValue(number=number)


def endpoint_range(cidrs: tuple[IPv4Network, ...]) -> IpRange:
    """Return the addresses that VpcEndpoints may get. The first host address of each CIDR is excluded, except
    in a /31 or /32.
    """
    first_hosts = (str(cidr[1]) for cidr in cidrs if cidr.prefixlen < _ALL_USABLE)
    return IpRange(cidrs=cidrs, excluded=tuple(first_hosts))


def endpoint_values(cidrs: tuple[IPv4Network, ...]) -> PoolValues:
    """Return the addresses that VpcEndpoints can get from an endpoint pool with these CIDRs."""
    return PoolValues(AllocationPoolSpec(type="ip", ip=endpoint_range(cidrs)))


def _address_as_int(address: str) -> int:
    """Return the address as a number; -1, which is in no pool, if the text is not a valid address."""
    try:
        return int(IPv4Address(address))
    except AddressValueError:
        return -1


def _usable_range(cidr: IPv4Network) -> tuple[int, int]:
    """Return the first and the last host address of a CIDR, as numbers."""
    first = int(cidr.network_address)
    last = int(cidr.broadcast_address)
    if cidr.prefixlen >= _ALL_USABLE:  # a /31 or /32 has no network or broadcast address (RFC 3021)
        return first, last
    return first + 1, last - 1
