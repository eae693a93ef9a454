"""Limits how long one VPC can keep an event loop from other VPCs.

Each callback of a VPC runs through the VPC's account, which times it. Once the VPC has spent 2 ms, its *turn*
is over: its further callbacks wait for a later iteration of the loop. They keep their order, so no EOF or
error of the stack overtakes a task that earlier data has woken.

A kernel socket is read whether or not its VPC's turn is over. asyncio runs what the socket's callback has
scheduled before it reads that socket again, and libraries get their back pressure from that. So such a
callback runs *out of turn*: it never waits.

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
"""The length of a turn, which may span many iterations of the loop. To look for faults of order, shorten it
so that nearly every callback waits.
"""
MAX_DEBT_TURNS: Final = 8
"""A VPC that has exceeded its turn skips turns until it has made up for that, but at most this many. Those
iterations of the loop let another VPC finish a whole request.
"""
LONG_BACKLOG: Final = 1_024
"""The number of waiting callbacks above which a VPC's kernel sockets can no longer add to them. A socket may
start a task for each message, and nothing else would slow it down if those tasks' later steps only waited.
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
        """Whether a new callback must wait. If so, `_begin_turn` is scheduled or running."""
        self.waiting: deque[Call] = deque()
        self.context = self.add_to(context)
        self.call_soon_uncharged = call_soon

        self._loop = loop
        self._clock = clock
        self._turn_s = TURN_S
        self._spent_s = 0.0  # in this turn, without the running callback
        self._is_running = False
        self._running = running or RunningAccounts()
        self._began_at = 0.0  # when the running callback began
        self._has_run_out_of_turn = False  # since the last turn began
        self._backlog = 0  # the number of callbacks that the last turn has left waiting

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

    def charge(self, seconds: float) -> None:
        self.busy_s += seconds
        self._spent_s += seconds
        if seconds > self._turn_s:
            self.slow_callbacks += 1
        if self._spent_s >= self._turn_s and not self.must_wait:
            self.must_wait = True
            self.call_soon_uncharged(self._begin_turn)

    def is_used_up(self) -> bool:
        running_s = self._clock() - self._began_at if self._is_running else 0.0
        return self._spent_s + running_s >= self._turn_s

    def _begin_turn(self) -> None:
        self._spent_s = min(self._spent_s, MAX_DEBT_TURNS * self._turn_s) - self._turn_s
        waiting = self.waiting

        # A long backlog must not grow with each read of a socket. So the turn is prolonged, which delays the
        # next read as on an ordinary loop.
        excess = len(waiting) - max(self._backlog, LONG_BACKLOG) if self._has_run_out_of_turn else 0
        self._has_run_out_of_turn = False
        try:
            while waiting and (self._spent_s < self._turn_s or excess > 0):
                excess -= 1
                waiting.popleft().resume(self._loop)
        finally:  # a callback may raise SystemExit
            self._backlog = len(waiting)
            self.must_wait = bool(self.waiting) or self._spent_s >= self._turn_s
            if self.must_wait:
                self.call_soon_uncharged(self._begin_turn)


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
        may_wait: bool = True,
    ) -> None:
        self.account = account
        self.may_wait = may_wait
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
