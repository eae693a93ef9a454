"""All processes of a node that run services: the workers, and that of the built-in services.

A worker runs the services of one third-party package, and attaches to the daemon. A cluster declares its
packages as ServicePackages, and a lab names them at the start. In a takeover, as during an upgrade, this
daemon starts beside the running daemon, and replaces it only if no service is lost.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from typing import Any, Final, TypeVar

from juneau.base.asyncio_helpers import BackgroundTasks, attempt, first_of, in_thread, postponed
from juneau.base.backoff import RESTARTS
from juneau.model.cluster import ClusterView, Item, Subnet
from juneau.model.flow_reports import FlowReports
from juneau.model.pod_identity import PodIdentity
from juneau.model.policy import API_SERVER
from juneau.model.service_declaration import DeclaredPackage
from juneau.model.tenant_trust import Tenancy
from juneau.node.address_table import AddressTable
from juneau.node.networking.netns import run_inside
from juneau.node.networking.nftables import Rules
from juneau.node.networking.rule_keeper import Check, KeptRules, RuleKeeper
from juneau.node.workers import built_in_lifecycle, egress_rules
from juneau.node.workers.attached_worker import RECONNECT_S, AttachedWorker
from juneau.node.workers.built_in_lifecycle import BuiltInWorker
from juneau.node.workers.channel_to_worker import CaptureSink, NoAnswer
from juneau.node.workers.declared_worker import DeclaredWorker
from juneau.node.workers.package_socket import PackageSocket
from juneau.node.workers.pod_confinement import PodConfinement
from juneau.node.workers.worker_lifecycle import Worker, WorkerContext
from juneau.node.workers.worker_state import WorkerState
from juneau.packetplane import PlaneError
from juneau.packetplane.plane import PacketPlane
from juneau.services.packages import BUILT_IN, ServicePackage
from juneau.supervision import nameservers
from juneau.supervision.settings import WorkerSettings
from juneau.worker_protocol import messages
from juneau.worker_protocol.attachment import NodeSettings, socket_paths
from juneau.worker_protocol.pod_identities import PodIdentities
from juneau.worker_protocol.shard import Shard
from juneau.worker_protocol.status import WORKER_POD
from juneau.worker_protocol.worker_metrics import Counters, sum_of, with_worker_name

log = logging.getLogger(__name__)

_T = TypeVar("_T")

_VERIFY_S: Final = 300.0
_LOG_AFTER_S: Final = 3.0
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
        host_netns: Path | None = None,
    ) -> None:
        """Prepare for the processes that run services. None is started or attached before `start`.
        `host_netns` is the node's network namespace, or None for the current one.
        """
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
        self._sockets: dict[Path, PackageSocket] = {}
        self._directory_of_sockets: Path | None = None
        """None unless the daemon listens for workers."""
        self._declared: dict[str, DeclaredPackage] = {}
        """The ServicePackages that have workers, as they were last applied."""
        self._pods = PodConfinement(plane.settings, host_netns, keeper)
        self._has_begun_serving = False
        self._watcher: CaptureSink | None = None
        self._tasks = BackgroundTasks("wait for earlier workers")
        self._synced = asyncio.Event()
        self._activation: asyncio.Task[None] | None = None
        self._owners: dict[str, str] = {}
        """The name of the package that owns each service, by service name."""

        self.rules: Rules | None = None
        """The egress rules for a lab's workers, or None if they have not been written."""
        self._keeper = keeper
        self._kept_rules: KeptRules | None = None
        """None unless this is a lab with third-party packages."""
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
    ) -> None:
        """Start the process of the built-in services, and listen for the workers of a lab's `packages`.
        Raises PlaneError if a socket cannot be made.

        The processes get traffic only after `sync` has sent them the cluster's objects.

        `earlier` is the previous `Workers`, whose built-in services are adopted instead of starting new ones.

        `is_takeover` says that another daemon still serves this node, as in an upgrade. Traffic then moves to
        each of our workers once it is ready, and stays with that daemon if one of our services fails at its
        start.

        `cluster_ips` is a Service CIDR that workers may reach. It applies only if they run in the network
        namespace `settings.netns`, as in a local lab.
        """
        self.netns = settings.netns
        self._cluster_ips = cluster_ips if settings.netns else None
        self._named_dns = settings.cluster_dns
        self._directory_of_sockets = settings.sockets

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
            of_node = self._node_settings(settings.options.addresses)
            exports_metrics = settings.options.exports_metrics(package, packages)
            workers = [
                AttachedWorker(package, shard, self._context, of_node, exports_metrics=exports_metrics)
                for shard in settings.options.shards_of(package)
            ]
            for worker in workers:
                worker.has_egress_rules = self.rules is not None
            self._listen(path, workers)

        if self._workers:
            # Once a replaced process is gone, reset the connections that clients still have with it.
            self._plane.handover.on_drained = self._wake_clients
            self._activation = asyncio.create_task(self._activate(is_takeover), name="activate the services")

    def _node_settings(self, link_local: Mapping[str, IPv4Address]) -> NodeSettings:
        plane = self._plane.settings
        return NodeSettings(
            plane.mtu, plane.offload, plane.busy_poll_us, plane.slow_send_us, dict(link_local)
        )

    def _listen(self, path: Path, workers: Sequence[AttachedWorker]) -> None:
        self._sockets[path] = PackageSocket(path, workers)
        self.third_party = [*self.third_party, *workers]
        self._workers = [*self._workers, *workers]

    # ServicePackages

    async def follow_packages(self) -> None:
        """Add, change and remove workers as the view's ServicePackages say. Raises PlaneError."""
        if self._directory_of_sockets is None:
            return
        wanted: dict[str, DeclaredPackage] = dict(self._context.view().all(DeclaredPackage))
        errors: list[PlaneError] = []
        for name in sorted({*self._declared, *wanted}):
            if self._declared.get(name) != wanted.get(name):
                [path] = socket_paths(self._directory_of_sockets, [name])
                with postponed(PlaneError, errors):
                    await self._follow_package(path, self._declared.get(name), wanted.get(name))
        if errors:
            raise errors[0]

    async def _follow_package(
        self, path: Path, old: DeclaredPackage | None, new: DeclaredPackage | None
    ) -> None:
        if old and new and (old.workers, old.link_local) == (new.workers, new.link_local):
            for worker in self._sockets[path].workers:
                assert isinstance(worker, DeclaredWorker)
                await worker.redeclare(new)
            self._declared[new.name] = new
            return

        if old:
            del self._declared[old.name]
            await self._remove_workers(self._sockets.pop(path), old.name)
        if new and path not in self._sockets:  # otherwise a lab runs a package of that name
            self._add_workers(path, new)

    def _add_workers(self, path: Path, package: DeclaredPackage) -> None:
        of_node = self._node_settings(package.link_local)
        workers = [
            DeclaredWorker(package, shard, self._context, of_node, self._pods)
            for shard in Shard.split(package.workers)
        ]
        self._listen(path, workers)
        self._declared[package.name] = package
        for worker in workers:
            worker.observe(self._watcher)
            if self._has_begun_serving:
                worker.begin_alone()

    async def _remove_workers(self, of_package: PackageSocket, package: str) -> None:
        await of_package.close()
        self.third_party = [worker for worker in self.third_party if worker not in of_package.workers]
        self._workers = [worker for worker in self._workers if worker not in of_package.workers]
        for worker in of_package.workers:
            await worker.stop()
        self._owners = {name: owner for name, owner in self._owners.items() if owner != package}

    # Egress rules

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
        api_server = self._context.view().services.get(API_SERVER)
        await self._pods.allow(addresses, api_server.cluster_ip if api_server else None)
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

    # The daemon's own start and end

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
        self._has_begun_serving = True
        for worker in self._workers:
            worker.begin_serving()

        # A takeover is complete only when no address depends on the running daemon any more.
        timeout_s = None if is_takeover else RECONNECT_S
        earlier = asyncio.gather(*(worker.wait_for_earlier(timeout_s) for worker in self.third_party))
        started = asyncio.gather(*([self.built_in.wait_started()] if self.built_in else []))
        self._tasks.start(self._drop_inherited_after(earlier, started))

        # The logging never ends by itself: `first_of` cancels it when the wait is over.
        for awaited in (started, earlier) if is_takeover else (started,):
            await first_of(asyncio.shield(awaited), self._log_not_serving_forever())

    async def _drop_inherited_after(self, *waits: Awaitable[object]) -> None:
        """Remove the previous daemon's map entries and rules for what no worker has taken over."""
        await asyncio.gather(*waits)
        self._plane.handover.drop_inherited()
        await self._pods.forget_earlier()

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

        of_workers = await asyncio.gather(*(worker.why_not_take_over() for worker in self.third_party))
        return "; ".join(filter(None, of_workers))

    async def _log_not_serving_forever(self) -> None:
        """Log why each expected worker does not serve yet, at growing intervals, until cancelled."""
        delay = _LOG_AFTER_S
        while True:
            await asyncio.sleep(delay)
            delay = RESTARTS.after(delay)
            waiting: list[Worker] = [worker for worker in self.third_party if worker.waits_for_earlier]
            if self.built_in and not self.built_in.serving:
                waiting.append(self.built_in)
            for worker in waiting:
                log.info("the node is not ready: %s", worker.diagnostics.why_not_serving)

    async def wait_serving(self) -> None:
        """Wait until the built-in services have their addresses, or have failed once. In a takeover, also
        wait for the workers that replace those of the running daemon. Raises TakeoverError if a check during
        a takeover shows that the running daemon should keep the node.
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
        self._pods.freeze()
        await asyncio.gather(*(worker.release() for worker in self._workers))

    async def _stop_listening(self) -> None:
        if self._activation is not None:
            self._activation.cancel()
        self._directory_of_sockets = None
        await self._tasks.cancel()
        while self._sockets:
            await self._sockets.popitem()[1].close()

    async def accepted_work(self) -> set[tuple[str, str]]:
        """Return the handlers and requests that run in the workers. Raises NoAnswer."""
        of_workers = await asyncio.gather(*(worker.accepted_work() for worker in self._workers))
        return {work for of_worker in of_workers for work in of_worker}

    async def close(self, *, keep_rules: bool = False) -> None:
        """Stop the built-in services, and hang up on the workers. `keep_rules` leaves the egress rules, which
        workers that go on running need.
        """
        await self._stop_listening()
        if keep_rules:
            self._pods.freeze()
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
        try:
            await self.follow_packages()
        except PlaneError as error:  # the next resync tries again
            log.error("%s", error)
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
        self._watcher = watcher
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

        by_worker = await self._ask("status", problem)
        for worker in self.third_party:
            for row in by_worker.get(worker.name, ()) if worker.pod else ():
                if isinstance(row, dict):  # third-party code may send anything
                    row[WORKER_POD] = worker.pod
        return [row for rows in by_worker.values() for row in rows]

    async def states(self) -> list[WorkerState]:
        """Return the state of each worker of third-party services."""
        return await asyncio.gather(*(worker.state() for worker in self.third_party))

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
