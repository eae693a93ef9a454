"""Starts and replaces the processes of one worker, and moves its addresses from each to the next.

A worker's process is replaced after a crash, a changed source file or Secret, or an upgrade. A new process
needs seconds to load its services and the view, and its TCP connections cannot move to another one. Clients
should notice as little of this as possible.

So each process has a TAP of its own, and several can run at once. `Worker` joins these parts:

    worker_processes     the running processes, and the state of each
    restart_policy       why a new process is needed, and how soon it is launched
    process_launcher     launches a process
    replacement          when a new process may replace the one that serves
    process_drain        how long the replaced process stays
    secret_reload        asks for a new process when the Secret has changed
    worker_diagnostics   status and counters

A change here must keep these rules:

- A new process gets no packet before it has applied the whole view.
- It replaces a serving process only when its services have started wherever they work in that one.
- Only the serving process's requests reach the maps, and none do after `release`, when another daemon owns
  the maps.
- A worker that is slow or keeps failing delays a new Pod only briefly, and its clients are refused rather
  than left waiting.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

from juneau.model.cluster import ClusterView, Subnet
from juneau.model.flow_reports import FlowReports
from juneau.model.ids import Protocol, ServiceSpec
from juneau.model.pod_identity import PodIdentity
from juneau.node.address_table import AddressTable, AssignmentError
from juneau.node.workers.address_assignments import AddressAssignments
from juneau.node.workers.channel_to_worker import CaptureSink
from juneau.node.workers.metrics_reader import MetricsReader
from juneau.node.workers.process_drain import ProcessDrain
from juneau.node.workers.process_launcher import ProcessLauncher
from juneau.node.workers.replacement import Replacement
from juneau.node.workers.service_process_handle import ProcessHandle, Request
from juneau.node.workers.worker_diagnostics import WorkerDiagnostics
from juneau.node.workers.worker_processes import ProcessState, WorkerProcesses
from juneau.packetplane import ReturnPath
from juneau.packetplane.plane import PacketPlane
from juneau.services.limits import STOP_GRACE_S
from juneau.services.packages import ServicePackage
from juneau.supervision.restart_policy import Cause, Ending, Restart, explain_exit, plan_restart
from juneau.supervision.settings import normalized
from juneau.worker.launcher.secret_reload import SecretReload
from juneau.worker_protocol.messages import WorkerConfig

log = logging.getLogger(__name__)

_OUTAGE_S: Final = 1.0
"""After this many seconds without a serving process, connections to a third-party worker's services are
refused.
"""
_NEW_POD_S: Final = 2.0
"""The most seconds that a new Pod waits for the worker to bind its services. Then the Pod starts anyway."""
_WAKE_POLL_S: Final = 0.5
_MAX_LOGGED_REFUSALS: Final = 10


class WorkerContext(NamedTuple):
    """What all workers of a node share."""

    plane: PacketPlane
    addresses: AddressTable
    flow_reports: FlowReports
    view: Callable[[], ClusterView]
    claim: Callable[[ServicePackage, Iterable[str]], frozenset[str]]
    """A function that registers a package as the owner of the given service names, and returns those that it
    was granted.
    """
    identities: Mapping[int, PodIdentity]
    assignments: list[AddressAssignments]
    tap_names: asyncio.Lock


class Worker:
    """One worker, across all its processes. Call `start` once, and `stop` in any case."""

    def __init__(
        self, config: WorkerConfig, context: WorkerContext, kill_after_s: float, drain_s: float = 0
    ) -> None:
        """Prepare a worker, which keeps one process running for a package's services. `start` starts the
        first.

        `config` is the template for the worker's processes: the fields that depend on the TAP are filled in
        for each. A process is killed after about `kill_after_s` seconds without a heartbeat. A replaced one
        may drain for `drain_s`, if that is more than `DRAIN_S`.
        """
        self.name = config.name
        self.shard = config.shard
        self.kill_after_s = kill_after_s
        self.profile = config.profile
        self.counters: Counter[str] = Counter()
        """The counts of events such as `worker.restarts` and `worker.out_of_memory`, across all processes of
        this worker.
        """
        self.metrics: MetricsReader | None = None
        """The reader of the package's own metrics, or None if the operator does not allow them."""
        if config.exports_metrics:
            self.metrics = MetricsReader(normalized(config.package.name), config.shard)

        self._config = config
        self._context = context
        self._plane = context.plane
        self._is_supervising = True
        self._may_serve = False
        self._is_lagging = False
        """Whether `wait_applied` has timed out for a new Pod, and the worker has reported no progress since.
        Further Pods then do not wait.
        """

        self._assignments = AddressAssignments(
            context.addresses, context.view, self.name, 0, context.assignments
        )
        self._assignments.link_local = dict(config.link_local)
        self._assignments.before_move = self._plane.handover.prepare_move
        context.assignments.append(self._assignments)

        self._watcher: CaptureSink | None = None
        self._tasks: set[asyncio.Task[None]] = set()

        self._processes = WorkerProcesses()
        self._launcher = ProcessLauncher(self, config, context.plane, context.tap_names)
        self._replacement = Replacement(self.name, self._processes, context.plane, context.view)
        self._process_drain = ProcessDrain(self.name, drain_s)
        watched_secret = config.sandbox.secret if config.reloads_on_secret else None
        self._secret = SecretReload(
            self.name, watched_secret, self._processes, self.counters, self._replacement.regression
        )
        self.diagnostics = WorkerDiagnostics(
            config,
            self._processes,
            replacement=self._replacement,
            secret=self._secret,
            assignments=self._assignments,
            refusals=self._refusals,
            events=self.counters,
        )

    @property
    def serving(self) -> ProcessHandle | None:
        return self._processes.serving

    @property
    def problem(self) -> str:
        """Why a new process has failed before it served, or "" if none has."""
        return self._processes.problem

    @property
    def regression(self) -> str:
        """Why the latest process must not replace its predecessor, or "" if nothing has failed so far."""
        return self._replacement.regression()

    @property
    def pid(self) -> int:
        return self.diagnostics.pid

    @property
    def tap_name(self) -> str:
        return self.diagnostics.tap_name

    @property
    def is_idle(self) -> bool:
        """Whether the serving process has applied all changes of the cluster, or the latest process has
        failed to start.
        """
        if self.problem or self.serving is None:
            return bool(self.problem)
        return self.serving.channel.is_idle and not self.serving.starts.is_starting()

    # The cluster

    async def sync(self) -> None:
        """After a resync, retry the requests for virtual addresses that could not be granted yet, and send
        the cluster view to the processes that lack it.
        """
        if self._may_serve:
            self._assignments.retry()
        for process in self._processes:
            await process.channel.send_view(self._context.view)

    def send_change(self, packed: bytes) -> None:
        for process in self._processes:
            process.channel.send_change(packed)

    def subnet_changed(self, before: Subnet) -> None:
        """Update the worker's service addresses after a Subnet was changed or deleted. `before` is its old
        version.

        A service that was disabled keeps its address for a grace period, so that open requests can finish.
        """
        self._assignments.subnet_changed(before, keeps_disabled=True)
        if self._may_serve:
            # The change may allow addresses that could not be granted before.
            self._assignments.retry(before.vni)

        after = self._context.view().subnet_by_vni.get(before.vni)
        has_lost_services = after is not None and not set(before.services) <= set(after.services)
        if has_lost_services and self._is_supervising:
            self._in_background(self._revoke_after_grace(before))

    async def _revoke_after_grace(self, before: Subnet) -> None:
        """Revoke the addresses of disabled services, once their open requests have had time to finish.

        No Pod gets such an address meanwhile, because a Subnet keeps it for a disabled service.
        """
        await asyncio.sleep(STOP_GRACE_S)
        self._assignments.subnet_changed(before)

    def identify(self, ifindex: int, pod: PodIdentity | None) -> None:
        for process in self._processes:
            process.identify(ifindex, pod)

    def path_removed(self, ifindex: int) -> None:
        for process in self._processes:
            process.channel.write(("gone", ifindex))

    async def wait_applied(self, vpc_id: int) -> None:
        """Delay a new Pod of this VPC until the worker's services can answer it.

        Wait until the services have applied the changes sent so far and have started in this VPC, but at most
        `_NEW_POD_S`. Return at once if the worker has failed, or has made no progress since an earlier wait
        timed out.
        """
        changes_sent = {process: process.channel.sent for process in self._processes}

        def has_applied() -> bool:
            if self.serving is None:
                return bool(self.problem)  # a failed worker is not waited for
            return self.serving.channel.has_applied(changes_sent.get(self.serving, 0))

        def is_starting() -> bool:
            return self.serving is not None and self.serving.starts.is_starting(vpc_id)

        try:
            async with asyncio.timeout(_NEW_POD_S):
                await self._processes.until(lambda: self._is_lagging or (has_applied() and not is_starting()))
        except TimeoutError:
            # Later Pods skip the wait if the whole worker lags, but not if only this VPC's start is slow.
            self._is_lagging = not has_applied()

    def observe(self, watcher: CaptureSink | None) -> None:
        """Pass each packet of the worker's stacks to `watcher`, or stop doing so if it is None."""
        self._watcher = watcher
        for process in self._processes:
            process.channel.observe(watcher)

    # Handover

    async def verify(self) -> str:
        """Wait until the latest process is ready to serve, or has failed. Return why it must not replace the
        running daemon's worker in a takeover, or "" if it may.
        """
        await self._replacement.wait_until_decided()
        return self.regression

    async def take_over(self) -> None:
        """Wait until this worker may replace the running daemon's worker, and then `serve`. Meanwhile, the
        addresses stay with that daemon's process.
        """
        await self._replacement.wait_to_take_over(self.verify)
        await self.serve()

    async def serve(self) -> None:
        """From now on, give the addresses to each new process once it is ready. Return when the first process
        has them, or has failed.
        """
        self._may_serve = True
        if latest := self._processes.latest:
            self.on_progress(latest)
        await self.wait_started()

    async def wait_started(self) -> None:
        await self._processes.until(lambda: self.problem or self.serving)

    async def release(self) -> None:
        """Stop writing maps and starting processes, because another daemon takes over. The serving process
        keeps running, and all others are stopped.
        """
        await self._stop_supervising()
        successor = self._processes.successor
        if self.serving is None and successor is not None and successor.has_served:
            self._processes.move(successor, ProcessState.SERVING)  # it was adopted, and still has the traffic
        await asyncio.gather(*(process.stop() for process in self._processes if process is not self.serving))

    async def _stop_supervising(self) -> None:
        """Stop restarting processes and assigning addresses to them. The processes themselves
        keep running.
        """
        self._may_serve = False
        self._is_supervising = False
        self.observe(None)  # ends packet capture
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._launcher.close()

    def pass_on(self) -> ProcessHandle | None:
        """Give up the serving process and return it, for the `start` of another Worker. Call it after
        `release`.
        """
        process = self.serving
        for each in self._processes:
            self._processes.remove(each)
        return process

    async def stop(self) -> None:
        await self._stop_supervising()
        await asyncio.gather(*(process.stop() for process in self._processes))
        self._assignments.clear()

    # Moving the addresses to a new process

    def _on_ready(self, process: ProcessHandle) -> None:
        """Decide what becomes of a successor that has applied the whole view of the cluster."""
        if self.serving is None:
            # Clients wait for the services that still start, so one VPC's slow start holds back no other.
            self._promote(process)
        elif self._processes.state_of(process) is ProcessState.STARTING:
            self._processes.move(process, ProcessState.ON_TRIAL)
            self._in_background(self._promote_after_trial(process))

    async def _promote_after_trial(self, process: ProcessHandle) -> None:
        if await self._replacement.wait_to_replace_own(process, self._secret.has_changed_since_launch):
            self._promote(process)
            self._processes.notify()

    def _promote(self, process: ProcessHandle) -> None:
        """Direct the services' traffic to `process`, and let its predecessor finish its open connections."""
        predecessor = self.serving
        if predecessor is not None:
            self._processes.move(predecessor, ProcessState.DRAINING)
        self._processes.move(process, ProcessState.SERVING)
        self._processes.problem = ""
        process.has_served = True

        # A process adopted from a previous `Worker` may know Pods that were deleted since.
        for ifindex in process.identified - self._context.identities.keys():
            process.channel.write(("gone", ifindex))
            process.identify(ifindex, None)

        # It gets addresses only for the service names that its package is granted.
        self._assignments.services = self._context.claim(self._config.package, process.services or ())
        self._move_addresses(process)

        if predecessor is not None:
            self._in_background(self._drain(predecessor))
            return

        # No process is left to finish the earlier connections, so `wake_clients` resets them.
        if self.counters["worker.restarts"]:
            log.info("worker %s: its services run again", self.name)
        self.wake_clients()
        self._in_background(self._wake_clients_after_starts(process))

    async def _wake_clients_after_starts(self, process: ProcessHandle) -> None:
        """Reset the earlier connections to those ports too that the new process opens only when its services
        have started. An idle client would otherwise wait for ever.
        """
        woken = set(self._tcp_ports())
        is_starting = True  # its last ports may follow the report that all has started
        while is_starting and process is self.serving:
            is_starting = process.starts.is_starting()
            await asyncio.sleep(_WAKE_POLL_S)
            ports = [spec for spec in self._tcp_ports() if spec not in woken]
            woken.update(ports)
            await self._plane.wake_clients(ports)

    async def _drain(self, process: ProcessHandle) -> None:
        await self._process_drain.run(process)
        await self.diagnostics.read_counters()  # or its last requests would be missing
        await process.stop()

    async def accepted_work(self) -> set[tuple[str, str]]:
        """Return the handlers and requests that run in the serving process. Raises NoAnswer."""
        return set() if self.serving is None else await self._process_drain.work_of(self.serving)

    def _move_addresses(self, process: ProcessHandle) -> None:
        self._assignments.move_to(process.tap_ifindex)
        process.channel.write(("serve",))
        self._assign_all(process)

    def _assign_all(self, process: ProcessHandle) -> None:
        self._assignments.begin()
        for request in list(process.requests):
            self.on_request(process, request)
        self._assignments.finish()

    def wake_clients(self) -> None:
        """Start a background task that resets the TCP connections which clients still have with a process of
        this worker that has exited.
        """
        self._in_background(self._plane.wake_clients(self._tcp_ports()))

    def _tcp_ports(self) -> list[ServiceSpec]:
        return [spec for spec in self._assignments.specs if spec.addr.proto == Protocol.TCP]

    # ProcessOwner

    def path_of(self, ifindex: int) -> ReturnPath | None:
        return self._plane.path_of(ifindex)

    def on_request(self, process: ProcessHandle, request: Request) -> None:
        """Update the BPF maps after `process` has bound or released the address or port in `request`."""
        if process is not self.serving or not self._may_serve:
            return  # `_promote` applies the requests that a process has made before
        if request not in process.requests:  # the process has released it
            self._assignments.unassign(request)
            return

        try:
            self._assignments.assign(request)
        except AssignmentError as error:
            self._on_refused(process, request, error)
            self.counters["worker.refused_addresses"] += 1
            if self.counters["worker.refused_addresses"] <= _MAX_LOGGED_REFUSALS:
                log.error("worker %s: %s", self.name, error)

    def _on_refused(self, process: ProcessHandle, request: Request, error: AssignmentError) -> None:
        if not self._assignments.is_waiting(request):
            del process.requests[request]

    def _refusals(self) -> dict[tuple[str, str], str]:
        return self._assignments.refused

    def on_progress(self, process: ProcessHandle) -> None:
        """Handle a status report of a process: note whether a starting one has failed or is ready for
        traffic, and wake the tasks that wait for this worker.
        """
        if process is self._processes.successor:
            if process.problem:
                self._processes.problem = f"worker {self.name}: {process.problem}"
            elif self._may_serve and process.channel.is_ready:
                self._on_ready(process)
        self._is_lagging = False
        self._processes.notify()

    def on_exit(self, process: ProcessHandle) -> None:
        """Forget a process that has exited, but keep its counters. If it was serving and no successor is
        ready soon, new connections are refused.
        """
        was_latest = process is self._processes.latest
        was_serving = process is self.serving
        self._processes.remove(process)
        self.diagnostics.keep_counters_of(process)

        # The next process inherits the TAP, which queues packets until then.
        if was_latest and self._is_supervising:
            self._launcher.spare_tap = process.tap
        elif process.tap is not None:
            process.tap.close()

        if was_serving and self._may_serve:
            self._in_background(self._refuse_during_outage())
        self._processes.notify()

    async def _refuse_during_outage(self) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(self._processes.until(lambda: self.serving), _OUTAGE_S)

        # A successor may be promoted just after the timeout, and then nothing would end the pause.
        if self.serving is None:
            self._assignments.pause()
            self.wake_clients()

    # Starting processes

    def start(self, running: ProcessHandle | None = None) -> None:
        """Keep a process running from now on. `running` is an existing process to continue with, from
        `pass_on` of the previous Worker.
        """
        if running is not None:
            running.channel.forget_view()
            self._own(running)
        self._in_background(self._keep_running())
        if self._config.reloads_on_secret:
            self._in_background(self._secret.watch())

    def enable_network(self) -> None:
        """Give new processes a network, and replace one that has none. The egress rules must exist."""
        self._launcher.has_network = True
        self._processes.notify()

    def _in_background(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work, name=f"worker {self.name}")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _own(self, process: ProcessHandle) -> ProcessHandle:
        """Make `process` this worker's newest one, send it the Pods' identities and the cluster's objects,
        and return it.
        """
        process.owner = self
        self._processes.add(process)
        process.channel.observe(self._watcher)
        for ifindex, pod in self._context.identities.items():
            process.identify(ifindex, pod)
        self._in_background(process.channel.send_view(self._context.view))
        return process

    async def _keep_running(self) -> None:
        """Launch a new process whenever the latest one needs a successor."""
        backoff_s = 0.0
        process = self._processes.latest  # one that `start` has adopted
        while True:
            began = time.monotonic()
            try:
                if process is None:
                    process = self._own(await self._start_process())
                ending = await self._wait_for_end(process)
            except Exception as error:  # it must be tried again
                log.debug("worker %s", self.name, exc_info=True)
                ending = Ending(Cause.ENDED, f"failed: {error!r}")
            process = None

            restart = plan_restart(ending._replace(ran_s=time.monotonic() - began), backoff_s)
            self._report(ending, restart)
            await asyncio.sleep(restart.delay_s)
            backoff_s = restart.next_backoff_s

    async def _start_process(self) -> ProcessHandle:
        secret_digest = await self._secret.wait_until_present()  # first, so that no later change is missed
        process = await self._launcher.launch()
        process.secret_digest = secret_digest
        return process

    async def _wait_for_end(self, process: ProcessHandle) -> Ending:
        """Wait until the process needs a successor. Stop it first, unless it can serve until then."""

        def lacks_network() -> bool:
            return self._launcher.has_network and not process.has_network

        def needs_successor() -> bool:
            return (
                self._processes.state_of(process) is None  # it has exited
                or process.exhausted is not None
                or (process.is_outdated and self._config.reload)
                or process.has_old_secret
                or lacks_network()
            )

        await self._processes.until(needs_successor)

        if process is self.serving and process.exhausted is None:
            self._processes.move(process, ProcessState.OUTDATED)
            how, is_orderly = "is outdated", True
        else:
            await process.stop()
            status = await asyncio.shield(process.ended)
            how, limit_counter = explain_exit(process, status, self._config.sandbox.memory_bytes)
            is_orderly = status == 0
            if limit_counter is not None:
                self.counters[limit_counter] += 1

        if lacks_network():
            cause = Cause.NETWORK_ALLOWED
        elif process.has_old_secret:
            cause = Cause.SECRET_CHANGED
        elif is_orderly and self._config.reload and process.exhausted is None:
            cause = Cause.SOURCE_CHANGED
        else:
            cause = Cause.ENDED
        return Ending(cause, how, is_orderly, process.has_served, process.may_block_to_start)

    def _report(self, ending: Ending, restart: Restart) -> None:
        """Log and count a restart. After a failure, tell those who wait for the services, such as a new Pod,
        that the services will not come.
        """
        log.log(restart.log_level, "worker %s%s", self.name, restart.message)
        if restart.counter is not None:
            self.counters[restart.counter] += 1
        if ending.cause in (Cause.NETWORK_ALLOWED, Cause.SECRET_CHANGED):
            return  # they say nothing about whether the services can start

        processes = self._processes
        processes.failed_start = ""
        if restart.has_failed_in_start:
            processes.failed_start = f"worker {self.name} {ending.how} during its start (see the log)"
            processes.problem = processes.failed_start
        elif restart.has_failed_before_serving and not processes.problem:
            processes.problem = f"worker {self.name} {ending.how} before its services ran (see the log)"
        processes.notify()
