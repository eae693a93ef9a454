"""One service in a worker: where it has addresses, and its life cycles.

The service has one life cycle for the whole worker. While that one runs, a service with a `serve` or with
objects has a further one in each VPC where it has an address.

This module starts and stops only the code of the service. Its ports are opened and closed by `binding_table`.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import ExitStack, suppress
from contextvars import Context
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple
from typing import Protocol as Interface

from juneau.model.cluster import ClusterView, Vpc
from juneau.model.ids import Protocol, Vip
from juneau.netstack.aio import AsyncStack
from juneau.netstack.aio.deferred_clients import defer_clients
from juneau.services import readiness
from juneau.services.framework import FIRST_FOREIGN_ID, Listener, VirtualService, VpcService
from juneau.services.per_subnet_settings import SettingsReader
from juneau.sockets.scope import current
from juneau.worker import members
from juneau.worker.host.background_tasks import BackgroundTasks
from juneau.worker.host.desired_bindings import DesiredBindings
from juneau.worker.host.life_cycle import LifeCycle, Program, State
from juneau.worker.host.per_vpc_objects import ObjectInVpc, SharedMembers, VpcObjects
from juneau.worker.host.port_table import PortTable
from juneau.worker.host.programs import ServeProgram, StartStopProgram
from juneau.worker.host.resource_cleanup import ResourceCollector, ScopeCleanup
from juneau.worker.servers.open_servers import Binder, OpenServers, Port
from juneau.worker.servers.routing import Router, Upstreams, parse
from juneau.worker.servers.uvicorn_internals import connections as uvicorn_connections

ALL_VPCS: Final = ""
"""In place of a VPC's name, the key of the scope and the life cycle for the whole worker."""


class NotRunning(NamedTuple):
    """A life cycle that is starting or has failed."""

    service_id: int
    vpc_id: int
    """It is 0 for the life cycle of the whole worker."""
    error: str
    """It is "" during the first attempt."""
    other_ports: tuple[Port, ...]
    """The service's ports that are open without this life cycle."""


class _HeldAddresses(NamedTuple):
    vips: tuple[Vip, ...]
    undo: ExitStack


class Host(Interface):
    """What a hosted service needs from its `ServiceManager`."""

    view: ClusterView
    ports: PortTable
    tasks: BackgroundTasks
    resource_collector: ResourceCollector
    on_start_deadline: Callable[[], None]

    def binder_for(self, hosted: HostedService, vpc: Vpc | None) -> Binder: ...
    def router_for(self, hosted: HostedService, vpc: Vpc) -> Router: ...
    def on_outcome(self, hosted: HostedService, vpc: str) -> None: ...
    def is_starting_at(self, vpc: str, ip: int) -> bool: ...


