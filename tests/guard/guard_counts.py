"""Run a workload twice, with the same steps: first to count events and calls, then to count allocations."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Final, NamedTuple

import juneau
from bench.rig.rig import LOOPS, Rig
from bench.rig.runs import Measurement, run
from bench.rig.workloads import Workload
from tests.guard.guard_allocations import Allocated, Allocations

OURS: Final = str(Path(juneau.__file__).parent)


class Counts(NamedTuple):
    """The costs of one GSO packet or packet."""

    reads: float
    """Reads of the TAP queue."""
    empty: float
    """Reads that found no frame."""
    sends: float
    callbacks: float
    """Calls of `call_soon`, without those of the test rig itself."""
    timers: float
    """Calls of `call_later` and `call_at`."""
    calls: float
    """Calls of Python functions in juneau."""
    c_calls: float
    """Calls of C functions by these Python functions."""
    blocks: float
    """Memory blocks allocated."""
    copies: float
    """Bytes in blocks of 16 KiB and more, as a multiple of the payload."""
    kept: float
    """Memory blocks that are still allocated after a unit."""


def measure(make: Callable[[], Workload], loop: str, allocations: Allocations) -> Counts:
    plain, counting = LOOPS[loop]
    events = Events()
    run(counting, make, events)
    blocks = Blocks(allocations, events.iterations)
    with allocations.hooked():
        run(plain, make, blocks)
    work = make()
    per = work.units * work.share
    found = [events.found[name] / per for name in _EVENTS]
    found += [blocks.blocks / per, blocks.large / (per * work.payload), max(0, blocks.kept) / work.units]
    return Counts(*(round(value, 2) for value in found))


_EVENTS: Final = ("reads", "empty", "sends", "callbacks", "timers", "calls", "c_calls")


class Events(Measurement):
    def __init__(self) -> None:
        self.found: Counter[str] = Counter()
        self.iterations: list[int] = []
        """Event loop iterations per exchange. The second run repeats them, without checking for an end."""
        self._ours: dict[object, bool] = {}

    async def exchange(self, rig: Rig, counted: bool) -> None:
        loop = rig.loop
        soon, timers = loop.soon, loop.timers
        if counted:
            sys.setprofile(self._on_event)
        try:
            await rig.run()
        finally:
            sys.setprofile(None)
        self.iterations.append(rig.iterations)
        if counted:
            self.found["reads"] += rig.queue.taken + rig.queue.empty
            self.found["empty"] += rig.queue.empty
            self.found["sends"] += rig.socket.sends
            self.found["callbacks"] += loop.soon - soon - rig.iterations - rig.fires
            self.found["timers"] += loop.timers - timers

    def _on_event(self, frame: FrameType, event: str, _arg: object) -> None:
        if event == "call" and self._is_ours(frame):
            self.found["calls"] += 1
        elif event == "c_call" and self._is_ours(frame):
            self.found["c_calls"] += 1

    def _is_ours(self, frame: FrameType) -> bool:
        code = frame.f_code
        if code not in self._ours:
            self._ours[code] = code.co_filename.startswith(OURS)
        return self._ours[code]


class Blocks(Measurement):
    def __init__(self, allocations: Allocations, iterations: list[int]) -> None:
        self._allocations = allocations
        self._iterations = iter(iterations)
        self._of_none = self._of_iteration = self._of_fire = 0
        self._kept_before = 0
        self.blocks = self.large = self.kept = 0

    async def exchange(self, rig: Rig, counted: bool) -> None:
        iterations = next(self._iterations)
        if not counted:
            await rig.run_again(iterations)
            return
        found = await self._count(rig, iterations)
        own = self._of_none + self._of_iteration * rig.iterations + self._of_fire * rig.fires
        self.blocks += found.blocks - own
        self.large += found.large_bytes

    async def _count(self, rig: Rig, iterations: int) -> Allocated:
        self._allocations.start()
        await rig.run_again(iterations)
        return self._allocations.stop()

    async def before(self, rig: Rig) -> None:
        """Measure the rig's own allocations: per exchange, per loop iteration, per call of the reader."""
        self._of_none = await self._own(rig, 0)
        self._of_iteration = await self._own(rig, 1) - self._of_none
        reader = rig.loop.readers[rig.queue.fds[0]]
        rig.loop.readers[rig.queue.fds[0]] = rig.queue.frames.clear, ()
        self._of_fire = await self._own(rig, 1, b"") - self._of_iteration - self._of_none
        rig.loop.readers[rig.queue.fds[0]] = reader
        self._kept_before = self._allocations.held()

    async def _own(self, rig: Rig, iterations: int, *frames: bytes) -> int:
        found = []
        for _ in range(5):
            rig.queue.frames.extend(frames)
            found.append((await self._count(rig, iterations)).blocks)
        return min(found)

    async def after(self, rig: Rig) -> None:
        self.kept = self._allocations.held() - self._kept_before
