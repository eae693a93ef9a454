"""A worker of a third-party package, whose processes somebody else launches and stops.

Several launchers may be attached at once, such as those of two versions. The daemon gives each of their
processes a TAP and the view, and chooses the one that gets the addresses. All that it can do to a faulty
process is to hang up.

A change here must keep these rules:

- No worker delays the daemon, and all that a launcher can make the daemon keep or do is limited.
- The addresses that an earlier daemon has left stay as they are while their process may still attach.
- While no process serves, clients are refused.
"""

from __future__ import annotations

import asyncio
import json
import logging
import socket
import time
from contextlib import ExitStack, suppress
from math import isfinite
from typing import Final, Literal

from juneau.base.rate_limit import RateLimit
from juneau.linux import unix_sockets
from juneau.node.workers.channel_to_worker import Streams
from juneau.node.workers.metrics_reader import MetricsReader
from juneau.node.workers.service_process_handle import ProcessHandle
from juneau.node.workers.worker_lifecycle import Worker, WorkerContext
from juneau.node.workers.worker_state import WorkerState
from juneau.node.workers.worker_taps import MOST_TAPS
from juneau.packetplane import PlaneError
from juneau.services.packages import ServicePackage, foreign_service_id
from juneau.supervision.settings import normalized
from juneau.worker_protocol import attachment
from juneau.worker_protocol.attachment import (
    EVENTS,
    FROM_LAUNCHER,
    LONGEST_PROBLEM,
    PROTOCOL,
    TO_LAUNCHER,
    FromLauncher,
    Hello,
    LauncherStatus,
    NodeSettings,
    ProcessStatus,
    TapInfo,
    ToLauncher,
)
from juneau.worker_protocol.shard import Shard

log = logging.getLogger(__name__)

MOST_LAUNCHERS: Final = 8
RECONNECT_S: Final = 30.0
"""The seconds for which a new daemon leaves the addresses with a process that has not attached yet."""
_ATTACHMENTS_PER_S: Final = 2
"""Each one costs a TAP, or the whole view. A burst may have as many as the worker's limits allow."""
_OUTAGE_S: Final = 1.0
"""After this many seconds without a serving process, clients are refused. Until then, the TAP of a crashed
process queues their packets for the next one.
"""
_TAKEOVER_S: Final = 15.0
"""The most seconds that a takeover from another daemon waits for a process to attach, or to fail. Until then,
new DNS names do not resolve.
"""
_POLL_S: Final = 0.25
_MOST_TIMES: Final = 1 << 20


class LauncherHandle:
    """The daemon's end of the connection to a launcher."""

    def __init__(self, link: socket.socket, hello: Hello) -> None:
        self.link = link
        self.name = "".join(filter(str.isprintable, hello.name[:253]))
        self.version = "".join(filter(str.isprintable, hello.version[:64]))
        self.started = hello.started
        self.status = LauncherStatus()
        self.processes: dict[int, ProcessHandle] = {}
        """Its attached processes, by the numbers that it has given them."""
        self.regression = ""

    def tell(self, message: ToLauncher, *fds: int) -> None:
        attachment.send_or_hang_up(self.link, TO_LAUNCHER.to_json(message), fds)


