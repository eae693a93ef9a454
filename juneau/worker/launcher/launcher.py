"""Launches the processes of one worker, attaches each to the node daemon, and stops it after its drain.

The daemon decides which process serves. A change here must keep these rules:

- Nothing that happens to the daemon ends a process.
- A process that another launcher's has replaced stands by, because that one may fail. It drains only when
  this program is told to exit. If it exited by itself, a kubelet would start it again.
- A process that our own successor has replaced drains at once.
"""

from __future__ import annotations

import asyncio
import logging
import signal
import time
from collections import Counter
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass
from itertools import count
from typing import Final, NamedTuple

from juneau.base.asyncio_helpers import BackgroundTasks, Changes, in_thread
from juneau.linux import unix_sockets
from juneau.packetplane.types import PlaneSettings
from juneau.services.limits import WORKER_STOP_S
from juneau.supervision.cgroup import ControlGroup
from juneau.supervision.config import WorkerConfig, uid_of
from juneau.supervision.drain import DRAIN_S, IN_FLIGHT_S
from juneau.supervision.restart_policy import Cause
from juneau.supervision.supervised_process import SupervisedProcess
from juneau.supervision.supervisor import Refused, Supervisor
from juneau.supervision.worker_program import WorkerPlan
from juneau.worker.launcher.daemon_link import DaemonLink
from juneau.worker.launcher.secret_reload import SecretReload
from juneau.worker_protocol.attachment import Hello, NodeSettings, ProcessStatus, TapInfo, ToLauncher

log = logging.getLogger(__name__)

_LATE_SUCCESSOR_S: Final = 10.0
"""The most seconds beyond the drain time for which a process serves on while nobody has replaced it. A
shorter drain time lowers it.
"""


class _Tap(NamedTuple):
    info: TapInfo
    queues: list[int]
    settings: NodeSettings
    """Those with which it was made."""


@dataclass(slots=True)
class _Launched:
    number: int
    tap: _Tap
    replaced_at: float | None = None
    is_retiring: bool = False


