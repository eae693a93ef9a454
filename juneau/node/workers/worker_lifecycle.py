"""What all workers have in common in the daemon: their processes get the view, and one of them the addresses.

A worker's process is replaced after a crash, a changed source file or Secret, or an upgrade. A new process
needs seconds to load its services and the view, and its TCP connections cannot move to another one. Clients
should notice as little of this as possible.

So each process has a TAP of its own, and several can run at once. `Worker` joins these parts:

    worker_processes      the connected processes, and which of them serves
    worker_taps           their TAPs
    replacement           when a new process may replace the one that serves
    address_assignments   which addresses it gets
    worker_diagnostics    status and counters

A change here must keep these rules:

- A new process gets no packet before it has applied the whole view.
- Only the serving process's requests reach the maps, and none do after `release`, when another daemon owns
  the maps.
- A worker that is slow or keeps failing delays a new Pod only briefly.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple

from juneau.base.asyncio_helpers import BackgroundTasks
from juneau.model.cluster import ClusterView, Item, Subnet
from juneau.model.flow_reports import FlowReports
from juneau.model.ids import Protocol, ServiceSpec
from juneau.model.pod_identity import PodIdentity
from juneau.node.address_table import AddressTable, AssignmentError
from juneau.node.workers.address_assignments import AddressAssignments
from juneau.node.workers.channel_to_worker import CaptureSink
from juneau.node.workers.replacement import Replacement
from juneau.node.workers.service_process_handle import ProcessHandle, Request
from juneau.node.workers.throttle import Throttle
from juneau.node.workers.worker_diagnostics import WorkerDiagnostics
from juneau.node.workers.worker_processes import WorkerProcesses
from juneau.node.workers.worker_taps import WorkerTaps
from juneau.packetplane import ReturnPath
from juneau.packetplane.plane import PacketPlane
from juneau.services.limits import STOP_GRACE_S
from juneau.services.packages import ServicePackage
from juneau.supervision import drain
from juneau.worker_protocol import messages
from juneau.worker_protocol.shard import Shard

log = logging.getLogger(__name__)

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
    """One worker, across all its processes. Call `stop` in any case."""

    def __init__(self, package: ServicePackage, shard: Shard, context: WorkerContext) -> None:
        self.name = shard.worker_name(package.name)
        self.shard = shard
        self.counters: Counter[str] = Counter()
        """The counts of events such as `worker.restarts` and `worker.out_of_memory`, across all processes of
        this worker.
        """
        self.throttle = Throttle()

        self._package = package
        self._context = context
        self._plane = context.plane
        self._is_released = False
        self._may_serve = False
        self._is_lagging = False
        """Whether `wait_applied` has timed out for a new Pod, and the worker has reported no progress since.
        Further Pods then do not wait.
        """

        self._assignments = AddressAssignments(
            context.addresses, context.view, self.name, 0, context.assignments
        )
        context.assignments.append(self._assignments)

        self._watcher: CaptureSink | None = None
        self._tasks = BackgroundTasks(f"worker {self.name}")

        self._processes = WorkerProcesses()
        self._taps = WorkerTaps(context.plane, context.tap_names)
        self._replacement = Replacement(self._processes, context.plane, context.view)
        self.diagnostics = WorkerDiagnostics(
            package,
            shard,
            self._processes,
            replacement=self._replacement,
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
        return self._processes.parent.problem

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
            await process.channel.send_view(self._context.view, self._is_wanted)

    def _is_wanted(self, item: Item) -> bool:
        return messages.is_for_workers(item)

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
        if has_lost_services and not self._is_released:
            self._tasks.start(self._revoke_after_grace(before))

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

        if not await self._processes.until(
            lambda: self._is_lagging or (has_applied() and not is_starting()), _NEW_POD_S
        ):
            # Later Pods skip the wait if the whole worker lags, but not if only this VPC's start is slow.
            self._is_lagging = not has_applied()

    def observe(self, watcher: CaptureSink | None) -> None:
        """Pass each packet of the worker's stacks to `watcher`, or stop doing so if it is None."""
        self._watcher = watcher
        for process in self._processes:
            process.channel.observe(watcher)

    # The daemon's own start and end

    def begin_serving(self) -> None:
        """From now on, give the addresses to the processes."""
        self._may_serve = True
        self._choose()

    async def wait_started(self) -> None:
        """Wait until a process has the addresses, or has failed."""
        await self._processes.until(lambda: self.problem or self.serving)

    async def release(self) -> None:
        """Stop writing maps, because another daemon takes over. The serving process keeps running."""
        self._may_serve = False
        self._is_released = True
        self.observe(None)  # ends packet capture
        await self._tasks.cancel()

    async def stop(self) -> None:
        await self.release()
        self._assignments.clear()

    # Moving the addresses to a new process

    def _own(self, process: ProcessHandle) -> None:
        """Add a process, and send it the Pods' identities and the cluster's objects."""
        process.owner = self
        self._processes.add(process)
        process.channel.observe(self._watcher)
        for ifindex, pod in self._context.identities.items():
            process.identify(ifindex, pod)
        self._tasks.start(process.channel.send_view(self._context.view, self._is_wanted))
        self._processes.notify()

    def _choose(self) -> None:
        """Promote a process, if one may serve now."""
        raise NotImplementedError

    def _promote(self, process: ProcessHandle) -> None:
        """Direct the services' traffic to `process`. Its predecessor keeps its open connections."""
        predecessor = self.serving
        self._processes.serving = process
        self._processes.notify()
        process.has_served = True

        # It gets addresses only for the service names that its package is granted.
        self._assignments.services = self._context.claim(self._package, process.services or ())
        self._move_addresses(process)
        if predecessor is not None:
            return

        # No process may be left to finish the earlier connections, so `wake_clients` resets them.
        if self.counters["worker.restarts"]:
            log.info("worker %s: its services run again", self.name)
        self.wake_clients()
        self._tasks.start(self._wake_clients_after_starts(process))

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

    async def accepted_work(self) -> set[tuple[str, str]]:
        """Return the handlers and requests that run in the serving process. Raises NoAnswer."""
        return set() if self.serving is None else drain.work_of(await self.serving.channel.ask("work"))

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
        self._tasks.start(self._plane.wake_clients(self._tcp_ports()))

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
        """Handle a status report of a process, and wake the tasks that wait for this worker."""
        self._choose()
        self._is_lagging = False
        self._processes.notify()

    def on_exit(self, process: ProcessHandle) -> None:
        """Forget a process whose channel is closed, but keep its counters."""
        self._processes.remove(process)
        self.diagnostics.keep_counters_of(process)
        self._processes.notify()
