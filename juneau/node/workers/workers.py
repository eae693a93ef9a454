"""All processes of a node that run services: the workers, and that of the built-in services.

A worker runs the services of one third-party package. In a takeover, as during an upgrade, this daemon starts
beside the running daemon, and replaces it only if its own services start.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from typing import Any, Final, TypeVar

from juneau.base.asyncio_helpers import attempt, first_of, in_thread
from juneau.base.backoff import RESTARTS
from juneau.model.cluster import ClusterView, Item, Subnet
from juneau.model.flow_reports import FlowReports
from juneau.model.pod_identity import PodIdentity
from juneau.model.tenant_trust import Tenancy
from juneau.node.address_table import AddressTable
from juneau.node.networking.netns import run_inside
from juneau.node.networking.nftables import Rules
from juneau.node.networking.rule_keeper import Check, KeptRules, RuleKeeper
from juneau.node.workers import egress_rules
from juneau.node.workers.built_in_lifecycle import BuiltInWorker
from juneau.node.workers.channel_to_worker import CaptureSink, NoAnswer
from juneau.node.workers.worker_lifecycle import Worker, WorkerContext
from juneau.node.workers.worker_state import WorkerState
from juneau.packetplane import PlaneError
from juneau.packetplane.plane import PacketPlane
from juneau.services.packages import BUILT_IN, ServicePackage
from juneau.supervision import nameservers, state_directories
from juneau.supervision.cpu_aware_timeouts import sleep_for
from juneau.supervision.settings import TMP_MIB, Shard, WorkerSettings, normalized
from juneau.worker_protocol import messages
from juneau.worker_protocol.messages import Sandbox, WorkerConfig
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
_FIRST_START_S: Final = 30.0
"""The most seconds that a new Pod waits for the built-in services of a daemon that has just started."""
_NEEDED_FOR_TAKEOVER: Final = (Check.FIREWALL, Check.WORKERS)
"""Without these rules a daemon connects no new Pod, or its workers have no egress."""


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
        """Prepare to supervise the processes that run services. None runs before `start`."""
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
        drain_s: float = 0,
    ) -> None:
        """Start the worker processes: one for the built-in services, and one or more for each package.

        They get traffic only after `sync` has sent them the cluster's objects. A process that fails is logged
        and restarted.

        `earlier` is the previous `Workers`, whose running processes are adopted instead of starting new ones.

        `is_takeover` says that another daemon still serves this node, as in an upgrade. Traffic then moves to
        each of our workers once it is ready, and stays with that daemon if one of our services fails at its
        start.

        `cluster_ips` is a Service CIDR that workers may reach. It applies only if they run in the network
        namespace `settings.netns`, as in a local lab.

        `drain_s` is the daemon's drain time, which a worker also gets after a reload or a new Secret.
        """
        self.netns = settings.netns
        self._cluster_ips = cluster_ips if settings.netns else None
        self._named_dns = settings.cluster_dns
        for problem in settings.options.problems(packages):
            log.error("%s", problem)

        built_in_package = settings.built_in
        if built_in_package is not None:
            self._owners |= dict.fromkeys(built_in_package.names, built_in_package.name)
            config = self._config(built_in_package, Shard(), (), settings)
            self.built_in = BuiltInWorker(config, self._context, settings)
            self._add(self.built_in, earlier)

        # The egress firewall rules come first, because a worker gets a network only if they exist.
        if packages:
            await self._keep_rules()
        for package in packages:
            for shard in settings.options.shards_of(package):
                config = self._config(package, shard, packages, settings)
                self._add(Worker(config, self._context, settings.kill_after_s, drain_s), earlier)

        if self._workers:
            # Once a replaced process is gone, reset the connections that clients still have with it.
            self._plane.handover.on_drained = self._wake_clients
            self._activation = asyncio.create_task(self._activate(is_takeover), name="activate the services")

    def _add(self, worker: Worker, earlier: Workers | None) -> None:
        """Start and register a worker. If `earlier`, the previous `Workers`, has a worker of the same name,
        adopt that worker's running process.
        """
        running = None
        if earlier is not None:
            for predecessor in earlier._workers:
                if predecessor.name == worker.name:
                    running = predecessor.pass_on()
                    break

        worker.start(running)
        self._workers.append(worker)

    async def _keep_rules(self) -> None:
        plane = self._plane.settings
        table = egress_rules.rules(plane.tap_name, plane.tunnel_port).table
        what = f"rules of the nftables table {table}"
        self._kept_rules = KeptRules(Check.WORKERS, what, self._has_rules, self._write_rules)
        self._keeper.watch(self.netns)
        try:
            await self._keeper.write(self._kept_rules)
        except PlaneError as error:
            log.error("%s: third-party services have no egress until a retry succeeds", error)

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
            worker.enable_network()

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

    def _config(
        self,
        package: ServicePackage,
        shard: Shard,
        packages: Sequence[ServicePackage],
        settings: WorkerSettings,
    ) -> WorkerConfig:
        """Return the configuration, including the sandbox, of the worker that runs `package` for the VPCs in
        `shard`.

        `packages` has all third-party packages, or is empty for the worker of the built-in services.
        """
        directories = {reference.directory for reference in package.references if reference.directory}
        options = settings.options
        name = normalized(package.name)
        state = options.state_of(package, packages)
        memory_bytes = options.memory[name] << 20 if name in options.memory else settings.memory_bytes

        sandbox = Sandbox(
            egress_rules.FIRST_UID,  # a third-party process gets its own uid when it starts
            settings.place,
            tuple(directories),
            settings.readable,
            memory_bytes,
            has_network=self.rules is not None,
            secret=options.secret_of(package, packages),
            hidden=(*options.secrets.values(), *state_directories.existing(options.state.values())),
            state=state,
            state_user=state_directories.user_of(name) if state else 0,
            tmp_bytes=options.tmp.get(name, TMP_MIB) << 20,
            netns=settings.netns if packages else None,  # built-in services use the machine's servers
            cluster_dns=settings.cluster_dns,
        )

        link_local = tuple(settings.options.addresses.items())
        # The link parameters and the TAP's descriptors stay empty until a process is started.
        config = WorkerConfig(
            package, sandbox, self._plane.settings, {}, (), settings.reload, shard, link_local
        )
        return config._replace(
            exports_metrics=options.exports_metrics(package, packages),
            reloads_on_secret=sandbox.secret is not None and name in options.reload_on_secret,
        )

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
        serving = (worker.take_over() if is_takeover else worker.serve() for worker in self._workers)
        # The logging never ends by itself: `first_of` cancels it when the wait for all workers is over.
        await first_of(asyncio.gather(*serving), self._log_not_serving_forever())

        # Remove the previous daemon's BPF map entries for addresses and ports that no worker has taken over.
        self._plane.handover.drop_inherited()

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
        third_party = self.third_party
        # `sleep_for` is the timeout. It does not count the time in which the process waits for a CPU.
        checks = [first_of(worker.verify(), sleep_for(worker.pid, _WORKERS_S)) for worker in third_party]
        await asyncio.gather(*checks)

        regressions = [worker.regression for worker in third_party]
        return "; ".join(filter(None, regressions))

    async def _log_not_serving_forever(self) -> None:
        """Log why each worker does not serve yet, at growing intervals, until cancelled."""
        delay = _WORKERS_S
        while True:
            await asyncio.sleep(delay)
            delay = RESTARTS.after(delay)
            for worker in self._workers:
                if not worker.serving:
                    log.info("the node is not ready: %s", worker.diagnostics.why_not_serving)

    async def wait_serving(self) -> None:
        """Wait until each process has its addresses, or has failed once. Raises TakeoverError if a check
        during a takeover shows that the running daemon should keep the node.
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
        if self._activation is not None:
            self._activation.cancel()
        await asyncio.gather(*(worker.release() for worker in self._workers))

    def drain(self) -> None:
        """Tell third-party services to end their channels, because this daemon will exit."""
        for worker in self.third_party:
            if worker.serving is not None:
                worker.serving.channel.write(("drain",))

    def on_replaced(self) -> None:
        """Tell third-party services that the workers of another daemon get their new clients."""
        for worker in self.third_party:
            if worker.serving is not None:
                worker.serving.channel.write(("replaced",))

    async def accepted_work(self) -> set[tuple[str, str]]:
        """Return the handlers and requests that run in the workers. Raises NoAnswer."""
        of_workers = await asyncio.gather(*(worker.accepted_work() for worker in self._workers))
        return {work for of_worker in of_workers for work in of_worker}

    async def close(self, *, keep_rules: bool = False) -> None:
        """Stop all workers. `keep_rules` leaves the egress rules, which another daemon's workers may need."""
        if self._activation is not None:
            self._activation.cancel()
        await asyncio.gather(*(attempt("stop a worker", worker.stop()) for worker in self._workers))
        await asyncio.gather(*self._dns_updates)  # or they would write the rules after their removal

        rules = self.rules
        self.rules = None
        self._kept_rules = None
        self._workers = []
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
        """Remove the earlier daemon's map entries for deleted Subnets, during a takeover.

        Another tenant may get the id of such a Subnet while the earlier daemon's workers still serve.
        """
        if self._activation is not None and not self._activation.done():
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
        if self._workers:
            packed = messages.packed(change)
            for worker in self._workers:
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

    @property
    def third_party(self) -> list[Worker]:
        return [worker for worker in self._workers if worker is not self.built_in]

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
            {"name": worker.name, "pid": worker.pid, "problem": worker.problem, "events": worker.counters}
            for worker in self._workers
            if worker is not self.built_in
        ]
