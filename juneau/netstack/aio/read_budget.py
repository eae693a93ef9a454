"""Limits how long the data that one stack receives can keep the event loop from other stacks.

Python cannot interrupt a task, so a server that gets thousands of short messages at once would process all of
them while every other VPC waits. But a task can only work on the data that it has been given. So a stack has
a budget of 2 ms for each *turn*, and uses it at two places:

- A transport gives its protocol only as many bytes at once as that connection has lately processed in 2 ms:
  its *portion*. This works for every library, and is only done on a stack that shares its loop with others.
- A read of our StreamReader yields once the budget is used up. Data can pile up in a reader while its task
  waits for something else, and only the reader sees when the task processes that data.

The loop runs its callbacks in order. So one callback before a delivery and one after it also time the tasks
that the delivery has woken. If both callbacks schedule themselves again, they enclose whatever these tasks
have woken in turn. A turn ends when its deliveries have been timed.

Timing costs a fifth of a short request. So while a stack stays within its budget, most deliveries are only
estimated from their size.

All connections of a stack share the budget and one queue, because a tenant could otherwise multiply its time
by opening more connections. See docs/decisions/0062-transports.md.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from juneau.netstack.types import Micros

BUDGET_US: Final = 2_000
"""The microseconds that a stack gets for each turn."""
MAX_DEBT_US: Final = 8 * BUDGET_US
"""A stack that has exceeded its budget skips turns until it has made up for that, but for at most this much.
Those iterations of the loop let another VPC finish a whole request.
"""

# Portions

WHOLE_BYTES: Final = 13 * 1024
"""Up to this many waiting bytes are never split, because careless handlers take one read for one message.

