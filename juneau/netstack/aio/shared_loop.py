"""Makes an event loop fit for the stacks of several VPCs, by replacing its methods that schedule callbacks.

**Each callback runs through the `CpuAccount` that its context names.** Tasks and futures schedule their steps
with `loop.call_soon`, so this covers every library.

**After a delay, what has arrived is delivered before timers run.** Suppose that the process was blocked or
paused for seconds. The loop would then read one batch of packets, and run its overdue timers. These would
close connections as idle whose requests still wait in the link. So the first overdue timer reads what the
link has queued, and timers then run behind the deliveries, and behind the tasks that these wake.
"""

from __future__ import annotations

import time
from asyncio import current_task, isfuture
from collections.abc import Callable
from contextvars import Context, copy_context
from functools import partial
from typing import Any, Final

from juneau.netstack.aio.cpu_account import ACCOUNT, Call, CpuAccount, RunningAccounts

DELAY_S: Final = 0.1
"""A timer that fires later than this shows a delay. A worker's heartbeat is a timer of 0.25 s, so any delay
above 0.35 s is noticed.
"""
LONG_DELAY_S: Final = 1.0
"""After a longer delay, timers also wait until the loop has polled the kernel's sockets. That takes two
iterations, which would make each timer much later if the delay is only that of very many busy VPCs.
"""
MAX_CATCH_UP_S: Final = 1.0
"""The most seconds for which the link is read after a delay. It also gets at most half as long as the delay.
"""

# Compiled code would look these methods up for each callback, which takes longer than calling them.
_get_from_context: Final = Context.get
_running_account: Final = ACCOUNT.get


