"""The documents show the stored results. Targets are only in the bench's report."""

from __future__ import annotations

import json
import re

from bench import document, features
from bench.model import COMPILED, GVISOR, JUNEAU, ROOT, UVLOOP


def stored() -> dict:
    return json.loads(document.RESULTS.read_text())


def test_the_documents_show_the_stored_results():
    for path, text in document.documents(stored()).items():
        assert path.read_text() == text, "run: python -m bench.document"
    assert "| upload |" in (ROOT / "README.md").read_text()
    assert "| upload, Mbit/s |" in (ROOT / "bench/tables.md").read_text()


def test_the_stored_run_has_a_table_for_each_feature_and_its_page_shows_it():
    tables = stored()["tables"]
    for name, feature in features.FEATURES.items():
        assert "|---|" in tables[name]
        assert tables[name] in (ROOT / feature.page).read_text()


def test_a_feature_that_failed_is_reported_and_leaves_no_earlier_figure(monkeypatch):
    def command(module):
        script = "echo no iperf3 >&2; exit 1" if module == "bench.gateway" else f"echo '| {module} |'"
        return ["sh", "-c", script]

    monkeypatch.setattr(features, "python_module", command)
    failed = []
    results = stored() | {"tables": dict(features.measure(["gateway", "domains"], failed, quick=True))}
    text = document.documents(results)[ROOT / "bench/networks.md"]
    [failure] = failed
    assert re.fullmatch(r"bench\.gateway: .*: exit 1: no iperf3", failure)
    assert "<!-- results: gateway -->\nNot measured.\n<!-- end -->" in text
    assert "<!-- results: domains -->\n| bench.domains |\n<!-- end -->" in text


def test_filling_an_empty_section_keeps_the_text_up_to_the_next_one(monkeypatch):
    page = "<!-- results: gateway -->\n{}<!-- end -->\nText.\n<!-- results: domains -->\n{}<!-- end -->\n"
    results = stored() | {"tables": {"gateway": "one\n", "domains": "two\n"}}
    monkeypatch.setattr(document.Path, "read_text", lambda _: page.format("", ""))
    assert document.documents(results)[ROOT / "bench/networks.md"] == page.format("one\n", "two\n")


def test_a_row_has_no_target_and_a_missing_result_is_no_figure():
    samples = {"down": {JUNEAU: [30, None, 30], COMPILED: [205, 205, 205], GVISOR: [100, 100, 100]}}
    text = document.documents(stored() | {"samples": samples})[ROOT / "bench/tables.md"]
    assert "| download, Mbit/s | 30 | gVisor | 100 | 0.30 (0.30–0.30) | 2.05 (2.05–2.05) |\n" in text
    assert "| download, Mbit/s | 30 | kernel, uvloop | – | – | – |\n" in text


def test_the_manual_has_the_cost_of_a_web_request_with_the_compiled_stack():
    samples = {"http-cpu": {JUNEAU: [200], COMPILED: [150], UVLOOP: [100]}}
    text = document.documents(stored() | {"samples": samples})[ROOT / "docs/reference/performance.md"]
    assert "| aiohttp, full load | 100 | 150 | 1.50 (one round) |\n" in text


def test_a_result_without_a_peer_has_no_ratio():
    results = stored() | {"samples": {"dns-beside-flood": {JUNEAU: [7.25]}}}
    assert "| 7.25 |  | – | – | – |\n" in document.documents(results)[ROOT / "bench/tables.md"]


def test_churn_is_compared_with_the_same_peer_without_it():
    samples = {"lookups": {JUNEAU: [100], COMPILED: [200]}, "lookups-churn": {JUNEAU: [80], COMPILED: [190]}}
    results = stored() | {"samples": samples, "units": dict.fromkeys(samples, "/s")}
    text = document.documents(results)[ROOT / "bench/tables.md"]
    assert "| 80 | juneau, lookups | 100 | 0.80 (one round) | 0.95 (one round) |\n" in text


def test_the_readme_compares_with_kernel_sockets_and_gvisor():
    samples = {"down": {JUNEAU: [30], COMPILED: [60], GVISOR: [20], UVLOOP: [100]}}
    text = document.documents(stored() | {"samples": samples})[ROOT / "README.md"]
    assert "| compiled ÷ kernel sockets | interpreted ÷ kernel sockets | compiled ÷ gVisor |" in text
    assert "| download | 0.60 (one round) | 0.30 (one round) | 3.00 (one round) | 1.50 (one round) |" in text


def test_the_readme_has_the_request_rate_of_fastapi_which_gvisor_does_not_run():
    samples = {"fastapi": {JUNEAU: [70], COMPILED: [90], UVLOOP: [100]}}
    text = document.documents(stored() | {"samples": samples})[ROOT / "README.md"]
    assert "| FastAPI | 0.90 (one round) | 0.70 (one round) | – | – |" in text


def test_each_ratio_of_the_readme_is_in_the_detailed_tables():
    texts = document.documents(stored())
    ratio = re.compile(r"[\d.]+ \([\d.]+–[\d.]+\)")
    headlines = set(ratio.findall(texts[ROOT / "README.md"]))
    assert headlines
    assert headlines <= set(ratio.findall(texts[ROOT / "bench/tables.md"]))


def test_each_subject_with_a_result_has_its_own_table():
    samples = {"down": {JUNEAU: [30]}}
    text = document.documents(stored() | {"samples": samples})[ROOT / "bench/tables.md"]
    assert re.findall(r"^### (.*)\n\n\|", text, re.MULTILINE) == list(document.SUBJECTS)[2:4]


def test_the_chart_compares_with_the_best_peer_and_longer_is_faster():
    peers = {JUNEAU: [40], COMPILED: [80], GVISOR: [20], UVLOOP: [160]}
    samples = {"down": peers, "rtt": peers, "up": {JUNEAU: [1]}, "udp": {UVLOOP: [1]}}
    bars = document.bars({"samples": samples})
    assert [(bar.title, bar.peer, bar.pure.ratio, bar.compiled.ratio) for bar in bars] == [
        ("download", UVLOOP, 0.25, 0.5),
        ("round trip", GVISOR, 0.5, 0.25),
    ]


def test_the_chart_shows_the_stored_results():
    bars = document.bars(stored())
    ratios = [bar.pure.ratio for bar in bars] + [bar.compiled.ratio for bar in bars if bar.compiled]
    expected = [f"{bar.title} ({bar.peer})" for bar in bars] + [f"{ratio:.2f}" for ratio in ratios]
    texts = re.findall(r">([^<]+)</text>", document.CHART.read_text())
    assert bars
    assert texts[texts.index(expected[0]) :][: len(expected)] == expected, "run: python -m bench.document"
