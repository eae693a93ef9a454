"""The limits in guard_limits.py detect waste: each test patches juneau to waste one thing."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from typing import Any, TypeAlias

import pytest

from bench.rig.workloads import WORKLOADS
from juneau.netstack.aio.io_scheduler import Scheduler
from juneau.netstack.types import TxPacket
from juneau.packetplane.io.dispatcher import Dispatcher
from juneau.packetplane.io.sender import Sender
from juneau.services.packages import foreign_service_id
from tests.guard.guard_allocations import Allocations
from tests.guard.guard_counts import measure
from tests.guard.guard_limits import exceeded

Patch: TypeAlias = Callable[[pytest.MonkeyPatch], None]
"""Makes juneau waste something."""

OBJECTS = 50 if sys.version_info < (3, 14) else 100
"""The limits are those of Python 3.11. Later versions allocate less, so more waste fits below them."""

_leaked: list[object] = []


def in_settle(action: Callable[[Scheduler], object]) -> Patch:
    """Call `action` after each batch of packets."""
    settle = Scheduler.settle

    def wasteful(self: Scheduler) -> None:
        settle(self)
        action(self)

    return lambda patch: patch.setattr(Scheduler, "settle", wasteful)


def reads_twice(patch: pytest.MonkeyPatch) -> None:
    read_batch = Dispatcher.read_batch

    def wasteful(self: Dispatcher, read: Any, budget: int) -> int:
        return read_batch(self, read, budget) + read_batch(self, read, budget)

    patch.setattr(Dispatcher, "read_batch", wasteful)


def sends_twice(patch: pytest.MonkeyPatch) -> None:
    send = Sender.send

    def wasteful(self: Sender, packets: list[TxPacket]) -> None:
        send(self, packets)
        send(self, packets)

    patch.setattr(Sender, "send", wasteful)


def copies_received_frames(patch: pytest.MonkeyPatch) -> None:
    read_batch = Dispatcher.read_batch

    def wasteful(self: Dispatcher, read: Any, budget: int) -> int:
        return read_batch(
            self, lambda: None if (frame := read()) is None else b"".join((b"", frame, b"")), budget
        )

    patch.setattr(Dispatcher, "read_batch", wasteful)


def copies_sent_payload(patch: pytest.MonkeyPatch) -> None:
    send = Sender.send

    def wasteful(self: Sender, packets: list[TxPacket]) -> None:
        send(self, [packet._replace(payload=(b"".join((*packet.payload, b"")),)) for packet in packets])

    patch.setattr(Sender, "send", wasteful)


def do_nothing() -> None: ...


def call_functions(_: Scheduler) -> None:
    for _ in range(20):
        foreign_service_id("x")  # a Python function that calls two C functions


WASTE = {
    "empty reads": ("1-byte round trip", "empty", reads_twice),
    "reads": ("1-byte round trip", "reads", reads_twice),
    "an ACK sent twice": ("GSO packet up, streams", "sends", sends_twice),
    "a datagram sent twice": ("datagram echo", "sends", sends_twice),
    "a callback": ("GSO packet up, Protocol", "callbacks", in_settle(lambda s: s.loop.call_soon(do_nothing))),
    "a timer": (
        "1-byte round trip",
        "timers",
        in_settle(lambda s: s.loop.call_later(9, do_nothing).cancel()),
    ),
    "calls": ("DNS cached answer", "calls", in_settle(call_functions)),
    "C calls": (
        "DNS cached answer",
        "c_calls",
        in_settle(call_functions),
    ),
    "objects": ("datagram echo", "blocks", in_settle(lambda _: [object() for _ in range(OBJECTS)])),
    "a leak": ("datagram echo", "kept", in_settle(lambda _: _leaked.append(object()))),
    "a copy of received data": ("GSO packet up, Protocol", "copies", copies_received_frames),
    "a copy of received data, streams": ("GSO packet up, streams", "copies", copies_received_frames),
    "a copy of sent data": ("GSO packet down, streams", "copies", copies_sent_payload),
}


@pytest.mark.parametrize("waste", WASTE)
def test_waste_is_detected(waste: str, allocations: Allocations, monkeypatch: pytest.MonkeyPatch) -> None:
    name, field, patch = WASTE[waste]
    patch(monkeypatch)
    found = exceeded(name, measure(WORKLOADS[name], "uvloop", allocations))
    _leaked.clear()
    assert field in found, f"only these limits were exceeded: {found}"


def test_what_another_thread_allocates_is_no_waste(allocations: Allocations) -> None:
    other = threading.Thread(target=lambda: _leaked.extend(object() for _ in range(10_000)))
    with allocations.hooked():
        before = allocations.held()
        allocations.start()
        other.start()
        other.join()
        blocks, kept = allocations.stop().blocks, allocations.held() - before
    _leaked.clear()
    assert max(blocks, kept) < 1_000
