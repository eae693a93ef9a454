"""Binds services to virtual addresses, in the VPC's TCP/IP stack and in the packet plane's BPF maps.

A service is reachable only if three things agree: the stack has its address and a listener, BPF answers ARP
for the address, and BPF sends the port's packets to the stack. Each step can fail, for example when a map is
full, and several services or Subnets can share one address.

So the registry holds the only list of virtual addresses, with a count of their users, and the packet plane
reads it with `bound`. A binding first reserves its address and port, and then takes its steps one by one.
Each step pushes its undoing on an `ExitStack`, which a failure or `unregister` unwinds.

A change must keep this: a service is bound completely or not at all, and the map entry of the port comes last
and goes first, so that no packet arrives without a listener. Use a registry on one event loop only.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import ExitStack, asynccontextmanager, contextmanager
from contextvars import Context
from dataclasses import dataclass, field
from ipaddress import IPv4Address
from types import TracebackType
from typing import Any, NamedTuple, Protocol, Self

from juneau.deprecated.alias_helpers import renamed_argument
from juneau.deprecated.members import Old, old_calls
from juneau.model.caller_addresses import Calls
from juneau.model.flow_reports import FlowReports
from juneau.model.ids import MAX_VNI, Bound, ServiceId, ServiceSpec, Vip
from juneau.model.ids import Protocol as IpProtocol
from juneau.model.kernel_dns_cache import KernelDnsCache
from juneau.model.name_grants import NameGrants
from juneau.netstack.aio.streams import use_own_reader
from juneau.services.limits import TcpLimits, UdpLimits
from juneau.services.metrics import Labels, Metrics
from juneau.services.rate_limited_error_log import ErrorReporter
from juneau.services.runtime.link_local_listeners import SharedPorts
from juneau.services.tcp_handler_runner import ConnectionLimiter, StreamBinding, StreamHandler
from juneau.services.udp_handler_runner import BatchHandler, DatagramBinding, PacketHandler

log = logging.getLogger(__name__)


class VipMaps(Protocol):
    """The part of the packet plane that the registry uses: it writes the BPF map entries for a virtual
    address (`add_vip`), so that ARP is answered, and for a port at it (`bind_service`). Every call is quick
    and may raise.
    """

    def bind_service(self, spec: ServiceSpec, /) -> None: ...
    def unbind_service(self, spec: ServiceSpec, /) -> None: ...
    def add_vip(self, vip: Vip, /) -> None: ...
    def remove_vip(self, vip: Vip, /) -> None: ...


class TenantStack(Protocol):
    """The part of a VPC's `AsyncStack` that the registry uses."""

    def add_address(self, ip: int, /) -> None: ...
    def remove_address(self, ip: int, /) -> None: ...
    async def create_server(self, *args: Any, **kwargs: Any) -> Any: ...
    async def create_datagram_endpoint(self, *args: Any, **kwargs: Any) -> Any: ...


class BindError(Exception):
    """A binding could not be made. All of its steps were undone."""


class InvalidSpec(BindError, ValueError):
    """The `ServiceSpec` or the handler of a binding is invalid, for example because the port is out of range
    or the handler is not callable.
    """


class AlreadyBound(BindError):
    """Another service is bound to the same address and port, or the address belongs to another process."""


class BindingKey(NamedTuple):
    """Identifies a binding by Subnet id, IP address, port and protocol. The BPF map `virtual_service_map` has
    the same key.
    """

    subnet_id: int
    ip: IPv4Address
    port: int
    proto: IpProtocol