class HostedService:
    def __init__(self, service: VirtualService, host: Host) -> None:
        """Set up the records of where `service` runs and what it has opened. Nothing starts yet."""
        self.service = service
        self.service_id = members.id_of(service)
        self.is_foreign = self.service_id >= FIRST_FOREIGN_ID  # third-party, not built in
        self.objects = VpcObjects(service) if isinstance(service, VpcService) else None
        """Creates an instance of the service for each VPC. It is None if `service` itself serves all."""
        self.settings = SettingsReader(service.name, service.settings_class, lambda: host.view)
        # Addresses in environment variables count as upstream servers, not as Pods. PYTEST_CURRENT_TEST is
        # left out: it has a test's parameters, which may contain the address of a Pod.
        self.upstreams = Upstreams(text for name, text in os.environ.items() if name != "PYTEST_CURRENT_TEST")

        self.servers: dict[str, OpenServers] = {}
        """The servers and sockets that the service has opened, by VPC name or `ALL_VPCS`."""
        self.cycles: dict[str, LifeCycle] = {}
        """The life cycles that are not stopping, by VPC name or `ALL_VPCS`."""
        self.apps: dict[str, object] = {}
        """The web application, such as an ASGI app, for which the service has last opened a server in each
        VPC, by VPC name. It is kept to warn if two VPCs share one application.
        """
        self.shares_app = False
        self.reported_loopback_ports: set[Port] = set()

        self.subnets: dict[str, set[str]] = {}
        """The names of the Subnets where the service has an address, by VPC name."""
        self.vpcs: dict[str, str] = {}
        """The VPC name of each Subnet where the service has an address, by Subnet name."""
        self.outcomes = 0
        """How often the life cycle for all VPCs has started or failed. Each time, all Subnets need
        an update.
        """
        self.applied_outcomes = 0  # the value of `outcomes` at the last such update

        self._host = host
        self._has_vpc_cycles = self.objects is not None or type(service).serve is not VirtualService.serve
        self._stopping: dict[str, asyncio.Task[None]] = {}
        self._held: dict[str, _HeldAddresses] = {}
        """The addresses that answer without a bound port, by Subnet name."""

    # State

    @property
    def is_running(self) -> bool:
        """Whether the part of the service that all VPCs need has started: its `start`, or shared members."""
        if ALL_VPCS in self.cycles:
            return self.cycles[ALL_VPCS].state is State.RUNNING
        if self.objects is None:
            return False  # its `start` has not been called

        # A `VpcService` needs a start only for what its objects share, and only once it is in a Subnet.
        return not (self.objects.has_shared_part and self.subnets)

    @property
    def needs_update(self) -> bool:
        return self.outcomes != self.applied_outcomes

    def error(self, vpc: str) -> str:
        return self.cycles[vpc].error if vpc in self.cycles else ""

    def not_running(self) -> Iterator[NotRunning]:
        """Yield an entry for each part of the service, worker-wide or in a VPC, that is starting or failed.

        The worker-wide part has `vpc_id` 0. An empty `error` means that the part is still starting.
        """
        # The worker-wide start counts as unfinished until the host has bound its ports or listed its error.
        if self.needs_update:
            yield NotRunning(self.service_id, vpc_id=0, error="", other_ports=())

        for vpc, cycle in self.cycles.items():
            if cycle.state is State.RUNNING:
                continue
            router = self.servers[vpc].router
            if router is None:  # only the worker-wide part has no VPC to route to
                yield NotRunning(self.service_id, vpc_id=0, error=cycle.error, other_ports=())
            else:
                # The worker-wide ports stay open in this VPC, although its own part is not running.
                other_ports = tuple((listener.proto, listener.port) for listener in self.listeners(ALL_VPCS))
                yield NotRunning(self.service_id, router.vpc.vpc_id, cycle.error, other_ports)

    def is_starting_at(self, vpc: str, ip: int) -> bool:
        """Return whether the service has the address `ip` in `vpc`, and is still starting there.

        A client of that address should then wait for its port to open, instead of being refused.
        """
        # The service starts first for the whole worker, and then in each VPC. Between the two, the VPC has no
        # life cycle yet, and the update that creates it is pending.
        cycle = self.cycles.get(vpc if self.is_running else ALL_VPCS)
        is_starting = self.needs_update if cycle is None else cycle.state in (State.WAITING, State.STARTING)
        if not is_starting:
            return False

        for subnet in self.subnets.get(vpc, ()):
            held = self._held.get(subnet)
            if held is not None and any(int(vip.ip) == ip for vip in held.vips):
                return True
        return False

    def request_tasks(self) -> Iterator[asyncio.Task[None]]:
        """Yield the tasks of the service's web requests, which include the work after a response."""
        if self.objects is not None:
            for site in self.objects.sites:
                yield from site.tasks()

        for servers in self.servers.values():
            for server in servers.shutdowns.pending:
                yield from uvicorn_connections.request_tasks_of(server)

    # Listeners and scopes

    def listeners(self, vpc: str) -> Collection[Listener]:
        """Return the service's listeners in a VPC: the declared ones, and the servers opened at run time."""
        listeners: list[Listener] = []
        if self.objects is None:  # an instance per VPC opens its declared ports at run time instead
            listeners += self.service.listeners()

        # A server that was opened for all VPCs listens in this one too.
        vpc_keys = [ALL_VPCS] if vpc == ALL_VPCS else [ALL_VPCS, vpc]
        for vpc_key in vpc_keys:
            if vpc_key in self.servers:
                listeners += self.servers[vpc_key].listeners.values()
        return listeners

    def listener(self, vpc: str, proto: Protocol, port: int) -> Listener | None:
        for listener in self.listeners(vpc):
            if listener.proto == proto and listener.port == port:
                return listener
        return None

    def has_opened(self, listener: Listener) -> bool:
        port = listener.proto, listener.port
        return any(servers.listeners.get(port) is listener for servers in self.servers.values())

    def subnets_of(self, vpc: str) -> list[str]:
        """Return the sorted names of the Subnets of a VPC, or of `ALL_VPCS`, where the service has an
        address.
        """
        return sorted(self.vpcs if vpc == ALL_VPCS else self.subnets.get(vpc, ()))

    def servers_in(self, vpc: Vpc) -> OpenServers:
        """Return the object that holds the service's servers and sockets in a VPC. Create it at first use."""
        known = self.servers.get(vpc.name)
        if known is not None and known.router is not None and not known.router.vpc.is_same(vpc):
            self._stop_code_in(vpc.name)  # `known` belongs to a deleted VPC with the same name

        if vpc.name in self.servers:
            return self.servers[vpc.name]

        servers = OpenServers(self._host.binder_for(self, vpc), self._host.router_for(self, vpc))
        servers.handler_context = self._context_of_vpcs()
        self.servers[vpc.name] = servers
        self.renew_readiness(vpc.name)
        return servers

    def renew_readiness(self, vpc: str) -> None:
        name = self.service.name
        readiness.renew(self.servers[vpc], name if vpc == ALL_VPCS else f"{name} in VPC {vpc}")

    def read_secret(self, read: Callable[[str], bytes], key: str) -> bytes:
        value = read(key)
        self.upstreams.add_secret(value)
        return value

    def secret_path(self, locate: Callable[[str], Path], key: str) -> Path:
        path = locate(key)
        self.upstreams.add_secret(path.read_bytes())  # a library may read a server's address from the file
        return path

    def on_sent_to_node(self, host: object) -> None:
        """Report it if a third-party service sends to a client Pod's address from a socket of no VPC.

        Such a packet goes to the node's network, and not to the Pod. Any thread may call this.
        """
        ip = parse(host)
        if ip is None or not self.is_foreign:
            return
        for servers in list(self.servers.values()):
            if servers.router is not None:
                servers.router.report_if_client(ip, "its socket belongs to no VPC")

    # Life cycles

    async def start(self) -> None:
        """Start a `VirtualService`, or try again if it has failed, and wait for the outcome."""
        if self.objects is not None:  # its shared members are opened for its first VPC
            return
        if ALL_VPCS not in self.cycles:
            self._start_for_worker(partial(StartStopProgram, self.service))
        await self.cycles[ALL_VPCS].wait_for_outcome()

    def place(self, subnets: Collection[str], desired: DesiredBindings) -> None:
        """Record in which of `subnets` the service has an address, according to `desired`.

        Stop the service in each VPC where it has lost its last address, and start it in each where it has
        gained its first. The caller must unbind the listeners that the service has lost.
        """
        former_vpcs = {self.vpcs[subnet] for subnet in subnets if subnet in self.vpcs}
        for subnet in subnets:
            self._set_vpc_of(subnet, desired.vpcs.get(subnet, ""))
        for subnet in subnets:
            self._hold_addresses(subnet, desired.addresses.get(subnet, ()))

        # The keys of `self.subnets` are the VPCs where the service has an address now.
        vpcs_without_address = former_vpcs - self.subnets.keys()
        for vpc in sorted(vpcs_without_address):
            self._stop_code_in(vpc)

        # Shared members, such as a pool, are open only while some VPC has the service. But an application
        # lasts as long as the worker, because some cannot start twice.
        if self.objects is not None and self.objects.has_shared_part:
            if self.subnets and ALL_VPCS not in self.cycles:
                self._start_for_worker(partial(SharedMembers, self.objects, self._host.on_start_deadline))
            elif not self.subnets and not self.objects.has_app:
                self._stop_code_in(ALL_VPCS)

        # The service starts in a VPC only after its worker-wide part is running.
        if self.is_running and self._has_vpc_cycles:
            for vpc in sorted(set(desired.vpcs.values())):
                self._start_in(self._host.view.vpcs[vpc])

    def stop_code_in_all_vpcs(self) -> None:
        """Stop the service in each VPC. The caller must unbind its listeners."""
        for vpc in sorted(self.servers.keys() - {ALL_VPCS}):
            self._stop_code_in(vpc)

    async def wait_stopped(self) -> None:
        if self._stopping:
            await asyncio.wait(list(self._stopping.values()))

    async def stop(self) -> None:
        """Stop what all VPCs have needed, after `stop_code_in_all_vpcs`."""
        for subnet in list(self._held):
            self._hold_addresses(subnet, ())
        self._stop_code_in(ALL_VPCS)
        await self.wait_stopped()

    def _start_for_worker(self, make_program: Callable[[ScopeCleanup], Program]) -> None:
        """Start the part of the service that runs once for all VPCs: its `start`, or its shared members.

        `make_program` gets the object that cleans up the tasks and sockets which that part leaves behind.
        """
        servers = OpenServers(self._host.binder_for(self, None))
        servers.on_sent_to_node = self.on_sent_to_node
        servers.handler_context = self._host.tasks.context  # the start adds its variables to a copy
        self.servers[ALL_VPCS] = servers
        self.renew_readiness(ALL_VPCS)

        assert self._host.tasks.context is not None  # the host's first `update` has set it
        program = make_program(ScopeCleanup(servers, self._host.resource_collector))
        self._add_cycle(ALL_VPCS, program, self._host.tasks.context)

    def _start_in(self, vpc: Vpc) -> None:
        """Start the service in a VPC, unless it was started there already. A life cycle keeps it running."""
        servers = self.servers_in(vpc)  # first, because it ends the cycle of a deleted VPC with this name
        if vpc.name in self.cycles:
            return

        cleanup = ScopeCleanup(
            servers, self._host.resource_collector
        )  # cleans up tasks and sockets after a run
        program: Program
        if self.objects is not None:  # each VPC gets its own instance of the service
            program = ObjectInVpc(self.objects, vpc, cleanup)
        else:  # one instance serves all VPCs, with a call of `serve` for each
            program = ServeProgram(self.service, vpc, cleanup, has_other_ports=bool(self.listeners(ALL_VPCS)))
        self._add_cycle(vpc.name, program, self._context_of_vpcs())

    def _add_cycle(self, vpc: str, program: Program, context: Context) -> None:
        on_change = partial(self._host.on_outcome, self, vpc)
        self.cycles[vpc] = LifeCycle(program, context, on_change, predecessor=self._stopping.get(vpc))

    def _context_of_vpcs(self) -> Context:
        """Return a new `contextvars` context for running the service in a VPC.

        It has the immutable values that the worker-wide start has set, if there was one.
        """
        start_context = self.servers[ALL_VPCS].handler_context if ALL_VPCS in self.servers else None
        base = self._host.tasks.context if start_context is None else start_context
        assert base is not None  # the host's first `update` has set it

        context = base.copy()
        context.run(current.set, None)  # new sockets must not belong to the worker-wide start
        return context

    def _stop_code_in(self, vpc: str) -> None:
        """Begin to stop the service in the VPC named `vpc`, or its worker-wide part for `ALL_VPCS`.

        Do nothing if it does not run there. Stopping goes on in a task, which `wait_stopped` waits for. The
        service's ports stay bound until the host ends them in its `BindingTable`.
        """
        servers = self.servers.pop(vpc, None)
        if servers is None:
            return

        # Close the VPC's sockets, and forget its web application and its instance of the service. This cannot
        # wait until the service has stopped: a new VPC may get the same name before that.
        servers.close()
        self.apps.pop(vpc, None)
        if self.objects is not None:
            self.objects.running.pop(vpc, None)

        # The life cycle is the supervisor that runs and restarts the service in this VPC.
        cycle = self.cycles.pop(vpc, None)
        if cycle is not None:
            # Keep the task until it is done, so that a new start under this VPC name can wait for it.
            stopping = cycle.stop(self._waiter_for_dependents(vpc, servers))
            stopping.add_done_callback(partial(self._on_stopped, vpc))
            self._stopping[vpc] = stopping

    def _waiter_for_dependents(self, vpc: str, servers: OpenServers) -> Callable[[], Awaitable[object]]:
        """Return a function that waits for all that must end before the service may stop in `vpc`.

        In one VPC, that is its running handlers. For `ALL_VPCS`, it is the service in each single VPC.
        """
        if vpc == ALL_VPCS:
            return partial(asyncio.gather, *self._stopping.values(), return_exceptions=True)
        # Not for a server's requests: cancelling `serve` is what tells a web server to finish them.
        return partial(servers.binder.wait_unbound, only_handlers=True)

    def _on_stopped(self, vpc: str, stopping: asyncio.Task[None]) -> None:
        if self._stopping.get(vpc) is stopping:
            del self._stopping[vpc]

    # Addresses

    def _set_vpc_of(self, subnet: str, vpc: str) -> None:
        """Record that the service has an address in `subnet` of `vpc`, or none there if `vpc` is ""."""
        # `vpcs` maps a Subnet to its VPC, and `subnets` a VPC to its Subnets. Both must agree.
        former_vpc = self.vpcs.pop(subnet, "")
        if former_vpc:
            self.subnets[former_vpc].discard(subnet)
            if not self.subnets[former_vpc]:
                del self.subnets[former_vpc]

        if vpc:
            self.vpcs[subnet] = vpc
            self.subnets.setdefault(vpc, set()).add(subnet)

    def _hold_addresses(self, subnet: str, vips: tuple[Vip, ...]) -> None:
        """Keep the service's addresses (`vips`) in a Subnet reachable even while none of its ports is bound.

        Otherwise ARP would fail during a start, and a client would get "No route to host". `vips` replaces
        the addresses that were held before, so an empty tuple releases them.
        """
        held = self._held.get(subnet)
        if held is not None:
            if held.vips == vips:
                return
            del self._held[subnet]
            held.undo.close()

        # This is done only for a third-party service that starts separately in each VPC, has yet to start,
        # or has invalid settings there.
        is_placed = subnet in self.vpcs
        may_lack_ports = self._has_vpc_cycles or not self.is_running or not is_placed
        if not (vips and self.is_foreign and may_lack_ports):
            return

        # This also keeps the counters of a failed `serve`, which loses its ports until its next attempt.
        ports = self._host.ports
        with suppress(Exception):  # binding a port there fails too, and reports why
            self._held[subnet] = _HeldAddresses(vips, ports.hold_addresses(vips, self.service.name))

        # During the start, clients wait for their port instead of being refused.
        stack = ports.vips.stack_of(vips[0].tenant.vpc_id)
        if is_placed and isinstance(stack, AsyncStack):
            defer_clients(stack, partial(self._host.is_starting_at, self.vpcs[subnet]))
