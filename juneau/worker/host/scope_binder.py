"""Binds the servers that the code of a service opens by itself, as with `asyncio.start_server`."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Collection, Iterable
from typing import Protocol as Interface

from juneau.model.cluster import Vpc
from juneau.model.ids import Protocol
from juneau.netstack.aio.server import ProtocolFactory, Server
from juneau.services.draining import DrainEvent
from juneau.services.framework import SHARED_APP, Listener
from juneau.worker.host.background_tasks import BackgroundTasks
from juneau.worker.host.binding_table import BindingTable, log
from juneau.worker.host.desired_bindings import ListenerId
from juneau.worker.host.hosted_service import ALL_VPCS, HostedService
from juneau.worker.host.registry import ServerBinding
from juneau.worker.servers import web_servers
from juneau.worker.servers.uvicorn_internals import connections as uvicorn_connections


class Host(Interface):
    """What a binder needs from its `ServiceManager`."""

    bindings: BindingTable
    drain_event: DrainEvent
    offer_port: Callable[[], int]
    tasks: BackgroundTasks
    update_lock: asyncio.Lock

    def update_soon(self, subnets: Collection[str]) -> asyncio.Future[None]: ...
    def bind_now(
        self, hosted: HostedService, subnets: Iterable[str], listener: Listener
    ) -> Awaitable[object]: ...


class ScopeBinder:
    """Binds the servers that the code of a service opens in one VPC, or in all VPCs if `vpc` is None."""

    def __init__(self, host: Host, hosted: HostedService, vpc: Vpc | None) -> None:
        self.upstreams = hosted.upstreams
        self.drain_event = host.drain_event
        self.offer_port = host.offer_port
        self.service_name = hosted.service.name
        self._host = host
        self._hosted = hosted
        self._vpc = ALL_VPCS if vpc is None else vpc.name
        self._vpc_id = 0 if vpc is None else vpc.vpc_id

    def is_for_foreign_service_of(self, host: Host) -> bool:
        return self._host is host and self._hosted.is_foreign

    def is_taken(self, proto: Protocol, port: int) -> bool:
        return self._hosted.listener(self._vpc, proto, port) is not None

    def has_ports(self) -> bool:
        return bool(self._hosted.listeners(self._vpc))

    def warn_of_loopback(self, proto: Protocol, port: int) -> None:
        if (proto, port) not in self._hosted.reported_loopback_ports:  # each VPC opens the same ports
            self._hosted.reported_loopback_ports.add((proto, port))
            log.warning(
                "service %s: Pods cannot reach %s port %d, which is bound to loopback"
                " (bind 0.0.0.0 to open it)",
                *(self._hosted.service.name, proto.name, port),
            )

    def _names(self, listener: Listener, *, is_link_local: bool = False) -> list[ListenerId]:
        name = self._hosted.service.name
        subnets = self._hosted.subnets_of(self._vpc)
        return [ListenerId(name, subnet, listener.proto, listener.port, is_link_local) for subnet in subnets]

    def bind(self, listener: Listener) -> Awaitable[str]:
        """Bind the listener in each Subnet of this binder's VPCs where the service has an address.

        The awaitable returns an error message if that fails in all of them, and otherwise "".
        """
        # The servers of a start for all VPCs are bound only after it has succeeded.
        subnets = self._hosted.subnets_of(self._vpc) if self._hosted.is_running else []
        bound = self._host.bind_now(self._hosted, subnets, listener)
        return self._problem(bound, listener)

    async def _problem(self, bound: Awaitable[object], listener: Listener) -> str:
        """Wait for `bound`. Return an error if the listener could be bound in no Subnet, and otherwise ""."""
        await bound
        if not self._hosted.is_running:  # its ports are bound only after its start
            return ""

        errors = [self._host.bindings.error(name) for name in self._names(listener)]
        has_failed_everywhere = bool(errors) and all(errors)
        return errors[0] if has_failed_everywhere else ""

    def _all_names(self, listener: Listener) -> list[ListenerId]:
        return self._names(listener) + self._names(listener, is_link_local=True)

    def servers(self, listener: Listener) -> list[Server]:
        running = self._host.bindings.running
        bindings = [running.get(name.subnet, {}).get(name) for name in self._all_names(listener)]
        return [binding.server for binding in bindings if isinstance(binding, ServerBinding)]

    def drain(self, listener: Listener) -> None:
        self._host.bindings.drain(self._all_names(listener))

    def reset_drained(self) -> None:
        subnets = self._hosted.subnets_of(self._vpc)
        self._host.tasks.start(self._host.bindings.end_drained(self._hosted.service.name, subnets))

    async def reset(self) -> None:
        """Prepare the restart of a failed service: unbind its ports here, and reset their connections."""
        if self._vpc in self._hosted.servers:
            self._hosted.renew_readiness(self._vpc)  # forgets a "not ready" of the failed run
        if self._vpc == ALL_VPCS:  # after a worker-wide failure, the host updates all Subnets anyway
            return

        # The caller has removed the listeners, so an update closes their ports. Then reset the connections
        # that are left, and wait for their handlers.
        subnets = self._hosted.subnets_of(self._vpc)
        await self._host.update_soon(subnets)
        await self._host.bindings.end_drained(self._hosted.service.name, subnets)
        await self.wait_unbound()

    async def wait_unbound(self, *, only_handlers: bool = False) -> None:
        """Wait until the service's ports in this VPC that are being unbound have finished their requests.

        With `only_handlers`, do not wait for TCP servers with a protocol factory, such as web servers.
        """
        # An update that removes the service from the VPC holds the lock until it has begun to unbind.
        async with self._host.update_lock:
            service = self._hosted.service.name
            tasks = self._host.bindings.unbinding_tasks(service, self._vpc_id, only_handlers=only_handlers)
        if tasks:
            await asyncio.wait(tasks)

    def serves(self, factory: ProtocolFactory) -> None:
        """Note the web application behind a new server, and warn once if two VPCs share one."""
        hosted = self._hosted
        if hosted.shares_app or self._vpc == ALL_VPCS:  # already warned, or meant for all VPCs
            return
        if uvicorn_connections.is_of_uvicorn(factory):
            app = uvicorn_connections.app_of(factory)
        else:
            app = web_servers.aiohttp_app_of(factory)
        if app is None or inspect.isroutine(app):  # a function has no state
            return

        hosted.apps[self._vpc] = app
        other_vpcs = [vpc for vpc, other_app in hosted.apps.items() if other_app is app and vpc != self._vpc]
        if other_vpcs:
            hosted.shares_app = True
            log.warning("%s: VPCs %s and %s %s", hosted.service.name, other_vpcs[0], self._vpc, SHARED_APP)
