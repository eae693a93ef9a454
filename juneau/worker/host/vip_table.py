"""The virtual addresses (VIPs) of one process, and its entries in the packet plane's BPF maps.

Several services and ports can share one address, so the table counts the users of each. Every write to the
maps goes through this table, and `VipMaps` says what such a write does in each kind of process.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from ipaddress import IPv4Address
from typing import Any, NamedTuple, Protocol

from juneau.model.ids import Bound, ServiceSpec, Vip
from juneau.model.ids import Protocol as IpProtocol
from juneau.netstack.aio.io_scheduler import Scheduler


class VipMaps(Protocol):
    """Where a registry writes its virtual addresses (`add_vip`), so that ARP is answered, and the ports at
    them (`bind_service`), so that their packets arrive. Every call is quick and may raise.

    A process of services may not write BPF maps, so each call sends a request to the node daemon, which
    checks it and writes the entry. The test kit and `serve --local` have no maps at all.
    """

    def bind_service(self, spec: ServiceSpec, /) -> None: ...
    def unbind_service(self, spec: ServiceSpec, /) -> None: ...
    def add_vip(self, vip: Vip, /) -> None: ...
    def remove_vip(self, vip: Vip, /) -> None: ...


class TenantStack(Protocol):
    """The part of a VPC's `AsyncStack` that the registry uses."""

    scheduler: Scheduler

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
    """Another service is bound to the same address and port."""


class BindingKey(NamedTuple):
    """Identifies a binding by Subnet id, IP address, port and protocol. The BPF map `virtual_service_map` has
    the same key.
    """

    subnet_id: int
    ip: IPv4Address
    port: int
    proto: IpProtocol


def key_of(spec: ServiceSpec) -> BindingKey:
    return BindingKey(spec.tenant.subnet_id, spec.addr.ip, spec.addr.port, spec.addr.proto)


@dataclass(slots=True)
class _HeldVip:
    """A virtual address and how many bindings use it."""

    vip: Vip
    holders: int = 0
    undo: ExitStack = field(default_factory=ExitStack)


class VipTable:
    def __init__(self, maps: VipMaps, stacks: Callable[[int], TenantStack]) -> None:
        self.stack_of = stacks
        """Returns a VPC's stack by its id."""
        self._maps = maps
        self._vips: dict[tuple[int, IPv4Address], _HeldVip] = {}  # by Subnet id and address
        self._in_stack: Counter[tuple[int, IPv4Address]] = Counter()  # use counts, by VPC id and address
        self._programmed: dict[BindingKey, ServiceSpec] = {}
        """The ports that are, or are about to be, in the maps."""

    def bound(self) -> Bound:
        # Each copy is atomic, so another thread sees no dictionary that changes during the iteration.
        held = list(self._vips.values())
        services = list(self._programmed.values())
        return Bound(tuple(entry.vip for entry in held), tuple(services))

    # Ports

    def program(self, spec: ServiceSpec) -> None:
        """Add a port to the maps. If this raises, the caller must call `unprogram`."""
        self._programmed[key_of(spec)] = spec
        self._maps.bind_service(spec)

    def unprogram(self, spec: ServiceSpec) -> None:
        if self._programmed.pop(key_of(spec), None) is not None:
            self._maps.unbind_service(spec)

    # Addresses at which this process answers

    def hold(self, vip: Vip) -> None:
        """Add a user of a virtual address; the first one adds it to the stack and the maps. Raises
        ValueError if the address is in use with another MAC.
        """
        key = vip.tenant.subnet_id, vip.ip
        held = self._vips.get(key)
        if held is None:
            held = _HeldVip(vip)
            self._vips[key] = held
        elif held.vip.mac != vip.mac:
            raise ValueError(f"{vip.ip} has the MAC {held.vip.mac} already, not {vip.mac}")

        held.holders += 1
        if held.holders == 1:
            try:
                self._bring_up(held)
            except BaseException:
                self.release(vip)
                raise

    def release(self, vip: Vip) -> None:
        """Remove a user of a virtual address; the last one removes the address."""
        held = self._vips[vip.tenant.subnet_id, vip.ip]
        held.holders -= 1
        if not held.holders:
            del self._vips[vip.tenant.subnet_id, vip.ip]
            held.undo.close()

    def _bring_up(self, held: _HeldVip) -> None:
        remove_from_stack = self.add_to_stack(held.vip)
        held.undo.callback(remove_from_stack)

        self._maps.add_vip(held.vip)
        held.undo.callback(self._maps.remove_vip, held.vip)

    def add_to_stack(self, vip: Vip) -> Callable[[], None]:
        """Let the VPC's stack answer at an address, without a map entry.

        Return a function that undoes this.
        """
        stack = self.stack_of(vip.tenant.vpc_id)
        address = vip.tenant.vpc_id, vip.ip
        self._in_stack[address] += 1  # another Subnet of the VPC may have the same address for a moment
        stack.add_address(int(vip.ip))
        return lambda: self._leave_stack(stack, address)

    def _leave_stack(self, stack: TenantStack, address: tuple[int, IPv4Address]) -> None:
        self._in_stack[address] -= 1
        if not self._in_stack[address]:
            del self._in_stack[address]
            stack.remove_address(int(address[1]))
