"""Decides when a stack's events are delivered, its packets are sent and its timeouts are handled.

The stack does no I/O and has no clock, and each packet that it sends costs a system call. So the scheduler
sends as late as it can without delaying the peer. The link passes a batch of packets to the stack and then
calls `settle` once, which delivers events, sends packets and arms the stack's only timer. When the
application writes, closes or connects, the stack settles later in the same loop iteration. So several writes
are sent together, and the response carries the ACK. There are two exceptions: an ACK of bulk data is sent
before the events, and `on_write` sends a single expected response at once
(docs/decisions/0006-when-acks-leave.md).

A change must keep three things. Settling never nests, although a link may deliver a reply from inside `send`.
A stack sends a limited burst in each iteration, because other tenants share the loop. A timeout that passed
while the loop was busy is handled only after the link was read, or it would retransmit acknowledged data.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextvars import Context
from typing import Any, Final

from juneau.netstack.aio.cpu_account import ACCOUNT, Call, CpuAccount
from juneau.netstack.events import (
    Accepted,
    Closed,
    Connected,
    DatagramError,
    DatagramReady,
    Readable,
    Writable,
)
from juneau.netstack.stack import Stack
from juneau.netstack.tcp.timers import NEVER
from juneau.netstack.types import MILLISECOND, Micros, TxPacket

TX_BURST: Final = 256
"""The most packets that a stack without TSO sends in one burst, before it lets the event loop run. That takes
one or two milliseconds.
"""
TX_BURST_TSO: Final = 32
"""The most packets that a stack with TSO sends in one burst, before it lets the event loop run. They are up
to 2 MiB, which take half a millisecond.
"""
CONTENDED_BYTES: Final = 100_000
"""The bytes after which a stack stops sending for this loop iteration, if other stacks of the same loop are
sending too. This is about two GSO packets.
"""
_PACKETS_PER_STEP: Final = 2
"""The number of packets that a stack sends between two checks of CONTENDED_BYTES."""
CONTENDED_FOR: Final = 50 * MILLISECOND
"""The microseconds for which bursts are limited to CONTENDED_BYTES, after two different stacks of a loop have
sent one after the other.
"""
LATE: Final = 5 * MILLISECOND
"""The microseconds by which the stack's timer may fire late. If it is later, the loop was busy and the link
may hold unread ACKs, so timeouts are handled only after the link was read.
"""
EARLY: Final = 10
"""The microseconds by which a timer may fire early, from rounding.

