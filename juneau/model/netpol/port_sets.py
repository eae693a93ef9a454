"""Sets of ports, and the prefixes that cover a range of numbers. Pure."""

from __future__ import annotations

from array import array
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from hashlib import blake2b
from itertools import chain
from typing import Final

from juneau.base.interruptible_work import Budget, Steps

_LAST_PORT: Final = 0xFFFF
_RANGES_PER_STEP: Final = 128


def content_id(content: str | bytes) -> int:
    """Return a 64-bit hash. It is never 0, and too long to be made to collide."""
    data = content.encode() if isinstance(content, str) else content
    return int.from_bytes(blake2b(data, digest_size=8).digest(), "big") or 1


def split_into_prefixes(first: int, last: int, bits: int) -> Iterator[tuple[int, int]]:
    """Split the range from `first` to `last` into the fewest prefixes, as a range of addresses is split into
    CIDRs. Yield the first value and the length of each. `bits` is the width of the numbers.
    """
    while first <= last:
        # A prefix's size is a power of two that divides its first value. Take the largest such size that also
        # fits into the rest of the range. The value 0 is aligned to every size.
        aligned_size = first & -first if first else 1 << bits  # `x & -x` is the lowest bit set in x
        fitting_size = 1 << ((last - first + 1).bit_length() - 1)
        size = min(aligned_size, fitting_size)
        host_bits = size.bit_length() - 1
        yield first, bits - host_bits
        first += size


def count_prefixes(first: int, last: int) -> int:
    """Return how many prefixes `split_into_prefixes` yields for a range that is not empty."""
    # Split the range at the value in it that has the most trailing zero bits. Each half then begins or ends
    # aligned, and so needs one prefix for each bit that is set in its size.
    end = last + 1
    highest_differing_bit = (first ^ end).bit_length() - 1
    middle = end >> highest_differing_bit << highest_differing_bit
    return (middle - first).bit_count() + (end - middle).bit_count()


@dataclass(frozen=True, slots=True)
class PortSet:
    """A set of protocol and port ranges. Equality and hashing use only `id`, a hash of the content."""

    id: int
    entries: int = field(compare=False)
    """The number of prefixes that cover the ranges. Each needs one entry in a longest-prefix match map."""
    packed: tuple[int, ...] = field(default=(), compare=False)
    """The ranges, each packed as `protocol << 32 | first << 16 | last`. They are sorted, and neither overlap
    nor touch.
    """

    def ranges(self) -> Iterator[tuple[int, int, int]]:
        """Yield protocol, first and last port. ALL_PORTS has no ranges."""
        return map(_unpack_port_range, self.packed)

    def has(self, protocol: int, port: int) -> bool:
        if self is ALL_PORTS:  # it lists no ranges, but has every port
            return True
        return any(
            range_protocol == protocol and first <= port <= last
            for range_protocol, first, last in self.ranges()
        )


ALL_PORTS: Final = PortSet(content_id("all ports"), 1)
"""The set of all ports of all protocols, including protocols without ports."""


def pack_port_range(protocol: int, first: int = 0, last: int = _LAST_PORT) -> int:
    """Return a protocol and a range of ports as one number, `protocol << 32 | first << 16 | last`, because
    numbers sort fast. The range is clamped to 0 through 65535. Return 0 if it is empty.
    """
    first = max(first, 0)
    last = min(last, _LAST_PORT)
    return protocol << 32 | first << 16 | last if first <= last else 0


def _unpack_port_range(packed: int) -> tuple[int, int, int]:
    """Return the protocol, the first port and the last port that `pack_port_range` has packed."""
    return packed >> 32, packed >> 16 & _LAST_PORT, packed & _LAST_PORT


def make_port_set(packed_ranges: Iterable[int]) -> Steps[PortSet]:
    """Return the PortSet that has these ranges. Each is packed as `protocol << 32 | first << 16 | last`, and
    a 0 is ignored. They may overlap and be in any order.
    """
    merged: list[int] = []
    entries = 0

    # The current range. It grows until a range comes that does not touch it.
    protocol = 0
    first = 0
    last = 0

    sorted_ranges = sorted(filter(None, packed_ranges))
    for count, packed in enumerate([*sorted_ranges, 0], 1):  # the extra 0 ends the last range
        next_protocol, next_first, next_last = _unpack_port_range(packed)
        if next_protocol == protocol and next_first <= last + 1:
            last = max(last, next_last)  # it overlaps or touches the current range
        else:
            if protocol:  # it is 0 before the first range
                merged.append(protocol << 32 | first << 16 | last)
                entries += count_prefixes(first, last)
            protocol = next_protocol
            first = next_first
            last = next_last
        if not count % _RANGES_PER_STEP:
            yield  # let other work run
    # The id is a hash of the ranges, and `entries` is the number of prefixes that cover them.
    return PortSet(content_id(b"ports " + array("Q", merged).tobytes()), entries, tuple(merged))


class UnionCache:
    """Computes unions of PortSets, and caches them so that each is computed only once."""

    def __init__(self, work: Budget | None = None) -> None:
        self._work = work
        self._unions: dict[frozenset[PortSet], PortSet] = {}

    def union(self, sets: Collection[PortSet]) -> Steps[PortSet]:
        """Return the union of `sets`. A union that must be computed charges their ranges to the constructor's
        budget `work`, if there is one. Raise OverQuota if that runs out.
        """
        if len(sets) == 1:
            return next(iter(sets))
        key = frozenset(sets)
        if ALL_PORTS in key:  # it lists no ranges, so merging the ranges would lose it
            return ALL_PORTS
        if key not in self._unions:
            if self._work is not None:
                self._work.spend(sum(len(ports.packed) for ports in key))
            self._unions[key] = yield from make_port_set(chain.from_iterable(ports.packed for ports in key))
        return self._unions[key]