class AttachedWorker(Worker):
    def __init__(
        self,
        package: ServicePackage,
        shard: Shard,
        context: WorkerContext,
        settings: NodeSettings,
        *,
        exports_metrics: bool = False,
    ) -> None:
        super().__init__(package, shard, context)
        self.metrics = MetricsReader(normalized(package.name), shard) if exports_metrics else None
        """The reader of the package's own metrics, or None if the operator does not allow them."""
        self.has_egress_rules = False
        """Whether the rules exist that confine a worker. No new process is attached without them."""
        self._settings = settings
        self._assignments.link_local = settings.link_local
        self._launchers: list[LauncherHandle] = []
        self._origins: dict[ProcessHandle, tuple[LauncherHandle, int]] = {}
        self._attachments = RateLimit(_ATTACHMENTS_PER_S, burst=(MOST_TAPS + MOST_LAUNCHERS) * 2)
        self.waits_for_earlier = True
        """Whether the addresses may still belong to a process that has served under an earlier daemon."""

    # Launchers

    async def wait_for_turn(self) -> None:
        """Wait until the rate limit allows another attachment."""
        while not self._attachments.take(time.monotonic()):  # noqa: ASYNC110 - it waits for a time
            await asyncio.sleep(self._attachments.wait_s(time.monotonic()))

    async def add_launcher(self, link: socket.socket, hello: Hello) -> None:
        """Serve a launcher on a duplicate of `link`. Raises ValueError or PlaneError if it is refused."""
        if len(self._launchers) >= MOST_LAUNCHERS:
            raise ValueError(f"{len(self._launchers)} versions are attached already, which is the limit")
        if not isfinite(hello.started):
            raise ValueError(f"it was started at {hello.started}")

        with ExitStack() as after_failure:
            launcher = LauncherHandle(after_failure.enter_context(link.dup()), hello)
            await self._admit(launcher)
            after_failure.pop_all()
        self._launchers.append(launcher)
        self._on_launchers_changed()
        launcher.tell(("welcome", PROTOCOL, self._settings))
        self._tasks.start(self._listen_to(launcher))

    async def _admit(self, launcher: LauncherHandle) -> None:
        """Prepare the node for a new launcher. Raises PlaneError to refuse it."""

    async def _admit_process(self) -> None:
        """Prepare the node for a new process. Raises PlaneError to refuse it."""
        if not self.has_egress_rules:
            raise PlaneError("the node cannot write the egress rules for workers (see its log)")

    async def _listen_to(self, launcher: LauncherHandle) -> None:
        try:
            while True:
                body, fds = await attachment.receive(launcher.link, most_fds=1)
                began = time.perf_counter()
                try:
                    message = FROM_LAUNCHER.from_json(json.loads(body))
                    await self.throttle.charge(began)
                    await self._handle(launcher, message, fds)
                finally:
                    unix_sockets.close_all(fds)
        except EOFError:
            pass
        except Exception as error:  # noqa: BLE001 - third-party code can send anything
            log.error("worker %s sent an invalid message: %.200r", self.name, error)
        finally:
            launcher.link.close()
            self._launchers.remove(launcher)
            for process in launcher.processes.values():
                process.channel.hang_up()
            self._on_launchers_changed()

    async def _handle(self, launcher: LauncherHandle, message: FromLauncher | None, fds: list[int]) -> None:
        match message:
            case "attach", number, status:
                await self.wait_for_turn()
                try:
                    await self._attach(launcher, number, _checked(status), fds)
                except PlaneError as error:
                    launcher.tell(("refused", number, str(error)))
            case "process", number, status if number in launcher.processes:
                launcher.processes[number].status = _checked(status)
                self._processes.notify()
            case "status", status:
                launcher.status = LauncherStatus(*(text[:LONGEST_PROBLEM] for text in status))
                self._on_launchers_changed()
            case "count", event, times if event in EVENTS:
                self.counters[event] += min(max(times, 0), _MOST_TIMES)

    def _on_launchers_changed(self) -> None:
        newest = self._newest_launcher
        self._processes.parent = newest.status if newest else LauncherStatus(self.diagnostics.not_attached)
        self.diagnostics.is_attached = newest is not None
        self._refuse_without_launcher()
        self._processes.notify()

    @property
    def shown_launcher(self) -> LauncherHandle | None:
        """That of the process that serves, or else the newest one."""
        return self._origins[self.serving][0] if self.serving else self._newest_launcher

    @property
    def pod(self) -> str:
        """The Pod of `shown_launcher` as NAMESPACE/NAME, or "" if there is none, as in a lab."""
        return ""

    async def state(self) -> WorkerState:
        state = await self.diagnostics.state()
        launcher = self.shown_launcher
        return state._replace(version=launcher.version if launcher else "", pod=self.pod)

    @property
    def _newest_launcher(self) -> LauncherHandle | None:
        return max(self._launchers, key=lambda launcher: launcher.started, default=None)

    async def _attach(
        self, launcher: LauncherHandle, number: int, status: ProcessStatus, queue: list[int]
    ) -> None:
        """Give a process its channel, and a TAP unless it has one. Raises PlaneError to refuse that."""
        if number in launcher.processes:
            raise ValueError(f"process {number} is attached already")
        if len(self._origins) >= MOST_TAPS:
            raise PlaneError(f"it has {len(self._origins)} processes, which is the limit")

        # We keep no queue, because a drain ends when its TAP has gone with its process.
        with ExitStack() as given_away:
            info, queues = None, []
            if queue:
                ifindex = self._taps.recognise(queue[0])
                for earlier in self._processes:
                    if earlier.tap_ifindex == ifindex:  # we have not noticed its end yet
                        earlier.channel.hang_up()
                        await asyncio.shield(earlier.closed)
            else:
                await self._admit_process()
                tap = await self._taps.open([each.tap_ifindex for each in self._processes])
                given_away.callback(tap.close)
                ifindex, queues = tap.ifindex, tap.fds
                info = TapInfo(tap.name, ifindex, self._plane.link_of(tap))

            streams = await Streams.open(given_away)
            process = ProcessHandle(self, streams, ifindex, status, age=(launcher.started, number))
            launcher.processes[number] = process
            self._origins[process] = launcher, number
            launcher.tell(("attached", number, info), streams.other_end, *queues)
        self._own(process)
        self._tell_if_replaced(process)

    def _tell_about(self, process: ProcessHandle, what: Literal["serving", "replaced"]) -> None:
        launcher, number = self._origins[process]
        launcher.tell((what, number))

    def _tell_if_replaced(self, process: ProcessHandle) -> None:
        if process.has_served and self.serving not in (None, process):
            self._tell_about(process, "replaced")

    # Which process has the addresses

    def _inherited_taps(self) -> set[int]:
        """Return the living TAPs to which an earlier daemon has pointed ports of this worker's services."""
        if not self.waits_for_earlier:
            return set()

        # Only the code of a file knows its names. Until it has attached, any port may be its own.
        names = self._package.names or [name for each in self._processes for name in each.services or ()]
        ids = set(map(foreign_service_id, names))
        return {
            tap
            for port, tap in self._replacement.inherited_ports()
            if tap and self.shard.has(port.vpc_id) and (not ids or port.service_id in ids)
        }

    def _choose(self) -> None:
        """If no process serves, promote one at once. Clients wait for the services that still start, so one
        VPC's slow start holds back no other.
        """
        if self.serving is not None or not self._may_serve:
            return
        ready = [process for process in self._processes if process.channel.is_ready]
        inherited = self._inherited_taps() if ready else set()
        if inherited:
            ready = [process for process in ready if process.tap_ifindex in inherited]
        else:
            # One that has served is known to work, so a newer one must pass its trial against it.
            ready = [process for process in ready if not process.status.is_leaving]
            ready.sort(key=lambda process: not process.has_served)
        if ready:
            self._promote(ready[0])

    def _candidates(self) -> list[ProcessHandle]:
        """Return the processes that may try to replace the one that has the addresses, the best first."""
        serving = self.serving
        ready = [each for each in self._processes if each.channel.is_ready and not each.status.is_leaving]
        if serving is None:  # an earlier daemon's process has them
            return [process for process in ready if not process.has_served]
        return [process for process in ready if process.rank > serving.rank]

    async def _run_trials(self) -> None:
        while True:
            candidates = self._candidates()
            self._report_regressions(candidates)
            if not candidates:
                await self._processes.until(self._candidates)
                continue

            for process in candidates:
                if await self._replacement.passes_trial(process) and process in self._candidates():
                    self._promote(process)
                    break
            else:
                self._report_regressions(self._candidates())
                await asyncio.sleep(_POLL_S)

    def _report_regressions(self, candidates: list[ProcessHandle]) -> None:
        for launcher in self._launchers:
            newest = next((each for each in candidates if self._origins[each][0] is launcher), None)
            regression = self._replacement.regression(newest)
            if regression != launcher.regression:
                launcher.regression = regression
                launcher.tell(("regression", regression))
                if regression:
                    log.error("worker %s: %s (the previous version still serves)", self.name, regression)

    def _promote(self, process: ProcessHandle) -> None:
        # Without a process that could finish them, the earlier connections must reach one that resets them.
        has_predecessor = self.serving is not None or self.waits_for_earlier
        self._assignments.before_move = (
            self._plane.handover.prepare_move if has_predecessor else lambda _: None
        )
        self.waits_for_earlier = False
        process.unready = ""
        launcher, _ = self._origins[process]
        if launcher is self._newest_launcher:
            self._processes.parent = launcher.status._replace(problem="")

        super()._promote(process)
        self._tell_about(process, "serving")
        for other in self._processes:
            self._tell_if_replaced(other)

    def on_exit(self, process: ProcessHandle) -> None:
        was_serving = process is self.serving
        launcher, number = self._origins.pop(process)
        del launcher.processes[number]
        launcher.tell(("detached", number, process.channel.fault))
        super().on_exit(process)

        self._choose()
        if was_serving and self.serving is None and self._may_serve:
            self._tasks.start(self._refuse_during_outage())
            self._refuse_without_launcher()

    def _refuse_without_launcher(self) -> None:
        if not self._launchers and self.serving is None and self._may_serve and not self.waits_for_earlier:
            self._refuse()

    async def _refuse_during_outage(self) -> None:
        if not await self._processes.until(lambda: self.serving, _OUTAGE_S):
            self._refuse()

    def _refuse(self) -> None:
        self._assignments.pause()
        self.wake_clients()

    # The daemon's own start and end

    def begin_serving(self) -> None:
        """From now on, give the addresses to the processes."""
        if self._package.names:
            self._assignments.services = self._context.claim(self._package, self._package.names)
        super().begin_serving()
        self._tasks.start(self._run_trials())

    def begin_alone(self) -> None:
        """Begin to serve a package that has had no worker before, and refuse its clients until one comes."""
        self.waits_for_earlier = False
        self.begin_serving()
        self._refuse()

    async def wait_for_earlier(self, timeout_s: float | None = RECONNECT_S) -> None:
        """Wait while a process of an earlier daemon has the addresses and may still attach. If no process
        serves then, refuse the clients.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while self._may_serve and self._inherited_taps():  # a TAP ends without an event
                    await self._processes.until(lambda: self.serving, _POLL_S)
        self.waits_for_earlier = False
        self._choose()
        if self.serving is None and self._may_serve:
            self._plane.handover.drop_dead_ports()
            self._refuse()

    async def why_not_take_over(self) -> str:
        """Return why this daemon must not replace the running one, or "" if it may.

        A process that has the addresses usually attaches at once. One of 0.13.0 never does, and ends with its
        daemon, so a successor must be on its way.
        """

        def has_attached() -> bool:
            inherited = self._inherited_taps()
            return not inherited or any(process.tap_ifindex in inherited for process in self._processes)

        def failure() -> str:
            regression = self._replacement.regression(self._processes.latest)
            return (self.problem or regression) if self._launchers else ""

        def is_decided() -> bool:
            successor = self._processes.latest
            return bool(
                has_attached() or failure() or (successor and not self._replacement.is_starting(successor))
            )

        await self._processes.until(is_decided, _TAKEOVER_S)
        if has_attached():
            return ""
        return failure() if self._launchers else self.diagnostics.not_attached

    async def release(self) -> None:
        """Hang up, so that the launchers attach to the next daemon. Their processes serve meanwhile."""
        await super().release()
        for process in self._processes:
            process.channel.hang_up()
            await asyncio.wait([process.closed])


def _checked(status: ProcessStatus) -> ProcessStatus:
    by_resource = {each.resource: each.checked() for each in status.usage}
    return status._replace(
        usage=tuple(by_resource.values()), pid=status.pid if 0 < status.pid < 1 << 31 else 0
    )
