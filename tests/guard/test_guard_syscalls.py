"""Limits for a lab's system calls per GSO packet, round trip or connection, as strace counts them.

These are upper bounds: the kernel and its scheduler decide how many frames are processed per wake-up.
"""

from __future__ import annotations

import re
import shutil
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from tests.lab.labcli import LabCli, pod

pytestmark = pytest.mark.root

HERE: Final = Path(__file__).parent
CLIENT: Final = HERE / "guard_client.py"
MANIFESTS: Final = """
apiVersion: juneau.loutres.me/v1alpha1
kind: Vpc
metadata: {name: v}
---
apiVersion: juneau.loutres.me/v1alpha1
kind: Subnet
metadata: {name: v}
spec: {vpc: v, cidr: 10.80.0.0/24}
"""
READ: Final = "read"
SENDS: Final = ("write", "writev")
WAITS: Final = ("epoll_wait", "epoll_pwait", "epoll_pwait2")


class Calls(NamedTuple):
    frames: int
    """Reads that returned a frame."""
    empty: int
    sends: int
    waits: int
    others: int


class Limits(NamedTuple):
    """Limits for `Calls`, per GSO packet, round trip or connection."""

    frames: float
    empty: float
    sends: float
    waits: float
    others: float = 0.1
    """Mostly calls that get memory from the kernel."""


COUNT: Final = {"up": 64, "down": 64, "echo": 2_000, "connect": 400, "udp": 1_000}
"""How often the client does it; for `up` and `down` the number of MiB."""
PER_MIB: Final = 16
"""Number of GSO packets per MiB if all of them are full."""
LIMITS: Final = {
    # If frames arrive one by one, each takes a read, an empty read, a send and a wait. On an idle machine, up
    # takes 1.2, 0.3, 0.6, 0.5; down (reads ACKs, sends GSO packets) 0.6, 0.1, 1.1, 0.1; connect 6, 2, 3, 4.
    # Up, malloc gets and returns memory more often if more frames wait at once, as on a busy machine.
    "up": Limits(frames=1.5, empty=1.1, sends=1.1, waits=1.1, others=0.3),
    "down": Limits(frames=1.1, empty=1.1, sends=1.2, waits=1.1),
    "echo": Limits(frames=1.1, empty=1.1, sends=1.1, waits=1.1),
    "connect": Limits(frames=6.6, empty=6.6, sends=3.3, waits=6.6),
    "udp": Limits(frames=1.1, empty=1.1, sends=1.1, waits=1.1),
}
BY_TIMERS: Final = Calls(frames=50, empty=50, sends=250, waits=250, others=250)
"""Allowed in addition, per second: for the worker's heartbeat, and TCP's timers on a busy machine."""


def exceeded(what: str, calls: Calls, count: int, seconds: float = 0) -> dict[str, tuple[float, float]]:
    """Return the calls above their limit, per GSO packet, round trip or connection, as (found, allowed)."""
    units = count * (PER_MIB if what in ("up", "down") else 1)
    rows = zip(Calls._fields, calls, LIMITS[what], BY_TIMERS, strict=True)
    return {field: (n / units, limit) for field, n, limit, more in rows if n > limit * units + more * seconds}


def parse(table: str) -> Calls:
    """Parse the output of `strace -c`: % time, seconds, usecs/call, calls, errors if there were any, name."""
    rows = re.findall(r"^ *[\d.]+ +[\d.]+ +\d+ +(\d+) +(\d*) +(\w+)$", table, re.MULTILINE)
    calls = Counter({name: int(n) for n, _, name in rows if name != "total"})
    empty = sum(int(errors or 0) for _, errors, name in rows if name == READ)
    sends, waits = (sum(calls.pop(name, 0) for name in names) for names in (SENDS, WAITS))
    return Calls(calls.pop(READ, 0) - empty, empty, sends, waits, calls.total())


@contextmanager
def strace(pid: int, found: list[str]) -> Iterator[None]:
    """Trace all threads of `pid` during the body, then append strace's table to `found`."""
    command = ["strace", "-f", "-c", "-p", str(pid)]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as tracing:
        assert tracing.stderr is not None
        try:
            said = tracing.stderr.readline()
            assert "attached" in said, said
            yield
        finally:
            tracing.send_signal(signal.SIGINT)
            found.append(tracing.stderr.read())


class TracedLab:
    """A lab with one Pod."""

    def __init__(self, folder: Path, service: str) -> None:
        self.lab = LabCli(folder)
        self.lab.env |= {"PYTHONPATH": str(HERE.parents[1]), "JUNEAU_BUSY_POLL_US": "0"}
        self.lab.env["JUNEAU_SLOW_SEND_US"] = "999999999"  # strace makes every call slow
        self.lab.up(MANIFESTS + pod("client", "v"), "--service", service)
        self.pid = self.lab.json("lab", "status")["workers"][0]["pid"]

    def calls(self, what: str, count: int) -> tuple[Calls, float]:
        """Return them, and the seconds in which they were made."""
        command = ("lab", "exec", "client", "--", "/usr/bin/python3", str(CLIENT), what, str(count))
        found: list[str] = []
        with self.lab.start(*command, stdin=subprocess.PIPE, stderr=None) as client:
            assert client.stdin is not None
            assert client.stdout is not None
            assert client.stdout.readline() == "ready\n"
            began = time.monotonic()
            with strace(self.pid, found):
                print(file=client.stdin, flush=True)
                assert client.stdout.readline() == "done\n"
            seconds = time.monotonic() - began
            print(file=client.stdin, flush=True)
        print(found[0])  # pytest shows it if the test fails
        return parse(found[0]), seconds

    def down(self) -> None:
        print(self.lab.log())  # it shows why a worker has exited
        self.lab.run("lab", "down")
        assert self.lab.leftovers() == []


@cache
def missing_requirement() -> str:
    """Return why system calls cannot be counted on this machine; empty if they can."""
    if shutil.which("strace") is None:
        return "no strace"
    tried = subprocess.run(["strace", "-c", "true"], capture_output=True, text=True, timeout=60, check=False)
    return tried.stderr.strip() if tried.returncode else ""


@pytest.fixture(autouse=True)
def _strace(require: Callable[[str], None]) -> None:
    require(missing_requirement())


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TracedLab]:
    lab = TracedLab(tmp_path_factory.mktemp("guard"), "bench.rig.workloads:Handlers")
    yield lab
    lab.down()


@pytest.mark.parametrize("what", LIMITS)
def test_system_calls_are_within_the_limits(lab: TracedLab, what: str) -> None:
    calls, seconds = lab.calls(what, COUNT[what])
    assert exceeded(what, calls, COUNT[what], seconds) == {}


def test_wasted_system_calls_are_detected(tmp_path: Path) -> None:
    """The lab reads and sends every batch twice, and makes two more system calls, one of them a wait."""
    wasteful = TracedLab(tmp_path, "tests.guard.guard_wasteful:Handlers")
    try:
        found = exceeded("echo", wasteful.calls("echo", 200)[0], 200)
    finally:
        wasteful.down()
    assert set(found) >= {"empty", "sends", "waits", "others"}