class Binding:
    """One service at one address and port. As an async context manager, it is unregistered at the end of the
    block.
    """

    def __init__(self, registry: Registry, spec: ServiceSpec, name: str) -> None:
        self.spec = spec
        self.name = name
        self._registry = registry
        self._undo = ExitStack()
        self._undo_port = ExitStack()
        """The callbacks that free the binding's port, such as the removal of its BPF map entry. They run
        before those of `_undo`, which undo the other steps.
        """
        self._wait: Callable[[], Awaitable[None]] | None = None  # waits for the cancelled handlers to end
        self._accepted_work: Callable[[], Collection[object]] = tuple  # what a drain waits for
        self._done: asyncio.Future[None] | None = None  # created when `unregister` begins, done when it ends

    @property
    def active(self) -> bool:
        return self._done is None

    async def unregister(self) -> None:
        """Stop listening, reset the open connections, then cancel the handlers and wait a few seconds for
        them to end.

        The address can be bound again as soon as this call first suspends. Further calls wait for the first.
        """
        if self._done is not None:
            await asyncio.shield(self._done)
            return

        self._done = asyncio.get_running_loop().create_future()
        try:
            self._registry._release(self)  # frees port and address, and cancels the handlers
            if self._wait is not None:
                await self._wait()  # for the handlers to end
        finally:
            self._registry._retire(_labels(self))  # last, because ending handlers still count events
            self._done.set_result(None)

    def vacate(self) -> None:
        """Remove the port's BPF map entry, so that another binding can have the address and port. Open
        connections stay until `unregister`.
        """
        self._registry._vacate(self)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.unregister()


class ServerBinding(Binding):
    """The binding of a TCP server, which `create_server` returns. It has the main methods of
    `asyncio.Server`, such as `close` and `serve_forever`, and `unregister`.
    """

    server: Any

    @property
    def sockets(self) -> tuple[Any, ...]:
        return tuple(self.server.sockets)

    def is_serving(self) -> bool:
        return bool(self.server.is_serving())

    async def start_serving(self) -> None:
        await self.server.start_serving()

    async def serve_forever(self) -> None:
        """Serve until cancelled, then unregister."""
        try:
            await self.server.serve_forever()
        finally:
            await self.unregister()

    def close(self) -> None:
        """Accept no new connections; open ones stay. `unregister` ends them and frees the address."""
        self.server.close()

    async def wait_closed(self) -> None:
        await self.server.wait_closed()


class HandlerBinding(ServerBinding):
    """The binding that `listen_tcp` returns."""

    _streams: StreamBinding

    async def wait_closed(self) -> None:
        """Wait for the connections, and for handlers that go on after their client has left."""
        await super().wait_closed()
        await self._streams.wait_for_handlers()


class EndpointBinding(Binding):
    """The binding that `create_datagram_endpoint` returns, with its transport and its protocol."""

    transport: Any
    protocol: Any


@dataclass(slots=True)
class _HeldVip:
    """A virtual address and how many bindings use it; the gateway's use counts as one."""

    vip: Vip
    holders: int = 0
    undo: ExitStack = field(default_factory=ExitStack)
    worker: str = ""
    """The worker process that the address is assigned to, or "" for the node daemon itself."""


