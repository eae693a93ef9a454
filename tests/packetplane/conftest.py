"""One packet plane per test module, because loading its BPF programs takes longer than most tests."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.packetplane.plane_harness import world
from tests.packetplane.plane_two_vpcs import TwoVpcs, build


@pytest.fixture(scope="module")
def vpcs() -> Iterator[TwoVpcs]:
    with world() as made:
        yield build(made)
