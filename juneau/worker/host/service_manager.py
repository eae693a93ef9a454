"""Keeps every service bound in every Subnet that it applies to, while the cluster changes.

Two things change what must be bound: Subnets and VPCs come and go, and the code of a service opens and closes
ports at any time. Binding and unbinding take several iterations of the event loop, so the two interleave.

For the cluster, `update` compares the desired bindings of some Subnets with the running ones, under a lock.
A port that a service opens is bound at once by `bind_now`, without that lock, as a socket listens at once.
`BindingTable.start` therefore checks again, once it has bound, whether its binding is still wanted.

A change must keep this: a service that fails, or a tenant with many failures, does not affect the others.
And a new Subnet or VPC may get the name and the id of a deleted one, so all that belonged to the deleted one
must end before the new one is bound.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextvars import copy_context
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path
from typing import Final, NamedTuple, cast
from weakref import WeakKeyDictionary

from juneau.model.cluster import ClusterView, Subnet, Vpc
from juneau.model.ids import ServiceSpec, TenantId
from juneau.netstack.aio import AsyncStack
from juneau.services.draining import DrainEvent
from juneau.services.framework import Listener, ServiceContext, VirtualService
from juneau.services.secret_files import missing as no_secret
from juneau.services.udp_handler_task_queue import begun
from juneau.worker.host.background_tasks import BackgroundTasks
from juneau.worker.host.binding_table import BindingTable
from juneau.worker.host.desired_bindings import (
    DesiredBindings,
    ListenerId,
    StartBinding,
    StopBinding,
    desired_bindings,
    reconcile,
    without_port,
)
from juneau.worker.host.hosted_service import ALL_VPCS, HostedService
from juneau.worker.host.registry import Registry
from juneau.worker.host.resource_cleanup import ResourceCollector
from juneau.worker.host.scope_binder import ScopeBinder
from juneau.worker.host.service_checks import check
from juneau.worker.host.status_report import StatusReport
from juneau.worker.servers import own_tasks
from juneau.worker.servers.open_servers import OpenServers, random_port
from juneau.worker.servers.routing import Clients, Router

log: Final = logging.getLogger(__name__)

_HANDSHAKE_S: Final = 1.0
"""The seconds that a replaced worker allows for the handshakes that had begun before it was replaced."""


class _SubnetIdentity(NamedTuple):
    """The identity of a Subnet, which tells it from an earlier or later one of the same name."""

    tenant: TenantId
    subnet_uid: str
    vpc_uid: str


class ServiceManager:
    """Runs services and binds them with a registry. A service that fails does not affect the others."""

    def __init__(
        self,
        registry: Registry,
        services: Sequence[VirtualService],
        view: ClusterView | None = None,
        *,
        link_local: Mapping[str, IPv4Address] | None = None,
        serves_vpc: Callable[[int], bool] | None = None,
        read_secret: Callable[[str], bytes] = no_secret,
        offer_port: Callable[[], int] = random_port,
        secret_path: Callable[[str], Path] = no_secret,
        drain_event: DrainEvent | None = None,
        collect_garbage: Callable[[], object] | None = None,
        on_settled: Callable[[], None] = lambda: None,
        on_start_deadline: Callable[[], None] = lambda: None,
    ) -> None:
        """Create a host for these services, which start at the first `update`. Raises ServiceError if two
        have the same name or id, or one has a setting without a default, or neither ports nor its own `start`
        or `serve`.

        `link_local` has the link-local address of some services, by name, at which they listen too.
        `serves_vpc` gets a VPC's id, and returns whether this host serves it; by default it serves all.
        `offer_port` returns a candidate TCP port for a server that asks for port 0, or 0 if it must be called
        again. `read_secret` returns the value of a key of the services' Secret, and `secret_path` its file.

        `drain_event` is set by a drain or a stop; by default the host has an event of its own.
        `collect_garbage` frees what a failed start has left in reference cycles. `on_start_deadline` is
        called when `report.start_deadline` may have changed, before the service's code can block.
        """
        check(services)

        self.view = view or ClusterView(synced=False)
        """This node's copy of the cluster's VPCs, Subnets and Pods."""
        self.offer_port = offer_port
        self.drain_event = drain_event or DrainEvent()
        self.on_settled = on_settled
        """A callback that is called when `report.is_starting` or `report.failed` may have changed."""
        self.on_start_deadline = on_start_deadline
        self.update_lock = asyncio.Lock()

        self.ports = registry.ports
        self.tasks = BackgroundTasks()
        self.resource_collector = ResourceCollector(services, self.tasks.start, collect_garbage)
        self.services = {service.name: HostedService(service, self) for service in services}
        self.bindings = BindingTable(registry, self.services, self.tasks, self.update_soon)
        self.report = StatusReport(self.services, self.bindings, lambda: self.view, lambda: self.subnets)

        self._registry = registry
        self._serves_vpc = serves_vpc
        self._link_local = link_local or {}
        for ip in self._link_local.values():
            registry.share_address(ip)
        self._clients: WeakKeyDictionary[object, Clients] = WeakKeyDictionary()
        """For each VPC's TCP/IP stack, the Pods that have connected or sent a datagram to it, with the path
        back to each.
        """
        self._awaited_by_update: set[HostedService] = set()
        """The services for whose start an `update` waits."""
        self._subnet_identities: dict[str, _SubnetIdentity] = {}
        """The ids and UIDs of each Subnet and its VPC at the last update, by Subnet name. A difference shows
        that the Subnet was deleted, even if a new one has its name.
        """

        # Give each service its access to the cluster's state, to other services and to the node.
        for hosted in self.services.values():
            hosted.service._juneau_context = ServiceContext(
                lambda: self.view,
                registry.metrics,
                hosted.settings.of,
                self._find,
                registry.kernel_dns_cache,
                partial(hosted.read_secret, read_secret),
                registry.flow_reports,
                registry.name_grants,
                registry.calls,
                partial(hosted.secret_path, secret_path),
            )

    def _find(self, name: str) -> VirtualService | None:
        hosted = self.services.get(name)
        return hosted.service if hosted is not None and hosted.is_running else None

    @property
    def subnets(self) -> set[str]:
        """The names of all Subnets in the cluster view, and of deleted ones that no update has covered yet.
        A service that is starting or has failed has no binding there, but must still be stopped.
        """
        with_bindings = {*self.bindings.running, *self.bindings.subnets_to_retry}
        return {*self.view.subnets, *self._subnet_identities, *with_bindings}

    # Changes of the cluster

    def view_changed(self, vpcs: Collection[Vpc]) -> None:
        """Drop the cached settings of all services, and call `view_changed` of the running ones at once.
        `vpcs` are the VPCs whose Pods the change of the view may affect.
        """
        for hosted in self.services.values():
            hosted.settings.forget()

        running = {name: hosted for name, hosted in self.services.items() if hosted.is_running}
        for name, hosted in running.items():
            # If the service has an instance for each VPC, `objects` passes the call on to those.
            receiver = hosted.objects or hosted.service
            try:
                receiver.view_changed(vpcs)
            except Exception:
                log.exception("service %s: view_changed failed", name)

    async def update(self, view: ClusterView, subnets: Collection[str] | None = None) -> None:
        """Start the services that are not running, and reconcile the bindings in the Subnets named `subnets`
        with `view`. All Subnets are reconciled if `subnets` is None, or a service has just started.

        Services see a new view at once. Errors are logged, counted and listed by `report.status`; every
        update tries the oldest failed bindings again.
        """
        if self.tasks.context is None:
            self.tasks.context = copy_context()  # for the host's background tasks
        if view is not self.view:
            old_view = self.view
            self.view = view
            self.view_changed({*old_view.vpcs.values(), *view.vpcs.values()})

        await self._start_services()
        await self._update_bindings(subnets)

    def update_soon(self, subnets: Collection[str]) -> asyncio.Future[None]:
        """Reconcile these Subnets in a task of the host, which continues if the caller is cancelled."""
        is_first = self.tasks.context is None
        update = self.update(self.view, subnets) if is_first else self._update_bindings(subnets)
        return asyncio.shield(self.tasks.start(update))

    async def _start_services(self) -> None:
        """Start the services that are not running, in turn, because one may use an earlier one."""
        for _, hosted in sorted(self.services.items()):
            if hosted.is_running or self.bindings.is_closed:
                continue
            # Our caller binds the ports next, so the end of this start need not schedule another update.
            self._awaited_by_update.add(hosted)
            try:
                await hosted.start()
            finally:
                self._awaited_by_update.discard(hosted)

    async def _update_bindings(self, subnets: Collection[str] | None) -> None:
        """Bring the bindings in `subnets`, or in all Subnets for None, up to date with the cluster's state.

        Also retry a few other Subnets in which a binding has failed.
        """
        async with self.update_lock:
            if self.bindings.is_closed:
                return

            # A service that has started or failed since the last update affects every Subnet. Its `outcomes`
            # counts these events.
            new_outcomes = {
                hosted: hosted.outcomes for hosted in self.services.values() if hosted.needs_update
            }
            if subnets is None or new_outcomes:
                subnets = self.subnets
            await self._reconcile(self.bindings.with_retries(subnets))

            # Mark only the events from before the `await` as handled: a later one needs another update.
            for hosted, outcomes in new_outcomes.items():
                hosted.applied_outcomes = outcomes

    async def _reconcile(self, subnets: Collection[str]) -> None:
        """Start and stop bindings in these Subnets, until they are those that the services should have."""
        await self._end_deleted(subnets)
        view = self.view
        for subnet in subnets:
            self.bindings.errors.pop(subnet, None)

        served_subnets = self._served_subnets(subnets)
        # Note what is bound before the loop below yields, because services may open and close ports then.
        running = self.bindings.running_in(subnets)
        desired_specs: dict[ListenerId, ServiceSpec] = {}
        for service, hosted in sorted(self.services.items()):
            try:
                desired = self._desired(hosted, served_subnets, hosted.listeners)
            except Exception as error:  # from a method that the service overrides, such as `applies_to`
                log.exception("service %s: determine its Subnets", service)
                for served in served_subnets:
                    self.bindings.add_errors({without_port(service, served.name): repr(error)})
                continue

            hosted.place(subnets, desired)  # starts or stops the service in the Subnets' VPCs
            self.bindings.add_errors(desired.refused)
            if hosted.is_running:
                desired_specs.update(desired.specs)
            elif hosted.error(ALL_VPCS):
                # Its start has failed. Show that at each of its ports, or else once in each Subnet.
                names = desired.specs or [without_port(service, subnet) for subnet in desired.vpcs]
                self.bindings.add_errors(dict.fromkeys(names, hosted.error(ALL_VPCS)))
            await asyncio.sleep(0)  # a thousand Subnets take milliseconds, so let other tasks run

        running_specs = {name: binding.spec for name, binding in running.items()}
        plan = reconcile(desired_specs, running_specs)

        # Stop first, because a new binding may need the address of an old one.
        stale = {step.name: running[step.name] for step in plan if isinstance(step, StopBinding)}
        await self.bindings.stop(stale)
        for step in plan:
            if isinstance(step, StartBinding):
                await self.bindings.start(step, view)

    async def _end_deleted(self, subnets: Collection[str]) -> None:
        """Close the ports in those of `subnets` that were deleted since the last update.

        There is no grace period, because new Subnets may get their names and ids.
        """
        deleted = self._update_identities(subnets)
        if not deleted:
            return

        # The code of a service stops in a VPC where it has no address left. That does not close its ports.
        for hosted in self.services.values():
            hosted.place(deleted, DesiredBindings(specs={}, refused={}, vpcs={}))
        await self.bindings.reset_subnets(deleted)

        for tenant in deleted.values():
            for service in self.services:
                self._registry.metrics.retire(tenant, service)

    def _update_identities(self, subnets: Collection[str]) -> dict[str, TenantId]:
        """Record the current identities of these Subnets. Return the former ids of the deleted ones, by name.

        A Subnet also counts as deleted if it or its VPC was replaced by a new one of the same name.
        """
        deleted = {}
        for name in subnets:
            old_identity = self._subnet_identities.pop(name, None)

            new_identity = None
            subnet = self.view.subnets.get(name)
            if subnet is not None and subnet.vpc in self.view.vpcs:
                vpc = self.view.vpcs[subnet.vpc]
                new_identity = _SubnetIdentity(self.view.tenant(subnet), subnet.uid, vpc.uid)
                self._subnet_identities[name] = new_identity

            if old_identity is not None and old_identity != new_identity:
                deleted[name] = old_identity.tenant
        return deleted

    def _existing_subnets(self, names: Iterable[str]) -> list[Subnet]:
        known = self.view.subnets
        return [known[name] for name in names if name in known]

    def _served_subnets(self, names: Iterable[str]) -> list[Subnet]:
        """Return the Subnets of these names that exist, and whose VPC this host serves."""
        existing = self._existing_subnets(names)
        if self._serves_vpc is None:
            return existing

        served = []
        for subnet in existing:
            vpc = self.view.vpcs.get(subnet.vpc)
            if vpc is not None and self._serves_vpc(vpc.vpc_id):
                served.append(subnet)
        return served

    def _desired(
        self,
        hosted: HostedService,
        subnets: Iterable[Subnet],
        listeners: Callable[[str], Collection[Listener]],
    ) -> DesiredBindings:
        return desired_bindings(
            hosted.service,
            self.view,
            subnets,
            is_enabled=hosted.settings.is_enabled,
            listeners=listeners,
            link_local=self._link_local.get(hosted.service.name),
        )

    # What hosted services and their binders call

    def bind_now(
        self, hosted: HostedService, subnets: Iterable[str], listener: Listener
    ) -> Awaitable[object]:
        """Bind `listener` of the service in these Subnets. The VPCs' stacks listen before this method
        returns, as a socket does after `listen`. Return an awaitable that is done when each binding is
        complete or has failed.
        """
        present = self._existing_subnets(subnets)
        specs = self._desired(hosted, present, lambda vpc: (listener,)).specs
        steps = [StartBinding(name, spec) for name, spec in specs.items()]

        # `begun` runs a coroutine up to its first wait, by which time the stack listens.
        in_progress = [begun(self.bindings.start(step, self.view)) for step in steps]
        tasks = [self.tasks.start(rest) for rest in in_progress]
        return asyncio.gather(*tasks)

    def binder_for(self, hosted: HostedService, vpc: Vpc | None) -> ScopeBinder:
        return ScopeBinder(self, hosted, vpc)

    def router_for(self, hosted: HostedService, vpc: Vpc) -> Router:
        """Return what decides whether a service's socket in `vpc` leads to a Pod or to the node's network."""
        stack = cast(AsyncStack, self._registry.stack(vpc.vpc_id))
        if stack not in self._clients:
            self._clients[stack] = Clients(stack)
        link_local = self._link_local.get(hosted.service.name)
        return Router(hosted.service, vpc, stack, self._clients[stack], hosted.upstreams, link_local)

    def is_starting_at(self, vpc: str, ip: int) -> bool:
        return any(hosted.is_starting_at(vpc, ip) for hosted in self.services.values())

    def on_outcome(self, hosted: HostedService, vpc: str) -> None:
        """React when a service has started, has failed or is slow to start, in one VPC or for `ALL_VPCS`.

        The `on_settled` callback tells the host's owner of the new state.
        """
        if vpc != ALL_VPCS:
            self.on_settled()
            return

        # A worker-wide result changes what must be bound in every Subnet. Counting it makes the next update
        # cover all Subnets, even if it is given none. Schedule one, unless an `update` is waiting for this
        # start, and so binds next.
        hosted.outcomes += 1
        if hosted not in self._awaited_by_update:
            update = self.update_soon(())
            update.add_done_callback(lambda _: self.on_settled())

        # The service cannot run in any VPC without its worker-wide part.
        if not hosted.is_running:
            hosted.stop_code_in_all_vpcs()

    def on_sent_to_node(self, host: object) -> None:
        for hosted in self.services.values():
            hosted.on_sent_to_node(host)

    # The end of the process

    def begin_drain(self) -> None:
        """Tell the services that we will exit, and end applications' connections after a response."""
        self.drain_event.set()
        for hosted in self.services.values():
            if hosted.objects is not None:
                hosted.objects.drain()

    def on_replaced(self) -> None:
        """Reset the connections of the services whose versions must not overlap, because another worker gets
        their new clients. The ports stay open, as this worker may have to take over again.
        """
        names = {name for name, each in self.services.items() if not each.service._juneau_versions_overlap}
        if names:
            self.bindings.reset_connections(names)
            asyncio.get_running_loop().call_later(_HANDSHAKE_S, self.bindings.reset_connections, names)

    def accepted_work(self) -> list[tuple[str, int]]:
        """Return the service's name and an id for each handler and request that still runs, with or without
        a connection. Other tasks do not count, because they may never end.
        """
        work = self.ports.accepted_work()
        for name, hosted in self.services.items():
            work += [(name, id(task)) for task in hosted.request_tasks()]
        return work

    async def close(self, *, has_grace: bool = False) -> None:
        """Unbind and stop all services. A second call does nothing.

        With `has_grace`, the TCP handlers and servers of third-party services get `GRACE_S` seconds to finish
        their open requests.
        """
        async with self.update_lock:
            self.bindings.is_closed = True
            self.resource_collector.is_closed = True  # the end of the process frees the rest
            self.drain_event.set()
            for hosted in self.services.values():
                if hosted.objects is not None:
                    hosted.objects.on_worker_stop()
                hosted.stop_code_in_all_vpcs()
            all_running = self.bindings.running_in(self.bindings.running)
            await self.bindings.stop(all_running, has_grace=has_grace)

        await self.bindings.end_all_drained(has_grace=has_grace)
        await self.tasks.wait()

        # Services may use each other, so all must have ended in every VPC before the first worker-wide stop.
        for hosted in self.services.values():
            await hosted.wait_stopped()
        for _, hosted in sorted(self.services.items()):
            await hosted.stop()

        # Cancel the tasks that third-party services have left running. That is not done when their VPC is
        # deleted, because other VPCs may depend on them through a global, such as a pool.
        await own_tasks.cancel_rest(self._is_foreign_code)

    def _is_foreign_code(self, scope: object) -> bool:
        if not isinstance(scope, OpenServers) or not isinstance(scope.binder, ScopeBinder):
            return False
        return scope.binder.is_for_foreign_service_of(self)
