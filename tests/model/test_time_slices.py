"""All tasks of a loop share one time budget for each loop iteration."""

import asyncio
from collections import Counter

import pytest

from juneau.model import time_slices


@pytest.mark.parametrize("tasks", [1, 20])
async def test_an_iteration_has_the_steps_of_one_budget_and_one_more_for_each_task(monkeypatch, tasks):
    """The clock counts steps."""
    steps, turn = Counter(), 0
    monkeypatch.setattr(time_slices, "perf_counter", steps.total)
    monkeypatch.setattr(time_slices, "BUDGET_S", 50)

    async def work():
        async for _ in time_slices.paced(range(1000 // tasks)):
            steps[turn] += 1

    working = asyncio.gather(*(work() for _ in range(tasks)))
    while not working.done():
        turn += 1
        await asyncio.sleep(0)
    assert steps.total() == 1000
    assert 50 <= max(steps.values()) <= 50 + tasks
