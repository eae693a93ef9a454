"""Plant a defect in PySyncObj, and let examples/raft find it: `python -m tests.foreign.raft`."""

from __future__ import annotations

import logging
import runpy
import sys
from pathlib import Path
from types import SimpleNamespace

from hypothesis import given, settings

example = SimpleNamespace(**runpy.run_path(str(Path(__file__).parents[2] / "examples/raft/test_raft.py")))
MOST_FAULTS = 3


class Hasty(example.Log):
    """As the leader, it considers a command replicated before any follower has it."""

    def _onTick(self, wait):
        matched = self._SyncObj__raftMatchIndex
        matched.update(dict.fromkeys(matched, self._SyncObj__getCurrentLogIndex()))
        super()._onTick(wait)


def main() -> int:
    logging.disable(logging.CRITICAL)
    tried = []

    @settings(example.search, max_examples=500, database=None)
    @given(example.schedules)
    def search(schedule):
        tried.append(schedule)
        with example.after(schedule, Hasty) as cluster:
            assert cluster.lost == {}

    try:
        search()
    except AssertionError as error:
        print(f"raft: planted defect found and shrunk in {len(tried)} runs: {error}\n{error.__notes__[0]}")
        return int(not 0 < len(tried[-1]) <= MOST_FAULTS)
    print(f"raft: the planted defect is NOT found in {len(tried)} runs")
    return 1


if __name__ == "__main__":
    sys.exit(main())
