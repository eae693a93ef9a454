"""The AllocationClaims that wait for a value of a pool.

Thousands of Pods may wait for the addresses of a full Subnet. If each freed address woke all of their claims,
the work would grow with the square of their number. So claims that accept any value wait in a FIFO, of which
only the first are woken. A claim keeps its place until it is served or deleted, and then the next are woken.
"""

from __future__ import annotations

from collections import OrderedDict
from itertools import islice
from typing import Final

from juneau.control.api.resources import Key

ANY: Final = ""
"""The placeholder for the awaited value of a claim that accepts any free address or id."""


class WaitingClaims:
    def __init__(self) -> None:
        self._by_pool: dict[str, dict[str, OrderedDict[Key, None]]] = {}
        """The claims by pool and by the value that they wait for, the earliest first."""
        self._by_claim: dict[Key, dict[str, str]] = {}
        """For each claim, a mapping from the name of each of its pools to the value that it waits for there,
        or to "" if it accepts any.
        """

    def put(self, claim: Key, awaited: dict[str, str]) -> None:
        """Record that a claim waits. `awaited` maps the name of each pool to the value that the claim needs,
        or to "" for any. The claim keeps its place if `awaited` is unchanged, and otherwise goes to the end.
        """
        if self._by_claim.get(claim) == awaited:
            return
        self.remove(claim)
        self._by_claim[claim] = awaited
        for pool, value in awaited.items():
            self._by_pool.setdefault(pool, {}).setdefault(value, OrderedDict())[claim] = None

    def remove(self, claim: Key) -> None:
        """Take a claim off the waiting lists of all its pools. Do nothing if it does not wait."""
        for pool, value in self._by_claim.pop(claim, {}).items():
            by_value = self._by_pool[pool]
            del by_value[value][claim]
            # Drop the lists that have become empty, so that they do not pile up.
            if not by_value[value]:
                del by_value[value]
            if not by_value:
                del self._by_pool[pool]

    def first(self, pool: str, value: str, count: int | None = None) -> list[Key]:
        """Return the first `count` claims that wait for exactly `value` in `pool`, or all of them without
        `count`. The value "" selects the claims that accept any value.
        """
        return list(islice(self._by_pool.get(pool, {}).get(value, ()), count))

    def all(self, pool: str) -> list[Key]:
        """Return all claims that wait for a pool, whatever their value."""
        return [claim for claims in self._by_pool.get(pool, {}).values() for claim in claims]
