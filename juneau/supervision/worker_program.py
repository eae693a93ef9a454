"""Runs `juneau worker` as a child process, for a lab, and starts it again after a crash."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import signal
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from subprocess import DEVNULL, Popen
from typing import Any, NamedTuple

from juneau.base.backoff import RESTARTS
from juneau.linux.libc import pidfd_open
from juneau.linux.unix_sockets import readable
from juneau.services.limits import WORKER_STOP_S
from juneau.services.packages import ServicePackage
from juneau.supervision.config import Sandbox, sandbox_of
from juneau.supervision.settings import WorkerSettings, normalized
from juneau.worker_protocol import codec
from juneau.worker_protocol.attachment import socket_paths
from juneau.worker_protocol.shard import Shard

log = logging.getLogger(__name__)


class WorkerPlan(NamedTuple):
    """One worker, which runs a package for the VPCs of one shard."""

    package: ServicePackage
    socket: Path
    shard: Shard = Shard()
    sandbox: Sandbox | None = None
    memory_bytes: int = 1 << 30
    reload: bool = False
    watched_secret: Path | None = None
    """The directory of a Secret whose change replaces the worker's process."""
    kill_after_s: float = 10.0

    @property
    def name(self) -> str:
        return self.shard.worker_name(self.package.name)


class ProgramPlan(NamedTuple):
    """All that `juneau worker` needs to know."""

    name: str
    workers: tuple[WorkerPlan, ...]
    drain_s: float = 0
    """How long connections may go on after SIGTERM."""
    parent: int = 0
    """The pid of a process with which the program ends, or 0."""


def sandboxed_workers(packages: Sequence[ServicePackage], settings: WorkerSettings) -> tuple[WorkerPlan, ...]:
    plans = []
    sockets = socket_paths(settings.sockets, [package.name for package in packages])
    for package, path in zip(packages, sockets, strict=True):
        sandbox = sandbox_of(settings, package, packages)
        watches_secret = normalized(package.name) in settings.options.reload_on_secret
        plan = WorkerPlan(
            package,
            path,
            sandbox=sandbox,
            memory_bytes=settings.memory_of(package),
            reload=settings.reload,
            watched_secret=sandbox.secret if watches_secret else None,
            kill_after_s=settings.kill_after_s,
        )
        plans += [plan._replace(shard=shard) for shard in settings.options.shards_of(package)]
    return tuple(plans)


class WorkerProgram:
    """Call `stop` in any case."""

    def __init__(
        self,
        packages: Sequence[ServicePackage],
        settings: WorkerSettings,
        *,
        log_file: Path | None = None,
    ) -> None:
        """With `log_file`, the program writes there, and has no terminal. Otherwise it shares ours."""
        self._packages = packages
        self._settings = settings
        self._log_file = log_file
        self._process: Popen[bytes] | None = None
        self._exit: asyncio.Task[int] | None = None
        self._running: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start the program, unless it runs already or there is no package."""
        if self._packages and self._running is None:
            self._running = asyncio.create_task(self._keep_running(), name="run the workers")

    @property
    def pid(self) -> int:
        return self._process.pid if self._process and self._process.returncode is None else 0

    async def _wait(self) -> None:
        if self._exit is not None:
            await asyncio.shield(self._exit)

    async def stop(self) -> None:
        if self._running is not None:
            self._running.cancel()
            await asyncio.wait([self._running])
        self._signal(signal.SIGHUP)
        with suppress(TimeoutError):
            await asyncio.wait_for(self._wait(), WORKER_STOP_S + 1)
        self._signal(signal.SIGKILL)
        await self._wait()

    def _signal(self, number: int) -> None:
        if self._process is not None:
            self._process.send_signal(number)

    async def _keep_running(self) -> None:
        delay_s = 0.0
        while True:
            began = time.monotonic()
            try:
                self._process = self._spawn()
                self._exit = asyncio.create_task(_wait_for_exit(self._process, pidfd_open(self._process.pid)))
                status = await asyncio.shield(self._exit)
            except OSError as error:
                how = f"cannot be started: {error}"
            else:
                if status == 0:  # somebody has told it to exit
                    return
                how = f"has exited with {status}"
            delay_s = RESTARTS.after(delay_s, time.monotonic() - began)
            log.error("juneau worker %s: started again in %.1f s", how, delay_s)
            await asyncio.sleep(delay_s)

    def _spawn(self) -> Popen[bytes]:
        workers = sandboxed_workers(self._packages, self._settings)
        plan = json.dumps(codec.to_json(ProgramPlan("lab", workers, parent=os.getpid())))
        with ExitStack() as files:
            options: dict[str, Any] = {}
            if self._log_file is not None:
                output = files.enter_context(self._log_file.open("ab"))
                options = {"stdin": DEVNULL, "stdout": output, "stderr": output, "start_new_session": True}
            command = sys.executable, "-P", "-m", "juneau.worker.launcher", plan
            # With uvloop's subprocesses, it would inherit the node's lock.
            return Popen(command, **options)


async def _wait_for_exit(process: Popen[bytes], pidfd: int) -> int:
    try:
        await readable(pidfd)
    finally:
        os.close(pidfd)
    return process.wait()
