"""The files and tests that README.md of this folder names exist."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
DOC = (ROOT / "tests/netstack/README.md").read_text()
TESTS = sorted(set(re.findall(r"`([\w/]+\.py)::(\w+)`", DOC)))


@pytest.mark.parametrize(("file", "name"), TESTS)
def test_named_tests_exist(file: str, name: str):
    source = (ROOT / "tests/netstack" / file).read_text()
    assert re.search(rf"^ *(def |async def |class |){name}\b", source, re.MULTILINE)


def test_named_files_exist():
    paths = re.findall(r"`((?:wire/|tcp/|aio/)?\w+\.py)`", DOC)
    assert len(paths) > 20
    assert [path for path in paths if not (ROOT / "juneau/netstack" / path).exists()] == []
