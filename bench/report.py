"""Compute ratios from samples; print them as a Markdown table, write them and all samples as JSON."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from bench.model import BEFORE, COMPILED, GVISOR, JUNEAU, UVLOOP, Metric, Target
from bench.ratios import Samples, compare, interval
from bench.run import RunResults


@dataclass(frozen=True)
class Row:
    """One comparison, by the rules of `bench.ratios`."""

    workload: str
    unit: str
    better: str
    of: str
    against: str
    """A peer or another metric of the same peer. Empty: `target` bounds the result itself."""
    result: float | None
    against_result: float | None
    ratio: float | None
    interval: tuple[float, float] | None
    """The 95 % confidence interval of the ratio; without `against`, that of the result."""
    target: str
    note: str
    held: bool | None
    """Whether the target is met. None: no target, or no measurement."""
    judged: bool
    """False if the target is for another peer and is shown for comparison only."""
    is_within_noise: bool
    """Whether the interval has values on both sides of the target."""
    must: bool = False


def rows(results: RunResults, targets: Sequence[Target]) -> list[Row]:
    """Return a row for juneau against every other peer, per metric, and for every target.

    The compiled juneau is compared with juneau, the earlier build, uvloop and gVisor, and shown beside
    juneau's targets.
    """
    return [row for metric in results.metrics.values() for row in _rows_of(results, metric, targets)]


def _rows_of(results: RunResults, metric: Metric, targets: Sequence[Target]) -> list[Row]:
    compared = [*_against_peers(results, metric, targets), *_other_targets(results, metric, targets)]
    in_another_row = any(target.against == metric.name for target in targets)
    if compared or in_another_row or JUNEAU not in results.samples[metric.name]:
        return compared
    return [_row(metric, JUNEAU, results.samples[metric.name][JUNEAU], "", [], None)]


def _against_peers(results: RunResults, metric: Metric, targets: Sequence[Target]) -> Iterator[Row]:
    peers = results.samples[metric.name]
    for of in (JUNEAU, COMPILED):
        for peer, theirs in peers.items():
            if of not in peers or peer in (of, COMPILED) or _judged(targets, metric.name, peer, of):
                continue
            if of == COMPILED and _judged(targets, metric.name, COMPILED, peer):
                continue  # its own target has a row
            target = _judged(targets, metric.name, JUNEAU, peer)
            if of == JUNEAU or peer in (JUNEAU, BEFORE, UVLOOP, GVISOR) or target:
                yield _row(metric, of, peers[of], peer, theirs, target)
    for peer in (UVLOOP, GVISOR):
        if BEFORE in peers and peer in peers:
            yield _row(metric, BEFORE, peers[BEFORE], peer, peers[peer], None)


def _other_targets(results: RunResults, metric: Metric, targets: Sequence[Target]) -> Iterator[Row]:
    """Yield rows for plain bounds, comparisons with another metric, and targets of other peers."""
    peers = results.samples[metric.name]
    for target in targets:
        if target.workload != metric.name or target.of not in peers:
            continue
        ours = peers[target.of]
        if target.against in results.samples and target.of in results.samples[target.against]:
            theirs = results.samples[target.against][target.of]
            yield _row(metric, target.of, ours, target.against, theirs, target)
        elif not target.against:
            yield _row(metric, target.of, ours, "", [], target)
        elif target.of != JUNEAU and target.against in peers:
            yield _row(metric, target.of, ours, target.against, peers[target.against], target)


def _judged(targets: Sequence[Target], workload: str, of: str, against: str) -> Target | None:
    same = (t for t in targets if (t.workload, t.of, t.against) == (workload, of, against))
    return next(same, None)


def _row(metric: Metric, of: str, ours: Samples, against: str, theirs: Samples, target: Target | None) -> Row:
    comparison = compare(ours, theirs)
    judged = comparison.ratio if against else comparison.ours
    ends = comparison.interval if against else interval(ours)
    return Row(
        workload=metric.name,
        unit=metric.unit,
        better=metric.better,
        of=of,
        against=against,
        result=comparison.ours,
        against_result=comparison.theirs,
        ratio=comparison.ratio,
        interval=ends,
        target=target.text() if target else "",
        note=target.note if target else "",
        held=None if target is None or judged is None else target.held(judged),
        judged=target is not None and target.of == of,
        is_within_noise=bool(target and ends and target.held(ends[0]) != target.held(ends[1])),
        must=target is not None and target.must and target.of == of,
    )


# --- output -------------------------------------------------------------------------------------------------


def table(compared: Sequence[Row]) -> str:
    head = ("workload", "juneau", "against", "its result", "ratio", "95 % interval", "target", "met")
    return markdown(head, map(_cells, compared))


def markdown(head: Sequence[str], lines: Iterable[Iterable[str]]) -> str:
    first, *others = (f"| {' | '.join(cells)} |" for cells in (head, *lines))
    return "\n".join((first, "|---" * len(head) + "|", *others))


def _cells(row: Row) -> tuple[str, ...]:
    figure = f"{number(row.result)} {row.unit}"
    own = row.of == JUNEAU
    held = {True: "yes", False: "**no**", None: "not measured" if row.target else ""}[row.held]
    if row.target and not row.judged:
        held = f"({held.strip('*')})"
    if row.is_within_noise:
        held += ", within noise"

    return (
        row.workload,
        figure if own else f"{figure} ({row.of})",
        row.against or ("(plain bound)" if row.target else ""),
        f"{number(row.against_result)} {row.unit}" if row.against else "",
        number(row.ratio) if row.against else "",
        "–".join(number(end) for end in row.interval) if row.interval else "",
        f"must be {row.target}" if row.must else row.target,
        held,
    )


def number(value: float | None) -> str:
    """Format with three significant digits, or as a whole number from 100 on."""
    if value is None:
        return "–"
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def unmeasured(results: RunResults, targets: Sequence[Target]) -> list[str]:
    """Return one line for each target that this run did not check."""
    return _with_result(results, targets, None)


def missed(results: RunResults, targets: Sequence[Target]) -> list[str]:
    """Return one line for each target that this run has missed."""
    return _with_result(results, targets, False)


def _with_result(results: RunResults, targets: Sequence[Target], held: bool | None) -> list[str]:
    verdicts = {(row.workload, row.of, row.against): row.held for row in rows(results, targets) if row.judged}
    chosen = (t for t in targets if verdicts.get((t.workload, t.of, t.against)) is held)
    return [f"{t.workload}{f' against {t.against}' if t.against else ''}: {t.text()}" for t in chosen]


def document(results: RunResults, compared: Sequence[Row], machine: Mapping[str, Any]) -> dict[str, Any]:
    """Return the contents of `latest.json`."""
    return {
        "machine": dict(machine),
        "seconds": round(results.seconds, 1),
        "rows": [asdict(row) for row in compared],
        "samples": results.samples,
        "units": {metric.name: metric.unit for metric in results.metrics.values()},
        "better": {metric.name: metric.better for metric in results.metrics.values()},
        "missing_peers": results.missing,
        "failed": results.failed,
    }


def restore(contents: Mapping[str, Any]) -> RunResults:
    """Return the metrics and samples of a `latest.json`."""
    metrics = {name: Metric(name, unit, contents["better"][name]) for name, unit in contents["units"].items()}
    return RunResults(metrics, contents["samples"])


def write(directory: Path, contents: Mapping[str, Any]) -> Path:
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / "latest.json"

    # An interruption must not destroy what an earlier round has saved.
    unfinished = path.with_suffix(".new")
    unfinished.write_text(json.dumps(contents, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")
    return unfinished.replace(path)
