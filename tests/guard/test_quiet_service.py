"""A service with few requests is woken only by packets."""

from __future__ import annotations

import pytest

from bench.rig import runs, workloads
from bench.rig.rig import EXCHANGE_US, CountingAsyncioLoop


class Paced(workloads.Workload):
    units = 25
    warm_up = 20

    def __init__(self, pause_ms, acks_at_once):
        super().__init__()
        self._pause_ms = pause_ms
        self._acks_at_once = acks_at_once

    def start(self):
        yield from self.client.connect()
        self.client.receive((yield [self.client.segment(b"echo\n", "PA")]))

    def unit(self):
        assert self.client.receive((yield [self.client.segment(b"x" * 64, "PA")]))
        if self._acks_at_once:
            assert not (yield [self.client.segment()])
        for _ in range(self._pause_ms * 1000 // EXCHANGE_US):
            assert not (yield [])


class Wakeups(runs.Measurement):
    count = 0

    async def exchange(self, rig, counted):
        if counted and any(timer.when <= rig.loop.time() for timer in rig.loop._armed):
            self.count += 1
        await rig.run()


# With 20 ms, Linux delays its ACK until the next request.
@pytest.mark.parametrize(("pause_ms", "acks_at_once"), [(100, True), (20, True), (20, False)])
def test_no_timer_fires_between_requests(pause_ms, acks_at_once):
    wakeups = Wakeups()
    runs.run(CountingAsyncioLoop, lambda: Paced(pause_ms, acks_at_once), wakeups)
    assert wakeups.count == 0
