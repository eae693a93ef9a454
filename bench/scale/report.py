"""The results as a table and plots, with the exponent of each curve."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple, TypeAlias

from bench.model import ROOT
from bench.report import markdown

RESULTS: Final = ROOT / "bench/results/scale.json"
DOCUMENT: Final = ROOT / "bench/scale.md"
EXTRAPOLATED_NODES: Final = 5000
"""The number of nodes to which the curves are extrapolated."""
_UNITS: Final = {"": 1, "s": 1, "ms": 1e-3, "kB": 1e3, "MB": 1e6}

Results: TypeAlias = dict[int, dict[str, float]]
"""By the number of nodes: what `load.measure` returns."""


class Curve(NamedTuple):
    key: str
    title: str
    unit: str = ""

    def __str__(self) -> str:
        return f"{self.title}, {self.unit}" if self.unit else self.title

    def value(self, figures: dict[str, float]) -> float:
        return figures[self.key] / _UNITS[self.unit]

    def values(self, results: Results) -> list[float]:
        return [self.value(found) for found in results.values()]

    def exponent(self, results: Results) -> float:
        """Between the two largest clusters: in smaller ones, fixed costs hide the growth."""
        (few, many), (low, high) = list(results)[-2:], self.values(results)[-2:]
        return round(math.log(high / low, many / few), 2) + 0.0  # never -0.0

    def extrapolated(self, results: Results) -> float:
        """Continue the straight line through the last two points. A falling curve keeps its exponent."""
        (few, many), (low, high) = list(results)[-2:], self.values(results)[-2:]
        if high < low:  # the line would cross zero
            return high * math.pow(EXTRAPOLATED_NODES / many, self.exponent(results))
        return high + (high - low) / (many - few) * (EXTRAPOLATED_NODES - many)


CURVES: Final = (
    Curve("pod.all.events", "Pod start: events to all nodes"),
    Curve("pod.all.bytes", "Pod start: sent to all nodes", "kB"),
    Curve("pod.all.mean", "Pod start: sent to a node, on average", "kB"),
    Curve("pod.controller.calls", "Pod start: API requests by the controller"),
    Curve("pod.controller.cpu", "Pod start: CPU of the controller", "ms"),
    Curve("barrier", "Pod start: listing the namespace's policies", "ms"),
    Curve("first.node.calls", "first Pod of a VPC: API requests by its node"),
    Curve("delay", "Pod of a provider: propagation to all nodes", "ms"),
    Curve("report.all.bytes", "Node status: sent to all nodes", "kB"),
    Curve("report.controller.cpu", "Node status: CPU of the controller", "ms"),
    Curve("report.node.cpu", "Node status: CPU of a node", "ms"),
    Curve("join.controller.cpu", "new node: CPU of the controller", "ms"),
    Curve("join.node.cpu", "new node: CPU of a node", "ms"),
    Curve("join.node.events", "new node: events to a node"),
    Curve("policy.node0.cpu", "new NetworkPolicy: CPU of its Pod's node", "ms"),
    Curve("port.node.cpu", "new node port: CPU of a node", "ms"),
    Curve("start.node.watches", "one node: watches"),
    Curve("start.node.objects", "one node: objects"),
    Curve("start.node.bytes", "one node: read at its start", "MB"),
    Curve("start.node.cpu", "one node: CPU of its start", "s"),
    Curve("start.node.memory", "one node: memory", "MB"),
    Curve("start.node.entries", "one node: entries in maps"),
    Curve("compare.node.cpu", "one node: CPU to resync the maps", "ms"),
    Curve("start.controller.objects", "controller: objects"),
    Curve("start.controller.cpu", "controller: CPU of its start", "s"),
    Curve("start.controller.memory", "controller: memory", "MB"),
)


def read() -> Results:
    return {int(nodes): found for nodes, found in json.loads(RESULTS.read_text())["nodes"].items()}


def document(results: Results) -> str:
    """Return the document with the table of these results."""
    head, *rows = _curves(results)
    return re.sub(r"(?<=<!-- curves -->\n)(\|.*\n)*", markdown(head, rows) + "\n", DOCUMENT.read_text())


def _curves(results: Results) -> Iterator[Sequence[str]]:
    yield "nodes", *map(number, results), "exponent", f"{EXTRAPOLATED_NODES:,}, calculated"
    for curve in CURVES:
        values, exponent = map(number, curve.values(results)), f"{curve.exponent(results):.2f}"
        yield str(curve), *values, exponent, number(curve.extrapolated(results))


def number(value: float) -> str:
    return f"{value:,.0f}" if value >= 10 else f"{value:.2g}"


def draw(results: Results) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(14, 16), layout="constrained")
    for place, curve in enumerate(CURVES, 1):
        axes = figure.add_subplot(math.ceil(len(CURVES) / 4), 4, place)
        label = f"exponent {curve.exponent(results):.2f}"
        axes.loglog(list(results), curve.values(results), "o-", label=label)
        lowest = min(curve.values(results))
        axes.set_ylim(lowest / 2, lowest * 1000)  # so that equal slopes are equal exponents
        axes.set_title(str(curve), fontsize=10)
        axes.legend(fontsize=8)
    figure.supxlabel("nodes")
    figure.savefig(RESULTS.with_suffix(".png"), dpi=80)
