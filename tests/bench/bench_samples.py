"""Invented results of bench runs, for the report's tests."""

from __future__ import annotations

from bench.model import Metric
from bench.run import RunResults


def found(**metrics: dict[str, list[float | None]]) -> RunResults:
    """Return results with these samples, by metric and peer; `_` in a metric's name becomes `-`."""
    result = RunResults()
    for name, peers in metrics.items():
        metric = Metric(name.replace("_", "-"), "u", "higher")
        for peer, samples in peers.items():
            for sample in samples:
                result.add(metric, peer, sample)
    return result
