"""The program `juneau worker`: its launchers, its signals and its readiness."""

from __future__ import annotations

import asyncio
import logging
import signal
import time
from pathlib import Path
from typing import Final

from juneau.base import log_levels
from juneau.base.asyncio_helpers import first_of
from juneau.linux.libc import raise_file_limit
from juneau.linux.parent_death import exit_with
from juneau.services.packages import version_of
from juneau.supervision.readiness_file import ReadinessFile
from juneau.supervision.worker_program import ProgramPlan, WorkerPlan
from juneau.worker.launcher.launcher import Launcher
from juneau.worker_protocol.attachment import Hello
from juneau.worker_protocol.shard import Shard

log = logging.getLogger(__name__)

_FILES: Final = 2**16
"""Each process has a TAP with 32 queues, which its launcher keeps open."""
_POLL_S: Final = 0.25
_UNINSTALL_S: Final = 120
"""An uninstall of juneau deletes this Pod within this time. A restart before that would create the socket's
directory on the node again.
"""
_PROVEN_S: Final = 3.0
"""The Pod is ready once it has served for so long. Until then, the old Pod stands by for a crash.

The DaemonSet's `minReadySeconds` would stall a rollout in which two Pods get ready at about the same time.
"""


def run(plan: ProgramPlan, readiness: ReadinessFile) -> None:
    """Serve until SIGTERM or SIGINT, and then drain. A second signal, or SIGHUP, stops at once."""
    if plan.parent:
        exit_with(plan.parent)
    log_levels.configure()
    raise_file_limit(_FILES)
    asyncio.run(_Program(plan, readiness).serve())


class _Program:
    def __init__(self, plan: ProgramPlan, readiness: ReadinessFile) -> None:
        self._plan = plan
        self._readiness = readiness
        self._started = time.monotonic()
        self._launchers: dict[WorkerPlan, Launcher] = {}
        self._must_drain = asyncio.Event()
        self._must_stop = asyncio.Event()

    async def serve(self) -> None:
        loop = asyncio.get_running_loop()
        for number in signal.SIGTERM, signal.SIGINT:
            loop.add_signal_handler(number, self._on_signal)
        loop.add_signal_handler(signal.SIGHUP, self._must_stop.set)

        for worker in self._plan.workers:
            self._launch(worker)
        try:
            await first_of(self._must_stop.wait(), self._follow_and_drain(), self._readiness.keep_touching())
        finally:
            await asyncio.gather(*(launcher.stop() for launcher in self._launchers.values()))

    def _on_signal(self) -> None:
        (self._must_stop if self._must_drain.is_set() else self._must_drain).set()

    def _launch(self, worker: WorkerPlan) -> None:
        hello = Hello(self._plan.name, self._started, worker.shard, version_of(worker.package))
        self._launchers[worker] = Launcher(worker, hello, self._plan.drain_s)
        self._launchers[worker].start()

    async def _follow_and_drain(self) -> None:
        await first_of(self._must_drain.wait(), self._follow())
        if self._plan.drain_s:
            log.info("exiting after a drain of up to %g s, or at a second signal", self._plan.drain_s)
            await asyncio.gather(*(launcher.drain() for launcher in self._launchers.values()))

    async def _follow(self) -> None:
        """Report readiness, and keep as many workers as the daemon expects. Return if none can attach."""
        serves_since = time.monotonic()
        while not any(_is_deleted(worker.socket.parent) for worker in self._launchers):
            if not all(launcher.is_serving for launcher in self._launchers.values()):
                serves_since = time.monotonic()
            # Stay ready afterwards, even without a daemon. Kubernetes would delete an old Pod that is not
            # ready, whatever its successor does.
            if time.monotonic() - serves_since >= _PROVEN_S:
                self._readiness.set(True)

            for worker, launcher in self._launchers.items():
                if launcher.wanted_workers != worker.shard.of:
                    await self._spread(worker, launcher.wanted_workers)
                    break
            await asyncio.sleep(_POLL_S)
        log.error("the mounted directory of the socket was deleted, so the container must be started again")
        await asyncio.sleep(_UNINSTALL_S)

    async def _spread(self, like: WorkerPlan, count: int) -> None:
        """Replace the workers of a package by `count` workers, which share the same memory."""
        old = [worker for worker in self._launchers if worker.socket == like.socket]
        await asyncio.gather(*(self._launchers[worker].stop() for worker in old))
        for worker in old:
            del self._launchers[worker]
        for shard in Shard.split(count):
            memory_bytes = like.memory_bytes * len(old) // count
            self._launch(like._replace(shard=shard, memory_bytes=memory_bytes))


def _is_deleted(directory: Path) -> bool:
    """Return whether `directory` is a mount of one that an uninstall of juneau has removed."""
    try:
        return directory.stat().st_nlink == 0
    except OSError:
        return False