A timer that fires earlier than that is set again, for at least a millisecond, because uvloop does not wait
for less. uvloop's timers can be milliseconds early. Treating one as due would put a future time into a TCP
timestamp, and the peer would drop our next segments (PAWS).
"""
PAUSE: Final = 5 * MILLISECOND
"""After this long without work, a stack or a link counts as quiet."""
QUIET_STEPS: Final = 10
"""The settles, or batches of packets, for which it stays quiet after a PAUSE: enough for one request on a new
connection. See docs/decisions/0006-when-acks-leave.md.
"""

# Compiled code would look these methods up for each event, which takes longer than calling them.
_copy_context: Final = Context.copy
_run_in_context: Final = Context.run


def monotonic_us() -> Micros:
    return time.monotonic_ns() // 1000


class Contention:
    """Tracks whether several stacks of one loop are sending. Long bursts are cheaper, but delay the other
    stacks.
    """

    def __init__(self) -> None:
        self._last_sender = 0
        self._until: Micros = 0

    def on_send(self, sender: int, now: Micros) -> bool:
        """Record that the stack with the id `sender` is sending. Return whether the sending stack has changed
        within the last CONTENDED_FOR, in which case bursts should be short.
        """
        if sender != self._last_sender:
            self._last_sender = sender
            self._until = now + CONTENDED_FOR
        return now < self._until


class Scheduler:
    def __init__(
        self,
        stack: Stack,
        send: Callable[[list[TxPacket]], None],
        loop: asyncio.AbstractEventLoop,
        clock: Callable[[], Micros],
    ) -> None:
        """Run `stack` on `loop`, and pass its outgoing packets to `send`.

        The unit of work is to *settle*: deliver the stack's events, send its packets, and arm its timer.
        """
        self.stack = stack
        self.loop = loop
        self.clock = clock
        self._send = send

        self.account: CpuAccount | None = None
        """The account through which the application's code runs, or None if the stack has its loop alone."""
        self.call_soon: Callable[..., object] = loop.call_soon
        """Schedules a callback of a transport, behind all that the application has scheduled so far."""
        self._call_soon_uncharged: Callable[..., object] = loop.call_soon
        self._own_context: Context | None = None  # that of the scheduler's timer; None is the caller's

        # Sending
        self.burst = TX_BURST_TSO if stack.link.tso else TX_BURST  # the most packets to send in one go
        self.contention: Contention | None = None  # tells whether other stacks of the loop are sending
        self._is_paused = False  # no packets are taken until `pause(False)`
        self._is_yielding = False  # none are taken in this loop iteration, to give other stacks a turn

        # When to settle
        self._settling = False  # events are being delivered or packets sent, which must not nest
        self._must_settle_again = False  # a nested call was turned away
        self._scheduled = False  # a callback that settles is waiting in the loop
        self.wakes = 0
        """The number of callbacks that `wake` has scheduled so far. It only grows, and `has_iterated_since`
        uses it to tell whether the loop has run.
        """
        self._expected_writes = 0  # connections that will probably answer the last packets with one write

        # The one timer for all of the stack's timeouts
        self._timeouts_deferred = False  # overdue timeouts wait until incoming packets were read
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at: Micros = NEVER
        self._settled_at: Micros = NEVER
        self._timer_checks_left = 0  # how many more settles check whether the timer can be cancelled
        self.is_closed = False
        stack.tcp.on_reset_for_memory = self.wake

    def use_account(self, account: CpuAccount) -> None:
        """Run the application's code through `account`. Packets and TCP's timeouts do not wait for it."""
        self.account = account
        self.stack.tcp.application_backlog = account.waiting.__len__
        self.call_soon = account.call_soon
        self._call_soon_uncharged = account.call_soon_uncharged
        self._own_context = account.context.copy()
        self._own_context.run(ACCOUNT.set, None)

    def with_account(self, context: Context | None) -> Context | None:
        """Return the context in which to run a server's code, if the application has asked for `context`."""
        return context if context is None or self.account is None else self.account.add_to(context)

    def settle(self) -> None:
        """Do the work that received packets have caused: deliver events, send packets, and arm the timer.

        If there were events, packets are sent later in this loop iteration, when the application has run: its
        response then carries the ACK. ACKs of bulk data are sent first, before events are delivered.
        """
        if self._settling or self.is_closed:
            self._must_settle_again = True  # the link has delivered a reply from inside `send`
            return

        if self.stack.tcp.has_urgent_ack:
            self._transmit(self.clock())
        if not self.stack.events:
            self._settle(self.clock())
            return

        # The delivery counts the connections that will probably respond with a single write. If there is just
        # one, and nothing else is due before the timer, we can save scheduling a callback.
        self._expected_writes = 0
        self._deliver_all()
        if self._expected_writes == 1 and self.stack.quiet_until(self._timer_at):
            return  # `on_write` sends the response; if none comes, the timer sends the ACK

        # Otherwise all responses leave together, after the application has run.
        self._expected_writes = 0
        self.wake()

    def _deliver_all(self) -> None:
        """Pass each of the stack's pending events to the application's object that handles it."""
        events: list[Any] = self.stack.events
        self._settling = True  # a handler that writes must not start a nested delivery
        try:
            # A handler may cause further events.
            while events:
                batch = events[:]
                events.clear()
                for event in batch:
                    kind = type(event)
                    if self.account is not None:
                        self._deliver_through(self.account, event)
                    elif kind is not Readable:
                        deliver(event)
                    else:  # the most frequent event: `deliver` is inlined to save a call
                        user = event.conn.user
                        if user is not None:
                            user.on_readable()
        finally:
            self._settling = False

    def _deliver_through(self, account: CpuAccount, event: Any) -> None:
        context = _copy_context(account.context)
        if account.must_wait:
            account.waiting.append(Call(account, self._deliver_late, (event,), context))
        else:
            account.run(_run_in_context, (context, deliver, event))

    def _deliver_late(self, event: Any) -> None:
        self.wake()  # for the packets that the event's handler causes
        deliver(event)

    def wake(self) -> None:
        """Schedule a callback that delivers events, sends packets and arms the timer. Do nothing if one is
        scheduled already, or if the stack is settling right now.
        """
        if not self._scheduled and not self._settling:
            self._scheduled = True
            self.wakes += 1
            self._call_soon_uncharged(self._on_iteration)

    def pause(self, is_paused: bool) -> None:
        """Stop or resume taking packets from the stack. Timers still run during a pause."""
        self._is_paused = is_paused
        if not is_paused:
            self.wake()

    def has_iterated_since(self, wakes: int) -> bool:
        """Return True if the loop has certainly run all callbacks that were scheduled at an earlier moment.

        `wakes` is the value that the counter `self.wakes` had at that moment.
        """
        if self.account is not None and self.account.must_wait:
            return False
        return self.wakes - self._scheduled > wakes

    def will_wake(self) -> bool:
        """Return whether the events that are being delivered will probably be followed by `wake`."""
        return self._settling and self._expected_writes != 1

    def expect_one_write(self) -> None:
        """Record that a connection will probably respond with one write to the data that is being delivered.
        If it is the only such connection, `on_write` sends that write at once.
        """
        self._expected_writes += 1

    def on_write(self) -> None:
        """Send what the application has written: at once if only one connection is expected to respond,
        otherwise later in this loop iteration. See docs/decisions/0006-when-acks-leave.md.
        """
        if self._expected_writes == 1 and not self._settling and not self.stack.events:
            self._settle(self.clock())
        elif not self._scheduled:
            self.wake()

    def _on_iteration(self) -> None:
        self._scheduled = False
        self._settle(self.clock())

    def _settle(self, now: Micros) -> None:
        """Deliver the stack's events, send one burst of packets, and arm the timer for the next timeout."""
        if self._settling or self.is_closed:
            self._must_settle_again = True  # the link has delivered a reply from inside `send`
            return

        stack = self.stack
        if stack.events:
            self._deliver_all()
        self._expected_writes = 0
        has_more = stack.wants_output and self._transmit(now)
        if self._must_settle_again or has_more:
            self._must_settle_again = False
            self.wake()  # go on in the next loop iteration

        # A needless wake-up is costly for a mostly idle stack. So the first few calls after an idle time
        # check whether the timer is still needed.
        if now - self._settled_at > PAUSE:
            self._timer_checks_left = QUIET_STEPS
        self._settled_at = now
        if self._timer_checks_left:
            self._timer_checks_left -= 1
            self._cancel_obsolete_timer(now)

        # Move the timer if something is due before it. Packets that we may not send yet do not count.
        if not stack.quiet_until(self._timer_at):
            if self._is_paused or self._is_yielding:
                self._arm(stack.next_timeout(can_send=False), now)
            else:
                self._arm(stack.next_timeout(), now)

    def _transmit(self, now: Micros) -> bool:
        """Send one burst, unless sending is paused. Return True if the caller must schedule another one,
        because more packets may be waiting.
        """
        if self._is_paused or self._is_yielding:
            return False

        self._settling = True  # the link may deliver a reply from inside `_send`, which must not nest
        try:
            is_contended = self.contention is not None and self.contention.on_send(id(self), now)
            if is_contended and self.stack.tcp.send_queue_bytes > CONTENDED_BYTES:
                # Bulk data must not delay the other stacks, so it leaves in short bursts.
                if self._transmit_short(now):
                    self._yield()
                return False  # `_yield` schedules the next burst itself

            packets = self.stack.take_packets(now, self.burst)
            if packets:
                self._send(packets)
        finally:
            self._settling = False
        return len(packets) >= self.burst

    def _transmit_short(self, now: Micros) -> bool:
        """Send a burst of about CONTENDED_BYTES. Return whether more packets may be waiting."""
        sent_packets = sent_bytes = 0
        while sent_packets < self.burst and sent_bytes < CONTENDED_BYTES:
            packets = self.stack.take_packets(now, _PACKETS_PER_STEP)
            if packets:
                self._send(packets)
            if len(packets) < _PACKETS_PER_STEP:
                return False
            sent_packets += len(packets)
            sent_bytes += sum(len(piece) for packet in packets for piece in packet.payload)
        return True

    def _yield(self) -> None:
        """Send nothing for one loop iteration, in which another stack can read a request and answer it."""
        self._is_yielding = True
        self._call_soon_uncharged(self._on_yielded)

    def _on_yielded(self) -> None:
        self._is_yielding = False
        self.wake()

    def close(self) -> None:
        """Send the packets that are ready, and after that nothing."""
        while packets := self.stack.take_packets(self.clock(), self.burst):
            self._send(packets)
        self.is_closed = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    # The timer

    def _cancel_obsolete_timer(self, now: Micros) -> None:
        """Cancel the timer if it would fire long before anything is due. The caller arms it again.

        Otherwise a mostly idle stack would wake up for nothing after each request, with cold CPU caches.
        """
        self.stack.tcp.refresh_timers()
        if self._timer is None:
            return

        # Each response postpones the retransmission a little, which is not worth a new timer. So cancel only
        # if the next deadline is more than twice as far away as the timer.
        remaining = max(self._timer_at - now, 0)
        if self.stack.quiet_until(self._timer_at + remaining + PAUSE):
            self._timer.cancel()
            self._timer = None
            self._timer_at = NEVER

    def _arm(self, deadline: Micros | None, now: Micros) -> None:
        """Arm the timer for `deadline`. A timer that is set for an earlier time stays: in a busy stack, one
        unnecessary wake-up costs less than moving the timer at each ACK.
        """
        if deadline is None:
            return
        if deadline <= now:
            self._defer_timeouts()
            return

        if self._timer is not None:
            if self._timer_at <= deadline:
                return
            self._timer.cancel()
        self._timer_at = deadline
        self._timer = self.loop.call_later((deadline - now) / 1e6, self._on_timer, context=self._own_context)

    def _on_timer(self) -> None:
        """Handle the stack's timeouts, unless the timer has fired much too late or too early."""
        due = self._timer_at
        self._timer = None
        self._timer_at = NEVER

        now = self.clock()
        if now - due > LATE:
            self._defer_timeouts()  # the loop was busy: an unread ACK may make a retransmission needless
        elif due - now > EARLY:
            # uvloop's timers can fire early, and do not wait for less than a millisecond.
            self._timer_at = due
            self._timer = self.loop.call_later(max(due - now, MILLISECOND) / 1e6, self._on_timer)
        else:
            self._handle_timeout(max(now, due))

    def _defer_timeouts(self) -> None:
        """Handle timeouts after the link was read: a deadline passed while the loop was busy, and the missing
        ACK may have arrived.

        This takes two loop iterations: libuv runs timers before it polls, and asyncio runs callbacks that
        are ready before those of the sockets it polled.
        """
        if not self._timeouts_deferred:
            self._timeouts_deferred = True
            self._call_soon_uncharged(self._call_soon_uncharged, self._on_deferred)

    def _on_deferred(self) -> None:
        self._timeouts_deferred = False
        self._handle_timeout(self.clock())

    def _handle_timeout(self, now: Micros) -> None:
        if not self.is_closed:
            self.stack.handle_timeout(now)
            self._settle(now)


def deliver(event: Any) -> None:
    """Pass an event to the `user` of its connection, listener or socket, unless that is None."""
    kind = type(event)
    if kind is Readable:  # the most frequent event
        user = event.conn.user
        if user is not None:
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
