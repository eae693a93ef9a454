"""Decides which virtual addresses and ports a worker gets, and points them at its TAP.

A worker runs third-party code, and requests addresses by message. If the daemon believed it, a worker could
take the address of DNS, of another package or of a Pod, and read their traffic. So each request is checked
against the Subnet's status, which reserves addresses for services by name.

A worker does not repeat a request. One that is refused only for now, because the reservation has not arrived
or another worker holds the address, is therefore kept and granted later.

A change here must keep these rules:

- A third-party worker gets only addresses that the Subnet reserves for its own services, and loses them when
  the reservation ends, whether or not it releases them.
- A conflict has the same winner on each node, in whatever order the requests arrive: the built-in services,
  or else the first worker by name.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from ipaddress import IPv4Address
from typing import Final, NamedTuple

from juneau.model.addressing import service_mac_at
from juneau.model.cluster import ClusterView, Subnet
from juneau.model.ids import ServiceSpec, Vip
from juneau.node.address_table import AddressTable, AddressTaken, AssignmentError, SubnetAddress
from juneau.services.packages import foreign_service_id

log = logging.getLogger(__name__)

_DEFAULT_TAP: Final = 0
"""The value that is used instead of a TAP's ifindex to mean the default TAP, which the built-in services
read.
"""


class _NotReserved(AssignmentError):
    """The Subnet's status does not give the address to one of the worker's services. It may do so later."""


class _Assignment(NamedTuple):
    vip: Vip
    specs: set[ServiceSpec]
    """The ports that services have at this address."""


class AddressAssignments:
    """The addresses and ports of one worker.

    Between `pause` and `finish`, they point to the default TAP, whose stacks refuse connections.
    """

    def __init__(
        self,
        table: AddressTable,
        view: Callable[[], ClusterView],
        worker: str,
        tap: int,
        peers: Sequence[AddressAssignments] = (),
    ) -> None:
        """`worker` is the worker's name, and `tap` the ifindex of its TAP. `peers` has the AddressAssignments
        of all workers, among which conflicts are resolved.
        """
        self.services: frozenset[str] = frozenset()
        """The names of the worker's services. The worker gets only the addresses of these."""
        self.link_local: Mapping[str, IPv4Address] = {}
        """The link-local address that the operator allows each service, in the Subnets where the service
        runs.
        """
        self.is_built_in = False
        """Whether this is the built-in services' worker, which wins each conflict and needs no reservations.
        """
        self.before_move: Callable[[Vip], None] = lambda vip: None
        """A callback that gets a virtual address just before it is pointed to this worker's own TAP. It is
        not called for an address that is taken from another worker.
        """
        self._table = table
        self._view = view
        self._worker = worker
        self._tap = tap
        self._own_tap = tap
        self._assignments: dict[SubnetAddress, _Assignment] = {}
        self._peers = peers
        self._waiting: dict[SubnetAddress, _Assignment] = {}
        """The requests for addresses that another process holds, or that the Subnet has not reserved yet."""
        self._unconfirmed: set[Vip | ServiceSpec] = set()
        """The assignments of an earlier process that the current one has not requested yet."""

    @property
    def specs(self) -> list[ServiceSpec]:
        return [spec for assignment in self._assignments.values() for spec in assignment.specs]

    @property
    def refused(self) -> dict[tuple[str, str], str]:
        """Why each waiting address has not been granted, by Subnet name and address. Requests that were
        refused for good are not included.
        """
        subnets = self._view().subnet_by_vni
        return {
            (subnets[vni].name, str(ip)): self._why_waiting((vni, ip))
            for vni, ip in self._waiting
            if vni in subnets
        }

    def _why_waiting(self, key: SubnetAddress) -> str:
        try:
            self._check(self._waiting[key].vip)
        except AssignmentError as error:
            return str(error)
        return self._clash(key)

    def is_waiting(self, requested: Vip | ServiceSpec) -> bool:
        """Return whether this address or port, which `assign` has refused, is kept to be granted later."""
        if isinstance(requested, ServiceSpec):
            waiting = self._waiting.get((requested.tenant.subnet_id, requested.addr.ip))
            return waiting is not None and requested in waiting.specs
        return (requested.tenant.subnet_id, requested.ip) in self._waiting

    def assign(self, requested: Vip | ServiceSpec) -> None:
        """Assign a virtual address to the worker, or a port of an address that it has.

        Raises AssignmentError if the worker may not have it now. If the address is only not reserved yet
        or held by another worker, the request is also kept, to be granted later.
        """
        self._unconfirmed.discard(requested)
        if isinstance(requested, ServiceSpec):
            self._assign_port(requested)
        else:
            self._assign_address(requested)

    def _assign_port(self, requested: ServiceSpec) -> None:
        key = requested.tenant.subnet_id, requested.addr.ip
        assignment = self._assignments.get(key) or self._waiting.get(key)
        if assignment is None or assignment.vip.tenant != requested.tenant:
            raise AssignmentError(f"{requested.addr}: the address is not assigned")
        if not self.is_built_in and requested.service_id not in map(foreign_service_id, self.services):
            raise AssignmentError(
                f"{requested.addr}: no service of the worker has the id {requested.service_id}"
            )
        if key in self._assignments:
            self._table.add_port(requested._replace(tap=self._tap))
        replaced = {spec for spec in assignment.specs if spec.addr == requested.addr}
        self._unconfirmed -= replaced
        assignment.specs.difference_update(replaced)
        assignment.specs.add(requested)
        if key in self._waiting:
            raise AssignmentError(f"{requested.addr}: the address is not assigned")

    def _assign_address(self, requested: Vip) -> None:
        key = requested.tenant.subnet_id, requested.ip
        known = self._assignments.get(key) or self._waiting.get(key)
        assignment = _Assignment(requested, known.specs if known else set())
        try:
            self._check(requested)
        except _NotReserved:
            self._wait(key, assignment)
            raise
        self._take(key, assignment)

    def _wait(self, key: SubnetAddress, assignment: _Assignment) -> None:
        """Keep a request until the Subnet reserves the address, because the worker does not repeat it. If the
        worker holds the address now, it is released.
        """
        self.unassign(assignment.vip)
        self._waiting[key] = assignment

    @property
    def _precedence(self) -> tuple[bool, str]:
        return not self.is_built_in, self._worker

    def _take(self, key: SubnetAddress, assignment: _Assignment) -> None:
        holder = self._holder(key)
        if holder is not None and holder._precedence > self._precedence:
            holder._waiting[key] = holder._release(key)
        elif holder is None and self._tap != _DEFAULT_TAP:
            self.before_move(assignment.vip._replace(tap=self._tap))
        try:
            self._table.assign(assignment.vip._replace(tap=self._tap), self._worker)
        except AddressTaken:
            self._waiting[key] = assignment
            raise AddressTaken(self._clash(key)) from None
        self._assignments[key] = assignment
        if self._waiting.pop(key, None) is not None:
            for spec in assignment.specs:
                self._table.add_port(spec._replace(tap=self._tap))
        if holder is not None:
            log.error("worker %s: %s", holder._worker, holder._clash(key))

    def _release(self, key: SubnetAddress) -> _Assignment:
        assignment = self._assignments.pop(key)
        for spec in assignment.specs:
            self._table.remove_port(spec)
        self._table.unassign(assignment.vip, self._worker)
        return assignment

    def _holder(self, key: SubnetAddress) -> AddressAssignments | None:
        return next((peer for peer in self._peers if peer is not self and key in peer._assignments), None)

    def _clash(self, key: SubnetAddress) -> str:
        subnet = self._view().subnet_by_vni.get(key[0])
        ip = key[1]
        names = [name for name, address in (subnet.services if subnet else ()) if address == ip]
        holder = self._holder(key)
        owner = "the built-in services" if holder and holder.is_built_in else self._table.owner(key)
        return (
            f"services {' and '.join(names)} ask for {ip}, which belongs to {owner} (choose another offset)"
        )

    def unassign(self, requested: Vip | ServiceSpec) -> None:
        """Release a port, or an address with all its ports, or drop the waiting request for it. A released
        address goes to another worker that waits for it.
        """
        if isinstance(requested, ServiceSpec):
            key = requested.tenant.subnet_id, requested.addr.ip
            if key in self._waiting:
                self._waiting[key].specs.discard(requested)
            elif key in self._assignments and requested in self._assignments[key].specs:
                self._assignments[key].specs.discard(requested)
                self._table.remove_port(requested)
            return
        key = requested.tenant.subnet_id, requested.ip
        if key in self._waiting and self._waiting[key].vip == requested:
            del self._waiting[key]
        elif key in self._assignments and self._assignments[key].vip == requested:
            self._release(key)
            self._pass_on(key)

    def _pass_on(self, key: SubnetAddress) -> None:
        for peer in sorted((p for p in self._peers if key in p._waiting), key=lambda p: p._precedence):
            peer._retry(key)

    def _retry(self, key: SubnetAddress) -> None:
        with suppress(AssignmentError):  # it goes on waiting
            self._check(self._waiting[key].vip)
            self._take(key, self._waiting[key])

    def retry(self, vni: int | None = None) -> None:
        """Assign the waiting addresses that Subnet `vni` now reserves for the worker.

        None means all Subnets.
        """
        if vni is None:
            keys = list(self._waiting)
        else:
            subnet = self._view().subnet_by_vni.get(vni)
            keys = [(vni, ip) for _, ip in self._reserved(subnet)] if subnet else []
        for key in keys:
            if key in self._waiting:
                self._retry(key)

    def _check(self, vip: Vip) -> None:
        view = self._view()
        subnet = view.subnet_by_vni.get(vip.tenant.subnet_id)
        if subnet is None or subnet.vpc not in view.vpcs or view.tenant(subnet) != vip.tenant:
            raise AssignmentError(f"{vip.ip}: there is no Subnet {vip.tenant}")
        if self.is_built_in:
            return
        if not any(name in self.services and ip == vip.ip for name, ip in self._reserved(subnet)):
            names = ", ".join(self.services) or "its services"
            raise _NotReserved(
                f"{vip.ip} of Subnet {subnet.name} is not reserved for {names} (see the Subnet's conditions)"
            )

    def _reserved(self, subnet: Subnet) -> list[tuple[str, IPv4Address]]:
        further = [(name, ip) for name, ip in self.link_local.items() if subnet.address_of(name)]
        return [*subnet.services, *((name, ip) for name, ip in further if ip not in subnet.cidr)]

    def subnet_changed(self, before: Subnet, *, keeps_disabled: bool = False) -> None:
        """Revoke the addresses that a Subnet no longer reserves for the worker, even if the worker does not
        release them. `before` is the Subnet's previous version.

        With `keeps_disabled`, a service that was only disabled keeps its address, so that its open requests
        can finish.
        """
        for _, ip in self._reserved(before):
            assignment = self._assignments.get((before.vni, ip)) or self._waiting.get((before.vni, ip))
            if assignment:
                try:
                    self._check(assignment.vip)
                except _NotReserved:
                    if not (keeps_disabled and self._is_unused(before.vni, ip)):
                        self._wait((before.vni, ip), assignment)
                except AssignmentError:
                    self.unassign(assignment.vip)

    def _is_unused(self, vni: int, ip: IPv4Address) -> bool:
        view = self._view()
        subnet = view.subnet_by_vni[vni]
        is_of_service = any(address == ip for _, address in subnet.services)
        return not is_of_service and (subnet.vpc, ip) not in view.pods_by_vpc_ip

    def move_to(self, tap: int) -> None:
        """Make the TAP with this ifindex the worker's own. Each address moves there when it is requested
        again. Addresses that point to the default TAP, as after `pause`, move at once.
        """
        if self._tap == _DEFAULT_TAP:
            self._point(tap)
        self._tap = tap
        self._own_tap = tap

    def begin(self) -> None:
        """Mark all assignments as unconfirmed and drop the waiting requests, because a new process is about
        to request its addresses. `finish` releases those that stay unconfirmed.
        """
        self._waiting.clear()
        self._unconfirmed = {*(assignment.vip for assignment in self._assignments.values()), *self.specs}

    def finish(self) -> None:
        """Release the assignments that the new process has not requested since `begin`, and point the others
        to the worker's own TAP. This ends a `pause`.
        """
        self._table.stop_refusing(self._worker)
        for requested in self._unconfirmed:
            self.unassign(requested)
        self._unconfirmed = set()
        self._point(self._own_tap)

    def pause(self) -> None:
        """Point the addresses of `services` to the default TAP, whose stacks refuse connections, until
        `finish`. That includes those which no process has requested, and those of Subnets that appear later.

        Call it again after a change of `services` or `link_local`.
        """
        self._point(_DEFAULT_TAP)
        self._table.start_refusing(self._worker, self._addresses_in)

    def _addresses_in(self, subnet: Subnet) -> Iterator[Vip]:
        """Yield the addresses that a Subnet reserves for `services`, with the MACs that a process will
        request, so that the clients' ARP caches stay valid.
        """
        view = self._view()
        for name, ip in self._reserved(subnet):
            in_subnet = subnet.address_of(name)
            if name in self.services and in_subnet and (subnet.vpc, in_subnet) not in view.pods_by_vpc_ip:
                yield Vip(view.tenant(subnet), ip, service_mac_at(subnet, in_subnet), _DEFAULT_TAP)

    def clear(self) -> None:
        self._table.stop_refusing(self._worker)
        self._waiting.clear()
        for assignment in list(self._assignments.values()):
            self.unassign(assignment.vip)

    def _point(self, tap: int) -> None:
        if tap == self._tap:
            return
        self._tap = tap
        for vip, specs in self._assignments.values():
            try:
                self._table.assign(vip._replace(tap=tap), self._worker)
                for spec in specs:
                    self._table.add_port(spec._replace(tap=tap))
            except AssignmentError as error:
                log.error("worker %s: %s", self._worker, error)
