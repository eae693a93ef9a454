"""Limits how long one VPC can keep an event loop from other VPCs.

Each callback of a VPC runs through the VPC's account, which times it. Once the VPC has spent 2 ms, its *turn*
is over: its further callbacks wait for a later iteration of the loop. They keep their order, so no EOF or
error of the stack overtakes a task that earlier data has woken.

A kernel socket is read whether or not its VPC's turn is over. asyncio runs what the socket's callback has
scheduled before it reads that socket again, and libraries get their back pressure from that. So a task that
the socket has woken runs *out of turn*, ahead of the callbacks that wait. Any other callback must keep its
order, because it may carry the next message of a stream. For that, the VPC's turn is *prolonged*.

One callback cannot be interrupted. So a Protocol or a stream's `read` gets a limited number of bytes at once
(`Portions`), and code that can go on for long without waiting yields when `is_turn_over`.

The context variable `ACCOUNT` names the account of the running code, and `shared_loop` passes the loop's
callbacks to it. `io_scheduler` passes the stack's events, but handles packets and TCP's timeouts without
waiting for a turn. See docs/decisions/0036-fair-shares.md.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextvars import Context, ContextVar, copy_context
from typing import Any, Final

TURN_S = 0.002
"""The length of a turn. A VPC gets a new one in the iteration of the loop after it has used half of that. To
look for faults of order, shorten it so that nearly every callback waits.
"""
MAX_DEBT_TURNS: Final = 8
"""A VPC that has exceeded its turn skips turns until it has made up for that, but at most this many. Those
iterations of the loop let another VPC finish a whole request.
"""
MAX_GROWING_TURNS: Final = 16
"""The number of turns in which a VPC's backlog may reach a new maximum after a task has run out of turn. Such
a task may start another for each message that it reads, and nothing else would slow it down.
"""
MIN_PORTION: Final = 13 * 1024
"""Up to this many bytes are never split, because careless handlers take one read for one message. A Pod's
kernel first sends ten segments of about 1,400 bytes, so it may split a longer message itself.
"""
MAX_PORTION: Final = 64 * 1024
"""A peer may change from bulk data to tiny messages at any time, and other VPCs then wait for one portion of
those. Smaller portions would make bulk transfers costlier.
"""

ACCOUNT: Final[ContextVar[CpuAccount | None]] = ContextVar("account", default=None)


def is_turn_over() -> bool:
    """Return whether the running task should let other VPCs run."""
    account = ACCOUNT.get()
    return account is not None and account.is_used_up()


async def yield_if_turn_is_over() -> None:
    if is_turn_over():
        await asyncio.sleep(0)


class RunningAccounts:
    """How many accounts of one loop are running a callback. One may call the code of another."""

    def __init__(self) -> None:
        self.count = 0


class CpuAccount:
    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        call_soon: Callable[..., Any],
        clock: Callable[[], float],
        context: Context,
        running: RunningAccounts | None = None,
    ) -> None:
        """`call_soon` is the method of `loop` that bypasses all accounts, and `clock` returns seconds. The
        stack's events are handled with the variables of `context`.
        """
        self.busy_s = 0.0
        """The time that all callbacks have taken."""
        self.slow_callbacks = 0
        """The number of callbacks that have taken longer than a turn. Each makes the VPC's portions small."""
        self.must_wait = False
        """Whether a new callback must wait, because the turn is over or earlier callbacks wait."""
        self.waiting: deque[Call] = deque()
        self.context = self.add_to(context)
        self.call_soon_uncharged = call_soon

        self._loop = loop
        self._clock = clock
        self._turn_s = TURN_S
        self._spent_s = 0.0  # in this turn, without the running callback
        self._is_turn_scheduled = False  # `_begin_turn` is scheduled or running
        self._is_running = False
        self._running = running or RunningAccounts()
        self._began_at = 0.0  # when the running callback began
        self._prolongations = 0  # the calls of `prolong_turn` that are in effect

        # The backlog is the number of waiting callbacks. These describe the time since none had to wait.
        self._has_run_out_of_turn = False
        self._max_backlog = 0
        self._growing_turns = 0

    def add_to(self, context: Context) -> Context:
        """Return a copy of `context` whose tasks and callbacks belong to this account."""
        context = context.copy()
        context.run(ACCOUNT.set, self)
        return context

    def call_soon(self, callback: Callable[..., object], *args: Any) -> None:
        """Schedule a callback of this account, whichever code is running."""
        self.call_soon_uncharged(Call(self, callback, args, None))

    def run(self, callback: Callable[..., Any], args: tuple[Any, ...]) -> Any:
        """Call `callback` now, and charge its time."""
        if self._is_running:
            return callback(*args)

        self._is_running = True
        self._running.count += 1
        self._began_at = self._clock()
        try:
            return callback(*args)
        finally:
            del callback, args  # see `Call`
            self._is_running = False
            self._running.count -= 1
            self.charge(self._clock() - self._began_at)

    def run_out_of_turn(self, call: Call) -> None:
        """Run `call` although the turn is over. Its time adds no debt, because a busy socket would otherwise
        keep the VPC's waiting callbacks and timers from ever running.
        """
        spent_s = self._spent_s
        self._has_run_out_of_turn = True
        try:
            self.run(call.callback, call.args)
        finally:
            del call  # see `Call`
            self._spent_s = spent_s

    def prolong_turn(self) -> None:
        """Let no callback wait that the loop has been given so far. It runs them before it polls again."""
        self._prolongations += 1
        self.call_soon_uncharged(self._end_prolongation)

    def _end_prolongation(self) -> None:
        self._prolongations -= 1

    def charge(self, seconds: float) -> None:
        self.busy_s += seconds
        self._spent_s += seconds
        if seconds > self._turn_s:
            self.slow_callbacks += 1

        # The next turn is requested early, so that a VPC that lets the loop iterate often never has to wait.
        if 2 * self._spent_s >= self._turn_s:
            if self._is_turn_over():
                self.must_wait = True
            if not self._is_turn_scheduled:
                self._is_turn_scheduled = True
                self.call_soon_uncharged(self._begin_turn)

    def is_used_up(self) -> bool:
        running_s = self._clock() - self._began_at if self._is_running else 0.0
        return self._spent_s + running_s >= self._turn_s

    def _is_turn_over(self) -> bool:
        return self._spent_s >= self._turn_s and not self._prolongations

    def _begin_turn(self) -> None:
        self._spent_s = max(min(self._spent_s, MAX_DEBT_TURNS * self._turn_s) - self._turn_s, 0.0)
        waiting = self.waiting
        excess = self._excess_backlog()
        try:
            while waiting and (excess > 0 or not self._is_turn_over()):
                excess -= 1
                waiting.popleft().resume(self._loop)
        finally:  # a callback may raise SystemExit
            self.must_wait = bool(waiting) or self._is_turn_over()
            self._is_turn_scheduled = self.must_wait
            if self.must_wait:
                self.call_soon_uncharged(self._begin_turn)
            else:
                self._has_run_out_of_turn = False
                self._max_backlog = self._growing_turns = 0

    def _excess_backlog(self) -> int:
        """Return how many callbacks must run even if the turn is over, so that the backlog stops growing.
        That delays the next read of the VPC's sockets, as on an ordinary loop.
        """
        growth = len(self.waiting) - self._max_backlog
        if growth <= 0:
            return 0

        if self._has_run_out_of_turn:
            if self._growing_turns == MAX_GROWING_TURNS:
                return growth
            self._growing_turns += 1
        self._max_backlog += growth
        return 0


