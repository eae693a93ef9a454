"""The processes of one worker that are connected to the daemon.

There can be several at once: a new one starts while the old one still serves, and a replaced one finishes its
open connections, or stands by in case the new one fails.
"""

from __future__ import annotations

from collections.abc import Iterator
from operator import attrgetter

from juneau.base.asyncio_helpers import Changes
from juneau.node.workers.service_process_handle import ProcessHandle
from juneau.worker_protocol.attachment import LauncherStatus


class WorkerProcesses(Changes):
    def __init__(self) -> None:
        super().__init__()
        self._all: list[ProcessHandle] = []
        self.serving: ProcessHandle | None = None
        """The process to which the worker's virtual addresses point, or None while no process serves."""
        self.parent = LauncherStatus()
        """What the parent of the newest version has last reported."""

    def __iter__(self) -> Iterator[ProcessHandle]:
        """Yield the processes by their rank, the highest first. Any thread may call this."""
        return iter(sorted(self._all, key=attrgetter("rank"), reverse=True))

    @property
    def latest(self) -> ProcessHandle | None:
        return next(iter(self), None)

    def add(self, process: ProcessHandle) -> None:
        self._all.append(process)

    def remove(self, process: ProcessHandle) -> None:
        self._all.remove(process)
        if process is self.serving:
            self.serving = None
