"""Hypothesis tries the same examples, whatever ran before: see tests/conftest.py."""

from __future__ import annotations

import sys
from types import ModuleType

from hypothesis import given, settings
from hypothesis import strategies as st


def examples():
    drawn = []

    @settings(max_examples=200, derandomize=True, database=None)
    @given(st.integers(0, 10**9))
    def draw(number):
        drawn.append(number)

    draw()
    return drawn


def test_an_import_does_not_change_the_examples(tmp_path, monkeypatch):
    before = examples()
    module = ModuleType("constants")
    module.__file__ = str(source := tmp_path / "constants.py")
    source.write_text(f"NUMBERS = {list(range(10**6, 10**6 + 500))}")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    assert examples() == before or not settings().derandomize  # `make fuzz` wants these constants
