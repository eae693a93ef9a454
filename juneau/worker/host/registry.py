"""`Registry` and its bindings: they open a port at a virtual address.

The work is done in `port_table` and `vip_table`. Use a registry on one event loop only.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextvars import Context
from ipaddress import IPv4Address
from types import TracebackType
from typing import Any, Self

from juneau.model.caller_addresses import Calls
from juneau.model.flow_reports import FlowReports
from juneau.model.ids import MAX_VNI, Bound, ServiceId, ServiceSpec, Vip
from juneau.model.ids import Protocol as IpProtocol
from juneau.model.kernel_dns_cache import KernelDnsCache
from juneau.model.name_grants import NameGrants
from juneau.netstack.aio.streams import use_own_reader
from juneau.services.limits import TcpLimits, UdpLimits
from juneau.services.metrics import Metrics
from juneau.services.rate_limited_error_log import ErrorReporter
from juneau.services.tcp_handler_runner import ConnectionLimiter, StreamBinding, StreamHandler
from juneau.services.udp_handler_runner import BatchHandler, DatagramBinding, PacketHandler
from juneau.worker.host.port_table import OpenPort, PortTable, log
from juneau.worker.host.vip_table import AlreadyBound as AlreadyBound
from juneau.worker.host.vip_table import BindError as BindError
from juneau.worker.host.vip_table import InvalidSpec as InvalidSpec
from juneau.worker.host.vip_table import TenantStack as TenantStack
from juneau.worker.host.vip_table import VipMaps as VipMaps
from juneau.worker.host.vip_table import VipTable
from juneau.worker.servers.cut_streams import watch_handler


class Binding:
    """One service at one address and port. As an async context manager, it is unregistered at the end of the
    block.
    """

    def __init__(self, registry: Registry, spec: ServiceSpec, name: str) -> None:
        self.spec = spec
        self.name = name
        self._table = registry.ports
        self._port = OpenPort(spec, name)

    @property
    def active(self) -> bool:
        return self._port.closed is None

    async def unregister(self) -> None:
        """Stop listening, reset the open connections, then cancel the handlers and wait a few seconds for
        them to end.

        The address can be bound again as soon as this call first suspends. Further calls wait for the first.
        """
        await self._table.close(self._port)

    def vacate(self) -> None:
        """Remove the port from the registry's `maps`, so that another binding can have the address and port.
        Open connections stay until `unregister`.
        """
        self._table.vacate(self._port)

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
        """Create an empty registry that writes to `maps`. `stacks` returns a VPC's stack by its id.

        The keyword arguments are facilities of the node, which `ServiceManager` passes on to the services.
        """
        self.calls = calls
        self.kernel_dns_cache = kernel_dns_cache
        self.flow_reports = flow_reports or FlowReports()
        self.name_grants = name_grants
        self.metrics = metrics or Metrics()
        self._vips = VipTable(maps, stacks)
        self.ports = PortTable(self._vips, self.metrics)

    def stack(self, vpc_id: int) -> TenantStack:
        return self._vips.stack_of(vpc_id)

    def bindings(self) -> tuple[Binding, ...]:
        """Return all bindings, including those that are being made."""
        return self.ports.bindings()

    def bound(self) -> Bound:
        """Return what the packet plane's maps should contain: all virtual addresses, and the specs of all
        ports. It may be called from any thread.
        """
        return self._vips.bound()

    async def close(self) -> None:
        """Unregister all bindings."""
        await asyncio.gather(*(binding.unregister() for binding in self.bindings()))

    # Ports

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
        port = binding._port
        async with self.ports.opening(port, binding) as stack:
            info = _extra_info(binding, extra)
            streams = StreamBinding(
                handle,
                limit=limit,
                limits=limits,
                events=self.ports.events_of(port),
                reporter=_reporter(binding, info),
                context=stack.scheduler.with_account(task_context),
            )
            binding._streams = streams
            port.accepted_work = streams._tasks

            # A callback cannot await, so this one only cancels the handlers and collects their tasks.
            cancelled: set[asyncio.Task[None]] = set()
            port.on_close.callback(lambda: cancelled.update(streams.abort()))
            # As the `gate`, `streams` refuses connections above the limits.
            binding.server = await self.ports.open_tcp(
                port, stack, streams.protocol, backlog=limits.backlog, gate=streams, extra=info, **options
            )
            self.ports.program(port)
            port.wait_for_handlers = lambda: streams.wait(cancelled)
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
                watch_handler(protocol)
            return protocol

        binding = ServerBinding(self, spec, _name(spec, name))
        port = binding._port
        async with self.ports.opening(port, binding) as stack:
            limiter = ConnectionLimiter(limits, self.ports.events_of(port))
            options.setdefault("backlog", limits.backlog)
            binding.server = await self.ports.open_tcp(
                port, stack, create_protocol, gate=limiter, extra=_extra_info(binding, extra), **options
            )
            self.ports.program(port)
        return binding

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
        port = binding._port
        async with self.ports.opening(port, binding) as stack:
            info = _extra_info(binding, extra)
            endpoint = DatagramBinding(
                spec,
                handle,
                limits=limits,
                events=self.ports.events_of(port),
                reporter=_reporter(binding, info),
                handle_batch=handle_batch,
            )
            await self.ports.open_udp(
                port, stack, lambda: endpoint, unordered=unordered, extra=info, **options
            )
            port.on_close.callback(endpoint.close)
            self.ports.program(port)
            port.accepted_work = endpoint.accepted_work
            port.wait_for_handlers = endpoint.wait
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
        port = binding._port
        async with self.ports.opening(port, binding) as stack:
            binding.transport, binding.protocol = await self.ports.open_udp(
                port, stack, protocol_factory, extra=_extra_info(binding, extra), **options
            )
            port.on_close.callback(binding.transport.close)
            self.ports.program(port)
        return binding

    # Addresses

    def share_address(self, ip: IPv4Address) -> None:
        """Let several Subnets of one VPC bind the same ports at this address, which is a service's link-local
        address. Each client then reaches the binding of its own Subnet.
        """
        self.ports.shared_addresses.add(ip)

    def add_to_stack(self, vip: Vip) -> Callable[[], None]:
        """Let the VPC's stack answer at an address, without a map entry.

        Return a function that undoes this.
        """
        return self._vips.add_to_stack(vip)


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


def _name(spec: ServiceSpec, name: str) -> str:
    if name:
        return name
    known = spec.service_id in set(ServiceId)
    return ServiceId(spec.service_id).name.lower() if known else f"service-{spec.service_id}"


def _extra_info(binding: Binding, extra: Mapping[str, object] | None) -> dict[str, object]:
    """Return the values for `get_extra_info` of the binding's transports."""
    return {"tenant": binding.spec.tenant, "service": binding.name, "spec": binding.spec, **(extra or {})}


def _reporter(binding: Binding, info: Mapping[str, object]) -> ErrorReporter:
    return ErrorReporter(log, binding.name, binding.spec, vpc=info.get("vpc"), subnet=info.get("subnet"))
