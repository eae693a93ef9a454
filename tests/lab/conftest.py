"""A new lab for each test, and a check that it leaves nothing behind."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab.labcli import LabCli


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[LabCli]:
    cli = LabCli(tmp_path)
    yield cli
    if cli.leftovers():
        cli.run("lab", "down")
    assert cli.leftovers() == []
