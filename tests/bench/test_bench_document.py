"""The documents show the stored results, checked against today's targets."""

from __future__ import annotations

import json

from bench import document
from bench.model import COMPILED, GVISOR, JUNEAU, ROOT


def stored() -> dict:
    return json.loads(document.RESULTS.read_text())


def test_the_documents_show_the_stored_results():
    for path, text in document.documents(stored()).items():
        assert "| upload, Mbit/s |" in text
        assert path.read_text() == text, "run: python -m bench.document"


def test_a_missed_target_is_marked_and_a_missing_result_is_no_figure():
    samples = {"down": {JUNEAU: [30, None, 30], COMPILED: [205, 205, 205], GVISOR: [100, 100, 100]}}
    text = document.documents(stored() | {"samples": samples})[ROOT / "docs/performance.md"]
    assert "| download, Mbit/s | 30 | gVisor | 100 | 0.30 | **≥ 1, missed** | 2.05 | ≥ 2 |" in text
    assert "| download, Mbit/s | 30 | kernel, uvloop | – | – |  | – |  |" in text


def test_a_result_without_a_peer_is_judged_itself():
    results = stored() | {"samples": {"dns-beside-flood": {JUNEAU: [7.0]}}}
    assert (
        "| 7.00 |  | – | – | **≤ 5, missed** |" in document.documents(results)[ROOT / "docs/performance.md"]
    )
