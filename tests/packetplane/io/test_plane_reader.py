"""When the event loop polls for more frames, and when it sleeps."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from itertools import chain, repeat
from typing import Any

import pytest

from juneau.netstack.aio.io_scheduler import QUIET_STEPS
from juneau.packetplane.io import reader as module
from juneau.packetplane.io.reader import TapReader
from juneau.packetplane.types import PlaneSettings
from tests.packetplane.io import dispatcher_rig

BUSY_POLL_US = 50


class Rig:
    """A reader with fake TAP, dispatcher, event loop and clock. Each batch has one frame."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, busy_poll_us: int) -> None:
        self.now = 1_000_000
        self.last_bytes = 80
        self.reads_made: list[str] = []
        self.soon: list[Callable[[], None]] = []
        self.fire: Callable[[], None] = lambda: None
        monkeypatch.setattr(module, "monotonic_us", lambda: self.now)
        settings = PlaneSettings(busy_poll_us=busy_poll_us)
        self.reader = TapReader(self, self, settings, Counter(), lambda _: None)  # type: ignore[arg-type]
        self.reader.start(self)  # type: ignore[arg-type]

        # The link is in steady use.
        for _ in range(1 + QUIET_STEPS):
            self.frame(after_us=1_000)

    # Methods of the fake TAP, dispatcher and event loop.
    fds = (7,)

    def reads(self) -> list[tuple[int, Any]]:
        return [(7, None)]

    def read_batch(self, read: object, budget: int) -> int:
        self.reads_made.append("batch")
        return 1

    def read_one(self, read: object) -> int:
        self.reads_made.append("one")
        return 1

    def add_reader(self, fd: int, callback: Callable[..., None], *args: Any) -> None:
        self.fire = lambda: callback(*args)

    def remove_reader(self, fd: int) -> None: ...

    def call_soon(self, callback: Callable[[], None]) -> None:
        self.soon.append(callback)

    def frame(self, after_us: int) -> None:
        self.now += after_us
        self.fire()

    def iterations_until_asleep(self, us_each: int) -> int:
        iterations = 0
        while self.soon:
            self.now += us_each
            self.soon.pop()()
            assert len(self.soon) <= 1
            iterations += 1
            assert iterations < 1_000
        return iterations


@pytest.fixture
def rig(monkeypatch: pytest.MonkeyPatch) -> Rig:
    return Rig(monkeypatch, BUSY_POLL_US)


@pytest.mark.interpreted
def test_the_loop_sleeps_after_infrequent_frames(rig: Rig) -> None:
    for _ in range(5):
        rig.frame(after_us=1_000)
        assert not rig.soon


@pytest.mark.interpreted
def test_the_loop_polls_after_frames_in_quick_succession(rig: Rig) -> None:
    rig.frame(after_us=1_000)
    rig.frame(after_us=60)
    assert rig.iterations_until_asleep(us_each=2) == BUSY_POLL_US // 2


@pytest.mark.interpreted
def test_the_loop_sleeps_after_the_frames_of_a_single_request(rig: Rig) -> None:
    for _ in range(5):
        rig.frame(after_us=20_000)  # the SYN
        for _ in ("ACK", "request", "ACK", "FIN", "ACK"):
            rig.frame(after_us=60)
        assert not rig.soon


@pytest.mark.interpreted
def test_each_frame_extends_the_polling(rig: Rig) -> None:
    rig.frame(after_us=1_000)
    for _ in range(20):
        rig.frame(after_us=40)
        assert len(rig.soon) == 1
    assert rig.iterations_until_asleep(us_each=10) == 5


@pytest.mark.interpreted
def test_the_loop_sleeps_after_gso_packets(rig: Rig) -> None:
    rig.last_bytes = 65_000
    for _ in range(5):
        rig.frame(after_us=10)
        assert not rig.soon


@pytest.mark.interpreted
def test_a_stopped_reader_ends_the_polling(rig: Rig) -> None:
    rig.frame(after_us=1_000)
    rig.frame(after_us=10)
    rig.reader.stop()
    assert rig.iterations_until_asleep(us_each=1) == 1


@pytest.mark.interpreted
def test_busy_poll_us_0_turns_polling_off(monkeypatch: pytest.MonkeyPatch) -> None:
    rig = Rig(monkeypatch, busy_poll_us=0)
    for _ in range(5):
        rig.frame(after_us=10)
        assert not rig.soon


@pytest.mark.interpreted
@pytest.mark.parametrize(("iterations", "expected"), [(1, "batch"), (2, "one"), (BUSY_POLL_US, "batch")])
def test_a_frame_that_polling_finds_is_read_alone(rig: Rig, iterations: int, expected: str) -> None:
    """Not if frames wait in every event loop iteration, and not after the loop has slept."""
    rig.frame(after_us=1_000)
    rig.frame(after_us=10)
    for _ in range(iterations):
        rig.now += 1
        rig.soon.pop()()
    rig.frame(after_us=1)
    rig.frame(after_us=1)
    assert rig.reads_made[-2:] == [expected, "batch"]


# After a delay


class QueuesRig:
    """A reader with a real dispatcher. Each queue is an iterator of frames, and a read takes 10 µs."""

    def __init__(self, monkeypatch, *queues):
        self.now = 0
        self.queues = queues
        self.plane = dispatcher_rig.Rig()
        monkeypatch.setattr(module, "monotonic_us", lambda: self.now)
        self.reader = TapReader(self, self.plane.dispatcher, PlaneSettings(), Counter(), lambda _: None)

    def reads(self):
        return [(fd, partial(self._read, queue)) for fd, queue in enumerate(self.queues)]

    def _read(self, queue):
        self.now += 10
        return next(queue, None)

    def add_reader(self, *_): ...

    def frames_after_a_delay(self, limit_s):
        self.reader.start(self)
        self.reader.read_queued(limit_s)
        return [len(stack.got) for stack in self.plane.stacks.values()]


FIRST, SECOND = dispatcher_rig.frame(dispatcher_rig.ONE, 5), dispatcher_rig.frame(dispatcher_rig.OTHER, 6)


@pytest.mark.interpreted
def test_frames_that_arrive_after_a_queue_was_empty_are_not_waited_for(monkeypatch):
    rig = QueuesRig(monkeypatch, iter([FIRST] * 1_000), chain([SECOND] * 3, [None], repeat(SECOND)))
    assert rig.frames_after_a_delay(limit_s=1) == [1_000, 3]


@pytest.mark.interpreted
def test_a_flooded_queue_is_read_only_for_as_many_frames_as_it_holds(monkeypatch):
    rig = QueuesRig(monkeypatch, repeat(FIRST), iter([SECOND] * 2_500))
    assert rig.frames_after_a_delay(limit_s=1) == [2_560, 2_500]  # 40 whole batches of 64 frames


@pytest.mark.interpreted
def test_the_queues_share_the_time_limit(monkeypatch):
    rig = QueuesRig(monkeypatch, repeat(FIRST), iter([SECOND] * 100))
    assert rig.frames_after_a_delay(limit_s=0.005) == [448, 100]  # the seventh batch ends after 5.5 ms


@pytest.mark.interpreted
def test_a_tap_that_is_not_served_yet_is_not_read(monkeypatch):
    rig = QueuesRig(monkeypatch, iter([FIRST]))
    rig.reader.read_queued(1)
    assert not rig.plane.stacks[1].got
