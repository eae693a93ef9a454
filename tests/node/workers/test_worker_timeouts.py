"""A worker that gets no CPU has more time to answer than one that is blocked."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack
from itertools import count
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from juneau.node.workers import service_process_handle
from juneau.node.workers.service_process_handle import Connection, ProcessHandle
from juneau.supervision import cpu_aware_timeouts, heartbeat
from juneau.worker_protocol import messages
from juneau.worker_protocol.worker_metrics import Resource, Usage
from tests.timing.waiting import WAIT_TIMEOUT_S, wait_until


@pytest.fixture
def short_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cpu_aware_timeouts, "ANSWER_S", 0.05)
    monkeypatch.setattr(cpu_aware_timeouts, "_STEP_S", 0.01)


@pytest.mark.parametrize("blocks", ["import time; time.sleep(600)", "while True: pass"])
async def test_a_blocked_process_uses_up_its_time(short_steps: None, blocks: str):
    never = asyncio.get_running_loop().create_future()
    with subprocess.Popen([sys.executable, "-IS", "-c", blocks]) as process:  # noqa: ASYNC220
        try:
            waiting = cpu_aware_timeouts.why_late(never, process.pid, float("inf"))
            assert await asyncio.wait_for(waiting, WAIT_TIMEOUT_S) == "its event loop is blocked"
        finally:
            process.kill()


async def test_a_starved_process_keeps_its_time(short_steps: None, monkeypatch: pytest.MonkeyPatch):
    answer, looks = asyncio.get_running_loop().create_future(), count()

    def starved(_: int) -> tuple[bool, float]:
        if next(looks) == 20:
            answer.set_result(None)
        return True, 7.0

    monkeypatch.setattr(cpu_aware_timeouts, "_state", starved)
    assert await cpu_aware_timeouts.why_late(answer, 0, WAIT_TIMEOUT_S) == ""


async def test_the_wait_has_a_wall_clock_limit(short_steps: None, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(cpu_aware_timeouts, "_state", lambda _: (True, 7.0))
    never = asyncio.get_running_loop().create_future()
    assert await cpu_aware_timeouts.why_late(never, 0, 0.1) == "it has not responded in 0.1 s"


async def test_a_process_with_heartbeats_is_not_blocked_while_its_response_is_throttled(
    monkeypatch: pytest.MonkeyPatch,
):
    monkeypatch.setattr(cpu_aware_timeouts, "LONGEST_S", WAIT_TIMEOUT_S)
    owner, child = Mock(kill_after_s=600.0, profile=messages.Profile("")), Mock(pid=0)
    # As a long garbage collection in the daemon does. The channel then pauses for 1.9 s.
    owner.on_progress = lambda _: time.sleep(0.8)
    with ExitStack() as resources:
        connection, (channel, beats) = await Connection.open(resources, resources)
        process = ProcessHandle(owner, child, connection, 0, resources)
        beating = asyncio.create_task(send_heartbeats(beats))
        asking = asyncio.create_task(process.channel.ask("status"))
        for report in (("services", []), ("answer", 1, ["row"]), ("answer", 1, None)):
            os.write(channel, messages.packed_json(report))
        try:
            assert await asking == ["row"]
        finally:
            beating.cancel()
            process.ended.cancel()
            await asyncio.wait([beating, process.ended])


async def send_heartbeats(fd: int):
    while True:
        os.write(fd, b"b")
        await asyncio.sleep(heartbeat.BEAT_S)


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


async def test_the_daemon_notices_a_worker_that_is_too_full_to_report(monkeypatch):
    monkeypatch.setattr(service_process_handle, "_MEMORY_CHECK_S", 0)
    with subprocess.Popen(["sleep", "600"]) as child:  # noqa: ASYNC220
        try:
            # Any process has more than this one page.
            process = Mock(child=child, usage={Resource.MEMORY: Usage(Resource.MEMORY, 0, 4096)})
            await asyncio.wait_for(ProcessHandle._watch_memory(process), WAIT_TIMEOUT_S)
        finally:
            child.kill()

    assert process.exhausted.used >= 4096
    process.owner.on_progress.assert_called_once_with(process)


BLOCKING_PROGRAM = """
import asyncio, os, re, signal, sys, time
from juneau.node.workers import heartbeat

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