class SharedLoop:
    def __init__(self, loop: Any, clock: Callable[[], float] = time.perf_counter) -> None:
        """Replace the methods of `loop`, for as long as it exists. Accounts measure with `clock`."""
        self.loop = loop
        self.read_queued: Callable[[float], None] = lambda seconds: None
        """Passes the packets that wait in the link to the stacks, for at most that many seconds."""
        self._clock = clock
        self._context = copy_context()
        self._running = RunningAccounts()

        self._caught_up_at = 0.0  # when `read_queued` last returned
        self._held: list[_Timer] = []  # these wait until the loop has polled the kernel's sockets
        self._released: dict[CpuAccount | None, int] = {}
        """For each account, the number of timers that `_release` has scheduled, and that have not run yet."""

        self._call_soon = loop.call_soon
        self._call_soon_threadsafe = loop.call_soon_threadsafe
        self._call_later = loop.call_later
        self._call_at = loop.call_at
        loop.call_soon = self.call_soon
        loop.call_soon_threadsafe = self.call_soon_threadsafe
        loop.call_later = self.call_later
        loop.call_at = self.call_at

    def new_account(self) -> CpuAccount:
        return CpuAccount(self.loop, self._call_soon, self._clock, self._context, self._running)

    def call_soon(self, callback: Any, *args: Any, context: Context | None = None) -> Any:
        account = _account_for(callback, context)
        if account is None:
            return self._call_soon(callback, *args, context=context)

        call = Call(account, callback, args, context)
        call.handle = handle = self._call_soon(call, context=context)

        # A caller that runs neither through an account nor in a task may be a kernel socket's callback.
        if not self._running.count and current_task(self.loop) is None:
            is_from_future = context is not None and len(args) == 1 and isfuture(args[0])
            if is_from_future:
                call.may_wait = False
            else:
                account.prolong_turn()
        return handle

    def call_soon_threadsafe(self, callback: Any, *args: Any, context: Context | None = None) -> Any:
        account = _account_for(callback, context)
        if account is None:
            return self._call_soon_threadsafe(callback, *args, context=context)

        call = Call(account, callback, args, context)
        call.handle = handle = self._call_soon_threadsafe(call, context=context)
        return handle

    # Timers. The loop's own methods call each other, so a callback may be a `_Timer` already.

    def call_later(self, delay: Any, callback: Any, *args: Any, context: Context | None = None) -> Any:
        if isinstance(callback, _Timer):
            return self._call_later(delay, callback, context=context)
        timer = _Timer(self, self.loop.time() + max(delay, 0), callback, args, context)
        timer.handle = handle = self._call_later(delay, timer, context=context)
        return handle

    def call_at(self, when: Any, callback: Any, *args: Any, context: Context | None = None) -> Any:
        if isinstance(callback, _Timer):
            return self._call_at(when, callback, context=context)
        timer = _Timer(self, max(when, self.loop.time()), callback, args, context)
        timer.handle = handle = self._call_at(when, timer, context=context)
        return handle

    def on_due(self, timer: _Timer) -> None:
        """Run a timer that has fired, or hold it. One that is on time waits only for earlier ones."""
        late_s = self.loop.time() - max(timer.due_at, self._caught_up_at)
        if late_s > DELAY_S:
            self._context.copy().run(self.read_queued, min(late_s / 2, MAX_CATCH_UP_S))
            self._caught_up_at = self.loop.time()

        if self._held or late_s > LONG_DELAY_S:
            self._hold(timer)
        elif late_s > DELAY_S or (self._released and _running_account() in self._released):
            self._release(timer)
        else:
            _call_through_account(partial(_run_unless_cancelled, timer), timer.context)

    def _hold(self, timer: _Timer) -> None:
        # Only between two iterations has the loop certainly polled its sockets.
        if not self._held:
            self._call_soon(self._call_soon, self._release_held, context=self._context.copy())
        if timer.context is None:
            timer.context = copy_context()
        self._held.append(timer)

    def _release_held(self) -> None:
        held = self._held
        self._held = []
        for timer in held:
            assert timer.context is not None
            timer.context.run(self._release, timer)

    def _release(self, timer: _Timer) -> None:
        """Run a timer in two steps. The first waits behind its VPC's deliveries, and the second behind the
        tasks that they wake. The caller has entered the timer's context.
        """
        account = _running_account()
        self._released[account] = self._released.get(account, 0) + 1
        second_step = partial(self._run_released, account, timer)
        _call_through_account(partial(self.call_soon, second_step, context=timer.context), timer.context)

    def _run_released(self, account: CpuAccount | None, timer: _Timer) -> None:
        self._released[account] -= 1
        if not self._released[account]:
            del self._released[account]
        _run_unless_cancelled(timer)


def _account_for(callback: object, context: Context | None) -> CpuAccount | None:
    if isinstance(callback, _Timer):  # uvloop passes one without a delay to `call_soon`
        return None
    # uvicorn may start a request's task in an empty context, which then counts as the caller's.
    return _get_from_context(context, ACCOUNT) if context else _running_account()


def _call_through_account(callback: Callable[[], object], context: Context | None) -> None:
    """Call `callback` now, or in its account's next turn. The caller has entered `context`."""
    account = _running_account()
    if account is None:
        callback()
    else:
        Call(account, callback, (), context)()


class _Timer:
    """The callback of a timer. The loop calls this object in its place."""

    __slots__ = ("args", "callback", "context", "due_at", "handle", "shared")

    def __init__(
        self, shared: SharedLoop, due_at: float, callback: Any, args: tuple[Any, ...], context: Context | None
    ) -> None:
        self.shared = shared
        self.due_at = due_at
        self.callback = callback
        self.args = args
        self.context = context
        self.handle: Any = None

    def __repr__(self) -> str:
        return repr(self.callback)

    def __call__(self) -> None:
        self.shared.on_due(self)


def _run_unless_cancelled(timer: _Timer) -> None:
    """It is no method, because the loop's message about an exception would not name the callback then."""
    handle = timer.handle
    timer.handle = None  # it refers to the timer
    if not handle.cancelled():
        timer.callback(*timer.args)
