"""Run a lab in this process: lock, log file, signals, and tear-down in any case."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from juneau.base import log_levels, python_gc_tuning
from juneau.lab.lab import Lab
from juneau.lab.settings import LabSettings
from juneau.lab.state import LabBusy, LabError, StateDir, command
from juneau.lab.teardown import sweep_crashed
from juneau.linux.capabilities import missing_privilege

_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_BLOCKED_S: Final = 1.0
"""The seconds that a signal may stay unhandled before the event loop counts as blocked. A further signal then
takes the lab down by force.
"""


def run(lab: Lab, main: Callable[[Lab], Awaitable[int]]) -> int:
    """Bring `lab` up, run `main`, and tear the lab down. Return the exit status that `main` returns.

    The first SIGINT, SIGTERM or SIGHUP cancels the start or `main`. The status is then 0 if the lab was
    ready, and otherwise 128 plus the signal's number. Signals during the tear-down are ignored. If the event
    loop is blocked, a second signal ends the lab by force. Raise LabError if a lab of this name is up
    already, if privileges are missing, or if the lab cannot start.
    """
    import uvloop

    problem = missing_privilege()
    if problem:
        raise LabError(f"start lab: {problem} (use a privileged container, or `juneau serve --local`)")
    try:
        with lab.state.locked():
            sweep_crashed(lab.settings)
            with (
                _logging_to(lab.state.log),
                asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
            ):
                return runner.run(_session(lab, main))
    except LabBusy:
        raise LabError(_already_up(lab.settings)) from None


async def wait_for_signal(_: Lab) -> int:
    """Wait until a signal cancels the task. Pass it to `run` as `main` to keep a lab up."""
    await asyncio.Event().wait()
    return 0


@contextmanager
def _logging_to(path: Path) -> Iterator[None]:
    """Write the process's log records to the file `path` too while the context is open. The handlers that log
    to the terminal are left to each CLI command.
    """
    handler = logging.FileHandler(path)
    handler.setFormatter(logging.Formatter(log_levels.FORMAT))
    root = logging.getLogger()
    level = root.level
    root.addHandler(handler)
    log_levels.set_levels()
    try:
        yield
    finally:
        root.setLevel(level)
        root.removeHandler(handler)
        handler.close()


async def _session(lab: Lab, main: Callable[[Lab], Awaitable[int]]) -> int:
    task = asyncio.current_task()
    loop = asyncio.get_running_loop()
    received: list[signal.Signals] = []
    blocked = _BlockedLoop(lab.settings)

    def on_signal(number: signal.Signals) -> None:
        blocked.since = None
        if not received and task is not None:
            task.cancel()
        received.append(number)

    for number in _SIGNALS:
        loop.add_signal_handler(number, on_signal, number)
        signal.signal(number, blocked.on_signal)  # the loop gets the signal by its file descriptor
    try:
        await lab.up()
        with python_gc_tuning.rare_collections():
            return await main(lab)
    except asyncio.CancelledError:
        if not received:
            raise
        return 0 if lab.record.phase == "ready" else 128 + received[0]
    finally:
        if received and task is not None:
            task.uncancel()  # otherwise each timeout during the tear-down would count as a cancellation
        received.append(signal.SIGTERM)  # from here on, `on_signal` does nothing
        await lab.close()


class _BlockedLoop:
    """Replaces this process by `juneau lab down` if a signal arrives while an earlier one has been unhandled
    for over a second, because something blocks the event loop.
    """

    def __init__(self, settings: LabSettings) -> None:
        self._settings = settings
        self.since: float | None = None
        """The monotonic time of the first signal that the loop has not handled, or None if there is none."""

    def on_signal(self, _number: int, _frame: object) -> None:
        now = time.monotonic()
        if self.since is None:
            self.since = now
        elif now - self.since > _BLOCKED_S:
            self._take_down()

    def _take_down(self) -> None:
        """Replace this process, and so the code that blocks it, by `juneau lab down`."""
        down = command("down", self._settings)
        print(f"juneau: the event loop is blocked: running `{down}`", file=sys.stderr, flush=True)
        for number in _SIGNALS:
            signal.signal(number, signal.SIG_IGN)
        os.dup2(2, 1)
        program = [sys.executable, "-P", "-m", "juneau.cli.main", "lab", "down"]
        os.execv(program[0], [*program, "--name", self._settings.name])


def _already_up(settings: LabSettings) -> str:
    record = StateDir(settings.state_dir).read()
    holder = f"pid {record.pid}, since {record.since}" if record else "perhaps with another JUNEAU_STATE_DIR"
    return (
        f"start lab {settings.name!r}: it is up already, {holder} "
        f"(take it down: {command('down', settings)}; or choose another name: --name)"
    )
