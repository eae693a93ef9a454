"""Fixture for the allocation counter, which is compiled once per session."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.guard.guard_allocations import Allocations, build, missing_requirement


@pytest.fixture(scope="session")
def _allocations(tmp_path_factory: pytest.TempPathFactory) -> Allocations | None:
    return None if missing_requirement() else Allocations(build(tmp_path_factory.mktemp("allocations")))


@pytest.fixture
def allocations(_allocations: Allocations | None, require: Callable[[str], None]) -> Allocations:
    require(missing_requirement())
    assert _allocations is not None
    return _allocations
