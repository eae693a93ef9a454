"""bench/scale.md shows the stored results, and exponents are what the document says."""

from __future__ import annotations

import re

from bench.scale import burst_report, report
from juneau.control.api.admission.vpcs_subnets_route_tables import MAX_SUBNETS
from juneau.packetplane.bpf import abi


def test_the_document_has_the_table_of_the_results():
    text = report.document(report.read())
    assert text == report.DOCUMENT.read_text()
    assert all(f"| {curve} |" in text for curve in report.CURVES)


def test_the_document_has_the_tables_of_the_bursts():
    text = report.DOCUMENT.read_text()
    assert burst_report.with_tables(text, burst_report.read()) == text
    assert "| burst: CPU for a Pod, ms |" in text


def test_exponents_and_extrapolated_figures():
    results = {n: {"flat": 7, "linear": 3000 * n, "square": n * n} for n in (10, 100, 1000)}
    curves = [report.Curve(key, key, "kB") for key in results[10]]
    assert [curve.exponent(results) for curve in curves] == [0, 1, 2]
    assert [curve.extrapolated(results) for curve in curves[:2]] == [0.007, 15_000]


def test_a_falling_curve_keeps_its_exponent():
    results = {n: {"mean": 1000 / n} for n in (10, 100, 1000)}
    assert report.Curve("mean", "mean").extrapolated(results) == 0.2


def test_the_document_has_the_limits_of_the_code():
    reference = report.ROOT / "docs/reference"
    text = (reference / "scale.md").read_text() + (reference / "quotas.md").read_text()
    sizes = set(re.findall(r"^\| `(\w+)` \| ([\d,]+) \|", text, re.MULTILINE))
    assert set() < sizes <= {(spec.name, f"{spec.max_entries:,}") for spec in abi.MAPS}
    assert f"| {MAX_SUBNETS:,} Subnets in one Vpc |" in text