class Launcher:
    """Call `start` once, and `stop` in any case."""

    def __init__(self, plan: WorkerPlan, hello: Hello, drain_s: float) -> None:
        self._plan = plan
        self.wanted_workers = plan.shard.of
        """The number of workers that the daemon expects of the package."""
        self._drain_s = drain_s
        self._daemon = DaemonLink(plan, hello, self._handle, self._on_lost)
        self._settings: NodeSettings | None = None
        """Those of the latest daemon."""
        self._changes = Changes()
        self._supervisor = Supervisor(plan.name, self._launch, self.count, self._changes)
        self._supervisor.on_status = lambda: self._daemon.tell(("status", self._supervisor.status))
        self._processes: dict[SupervisedProcess, _Launched] = {}
        self._secret = SecretReload(
            plan.name, plan.watched_secret, self._supervisor, self._processes, self.count
        )
        self._numbers = count(1)
        self._spare_tap: _Tap | None = None
        """The TAP of a process that has crashed. It queues packets for the next one."""
        self._reply: tuple[int, asyncio.Future[tuple[TapInfo | None, list[int]]]] | None = None
        """The number of the process that is about to be launched, and the daemon's reply to its "attach"."""
        self._uncounted: Counter[str] = Counter()
        """The events that no daemon has been told yet."""
        self._launching = BackgroundTasks(f"launch worker {plan.name}")
        self._tasks = BackgroundTasks(f"worker {plan.name}")

    @property
    def is_serving(self) -> bool:
        return any(process.is_serving and not process.has_exited for process in self._processes)

    def start(self) -> None:
        self._tasks.start(self._daemon.run())
        self._launching.start(self._supervisor.run())
        if self._plan.watched_secret is not None:
            self._launching.start(self._secret.watch())
            self._launching.start(self._secret.hold_back_successors())

    # The daemon

    def _handle(self, message: ToLauncher, fds: list[int]) -> None:
        match message:
            case "welcome", _, settings:
                self._on_welcome(settings)
            case "attached", number, tap if self._is_awaited(number):
                assert self._reply is not None
                self._reply[1].set_result((tap, fds))
                self._reply = None
                return
            case "refused", number, reason if self._is_awaited(number):
                self._fail_launch(Refused(reason))
            case "regression", reason:
                self._secret.regression = reason
                if reason and self._plan.sandbox is None:  # otherwise its log is the daemon's
                    log.error("worker %s does not take over: %s", self._plan.name, reason)
            case "differs", difference:
                if difference:
                    log.warning("worker %s: %s", self._plan.name, difference)
            case "workers", number:
                self.wanted_workers = number
            case _, number, *_:
                for process, launched in list(self._processes.items()):
                    if launched.number == number:
                        self._handle_for(process, message, fds)
        unix_sockets.close_all(fds)
        self._changes.notify()

    def _is_awaited(self, number: int | None) -> bool:
        return self._reply is not None and self._reply[0] == number and not self._reply[1].done()

    def _handle_for(self, process: SupervisedProcess, message: ToLauncher, fds: list[int]) -> None:
        match message:
            case "attached", _, _:
                process.send(("attach",), fds[:1])
            case "serving", _:
                if self._plan.sandbox is None and not process.is_serving:  # otherwise its log is the daemon's
                    log.info("worker %s: it has the addresses of its services", self._plan.name)
                process.is_serving = True
                self._processes[process].replaced_at = None
                process.update(has_served=True)
                if process is self._supervisor.latest:
                    self._supervisor.update(problem="")
                # Only now, because a new daemon may still fail its checks, and give the node back.
                if self._processes[process].tap.settings != self._settings:
                    process.set_outdated(Cause.NODE_CHANGED)
            case "replaced", _:
                self._on_replaced(process)
            case "detached" | "refused", _, fault:
                process.on_detached(fault)
                if process is not self._supervisor.latest:  # which the supervisor stops
                    self._tasks.start(process.stop())

    def _on_welcome(self, settings: NodeSettings) -> None:
        self._settings = settings
        self._daemon.tell(("status", self._supervisor.status))
        self._tell_counts()
        for process in self._processes:
            if not process.is_detached:
                self._attach_again(process)

    def _attach_again(self, process: SupervisedProcess) -> None:
        launched = self._processes[process]
        self._daemon.tell(("attach", launched.number, process.status), launched.tap.queues[0])

    def _on_lost(self) -> None:
        self._fail_launch(EOFError())

    def _fail_launch(self, error: Exception) -> None:
        if self._reply is not None and not self._reply[1].done():
            self._reply[1].set_exception(error)
            self._reply = None

    def count(self, event: str) -> None:
        self._uncounted[event] += 1
        self._tell_counts()

    def _tell_counts(self) -> None:
        while self._daemon.is_attached and self._uncounted:
            self._daemon.tell(("count", *self._uncounted.popitem()))

    # Launching

    async def _launch(self) -> SupervisedProcess:
        digest = await self._secret.wait_until_present()  # first, so that no later change is missed
        attached = None
        while attached is None:
            with suppress(EOFError):  # the next daemon is asked
                attached = await self._attach()
        number, channel, tap = attached

        welcomes = self._daemon.welcomes
        self._spare_tap = tap  # in case the start fails
        try:
            process = await self._start_process(tap)
            process.send(("attach",), [channel])
        finally:
            unix_sockets.close_all([channel])
        self._spare_tap = None
        self._processes[process] = _Launched(number, tap)
        self._secret.digests[process] = digest

        if self._daemon.welcomes == welcomes:
            self._daemon.tell(("process", number, process.status))
        else:
            self._attach_again(process)
        return process

    async def _attach(self) -> tuple[int, int, _Tap]:
        """Return the number, the channel and the TAP of the next process. Raises Refused, or EOFError if the
        daemon hangs up.
        """
        await self._changes.until(lambda: self._daemon.is_attached)
        assert self._settings is not None
        settings = self._settings
        if self._spare_tap is not None and self._spare_tap.settings != settings:
            self._close_spare_tap()

        number = next(self._numbers)
        reply = asyncio.get_running_loop().create_future()
        self._reply = number, reply
        self._daemon.tell(
            ("attach", number, ProcessStatus()), *(self._spare_tap.queues[:1] if self._spare_tap else ())
        )
        try:
            info, (channel, *queues) = await reply
        except Refused:
            self._close_spare_tap()  # somebody may have deleted the device
            raise
        finally:
            self._reply = None
        return number, channel, self._spare_tap or _Tap(info, queues, settings)

    async def _start_process(self, tap: _Tap) -> SupervisedProcess:
        plan = self._plan
        config = WorkerConfig(
            plan.package,
            # The egress rules recognise a worker in a sandbox by its uid.
            plan.sandbox and plan.sandbox._replace(uid=uid_of(tap.info.ifindex)),
            PlaneSettings(
                mtu=tap.settings.mtu,
                offload=tap.settings.offload,
                busy_poll_us=tap.settings.busy_poll_us,
                slow_send_us=tap.settings.slow_send_us,
            ),
            asdict(tap.info.link),
            tuple(tap.queues),
            plan.memory_bytes,
            plan.reload,
            plan.shard,
            tuple(tap.settings.link_local.items()),
        )

        # The cgroup is closed here only after a failure. Otherwise it passes to the process.
        with ExitStack() as resources:
            if plan.sandbox is None:
                return await SupervisedProcess.launch(
                    self, config, resources, plan.kill_after_s, lambda _: None
                )

            group = ControlGroup(tap.info.name)
            resources.callback(group.close)
            await in_thread(lambda: group.create(plan.memory_bytes))
            resources.callback(asyncio.create_task(group.enforce_memory_limit(plan.name)).cancel)
            process = await SupervisedProcess.launch(self, config, resources, plan.kill_after_s, group.add)
            process.cgroup = group
            return process

    def _close_spare_tap(self) -> None:
        if self._spare_tap is not None:
            unix_sockets.close_all(self._spare_tap.queues)
            self._spare_tap = None

    def on_change(self, process: SupervisedProcess) -> None:
        launched = self._processes.get(process)
        if launched is not None and process.has_exited:
            del self._processes[process]
            if process is self._supervisor.latest and not launched.is_retiring:
                self._close_spare_tap()
                self._spare_tap = launched.tap
            else:
                unix_sockets.close_all(launched.tap.queues)  # which ends the drain in the BPF maps
        elif launched is not None:
            self._daemon.tell(("process", launched.number, process.status))
        self._changes.notify()

    # Ending

    def _on_replaced(self, process: SupervisedProcess) -> None:
        launched = self._processes[process]
        if not process.is_serving:
            return
        process.is_serving = False
        launched.replaced_at = time.monotonic()
        process.send(("replaced",))
        if launched.is_retiring:
            return
        if process is self._supervisor.latest:
            log.info("worker %s: another version has taken over, and this one stands by", self._plan.name)
        else:
            self._tasks.start(self._retire(process, max(self._drain_s, DRAIN_S)))

    async def drain(self) -> None:
        """Launch no further process, and wait until the running ones have drained."""
        await self._launching.cancel()
        self._close_spare_tap()
        await asyncio.gather(*(self._retire(process, self._drain_s) for process in list(self._processes)))

    async def _retire(self, process: SupervisedProcess, seconds: float) -> None:
        """Let a process serve until it is replaced, and then finish its connections, for `seconds` in all."""
        launched = self._processes.get(process)
        if launched is None or not process.status.has_served:
            await process.stop()
            return

        deadline = time.monotonic() + seconds
        launched.is_retiring = True
        process.send(("leave",))
        process.update(is_leaving=True)
        longest_s = seconds + min(_LATE_SUCCESSOR_S, seconds)
        await self._changes.until(lambda: process.has_exited or not process.is_serving, longest_s)
        if launched.replaced_at is not None:
            await asyncio.wait([process.ended], timeout=launched.replaced_at + IN_FLIGHT_S - time.monotonic())

        process.send(("drain", deadline, seconds))
        await process.kill_after(max(deadline - time.monotonic(), 0) + WORKER_STOP_S)
        if process.ended.done() and process.ended.result() == -signal.SIGKILL:
            log.warning(
                "worker %s was killed in its drain, which cuts any connections of it", self._plan.name
            )

    async def stop(self) -> None:
        await self._launching.cancel()
        if any(each.is_retiring and each.replaced_at for each in self._processes.values()):
            log.warning("worker %s: its drain ends early, because it is told to stop", self._plan.name)
        for process in list(self._processes):
            process.update(is_leaving=True)  # a version that stands by then takes over at once
        await asyncio.gather(*(process.stop() for process in list(self._processes)))
        self._close_spare_tap()
        await self._tasks.cancel()
