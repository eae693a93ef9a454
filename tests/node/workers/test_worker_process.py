"""A worker's side of the channel to the node daemon."""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import uvloop

from juneau.packetplane import PlaneSettings
from juneau.supervision.config import Sandbox, WorkerConfig
from juneau.worker.process.process import WorkerProcess
from juneau.worker.reload import Sources


@pytest.mark.parametrize("factory", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_a_worker_exits_cleanly_after_the_daemon_has_exited(factory: Any) -> None:
    """It may be in the middle of a response."""

    async def answer(tap: socket.socket) -> None:
        ours, daemon = socket.socketpair()
        daemon.close()
        _, channel = await asyncio.open_unix_connection(sock=ours)
        config = WorkerConfig(None, Sandbox(0, Path()), PlaneSettings(), {}, (tap.fileno(),))
        process = WorkerProcess(config, [])
        process.attach(channel)
        with suppress(ConnectionError):
            await channel.wait_closed()  # the first message has failed
        await process.handle(("ask", 1, "status", ()))
        await process.close()
        await process._send_last_counters()
        assert channel.transport.get_write_buffer_size() == 0

    with asyncio.Runner(loop_factory=factory) as runner, socket.socket(socket.AF_UNIX) as tap:
        runner.run(answer(tap))


@pytest.mark.parametrize(("saved_s", "is_noticed"), [(-60, False), (0, True), (3600, False)])
def test_a_module_that_is_saved_while_the_services_load_is_noticed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, saved_s: int, is_noticed: bool
) -> None:
    """A time in the future, from another machine's clock, must not reload the worker again and again."""
    changed, file = Sources([tmp_path], []).changed, tmp_path / "helper.py"
    file.touch()
    os.utime(file, ns=(0, time.time_ns() + saved_s * 10**9))
    monkeypatch.setitem(sys.modules, "helper", SimpleNamespace(__file__=str(file)))
    assert [changed(), changed()] == [is_noticed, False]


@pytest.mark.slow
def test_breakpoint_without_a_terminal_warns_and_goes_on(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PYTHONBREAKPOINT", raising=False)
    program = (
        f"from {WorkerProcess.__module__} import _debug_with\n_debug_with(None)\nbreakpoint()\nprint('done')"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], stdin=subprocess.DEVNULL, capture_output=True, text=True, check=True
    )
    assert done.stdout == "done\n"
    assert "breakpoint() at <string>:3 is skipped: no terminal" in done.stderr
