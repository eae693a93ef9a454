"""Each workload of plain handlers runs on both kinds of server, and the table divides the right figures."""

import pytest

from bench import plain_handlers
from bench.model import BEFORE, JUNEAU, UVLOOP
from bench.plain_handlers import NO_POLLING, WORKLOADS


@pytest.mark.root
@pytest.mark.slow
def test_each_workload_has_a_figure_in_a_worker_and_on_kernel_sockets():
    with plain_handlers.in_worker(NO_POLLING, None) as ours, plain_handlers.on_kernel_sockets() as theirs:
        rows = plain_handlers.measure([ours, theirs], list(WORKLOADS), rounds=1, seconds=0.05)

    beside_streams = "the same download, but with the streams proxy on kernel sockets"
    titles = [*WORKLOADS.values(), "a round trip's elapsed time, median"]
    assert list(rows) == [*titles[:6], beside_streams, *titles[6:]]
    assert rows[beside_streams] == {
        NO_POLLING: rows["1 MB of a download through `relay`"][NO_POLLING],
        UVLOOP: rows["1 MB of a download through a proxy"][UVLOOP],
    }
    for name in (NO_POLLING, UVLOOP):
        assert [len(samples[name]) for samples in rows.values()] == [1] * 11
        assert rows["a message to 200 subscribers"][name][0] > 0


def test_the_table_compares_with_kernel_sockets_and_with_an_earlier_build():
    samples = {UVLOOP: [10], JUNEAU: [30], NO_POLLING: [20]}
    row = "| a request | 10 | 30 | 3.00 (one round) | 20 | 2.00 (one round) |"
    assert plain_handlers.table("compiled", {"a request": samples}).endswith(row)

    samples[BEFORE] = [60]
    assert plain_handlers.table("compiled", {"a request": samples}).endswith(f"{row} 60 | 0.50 (one round) |")
