"""Runs a stack on an event loop. The stack makes all protocol decisions.

The link passes packets to `receive` and then calls `settle` once, which delivers events, sends packets
and arms the stack's only timer. When the application writes, closes or connects, the driver settles later
in the same turn of the loop, so that several writes are sent together.
"""

from __future__ import annotations

import asyncio
import errno
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, Protocol

from juneau.netstack.aio.errors import os_error
from juneau.netstack.events import (
    Accepted,
    Closed,
    Connected,
    DatagramError,
    DatagramReady,
    Readable,
    Writable,
)
from juneau.netstack.native import mypyc_attr
from juneau.netstack.tcp.timers import NEVER
from juneau.netstack.types import MILLISECOND, Buffer, Micros, Path, TxPacket

if TYPE_CHECKING:
    from juneau.netstack.observer import Observer
    from juneau.netstack.stack import Receive, Stack

TX_BURST: Final = 256
"""Most packets that one stack sends per turn of the loop, in one or two milliseconds. Then others can run."""
TX_BURST_TSO: Final = 32
"""The same for a link that takes superframes (packets of up to 64 KiB): 2 MiB, in half a millisecond."""
SND_LIMIT: Final = 1024 * 1024
"""Bytes of a connection's send queue that stand for the kernel's send buffer. Only the rest counts as the
transport's write buffer. Linux allows up to 4 MiB (tcp_wmem)."""
LATE: Final = 5 * MILLISECOND
"""If a timer fires this late, the loop was busy, and the link may hold ACKs that were not read yet."""


def monotonic_us() -> Micros:
    return time.monotonic_ns() // 1000


def _discard(packet: Buffer, path: Path, now: Micros, csum_ok: bool = False) -> None:
    """Replaces `Stack.receive` once the driver is closed."""


def _do_nothing() -> None:
    """The default for `on_closed`."""


class Endable(Protocol):
    """An object that `Driver.close` aborts."""

    def abort(self) -> None: ...


