"""The measurement of `idle-wakeups` and `idle-cpu`."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from bench.model import Peer
from bench.workloads import idle
from tests.timing.waiting import wait_until

SERVER = """
import sys, time
for seconds in sys.stdin:
    end = time.process_time() + float(seconds)
    while time.process_time() < end:
        pass
    print(flush=True)
"""


@pytest.fixture
def measure(monkeypatch: pytest.MonkeyPatch):
    """Measure a server that wakes up once for each of `requests`, and works for that many seconds."""
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-Sc", SERVER], stdin=pipe, stdout=pipe, text=True) as server:
        call = Path(f"/proc/{server.pid}/syscall")

        def ask(requests: list[float]) -> None:
            for seconds in requests:
                print(seconds, file=server.stdin, flush=True)
                server.stdout.readline()
                wait_until(lambda: call.read_text().split()[1:2] == ["0x0"])  # it sleeps, and reads stdin

        def measure(requests: list[float], *others: int) -> tuple[float, int]:
            monkeypatch.setattr(idle, "time", SimpleNamespace(sleep=lambda _: ask(requests)))
            return idle._quiet(Peer(name="p", address="", ports={}, pids=lambda: [*others, server.pid]))

        ask([0])
        yield measure


def test_a_server_that_sleeps_costs_nothing(measure):
    assert measure([]) == (0, 0)


def test_wakeups_are_counted(measure):
    cpu_ms, wakeups = measure([0] * 20)
    assert cpu_ms > 0
    assert 20 <= wakeups < 40


def test_wakeups_of_processes_without_the_connections_are_not_counted(measure):
    _, wakeups = measure([0.002] * 20, os.getpid())  # this process waits for each answer
    assert 20 <= wakeups < 40


def test_work_is_cpu_time_and_no_wakeup(measure):
    cpu_ms, wakeups = measure([0.05])
    assert 49 < cpu_ms < 5_000
    assert wakeups < 20
