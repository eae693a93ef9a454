"""What the connections of one stack share: link, settings, memory accounting, the ready queue, and timers.

The ready queue holds the connections that have something to send. A client is a remote IP address; limits
apply to each client as well as to the stack. `table.TcpLayer` adds the table of connections.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final, TypeAlias

from juneau.netstack.counters import Counters
from juneau.netstack.events import Event
from juneau.netstack.limits import Limits
from juneau.netstack.path_mtu import PathMtuCache
from juneau.netstack.tcp.congestion import ALGORITHMS
from juneau.netstack.tcp.handshake import Handshake, wscale_for
from juneau.netstack.tcp.header_builder import HeaderBuilder
from juneau.netstack.tcp.isn import IsnGenerator
from juneau.netstack.tcp.memory_budget import MemoryBudget
from juneau.netstack.tcp.receive_memory import SHARES, ClientMemory, ReceiveMemory
from juneau.netstack.tcp.receiver import ReceiveSettings
from juneau.netstack.tcp.segment import Segment
from juneau.netstack.tcp.settings import Keepalive, TcpSettings
from juneau.netstack.tcp.timers import TimerHeap
from juneau.netstack.tcp.timestamps import NO_TIMESTAMPS, Timestamps
from juneau.netstack.types import (
    MAX_IPV4,
    SECOND,
    FourTuple,
    Link,
    Micros,
    Misuse,
    TxPacket,
    is_ipv6,
)
from juneau.netstack.wire.tcp import ACK, CWR, ECE, RST

if TYPE_CHECKING:
    from juneau.netstack.tcp.connection import TcpConnection
    from juneau.netstack.tcp.listen import HalfOpenConnection
    from juneau.netstack.tcp.time_wait import TimeWait
    from juneau.netstack.tcp.timers import Timed

    TableEntry: TypeAlias = TcpConnection | HalfOpenConnection | TimeWait
    """A connection in any state but LISTEN and CLOSED."""


_MAX_REPLIES: Final = 1_024
"""The most queued packets in `TcpContext.replies`, above which further replies to segments are dropped."""
_MAX_SEGMENTS: Final = 128
"""Most segments in a GSO packet: a peer that asks for tiny ones must not keep the kernel busy."""
VIRTUAL_BURST: Final = 8
"""The most full segments that are built and tracked together, like one GSO packet, on a link without TSO."""
_MAX_UNREAD: Final = 64
_MANY_SIZES: Final = 256
_IPV4_HEADERS: Final = 40
_IPV6_HEADERS: Final = 60
"""The size of an IPv6 header and a TCP header without options, in bytes."""
_NONE_LONG: Final[dict[TcpConnection, None]] = {}
"""The empty set (a dictionary without values) that all clients share until one of their connections has a
long send queue. It is never modified.
"""


class ClientUsage(ClientMemory):
    """What the connections of one remote host use, so that one host cannot exhaust the limits of a stack."""

    __slots__ = ("connections", "long", "send_queue_bytes")

    def __init__(self, total: ReceiveMemory) -> None:
        super().__init__(total)
        self.connections = 0
        self.send_queue_bytes = 0
        """The bytes in the send queues of all connections to this host: unsent, or sent and not acknowledged.
        """
        self.long = _NONE_LONG
        """The client's connections whose send queues have at some time exceeded 256 KiB, as an ordered set.

        They are the candidates for a reset if the client exceeds `Limits.send_queue_bytes`.
        """


_NO_CLIENT: Final = ClientUsage(ReceiveMemory(0, 0, MemoryBudget()))
"""Placeholder for the `ClientUsage` of all connections that have ended."""


class TcpContext:
    def __init__(
        self,
        link: Link,
        limits: Limits,
        settings: TcpSettings,
        secret: bytes,
        counters: Counters,
        events: list[Event],
    ) -> None:
        self.link = link
        self.limits = limits
        self.budget = MemoryBudget()
        self._memory = ReceiveMemory(
            limits.buffered_bytes, limits.buffered_bytes_per_client or limits.buffered_bytes, self.budget
        )
        self.budget.stacks.append(self)
        self.send_plenty = _send_plenty(limits)
        """While `budget.held` is at most this, send buffers keep their usual size, and nothing is refused."""
        self._application_bytes = 0  # of all connections
        self.on_reset_for_memory: Callable[[], None] = lambda: None
        """Tells the driver that there are events and packets, which a write on another stack has caused."""
        self.application_backlog: Callable[[], int] = lambda: 0
        """Returns how many of the application's callbacks wait, because it has used up its time."""
        self.tune(settings)
        self.counters = counters
        self.events = events
        self.isn = IsnGenerator(secret)
        """The generator of initial sequence numbers. Tests replace it to get fixed ones."""
        self.now: Micros = 0
        """The time of the latest arriving segment or call of `handle_timeout`."""
        self.send_queue_bytes = 0
        """Bytes in the send queues of all connections."""
        self.has_urgent_ack = False
        """Whether an ACK of bulk or out-of-order data is due, and should leave before the application runs.

        The peer sends more only when ACKs arrive.
        """
        self._clients: dict[int, ClientUsage] = {}
        self._unread: set[int] = set()
        """Remote addresses that have no connection left, but data that the application has not read.

        Their usage records stay, so that this data still counts if they connect again. At most 64 are kept.
        """
        self.senders: deque[TableEntry] = deque()
        """The ready queue: connections that have something to send."""
        self.replies: deque[TxPacket] = deque()
        """Packets that are already built, such as RSTs. They are sent before those of the ready queue."""
        self._timers = TimerHeap()
        self.path_mtus = PathMtuCache(link.mtu)
        self._resets = 0
        self._resets_until: Micros = 0

    def tune(self, settings: TcpSettings) -> None:
        """Use `settings` for new connections, and compute the values that these connections share.

        Raises Misuse for an unknown congestion control algorithm or an invalid range of ephemeral ports.
        """
        if settings.congestion_control not in ALGORITHMS:
            known = ", ".join(sorted(ALGORITHMS))
            raise Misuse(f"congestion control {settings.congestion_control!r}, allowed {known}")
        if not 0 < settings.ephemeral_low <= settings.ephemeral_high < 65_536:
            raise Misuse(f"ephemeral ports {settings.ephemeral_low}..{settings.ephemeral_high}: not a range")
        self.settings = settings
        self._size_cache: dict[tuple[int, int, bool, bool], tuple[int, int]] = {}
        self._keepalive = Keepalive(
            settings.keepalive,
            settings.keepalive_idle,
            settings.keepalive_interval,
            settings.keepalive_probes,
        )
        self._syn_window = min(settings.initial_window or 65_535, 65_535)
        self._tos = settings.dscp << 2
        self._push_segments = settings.push_segments
        mtu = self.link.mtu
        mss = settings.mss or mtu - _IPV4_HEADERS
        mss_ipv6 = settings.mss or mtu - _IPV6_HEADERS
        self._rules = ReceiveSettings(self.limits, mss, settings)
        self._rules_ipv6 = ReceiveSettings(self.limits, mss_ipv6, settings)
        self._wscale = wscale_for(self._rules.max_buf, settings) if settings.window_scaling else 0

    def _new_handshake(self, flow: FourTuple, now: Micros) -> Handshake:
        """Return a handshake with the options that this side offers in a SYN or SYN-ACK."""
        iss, ts_offset = self.isn.generate(flow, now)
        settings = self.settings
        if flow[0] <= MAX_IPV4:
            rules = self._rules
            default_mss = settings.default_mss
        else:
            rules = self._rules_ipv6
            default_mss = settings.default_mss_ipv6
        window = min(rules.buf, self._syn_window)
        return Handshake(settings, iss, ts_offset, rules.mss, default_mss, self._wscale, window)

    def _answer_syn(self, flow: FourTuple, seg: Segment, now: Micros, after: int | None) -> Handshake:
        """Return the negotiated handshake for the SYN `seg` of a passive open.

        If the 4-tuple was in TIME-WAIT, `after` is the old connection's SND.NXT, beyond which the new ISN
        must be. Otherwise it is None.
        """
        hs = self._new_handshake(flow, now)
        if after is not None:
            hs.start_after(after)
        ecn = self.settings.ecn != "off" and seg.flags & (ECE | CWR) == ECE | CWR
        hs.negotiate(seg.seq, seg.options, ecn, now)
        return hs

    def _new_builder(self, flow: FourTuple, ts: Timestamps) -> HeaderBuilder:
        return HeaderBuilder(flow[0], flow[1], flow[2], flow[3], self.link, self.settings.ttl, ts)

    # --- accounting ---

    @property
    def buffered(self) -> int:
        """The received bytes that all connections hold: unread, or out of order."""
        return self._memory.held

    @property
    def connection_count(self) -> int:
        return self._memory.connections

    @property
    def held_bytes(self) -> int:
        """What counts for the stack's `MemoryBudget`: received bytes, send queues, and the bytes that the
        application holds for connections that wait.
        """
        return self._memory.held + self.send_queue_bytes + self._application_bytes

    def use_budget(self, budget: MemoryBudget) -> None:
        """Count this stack's buffers in `budget`, and no longer in the former one."""
        self.budget.remove(self)
        budget.add(self)
        self.budget = budget
        self._memory.use_budget(budget)
        self.send_plenty = min(_send_plenty(self.limits), budget.plenty)

    def connections(self) -> Iterator[TcpConnection]:
        raise NotImplementedError

    def _update(self, conn: TcpConnection, queued: int, ready: bool = False, urgent: bool = False) -> None:
        """Add `queued`, the bytes by which the send queue of `conn` grew (negative if it shrank), to the
        totals of the stack and of the client.

        With `ready`, also add `conn` to the ready queue. With `urgent` too, note in `has_urgent_ack` that an
        ACK should leave before the application runs. One call does all this because most segments need it.
        """
        if queued:
            self.send_queue_bytes += queued
            conn._client.send_queue_bytes += queued
            budget = self.budget
            budget.held += queued
        if ready:
            if urgent:
                self.has_urgent_ack = True
            if not conn.in_ready_queue:
                conn.in_ready_queue = True
                self.senders.append(conn)

    def _set_application_bytes(self, conn: TcpConnection, size: int) -> None:
        growth = size - conn.application_bytes
        conn.application_bytes = size
        self._application_bytes += growth
        budget = self.budget
        budget.held += growth

    def _remember_long(self, conn: TcpConnection) -> None:
        client = conn._client
        if not client.long:
            client.long = {}
        client.long[conn] = None

    def _join(self, ip: int) -> ClientUsage:
        """Count a new connection to the remote address `ip`, and return that client's usage record."""
        memory = self._memory
        memory.connections += 1
        budget = self.budget
        budget.growth += 1
        client = self._clients.get(ip)
        if client is None:
            client = self._clients[ip] = ClientUsage(memory)
        elif not client.connections:
            self._unread.remove(ip)
        client.connections += 1
        return client

    def _leave(self, conn: TcpConnection) -> None:
        """Remove a connection that has ended, and its send queue, from the totals of the stack and its
        client.
        """
        client = conn._client
        memory = self._memory
        client.long.pop(conn, None)
        unacked = conn.snd.unacked
        if unacked:
            self._update(conn, -unacked)
        if conn.application_bytes:
            self._set_application_bytes(conn, 0)
        conn._client = _NO_CLIENT
        memory.connections -= 1
        budget = self.budget
        budget.growth -= 1
        client.connections -= 1
        if client.connections:
            return
        if not client.held:
            del self._clients[conn.flow[2]]
            return
        for ip in [ip for ip in self._unread if not self._clients[ip].held]:
            self._unread.remove(ip)
            del self._clients[ip]
        if len(self._unread) < _MAX_UNREAD:
            self._unread.add(conn.flow[2])
        else:
            del self._clients[conn.flow[2]]

    def _is_full_for(self, ip: int) -> bool:
        """Return whether the total limit of connections, or that for the remote address `ip`, is reached."""
        limits = self.limits
        client = self._clients.get(ip)
        return self._memory.connections >= limits.connections or (
            client is not None and client.connections >= limits.connections_per_client
        )

    # --- sizes ---

    def _sizes(self, peer_mss: int, path_mtu: int, timestamps: bool, ipv6: bool = False) -> tuple[int, int]:
        """Return the payload bytes of a full segment, and of the largest piece of data to send at once.

        That piece is a GSO packet or, without TSO, a burst of `VIRTUAL_BURST` segments.
        """
        key = peer_mss, path_mtu, timestamps, ipv6
        found = self._size_cache.get(key)
        if found is None:
            settings = self.settings
            link = self.link
            options = 12 if timestamps else 0
            headers = _IPV6_HEADERS if ipv6 else _IPV4_HEADERS
            mss = max(min(peer_mss, path_mtu - headers, settings.mss or 65_535), settings.min_mss) - options
            space = min(min(link.gso_max_size, 65_535) - headers - options, _MAX_SEGMENTS * mss)
            largest = mss * VIRTUAL_BURST
            if link.tso:
                largest = max(space - space % mss, mss)
            found = mss, largest
            if len(self._size_cache) < _MANY_SIZES:  # connections with the same sizes share the int objects
                self._size_cache[key] = found
        return found

    # --- path MTU (RFC 1191, RFC 8201) ---

    def path_mtu(self, ip: int) -> int:
        return self.path_mtus.get(ip, self.now) if self.path_mtus.entries else self.link.mtu

    def _lower_mtu(self, ip: int, mtu: int) -> bool:
        """Lower the path MTU towards the address `ip` to `mtu`, and return whether it changed.

        In IPv4 it stays at least `TcpSettings.min_pmtu`. If an IPv4 router reports no MTU (0), the next lower
        plateau of RFC 1191 is used.
        """
        if not is_ipv6(ip):
            current = self.path_mtu(ip)
            least = self.settings.min_pmtu
            if not mtu:
                mtu = next((plateau for plateau in (1492, 1006, 576) if plateau < current), least)
            mtu = max(mtu, least)
        if not self.path_mtus.lower(ip, mtu, self.now):
            return False
        self.counters.add("tcp.path_mtu_lowered")
        return True

    # --- output ---

    def _ready(self, entry: TableEntry) -> None:
        """Add `entry` to the ready queue: it has packets to send."""
        if not entry.in_ready_queue:
            entry.in_ready_queue = True
            self.senders.append(entry)

    def _reply(self, packet: TxPacket) -> None:
        """Queue `packet` as the reply to a segment, or drop it if `_MAX_REPLIES` packets are queued."""
        if len(self.replies) >= _MAX_REPLIES:
            self.counters.drop("tcp.drop.replies_full")
            return
        self.replies.append(packet)

    def _queue(self, packet: TxPacket) -> None:
        """Queue a finished packet, such as a RST; these leave before the packets of connections."""
        self.replies.append(packet)

    def _reset_for(self, flow: FourTuple, seg: Segment) -> None:
        """Reply to an unacceptable segment with a RST (RFC 9293 3.10.7.1).

        Nothing is sent if the segment is a RST itself, or `TcpSettings.rst_per_second` is used up.
        """
        if seg.flags & RST:
            return
        if self.now >= self._resets_until:
            self._resets = 0
            self._resets_until = self.now + SECOND
        self._resets += 1
        if self._resets > self.settings.rst_per_second:
            self.counters.add("tcp.resets_limited")
            return
        self.counters.add("tcp.resets_sent")
        builder = self._new_builder(flow, NO_TIMESTAMPS)
        if seg.flags & ACK:
            self._reply(builder.packet(seg.path, seg.ack, 0, RST, 0, self.now))
        else:
            self._reply(builder.packet(seg.path, 0, seg.seq + seg.length, RST | ACK, 0, self.now))

    def _may_challenge(self, entry: TcpConnection | TimeWait, now: Micros) -> bool:
        """Count a challenge ACK against its rate limit, and return whether it may be sent (RFC 5961 section
        7).

        The limit is per connection, so that one peer cannot use up the challenge ACKs of another.
        """
        count, until = entry._challenges
        if now >= until:
            count = 0
            until = now + self.settings.challenge_ack_window
        entry._challenges = count + 1, until
        if count < self.settings.challenge_acks:
            return True
        self.counters.add("tcp.challenge_ack_limited")
        return False

    def _arm(self, timed: Timed, at: Micros) -> None:
        self._timers.arm(timed, at)


def _send_plenty(limits: Limits) -> int:
    if limits.max_buffer or not limits.send_queue_resets:
        return -1  # the buffers of a tunnel always adapt
    return limits.send_queue_bytes // SHARES
