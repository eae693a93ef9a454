"""Asks for a new process when a package's Secret has changed, with `serviceReloadOnSecret`.

A deleted Secret starts no process, because an application might then fall back to a default key. Without that
chart value, no directory is watched, and so the Secret never counts as changed or deleted.

The daemon watches the Secret's files, because a blocked or failed worker could not.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Final

from juneau.node.workers.service_process_handle import ProcessHandle
from juneau.node.workers.worker_processes import WorkerProcesses
from juneau.services.secret_files import SecretWatch

log = logging.getLogger(__name__)

_POLL_S: Final = 2.0
_DELETED: Final = "the Secret is deleted or empty (create it again)"


class SecretReload:
    def __init__(
        self,
        worker: str,
        directory: Path | None,
        processes: WorkerProcesses,
        counters: Counter[str],
        regression: Callable[[], str],
    ) -> None:
        """`regression` returns why the newest process must not serve, or "" if nothing has failed."""
        self._worker = worker
        self._secret = SecretWatch(directory)
        self._processes = processes
        self._counters = counters
        self._regression = regression

    @property
    def problem(self) -> str:
        """Why no process with today's Secret can replace the serving one, or "" if nothing prevents that."""
        if self._secret.is_deleted:
            return _DELETED
        serving = self._processes.serving
        if serving is not None and serving.has_old_secret:
            return self._regression()
        return ""

    async def wait_until_present(self) -> bytes | None:
        """Wait while the Secret is deleted. Return its digest, for the process that is launched next."""
        while True:
            digest = await self._secret.read_digest()
            if not self._secret.is_deleted:
                return digest
            if self._processes.serving is None:
                self._processes.problem = f"worker {self._worker}: {_DELETED}"
                self._processes.notify()
            await asyncio.sleep(_POLL_S)

    async def has_changed_since_launch(self, process: ProcessHandle) -> bool:
        """Read the Secret now, and return whether it was changed or deleted since `process` was launched."""
        return self._differs(process, await self._secret.read_digest())

    def _differs(self, process: ProcessHandle, digest: bytes | None) -> bool:
        if digest is None:  # the Secret cannot be read now, so rely on the last reading
            return self._secret.is_deleted
        return digest != process.secret_digest

    async def watch(self) -> None:
        """Ask for a successor whenever the latest process was launched with another Secret than today's."""
        digest: bytes | None = None
        previous_problem = ""
        while True:
            await asyncio.sleep(_POLL_S)
            previous = digest
            digest = await self._secret.read_digest()
            if digest is None or digest != previous:
                continue  # a certificate and its key may be written one after the other

            problem = self.problem
            if problem:
                self._counters["worker.reload_failed"] += 1  # at each check, so that an alert keeps firing
            if self._secret.is_deleted and problem != previous_problem:
                log.error("worker %s: %s: no new process is started", self._worker, problem)
            previous_problem = problem

            self._replace_if_outdated(digest)

    def _replace_if_outdated(self, digest: bytes) -> None:
        latest = self._processes.latest
        if latest is None or not self._differs(latest, digest):
            return
        if self._secret.is_deleted and latest is self._processes.serving:
            return  # it has the keys. A process that is still starting may lack them, so that one is ended.
        if self._processes.is_draining:
            return  # frequent changes must not pile up processes

        latest.has_old_secret = True
        self._processes.notify()
