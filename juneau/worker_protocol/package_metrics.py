"""A package's own metrics, on their way from `prometheus_client` in its worker to the daemon.

The worker responds with rows: a `family`, then each `sample` of it; or a `problem`. The daemon trusts none of
them, and ignores further members at the end of a row. See docs/services/deploy.md.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from juneau.base.time_slices import paced

SUFFIXES: Final = {
    "counter": ("",),
    "gauge": ("",),
    "untyped": ("",),
    "summary": ("", "_sum", "_count"),
    "histogram": ("_bucket", "_sum", "_count"),
}
"""The suffixes that the names of samples add to their family's name, by type of the text format."""
_NAME: Final = re.compile(r"(?!__)[a-zA-Z_][a-zA-Z0-9_]{0,199}")
_RESERVED: Final = re.compile(
    r"juneau_.*|up|ALERTS|ALERTS_FOR_STATE"
    r"|process_(cpu_seconds_total|(virtual|resident)_memory_bytes|start_time_seconds|(open|max)_fds)"
    r"|scrape_((duration|timeout)_seconds|samples?_.*|series_added|body_size_bytes)"
)
"""Matches the metric names that a package may not use: those of the daemon's metrics, and of those that
Prometheus creates itself.
"""
_OUR_LABELS: Final = frozenset({"package", "worker", "job", "instance"})
"""The labels that say where a series comes from. If a package uses one of these names for a label of its own,
that label gets the prefix `exported_`, as in Prometheus.
"""
_BOUND_LABELS: Final = {"histogram": "le", "summary": "quantile"}
_BOUND: Final = re.compile(r"[-+]?(Inf|[0-9]{1,30}(\.[0-9]{1,30})?(e[-+]?[0-9]{1,2})?)")
_MOST_PROBLEMS: Final = 100


class Quota(NamedTuple):
    """The limits for the metrics of one package on one node."""

    series: int = 10_000
    bytes: int = 4 << 20
    """The most bytes that all rows may have together, as JSON."""

    def share(self, workers: int) -> Quota:
        return Quota(self.series // workers, self.bytes // workers)


class PackageFamily(NamedTuple):
    name: str
    kind: str
    help: str
    samples: dict[tuple[str, str], float]
    """The value of each sample, by its name and its labels in the text format."""

    @property
    def names(self) -> set[str]:
        """The metric names that this family occupies: its own, and those of its samples, such as `NAME_sum`
        and `NAME_count` for a histogram.
        """
        return {self.name + suffix for suffix in ("", *SUFFIXES[self.kind])}


class PackageMetrics(NamedTuple):
    families: list[PackageFamily]
    problems: list[str]
    """One text for each metric family that was left out, with the reason, and for other errors of the
    collection. There are at most 100.
    """


def escaped(text: str) -> str:
    """Escape a label's value for Prometheus' text format: backslashes, double quotes and newlines."""
    text = text.encode(errors="backslashreplace").decode()  # a worker may send half a surrogate pair
    return text.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")


async def checked(rows: Iterable[Any], ours: dict[str, str], quota: Quota) -> PackageMetrics:
    """Validate a worker's rows, and return the valid metric families and the problems of the others.

    The labels `ours` are added to each sample. A family is taken whole or not at all, and only within the
    quota of series.
    """
    found = PackageMetrics([], [])
    family: PackageFamily | None = None
    names: set[str] = set()
    series = 0
    async for row in paced(rows):
        match row:
            case "family", str(name), str(kind), str(text), *_:
                family = PackageFamily(name, kind, text, {})
                why = _family_problem(family, names)
                if why:
                    found.problems.append(f"{name!r:.200}: {why}")
                    family = None
                else:
                    found.families.append(family)
                    names |= family.names
            case "sample", *sample if family is not None:
                try:
                    if series >= quota.series:
                        raise ValueError(f"the quota of {quota.series} series is used up")
                    _add_sample(family, sample, ours)
                    series += 1
                except (ValueError, OverflowError) as error:
                    found.problems.append(f"{family.name}: {error}")
                    series -= len(found.families.pop().samples)
                    family = None
            case "sample", *_:
                pass  # of a family that was refused
            case "problem", str(text), *_:
                found.problems.append(ascii(text[:300])[1:-1])
            case _:
                found.problems.append(f"the worker has sent {row!r:.100}")
    return PackageMetrics([each for each in found.families if each.samples], found.problems[:_MOST_PROBLEMS])


def _family_problem(family: PackageFamily, taken: set[str]) -> str:
    if not _NAME.fullmatch(family.name):
        return "not a valid name"
    if family.kind not in SUFFIXES:
        return "not a valid type"
    if any(map(_RESERVED.fullmatch, family.names)):
        return "the name is reserved for juneau or Prometheus"
    if not taken.isdisjoint(family.names):
        return "the package has another metric with this name"
    return ""


def _add_sample(family: PackageFamily, sample: list[Any], ours: dict[str, str]) -> None:
    """Add `sample`, which is [name, labels, value], to `family`, with the daemon's own labels `ours` added.
    Raises ValueError if the sample is invalid, or OverflowError if its value is too large for a float.
    """
    match sample:
        case [str(name), dict(labels), int() | float() as value, *_]:
            pass
        case _:
            raise ValueError(f"{sample!r:.100} is no sample")
    suffix = name.removeprefix(family.name)
    if not name.startswith(family.name) or suffix not in SUFFIXES[family.kind]:
        raise ValueError(f"a {family.kind} has no sample {name!r:.200}")
    if suffix in ("_bucket", "_count") and not value >= 0:
        raise ValueError(f"{name} is {value}, allowed 0 and up")
    key = name, _labels(labels, ours)
    bound = _BOUND_LABELS.get(family.kind)
    if bound:
        needs_bound = suffix in ("", "_bucket")
        if (bound in labels) != needs_bound or not _BOUND.fullmatch(labels.get(bound, "0")):
            raise ValueError(f"{name} has a missing or wrong label {bound}")
    if key in family.samples:
        raise ValueError(f"two samples of {name} have the same labels")
    family.samples[key] = float(value)


def _labels(given: dict[str, Any], ours: dict[str, str]) -> str:
    """Return a sample's labels `given` in Prometheus' text format, with the labels `ours` added. Raises
    ValueError for an invalid name or value.

    They are sorted and empty ones are dropped, so label sets that are equal for Prometheus give the same
    text.
    """
    labels = dict(ours)
    for name, value in sorted(given.items()):
        if not _NAME.fullmatch(name) or not isinstance(value, str):
            raise ValueError(f"the label {name!r:.100} has an invalid name or value")
        if name in _OUR_LABELS:
            while name in given:
                name = f"exported_{name}"
        if value:
            labels[name] = value
    return ",".join(f'{name}="{escaped(value)}"' for name, value in sorted(labels.items()))