@mypyc_attr(allow_interpreted_subclasses=True)
class Driver:
    """Handles packets, events and timers of one stack. `AsyncStack` adds the methods for applications."""

    def __init__(
        self,
        stack: Stack,
        send: Callable[[list[TxPacket]], None],
        *,
        loop: asyncio.AbstractEventLoop | None = None,
        clock: Callable[[], Micros] = monotonic_us,
        name: str = "",
        route: Callable[[int], Path | None] | None = None,
        snd_limit: int = SND_LIMIT,
        on_closed: Callable[[], None] = _do_nothing,
    ) -> None:
        """`send` must not block. `route` returns the path to an address from which no packet has arrived;
        without it, applications must pass a `path` to connect. `snd_limit`: see SND_LIMIT.
        `on_closed` is called whenever a connection of a server has ended.
        """
        self.stack = stack
        self.loop = loop if loop is not None else asyncio.get_running_loop()
        self.clock = clock
        self.name = name
        self.route = route
        self.snd_limit = snd_limit
        self.on_closed = on_closed
        self.receive: Receive = stack.receive
        """Processes one packet. After a batch of packets, the caller must call `settle`."""
        self.ends: dict[Endable, None] = {}  # all open objects; ordered, so that closing is deterministic
        self._send = send
        self._burst = TX_BURST_TSO if stack.link.tso else TX_BURST
        self._settling = False
        self._again = False  # settle was called while settling
        self._scheduled = False
        self._deferred = False  # timeouts will be handled after the link was read
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at: Micros = 0
        self._closed = False

    # Packets

    def observe(self, observer: Observer | None) -> None:
        """Set `Stack.observer`."""
        self.stack.observer = observer
        self.receive = _discard if self._closed else self.stack.receive

    def receive_train(self, frames: list[bytes], ip_at: int, path: Path, now: Micros) -> bool:
        """As `Stack.receive_train`. The caller must call `settle` afterwards."""
        return not self._closed and self.stack.receive_train(frames, ip_at, path, now)

    def settle(self) -> None:
        """Deliver events, send packets, arm the timer.

        If there were events, packets are sent later in this turn of the loop, when the application has run:
        its answer then carries the ACK. ACKs of bulk data are sent first, before events are delivered.
        """
        if self._settling or self._closed:
            self._again = True
            return
        if self.stack.tcp.has_urgent_ack:
            self._transmit(self.clock())
        if self.stack.events:
            self._deliver_all()
            self.wake()
        else:
            self._settle(self.clock())

    def _deliver_all(self) -> None:
        events: list[Any] = self.stack.events
        self._settling = True
        try:
            while events:
                batch = events[:]
                events.clear()
                for event in batch:
                    kind = type(event)
                    if kind is not Readable:
                        deliver(event)
                    elif (user := event.conn.user) is not None:  # as in `deliver`, but without a call
                        user.on_readable()
        finally:
            self._settling = False

    def wake(self) -> None:
        """Schedule one settle for all calls of `wake` in this turn of the loop."""
        if not self._scheduled and not self._settling:
            self._scheduled = True
            self.loop.call_soon(self._on_turn)

    def _on_turn(self) -> None:
        self._scheduled = False
        self._settle(self.clock())

    def _settle(self, now: Micros) -> None:
        if self._settling or self._closed:
            self._again = True  # already settling if the link delivers an answer from inside `send`
            return
        stack = self.stack
        if stack.events:
            self._deliver_all()
        full = stack.wants_output and self._transmit(now)
        if self._again or full:
            self._again = False
            self.wake()
        if not stack.quiet_until(NEVER if self._timer is None else self._timer_at):
            self._arm(stack.next_timeout(), now)

    def _transmit(self, now: Micros) -> bool:
        """Send one burst. Return True if more packets may be waiting."""
        self._settling = True
        try:
            packets = self.stack.take_packets(now, self._burst)
            if packets:
                self._send(packets)
        finally:
            self._settling = False
        return len(packets) >= self._burst

    # The timer

    def _arm(self, deadline: Micros | None, now: Micros) -> None:
        """Arm the timer for `deadline`. A timer that is set for an earlier time stays: one unnecessary
        wake-up costs less than moving the timer at each ACK.
        """
        if deadline is None:
            return
        if deadline <= now:
            self._defer()
            return
        if self._timer is not None:
            if self._timer_at <= deadline:
                return
            self._timer.cancel()
        self._timer_at = deadline
        self._timer = self.loop.call_later((deadline - now) / 1e6, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        now = self.clock()
        if now - self._timer_at > LATE:
            self._defer()
        else:
            self._handle_timeout(max(now, self._timer_at))  # the loop may fire a clock tick early

    def _defer(self) -> None:
        """Handle timeouts after the link was read: a deadline passed while the loop was busy, and the missing
        ACK may have arrived.

        This takes two turns of the loop: libuv runs timers before it polls, and asyncio runs callbacks that
        are ready before those of the sockets it polled.
        """
        if not self._deferred:
            self._deferred = True
            self.loop.call_soon(self.loop.call_soon, self._on_deferred)

    def _on_deferred(self) -> None:
        self._deferred = False
        self._handle_timeout(self.clock())

    def _handle_timeout(self, now: Micros) -> None:
        if not self._closed:
            self.stack.handle_timeout(now)
            self._settle(now)

    # Addresses

    def source(self, remote: int) -> int:
        """Return the default source address for `remote`: the one that shares the longest prefix with it
        (rule 8 of RFC 6724), so one in the same Subnet if there is any.

        Raises OSError EADDRNOTAVAIL if the stack has no address.
        """
        if not self.stack.addresses:
            raise os_error(errno.EADDRNOTAVAIL, f"source address of stack {self.name!r}")
        return min(self.stack.addresses, key=lambda ip: ((ip ^ remote).bit_length(), ip))

    def add_address(self, ip: int) -> None:
        self.stack.add_address(ip)

    def remove_address(self, ip: int) -> None:
        """Remove an address. Its connections end with ConnectionAbortedError."""
        self.stack.remove_address(ip, self.clock())
        self.wake()

    def remove_path(self, path: Path) -> None:
        """End the connections over an interface that is gone, with ConnectionAbortedError."""
        self.stack.remove_path(path)
        self.wake()

    def close(self) -> None:
        """Abort all connections, servers and sockets, and send the resets. After that, nothing is received
        or sent.
        """
        if self._closed:
            return
        for end in tuple(self.ends):
            end.abort()
        now = self.clock()
        for conn in tuple(self.stack.tcp.connections()):
            conn.abort(now)
        while packets := self.stack.take_packets(now, self._burst):
            self._send(packets)
        self._closed = True
        self.receive = _discard
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


def deliver(event: Any) -> None:
    """Pass an event to the `user` of its connection, listener or socket, unless that is None."""
    kind = type(event)
    if kind is Readable:  # the most frequent event
        if (user := event.conn.user) is not None:
            user.on_readable()
        return
    if kind is Accepted:
        user = event.listener.user
    elif kind is DatagramReady or kind is DatagramError:
        user = event.socket.user
    else:
        user = event.conn.user
    if user is None:
        return
    if kind is DatagramReady:
        user.on_datagrams()
    elif kind is Writable:
        user.on_writable()
    elif kind is Accepted:
        user.on_accepted()
    elif kind is Closed:
        user.on_closed(event.reason)
    elif kind is Connected:
        user.on_connected()
    elif kind is DatagramError:
        user.on_error(event.remote, event.kind)
