"""A kernel in memory for the tests of a node."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from bench.scale.fake_kernel import DictMap, fake_kernel


@pytest.fixture(scope="module")
def maps() -> Iterator[dict[str, DictMap]]:
    with fake_kernel() as opened:
        yield opened
