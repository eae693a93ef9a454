"""The running processes of one worker, and the state of each.

A worker can have several processes at once, because a new one starts while the old one still serves:

    STARTING ──► ON_TRIAL ──► SERVING ──► OUTDATED ──► DRAINING
        └────────────────────────▲

A process skips ON_TRIAL if no other process serves. It can exit in any state, and is then forgotten.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from enum import Enum, auto

from juneau.node.workers.service_process_handle import ProcessHandle


class ProcessState(Enum):
    STARTING = auto()
    """It loads its services and the cluster's objects, and gets no packets yet."""
    ON_TRIAL = auto()
    """It is ready, and waits until it may replace the process that serves. See `replacement`."""
    SERVING = auto()
    """The worker's virtual addresses point to it."""
    OUTDATED = auto()
    """It still serves, but only until its successor may replace it."""
    DRAINING = auto()
    """It was replaced, and keeps only its open connections. See `process_drain`."""


class WorkerProcesses:
    """At most one process serves, and at most one is on its way to replace that process."""

    def __init__(self) -> None:
        self._states: dict[ProcessHandle, ProcessState] = {}  # the oldest process comes first
        self._changed = asyncio.Event()
        self.problem = ""
        """Why a new process has failed before it served, or "" if none has. It stays set during further
        attempts, until a process serves.
        """
        self.failed_start = ""
        """How the previous process has ended, if that was during the start of a service. Otherwise ""."""

    def __iter__(self) -> Iterator[ProcessHandle]:
        return iter(list(self._states))

    def state_of(self, process: ProcessHandle) -> ProcessState | None:
        """Return the state of a process, or None if it has exited."""
        return self._states.get(process)

    @property
    def serving(self) -> ProcessHandle | None:
        """The process to which the worker's virtual addresses point, or None while no process serves."""
        return self._newest_in(ProcessState.SERVING, ProcessState.OUTDATED)

    @property
    def successor(self) -> ProcessHandle | None:
        """The process that will serve next, or None if none is starting."""
        return self._newest_in(ProcessState.STARTING, ProcessState.ON_TRIAL)

    @property
    def latest(self) -> ProcessHandle | None:
        """The process that needs no successor yet, whether it serves or not. It is None from the moment that
        a new process is needed until that process is launched.
        """
        return self._newest_in(ProcessState.STARTING, ProcessState.ON_TRIAL, ProcessState.SERVING)

    @property
    def is_draining(self) -> bool:
        return ProcessState.DRAINING in self._states.values()

    def _newest_in(self, *states: ProcessState) -> ProcessHandle | None:
        # A copy, because `BuiltInWorker._send_path` reads `latest` from other threads.
        newest_first = reversed(self._states.copy().items())
        return next((process for process, state in newest_first if state in states), None)

    def add(self, process: ProcessHandle) -> None:
        self._states[process] = ProcessState.STARTING

    def move(self, process: ProcessHandle, state: ProcessState) -> None:
        assert process in self._states, "a process that has exited has no state"
        self._states[process] = state

    def remove(self, process: ProcessHandle) -> None:
        del self._states[process]

    def notify(self) -> None:
        """Wake the tasks in `until`, because something has changed that their conditions may depend on."""
        self._changed.set()

    async def until(self, condition: Callable[[], object]) -> None:
        while not condition():
            self._changed.clear()
            await self._changed.wait()
