"""The counters and metrics that a process of services reports to the daemon, which does not trust them.

Malformed ones raise one of `MALFORMED`.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from enum import StrEnum
from typing import Any, Final, NamedTuple, TypeAlias

from juneau.services import http_metrics
from juneau.services.metrics import Family, Histogram

MALFORMED: Final = (ValueError, TypeError, AttributeError, OverflowError)
_MOST_COUNTERS: Final = 300_000
NEAR_LIMIT: Final = 0.75
"""Below this share of a limit, a failure is that of one oversized request, and a restart would not help."""

Source: TypeAlias = tuple[str, int, int, str]
"""The origin of a group of counters, as (layer, VPC id, Subnet id, service name). The layer is "plane" for
packet I/O, "stack" for a TCP/IP stack, "service", "durations" for the histogram of an application, or "busy"
for the time that a VPC has taken. Members that do not apply are 0 or "".
"""
Counters: TypeAlias = Mapping[Source, Counter[str]]


_COUNTER_FIELDS: Final = ("source", "vpc_id", "subnet_id", "service", "events")


def counter_row(source: Source, events: Mapping[str, int]) -> dict[str, Any]:
    return dict(zip(_COUNTER_FIELDS, (*source, dict(events)), strict=True))


def counters_of(rows: list[Any]) -> Counters:
    found = {}
    count = 0
    for row in rows:
        source, vpc_id, subnet_id, service, events = (row.get(name) for name in _COUNTER_FIELDS)
        counted = Counter({str(event): int(number) % 2**63 for event, number in events.items()})
        found[str(source), int(vpc_id), int(subnet_id), str(service)] = counted
        count += len(counted)
        if source == "durations":
            count += http_metrics.SERIES_OF_HISTOGRAM  # also if the worker has sent no bucket
        if count > _MOST_COUNTERS:
            raise ValueError("too many counters")
    return found


def sum_of(*counted: Counters) -> Counters:
    total: defaultdict[Source, Counter[str]] = defaultdict(Counter)
    for each in counted:
        for source, events in each.items():
            total[source].update(events)
    return total


def with_worker_name(counted: Counters, worker: str) -> Counters:
    """Put a worker's name in place of the service's name in its counters of time. The daemon does that, so
    that no worker can report time for another.
    """
    return {
        (layer, vpc_id, subnet_id, worker if layer == "busy" else service): events
        for (layer, vpc_id, subnet_id, service), events in counted.items()
    }


def family_to_json(family: Family) -> list[Any]:
    samples = [
        (labels, (value.bounds, value.counts, value.sum) if isinstance(value, Histogram) else value)
        for labels, value in family.values.items()
    ]
    return [family.name, family.help, family.labels, samples]


def family_from_json(raw: Any) -> Family:
    name, text, labels, samples = raw
    values = {tuple(map(str, key)): _sample(value) for key, value in samples}
    return Family(str(name), str(text), tuple(map(str, labels)), values)


def _sample(raw: Any) -> float | Histogram:
    if isinstance(raw, int | float):
        return raw
    bounds, counts, total = raw
    histogram = Histogram(bounds)
    histogram.counts = list(map(int, counts))
    histogram.sum = float(total)
    return histogram


class Resource(StrEnum):
    """What a worker has a limited amount of."""

    MEMORY = "memory"
    THREADS = "threads"
    FILES = "files"


FULL: Final = {Resource.MEMORY: 0.98, Resource.THREADS: 0.99, Resource.FILES: 0.99}
"""From this share of a limit on, calls are taken to fail even if nothing is logged."""


class Usage(NamedTuple):
    resource: Resource
    used: int
    """Memory is in bytes."""
    limit: int

    @property
    def share(self) -> float:
        return self.used / self.limit

    def checked(self) -> Usage:
        """Return a usage that a worker has reported. Raises ValueError if it is impossible."""
        if not (0 <= self.used < 2**63 and 0 < self.limit < 2**63):
            raise ValueError(f"usage of {self.resource} is out of range")
        return self

    def __str__(self) -> str:
        if self.resource is Resource.MEMORY:
            return f"{self.used >> 20} of {self.limit >> 20} MiB of memory"
        if self.resource is Resource.THREADS:
            return f"{self.used} of {self.limit} threads and processes"
        return f"{self.used} of {self.limit} open files and sockets"
