"""A simulated wire between endpoints in one process, in virtual time.

Each direction has its own impairments, for IPv4 and for IPv6. If the same packets are sent with the same
seed, the same ones are lost, delayed, duplicated or corrupted.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Final, Literal, NamedTuple, TypeAlias

from juneau.netstack.impairment import Direction
from juneau.netstack.impairment import Impairment as Impairment
from juneau.netstack.types import MAX_IPV4, Micros, Misuse, TxPacket, format_ip
from juneau.testing.clock import VirtualClock
from juneau.testing.packets import complete_checksum, decode, destination, segment

Receive: TypeAlias = Callable[[bytes, str, bool], None]
"""An endpoint's callback for a packet. Its arguments are the packet, the sender's name, and whether the
checksums need not be verified.
"""

Fate: TypeAlias = Literal["delivered", "lost", "queue_full", "no_route", "down", "duplicated", "corrupted"]

Family: TypeAlias = Literal["ipv4", "ipv6"]


def families(family: Family | None) -> tuple[Family, ...]:
    """Return the address families that an argument `family` selects: None selects both."""
    if family not in (None, "ipv4", "ipv6"):
        raise Misuse(f'family {family!r}: pass "ipv4" or "ipv6", or None for both')
    return ("ipv4", "ipv6") if family is None else (family,)


PERFECT: Final = Impairment()


class Trace(NamedTuple):
    """An entry of `SimulatedWire.log`: one packet and what happened to it. `source` and `target` are names of
    endpoints; `target` is "?" if none has the address. A duplicated packet gets a second entry.
    """

    sent_at: Micros
    source: str
    target: str
    packet: bytes
    fate: Fate


class _Direction(Direction):
    """The state of one (source, target) pair, for one address family."""

    impairment: Impairment | None = None
    """The impairment of this direction, or None if the wire's default applies."""


@dataclass(slots=True)
class _Endpoint:
    receive: Receive
    vpc: str
    addresses: dict[int, str] = field(default_factory=dict)
    """The endpoint's addresses. Each maps to the only node that reaches it, or to "" if all nodes do."""


