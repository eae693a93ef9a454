"""The CPUs during a measurement: keep them from sleeping, unpin a server, and report stolen time."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

WAKE_UP_LATENCY: Final = Path("/dev/cpu_dma_latency")
"""The kernel's limit on the time that an idle CPU needs to wake up. It holds while the file is open."""
_TIMES: Final = Path("/proc/stat")


@contextmanager
def awake() -> Iterator[bool]:
    """Ask the kernel to let idle CPUs poll. Yield whether it has accepted the request.

    A virtual CPU that sleeps has to wait for the host to run it again, which can take milliseconds. The
    bench would measure that wait instead of the servers.
    """
    with ExitStack() as stack:
        try:
            stack.enter_context(WAKE_UP_LATENCY.open("r+b", buffering=0)).write(bytes(4))
            is_accepted = True
        except OSError as error:
            print(f"bench: idle CPUs will sleep: {error}", file=sys.stderr)
            is_accepted = False
        yield is_accepted


@contextmanager
def unpinned(pids: Iterable[int]) -> Iterator[set[int]]:
    """Let these processes use all CPUs of the bench, and yield those."""
    before, every = {pid: os.sched_getaffinity(pid) for pid in pids}, os.sched_getaffinity(0)
    try:
        for pid in before:
            _set_affinity(pid, every)
        yield every
    finally:
        for pid, cpus in before.items():
            _set_affinity(pid, cpus)


def _set_affinity(pid: int, cpus: set[int]) -> None:
    for thread in os.listdir(f"/proc/{pid}/task"):
        with suppress(ProcessLookupError):
            os.sched_setaffinity(int(thread), cpus)


class Ticks(NamedTuple):
    """The time of all CPUs since the machine started."""

    total: int
    stolen: int
    """The part in which a CPU had work, but the hypervisor ran something else."""

    def stolen_percent_since(self, before: Ticks) -> float:
        return round(100 * (self.stolen - before.stolen) / max(1, self.total - before.total), 1)


def ticks() -> Ticks:
    *others, stolen = map(int, _TIMES.read_text().split()[1:9])
    return Ticks(sum(others) + stolen, stolen)
