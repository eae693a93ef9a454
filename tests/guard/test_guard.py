"""Limits for the cost of a GSO packet or a small packet: counts instead of times, the same on any machine.

`python -m tests.guard.test_guard` measures again and prints the table MEASURED of `guard_limits.py`. Lower
its values if a change makes something cheaper. Raise a value only with a reason in the commit message.
"""

from __future__ import annotations

import json
import sys
import tempfile
from pathlib import Path

import pytest

from bench.rig.rig import LOOPS
from bench.rig.workloads import WORKLOADS
from tests.guard.guard_allocations import Allocations, build, missing_requirement
from tests.guard.guard_counts import measure
from tests.guard.guard_limits import exceeded


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("name", WORKLOADS)
def test_the_cost_is_within_the_limits(name: str, loop: str, allocations: Allocations) -> None:
    assert exceeded(name, measure(WORKLOADS[name], loop, allocations)) == {}


@pytest.mark.parametrize("name", ["GSO packet up, streams", "connect-request-close"])
def test_two_measurements_agree(name: str, allocations: Allocations) -> None:
    first, again = (measure(WORKLOADS[name], "uvloop", allocations) for _ in range(2))
    assert again[:-3] == first[:-3]
    assert again[-3:] == pytest.approx(first[-3:], rel=0.01, abs=0.1)


def print_table() -> None:
    with tempfile.TemporaryDirectory() as folder:
        allocations = Allocations(build(Path(folder)))
        for name in WORKLOADS:
            both = [measure(WORKLOADS[name], loop, allocations) for loop in LOOPS]
            *row, _kept = [max(pair) for pair in zip(*both, strict=True)]
            print(f"    {json.dumps(name):33}: ({','.join(f'{value:6g}' for value in row)}),")


if __name__ == "__main__":
    sys.exit(missing_requirement() or print_table())
