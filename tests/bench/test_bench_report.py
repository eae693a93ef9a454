"""The bench's report: ratios, targets and the table."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from bench import __main__ as command
from bench import plots, report
from bench.model import BEFORE, COMPILED, GVISOR, JUNEAU, UVLOOP, Target
from bench.targets import TARGETS
from bench.workloads import WORKLOADS
from tests.bench.bench_samples import found


def test_the_figures_of_a_row_agree_with_its_ratio():
    [row] = report.rows(found(up={JUNEAU: [2, 32, 8], UVLOOP: [1, 4, 16]}), [])
    assert (row.result, row.against_result, row.ratio) == (8, 4, 2)


def test_a_round_that_failed_for_one_peer_counts_for_neither():
    [row] = report.rows(found(up={JUNEAU: [10, None, 30], UVLOOP: [5, 1, None]}), [])
    assert (row.result, row.against_result, row.ratio, row.interval) == (10, 5, 2, None)


@pytest.mark.parametrize(
    ("at_least", "verdict"),
    [(1, "yes"), (9, "yes, within noise"), (11, "**no**, within noise"), (99, "**no**")],
)
def test_a_target_inside_the_interval_is_marked(at_least, verdict):
    samples = found(up={JUNEAU: [8, 10, 12.5], UVLOOP: [1, 1, 1]})
    table = report.table(report.rows(samples, [Target(workload="up", against=UVLOOP, at_least=at_least)]))
    assert table.endswith(f"| 10 | 5.74–17.4 | ≥ {at_least} | {verdict} |")


@pytest.mark.parametrize(
    ("at_least", "at_most", "value", "held"),
    [
        (2.0, None, 2.0, True),
        (2.0, None, 1.99, False),
        (None, 2.0, 2.0, True),
        (None, 2.0, 2.01, False),
        (1.0, 2.0, 3.0, False),
    ],
)
def test_a_target_is_met_at_exactly_its_bound(
    at_least: float | None, at_most: float | None, value: float, held: bool
):
    assert Target(workload="up", at_least=at_least, at_most=at_most).held(value) is held


def test_a_target_judges_its_own_row_only():
    samples = found(up={JUNEAU: [3, 3], "a": [1, 1], "b": [2, 2]})
    rows = {r.against: r for r in report.rows(samples, [Target(workload="up", against="b", at_least=2)])}
    assert (rows["a"].held, rows["a"].target) == (None, "")
    assert (rows["b"].held, rows["b"].target) == (False, "≥ 2")


def test_a_target_against_another_metric_and_a_plain_bound():
    samples = found(beside={JUNEAU: [8, 10, 6.4]}, alone={JUNEAU: [1, 1, 1]})
    targets = [
        Target(workload="beside", against="alone", at_most=10),
        Target(workload="beside", at_most=5),
    ]
    ratio, bound = report.rows(samples, targets)
    assert (ratio.against, ratio.ratio, ratio.held) == ("alone", 8, True)
    assert (bound.against, bound.ratio, bound.result, bound.held) == ("", None, 8, False)
    assert bound.interval == pytest.approx((4.6, 13.9), abs=0.05)


def test_a_result_without_comparison_is_a_row():
    [row] = report.rows(found(register={JUNEAU: [3]}), [])
    assert (row.workload, row.result, row.against, row.held) == ("register", 3, "", None)


def test_a_target_for_a_peer_other_than_juneau_is_one_row():
    samples = found(packet={JUNEAU: [10, 10], "many": [12, 12]})
    [row] = report.rows(samples, [Target(workload="packet", of="many", against=JUNEAU, at_most=1.1)])
    assert (row.of, row.against, row.ratio, row.held) == ("many", JUNEAU, 1.2, False)


def test_the_compiled_stack_is_shown_beside_the_target_but_not_judged():
    samples = found(up={JUNEAU: [3, 3], COMPILED: [6, 6], UVLOOP: [2, 2], "a": [1, 1]})
    targets = [Target(workload="up", against=UVLOOP, at_least=2)]
    rows = {(row.of, row.against): row for row in report.rows(samples, targets)}
    assert rows.keys() == {(JUNEAU, UVLOOP), (JUNEAU, "a"), (COMPILED, JUNEAU), (COMPILED, UVLOOP)}
    ours, compiled = rows[JUNEAU, UVLOOP], rows[COMPILED, UVLOOP]
    assert (ours.held, ours.judged) == (False, True)
    assert (compiled.ratio, compiled.target, compiled.held, compiled.judged) == (3, "≥ 2", True, False)
    assert rows[COMPILED, JUNEAU].ratio == 2
    assert report.table([compiled]).endswith(
        "| up | 6 u (juneau, compiled) | kernel, uvloop | 2 u | 3 | 3–3 | ≥ 2 | (yes) |"
    )
    del samples.samples["up"][JUNEAU]
    assert report.unmeasured(samples, targets), "the compiled stack's result does not judge juneau's target"


def test_a_target_without_a_measurement_is_not_judged():
    samples = found(up={JUNEAU: [None], UVLOOP: [5]})
    targets = [Target(workload="up", against=UVLOOP, at_least=0), Target(workload="dns", against="unbound")]
    [row] = report.rows(samples, targets)
    assert row.held is None
    assert "not measured" in report.table([row])
    assert [line.partition(":")[0] for line in report.unmeasured(samples, targets)] == [
        f"up against {UVLOOP}",
        "dns against unbound",
    ]


@pytest.mark.parametrize(
    ("up", "is_complete", "has_failed"),
    [([3], True, False), ([1], True, True), ([None], True, True), ([1], False, False)],
)
def test_a_complete_run_fails_by_a_requirement_and_not_by_a_goal(monkeypatch, up, is_complete, has_failed):
    required, goal = Target(workload="up", at_least=2, must=True), Target(workload="down", at_least=2)
    monkeypatch.setattr(command, "REQUIREMENTS", [required])
    samples = found(up={JUNEAU: up}, down={JUNEAU: [1]})
    assert command.has_failed(samples, is_complete=is_complete) is has_failed
    assert report.missed(samples, [goal]) == ["down: ≥ 2"]
    assert "| must be ≥ 2 |" in report.table(report.rows(samples, [required]))


def test_the_compiled_stack_is_compared_with_every_peer_of_interest():
    samples = found(up={JUNEAU: [3], COMPILED: [6], BEFORE: [4], UVLOOP: [2], GVISOR: [1]})
    pairs = {(row.of, row.against) for row in report.rows(samples, [])}
    assert {(COMPILED, UVLOOP), (COMPILED, GVISOR), (COMPILED, BEFORE), (BEFORE, UVLOOP)} <= pairs
    assert (BEFORE, GVISOR) in pairs


def test_the_table_is_markdown_and_marks_a_missed_target():
    samples = found(up={JUNEAU: [12_345.6], UVLOOP: [10_000]})
    table = report.table(report.rows(samples, [Target(workload="up", against=UVLOOP, at_least=3.5)]))
    head, rule, line = table.splitlines()
    assert head.count("|") == rule.count("|") == line.count("|")
    assert line == "| up | 12,346 u | kernel, uvloop | 10,000 u | 1.23 |  | ≥ 3.5 | **no** |"


def test_the_document_is_json_with_every_sample(tmp_path: Path):
    samples = found(up={JUNEAU: [2, None], UVLOOP: [1, 1]})
    rows = report.rows(samples, [Target(workload="up", against=UVLOOP, at_least=1)])
    path = report.write(tmp_path / "results", report.document(samples, rows, {"cpu": "x"}))
    document = json.loads(path.read_text())
    assert path.name == "latest.json"
    assert document["samples"] == {"up": {JUNEAU: [2, None], UVLOOP: [1, 1]}}
    [row] = document["rows"]
    wanted = ("workload", "against", "ratio", "target", "held", "result", "against_result", "interval")
    assert [row[key] for key in wanted] == ["up", UVLOOP, 2, "≥ 1", True, 2, 1, None]
    assert report.restore(document) == samples


def test_charts_are_written(tmp_path: Path):
    pytest.importorskip("matplotlib")
    samples = found(up={JUNEAU: [2, 3], UVLOOP: [1, 1]}, idle_wakeups={JUNEAU: [0]})
    rows = report.rows(samples, [Target(workload="up", against=UVLOOP, at_least=1)])
    drawn = plots.draw(tmp_path, samples, rows)
    assert [path.name for path in drawn] == ["ratios.png", "samples.png"]
    assert all(path.read_bytes().startswith(b"\x89PNG") for path in drawn)


def test_every_target_names_an_existing_metric_and_peer():
    metrics = {metric.name for workload in WORKLOADS for metric in workload.metrics()}
    metrics |= {"memory", "memory-before"}
    peers = {peer for workload in WORKLOADS for peer in workload.peers}
    assert {target.workload for target in TARGETS} <= metrics
    assert {target.against for target in TARGETS} <= metrics | peers | {"", GVISOR}
    assert {target.of for target in TARGETS} <= peers


def test_metric_names_are_unique():
    names = [metric.name for workload in WORKLOADS for metric in workload.metrics()]
    assert len(names) == len(set(names))