A Pod's kernel first sends ten segments of about 1,400 bytes. So it may split a longer message itself, and the
start of a burst is above this size.
"""
FIRST_PORTION: Final = 4 * 1024
MIN_PORTION: Final = 512
MAX_PORTION: Final = 256 * 1024
"""It limits the stall when a connection changes from bulk data to tiny messages."""
MAX_GROWTH: Final = 8
"""The factor by which a portion may grow after one delivery."""
TLS_PORTION: Final = 16 * 1024 + 29
"""The least portion with TLS: a full record with its header and tag. A part of a record causes no work, and
so would seem cheap.
"""

# Timing

SHORT_BYTES: Final = 1024
"""A delivery of up to this size is too short to be a burst."""
HOPS: Final = 5
"""The iterations of the loop through which the work of a delivery is followed, where one is not enough. For
example, a task gets the result of `asyncio.wait_for(reader.read(n), …)` in the third.
"""
STALL_US: Final = 100_000
CAUTIOUS_PORTION: Final = 16 * 1024
"""The largest portion of a connection that has not been timed for STALL_US, since it may have caused a stall
meanwhile. It also applies to all connections of a stack that has caused one, during the penalty.
"""
PENALTY_FACTOR: Final = 10
"""The penalty lasts this many times as long as the stall, so that a tenant cannot cause one after another."""

# Reads

READS_PER_CHECK: Final = 8
"""The budget is checked once in this many reads that find data waiting, because a check reads the clock."""
MAX_CHECKS: Final = 128
"""The checks in one turn after which the budget is used up too. Virtual time stands still while a task runs,
so without this limit a read would never yield in a test.
"""
READERS_PER_TURN: Final = 8
"""How many of the waiting readers continue in one turn. Each of them gets at least one read."""


class Countdown:
    """The reads that are left until a reader must call `ReadBudget.is_used_up`."""

    __slots__ = ("reads_left",)

    def __init__(self, reads_left: int) -> None:
        self.reads_left = reads_left


class Ration:
    """What the budget knows of one connection."""

    __slots__ = ("answers_at_once", "is_split", "is_waiting", "may_grow", "portion", "timed_at", "timing")

    def __init__(self) -> None:
        self.portion = FIRST_PORTION
        self.may_grow = False
        self.answers_at_once = False  # its last timed delivery was answered in the first iteration
        self.is_split = False  # the last delivery has left data behind, so what waits is no whole message
        self.is_waiting = False  # the connection is in the queue for a later turn
        self.timing: _Timing | None = None  # None unless its last delivery is still being timed
        self.timed_at: Micros | None = None  # when the portion was last measured


class _Timing:
    """The measurement of the work that one delivery causes, or that one reader does after it has yielded."""

    __slots__ = (
        "began_at", "charged_us", "delivered_bytes", "has_answered", "holds_turn", "hops_left", "ration",
        "spent_us",
    )  # fmt: skip

    def __init__(self, ration: Ration | None, hops: int) -> None:
        self.ration = ration
        self.hops_left = hops
        self.delivered_bytes = 0
        self.began_at: Micros = 0
        self.spent_us = 0
        self.charged_us = 0  # what has been taken from the budget so far
        self.holds_turn = True
        self.has_answered: Callable[[], bool] | None = None  # it is asked once, after the first iteration


class ReadBudget:
    def __init__(self, loop: asyncio.AbstractEventLoop, clock: Callable[[], Micros]) -> None:
        self.busy_us = 0
        """The sum of all timed work."""
        self.countdown = Countdown(READS_PER_CHECK)
        self._loop = loop
        self._clock = clock

        # The current turn
        self._credit_us = BUDGET_US  # what is left of its budget
        self._open_callbacks = 0  # it ends when this many of our callbacks have run
        self._reads_end_at: Micros | None = None  # None until its first check of reads
        self._checks = 0
        self._waiting: deque[Callable[[], object]] = deque()  # each lets a connection or a reader continue

        # How closely the stack is watched
        self._untimed_us = 0  # the estimated work that may still be delivered without timing
        self._times_all = True
        self._times_all_until: Micros = 0
        self._cpu_us_at_estimates = 0  # the thread's CPU time when deliveries were last allowed to be untimed
        self._penalty_until: Micros = 0

    # Deliveries

    def allows_untimed(self, ration: Ration | None, waiting_bytes: int) -> bool:
        """Return whether a connection may deliver all its waiting bytes without `begin_delivery`, and count
        them if so. `ration` is None if the connection has never been timed.
        """
        portion = FIRST_PORTION if ration is None else ration.portion
        estimate_us = BUDGET_US * waiting_bytes // portion + 1
        if estimate_us > self._untimed_us:
            return False

        self._untimed_us -= estimate_us
        if ration is not None:
            ration.is_split = False
        return True

    def would_allow_untimed(self, waiting_bytes: int) -> bool:
        """Return what `allows_untimed` would return for a new connection, but count nothing."""
        return BUDGET_US * waiting_bytes // FIRST_PORTION < self._untimed_us

    def begin_delivery(
        self, ration: Ration, waiting_bytes: int, on_turn: Callable[[], object], *, is_tls: bool
    ) -> int:
        """Return how many of a connection's waiting bytes it may deliver now. The caller must then call
        `end_delivery`, before it schedules its next read.

        If the result is 0, `on_turn` is called when the connection should ask again.
        """
        # One timed request is enough of a sample for a batch of short requests.
        is_sample = waiting_bytes <= SHORT_BYTES and self._untimed_us > 0 and not self._open_callbacks
        self._untimed_us = BUDGET_US if is_sample else 0

        if ration.is_waiting:
            return 0
        if self._credit_us <= 0 or ration.timing is not None:
            ration.is_waiting = True
            self._enqueue(partial(_resume_connection, ration, on_turn))
            return 0

        now = self._clock()
        is_outdated = ration.timed_at is not None and now - ration.timed_at > STALL_US
        if is_outdated or now < self._penalty_until:
            ration.portion = min(ration.portion, CAUTIOUS_PORTION)

        size = waiting_bytes
        if waiting_bytes > WHOLE_BYTES or ration.is_split:
            size = min(size, max(ration.portion, TLS_PORTION) if is_tls else ration.portion)

        # Each further iteration through which the work is followed costs a system call, so that needs a
        # reason. A handler that has answered at once will probably answer the next short request at once too.
        could_grow = size < waiting_bytes and ration.portion < MAX_PORTION
        ends_at_once = ration.answers_at_once and waiting_bytes <= SHORT_BYTES
        is_followed = could_grow or (self._times_all and not ends_at_once)
        timing = ration.timing = self._begin_timing(ration, HOPS if is_followed else 1)
        timing.began_at = now
        return size

    def end_delivery(
        self,
        ration: Ration,
        delivered_bytes: int,
        left_bytes: int,
        has_answered: Callable[[], bool] | None = None,
    ) -> None:
        """Finish what `begin_delivery` has begun. `has_answered` returns whether the application has written
        to the connection since this delivery. It is None if the caller cannot know that.
        """
        timing = ration.timing
        assert timing is not None
        timing.has_answered = has_answered
        ration.answers_at_once = False
        ration.is_split = left_bytes > 0
        timing.delivered_bytes = delivered_bytes
        timing.spent_us = self._clock() - timing.began_at

        # The woken tasks have not run yet, so charge what they will probably need, and correct that later.
        self._charge(timing, max(timing.spent_us, BUDGET_US * delivered_bytes // ration.portion))
        self._loop.call_soon(self._after_tasks, timing)

    def _adapt(self, ration: Ration, delivered_bytes: int, spent_us: int, now: Micros) -> None:
        """Set a connection's portion from the time that its last delivery has taken."""
        if spent_us > STALL_US and delivered_bytes > TLS_PORTION:
            self._penalty_until = now + PENALTY_FACTOR * spent_us

        fitting_bytes = min(delivered_bytes * BUDGET_US // spent_us, MAX_PORTION) if spent_us else MAX_PORTION
        if spent_us > BUDGET_US:
            ration.portion = max(MIN_PORTION, min(ration.portion, fitting_bytes))
        elif ration.is_split and ration.may_grow:
            ration.portion = max(ration.portion, min(fitting_bytes, delivered_bytes * MAX_GROWTH))
        elif ration.portion < FIRST_PORTION:
            # Nothing shows that a large portion is needed and safe, so only undo the effect of one delay.
            ration.portion = max(ration.portion, min(fitting_bytes, FIRST_PORTION))
        ration.timed_at = now

        # The first part of a burst can seem too cheap, as the task may not be reading yet, or TLS may lack
        # the end of a record. So only later parts count.
        ration.may_grow = ration.may_grow or ration.is_split

    def time_all_for(self, duration_us: int, pause_us: int) -> None:
        """Time every delivery for a while, because the stack has not run for `pause_us`. It was idle, or the
        loop was blocked, perhaps by an untimed delivery.
        """
        is_stall = pause_us > STALL_US and _cpu_us() - self._cpu_us_at_estimates > STALL_US
        if is_stall and not self._times_all:
            duration_us = PENALTY_FACTOR * min(pause_us, 10 * STALL_US)

        self._untimed_us = 0
        self._times_all = True
        self._times_all_until = max(self._times_all_until, self._clock() + duration_us)

    # Reads

    def is_used_up(self) -> bool:
        """Return whether a reader must await `renewed` before its next read."""
        now = self._clock()
        if self._reads_end_at is None:
            self._reads_end_at = now + BUDGET_US
            self._checks = 0
            self._end_turn_soon()

        self._checks += 1
        is_used_up = now >= self._reads_end_at or self._checks >= MAX_CHECKS

        # Once the budget is used up, every reader of the stack must learn that at its next read.
        self.countdown.reads_left = 0 if is_used_up else READS_PER_CHECK
        return is_used_up

    def renewed(self) -> asyncio.Future[None]:
        """Return a future that is done when the caller may read again. Readers continue in the order in which
        they began to wait.
        """
        waiter: asyncio.Future[None] = self._loop.create_future()
        self._enqueue(partial(self._resume_reader, waiter))
        return waiter

    def _resume_reader(self, waiter: asyncio.Future[None]) -> None:
        if waiter.done():
            return  # its task was cancelled

        timing = self._begin_timing(None, 1)
        self._charge(timing, BUDGET_US // READERS_PER_TURN)
        waiter.set_result(None)
        self._loop.call_soon(self._after_tasks, timing)

    # Timing

    def _begin_timing(self, ration: Ration | None, hops: int) -> _Timing:
        """Time the callbacks that are scheduled from now until the caller schedules `_after_tasks`."""
        timing = _Timing(ration, hops)
        self._open_callbacks += 1
        self._loop.call_soon(self._before_tasks, timing)
        return timing

    def _before_tasks(self, timing: _Timing) -> None:
        timing.hops_left -= 1
        if timing.hops_left:
            self._loop.call_soon(self._before_tasks, timing)
        timing.began_at = self._clock()

    def _after_tasks(self, timing: _Timing) -> None:
        now = self._clock()
        timing.spent_us += now - timing.began_at
        if timing.has_answered is not None and timing.ration is not None:
            timing.ration.answers_at_once = timing.has_answered()
            timing.has_answered = None

        if timing.hops_left:
            self._loop.call_soon(self._after_tasks, timing)
            if timing.delivered_bytes > SHORT_BYTES:
                return  # its work may still come. A short request must not delay others for so long.
        else:
            self.busy_us += timing.spent_us
            if timing.ration is not None:
                timing.ration.timing = None
                self._adapt(timing.ration, timing.delivered_bytes, timing.spent_us, now)

        self._charge(timing, timing.spent_us)
        if timing.holds_turn:
            timing.holds_turn = False
            self._end_turn_if_last()
        elif self._credit_us <= 0 and not self._open_callbacks:
            self._end_turn_soon()  # only the end of a turn renews the budget

    def _charge(self, timing: _Timing, total_us: int) -> None:
        self._credit_us -= total_us - timing.charged_us
        timing.charged_us = total_us

    # Turns

    def _enqueue(self, resume: Callable[[], object]) -> None:
        self._waiting.append(resume)
        if not self._open_callbacks:
            self._end_turn_soon()

    def _end_turn_soon(self) -> None:
        self._open_callbacks += 1
        self._loop.call_soon(self._end_turn_if_last)

    def _end_turn_if_last(self) -> None:
        """Begin the next turn, unless further callbacks of this turn are scheduled."""
        self._open_callbacks -= 1
        if self._open_callbacks:
            return

        if self._credit_us <= 0:
            self._untimed_us = 0
        elif not self._times_all or self._clock() >= self._times_all_until:
            self._times_all = False
            self._untimed_us = BUDGET_US
            self._cpu_us_at_estimates = _cpu_us()
        self._credit_us = min(BUDGET_US, max(self._credit_us, -MAX_DEBT_US) + BUDGET_US)
        self._reads_end_at = None

        # A connection may queue itself again, so the length is taken first.
        for _ in range(len(self._waiting)):
            if self._credit_us <= 0:
                break
            self._waiting.popleft()()

        needs_another_turn = self._waiting or self._credit_us <= 0
        if needs_another_turn and not self._open_callbacks:
            self._end_turn_soon()


def _resume_connection(ration: Ration, on_turn: Callable[[], object]) -> None:
    ration.is_waiting = False
    on_turn()


def _cpu_us() -> int:
    return time.thread_time_ns() // 1000
