"""`make limits` gets the figures of the tests, and checks them against the limits."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

from bench import limits

TESTS = Path(__file__).parents[1]


def test_the_worst_figure_decides():
    figures = {"change.dns": [0.1, 0.2, 1.5], "routes.cost": [1.02]}
    assert limits.missed(figures) == ["change.dns"]
    table = limits.table(figures)
    assert "| change.dns | 3 | 0.2 | 1.5 | 1 s | MISSED |" in table
    assert "| routes.cost | 1 | 1.02 | 1.02 | 1.1 times | met |" in table
    assert "not measured in this run: change.settings, " in table


def test_each_limit_has_a_test_and_each_figure_a_limit():
    texts = [path.read_text() for path in TESTS.rglob("*.py") if path != Path(__file__)]
    measuring = [
        text
        for text in texts
        if re.search(r"^from tests\.harness\.measurements import .*measure", text, re.MULTILINE)
    ]
    nodes = [node for text in measuring for node in ast.walk(ast.parse(text))]
    assert set(limits.LIMITS) <= {node.value for node in nodes if isinstance(node, ast.Constant)}
    named = re.findall(r'\bmeasure(?:_seconds)?\(\s*"([^"]+)"', "".join(measuring))
    assert set(named) <= set(limits.LIMITS)


@pytest.mark.slow
def test_a_missed_limit_fails_the_run(monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]):
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    monkeypatch.setitem(limits.LIMITS, "worker.message", limits.Limit(0, "ms", "nothing is that fast"))
    assert limits.main(["-p", "no:cacheprovider", "tests/node/workers/test_channel_to_worker.py"]) == 1
    printed = capfd.readouterr().out
    assert re.search(r"^1 passed, \d+ deselected", printed, re.MULTILINE)
    assert "| 0 ms | MISSED | nothing is that fast |" in printed