class Registry:
    """Makes and lists bindings. It refuses a second one at the same address and port."""

    def __init__(
        self,
        maps: VipMaps,
        stacks: Callable[[int], TenantStack],
        *,
        metrics: Metrics | None = None,
        kernel_dns_cache: KernelDnsCache | None = None,
        flow_reports: FlowReports | None = None,
        name_grants: NameGrants | None = None,
        calls: Calls | None = None,
    ) -> None:
        """Create an empty registry that writes to the BPF `maps`. `stacks` returns a VPC's stack by its id.

        The keyword arguments are facilities of the node, which `ServiceHost` passes on to the services.
        """
        self.calls = calls
        self.kernel_dns_cache = kernel_dns_cache
        self.flow_reports = flow_reports or FlowReports()
        self.name_grants = name_grants
        self.metrics = metrics or Metrics()
        self._maps = maps
        self._stacks = stacks

        self._bindings: dict[BindingKey, Binding] = {}
        self._programmed: dict[BindingKey, ServiceSpec] = {}
        """The bindings that are, or are about to be, in the packet plane's maps."""
        self._vips: dict[tuple[int, IPv4Address], _HeldVip] = {}  # by Subnet id and address
        self._gateways: dict[int, Vip] = {}  # by Subnet id
        self._in_stack: Counter[tuple[int, IPv4Address]] = Counter()  # use counts, by VPC id and address
        self._users: Counter[Labels] = Counter()
        """The number of bindings for each pair of tenant (VPC and Subnet) and service name. When the last is
        gone, the pair's metrics are removed, and their counts are added to those of the placeholder tenant
        (0, 0). `_keeping_metrics` counts as a binding.
        """

        # Link-local addresses, at which several Subnets of one VPC may bind the same port.
        self._shared_addresses: set[IPv4Address] = set()
        self._shared_ports = SharedPorts()

    def share_address(self, ip: IPv4Address) -> None:
        """Let several Subnets of one VPC bind the same ports at this address, which is a service's link-local
        address. Each client then reaches the binding of its own Subnet.
        """
        self._shared_addresses.add(ip)

    def stack(self, vpc_id: int) -> TenantStack:
        return self._stacks(vpc_id)

    def bindings(self) -> tuple[Binding, ...]:
        """Return all bindings, including those that are being made."""
        return tuple(self._bindings.values())

    def bound(self) -> Bound:
        """Return what the packet plane's maps should contain: all virtual addresses, and the specs of all
        ports. It may be called from any thread.
        """
        # Each copy is atomic, so another thread sees no dictionary that changes during the iteration.
        held = list(self._vips.values())
        services = list(self._programmed.values())
        return Bound(tuple(entry.vip for entry in held), tuple(services))

    @property
    def gateways(self) -> Mapping[int, Vip]:
        """The gateway address of each Subnet at which its VPC's stack answers pings, by Subnet id."""
        return self._gateways

    def set_gateway(self, vip: Vip) -> None:
        """Let the VPC's stack answer pings to `vip`, a Subnet's gateway address, which no interface has. It
        replaces that Subnet's earlier gateway address.
        """
        if self._gateways.get(vip.tenant.subnet_id) != vip:
            self.remove_gateway(vip.tenant.subnet_id)
            self._hold_vip(vip)
            self._gateways[vip.tenant.subnet_id] = vip

    def remove_gateway(self, subnet_id: int) -> None:
        """Stop answering pings to a Subnet's gateway. Do nothing if the stack does not answer them."""
        vip = self._gateways.pop(subnet_id, None)
        if vip is not None:
            self._drop_vip(vip)

    def assign(self, vip: Vip, worker: str) -> None:
        """Assign a virtual address to the worker process named `worker`, which reads the TAP device
        `vip.tap`.

        A later call may change the TAP. Raises BindError if another process has the address, or the BPF maps
        cannot be written.
        """
        key = vip.tenant.subnet_id, vip.ip
        held = self._vips.setdefault(key, _HeldVip(vip, holders=1, worker=worker))
        if held.worker != worker:
            raise AlreadyBound(f"{vip.ip} belongs to {self.owner(*key)} (choose another offset)")

        held.vip = vip  # an existing entry may have another TAP
        try:
            self._maps.add_vip(vip)
        except Exception as error:
            self.unassign(vip, worker)
            raise BindError(str(error)) from error

    def owner(self, subnet_id: int, ip: IPv4Address) -> str:
        """Return the process that serves an address, as text for messages: "the worker NAME" if the address
        is assigned to one, and otherwise "the node daemon".
        """
        held = self._vips.get((subnet_id, ip))
        return f"the worker {held.worker}" if held and held.worker else "the node daemon"

    def unassign(self, vip: Vip, worker: str) -> None:
        """Remove an address that `assign` has given to `worker`, also from the BPF maps. Do nothing if that
        worker does not have it.
        """
        key = vip.tenant.subnet_id, vip.ip
        held = self._vips.get(key)
        if held is not None and held.worker == worker:
            del self._vips[key]
            self._maps.remove_vip(vip)

    def program(self, spec: ServiceSpec) -> None:
        """Add the BPF map entry for a port at an address that is assigned to a worker process, so that the
        port's flows are attributed to its service. Raises BindError if the map cannot be written.
        """
        self._programmed[_key(spec)] = spec
        try:
            self._maps.bind_service(spec)
        except Exception as error:
            self.unprogram(spec)
            raise BindError(str(error)) from error

    def unprogram(self, spec: ServiceSpec) -> None:
        """Remove the BPF map entry for a service's port. Do nothing if there is none."""
        if self._programmed.pop(_key(spec), None) is not None:
            self._maps.unbind_service(spec)

    async def listen_tcp(
        self,
        spec: ServiceSpec,
        handle: StreamHandler,
        *,
        limit: int = 2**16,
        limits: TcpLimits = TcpLimits(),  # noqa: B008 - frozen
        name: str = "",
        extra: Mapping[str, object] | None = None,
        task_context: Context | None = None,
        **options: Any,
    ) -> Binding:
        """Run `handle(reader, writer)` for every connection, each in its own task.

        `limit` is the StreamReader's, in bytes. The writer's `get_extra_info` also returns the values in
        `extra`. Each task is created in a copy of `task_context`. `options`, such as `ssl`, are passed to the
        stack's `create_server`. Raises BindError.
        """
        _check(spec, IpProtocol.TCP, handle)

        binding = HandlerBinding(self, spec, _name(spec, name))
        async with self._reserved(binding, extra) as (stack, info):
            streams = StreamBinding(
                handle,
                limit=limit,
                limits=limits,
                events=self._events(binding),
                reporter=_reporter(binding, info),
                context=task_context,
            )
            binding._streams = streams
            binding._accepted_work = streams._tasks

            # Undo callbacks cannot await, so this one only cancels the handlers and collects their tasks.
            # `unregister` then waits for these tasks through `_wait`.
            cancelled: set[asyncio.Task[None]] = set()
            binding._undo.callback(lambda: cancelled.update(streams.abort()))
            # As the `gate`, `streams` refuses connections above the limits.
            binding.server = await self._listen(
                binding, stack, streams.protocol, backlog=limits.backlog, gate=streams, extra=info, **options
            )
            binding._wait = lambda: streams.wait(cancelled)
        return binding

    async def create_server(
        self,
        spec: ServiceSpec,
        protocol_factory: Callable[[], asyncio.BaseProtocol],
        *,
        limits: TcpLimits = TcpLimits(),  # noqa: B008 - frozen
        name: str = "",
        extra: Mapping[str, object] | None = None,
        **options: Any,
    ) -> ServerBinding:
        """Like `loop.create_server`, but at a virtual address: for aiohttp, uvicorn or any asyncio protocol.

        Of `limits`, the two for the number of connections and `backlog` apply, but not `idle_s`. Raises
        BindError if `spec` is invalid, the port is taken, or a step of the binding fails.
        """
        _check(spec, IpProtocol.TCP, protocol_factory)

        def create_protocol() -> asyncio.BaseProtocol:
            protocol = protocol_factory()
            if isinstance(protocol, asyncio.StreamReaderProtocol):
                use_own_reader(protocol)  # or a burst to `asyncio.start_server` would delay other VPCs
            return protocol

        binding = ServerBinding(self, spec, _name(spec, name))
        async with self._reserved(binding, extra) as (stack, info):
            limiter = ConnectionLimiter(limits, self._events(binding))
            options.setdefault("backlog", limits.backlog)
            binding.server = await self._listen(
                binding, stack, create_protocol, gate=limiter, extra=info, **options
            )
        return binding

    @old_calls(renamed_argument("register_udp_handler", "handle_train", "handle_batch"))
    async def register_udp_handler(
        self,
        spec: ServiceSpec,
        handle: PacketHandler,
        *,
        limits: UdpLimits = UdpLimits(),  # noqa: B008 - frozen
        unordered: bool = False,
        handle_batch: BatchHandler | None = None,
        name: str = "",
        extra: Mapping[str, object] | None = None,
        **options: Any,
    ) -> Binding:
        """Run `handle(request, responder)` for every datagram; it may be a plain or an `async` function.

        `handle_batch`, if given, gets each batch of one client's datagrams first, and `handle` only those
        that it leaves. `unordered` allows responses to one client to be sent in another order than they were
        written, so that one system call sends more of them. `options` are passed to the stack. Raises
        BindError if `spec` is invalid, the port is taken, or a step of the binding fails.
        """
        _check(spec, IpProtocol.UDP, handle)

        binding = Binding(self, spec, _name(spec, name))
        async with self._reserved(binding, extra) as (stack, info):
            endpoint = DatagramBinding(
                spec,
                handle,
                limits=limits,
                events=self._events(binding),
                reporter=_reporter(binding, info),
                handle_batch=handle_batch,
            )
            await self._open_udp(binding, stack, lambda: endpoint, unordered=unordered, extra=info, **options)
            binding._undo.callback(endpoint.close)
            self._program(binding)  # adds the BPF map entry, so datagrams arrive from now on
            binding._accepted_work = endpoint.accepted_work
            binding._wait = endpoint.wait  # lets `unregister` wait for running handlers
        return binding

    async def create_datagram_endpoint(
        self,
        spec: ServiceSpec,
        protocol_factory: Callable[[], asyncio.BaseProtocol],
        *,
        name: str = "",
        extra: Mapping[str, object] | None = None,
        **options: Any,
    ) -> EndpointBinding:
        """Like `loop.create_datagram_endpoint`, but at the virtual address of `spec`. Raises BindError if
        `spec` is invalid, the port is taken, or a step of the binding fails.
        """
        _check(spec, IpProtocol.UDP, protocol_factory)

        binding = EndpointBinding(self, spec, _name(spec, name))
        async with self._reserved(binding, extra) as (stack, info):
            pair = await self._open_udp(binding, stack, protocol_factory, extra=info, **options)
            binding.transport, binding.protocol = pair
            binding._undo.callback(binding.transport.close)
            self._program(binding)  # adds the BPF map entry, so datagrams arrive from now on
        return binding

    async def close(self) -> None:
        """Unregister all bindings, and stop answering for the gateways. Addresses that are assigned to
        workers stay.
        """
        await asyncio.gather(*(binding.unregister() for binding in self.bindings()))
        for subnet_id in list(self._gateways):
            self.remove_gateway(subnet_id)

    @asynccontextmanager
    async def _reserved(
        self, binding: Binding, extra: Mapping[str, object] | None
    ) -> AsyncIterator[tuple[TenantStack, dict[str, object]]]:
        """Reserve the binding's address and port while the `with` block sets the binding up. Yield its VPC's
        stack, and the values for `get_extra_info`.

        Raise AlreadyBound if the port is taken. If the block raises, undo the binding's steps, and raise an
        ordinary exception as BindError.
        """
        spec = binding.spec
        key = _key(binding.spec)
        holder = self._bindings.get(key)
        if holder:
            hint = "unregister it, or choose another port"
            raise AlreadyBound(f"bind {_describe(binding)}: {holder.name} is bound there ({hint})")

        self._bindings[key] = binding
        self._users[_labels(binding)] += 1  # keeps the metrics of this service and tenant
        try:
            stack = self._stacks(spec.tenant.vpc_id)
            vip = Vip(spec.tenant, spec.addr.ip, spec.service_mac)
            self._hold_vip(vip)
            binding._undo.callback(self._drop_vip, vip)

            info = {"tenant": spec.tenant, "service": binding.name, "spec": spec, **(extra or {})}
            yield stack, info

            # The block has awaited, so another task may have called `unregister`.
            if not binding.active:
                raise BindError(f"bind {_describe(binding)}: unregistered before it was bound")
        except BaseException as error:
            self._events(binding)["bind_errors"] += 1
            self._release(binding)
            self._retire(_labels(binding))  # drops the metrics, unless another binding has them too
            if isinstance(error, Exception) and not isinstance(error, BindError):
                raise BindError(f"bind {_describe(binding)}: {str(error) or repr(error)}") from error
            raise
        self._events(binding)["bound"] += 1

    async def _listen(
        self,
        binding: Binding,
        stack: TenantStack,
        factory: Callable[[], asyncio.BaseProtocol],
        **options: Any,
    ) -> Any:
        """Open the binding's TCP server on the stack, and then let BPF send it packets."""
        spec = binding.spec
        if self._shared_addresses and spec.addr.ip in self._shared_addresses:
            # Several Subnets have this link-local address, but the stack allows one listener on a port.
            server = await self._shared_ports.create_server(
                stack, spec, binding._undo_port, factory, **options
            )
        else:
            server = await stack.create_server(factory, *_local(spec), **options)

        binding._undo.callback(_close_server, server)
        self._program(binding)
        return server

    def _open_udp(
        self,
        binding: Binding,
        stack: TenantStack,
        factory: Callable[[], asyncio.BaseProtocol],
        **options: Any,
    ) -> Awaitable[Any]:
        """Open the binding's UDP endpoint on the stack. The awaitable returns its transport and protocol."""
        spec = binding.spec
        if self._shared_addresses and spec.addr.ip in self._shared_addresses:
            # Several Subnets have this link-local address, but the stack allows one endpoint on a port.
            return self._shared_ports.create_datagram_endpoint(stack, spec, binding._undo, factory, **options)
        return stack.create_datagram_endpoint(factory, _local(spec), **options)

    def _program(self, binding: Binding) -> None:
        """Add the binding's BPF map entry. This is the last step, because packets arrive from now on."""
        self._programmed[_key(binding.spec)] = binding.spec
        binding._undo_port.callback(self.unprogram, binding.spec)
        self._maps.bind_service(binding.spec)

    def _hold_vip(self, vip: Vip) -> None:
        """Add a user of a virtual address; the first one adds it to the stack and the BPF maps. Raises
        ValueError if the address is assigned to a worker, or is in use with another MAC.
        """
        key = vip.tenant.subnet_id, vip.ip
        held = self._vips.get(key)
        if held is None:
            held = _HeldVip(vip)
            self._vips[key] = held
        elif held.worker:
            raise ValueError(f"{vip.ip} belongs to the worker {held.worker} (choose another offset)")
        elif held.vip.mac != vip.mac:
            raise ValueError(f"{vip.ip} has the MAC {held.vip.mac} already, not {vip.mac}")

        held.holders += 1
        if held.holders == 1:
            try:
                self._bring_up(held)
            except BaseException:
                self._drop_vip(vip)
                raise

    def _bring_up(self, held: _HeldVip) -> None:
        remove_from_stack = self.add_to_stack(held.vip)
        held.undo.callback(remove_from_stack)

        self._maps.add_vip(held.vip)
        held.undo.callback(self._maps.remove_vip, held.vip)

    def add_to_stack(self, vip: Vip) -> Callable[[], None]:
        """Let the VPC's stack answer at an address, without a map entry.

        Return a function that undoes this.
        """
        stack = self._stacks(vip.tenant.vpc_id)
        address = vip.tenant.vpc_id, vip.ip
        self._in_stack[address] += 1  # another Subnet of the VPC may have the same address for a moment
        stack.add_address(int(vip.ip))
        return lambda: self._leave_stack(stack, address)

    def _leave_stack(self, stack: TenantStack, address: tuple[int, IPv4Address]) -> None:
        self._in_stack[address] -= 1
        if not self._in_stack[address]:
            del self._in_stack[address]
            stack.remove_address(int(address[1]))

    def _drop_vip(self, vip: Vip) -> None:
        """Remove a user of a virtual address; the last one removes the address."""
        held = self._vips[vip.tenant.subnet_id, vip.ip]
        held.holders -= 1
        if not held.holders:
            del self._vips[vip.tenant.subnet_id, vip.ip]
            held.undo.close()

    def _release(self, binding: Binding) -> None:
        """Undo all steps of a binding in reverse order. A step that fails does not stop the next one."""
        try:
            with binding._undo:
                self._vacate(binding)
        except Exception:
            self._events(binding)["unbind_errors"] += 1
            log.exception("unbind %s: map entries or listeners may remain", _describe(binding))

    def _vacate(self, binding: Binding) -> None:
        if self._bindings.get(_key(binding.spec)) is binding:
            del self._bindings[_key(binding.spec)]
            self._users[_labels(binding)] -= 1
        binding._undo_port.close()

    @contextmanager
    def _keeping_metrics(self, labels: Labels) -> Iterator[None]:
        """Keep a service's metrics for a tenant during the block, even while it has no binding there."""
        self._users[labels] += 1
        try:
            yield
        finally:
            self._users[labels] -= 1
            self._retire(labels)

    def _retire(self, labels: Labels) -> None:
        """Remove the metrics of a service and tenant, unless they have another user."""
        if self._users[labels] <= 0:
            del self._users[labels]
            self.metrics.retire(*labels)

    def _events(self, binding: Binding) -> Counter[str]:
        return self.metrics.of(binding.spec.tenant, binding.name)

    # Names of earlier releases
    lend = Old("Registry.assign", lambda self, vip, borrower: self.assign(vip, borrower))
    take_back = Old("Registry.unassign", lambda self, vip, borrower: self.unassign(vip, borrower))


