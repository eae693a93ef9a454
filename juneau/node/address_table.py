"""The node daemon's table of virtual addresses and their ports, which it writes to the BPF maps.

An address is in the maps for one of three reasons. If several apply, the first one decides its entry:

1. It is a Subnet's gateway, at which the process of the built-in services answers pings.
2. It is assigned to a worker.
3. It is reserved for a service that has no worker. It then points to the default TAP, whose stacks refuse
   connections. Without an entry, ARP would get no reply, and clients would wait for a timeout.

Use the table on one event loop only.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable
from ipaddress import IPv4Address
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from juneau.model.cluster import ClusterView, Subnet
from juneau.model.ids import Bound, ServiceSpec, Vip, VirtualAddr
from juneau.packetplane import PlaneError

if TYPE_CHECKING:
    from juneau.packetplane.plane import PacketPlane

log = logging.getLogger(__name__)

SubnetAddress: TypeAlias = tuple[int, IPv4Address]
"""A Subnet's id and an address in that Subnet."""


class AssignmentError(Exception):
    """A worker does not get an address or a port."""


class AddressTaken(AssignmentError):
    """The address belongs to another worker, or is a gateway's."""


class _Assigned(NamedTuple):
    vip: Vip
    worker: str


class AddressTable:
    def __init__(self, plane: PacketPlane, view: Callable[[], ClusterView]) -> None:
        self.gateways: dict[int, Vip] = {}
        """The gateway address of each Subnet that the node uses, by Subnet id."""
        self._plane = plane
        self._view = view
        self._assigned: dict[SubnetAddress, _Assigned] = {}
        self._ports: dict[tuple[int, VirtualAddr], ServiceSpec] = {}  # by Subnet id and address

        self._reservations: dict[str, Callable[[Subnet], Iterable[Vip]]] = {}
        """For each worker that does not serve, a function that returns its addresses in a Subnet."""
        self._refused: dict[SubnetAddress, Vip] = {}
        self._refused_by_subnet: dict[str, set[Vip]] = {}

    def bound(self) -> Bound:
        """Return the addresses and ports that the maps should contain. Any thread may call this."""
        # Each copy is atomic, so another thread sees no dictionary that changes during the iteration.
        vips = self._refused.copy()
        vips |= {key: assigned.vip for key, assigned in self._assigned.copy().items()}
        vips |= {_key(vip): vip for vip in list(self.gateways.values())}
        return Bound(tuple(vips.values()), tuple(self._ports.copy().values()))

    def _is_gateway(self, key: SubnetAddress) -> bool:
        gateway = self.gateways.get(key[0])
        return gateway is not None and gateway.ip == key[1]

    def _erase(self, vip: Vip) -> None:
        """Remove the map entries of an address, and write those of the next reason that applies to it."""
        self._plane.remove_vip(vip)

        key = _key(vip)
        if self._is_gateway(key):
            self._plane.add_vip(self.gateways[key[0]])
        elif key in self._assigned:
            self._plane.add_vip(self._assigned[key].vip)
        elif key in self._refused:
            self._plane.add_vip(self._refused[key])

    # Gateways

    def set_gateway(self, vip: Vip) -> None:
        """Add a Subnet's gateway address, in place of its earlier one. Raises PlaneError."""
        subnet_id = vip.tenant.subnet_id
        if self.gateways.get(subnet_id) == vip:
            return

        self.remove_gateway(subnet_id)
        self.gateways[subnet_id] = vip
        try:
            self._plane.add_vip(vip)
        except PlaneError:
            del self.gateways[subnet_id]
            raise

    def remove_gateway(self, subnet_id: int) -> None:
        vip = self.gateways.pop(subnet_id, None)
        if vip is not None:
            self._erase(vip)

    # The addresses and ports of workers

    def assign(self, vip: Vip, worker: str) -> None:
        """Give an address to the worker that reads the TAP `vip.tap`. A later call may change the TAP.

        Raises AddressTaken, or AssignmentError if the maps cannot be written.
        """
        key = _key(vip)
        earlier = self._assigned.get(key)
        if self._is_gateway(key) or (earlier is not None and earlier.worker != worker):
            raise AddressTaken(f"{vip.ip} belongs to {self.owner(key)} (choose another offset)")

        self._assigned[key] = _Assigned(vip, worker)
        try:
            self._plane.add_vip(vip)
        except PlaneError as error:
            self.unassign(vip, worker)
            raise AssignmentError(str(error)) from error

    def unassign(self, vip: Vip, worker: str) -> None:
        """Take an address from `worker`. Do nothing if that worker does not have it."""
        assigned = self._assigned.get(_key(vip))
        if assigned is not None and assigned.worker == worker:
            del self._assigned[_key(vip)]
            self._erase(vip)

    def owner(self, key: SubnetAddress) -> str:
        """Return who has an address that is taken, as text for messages."""
        assigned = self._assigned.get(key)
        return "the gateway" if assigned is None else f"the worker {assigned.worker}"

    def add_port(self, spec: ServiceSpec) -> None:
        """Add a port of an assigned address, so that its flows are attributed to its service. Raises
        AssignmentError if the map cannot be written.
        """
        self._ports[spec.tenant.subnet_id, spec.addr] = spec
        try:
            self._plane.bind_service(spec)
        except PlaneError as error:
            self.remove_port(spec)
            raise AssignmentError(str(error)) from error

    def remove_port(self, spec: ServiceSpec) -> None:
        if self._ports.pop((spec.tenant.subnet_id, spec.addr), None) is not None:
            self._plane.unbind_service(spec)

    # The addresses of services without a worker

    def start_refusing(self, worker: str, addresses_in: Callable[[Subnet], Iterable[Vip]]) -> None:
        """Refuse clients at the addresses that `addresses_in` returns for each Subnet of a used VPC, now and
        after each `update_refused`, unless the address is assigned.
        """
        self._reservations[worker] = addresses_in
        self.update_refused()

    def stop_refusing(self, worker: str) -> None:
        if self._reservations.pop(worker, None) is not None:
            self.update_refused()

    def update_refused(self, subnets: Collection[str] | None = None) -> None:
        """Make the refused addresses of these Subnets, or of all for None, match the view.

        An address that finds a map full is logged, and tried again by the next update of its Subnet.
        """
        if not self._reservations and not self._refused_by_subnet:
            return
        if subnets is None:
            subnets = {*self._view().subnets, *self._refused_by_subnet}
        wanted = {name: self._reserved_in(name) for name in subnets}

        # Removals come first, because a new Subnet may have the id and the addresses of a deleted one.
        for name, vips in wanted.items():
            for vip in self._refused_by_subnet.pop(name, set()) - vips:
                self._remove_refused(vip)

        errors: list[PlaneError] = []
        for name, vips in wanted.items():
            if vips:
                self._refused_by_subnet[name] = vips
            for vip in vips:
                try:
                    self._add_refused(vip)
                except PlaneError as error:
                    errors.append(error)
        if errors:
            log.error("refuse the clients of %d addresses without a worker: %s", len(errors), errors[0])

    def _reserved_in(self, name: str) -> set[Vip]:
        view = self._view()
        subnet = view.subnets.get(name)
        if subnet is None or subnet.vpc not in view.vpcs or not view.uses(subnet.vpc):
            return set()
        return {vip for addresses_in in self._reservations.values() for vip in addresses_in(subnet)}

    def _add_refused(self, vip: Vip) -> None:
        key = _key(vip)
        if self._refused.get(key) == vip:
            return

        self._refused[key] = vip
        if key not in self._assigned and not self._is_gateway(key):
            try:
                self._plane.add_vip(vip)
            except PlaneError:
                self._remove_refused(vip)
                raise

    def _remove_refused(self, vip: Vip) -> None:
        key = _key(vip)
        if self._refused.get(key) == vip:
            del self._refused[key]
            if key not in self._assigned and not self._is_gateway(key):
                self._plane.remove_vip(vip)

    def forget_refused(self) -> None:
        """Write no entry for a refused address any more, because the packet plane closes. The processes of
        services may outlive it, and release their addresses later.
        """
        self._reservations.clear()
        self._refused.clear()
        self._refused_by_subnet.clear()


def _key(vip: Vip) -> SubnetAddress:
    return vip.tenant.subnet_id, vip.ip
