"""One process of services, as its parent sees it: how it is started, watched and stopped."""

from __future__ import annotations

import asyncio
import json
import logging
import signal
import socket
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from math import inf
from typing import Any, Final, NamedTuple, Protocol, Self

from juneau.base import package_env
from juneau.services.limits import WORKER_STOP_S
from juneau.supervision import control, heartbeat, memory_limit, nameservers
from juneau.supervision.cgroup import ControlGroup
from juneau.supervision.child_process import AdoptedProcess, ChildProcess
from juneau.supervision.config import WorkerConfig
from juneau.supervision.memory_limit import MemoryLimit
from juneau.supervision.restart_policy import Cause
from juneau.worker_protocol import attachment
from juneau.worker_protocol.attachment import LONGEST_PROBLEM, ProcessStatus
from juneau.worker_protocol.worker_metrics import FULL, NEAR_LIMIT, Resource, Usage

log = logging.getLogger(__name__)

_EXIT_S: Final = 0.3
_MEMORY_CHECK_S: Final = 2.0
_FULL_MEMORY_CHECKS: Final = 15
"""They take longer than the worker's own checks, which first try a garbage collection."""
_NOTE_PAUSE_S: Final = 0.01
"""The pause after each message of a process, which must not keep its parent busy."""
_EXHAUSTED: Final = {
    Resource.MEMORY: "worker.out_of_memory",
    Resource.THREADS: "worker.out_of_threads",
    Resource.FILES: "worker.out_of_files",
}
"""The counter of the restarts at each limit."""


class Parent(Protocol):
    def count(self, event: str) -> None: ...

    def on_change(self, process: SupervisedProcess) -> None:
        """Called when a public member of the process has changed, and after its exit."""


class Exit(NamedTuple):
    how: str
    limit_counter: str | None = None
    """The counter to raise if a limit has ended the process."""


