"""All processes of a node that run services: the workers, and that of the built-in services.

A worker runs the services of one third-party package, and attaches to the daemon. In a takeover, as during an
upgrade, this daemon starts beside the running daemon, and replaces it only if its own services start.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from typing import Any, Final, TypeVar

from juneau.base.asyncio_helpers import BackgroundTasks, attempt, first_of, in_thread
from juneau.base.backoff import RESTARTS
from juneau.model.cluster import ClusterView, Item, Subnet
from juneau.model.flow_reports import FlowReports
from juneau.model.pod_identity import PodIdentity
from juneau.model.tenant_trust import Tenancy
from juneau.node.address_table import AddressTable
from juneau.node.networking.netns import run_inside
from juneau.node.networking.nftables import Rules
from juneau.node.networking.rule_keeper import Check, KeptRules, RuleKeeper
from juneau.node.workers import built_in_lifecycle, egress_rules, package_socket
from juneau.node.workers.attached_worker import RECONNECT_S, AttachedWorker
from juneau.node.workers.built_in_lifecycle import BuiltInWorker
from juneau.node.workers.channel_to_worker import CaptureSink, NoAnswer
from juneau.node.workers.worker_lifecycle import Worker, WorkerContext
from juneau.node.workers.worker_state import WorkerState
from juneau.packetplane import PlaneError
from juneau.packetplane.plane import PacketPlane
from juneau.services.packages import BUILT_IN, ServicePackage
from juneau.supervision import nameservers
from juneau.supervision.cpu_aware_timeouts import sleep_for
from juneau.supervision.settings import WorkerSettings
from juneau.worker_protocol import messages
from juneau.worker_protocol.attachment import NodeSettings, socket_paths
from juneau.worker_protocol.pod_identities import PodIdentities
from juneau.worker_protocol.worker_metrics import Counters, sum_of, with_worker_name

log = logging.getLogger(__name__)

_T = TypeVar("_T")

_VERIFY_S: Final = 300.0
_WORKERS_S: Final = 3.0
"""How many seconds a takeover from another daemon waits for third-party workers to start, before the built-in
services take over without them. Until then, new DNS names do not resolve.

