"""All workers of a node."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

from juneau.model.cluster import ClusterView, Item, Subnet
from juneau.model.pod_identity import PodIdentity
from juneau.model.tenant_trust import Tenancy
from juneau.node.base.step_failure_handling import attempt, in_thread
from juneau.node.linux.nftables import Rules
from juneau.node.workers import egress_rules, kernel_object_names, messages
from juneau.node.workers.address_assignments import AddressAssignments
from juneau.node.workers.channel_to_worker import CaptureSink, NoAnswer
from juneau.node.workers.messages import Sandbox, WorkerConfig
from juneau.node.workers.pod_identities import PodIdentities
from juneau.node.workers.service_options import Shard
from juneau.node.workers.settings import WorkerSettings
from juneau.node.workers.worker_lifecycle import Counters, Worker, sum_of
from juneau.packetplane import PlaneError
from juneau.packetplane.plane import PacketPlane
from juneau.services.load import ServicePackage
from juneau.services.runtime.registry import Registry

log = logging.getLogger(__name__)


class Workers:
    """Call `start` once, and `close` in any case."""

    def __init__(
        self,
        plane: PacketPlane,
        registry: Registry,
        view: Callable[[], ClusterView],
        own: Iterable[str],
        identities: PodIdentities,
    ) -> None:
        """`own`: the names of the services that run in this process."""
        self._plane, self._registry, self._view = plane, registry, view
        self._identities = identities.by_ifindex
        identities.on_change = self._identify
        self._workers: list[Worker] = []
        self._assignments: list[AddressAssignments] = []
        self._owners = dict.fromkeys(own, "")
        """The package of each service, by name."""
        self.rules: Rules | None = None
        """The nftables rules that block workers' access to the node, if they were written."""

    async def start(self, packages: Sequence[ServicePackage], settings: WorkerSettings) -> None:
        """Start the workers of each package. What fails is logged: the other services matter more."""
        for problem in settings.options.problems(packages):
            log.error("%s", problem)
        if not packages:
            return
        name = self._plane.settings.tap_name
        rules = egress_rules.rules(name, self._plane.settings.tunnel_port)
        try:
            await in_thread(rules.write)
            self.rules = rules
        except PlaneError as error:
            log.error("%s: third-party services have no egress", error)
        for package in packages:
            secret = settings.options.secret_of(package, packages)
            for shard in settings.options.shards_of(package):
                try:
                    await self._start_worker(package, shard, secret, settings)
                except PlaneError as error:
                    log.error("start worker %s: %s", shard.worker_name(package.name), error)

    async def _start_worker(
        self, package: ServicePackage, shard: Shard, secret: Path | None, settings: WorkerSettings
    ) -> None:
        plane, options = self._plane, settings.options
        tap_name = kernel_object_names.of(plane.settings.tap_name, package.name, shard.number)
        tap = await in_thread(partial(plane.open_worker_tap, tap_name))
        directories = {source.parent for each in package.references if (source := each.source)}
        sandbox = Sandbox(
            egress_rules.uid_of(tap.ifindex),
            settings.place,
            tuple(directories),
            settings.readable,
            settings.memory_bytes,
            has_network=self.rules is not None,
            secret=secret,
            hidden=tuple(options.secrets.values()),
        )
        link, fds, link_local = asdict(plane.link), tuple(tap.fds), tuple(options.addresses.items())
        config = WorkerConfig(package, sandbox, plane.settings, link, fds, settings.reload, shard, link_local)
        worker = Worker(
            *(config, tap, plane, self._registry, self._view, self._claim),
            kill_after_s=settings.kill_after_s,
            identities=self._identities,
            all_assignments=self._assignments,
        )
        self._workers.append(worker)

    def _claim(self, package: ServicePackage, names: Iterable[str]) -> frozenset[str]:
        """Return those `names` of services that the package may have."""
        for name in [name for name, owner in self._owners.items() if owner == package.name]:
            del self._owners[name]
        wanted = frozenset(names)
        granted = {name for name in wanted if not package.names or name in package.names}
        granted -= self._owners.keys()
        if wanted - granted:
            refused = ", ".join(sorted(wanted - granted))
            log.error("worker %s may not have services with these names: %.500s", package.name, refused)
        self._owners |= dict.fromkeys(granted, package.name)
        return frozenset(granted)

    async def close(self) -> None:
        if self._workers:
            await asyncio.gather(*(attempt("stop a worker", worker.stop()) for worker in self._workers))
            name, self.rules = self._plane.settings.tap_name, None
            await attempt("remove the rules for workers", in_thread(lambda: egress_rules.unprotect(name)))
            self._workers = []

    @property
    def is_idle(self) -> bool:
        """All services have applied all changes, or cannot start."""
        return all(worker.is_idle for worker in self._workers)

    # Changes of the cluster

    async def sync(self) -> None:
        """The node has a new view."""
        await asyncio.gather(*(worker.send_view() for worker in self._workers))

    def put(self, item: Item, before: Item | None) -> None:
        """`before`: the object that `item` replaced."""
        self._send("put", item)
        self._check_assignments(before)

    def remove(self, item: Item) -> None:
        self._send("remove", item)
        self._check_assignments(item)

    def _check_assignments(self, before: Item | None) -> None:
        if isinstance(before, Subnet):
            for worker in self._workers:
                worker.subnet_changed(before)

    def set_namespaces(self, names: frozenset[str]) -> None:
        self._send("namespaces", names)

    def set_tenancy(self, tenancy: Tenancy) -> None:
        self._send("tenancy", tenancy)

    def _identify(self, ifindex: int, pod: PodIdentity | None) -> None:
        for worker in self._workers:
            worker.identify(ifindex, pod)

    async def wait_applied(self, vpc_id: int) -> None:
        """Let the workers catch up before a Pod starts: they bind in a VPC only once the node uses it."""
        await asyncio.gather(*(each.wait_applied() for each in self._workers if each.shard.has(vpc_id)))

    def path_removed(self, ifindex: int) -> None:
        for worker in self._workers:
            worker.path_removed(ifindex)

    def _send(self, kind: str, change: object) -> None:
        if self._workers:
            packed = messages.packed((kind, change))
            for worker in self._workers:
                worker.send_change(packed)

    # Diagnostics

    def observe(self, watcher: CaptureSink | None) -> None:
        """Pass each packet of the workers' stacks to `watcher`. None: stop."""
        for worker in self._workers:
            worker.observe(watcher)

    async def show_captured(self) -> None:
        """Return when the watcher has all that the workers have captured or left out until now."""
        await self.ask("captured")

    async def ask(self, what: str, instead: Iterable[Any] = ()) -> list[Any]:
        """Return the rows of all workers. `instead`: the rows of one that does not respond in time."""
        return await self._ask(what, lambda worker, error: list(instead))

    async def status(self) -> list[dict[str, Any]]:
        """Return the rows of `juneau lab status` for their services."""

        def problem(worker: Worker, error: NoAnswer) -> list[Any]:
            return [
                {"service": worker.name, "vpc": "", "subnet": "", "address": "", "error": str(error)},
            ]

        return await self._ask("status", problem)

    async def _ask(self, what: str, instead: Callable[[Worker, NoAnswer], list[Any]]) -> list[Any]:
        async def rows(worker: Worker) -> list[Any]:
            try:
                return await worker.ask(what)
            except NoAnswer as error:
                return instead(worker, error)

        return [row for found in await asyncio.gather(*map(rows, self._workers)) for row in found]

    async def counters(self) -> Counters:
        """Return the counters of all workers, also of processes that have exited."""
        return sum_of(*await asyncio.gather(*(worker.read_counters() for worker in self._workers)))

    def overflows(self) -> int:
        """Return how many packets were lost because workers did not read them in time."""
        return sum(worker.overflows() for worker in self._workers)

    def rows(self) -> list[dict[str, Any]]:
        return [
            {
                "name": worker.name,
                "pid": worker.pid,
                "problem": worker.problem,
                "events": worker.counters,
            }
            for worker in self._workers
        ]
