"""The bindings of a host: which are running, which have failed, and which are ending.

A binding is one of a service's listeners at its address in one Subnet. It can end in two ways:

- `stop` ends a binding that the cluster no longer wants, for example because its Subnet was deleted.
- `drain` ends a binding whose listener the service's code has closed. A draining binding keeps its
  connections, and gives way if the port is opened again.

Both ways lead to `Binding.unregister`, which closes the port. `service_manager` decides what starts and ends.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping
from contextlib import suppress
from itertools import chain, islice
from typing import Any, Final, cast

from juneau.model.cluster import ClusterView
from juneau.model.ids import Protocol, ServiceSpec
from juneau.services.draining import CUT_CONNECTIONS
from juneau.services.framework import Listener, VirtualService
from juneau.services.limits import GRACE_S
from juneau.services.udp_handler_task_queue import begun
from juneau.worker.host.background_tasks import BackgroundTasks
from juneau.worker.host.desired_bindings import ListenerId, StartBinding
from juneau.worker.host.hosted_service import HostedService
from juneau.worker.host.registry import Binding, HandlerBinding, Registry, ServerBinding

log: Final = logging.getLogger(__name__)

_RETRIED_AT_ONCE: Final = 4
"""The most Subnets with failed bindings that an update retries in addition to its own Subnets, oldest first.
A tenant with thousands of failed bindings must not slow down the changes of other tenants.
"""
_STOPPED_AT_ONCE: Final = 16


class BindingTable:
    def __init__(
        self,
        registry: Registry,
        services: Mapping[str, HostedService],
        tasks: BackgroundTasks,
        update_soon: Callable[[Collection[str]], object],
    ) -> None:
        """`services` has the host's services by name. `update_soon` asks the host to reconcile Subnets."""
        self.running: dict[str, dict[ListenerId, Binding]] = {}
        """The active bindings, by Subnet name."""
        self.errors: dict[str, dict[ListenerId, str]] = {}
        """The reasons why listeners are not bound, by Subnet name."""
        self.subnets_to_retry: dict[str, None] = {}
        """Subnets where a binding failed that may succeed later, for example because a map was full."""
        self.is_closed = False
        """Whether the host is closing, so that no binding may stay."""

        self._registry = registry
        self._services = services
        self._tasks = tasks
        self._update_soon = update_soon
        self._being_bound: set[ListenerId] = set()
        self._draining: dict[ListenerId, list[Binding]] = {}
        """The bindings of closed listeners that still have connections."""
        self._unbinding: dict[tuple[str, int], dict[Binding, asyncio.Task[None]]] = {}
        """The bindings that `stop` is ending, each with the task that waits for its handlers, by service name
        and VPC id.
        """

    def running_in(self, subnets: Iterable[str]) -> dict[ListenerId, Binding]:
        bindings: dict[ListenerId, Binding] = {}
        for subnet in subnets:
            bindings.update(self.running.get(subnet, {}))
        return bindings

    # Ending what the cluster no longer wants

    async def reset_subnets(self, subnets: Collection[str]) -> None:
        """Close all ports in these Subnets, and reset their connections without a grace period."""
        for listener, bindings in self._draining.items():
            if listener.subnet in subnets:
                for binding in bindings:
                    self._tasks.start(binding.unregister())
        await self.stop(self.running_in(subnets), has_grace=False)

    async def stop(self, bindings: Mapping[ListenerId, Binding], *, has_grace: bool = True) -> None:
        """Begin to end these bindings, and cancel their handlers. With `has_grace`, TCP connections first get
        `GRACE_S` seconds to finish.
        """
        for number, (name, binding) in enumerate(bindings.items(), 1):
            # Yield after each batch, so that other tasks can run. Measuring time here would not help: the
            # real work happens later, in the tasks that this loop creates.
            if number % _STOPPED_AT_ONCE == 0:
                await asyncio.sleep(0)
            if self.running.get(name.subnet, {}).get(name) is not binding:
                continue  # the service has closed it meanwhile

            # Handlers of built-in services get no grace period: they keep idle connections open, and so would
            # always use all of it.
            may_finish = _is_server(binding) or self._services[name.service].is_foreign
            if has_grace and may_finish and isinstance(binding, ServerBinding):
                self.drain([name])  # accepts no more connections
                self._unbind(binding, _end_after_grace(binding))
            else:
                self._pop_running(name)
                self._unbind(binding, binding.unregister())

        # Let the new tasks take their first step, in which `unregister` frees the address. Do not wait for
        # the handlers, which may take seconds to end.
        await asyncio.sleep(0)

    def reset_connections(self, services: Collection[str]) -> None:
        """Reset the TCP connections that these services have accepted, and leave their ports open."""
        running = self.running_in(self.running).values()
        for binding in (*running, *chain.from_iterable(self._draining.values())):
            if binding.name in services and isinstance(binding, ServerBinding):
                # After an EOF, the service would take a cut upload for complete.
                count = binding.server.reset_clients("a new version of the service has taken over")
                if count:
                    self._registry.metrics.of(binding.spec.tenant, binding.name)[CUT_CONNECTIONS] += count

    def _unbind(self, binding: Binding, end: Coroutine[Any, Any, None]) -> None:
        """Run `end`, the coroutine that shuts `binding` down, in a background task.

        While it runs, the task is listed in `_unbinding`, so that the service's stop can wait for it.
        """
        service_and_vpc = binding.name, binding.spec.tenant.vpc_id

        def forget(_: object) -> None:
            del self._unbinding[service_and_vpc][binding]
            if not self._unbinding[service_and_vpc]:
                del self._unbinding[service_and_vpc]

        task = self._tasks.start(end)
        task.add_done_callback(forget)
        self._unbinding.setdefault(service_and_vpc, {})[binding] = task

    def unbinding_tasks(self, service: str, vpc_id: int, *, only_handlers: bool) -> list[asyncio.Task[None]]:
        """Return the tasks in which `stop` is ending a service's bindings in a VPC. With `only_handlers`,
        leave out TCP servers with a protocol factory, such as web servers.
        """
        ending = self._unbinding.get((service, vpc_id), {})
        return [task for binding, task in ending.items() if not (only_handlers and _is_server(binding))]

    # Ending what a service has closed

    def drain(self, names: Iterable[ListenerId]) -> None:
        """Let these listeners accept no more connections. A TCP port stays bound until its last connection
        ends. A UDP port ends at once.
        """
        for name in names:
            binding = self._pop_running(name)
            if binding is not None:
                self._draining.setdefault(name, []).append(binding)
                # `begun` runs the coroutine up to its first wait, so the listener closes before we return.
                self._tasks.start(begun(self._drain(name, binding)))

    async def _drain(self, name: ListenerId, binding: Binding) -> None:
        """Close a listener, wait for its TCP connections to end, and then unbind and forget it."""
        if isinstance(binding, ServerBinding):
            binding.close()
            await binding.wait_closed()
        await binding.unregister()

        self._draining[name].remove(binding)
        if not self._draining[name]:
            del self._draining[name]

    async def end_drained(self, service: str, subnets: Collection[str]) -> None:
        """Reset the remaining connections of the listeners that `service` has closed in these Subnets."""
        names = [name for name in self._draining if name.service == service and name.subnet in subnets]
        bindings = [binding for name in names for binding in self._draining[name]]
        await asyncio.gather(*(binding.unregister() for binding in bindings))

    async def end_all_drained(self, *, has_grace: bool) -> None:
        """Reset the remaining connections of all closed listeners; with `has_grace`, after `GRACE_S`."""
        end = _end_after_grace if has_grace else Binding.unregister
        draining = list(chain.from_iterable(self._draining.values()))
        await asyncio.gather(*(end(binding) for binding in draining))

    def _pop_running(self, name: ListenerId) -> Binding | None:
        running = self.running.get(name.subnet, {})
        binding = running.pop(name, None)
        if binding is not None and not running:
            del self.running[name.subnet]
        return binding

    # Starting

    async def start(self, step: StartBinding, view: ClusterView) -> None:
        """Bind one listener in one Subnet, if it is still wanted. A failure is recorded and retried later."""
        hosted = self._services[step.name.service]
        subnet = view.subnets.get(step.name.subnet)
        if subnet is None:  # it was deleted while other bindings were made; another update follows
            return
        listener = hosted.listener(subnet.vpc, step.name.proto, step.name.port)
        if listener is None:  # the service has closed it meanwhile
            return
        # The host's `bind_now` takes no lock, so it and an update may both try to bind this listener.
        if step.name in self._being_bound or step.name in self.running.get(subnet.name, ()):
            return

        # A closed listener may still have the port for its last connections.
        for drained in self._draining.get(step.name, ()):
            drained.vacate()
        self.errors.get(subnet.name, {}).pop(step.name, None)

        self._being_bound.add(step.name)
        try:
            scoped_listener = listener
            # Make a third-party service's handlers open their own sockets in this VPC.
            if hosted.is_foreign:
                scoped_listener = hosted.servers_in(view.vpcs[subnet.vpc]).inside(listener)
            extra: dict[str, object] = {
                "vpc": subnet.vpc,
                "subnet": subnet.name,
                "storage_key": view.vpcs[subnet.vpc].storage_key,
            }
            binding = await self._bind(hosted.service, scoped_listener, step.spec, extra)
        except Exception as error:  # noqa: BLE001 - one failing service must not stop the others
            why = str(error) or repr(error)
            self.add_errors({step.name: why})
            self.subnets_to_retry[subnet.name] = None
            log.error("%s (tried again on the next change)", why)
        else:
            self.running.setdefault(subnet.name, {})[step.name] = binding

            # While we waited, the service may have closed the port or left the Subnet.
            current_listener = hosted.listener(subnet.vpc, step.name.proto, step.name.port)
            if current_listener is None or subnet.name not in hosted.vpcs or self.is_closed:
                self.drain([step.name])
            elif current_listener is not listener and hosted.has_opened(current_listener):
                self.drain([step.name])  # the service has closed the port, and opened it again
                self._update_soon([subnet.name])
        finally:
            self._being_bound.discard(step.name)

    async def _bind(
        self, service: VirtualService, listener: Listener, spec: ServiceSpec, extra: dict[str, object]
    ) -> Binding:
        """Call the registry's method for this kind of listener: a protocol or a handler, for TCP or UDP."""
        registry = self._registry
        handle = cast(Any, listener.handle)
        name = service.name
        tls = {"ssl": listener.ssl} if listener.ssl is not None else {}

        if listener.protocol_factory is not None and listener.proto == Protocol.TCP:
            return await registry.create_server(
                spec,
                listener.protocol_factory,
                limits=service.tcp_limits,
                name=name,
                extra=extra,
                **tls,
                **listener.options,
            )
        if listener.protocol_factory is not None:
            return await registry.create_datagram_endpoint(
                spec, listener.protocol_factory, name=name, extra=extra, **listener.options
            )

        if listener.proto == Protocol.UDP:
            return await registry.register_udp_handler(
                spec,
                handle,
                limits=service.udp_limits,
                unordered=service.udp_unordered,
                handle_batch=listener.handle_batch,
                name=name,
                extra=extra,
                **listener.options,
            )
        return await registry.listen_tcp(
            spec,
            handle,
            limit=service.stream_limit,
            limits=service.tcp_limits,
            name=name,
            extra=extra,
            task_context=listener.options.get("task_context"),
            **tls,
        )

    # Failures

    def error(self, name: ListenerId) -> str:
        """Return why a listener is not bound, or "" if it is bound or need not be."""
        return self.errors.get(name.subnet, {}).get(name, "")

    def add_errors(self, errors: Mapping[ListenerId, str]) -> None:
        for name, why in errors.items():
            self.errors.setdefault(name.subnet, {})[name] = why

    def with_retries(self, subnets: Iterable[str]) -> set[str]:
        """Return `subnets` and a few others in which a binding has failed. The caller must reconcile them
        all, because they no longer count as failed.
        """
        oldest_failed = islice(self.subnets_to_retry, _RETRIED_AT_ONCE)
        subnets = {*subnets, *oldest_failed}
        for subnet in subnets:
            self.subnets_to_retry.pop(subnet, None)
        return subnets


def _is_server(binding: Binding) -> bool:
    """Return whether a binding is of a TCP server with a protocol factory, and not of a handler."""
    return isinstance(binding, ServerBinding) and not isinstance(binding, HandlerBinding)


async def _end_after_grace(binding: Binding) -> None:
    """Reset the connections of a closed listener, once their open requests have had time to finish."""
    if isinstance(binding, ServerBinding) and binding.active:
        with suppress(TimeoutError):
            async with asyncio.timeout(GRACE_S):
                await binding.wait_closed()
    await binding.unregister()