class SupervisedProcess:
    def __init__(
        self,
        parent: Parent,
        config: WorkerConfig,
        child: ChildProcess | AdoptedProcess,
        link: socket.socket,
        beat: int,
        resources: ExitStack,
        kill_after_s: float,
    ) -> None:
        """`link` is the socket for the messages of `control`, and `beat` the pipe with the heartbeats.

        `resources` are closed when the process exits. It is killed after about `kill_after_s` seconds without
        a heartbeat.
        """
        self.parent = parent
        self.config = config
        self.child = child
        self.link = link
        self.resources = resources
        self.status = ProcessStatus(child.pid)
        self.is_serving = False
        """Whether the process has the addresses, as far as its parent knows."""
        self.problem = ""
        """Why the package could not be loaded, or ""."""
        self.outdated: Cause | None = None
        """Why the process needs a successor although it works, or None."""
        self.exhausted: Usage | None = None
        """The limit at which the process stays, so that it must be restarted."""
        self.fault = ""
        """Why the daemon has hung up on the process, or ""."""
        self.cgroup: ControlGroup | None = None
        self.is_detached = False
        self.has_exited = False
        self._was_killed_as_blocked = False
        self.ended = asyncio.create_task(self._run(beat, kill_after_s), name=f"process of {config.name}")
        """A task that ends after the process has exited. Its result is the exit status (-n after signal n),
        or None for a process that an earlier daemon started.
        """

    @classmethod
    async def launch(
        cls,
        parent: Parent,
        config: WorkerConfig,
        resources: ExitStack,
        kill_after_s: float,
        on_started: Callable[[int], None],
    ) -> Self:
        """Start a process, which takes over `resources`. `on_started` is called with its pid while it still
        waits for `config`.
        """
        # We close the child's ends once it has inherited them.
        with ExitStack() as child_ends:
            link, other = socket.socketpair(type=socket.SOCK_SEQPACKET)
            resources.enter_context(link).setblocking(False)
            child_ends.enter_context(other)
            beat, other_beat = heartbeat.open_pipe(resources, child_ends)
            fds = other.fileno(), other_beat
            is_confined = config.sandbox is not None
            child = ChildProcess(
                [sys.executable, "-u", "-P", "-m", config.profile.program, *map(str, fds)],
                (*fds, *config.fds),
                has_namespace=is_confined,
                limits_output=is_confined and config.profile.has_limits,
                env=_environment(config),
                name=config.name,
            )
            resources.callback(child.kill)
            on_started(await child.started)

        process = cls(parent, config, child, link, beat, resources.pop_all(), kill_after_s)
        process.send(config)
        return process

    def send(self, order: control.Order | WorkerConfig, fds: Sequence[int] = ()) -> None:
        """Send a message. If that fails, kill the process, because it must not go on after a lost message.

        Any thread may call this.
        """
        try:
            control.send_order(self.link, order, fds)
        except ConnectionError:
            pass  # it is exiting
        except OSError as error:
            if not self.has_exited:
                log.error("send to worker %s: %s (its process is killed)", self.config.name, error.strerror)
                self.child.kill()

    def update(self, **changed: Any) -> None:
        """Change fields of `status`."""
        status = self.status._replace(**changed)
        if status != self.status:
            self.status = status
            self.parent.on_change(self)

    def set_outdated(self, cause: Cause) -> None:
        self.outdated = self.outdated or cause
        self.parent.on_change(self)

    def on_detached(self, fault: str) -> None:
        """Ask for a restart, because the process has lost its channel to a daemon that still runs."""
        self.fault = fault
        self.is_detached = True
        self.parent.on_change(self)

    async def stop(self) -> None:
        """Tell the process to reset its connections and exit, and kill it if that takes too long."""
        self.send(("stop",))
        await self.kill_after(WORKER_STOP_S)

    async def kill_after(self, seconds: float) -> None:
        """Wait for the process to exit, and kill it after `seconds`."""
        await asyncio.wait([self.ended], timeout=seconds)
        self.child.kill()
        await asyncio.wait([self.ended], timeout=WORKER_STOP_S)

    async def _run(self, beat: int, kill_after_s: float) -> int | None:
        """Watch the process until it ends, clean up, and return its exit status.

        If this is cancelled, the daemon is exiting, and leaves the built-in services to the next daemon.
        """
        watches = [
            asyncio.create_task(self._watch_heartbeats(beat, kill_after_s)),
            asyncio.create_task(self._watch_memory()),
            asyncio.create_task(nameservers.watch(lambda texts: self.send(("nameservers", texts)))),
        ]
        notes = asyncio.create_task(self._read_notes())
        try:
            status = await asyncio.shield(self.child.ended)
            await asyncio.wait([notes], timeout=_EXIT_S)  # its last note may say why it has exited
        finally:
            for task in (*watches, notes):
                task.cancel()
        await asyncio.wait([notes])  # it must no longer wait for the socket when that is closed
        heartbeat.read_last(beat, self._set_starting)
        self.has_exited = True
        self.resources.close()
        self.parent.on_change(self)
        return status

    async def _read_notes(self) -> None:
        try:
            while True:
                body, _ = await attachment.receive(self.link, most_fds=0)
                self._handle(control.NOTES.from_json(json.loads(body)))
                await asyncio.sleep(_NOTE_PAUSE_S)
        except EOFError:
            pass
        except Exception as error:  # noqa: BLE001 - third-party code can send anything
            log.error("worker %s sent an invalid message: %.200r", self.config.name, error)
            self.child.kill()

    def _handle(self, note: control.Note | None) -> None:
        match note:
            case "problem", text:
                self.problem = text[:LONGEST_PROBLEM]
                self.parent.on_change(self)
            case ("outdated",) if self.config.reload:
                self.set_outdated(Cause.SOURCE_CHANGED)
            case "usage", usage:
                self._set_usage(usage.checked())
            case "exhausted", usage:
                self.exhausted = usage.checked()
                self.parent.on_change(self)

    def _set_usage(self, usage: Usage) -> None:
        by_resource = {each.resource: each for each in (*self.status.usage, usage)}
        self.update(usage=tuple(by_resource.values()))

    async def _watch_heartbeats(self, beat: int, kill_after_s: float) -> None:
        hung_s = self.config.profile.hung_s
        await heartbeat.watch(
            self.config.name,
            beat,
            self.child.pid,
            min(kill_after_s, hung_s),
            lambda event: self.parent.count(event),  # the parent may change
            kills_stopped=hung_s < inf,
            set_silent=lambda is_silent, is_blocked: self.update(is_silent=is_silent, is_blocked=is_blocked),
            set_starting=self._set_starting,
        )
        self._was_killed_as_blocked = True
        self.child.kill()

    def _set_starting(self, is_starting: bool) -> None:
        self.update(may_block_to_start=is_starting)

    async def _watch_memory(self) -> None:
        """Measure a worker's memory from outside. One that is full to the last byte cannot report that."""
        full_checks = 0
        while full_checks < _FULL_MEMORY_CHECKS:
            await asyncio.sleep(_MEMORY_CHECK_S)
            reported = next((each for each in self.status.usage if each.resource is Resource.MEMORY), None)
            if reported is None:
                continue  # it is still loading, or has no limit
            try:
                used = MemoryLimit(reported.limit, most_threads=0).used_bytes(self.child.pid)
            except OSError:
                continue  # it has just exited

            usage = reported._replace(used=used)
            self._set_usage(usage)
            full_checks = full_checks + 1 if usage.share >= FULL[Resource.MEMORY] else 0

        self.exhausted = usage
        self.parent.on_change(self)

    def explain_exit(self, status: int | None) -> Exit:
        """Return how the process has ended. `status` is the result of `ended`."""
        if self.exhausted is not None:
            return Exit(f"stayed at its limit, with {self.exhausted}", _EXHAUSTED[self.exhausted.resource])

        if self.fault:
            return Exit(f"was stopped ({self.fault})")

        if self._was_killed_as_blocked and self.status.may_block_to_start:
            return Exit("blocked its event loop beyond start_timeout_s")

        is_killed_by_others = status == -signal.SIGKILL and not self._was_killed_as_blocked
        if is_killed_by_others and self.cgroup is not None and self.cgroup.has_oom_killed:
            limit = f"a limit of {self.config.memory_bytes >> 20} MiB of memory"
            return Exit(f"was OOM-killed, with {limit} (see --service-memory)", _EXHAUSTED[Resource.MEMORY])

        if status is None:
            how = "ended"
        elif status >= 0:
            how = f"ended with status {status}"
        else:
            how = f"was ended by signal {-status}"

        # At a limit, juneau's own code or a library in C can fail in any way.
        near_limits = [f", with {usage}" for usage in self.status.usage if usage.share >= NEAR_LIMIT]
        return Exit(how + "".join(near_limits))


def _environment(config: WorkerConfig) -> dict[str, str]:
    env = package_env.environment_for(config.package.name)
    if config.profile.has_limits:
        env |= memory_limit.variables(config.package.name)
    return env
