"""Asks for a new process when a package's Secret has changed, with `--reload-on-secret`.

A deleted Secret starts no process, because an application might then fall back to a default key. Without that
option, no directory is watched, and so the Secret never counts as changed or deleted.

The launcher watches the Secret's files, because a blocked or failed process could not.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final
from weakref import WeakKeyDictionary

from juneau.services.secret_files import SecretWatch
from juneau.supervision.restart_policy import Cause
from juneau.supervision.supervised_process import SupervisedProcess
from juneau.supervision.supervisor import Supervisor

log = logging.getLogger(__name__)

_POLL_S: Final = 2.0
_SUCCESSOR_POLL_S: Final = 0.25
"""It is shorter than a successor's trial."""
_DELETED: Final = "the Secret is deleted or empty (create it again)"


class SecretReload:
    def __init__(
        self,
        worker: str,
        directory: Path | None,
        supervisor: Supervisor,
        processes: Collection[SupervisedProcess],
        count: Callable[[str], None],
    ) -> None:
        """`processes` always has the running processes."""
        self.digests: WeakKeyDictionary[SupervisedProcess, bytes | None] = WeakKeyDictionary()
        """That of the Secret with which each process was launched."""
        self.regression = ""
        """Why the daemon does not let the newest process serve, or "" if nothing has failed."""
        self._worker = worker
        self._secret = SecretWatch(directory)
        self._supervisor = supervisor
        self._processes = processes
        self._count = count

    @property
    def _serving(self) -> SupervisedProcess | None:
        return next((process for process in self._processes if process.is_serving), None)

    def _problem(self) -> str:
        if self._secret.is_deleted:
            return _DELETED
        if self._serving is not None and self._serving.outdated is Cause.SECRET_CHANGED:
            return self._supervisor.status.problem or self.regression
        return ""

    async def wait_until_present(self) -> bytes | None:
        """Wait while the Secret is deleted. Return its digest, for the process that is launched next."""
        while True:
            digest = await self._secret.read_digest()
            if not self._secret.is_deleted:
                return digest
            if self._serving is None:
                self._supervisor.update(problem=f"worker {self._worker}: {_DELETED}")
            await asyncio.sleep(_POLL_S)

    def _differs(self, process: SupervisedProcess, digest: bytes | None) -> bool:
        if digest is None:  # the Secret cannot be read now, so rely on the last reading
            return self._secret.is_deleted
        return digest != self.digests[process]

    async def hold_back_successors(self) -> None:
        """Keep a successor from serving if the Secret has changed again since its launch.

        It will be replaced itself, so its clients would see a second drain. And its Secret may be the only
        reason why its services have started.
        """
        while True:
            await asyncio.sleep(_SUCCESSOR_POLL_S)
            latest = self._supervisor.latest
            if latest is not None and not latest.is_serving:
                latest.update(is_held_back=self._differs(latest, await self._secret.read_digest()))

    async def watch(self) -> None:
        """Ask for a successor whenever the latest process was launched with another Secret than today's."""
        digest: bytes | None = None
        while True:
            await asyncio.sleep(_POLL_S)
            previous = digest
            digest = await self._secret.read_digest()
            if digest is None or digest != previous:
                continue  # a certificate and its key may be written one after the other

            problem = self._problem()
            if problem:
                self._count("worker.reload_failed")  # at each check, so that an alert keeps firing
            if self._secret.is_deleted and problem != self._supervisor.status.reload_problem:
                log.error("worker %s: %s: no new process is started", self._worker, problem)
            self._supervisor.update(reload_problem=problem)

            self._replace_if_outdated(digest)

    def _replace_if_outdated(self, digest: bytes) -> None:
        latest = self._supervisor.latest
        if latest is None or not self._differs(latest, digest):
            return
        if self._secret.is_deleted and latest.is_serving:
            return  # it has the keys. A process that is still starting may lack them, so that one is ended.
        if any(process.status.is_leaving for process in self._processes):
            return  # frequent changes must not pile up processes
        latest.set_outdated(Cause.SECRET_CHANGED)