class SimulatedWire:
    """Joins any number of endpoints; a packet goes to the one that owns its destination address.

    Endpoints of different VPCs may have the same address, and never receive packets from each other.
    """

    def __init__(self, clock: VirtualClock, *, seed: int = 0, impairment: Impairment = PERFECT) -> None:
        self.clock = clock
        self.impairment = impairment
        self.log: list[Trace] | None = None
        """A record of every packet, or None for no record. Assign a list to begin recording."""
        self.fates: dict[Fate, int] = {}
        """The number of packets sent so far, by what the wire did with them, such as "delivered", "lost" or
        "no_route". A duplicated packet also counts as "duplicated".
        """
        self.nodes: dict[str, str] = {}
        """The name of each endpoint's node, by the endpoint's name, for the endpoints that are on a node. It
        decides which addresses they reach of those that `add_address` has limited to one node.
        """
        self.most_pieces = 0
        """The most pieces into which the impairment `split` cuts one packet, or 0 for no limit. With a limit,
        the pieces of a large packet are larger than `split`.
        """
        self.trusts_senders = False
        """Whether receivers verify the TCP and UDP checksums only of packets that the wire has corrupted."""
        self._intercept: Callable[[str, str, bytes, Callable[[bytes], None]], None] | None = None
        """A function that gets each packet in place of its target, for the fuzzer's faults. Its arguments are
        the names of the source and the target, the packet, and a function that delivers a packet.
        """
        self._seed = seed
        self._endpoints: dict[str, _Endpoint] = {}
        self._owner: dict[tuple[str, int, str], str] = {}
        """The name of the endpoint that owns an address, by VPC, address and node. The node is "" for an
        address that all nodes reach.
        """
        self._directions: dict[tuple[str, str, Family], _Direction] = {}

    def attach(self, name: str, receive: Receive, *, vpc: str = "") -> None:
        if name in self._endpoints:
            raise Misuse(f"attach {name} to the wire: the name is in use")
        self._endpoints[name] = _Endpoint(receive, vpc)

    def detach(self, name: str) -> None:
        """Remove an endpoint and free its addresses, as if it crashed. Packets in flight to it are lost,
        unless the name is attached again before they arrive.
        """
        endpoint = self._endpoints.pop(name)
        for ip, node in endpoint.addresses.items():
            del self._owner[endpoint.vpc, ip, node]

    def add_address(self, name: str, ip: int, *, node: str = "") -> None:
        """Give an address to the endpoint `name`.

        With `node`, only the endpoints on that node reach the address, and other nodes may have it too.
        """
        endpoint = self._endpoints[name]
        owner = self._owner.setdefault((endpoint.vpc, ip, node), name)
        if owner != name:
            raise Misuse(f"add {format_ip(ip)} to {name}: {owner} already has it")
        endpoint.addresses[ip] = node

    def remove_address(self, name: str, ip: int) -> None:
        endpoint = self._endpoints[name]
        del self._owner[endpoint.vpc, ip, endpoint.addresses.pop(ip)]

    def impair(
        self, impairment: Impairment | None, *, source: str, target: str, family: Family | None = None
    ) -> None:
        """Set the impairments of one direction, for one address family or both; None restores the default.

        Packets that were already sent are not affected.
        """
        for each in families(family):
            self._direction(source, target, each).impairment = impairment

    def partition(self, one: str, other: str) -> None:
        for source, target in ((one, other), (other, one)):
            self.impair(Impairment(down=True), source=source, target=target)

    def heal(self, one: str, other: str) -> None:
        for source, target in ((one, other), (other, one)):
            self.impair(None, source=source, target=target)

    def send_tx(self, source: str, packet: TxPacket, *, cut: bool = False) -> None:
        """Send a packet that a stack returned.

        With `cut`, a GSO packet (one large TCP packet) is cut into segments, as a network card does.
        """
        if cut and packet.gso_size:
            for piece in segment(packet):
                self.send_tx(source, piece)
        else:
            self.send(source, packet.to_bytes(), partial=packet if packet.csum_start else None)

    def send(self, source: str, packet: bytes, *, partial: TxPacket | None = None) -> None:
        """Send one IP packet. If its checksum is incomplete, `partial` says where the checksum field is."""
        ip = destination(packet)
        vpc = self._endpoints[source].vpc
        target = self._owner.get((vpc, ip, "")) or self._owner.get((vpc, ip, self.nodes.get(source, "")))
        if target is None:
            self._record(source, "?", packet, "no_route")
            return

        family: Family = "ipv6" if ip > MAX_IPV4 else "ipv4"
        direction = self._directions.get((source, target, family)) or self._direction(source, target, family)
        impairment = direction.impairment or self.impairment
        if impairment.split and (pieces := _split(packet, impairment.split, self.most_pieces)):
            for piece in pieces:
                self._transmit(direction, impairment, source, target, piece.to_bytes(), None)
        else:
            self._transmit(direction, impairment, source, target, packet, partial)

    def _transmit(
        self,
        direction: _Direction,
        impairment: Impairment,
        source: str,
        target: str,
        packet: bytes,
        partial: TxPacket | None,
    ) -> None:
        clock = self.clock
        size = len(packet)
        fate: Fate = direction.fate(impairment, size, clock.now)
        if fate != "delivered":
            self._record(source, target, packet, fate)
            return

        csum_ok = partial is not None or self.trusts_senders
        if direction.random.random() < impairment.corrupt:
            packet = direction.flip_bit(complete_checksum(packet, partial))
            csum_ok = False
            fate = "corrupted"
        self._record(source, target, packet, fate)

        arrive = functools.partial(self._arrive, source, target, packet, csum_ok)
        if direction.random.random() < impairment.duplicate:
            self._record(source, target, packet, "duplicated")
            clock.call_at(direction.arrival(impairment, size, clock.now), arrive)
        clock.call_at(direction.arrival(impairment, size, clock.now), arrive)
        if impairment.bandwidth:
            self._share_bandwidth(direction, source, target, impairment.bandwidth)

    def _share_bandwidth(self, used: _Direction, source: str, target: str, bandwidth: int) -> None:
        """Let the packets of the other family queue behind those of `used`, if it has the same bandwidth."""
        for family in families(None):
            sharing = self._direction(source, target, family)
            if (sharing.impairment or self.impairment).bandwidth == bandwidth:
                sharing.free_at = max(sharing.free_at, used.free_at)

    def _arrive(self, source: str, target: str, packet: bytes, csum_ok: bool) -> None:
        if self._intercept is None:
            self._deliver(source, target, csum_ok, packet)
        else:
            self._intercept(source, target, packet, functools.partial(self._deliver, source, target, csum_ok))

    def _deliver(self, source: str, target: str, csum_ok: bool, packet: bytes) -> None:
        if target in self._endpoints:
            self._endpoints[target].receive(packet, source, csum_ok)

    def _direction(self, source: str, target: str, family: Family) -> _Direction:
        direction = self._directions.get((source, target, family))
        if direction is None:
            suffix = "/ipv6" if family == "ipv6" else ""
            direction = _Direction(Random(f"{self._seed}/{source}/{target}{suffix}"))
            self._directions[source, target, family] = direction
        return direction

    def _record(self, source: str, target: str, packet: bytes, fate: Fate) -> None:
        self.fates[fate] = self.fates.get(fate, 0) + 1
        if self.log is not None:
            self.log.append(Trace(self.clock.now, source, target, packet, fate))


def _split(packet: bytes, size: int, most_pieces: int) -> list[TxPacket]:
    """Cut an IP packet with a TCP segment into complete packets with up to `size` bytes of data each. Return
    [] if it has no more data than that, or is not TCP. Unless `most_pieces` is 0, raise `size` as far as
    that limit needs.
    """
    try:
        tcp = decode(packet).tcp
    except ValueError:
        return []
    if tcp is None or len(tcp.payload) <= size:
        return []
    if most_pieces:
        size = max(size, math.ceil(len(tcp.payload) / most_pieces))
    return segment(TxPacket("", packet[: -len(tcp.payload)], (tcp.payload,), gso_size=size))
