"""Opens and closes the ports of a `Registry`.

A port is reachable after three steps: the VPC's stack has its address, the stack has a listener, and the maps
send the port's packets to the stack. Each step can fail, for example when a map is full. `PortTable.close`
undoes the steps in reverse order, both after such a failure and when the port is no longer wanted.

A change must keep this: a port is open completely or not at all, and its map entry comes last and goes first,
so that no packet arrives without a listener.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import ExitStack, asynccontextmanager
from ipaddress import IPv4Address
from typing import Any, Final

from juneau.model.ids import ServiceSpec, Vip
from juneau.services.metrics import Labels, Metrics
from juneau.worker.host.link_local_listeners import SharedPorts
from juneau.worker.host.vip_table import (
    AlreadyBound,
    BindError,
    BindingKey,
    TenantStack,
    VipTable,
    key_of,
)

log: Final = logging.getLogger(__name__)


class OpenPort:
    """One port of one service at one address, with the steps that were taken for it."""

    def __init__(self, spec: ServiceSpec, name: str) -> None:
        self.spec = spec
        self.name = name
        self.vip = Vip(spec.tenant, spec.addr.ip, spec.service_mac)
        self.labels = Labels(spec.tenant, name)

        self.holds_address = False
        self.on_close = ExitStack()
        """The callbacks that close the listener, reset its connections and cancel their handlers."""
        self.on_vacate = ExitStack()
        """The callbacks that leave a TCP port at a link-local address, which several Subnets share."""
        self.is_programmed = False

        self.accepted_work: Callable[[], Collection[object]] = tuple
        """Returns the handlers that still run, for which a drain waits."""
        self.wait_for_handlers: Callable[[], Awaitable[None]] | None = None
        """Waits for the end of the handlers that `on_close` has cancelled."""
        self.closed: asyncio.Future[None] | None = None
        """It is created when `PortTable.close` begins, and is done when that call ends."""

    def __str__(self) -> str:
        tenant = self.spec.tenant
        return f"{self.name} at {self.spec.addr} (vpc {tenant.vpc_id}, subnet {tenant.subnet_id})"


class PortTable:
    def __init__(self, vips: VipTable, metrics: Metrics) -> None:
        self.vips = vips
        self.shared_addresses: set[IPv4Address] = set()
        """The link-local addresses, at which several Subnets of one VPC may bind the same port."""
        self._shared_ports = SharedPorts()
        self._metrics = metrics
        self._reserved: dict[BindingKey, tuple[OpenPort, Any]] = {}
        """The ports that are open or being opened, each with the `Binding` that its user gets."""
        self._metric_users: Counter[Labels] = Counter()
        """The number of ports for each pair of tenant (VPC and Subnet) and service name. When the last is
        gone, the pair's metrics are removed, and their counts are added to those of the placeholder tenant
        (0, 0). `hold_addresses` counts as a port.
        """

    def bindings(self) -> tuple[Any, ...]:
        return tuple(binding for _, binding in self._reserved.values())

    def accepted_work(self) -> list[tuple[str, int]]:
        """Return the service's name and an id for each handler that still runs."""
        return [(port.name, id(each)) for port, _ in self._reserved.values() for each in port.accepted_work()]

    def events_of(self, port: OpenPort) -> Counter[str]:
        return self._metrics.of(*port.labels)

    # Closing

    async def close(self, port: OpenPort) -> None:
        """Close a port at once, and then wait for its cancelled handlers. Further calls wait for the
        first.
        """
        if port.closed is not None:
            await asyncio.shield(port.closed)
            return

        port.closed = asyncio.get_running_loop().create_future()
        try:
            self._undo_steps(port)
            if port.wait_for_handlers is not None:
                await port.wait_for_handlers()
        finally:
            self._retire_metrics(port.labels)  # last, because ending handlers still count events
            port.closed.set_result(None)

    def _undo_steps(self, port: OpenPort) -> None:
        """Undo the steps that were taken for a port. A step that fails does not stop the next one."""
        try:
            try:
                self.vacate(port)  # no further packets arrive
            finally:
                self._close_on_stack(port)
        except Exception:
            self.events_of(port)["unbind_errors"] += 1
            log.exception("unbind %s: map entries or listeners may remain", port)

    def vacate(self, port: OpenPort) -> None:
        """Remove a port from the maps, and let another binding have it. Its connections stay."""
        holder, _ = self._reserved.get(key_of(port.spec), (None, None))
        if holder is port:
            del self._reserved[key_of(port.spec)]
            self._metric_users[port.labels] -= 1

        try:
            if port.is_programmed:
                port.is_programmed = False
                self.vips.unprogram(port.spec)
        finally:
            port.on_vacate.close()

    def _close_on_stack(self, port: OpenPort) -> None:
        try:
            port.on_close.close()  # closes the listener, resets its connections and cancels their handlers
        finally:
            if port.holds_address:
                port.holds_address = False
                self.vips.release(port.vip)

    # Opening

    @asynccontextmanager
    async def opening(self, port: OpenPort, binding: object) -> AsyncIterator[TenantStack]:
        """Reserve a port and hold its address, while the `with` block takes the other steps. Yield the stack
        of its VPC.

        Raise AlreadyBound if the port is taken. If the block raises, undo the steps, and raise an ordinary
        exception as BindError.
        """
        key = key_of(port.spec)
        if key in self._reserved:
            holder, _ = self._reserved[key]
            hint = "unregister it, or choose another port"
            raise AlreadyBound(f"bind {port}: {holder.name} is bound there ({hint})")

        self._reserved[key] = port, binding
        self._metric_users[port.labels] += 1
        try:
            stack = self.vips.stack_of(port.spec.tenant.vpc_id)
            self.vips.hold(port.vip)
            port.holds_address = True
            yield stack

            # The block has awaited, so another task may have called `close`.
            if port.closed is not None:
                raise BindError(f"bind {port}: unregistered before it was bound")
        except BaseException as error:
            self.events_of(port)["bind_errors"] += 1
            self._undo_steps(port)
            self._retire_metrics(port.labels)
            if isinstance(error, Exception) and not isinstance(error, BindError):
                raise BindError(f"bind {port}: {str(error) or repr(error)}") from error
            raise
        self.events_of(port)["bound"] += 1

    async def open_tcp(
        self, port: OpenPort, stack: TenantStack, factory: Callable[[], asyncio.BaseProtocol], **options: Any
    ) -> Any:
        """Open the port's TCP server on the stack, and return it."""
        spec = port.spec
        if self._is_shared(spec):
            server = await self._shared_ports.create_server(stack, spec, port.on_vacate, factory, **options)
        else:
            server = await stack.create_server(factory, *_local(spec), **options)
        port.on_close.callback(server.reset_clients, "juneau has closed the service's port")
        port.on_close.callback(server.close)  # this runs first
        return server

    def open_udp(
        self, port: OpenPort, stack: TenantStack, factory: Callable[[], asyncio.BaseProtocol], **options: Any
    ) -> Awaitable[Any]:
        """Open the port's UDP endpoint on the stack. The awaitable returns its transport and protocol."""
        spec = port.spec
        if self._is_shared(spec):
            return self._shared_ports.create_datagram_endpoint(stack, spec, port.on_close, factory, **options)
        return stack.create_datagram_endpoint(factory, _local(spec), **options)

    def _is_shared(self, spec: ServiceSpec) -> bool:
        """Return whether several Subnets have the address. The stack allows only one listener on a port."""
        return bool(self.shared_addresses) and spec.addr.ip in self.shared_addresses

    def program(self, port: OpenPort) -> None:
        """Add a port to the maps. This is the last step, because packets arrive from now on."""
        port.is_programmed = True
        self.vips.program(port.spec)

    # Addresses and metrics without a port

    def hold_addresses(self, vips: Sequence[Vip], service: str) -> ExitStack:
        """Keep a service's addresses in one Subnet, and its metrics there, even while it has no port. Closing
        the result releases them. If one address cannot be held, this raises, and holds none.
        """
        labels = Labels(vips[0].tenant, service)

        def release_metrics() -> None:
            self._metric_users[labels] -= 1
            self._retire_metrics(labels)

        with ExitStack() as undo:
            for vip in vips:
                self.vips.hold(vip)
                undo.callback(self.vips.release, vip)
            self._metric_users[labels] += 1
            undo.callback(release_metrics)
            return undo.pop_all()

    def _retire_metrics(self, labels: Labels) -> None:
        """Remove the metrics of a service and tenant, unless they have another user."""
        if self._metric_users[labels] <= 0:
            del self._metric_users[labels]
            self._metrics.retire(*labels)


def _local(spec: ServiceSpec) -> tuple[str, int]:
    return str(spec.addr.ip), spec.addr.port
