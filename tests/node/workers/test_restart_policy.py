"""How soon a worker gets a new process. The backoff doubles from 0.1 s to 30 s."""

import logging

import pytest

from juneau.supervision.restart_policy import Cause, Ending, plan_restart

CRASH = Ending(Cause.ENDED, "ended with status 1")
SERVED = CRASH._replace(has_served=True)
RELOAD = Ending(Cause.SOURCE_CHANGED, "is outdated", is_orderly=True, has_served=True)


@pytest.mark.parametrize(
    ("ending", "backoff_s", "delay_s", "next_backoff_s", "counter"),
    [
        (CRASH, 0, 0, 0.1, "worker.restarts"),
        (CRASH, 4, 4, 8, "worker.restarts"),
        (CRASH, 30, 30, 30, "worker.restarts"),
        (CRASH._replace(ran_s=600), 4, 4, 8, "worker.restarts"),  # a slow start is no success
        (CRASH._replace(is_orderly=True), 4, 4, 8, "worker.restarts"),
        (SERVED._replace(ran_s=10), 4, 4, 8, "worker.restarts"),
        (SERVED._replace(ran_s=10.1), 4, 0, 0.1, "worker.restarts"),
        (SERVED._replace(is_orderly=True), 4, 0, 0.1, "worker.restarts"),
        (RELOAD, 4, 0, 0.1, "worker.restarts"),
        (RELOAD._replace(has_served=False), 4, 4, 8, "worker.restarts"),
        (CRASH._replace(cause=Cause.SECRET_CHANGED), 4, 0, 0, "worker.new_secret"),
        (CRASH._replace(cause=Cause.NODE_CHANGED), 4, 0, 4, None),
    ],
)
def test_the_delay_and_the_counter(ending, backoff_s, delay_s, next_backoff_s, counter):
    assert plan_restart(ending, backoff_s)[:3] == (delay_s, next_backoff_s, counter)


@pytest.mark.parametrize(
    ("ending", "in_start", "before_serving"),
    [
        (CRASH, False, True),
        (SERVED, False, False),
        (SERVED._replace(was_in_start=True), True, False),
        (RELOAD._replace(was_in_start=True), False, False),
        (CRASH._replace(cause=Cause.SECRET_CHANGED, was_in_start=True), False, False),
    ],
)
def test_which_endings_are_failures_to_start(ending, in_start, before_serving):
    restart = plan_restart(ending, 0)
    assert (restart.has_failed_in_start, restart.has_failed_before_serving) == (in_start, before_serving)


@pytest.mark.parametrize("cause", Cause)
def test_only_an_end_that_nobody_has_asked_for_is_a_warning(cause):
    restart = plan_restart(CRASH._replace(cause=cause), 0.4)
    if cause is Cause.ENDED:
        assert restart.log_level == logging.WARNING
        assert restart.message == " ended with status 1: started again in 0.4 s"
    else:
        assert restart.log_level == logging.INFO
