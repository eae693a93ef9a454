"""Charts: the ratios with their targets, every sample by workload, and the ratios to the best peer."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from bench.model import JUNEAU
from bench.ratios import Comparison
from bench.report import Row
from bench.run import RunResults

_HELD, _MISSED, _TARGET = "#2a7f62", "#b3443c", "#222222"
_PURE, _COMPILED = "#8fb8de", "#1f5a94"
_COLUMNS: Final = 4


class Bar(NamedTuple):
    """juneau's speed in one workload. That of `peer` is 1."""

    title: str
    peer: str
    pure: Comparison
    compiled: Comparison | None


def draw(directory: Path, found: RunResults, rows: Sequence[Row]) -> list[Path]:
    """Write the charts and return their paths. Raises ImportError if matplotlib is not installed."""
    import matplotlib as mpl

    mpl.use("Agg")
    directory.mkdir(parents=True, exist_ok=True)
    return [*_ratios(directory / "ratios.png", rows), *_samples(directory / "samples.png", found)]


def best_peer(path: Path, bars: Sequence[Bar]) -> None:
    """Write the manual's chart as SVG. Raises ImportError if matplotlib is not installed."""
    import matplotlib as mpl
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8, 1.2 + 0.4 * len(bars)), layout="constrained")
    axes, height = figure.subplots(), 0.38
    pure = {at - (height / 2 if bar.compiled else 0): bar.pure for at, bar in enumerate(bars)}
    compiled = {at + height / 2: bar.compiled for at, bar in enumerate(bars) if bar.compiled}
    for label, color, speeds in (("juneau", _PURE, pure), ("juneau, compiled", _COMPILED, compiled)):
        if not speeds:
            continue
        ratios = [speed.ratio or 0.0 for speed in speeds.values()]
        whiskers = _whiskers(speeds.values())
        drawn = axes.barh(
            list(speeds), ratios, height, xerr=whiskers, color=color, label=label, error_kw={"lw": 0.8}
        )
        axes.bar_label(drawn, fmt="%.2f", padding=3, fontsize=8, bbox={"color": "white", "pad": 0})
    axes.axvline(1, color=_TARGET, lw=1, zorder=0, label="the best peer")
    axes.set_yticks(range(len(bars)), [f"{bar.title} ({bar.peer})" for bar in bars], fontsize=9)
    axes.set_ylim(len(bars) - 0.4, -0.6)
    axes.set_xlabel("speed relative to the best peer (in parentheses), with 95 % intervals")
    axes.spines[["top", "right"]].set_visible(False)
    figure.legend(loc="outside upper right", ncols=3, frameon=False)
    with mpl.rc_context({"svg.fonttype": "none", "svg.hashsalt": "juneau"}):  # equal results, equal files
        figure.savefig(path, metadata={"Date": None})


def _whiskers(comparisons: Iterable[Comparison | Row]) -> list[list[float]]:
    """Return how far the intervals reach below and above their ratios, as matplotlib's `xerr`."""
    below, above = [], []
    for comparison in comparisons:
        ratio = comparison.ratio or 0.0
        low, high = comparison.interval or (ratio, ratio)
        below.append(abs(ratio - low))
        above.append(abs(high - ratio))
    return [below, above]


def _ratios(path: Path, rows: Sequence[Row]) -> list[Path]:
    """Draw a bar per target, with whiskers for its interval and a mark at the target."""
    from matplotlib import pyplot

    judged = [row for row in rows if row.ratio and row.judged][::-1]
    if not judged:
        return []
    figure, axes = pyplot.subplots(figsize=(9, 1.2 + 0.42 * len(judged)), layout="constrained")
    for at, row in enumerate(judged):
        whiskers = _whiskers([row])
        color = _HELD if row.held else _MISSED
        axes.barh(
            at, row.ratio or 0.0, xerr=whiskers, color=color, height=0.6, error_kw={"lw": 1, "capsize": 3}
        )
        axes.plot(float(row.target.split()[-1]), at, marker="|", markersize=18, mew=2, color=_TARGET)
    labels = [f"{row.workload}, {row.target}\n{row.of} ÷ {row.against}" for row in judged]
    axes.set_yticks(range(len(judged)), labels, fontsize=7)
    axes.set_xscale("log")
    axes.set_title("ratio (log scale); green: target met; mark: target; whiskers: 95 % interval", fontsize=9)
    return _save(figure, path)


def _samples(path: Path, found: RunResults) -> list[Path]:
    from matplotlib import pyplot

    metrics = [metric for metric in found.metrics.values() if metric.name in found.samples]
    if not metrics:
        return []
    height = -(-len(metrics) // _COLUMNS)
    figure, grid = pyplot.subplots(
        height, _COLUMNS, figsize=(3.4 * _COLUMNS, 2.4 * height), squeeze=False, layout="constrained"
    )
    for axes, metric in zip(grid.flat, metrics, strict=False):
        _points(axes, found.samples[metric.name])
        axes.set_title(f"{metric.name}, {metric.unit} ({metric.better} is better)", fontsize=8)
    for axes in grid.flat[len(metrics) :]:
        axes.set_axis_off()
    return _save(figure, path)


def _points(axes: Any, by_peer: dict[str, list[float | None]]) -> None:
    for at, (peer, samples) in enumerate(by_peer.items()):
        known = [sample for sample in samples if sample is not None]
        axes.plot(
            [at] * len(known), known, "o", ms=4, alpha=0.7, color=_HELD if peer == JUNEAU else "#555555"
        )
    axes.set_xticks(range(len(by_peer)), [peer.replace(", ", "\n") for peer in by_peer], fontsize=6)
    axes.set_xlim(-0.6, len(by_peer) - 0.4)
    axes.set_ylim(0, 1.1 * max([sample for by in by_peer.values() for sample in by if sample], default=1))
    axes.tick_params(axis="y", labelsize=7)


def _save(figure: Any, path: Path) -> list[Path]:
    from matplotlib import pyplot

    figure.savefig(path, dpi=110)
    pyplot.close(figure)
    return [path]
