"""The virtual addresses at which one worker answers."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from ipaddress import IPv4Address
from typing import Final, NamedTuple, TypeAlias

from juneau.model.cluster import ClusterView, Subnet
from juneau.model.ids import ServiceSpec, Vip
from juneau.services.framework import FIRST_FOREIGN_ID
from juneau.services.runtime.registry import AlreadyBound, BindError, Registry

log = logging.getLogger(__name__)

_NODE_DAEMON: Final = 0
"""The TAP of the node daemon."""
_Place: TypeAlias = tuple[int, IPv4Address]
"""Subnet id and address."""


class _Loan(NamedTuple):
    vip: Vip
    specs: set[ServiceSpec]
    """The ports of the services there."""


class Loans:
    """While the worker is away for long, the node daemon answers instead: it refuses all connections."""

    def __init__(
        self,
        registry: Registry,
        view: Callable[[], ClusterView],
        borrower: str,
        tap: int,
        peers: Sequence[Loans] = (),
    ) -> None:
        """`peers`: those of all workers. Of several that ask for an address, the first by name gets it."""
        self.services: frozenset[str] = frozenset()
        """The names of the worker's services. It gets their addresses only."""
        self._registry, self._view, self._borrower = registry, view, borrower
        self._tap = self._own_tap = tap
        self._loans: dict[_Place, _Loan] = {}
        self._peers = peers
        self._waiting: dict[_Place, _Loan] = {}
        """What the worker has asked for, and another process has."""
        self._unconfirmed: set[Vip | ServiceSpec] = set()
        """Those of an earlier process that the current one has not asked for."""

    @property
    def specs(self) -> list[ServiceSpec]:
        return [spec for loan in self._loans.values() for spec in loan.specs]

    @property
    def refused(self) -> dict[tuple[str, str], str]:
        """Why the worker does not have addresses that it has asked for, by Subnet and address."""
        subnets = self._view().subnet_by_vni
        return {
            (subnets[vni].name, str(ip)): self._clash((vni, ip))
            for vni, ip in self._waiting
            if vni in subnets
        }

    def lend(self, asked: Vip | ServiceSpec) -> None:
        """Lend an address, or a port of a lent one. Raises BindError if the worker may not have it."""
        self._unconfirmed.discard(asked)
        if isinstance(asked, ServiceSpec):
            place = asked.tenant.subnet_id, asked.addr.ip
            loan = self._loans.get(place) or self._waiting.get(place)
            if loan is None or loan.vip.tenant != asked.tenant:
                raise BindError(f"{asked.addr}: the address is not lent")
            if asked.service_id < FIRST_FOREIGN_ID:
                raise BindError(f"service id {asked.service_id}, allowed {FIRST_FOREIGN_ID} and up")
            if place in self._loans:
                self._registry.program(asked._replace(tap=self._tap))
            replaced = {spec for spec in loan.specs if spec.addr == asked.addr}
            self._unconfirmed -= replaced
            loan.specs.difference_update(replaced)
            loan.specs.add(asked)
            if place in self._waiting:
                raise BindError(f"{asked.addr}: the address is not lent")
        else:
            self._check(asked)
            place = asked.tenant.subnet_id, asked.ip
            known = self._loans.get(place) or self._waiting.get(place)
            self._take(place, _Loan(asked, known.specs if known else set()))

    def _take(self, place: _Place, loan: _Loan) -> None:
        holder = self._holder(place)
        if holder is not None and holder._borrower > self._borrower:
            holder._waiting[place] = holder._release(place)
        try:
            self._registry.lend(loan.vip._replace(tap=self._tap), self._borrower)
        except AlreadyBound:
            self._waiting[place] = loan
            raise AlreadyBound(self._clash(place)) from None
        self._loans[place] = loan
        if self._waiting.pop(place, None) is not None:
            for spec in loan.specs:
                self._registry.program(spec._replace(tap=self._tap))
        if holder is not None:
            log.error("worker %s: %s", holder._borrower, holder._clash(place))

    def _release(self, place: _Place) -> _Loan:
        loan = self._loans.pop(place)
        for spec in loan.specs:
            self._registry.unprogram(spec)
        self._registry.take_back(loan.vip, self._borrower)
        return loan

    def _holder(self, place: _Place) -> Loans | None:
        return next((peer for peer in self._peers if peer is not self and place in peer._loans), None)

    def _clash(self, place: _Place) -> str:
        subnet, ip = self._view().subnet_by_vni.get(place[0]), place[1]
        names = [name for name, address in (subnet.services if subnet else ()) if address == ip]
        owner = self._registry.owner(*place)
        return (
            f"services {' and '.join(names)} ask for {ip}, which belongs to {owner} (choose another offset)"
        )

    def take_back(self, asked: Vip | ServiceSpec) -> None:
        """Idempotent. An address is taken back with its ports."""
        if isinstance(asked, ServiceSpec):
            place = asked.tenant.subnet_id, asked.addr.ip
            if place in self._waiting:
                self._waiting[place].specs.discard(asked)
            elif place in self._loans and asked in self._loans[place].specs:
                self._loans[place].specs.discard(asked)
                self._registry.unprogram(asked)
            return
        place = asked.tenant.subnet_id, asked.ip
        if place in self._waiting and self._waiting[place].vip == asked:
            del self._waiting[place]
        elif place in self._loans and self._loans[place].vip == asked:
            self._release(place)
            self._pass_on(place)

    def _pass_on(self, place: _Place) -> None:
        for peer in sorted((p for p in self._peers if place in p._waiting), key=lambda p: p._borrower):
            with suppress(BindError):  # it may be about to lose its right too
                peer._check(peer._waiting[place].vip)
                peer._take(place, peer._waiting[place])

    def _check(self, vip: Vip) -> None:
        view = self._view()
        subnet = view.subnet_by_vni.get(vip.tenant.subnet_id)
        if subnet is None or subnet.vpc not in view.vpcs or view.tenant(subnet) != vip.tenant:
            raise BindError(f"{vip.ip}: there is no Subnet {vip.tenant}")
        if not any(name in self.services and ip == vip.ip for name, ip in subnet.services):
            names = ", ".join(self.services) or "its services"
            raise BindError(f"{vip.ip} of Subnet {subnet.name} is not reserved for {names}")

    def subnet_changed(self, before: Subnet) -> None:
        """Take back what the worker may not have any more, even if it does not give it back."""
        for _, ip in before.services:
            if loan := self._loans.get((before.vni, ip)) or self._waiting.get((before.vni, ip)):
                try:
                    self._check(loan.vip)
                except BindError:
                    self.take_back(loan.vip)

    def begin(self) -> None:
        """A new process starts: it asks for its addresses again."""
        self._waiting.clear()
        self._unconfirmed = {*(loan.vip for loan in self._loans.values()), *self.specs}

    def finish(self) -> None:
        """The new process has asked for all that it needs."""
        for asked in self._unconfirmed:
            self.take_back(asked)
        self._unconfirmed = set()
        self._point(self._own_tap)

    def pause(self) -> None:
        """The worker does not answer for now."""
        self._point(_NODE_DAEMON)

    def clear(self) -> None:
        self._waiting.clear()
        for loan in list(self._loans.values()):
            self.take_back(loan.vip)

    def _point(self, tap: int) -> None:
        if tap == self._tap:
            return
        self._tap = tap
        for vip, specs in self._loans.values():
            try:
                self._registry.lend(vip._replace(tap=tap), self._borrower)
                for spec in specs:
                    self._registry.program(spec._replace(tap=tap))
            except BindError as error:
                log.error("worker %s: %s", self._borrower, error)