class Portions:
    """Decides how many bytes of one connection are handed over at once.

    A portion is a quarter of the bytes that were handed over since the VPC's last slow callback. It grows so
    slowly because a task may process its data several portions later, and only then prove to be slow.
    """

    __slots__ = ("_account", "_bulk_bytes", "_slow_callbacks")

    def __init__(self, account: CpuAccount) -> None:
        self._account = account
        self._slow_callbacks = account.slow_callbacks
        self._bulk_bytes = 0

    def take(self, waiting_bytes: int, least: int, most: int) -> int:
        """Return the size of the next portion, and count it. `most` has priority over `least`."""
        if self._slow_callbacks != self._account.slow_callbacks:
            self._slow_callbacks = self._account.slow_callbacks
            self._bulk_bytes = 0
        size = min(max(least, self._bulk_bytes // 4), most)
        self._bulk_bytes += min(size, waiting_bytes)
        return size


class Call:
    """A callback of an account. The loop calls this object in place of the callback.

    If the callback is a step of a task that fails, the task's traceback keeps the frames that have called it.
    These frames must not refer to the task afterwards, because asyncio logs its error only when it is freed.
    """

    __slots__ = ("account", "args", "callback", "context", "handle", "may_wait")

    def __init__(
        self,
        account: CpuAccount,
        callback: Callable[..., object],
        args: tuple[Any, ...],
        context: Context | None,
    ) -> None:
        self.account = account
        self.may_wait = True
        self.callback = callback
        self.args = args
        self.context = context  # None stands for the context in which this object is called
        self.handle: Any = None
        """The loop's handle, with which a program can also cancel the callback while it waits."""

    def __repr__(self) -> str:
        return repr(self.callback)  # for the loop's message about an exception

    def __call__(self) -> None:
        account = self.account
        if account.must_wait and self.may_wait:
            if self.context is None:
                self.context = copy_context()
            account.waiting.append(self)
            return

        self.handle = None  # it refers to this object
        if account.must_wait:
            account.run_out_of_turn(self)
        else:
            account.run(self.callback, self.args)
        del self

    def resume(self, loop: asyncio.AbstractEventLoop) -> None:
        """Run the callback after it has waited, as the loop would."""
        handle = self.handle
        self.handle = None
        if handle is not None and handle.cancelled():
            return
        del handle

        assert self.context is not None
        try:
            self.account.run(self.context.run, (self.callback, *self.args))
        except (SystemExit, KeyboardInterrupt):
            raise
        except BaseException as error:  # noqa: BLE001 (whatever the application raises)
            report = {"message": f"Exception in callback {self!r}", "exception": error}
            self.context.copy().run(loop.call_exception_handler, report)
        del self
