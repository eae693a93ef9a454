"""What the searches of examples/raft have found, as regression tests. `make foreign` repeats the searches."""

import pytest

from juneau.testing.network import Crash, Delay, Partition, Schedule
from tests.foreign.raft import Hasty, example

pytestmark = example.pytestmark


def test_pysyncobj_keeps_its_promise_where_the_planted_defect_breaks_it():
    schedule = Schedule(Partition("a", ["b", "c"], at=2, until=5), Crash("b", at=6, until=7))
    with example.after(schedule) as cluster:
        assert len(cluster.answers[example.FAIL_REASON.SUCCESS]) > 20
        assert cluster.lost == {}
    with (
        pytest.raises(AssertionError, match="have applied different commands"),
        example.after(schedule, Hasty),
    ):
        pass


def test_pysyncobj_applies_a_command_after_it_has_reported_that_it_would_not():
    with example.after(Schedule(Partition("a", "b", at=2.0, until=3.2))) as cluster:
        failed = cluster.answers[example.FAIL_REASON.LEADER_CHANGED]
        assert {name for name, items in cluster.lists.items() if failed & {*items}} == {"a", "b", "c"}


def test_a_command_that_is_confirmed_as_the_run_ends_is_not_lost():
    with example.after(Schedule(Delay(["b", "c"], "a", at=8.72, until=8.8, ms=2000))) as cluster:
        assert cluster.missing()
        assert cluster.lost == {}
