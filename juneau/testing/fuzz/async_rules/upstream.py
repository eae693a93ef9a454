"""The faults between a server and its upstream servers that must look into each packet.

A fault of a link hits whole packets, and one packet may hold a whole answer. But a cache has its bugs in the
middle of a download. So this module takes each packet just before it arrives, and counts the packets with
data on the connections that the server has opened. In the planned packet, it holds up or ends that answer.

A place is a packet and a byte in it, because an answer's size is unknown when the fault is drawn. A number of
bytes alone would seldom fall into the short body of an HTTP answer.

It ends only a connection on which more was to come, and no idle one. The server can thus notice each such
fault in the rule that it belongs to, and no error answer in a later rule needs an excuse.

The fault "loss" is here too, because it must spare datagrams, which nothing may repeat.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import functools
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from juneau.netstack.tcp import TcpConnection, output, transitions
from juneau.netstack.types import SECOND, CloseReason, FourTuple
from juneau.testing import packets
from juneau.testing.fuzz.async_rules.excuses import Excuses, is_held
from juneau.testing.fuzz.machine_run import LOSS_S
from juneau.testing.network import Host, Network

HOLD_S: Final = 0.1
"""The virtual seconds for which the rest of an answer is held up. TCP repeats nothing within that time."""
_FIN: Final = packets.flag_bits("F")
_SYN: Final = packets.flag_bits("S")


class Cut(enum.Enum):
    """What happens at a byte of an answer."""

    HOLD = enum.auto()
    RESET = enum.auto()
    FIN = enum.auto()


class Place(NamedTuple):
    packet: int
    """The index of the packet, among those with data or a FIN."""
    after_bytes: int
    """The number of its bytes that arrive, modulo its size."""


class UpstreamPackets:
    def __init__(self, net: Network, servers: Callable[[], list[Host]], excuses: Excuses) -> None:
        self._net = net
        self._servers = servers
        self._excuses = excuses
        self._planned_cuts: dict[Cut, Place] = {}
        self._planned_loss: set[tuple[str, str]] = set()
        self._cuts: dict[Cut, Place] = {}
        """The cuts that are still to come in the running rule."""
        self._packets_counted = 0
        self._lossy: set[tuple[str, str]] = set()
        """The names of the source and the target of each direction that loses its TCP packets now."""
        self._held: dict[TcpConnection, list[Callable[[], None]]] = {}
        """The connections whose packets must wait, each with a function for each packet that delivers it."""
        self._ended: set[TcpConnection] = set()
        """The connections whose upstream end is gone."""
        self.hold_begun: asyncio.Future[None] | None = None
        """A future for the moment at which an answer is held up, if the running rule has that fault."""
        net.wire._intercept = self._intercept

    def plan_cut(self, cut: Cut, place: Place) -> None:
        self._planned_cuts[cut] = place

    def plan_loss(self, sources: list[Host], targets: list[Host]) -> None:
        self._planned_loss = {(source.name, target.name) for source in sources for target in targets}

    @contextlib.contextmanager
    def during_rule(self) -> Iterator[bool]:
        """Apply the planned faults during the block. Yield whether there are any."""
        self._cuts, self._planned_cuts = self._planned_cuts, {}
        self._lossy, self._planned_loss = self._planned_loss, set()
        self._packets_counted = 0
        self._ended = {each for each in self._ended if each.close_reason is None}
        if Cut.HOLD in self._cuts:
            self.hold_begun = self._net.loop.create_future()

        with contextlib.ExitStack() as undo:
            if self._lossy:
                undo.callback(self._net.clock.call_later(round(LOSS_S * SECOND), self._lossy.clear).cancel)
            try:
                yield bool(self._cuts or self._lossy)
            finally:
                self._cuts.clear()
                self._lossy.clear()
                self.hold_begun = None

    def _intercept(self, source: str, target: str, raw: bytes, deliver: Callable[[bytes], None]) -> None:
        """Pass a packet to `deliver`: now or later, whole or in part, or not at all."""
        if (source, target) in self._lossy and packets.decode(raw).tcp is not None:
            self._net.capture_packet(source, "out", raw, "lost")
            return

        server = self._server_named(target) if self._cuts or self._held or self._ended else None
        if server is None:
            deliver(raw)
            return

        packet = packets.decode(raw)
        connection = _opened_by(server, packet)
        if connection is None:
            deliver(raw)
        elif connection in self._ended:
            # A host answers data for a connection that is gone with a reset.
            if connection.peer_closed and connection.snd.flight:
                _end_with_reset(server, connection)
        elif connection in self._held:
            self._held[connection].append(functools.partial(self._intercept, source, target, raw, deliver))
        elif self._cuts and is_held(connection):
            self._count(server, connection, packet, source, deliver)
        else:
            deliver(raw)

    def _server_named(self, name: str) -> Host | None:
        return next((host for host in self._servers() if host.name == name and host.up), None)

    def _count(
        self,
        server: Host,
        connection: TcpConnection,
        packet: packets.Packet,
        source: str,
        deliver: Callable[[bytes], None],
    ) -> None:
        """Count a packet, and deliver it up to the next cut."""
        tcp = packet.tcp
        assert tcp is not None
        has_fin = bool(tcp.flags & _FIN)
        if tcp.flags & _SYN or not (tcp.payload or has_fin):
            deliver(packet.raw)
            return

        repeated_bytes = (connection.rcv.nxt - tcp.seq) % 2**32
        if repeated_bytes >= 2**31:
            return  # It follows a lost packet, and may be beyond the cut. TCP will repeat it.

        new_bytes = len(tcp.payload) - repeated_bytes
        if new_bytes + has_fin <= 0:
            deliver(packet.raw)
            return

        due = self._cuts_in_next_packet(new_bytes, has_fin)
        if not due:
            self._packets_counted += 1
            deliver(packet.raw)
            return

        cut = min(due, key=due.__getitem__)
        del self._cuts[cut]
        if cut is Cut.HOLD:
            self._hold(
                connection, functools.partial(self._intercept, source, server.name, packet.raw, deliver)
            )
        else:
            self._end_upstream(server, connection, cut)

        front = _front_of(packet, repeated_bytes + due[cut], has_fin=cut is Cut.FIN)
        self._net.capture_packet(source, "out", front, f"only this part has arrived ({cut.name})")
        deliver(front)

    def _cuts_in_next_packet(self, size: int, has_fin: bool) -> dict[Cut, int]:
        """Return the cuts that are due in a packet with `size` new bytes, each with the bytes before it."""
        due = {}
        for cut, place in self._cuts.items():
            # An answer may end with its connection, so a reset can also take the place of the FIN.
            places = size + 1 if has_fin and cut is Cut.RESET else size
            if place.packet == self._packets_counted and places:
                due[cut] = place.after_bytes % places
        return due

    def _hold(self, connection: TcpConnection, deliver_rest: Callable[[], None]) -> None:
        def release() -> None:
            for deliver in self._held.pop(connection):
                deliver()

        self._held[connection] = [deliver_rest]
        self._net.clock.call_later(round(HOLD_S * SECOND), release)
        assert self.hold_begun is not None
        self.hold_begun.set_result(None)

    def _end_upstream(self, server: Host, connection: TcpConnection, cut: Cut) -> None:
        """Reset the upstream server's end of the connection, and for `Cut.RESET` also the server's end."""

        def end() -> None:
            output.send_reset(connection, self._net.clock.now)
            if cut is Cut.RESET:
                _end_with_reset(server, connection)
            elif server.up:
                server.boot.settle_kernel()

        self._excuses.on_upstream_failure()
        self._packets_counted += 1
        self._ended.add(connection)
        self._net.clock.call_later(1, end)  # the server first reads the bytes before the cut


def _opened_by(server: Host, packet: packets.Packet) -> TcpConnection | None:
    """Return the connection of a packet to `server`, unless the server has accepted that connection."""
    if packet.tcp is None:
        return None
    layer = server.aio.stack.tcp
    if any(listener.local.port == packet.tcp.dport for listener in layer.listeners()):
        return None
    flow = FourTuple(packet.ip.dst, packet.tcp.dport, packet.ip.src, packet.tcp.sport)
    return next((each for each in layer.connections() if each.flow == flow), None)


def _end_with_reset(server: Host, connection: TcpConnection) -> None:
    if server.up:
        transitions.finish(connection, CloseReason.RESET)
        server.boot.settle_kernel()


def _front_of(packet: packets.Packet, size: int, *, has_fin: bool) -> bytes:
    """Return a copy of a TCP packet with only the first `size` bytes of its data."""
    tcp = packet.tcp
    assert tcp is not None
    options_at = packet.ip.header_length + 20
    return packets.tcp(
        tcp.payload[:size],
        src=packet.ip.src,
        dst=packet.ip.dst,
        sport=tcp.sport,
        dport=tcp.dport,
        seq=tcp.seq,
        ack=tcp.ack,
        flags=tcp.flags | _FIN if has_fin else tcp.flags & ~_FIN,
        wnd=tcp.wnd,
        options=packet.raw[options_at : len(packet.raw) - len(tcp.payload)],
    )
