"""A node returns memory after many connections have closed, and runs no timer until then."""

from __future__ import annotations

import asyncio
import gc
import os
import subprocess
import sys
import weakref
from typing import Any

import pytest

from bench.scale.fake_kernel import new_plane
from juneau.base import python_gc_tuning
from juneau.base.python_gc_tuning import (
    FIRST_CHECK_S,
    LAST_CHECK_S,
    MANY_CLOSED,
    STILL_CLOSING,
    ClosedConnections,
    rare_collections,
)
from juneau.packetplane import tc_filters
from juneau.supervision.memory_limit import POOL_SIZES
from tests.node.node_fakes import Three, node_of, view_of
from tests.timing.waiting import until


class Loop:
    """An event loop whose only timer runs when the test says so."""

    def __init__(self) -> None:
        self.waiting: list[tuple[float, Any]] = []

    def call_later(self, delay: float, callback: Any) -> Loop:
        self.waiting.append((delay, callback))
        return self

    def cancel(self) -> None:
        self.waiting.clear()

    def run(self) -> float:
        """Run the only timer; returns its delay."""
        ((delay, callback),) = self.waiting
        self.waiting.clear()
        callback()
        return delay


@pytest.fixture
def setup(monkeypatch):
    """A loop, its ClosedConnections, the number of memory blocks in use, and that number at each return."""
    loop, blocks, returned = Loop(), [1_000_000], []
    monkeypatch.setattr(python_gc_tuning.sys, "getallocatedblocks", lambda: blocks[0])
    monkeypatch.setattr(python_gc_tuning, "return_memory", lambda: returned.append(blocks[0]))
    return loop, ClosedConnections(loop), blocks, returned


def close(connections: ClosedConnections, count: int) -> None:
    for _ in range(count):
        connections.add()


def test_few_connections_start_no_timer(setup):
    loop, connections, _, _ = setup
    close(connections, MANY_CLOSED - 1)
    assert not loop.waiting


def test_memory_is_returned_once_most_connections_have_closed(setup):
    loop, connections, blocks, returned = setup
    close(connections, MANY_CLOSED)
    close(connections, STILL_CLOSING)
    loop.run()
    assert not returned, "connections are still closing"
    blocks[0] //= 2
    close(connections, STILL_CLOSING - 1)
    loop.run()
    assert returned == [500_000]


def test_checks_for_late_connections_back_off_and_stop(setup):
    loop, connections, blocks, returned = setup
    close(connections, MANY_CLOSED)
    loop.run()
    blocks[0] //= 2
    waits = [loop.run(), loop.run()]
    assert len(returned) == 1, "no connection has closed since"
    close(connections, 1)
    while loop.waiting:
        waits.append(loop.run())
    assert len(returned) == 2
    assert waits == [FIRST_CHECK_S * 2**n for n in range(len(waits))]
    assert waits[-1] == LAST_CHECK_S
    assert not loop.waiting


def test_no_collection_while_new_connections_replace_closed_ones(setup):
    loop, connections, blocks, returned = setup
    close(connections, MANY_CLOSED)
    loop.run()
    blocks[0] = 990_000
    loop.run()
    assert not returned
    assert not loop.waiting


def test_memory_is_returned_again_after_the_next_many_connections(setup):
    loop, connections, blocks, returned = setup
    for _ in range(2):
        blocks[0] = 1_000_000
        close(connections, MANY_CLOSED)
        blocks[0] = 400_000
        while loop.waiting:
            loop.run()
    assert len(returned) == 2


def test_stop_cancels_the_timer(setup):
    loop, connections, _, _ = setup
    close(connections, MANY_CLOSED)
    connections.stop()
    assert not loop.waiting


def test_collections_skip_objects_that_existed_before():
    class Cycle:
        def __init__(self):
            self.itself = self

    old, before = Cycle(), gc.get_threshold()
    found = weakref.ref(old)
    with rare_collections():
        del old
        gc.collect()
        assert found() is not None
        assert gc.get_threshold()[0] > before[0]
    gc.collect()
    assert (found(), gc.get_threshold()) == (None, before)


async def test_the_timer_of_a_real_loop_returns_memory(setup, monkeypatch):
    _, _, blocks, returned = setup
    monkeypatch.setattr(python_gc_tuning, "FIRST_CHECK_S", 0.001)
    connections = ClosedConnections(asyncio.get_running_loop())
    close(connections, MANY_CLOSED)
    blocks[0] //= 2
    await until(lambda: bool(returned))
    connections.stop()
    assert returned == [500_000]


async def test_cycles_that_a_resync_leaves_do_not_pile_up(maps, monkeypatch):
    class Message:
        pass

    def attached(settings):
        """As pyroute2: cycles, which are still in use when the youngest generation is collected."""
        message = Message()
        message.parent = message
        left.append(weakref.ref(message))
        gc.collect(0)
        return set()

    left = []
    async with node_of(new_plane(maps), Three(), 1) as node:
        monkeypatch.setattr(tc_filters, "attached", attached)
        with rare_collections():
            await node.sync(view_of(1), [])
            assert [message() for message in left] == [None]


TRIMMED = """
import asyncio
from juneau.base import python_gc_tuning as memory
def resident():
    return int(open("/proc/self/statm").read().split()[1])
async def main():
    memory.TRIM_EVERY_S = 0.01
    began = resident()
    buffers = [b"x" * 65_000 for _ in range(500)]
    del buffers[:-1]  # the last one keeps the heap from shrinking
    before = resident()
    trimming = asyncio.create_task(memory.trim_regularly())
    for _ in range(20):
        await asyncio.sleep(memory.TRIM_EVERY_S)
    print((resident() - began) / (before - began))
asyncio.run(main())
"""


def test_the_buffers_of_a_burst_are_returned_although_no_connection_closed():
    assert float(subprocess.check_output([sys.executable, "-c", TRIMMED])) < 0.1


REUSED = """
import asyncio, resource
from juneau.base import python_gc_tuning
def count_page_faults(size=1_000_000):
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    for _ in range(100):
        b"x" * size
    print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
async def main():
    count_page_faults()
    python_gc_tuning.TRIM_EVERY_S = 0.001
    await asyncio.wait([asyncio.create_task(python_gc_tuning.trim_regularly())], timeout=0.05)
    count_page_faults()
with python_gc_tuning.rare_collections():
    asyncio.run(main())
"""


def test_a_large_buffer_is_reused_also_after_the_heap_was_trimmed():
    at_start, after_trim = map(int, subprocess.check_output([sys.executable, "-c", REUSED]).split())
    assert at_start < 1_000  # each of the 100 buffers has 245 pages
    assert after_trim < 1_000


THREADS = """
import threading
from juneau.base.python_gc_tuning import rare_collections
from juneau.supervision.memory_limit import MemoryLimit
def work():
    try:
        [bytes(1_000_000) for _ in range(5)]
    finally:
        has_worked.release()
    threading.Event().wait()
has_worked = threading.Semaphore(0)
limit = MemoryLimit(1 << 30, most_threads=100)
with rare_collections():
    before = limit.used_bytes()
    for _ in range(100):
        threading.Thread(target=work, daemon=True).start()
        has_worked.acquire()
    print((limit.used_bytes() - before) >> 20)
"""


def test_buffers_that_threads_have_freed_do_not_count_towards_a_workers_limit():
    used_mib = int(subprocess.check_output([sys.executable, "-c", THREADS], env=os.environ | POOL_SIZES))
    assert used_mib < 50  # 25 for the stacks; buffers from the heap would add 5 for each of 16 arenas