def _check(spec: ServiceSpec, proto: IpProtocol, handle: object) -> None:
    """Raise InvalidSpec if `handle` is not callable, or if `spec` has another protocol than `proto`, or an
    invalid address, port, Subnet id, VPC id or MAC.
    """
    addr = spec.addr
    tenant = spec.tenant
    mac = spec.service_mac
    is_group_mac = len(mac) > 0 and mac[0] & 1 == 1  # the multicast bit

    problems = [
        (not callable(handle), f"handler is {handle!r}, which is not callable"),
        (not isinstance(addr.ip, IPv4Address), f"address is {addr.ip!r}, allowed an IPv4Address"),
        (addr.proto != proto, f"protocol is {addr.proto!r}, allowed {proto!r} here"),
        (not 1 <= addr.port <= 0xFFFF, f"port is {addr.port}, allowed 1..65535"),
        (not 1 <= tenant.subnet_id <= MAX_VNI, f"subnet id is {tenant.subnet_id}, allowed 1..{MAX_VNI}"),
        (tenant.vpc_id < 1, f"vpc id is {tenant.vpc_id}, allowed 1 and up"),
        (len(mac) != 6, f"MAC has {len(mac)} bytes, allowed 6"),
        (is_group_mac, "MAC is a group address"),
    ]
    for is_wrong, problem in problems:
        if is_wrong:
            raise InvalidSpec(f"bind service {spec.service_id}: {problem}")


def _key(spec: ServiceSpec) -> BindingKey:
    return BindingKey(spec.tenant.subnet_id, spec.addr.ip, spec.addr.port, spec.addr.proto)


def _labels(binding: Binding) -> Labels:
    return Labels(binding.spec.tenant, binding.name)


def _local(spec: ServiceSpec) -> tuple[str, int]:
    return str(spec.addr.ip), spec.addr.port


def _name(spec: ServiceSpec, name: str) -> str:
    if name:
        return name
    known = spec.service_id in set(ServiceId)
    return ServiceId(spec.service_id).name.lower() if known else f"service-{spec.service_id}"


def _describe(binding: Binding) -> str:
    tenant = binding.spec.tenant
    return f"{binding.name} at {binding.spec.addr} (vpc {tenant.vpc_id}, subnet {tenant.subnet_id})"


def _reporter(binding: Binding, info: Mapping[str, object]) -> ErrorReporter:
    return ErrorReporter(log, binding.name, binding.spec, vpc=info.get("vpc"), subnet=info.get("subnet"))


def _close_server(server: Any) -> None:
    server.close()
    abort_clients = getattr(server, "abort_clients", None)
    if abort_clients is not None:  # asyncio has it from 3.13 on
        abort_clients()
