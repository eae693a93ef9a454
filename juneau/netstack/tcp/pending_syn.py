"""SYNs that no listener takes, and that wait until a forwarder accepts or refuses them.

A forwarder is an application that serves every address and port, such as a transparent proxy. The peer gets
no reply until it has decided.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from juneau.netstack.seq import same
from juneau.netstack.tcp import transitions
from juneau.netstack.tcp.connection import TcpConnection
from juneau.netstack.tcp.segment import Segment
from juneau.netstack.tcp.states import SYN_RECEIVED
from juneau.netstack.tcp.timestamps import NO_TIMESTAMPS
from juneau.netstack.types import FourTuple, Micros, Refused
from juneau.netstack.wire.tcp import ACK, FIN, RST, SYN

if TYPE_CHECKING:
    from juneau.netstack.tcp.table import TcpLayer


def is_forwardable(flow: FourTuple) -> bool:
    """Return whether a forwarder may get a SYN of this flow.

    It may not if either port is 0, or if the destination is in 0.0.0.0/8 or 127.0.0.0/8, where a proxy would
    reach its own host. IPv6 packets to such destinations are dropped earlier.
    """
    return flow.local_ip >> 24 not in (0, 127) and flow.local_port > 0 and flow.remote_port > 0


class PendingSyns:
    """The SYNs that wait for a forwarder. The callback `on_syn` gets each attempt to connect once.

    An attempt is unfinished until it is refused or its handshake ends (`PendingSyn.finish`). While `limit`
    attempts are unfinished, the SYNs of new ones are dropped.
    """

    def __init__(self, layer: TcpLayer, on_syn: Callable[[PendingSyn], None], limit: int) -> None:
        self._layer = layer
        self.pending: dict[FourTuple, PendingSyn] = {}
        self.busy = 0
        """The number of attempts to connect that the forwarder has got and not finished.

        It finishes one (`PendingSyn.finish`) when it refuses it, or when the handshake ends.
        """
        self._on_syn = on_syn
        self._limit = limit

    def on_finished(self) -> None:
        self.busy -= 1

    def receive(self, flow: FourTuple, seg: Segment, after: int | None) -> bool:
        """Process a segment of no connection or listener. Return False if the port is to count as closed.

        If the 4-tuple was in TIME-WAIT, `after` is the old connection's SND.NXT, beyond which the new ISN
        must be. Otherwise it is None.
        """
        syn = self.pending.get(flow)
        if syn is not None and seg.flags & RST and same(seg.seq, syn.segment.seq + 1):
            del self.pending[flow]
        elif seg.flags & (SYN | ACK | RST | FIN) != SYN or not is_forwardable(flow):
            return False
        elif syn is not None:
            syn.segment = seg  # retransmitted; the reply echoes the latest timestamp
        elif self.busy >= self._limit:
            self._layer.counters.drop("tcp.drop.syn_queue_full")
        else:
            self.busy += 1
            syn = self.pending[flow] = PendingSyn(self, flow, seg, after)
            self._on_syn(syn)
        return True


class PendingSyn:
    __slots__ = ("_after", "_is_finished", "_owner", "flow", "segment")

    def __init__(self, owner: PendingSyns, flow: FourTuple, segment: Segment, after: int | None) -> None:
        self.flow = flow
        self.segment = segment
        self._owner = owner
        self._after = after
        self._is_finished = False

    def finish(self) -> None:
        """Stop counting this attempt against the limit of pending ones. Further calls do nothing."""
        if not self._is_finished:
            self._is_finished = True
            self._owner.on_finished()

    def forget(self) -> bool:
        """Remove this SYN from the pending ones, without a reply.

        Return False if it was no longer pending: because of an earlier call, or because the peer has sent
        RST.
        """
        if self._owner.pending.get(self.flow) is not self:
            return False
        del self._owner.pending[self.flow]
        return True

    def reset(self, now: Micros) -> None:
        layer = self._owner._layer
        seg = self.segment
        builder = layer._new_builder(self.flow, NO_TIMESTAMPS)
        layer._queue(builder.packet(seg.path, 0, seg.seq + seg.length, RST | ACK, 0, now))

    def treat_as_closed_port(self) -> None:
        """Reply as without a forwarder. Unlike `reset`, this is subject to the rate limit of resets."""
        layer = self._owner._layer
        layer.counters.add("tcp.no_connection")
        layer._reset_for(self.flow, self.segment)

    def deliver(self, now: Micros) -> None:
        """Process the SYN again, as if it had just arrived: its port may have a listener by now."""
        layer = self._owner._layer
        if self.flow not in layer._table:  # or a retransmission has reached that listener already
            layer._receive_new(self.flow, self.segment, now, self._after)

    def accept(self, now: Micros, user: object) -> TcpConnection:
        """Create the connection and queue its SYN-ACK. `user` gets its events: first Connected or Closed, as
        for an active open.

        Sends RST and raises Refused if a limit of connections is reached, or the 4-tuple is in use.
        """
        layer = self._owner._layer
        flow = self.flow
        seg = self.segment
        if layer._is_full_for(flow.remote_ip) or flow in layer._table:
            layer.counters.add("tcp.connection_limit")
            self.reset(now)
            raise Refused("tcp.connection_limit", "the limit of connections is reached")
        hs = layer._answer_syn(flow, seg, now, self._after)
        conn = TcpConnection(layer, flow, seg.path, hs, SYN_RECEIVED, now)
        conn.user = user
        conn._accepted = True
        conn._syn_now = True
        transitions.on_syn(conn, hs)
        layer._add(conn)
        layer._ready(conn)
        return conn
