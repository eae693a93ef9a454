"""Ports at an address that all Subnets of a VPC have: the link-local address of a service.

A VPC has one stack, which can bind an address and port only once. But each Subnet has a binding of its own,
with its settings, limits and counters. So one listener or socket passes each connection or datagram to the
binding of the Subnet that the client's interface is in.

In BPF, the address is an ordinary virtual address of each Subnet. DNAT to the Subnet's own address would need
state for each flow.

Cloud SDKs trust whatever answers at their metadata address, so neither a package nor a tenant can claim a
link-local address. The operator assigns it, with a flag of the node daemon and the webhook. It is not a field
of a resource, so a rollback leaves nothing behind.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any

from juneau.model.ids import ServiceSpec, VirtualAddr
from juneau.netstack.aio.server import Server, ServerOptions, endpoint_of
from juneau.netstack.aio.tls import TlsTimeouts
from juneau.netstack.tcp import TcpConnection


class SharedPorts:
    """The shared ports of all VPCs. Each is open while at least one Subnet has a binding there."""

    def __init__(self) -> None:
        self._ports: dict[tuple[object, VirtualAddr], Any] = {}

    async def create_server(
        self, stack: Any, spec: ServiceSpec, undo: ExitStack, factory: Callable[[], Any], **options: Any
    ) -> Any:
        """Return a TCP server that gets the connections to `spec.addr` from the Subnet of `spec`. The first
        Subnet opens the shared port. Closing `undo` removes this server, and closes the port if no other
        Subnet uses it.
        """
        server = await stack.create_server(factory, (), **options)  # without a listener of its own
        undo.callback(server.close)
        if (stack, spec.addr) not in self._ports:
            self._ports[stack, spec.addr] = _TcpPort(server, spec.addr, options["backlog"])
        self._join(stack, spec, undo, server)
        return server

    async def create_datagram_endpoint(
        self, stack: Any, spec: ServiceSpec, undo: ExitStack, factory: Callable[[], Any], **options: Any
    ) -> tuple[Any, Any]:
        """Return a transport and a protocol for the datagrams to `spec.addr` from the Subnet of `spec`. The
        first Subnet opens the shared port. Closing `undo` removes this Subnet, and closes the port if no
        other uses it.
        """
        protocol = factory()
        extra = options.pop("extra")
        if (stack, spec.addr) not in self._ports:
            local = str(spec.addr.ip), spec.addr.port
            _, port = await stack.create_datagram_endpoint(_UdpPort, local, **options)
            self._ports[stack, spec.addr] = port
        transport = _SubnetTransport(self._ports[stack, spec.addr].transport, protocol, extra)
        self._join(stack, spec, undo, transport)
        protocol.connection_made(transport)
        return transport, protocol

    def _join(self, stack: object, spec: ServiceSpec, undo: ExitStack, member: object) -> None:
        self._ports[stack, spec.addr].by_subnet[spec.tenant.subnet_id] = member
        undo.callback(self._leave, stack, spec)

    def _leave(self, stack: object, spec: ServiceSpec) -> None:
        by_subnet = self._ports[stack, spec.addr].by_subnet
        del by_subnet[spec.tenant.subnet_id]
        if not by_subnet:
            self._ports.pop((stack, spec.addr)).close()


class _TcpPort(Server):
    def __init__(self, first: Server, addr: VirtualAddr, backlog: int) -> None:
        options = ServerOptions(asyncio.Protocol, None, TlsTimeouts(), backlog, {}, None)
        super().__init__(first.driver, [endpoint_of(addr.ip, addr.port)], options)
        self.by_subnet: dict[int, Server] = {}
        self.listen()

    def connect(self, conn: TcpConnection) -> None:
        server = self.by_subnet.get(getattr(conn.path, "subnet_id", 0))
        if server is not None and server.is_serving():
            server.connect(conn)
        else:
            conn.abort(self.driver.clock())
            self.driver.wake()


class _UdpPort(asyncio.DatagramProtocol):
    def __init__(self) -> None:
        self.by_subnet: dict[int, _SubnetTransport] = {}
        self.transport: Any = None
        self.sender: Any = None
        """The protocol of the Subnet that has called `sendto` last. It gets the errors, which `sendto`
        reports before it returns.
        """

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        member = self.by_subnet.get(getattr(self.transport.last_path, "subnet_id", 0))
        if member is not None and not member.is_closing():
            member.get_protocol().datagram_received(data, addr)

    def error_received(self, exc: Exception) -> None:
        self.sender.error_received(exc)

    def close(self) -> None:
        self.transport.close()


class _SubnetTransport(asyncio.DatagramTransport):
    """The datagram transport that one Subnet's binding gets for a shared UDP port. Closing it leaves the
    shared socket open.
    """

    def __init__(self, shared: Any, protocol: Any, extra: Mapping[str, object]) -> None:
        super().__init__({name: shared.get_extra_info(name) for name in ("sockname", "socket")} | {**extra})
        self._shared = shared
        self._protocol = protocol
        self._is_closing = False

    @property
    def last_path(self) -> object:
        return self._shared.last_path

    def get_protocol(self) -> Any:
        return self._protocol

    def get_write_buffer_size(self) -> int:
        return 0

    def sendto(self, data: Any, addr: Any = None) -> None:
        if not self.is_closing():
            self._shared.get_protocol().sender = self._protocol
            self._shared.sendto(data, addr)

    def is_closing(self) -> bool:
        return self._is_closing or self._shared.is_closing()

    def close(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            asyncio.get_running_loop().call_soon(self._protocol.connection_lost, None)

    abort = close
