"""A worker that gets no CPU has more time to answer than one that is blocked."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from contextlib import ExitStack
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from juneau.supervision import cpu_aware_timeouts, heartbeat, supervised_process
from juneau.supervision.supervised_process import SupervisedProcess
from juneau.worker_protocol.attachment import ProcessStatus
from juneau.worker_protocol.worker_metrics import Resource, Usage
from tests.timing import waiting
from tests.timing.waiting import WAIT_TIMEOUT_S, wait_until


async def silences(pid, until):
    """Return what `heartbeat.watch` says of a process that sends no heartbeat, until `until` accepts that."""
    said = []
    with ExitStack() as pipe:
        beats, _ = heartbeat.open_pipe(pipe, pipe)
        watching = asyncio.create_task(
            heartbeat.watch("a", beats, pid, 600, print, set_silent=lambda *both: said.append(both))
        )
        await waiting.until(lambda: until(said))
        watching.cancel()
    return said


@pytest.fixture
def short_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(heartbeat, "BLOCKED_S", 0.05)
    monkeypatch.setattr(heartbeat, "BEAT_S", 0.01)


@pytest.mark.parametrize("blocks", ["import time; time.sleep(600)", "while True: pass"])
async def test_a_blocked_process_uses_up_its_time(short_steps: None, blocks: str):
    with subprocess.Popen([sys.executable, "-IS", "-c", blocks]) as process:  # noqa: ASYNC220
        try:
            assert (await silences(process.pid, lambda said: (True, True) in said))[-1] == (True, True)
        finally:
            process.kill()


async def test_a_starved_process_is_silent_but_not_blocked(
    short_steps: None, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(cpu_aware_timeouts, "_state", lambda _: (True, 7.0))
    assert set(await silences(0, lambda said: len(said) > 20)) == {(True, False)}


def test_a_stopped_process_counts_as_starved():
    with subprocess.Popen(["sleep", "600"]) as process:
        try:
            wait_until(lambda: not cpu_aware_timeouts._state(process.pid)[0])
            process.send_signal(signal.SIGSTOP)
            os.waitpid(process.pid, os.WUNTRACED)
            assert cpu_aware_timeouts._state(process.pid)[0]
        finally:
            process.kill()


@pytest.mark.parametrize(
    ("state", "seconds"),
    [
        pytest.param(lambda now: (False, 7.0), 10, id="asleep"),
        pytest.param(lambda now: (True, now), 10, id="computing"),
        pytest.param(lambda now: (True, now / 2), 20, id="with half a CPU"),
        pytest.param(lambda now: (True, 7.0), 30, id="without a CPU"),
    ],
)
def test_the_heartbeat_timeout(monkeypatch: pytest.MonkeyPatch, state, seconds):
    now = 0
    monkeypatch.setattr(cpu_aware_timeouts, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(cpu_aware_timeouts, "_state", lambda _: state(now))
    silence = cpu_aware_timeouts.HeartbeatTimeout(0, allowed_s=10)
    for now in range(1, seconds + 2):
        assert silence.is_too_long(1) == (now > seconds)


async def test_a_stopped_process_can_count_as_blocked(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(cpu_aware_timeouts, "_WITHOUT_CPU_S", float("inf"))
    monkeypatch.setattr(heartbeat, "BEAT_S", 0.01)
    with subprocess.Popen(["sh", "-c", "printf b; kill -STOP $$"], stdout=subprocess.PIPE) as process:  # noqa: ASYNC220
        try:
            wait_until(lambda: cpu_aware_timeouts.is_stopped(process.pid))
            os.set_blocking(beats := process.stdout.fileno(), False)
            events = []
            watching = heartbeat.watch("a", beats, process.pid, 0.05, events.append, kills_stopped=True)
            await asyncio.wait_for(watching, WAIT_TIMEOUT_S)
            assert events[-1] == "worker.killed"
        finally:
            process.kill()


@pytest.mark.parametrize(
    ("beats", "max_busy_s", "killed_after_s"),
    [(b"b", 300, 70), (b"b", 30, 40), (b"s600b", 30, 40), (b"bs1", 30, 40)],
)
async def test_task_switches_delay_the_kill_of_a_busy_worker(monkeypatch, beats, max_busy_s, killed_after_s):
    """It sends one heartbeat, goes from task to task for 60 s, and then hangs. The timeout is 10 s."""
    now = 0.0

    async def sleep(seconds):
        nonlocal now
        now += seconds

    def read(*_):
        if now == heartbeat.BEAT_S:
            return beats  # a start that has ended, or whose time is almost over, changes nothing
        return heartbeat._BUSY if now <= 60 else b""

    monkeypatch.setattr(heartbeat, "MAX_BUSY_S", max_busy_s)
    monkeypatch.setattr(heartbeat, "asyncio", SimpleNamespace(sleep=sleep))
    monkeypatch.setattr(heartbeat, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(heartbeat, "os", SimpleNamespace(read=read))
    events = []

    await heartbeat.watch("a", 0, 0, 10, events.append)

    assert (now, events) == (killed_after_s, ["worker.blocked", "worker.killed"])


async def test_the_parent_notices_a_worker_that_is_too_full_to_report(monkeypatch):
    monkeypatch.setattr(supervised_process, "_MEMORY_CHECK_S", 0)
    with subprocess.Popen(["sleep", "600"]) as child:  # noqa: ASYNC220
        try:
            # Any process has more than this one page.
            process = Mock(child=child, status=ProcessStatus(usage=(Usage(Resource.MEMORY, 0, 4096),)))
            await asyncio.wait_for(SupervisedProcess._watch_memory(process), WAIT_TIMEOUT_S)
        finally:
            child.kill()

    assert process.exhausted.used >= 4096
    process.parent.on_change.assert_called_once_with(process)


BLOCKING_PROGRAM = """
import asyncio, os, re, signal, sys, time
from juneau.supervision import heartbeat

signal.alarm(30)
heartbeat.BLOCKED_S = 0.05

def recurse(depth):
    return depth and recurse(depth - 1)

def culprit():
    while True:
        exec(sys.argv[1])

async def main():
    beating = asyncio.create_task(heartbeat.Heartbeat(os.open(os.devnull, os.O_WRONLY)).run())
    await asyncio.sleep(0)
    culprit()

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize("code", ["time.sleep(60)", "recurse(20)", "re.match('(a+)+b', 'a' * 99)"])
def test_a_blocked_process_shows_where_and_goes_on(code):
    command = [sys.executable, "-c", BLOCKING_PROGRAM, code]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert any(line.endswith("in culprit\n") for line in process.stderr)
        finally:
            process.kill()
    assert process.returncode == -signal.SIGKILL
