"""A test that waits in vain fails, and says for what it has waited."""

from __future__ import annotations

import pytest

from tests.timing.waiting import until, wait_until, wait_until_gone


def test_the_first_true_value_is_returned():
    assert wait_until(iter([0, None, "found", "later"]).__next__) == "found"


def test_the_failure_shows_the_condition():
    with pytest.raises(AssertionError, match=r"not true within 0.01 s: .*1 > 2"):
        wait_until(lambda: 1 > 2, 0.01)


def test_the_failure_shows_what_is_left():
    wait_until_gone(iter([["a", "b"], ["b"], []]).__next__)
    with pytest.raises(AssertionError, match=r"left after 0.01 s: \['b'\]"):
        wait_until_gone(lambda: ["b"], 0.01)


async def test_a_coroutine_is_awaited_and_not_taken_for_true():
    values = iter([0, None, "found"])

    async def ask():
        return next(values, None)

    assert await until(ask) == "found"
    with pytest.raises(AssertionError, match="not true within"):
        await until(ask, 0.01)
