"""Query log: the latest queries of the VPCs that have `queryLog` enabled."""

from __future__ import annotations

from collections import deque
from itertools import chain
from typing import Any, Final, NamedTuple

KEPT: Final = 10_000
"""The most entries that are kept for all VPCs together. They take about 2 MiB."""
_DROPPED_AT_ONCE: Final = 100
"""The most entries that are evicted at a time from a full log. They are taken from the VPC that has the most,
and evicting many makes the search for that VPC rare.
"""


class QueryLogEntry(NamedTuple):
    number: int
    """A sequence number, so that a reader can request only new entries."""
    time: float
    """Seconds since 1970."""
    vpc: str
    subnet: str
    client: str
    name: str
    type: str
    rcode: str
    source: str
    """Where the answer came from: "cache" for a cached upstream reply, "upstream" if the query was passed to
    the forwarder, even if that failed, and "local" for all others: the cluster's names, denials and errors.
    """
    ms: float


class QueryLog:
    """The latest queries of all VPCs. When the log is full, the oldest entries of the VPC with the most are
    evicted (max-min fair shares).
    """

    def __init__(self) -> None:
        self._by_vpc: dict[str, deque[QueryLogEntry]] = {}
        self._count = 0
        self._kept = 0

    def add(self, *fields: Any) -> None:
        """Add an entry. `fields` are the fields of `QueryLogEntry` that follow `number`."""
        self._count += 1
        self._kept += 1
        entry = QueryLogEntry(self._count, *fields)
        self._by_vpc.setdefault(entry.vpc, deque()).append(entry)
        if self._kept > KEPT:
            self._evict()

    def forget(self, vpc: str) -> None:
        """Drop the entries of a deleted VPC, so that a new VPC with the same name does not show them."""
        self._kept -= len(self._by_vpc.pop(vpc, ()))

    def _evict(self) -> None:
        longest = max(self._by_vpc.values(), key=len)
        vpc = longest[0].vpc
        share = KEPT // len(self._by_vpc)
        for _ in range(min(len(longest) - share, _DROPPED_AT_ONCE)):
            longest.popleft()
            self._kept -= 1
        if not longest:
            del self._by_vpc[vpc]

    def after(self, number: int, vpc: str = "") -> list[dict[str, Any]]:
        """Return the entries whose number is above `number`, only those of one VPC if `vpc` is given."""
        entries = self._by_vpc.get(vpc, ()) if vpc else chain(*self._by_vpc.values())
        found = sorted(entry for entry in entries if entry.number > number)
        return [entry._asdict() for entry in found]
