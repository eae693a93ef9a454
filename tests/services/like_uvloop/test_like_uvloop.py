"""A program gets the same results, within the same bound on memory, on plain uvloop and in throttled VPCs."""

import zlib

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.harness.example_counts import scaled
from tests.services.like_uvloop.clients import CLIENTS
from tests.services.like_uvloop.programs import (
    BLOCK,
    BODY,
    BusyTask,
    Job,
    run_in_throttled_vpcs,
    run_on_plain_uvloop,
)

pytestmark = pytest.mark.slow

MAX_BYTES = 384 * 1024
"""Linux doubles the sizes that we set, so both sockets hold 96 KiB, and the server has one more block: less
than 128 KiB. A client holds at most two reads of that size.
"""

VPCS = st.sampled_from([0, 1])
JOBS = st.builds(
    Job,
    client=st.sampled_from(CLIENTS),
    vpc=VPCS,
    blocks=st.sampled_from([1, 5, 96]),  # the largest body is four times MAX_BYTES
    ending=st.sampled_from(["close", "timeout", "cancel"]),
    turns=st.sampled_from([0, 0.1, 1, 8]),
    uses_lock=st.booleans(),
    timers=st.lists(st.tuples(st.integers(1, 5), st.booleans()), max_size=4).map(tuple),
)
BUSY_TASKS = st.builds(BusyTask, vpc=VPCS, turns=st.sampled_from([2, 8]), uses_lock=st.booleans())


def compare(jobs, busy_tasks):
    plain = run_on_plain_uvloop(jobs, busy_tasks)
    throttled = run_in_throttled_vpcs(jobs, busy_tasks)

    for job, on_uvloop, in_vpc in zip(jobs, plain, throttled, strict=True):
        assert on_uvloop.ending == job.ending
        assert on_uvloop.checksum == zlib.crc32(BODY[: job.blocks * BLOCK])
        assert on_uvloop.peak_bytes <= MAX_BYTES

        assert in_vpc == on_uvloop
        assert in_vpc.peak_bytes <= MAX_BYTES


@pytest.mark.parametrize("client", CLIENTS)
def test_a_long_download_beside_busy_tasks(client):
    compare([Job(client)], [BusyTask()] * 8)


@settings(max_examples=scaled(100))
@given(st.lists(JOBS, min_size=1, max_size=4), st.lists(BUSY_TASKS, min_size=1, max_size=8))
def test_a_drawn_program(jobs, busy_tasks):
    compare(jobs, busy_tasks)