A worker's time on the run queue does not count, so on a busy node the wait may last up to 30 s.
"""
_LAUNCH_S: Final = 10.0
"""How many seconds a takeover waits before that, for `juneau worker` to launch their processes."""
_FIRST_START_S: Final = 30.0
"""The most seconds that a new Pod waits for the built-in services of a daemon that has just started."""
_NEEDED_FOR_TAKEOVER: Final = (Check.FIREWALL, Check.WORKERS)
"""Without these rules a daemon connects no new Pod, or attaches no new worker."""


class TakeoverError(PlaneError):
    """The services of this daemon must not replace those of the running one."""


class Workers:
    """The workers of a node. Call `start` once, and `close` in any case."""

    def __init__(
        self,
        plane: PacketPlane,
        addresses: AddressTable,
        view: Callable[[], ClusterView],
        identities: PodIdentities,
        keeper: RuleKeeper,
    ) -> None:
        """Prepare for the processes that run services. None is started or attached before `start`."""
        self._plane = plane
        self.flow_reports = FlowReports()
        """The flow log records that were fetched from the built-in services, and are not written yet."""
        self._context = WorkerContext(
            plane, addresses, self.flow_reports, view, self._claim, identities.by_ifindex, [], asyncio.Lock()
        )
        identities.on_change = self._identify

        self._workers: list[Worker] = []
        self.built_in: BuiltInWorker | None = None
        """The worker of the built-in services, or None before `start`."""
        self.third_party: list[AttachedWorker] = []
        self._own_launcher = ""
        self._listeners = ExitStack()
        self._tasks = BackgroundTasks("attach workers")
        self._synced = asyncio.Event()
        self._activation: asyncio.Task[None] | None = None
        self._owners: dict[str, str] = {}
        """The name of the package that owns each service, by service name."""

        self.rules: Rules | None = None
        """The nftables rules that block workers' access to the node, or None if they have not been written.
        """
        self._keeper = keeper
        self._kept_rules: KeptRules | None = None
        """None if the node has no third-party package, and so needs no rules."""
        self.netns: Path | None = None
        self._cluster_ips: IPv4Network | None = None
        self._named_dns: IPv4Address | None = None
        self._dns_addresses: set[IPv4Address] | None = None
        """The addresses whose port 53 the rules open, or None before the first `sync`."""
        self._dns_updates: set[asyncio.Task[None]] = set()
        self._writing_rules = asyncio.Lock()

    async def start(
        self,
        packages: Sequence[ServicePackage],
        settings: WorkerSettings,
        *,
        earlier: Workers | None = None,
        is_takeover: bool = False,
        cluster_ips: IPv4Network | None = None,
        own_launcher: str = "",
    ) -> None:
        """Start the process of the built-in services, and listen for the workers of each package. Raises
        PlaneError if a socket cannot be made.

        The processes get traffic only after `sync` has sent them the cluster's objects.

        `earlier` is the previous `Workers`, whose built-in services are adopted instead of starting new ones.

        `is_takeover` says that another daemon still serves this node, as in an upgrade. Traffic then moves to
        each of our workers once it is ready, and stays with that daemon if one of our services fails at its
        start.

        `cluster_ips` is a Service CIDR that workers may reach. It applies only if they run in the network
        namespace `settings.netns`, as in a local lab.

        `own_launcher` is the name of the `juneau worker` that is a part of this daemon's release, if there is
        one. The daemon's start includes that of its workers. No other worker delays it.
        """
        self._own_launcher = own_launcher
        self.netns = settings.netns
        self._cluster_ips = cluster_ips if settings.netns else None
        self._named_dns = settings.cluster_dns
        for problem in settings.options.problems(packages):
            log.error("%s", problem)

        built_in_package = settings.built_in
        if built_in_package is not None:
            self._owners |= dict.fromkeys(built_in_package.names, built_in_package.name)
            self.built_in = BuiltInWorker(built_in_package, self._context, settings)
            self.built_in.start(earlier.built_in if earlier else None)
            self._workers.append(self.built_in)

        # The egress rules come first, because a new process is attached only if they exist.
        if packages:
            await self._keep_rules()
        paths = socket_paths(settings.sockets, [package.name for package in packages])
        for package, path in zip(packages, paths, strict=True):
            self._listen(package, path, settings, settings.options.exports_metrics(package, packages))

        if self._workers:
            # Once a replaced process is gone, reset the connections that clients still have with it.
            self._plane.handover.on_drained = self._wake_clients
            self._activation = asyncio.create_task(self._activate(is_takeover), name="activate the services")

    def _listen(
        self, package: ServicePackage, path: Path, settings: WorkerSettings, exports_metrics: bool
    ) -> None:
        plane = self._plane.settings
        of_node = NodeSettings(
            plane.mtu, plane.offload, plane.busy_poll_us, plane.slow_send_us, dict(settings.options.addresses)
        )
        workers = [
            AttachedWorker(package, shard, self._context, of_node, exports_metrics=exports_metrics)
            for shard in settings.options.shards_of(package)
        ]
        for worker in workers:
            worker.has_egress_rules = self.rules is not None
        self.third_party += workers
        self._workers += workers
        try:
            listener = self._listeners.enter_context(package_socket.listen(path))
        except OSError as error:
            raise PlaneError(f"listen for workers at {path}: {error.strerror}") from error
        self._tasks.start(package_socket.accept_launchers(listener, workers))

    async def _keep_rules(self) -> None:
        plane = self._plane.settings
        table = egress_rules.rules(plane.tap_name, plane.tunnel_port).table
        what = f"rules of the nftables table {table}"
        self._kept_rules = KeptRules(Check.WORKERS, what, self._has_rules, self._write_rules)
        self._keeper.watch(self.netns)
        try:
            await self._keeper.write(self._kept_rules)
        except PlaneError as error:
            log.error("%s: no third-party service starts until a retry succeeds", error)

    async def _has_rules(self) -> bool:
        async with self._writing_rules:
            rules = self.rules
            return rules is not None and await in_thread(lambda: run_inside(self.netns, rules.are_there))

    async def _write_rules(self) -> None:
        plane = self._plane.settings
        async with self._writing_rules:
            rules = egress_rules.rules(
                plane.tap_name, plane.tunnel_port, self._cluster_ips, self._dns_addresses
            )
            await in_thread(lambda: run_inside(self.netns, rules.write))
            self.rules = rules

        for worker in self.third_party:
            worker.has_egress_rules = True

    async def _allow_cluster_dns(self) -> None:
        """Rewrite the workers' egress firewall rules if the addresses of the cluster DNS have changed."""
        servers = nameservers.candidates(self._context.view(), self._named_dns)
        addresses = {server.address for server in servers}
        if self._kept_rules is None or addresses == self._dns_addresses:
            return

        self._dns_addresses = addresses
        with suppress(PlaneError):  # the keeper reports it, and tries again
            await self._keeper.write(self._kept_rules)

    def _follow_cluster_dns(self, changed: Item) -> None:
        if nameservers.is_dns_service(changed):
            update = asyncio.create_task(self._allow_cluster_dns(), name="allow the cluster DNS")
            self._dns_updates.add(update)
            update.add_done_callback(self._dns_updates.discard)

    async def _activate(self, is_takeover: bool) -> None:
        """Direct the services' traffic to the workers, once they have the cluster's objects.

        `is_takeover` says that another daemon still serves this node. Raises TakeoverError if it should
        continue, for example because one of our services has failed.
        """
        if is_takeover:
            problem = await self._takeover_problem()
            if problem:
                raise TakeoverError(f"take over the node: {problem} (the running daemon goes on)")

        await self._synced.wait()
        for worker in self._workers:
            worker.begin_serving()

        # In a takeover, the running daemon's workers serve for as long as our own cannot replace them.
        timeout_s = None if is_takeover and self._own_launcher else RECONNECT_S
        earlier = asyncio.gather(*(worker.wait_for_earlier(timeout_s) for worker in self.third_party))
        starts = [self.built_in.wait_started()] if self.built_in else []
        for worker in self._own_workers:
            starts.append(worker.wait_served_by(self._own_launcher) if is_takeover else worker.wait_started())
        started = asyncio.gather(*starts)
        self._tasks.start(self._drop_inherited_after(earlier, started))

        # The logging never ends by itself: `first_of` cancels it when the wait for all workers is over.
        await first_of(asyncio.shield(started), self._log_not_serving_forever())

    async def _drop_inherited_after(self, *waits: Awaitable[object]) -> None:
        """Remove the previous daemon's map entries for addresses and ports that no worker has taken over."""
        await asyncio.gather(*waits)
        self._plane.handover.drop_inherited()

    @property
    def _own_workers(self) -> list[AttachedWorker]:
        return self.third_party if self._own_launcher else []

    async def _takeover_problem(self) -> str:
        """Wait for this daemon's services to start during a takeover. Return why they must not replace those
        of the running daemon, such as a failed service, or "" if they may.
        """
        try:
            async with asyncio.timeout(_VERIFY_S):
                await self._synced.wait()
                problems = self._keeper.problems
                problem = "; ".join(problems[check] for check in _NEEDED_FOR_TAKEOVER if check in problems)
                if not problem and self.built_in:
                    problem = await self.built_in.verify()
                if problem:
                    return problem
        except TimeoutError:
            return f"the built-in services have not started within {_VERIFY_S:g} s"

        # A third-party worker gets a short time to fail. One that is merely slow does not stop the takeover.
        await asyncio.gather(*map(self._wait_for_failure, self._own_workers))
        regressions = [worker.regression_of(self._own_launcher) for worker in self._own_workers]
        return "; ".join(filter(None, regressions))

    async def _wait_for_failure(self, worker: AttachedWorker) -> None:
        with suppress(TimeoutError):
            pid = await asyncio.wait_for(worker.wait_launched(self._own_launcher), _LAUNCH_S)
            # `sleep_for` is the timeout. It does not count the time in which the process waits for a CPU.
            await first_of(worker.wait_decided(self._own_launcher), sleep_for(pid, _WORKERS_S))

    async def _log_not_serving_forever(self) -> None:
        """Log why each worker does not serve yet, at growing intervals, until cancelled."""
        delay = _WORKERS_S
        while True:
            await asyncio.sleep(delay)
            delay = RESTARTS.after(delay)
            waiting: list[Worker] = [
                each for each in self._own_workers if not each.is_served_by(self._own_launcher)
            ]
            if self.built_in and not self.built_in.serving:
                waiting.append(self.built_in)
            for worker in waiting:
                log.info("the node is not ready: %s", worker.diagnostics.why_not_serving)

    async def wait_serving(self) -> None:
        """Wait until each of our own processes has its addresses, or has failed once. Raises TakeoverError if
        a check during a takeover shows that the running daemon should keep the node.
        """
        if self._activation is not None:
            await asyncio.shield(self._activation)

    def _wake_clients(self) -> None:
        for worker in self._workers:
            worker.wake_clients()

    def _claim(self, package: ServicePackage, names: Iterable[str]) -> frozenset[str]:
        """Register `package` as the owner of these service names, in place of its earlier ones, and return
        the names that were granted.

        A name is refused if it has another owner, or if a third-party package declares its names and this is
        not one of them.
        """
        earlier_names = [name for name, owner in self._owners.items() if owner == package.name]
        for name in earlier_names:
            del self._owners[name]

        wanted = frozenset(names)
        granted = set(wanted)
        if package.name != BUILT_IN and package.names:
            granted.intersection_update(package.names)
        granted -= self._owners.keys()

        if wanted - granted:
            refused = ", ".join(sorted(wanted - granted))
            log.error("worker %s may not have services with these names: %.500s", package.name, refused)
        self._owners |= dict.fromkeys(granted, package.name)
        return frozenset(granted)

    async def release(self) -> None:
        """Stop writing the BPF maps, because another daemon takes over. The processes keep serving until that
        daemon moves their addresses to its own processes.
        """
        await self._stop_listening()
        await asyncio.gather(*(worker.release() for worker in self._workers))

    async def _stop_listening(self) -> None:
        if self._activation is not None:
            self._activation.cancel()
        await self._tasks.cancel()
        self._listeners.close()

    async def accepted_work(self) -> set[tuple[str, str]]:
        """Return the handlers and requests that run in the workers. Raises NoAnswer."""
        of_workers = await asyncio.gather(*(worker.accepted_work() for worker in self._workers))
        return {work for of_worker in of_workers for work in of_worker}

    async def close(self, *, keep_rules: bool = False) -> None:
        """Stop the built-in services, and hang up on the workers. `keep_rules` leaves the egress rules, which
        workers that go on running need.
        """
        await self._stop_listening()
        await asyncio.gather(*(attempt("stop a worker", worker.stop()) for worker in self._workers))
        await asyncio.gather(*self._dns_updates)  # or they would write the rules after their removal

        rules = self.rules
        self.rules = None
        self._kept_rules = None
        self._workers = []
        self.third_party = []
        if rules is not None and not keep_rules:
            name = self._plane.settings.tap_name
            remove = partial(run_inside, self.netns, partial(egress_rules.unprotect, name))
            await attempt("remove the rules for workers", in_thread(remove))

    @property
    def is_idle(self) -> bool:
        """Whether all services have applied all changes, or cannot start."""
        return all(worker.is_idle for worker in self._workers)

    # Changes of the cluster

    async def sync(self) -> None:
        """After a resync, send the cluster view to each worker that lacks it, and retry the workers' requests
        for virtual addresses that could not be granted yet.
        """
        self._prune_inherited()
        await self._allow_cluster_dns()  # first, because services resolve names when they start
        await asyncio.gather(*(worker.sync() for worker in self._workers))
        self._synced.set()

    def put(self, item: Item, before: Item | None) -> None:
        """Send a new or changed object to all workers. `before` is the object that it replaced, if any."""
        self._send(("put", item))
        self._check_assignments(before)
        self._follow_cluster_dns(item)

    def remove(self, item: Item) -> None:
        self._send(("remove", item))
        self._check_assignments(item)
        self._follow_cluster_dns(item)

    def _check_assignments(self, before: Item | None) -> None:
        if isinstance(before, Subnet):
            self._prune_inherited()
            for worker in self._workers:
                worker.subnet_changed(before)

    def _prune_inherited(self) -> None:
        """Remove the earlier daemon's map entries for deleted Subnets.

        Another tenant may get the id of such a Subnet while the earlier daemon's workers still serve.
        """
        if self._activation is not None:
            with suppress(PlaneError):  # the next resync tries again
                self._plane.handover.drop_inherited(keep=self._context.view().subnet_by_vni)

    def set_namespaces(self, names: frozenset[str]) -> None:
        self._send(("namespaces", names))

    def set_tenancy(self, tenancy: Tenancy) -> None:
        self._send(("tenancy", tenancy))

    def _identify(self, ifindex: int, pod: PodIdentity | None) -> None:
        for worker in self._workers:
            worker.identify(ifindex, pod)

    async def wait_applied(self, vpc_id: int) -> None:
        """Before a Pod of this VPC starts, wait until the workers that serve the VPC have applied the changes
        sent so far. They bind their services in a VPC only once the node uses it.

        The wait ends without an error after 2 s, plus up to 30 s if the built-in services have not started
        yet.
        """
        if self.built_in is not None:  # the process of an earlier daemon has no socket for the Pod
            with suppress(TimeoutError):
                await asyncio.wait_for(self.built_in.wait_started(), _FIRST_START_S)

        workers_of_vpc = [worker for worker in self._workers if worker.shard.has(vpc_id)]
        await asyncio.gather(*(worker.wait_applied(vpc_id) for worker in workers_of_vpc))

    def path_removed(self, ifindex: int) -> None:
        for worker in self._workers:
            worker.path_removed(ifindex)

    def _send(self, change: messages.Change) -> None:
        if self.built_in is not None:
            self.built_in.send_change(built_in_lifecycle.packed(("change", change)))
        match change:
            case "put" | "remove", item if not messages.is_for_workers(item):
                return
        if self.third_party:
            packed = messages.packed(("change", change))
            for worker in self.third_party:
                worker.send_change(packed)

    # Diagnostics

    def observe(self, watcher: CaptureSink | None) -> None:
        """Pass each packet of the workers' stacks to `watcher`, or stop doing so if it is None."""
        for worker in self._workers:
            worker.observe(watcher)

    async def show_captured(self) -> None:
        """Wait until the workers have delivered all packets that they have captured so far, and their counts
        of missed ones. A worker that does not respond in time is skipped.
        """
        await self.ask("captured")

    async def ask(self, what: str) -> dict[str, list[Any] | None]:
        """Send the request `what`, such as "conns", to all workers, and return the rows by the worker's name.

        A worker whose process does not respond in time has None. A worker without a serving process has no
        rows.
        """
        return await self._ask(what, lambda worker, error: [] if worker.serving is None else None)

    async def status(self) -> list[dict[str, Any]]:
        """Return the rows of `juneau lab status` for the services of all workers."""

        def problem(worker: Worker, error: NoAnswer) -> list[Any]:
            return [{"service": worker.name, "vpc": "", "subnet": "", "address": "", "error": str(error)}]

        return [row for rows in (await self._ask("status", problem)).values() for row in rows]

    async def states(self) -> list[WorkerState]:
        """Return the state of each worker of third-party services."""
        return await asyncio.gather(*(worker.diagnostics.state() for worker in self.third_party))

    async def _ask(self, what: str, instead: Callable[[Worker, NoAnswer], _T]) -> dict[str, list[Any] | _T]:
        async def rows(worker: Worker) -> list[Any] | _T:
            try:
                return await worker.diagnostics.ask(what)
            except NoAnswer as error:
                return instead(worker, error)

        names = [worker.name for worker in self._workers]
        return dict(zip(names, await asyncio.gather(*map(rows, self._workers)), strict=True))

    async def counters(self) -> Counters:
        """Return the counters of all workers, also of processes that have exited."""
        names = [worker.name for worker in self._workers]
        counted = await asyncio.gather(*(worker.diagnostics.read_counters() for worker in self._workers))
        return sum_of(*map(with_worker_name, counted, names))

    def overflows(self) -> int:
        """Return how many packets the kernel has dropped at the workers' current TAPs, because they were not
        read in time.
        """
        return sum(worker.diagnostics.overflows() for worker in self._workers)

    def events(self) -> dict[str, Counter[str]]:
        """Return the counts of lifecycle events, such as `worker.restarts` and `worker.killed`, by worker
        name.
        """
        return {
            worker.name: worker.counters
            for worker in self._workers
            if worker is not self.built_in or worker.counters
        }

    def rows(self) -> list[dict[str, Any]]:
        """Return a row of `juneau lab status` for each worker of third-party services."""
        return [
            {
                "name": worker.name,
                "pid": worker.pid,
                "problem": worker.diagnostics.new_version_problem,
                "events": worker.counters,
            }
            for worker in self._workers
            if worker is not self.built_in
        ]
