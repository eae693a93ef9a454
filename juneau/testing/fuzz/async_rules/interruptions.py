"""The faults "stall" and "cancel" of a `NetworkMachine`, which occur at an iteration of the event loop.

Many bugs of connection handling need a timeout or a cancellation at one particular `await`, for example just
after a reply has arrived and before the waiting task has resumed. No fault of the network produces that. Both
faults act between two iterations, and so keep the order of callbacks that asyncio guarantees.

`juneau fuzz --calls` counts a call's own suspensions instead. But a rule may wait only once, in
`asyncio.gather`, while its tasks pass many `await`s, and iterations also reach the server's timeouts.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import inspect
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from juneau.testing.fuzz.async_rules.excuses import Excuses
from juneau.testing.fuzz.async_rules.upstream import UpstreamPackets
from juneau.testing.network import Network

_MOST_HEAD_START_S: Final = 1.0
"""The most virtual seconds for which the first call of `together` runs alone. It may wait for the others."""


class InterruptedRule(NamedTuple):
    """The result of a rule that was cancelled, or that has raised an error which a stall has caused."""

    error: str
    """The name of the exception's class."""


@dataclass
class _Plan:
    """The interruptions of one rule, and how far that rule has come."""

    stall_at: int = 0
    stall_s: float = 0
    cancel_at: int = 0
    cancelled_call: int | None = None
    """The index of the call of `together` to cancel, or None to cancel the whole rule."""

    iterations: int = 0
    task: asyncio.Task[Any] | None = None
    """The task that runs the rule, if the rule is async."""
    calls: list[asyncio.Future[Any]] = field(default_factory=list)
    """The calls that `together` is running."""
    moments: int = 0
    """How often the call to cancel has begun to wait or was woken."""
    waits_for: tuple[object, bool] | None = None
    """The future for which that call was last seen to wait, and whether the future was done."""
    cancelled: asyncio.Future[Any] | None = None
    """The task that the fault has cancelled."""


class Interruptions:
    def __init__(self, net: Network, excuses: Excuses, upstream: UpstreamPackets) -> None:
        self._net = net
        self._excuses = excuses
        self._upstream = upstream
        self._planned = _Plan()
        self._running = _Plan()
        self.most_iterations = 1
        """The number of iterations of the longest rule so far."""
        self.has_run_together = False

    def plan_stall(self, iteration: int, seconds: float) -> None:
        self._planned.stall_at = iteration
        self._planned.stall_s = seconds

    def plan_cancel(self, iteration: int, call: int | None) -> None:
        self._planned.cancel_at = iteration
        self._planned.cancelled_call = call

    @property
    def planned_stall_s(self) -> float:
        return self._planned.stall_s

    def run_rule(self, rule: Callable[[], Any], wait_for: Callable[[Any], Any]) -> Any:
        """Call `rule` with the planned faults, and return its result or an `InterruptedRule`.

        `wait_for` runs a coroutine to its end, and returns its result.
        """
        __tracebackhide__ = True
        self._running, self._planned = self._planned, _Plan()
        try:
            with self._counting():  # a blocking rule runs the loop within this call
                returned = rule()
            return wait_for(self._run_async(returned)) if inspect.iscoroutine(returned) else returned
        except Exception as error:
            if self._excuses.stall_explains(error):
                return InterruptedRule(type(error).__name__)
            raise
        finally:
            self.most_iterations = max(self.most_iterations, self._running.iterations)
            self._running = _Plan()

    async def _run_async(self, rule: Awaitable[Any]) -> Any:
        """Await `rule`, and treat its cancellation as `asyncio.timeout` does."""
        __tracebackhide__ = True
        plan = self._running
        task = plan.task = asyncio.current_task()
        assert task is not None
        earlier_cancellations = task.cancelling()
        try:
            with self._counting():
                return await rule
        except asyncio.CancelledError:
            # A task group that spans rules may have cancelled the task too, which is a failure.
            expected = earlier_cancellations + (plan.cancelled is task)
            if plan.cancelled is not None and task.cancelling() <= expected:
                return InterruptedRule("CancelledError")
            raise
        finally:
            if plan.cancelled is task:
                task.uncancel()

    async def together(self, awaitables: Sequence[Awaitable[Any]]) -> list[Any]:
        """Do the work of `NetworkMachine.together`."""
        __tracebackhide__ = True
        plan = self._running
        calls = self._start(awaitables)
        plan.calls += calls
        self.has_run_together = True
        cancellation: asyncio.CancelledError | None = None
        try:
            await asyncio.gather(*calls, return_exceptions=True)
        except asyncio.CancelledError as error:  # `gather` has cancelled the calls, and has waited for them
            cancellation = error
        finally:
            plan.calls = [each for each in plan.calls if each not in calls]

        # What a fault has caused must not hide the failure of another call.
        errors = [failure for each in calls if not each.cancelled() and (failure := each.exception())]
        for failure in errors:
            if not self._excuses.stall_explains(failure):
                raise failure
        if cancellation is not None:
            raise cancellation
        if any(each.cancelled() and each is not plan.cancelled for each in calls):
            raise AssertionError(
                "together: a call has raised CancelledError, but nobody has cancelled that call"
            )
        if errors:
            raise errors[0]
        return [each.result() for each in calls]

    def _start(self, awaitables: Sequence[Awaitable[Any]]) -> list[asyncio.Future[Any]]:
        """Start the calls. If an upstream answer is to be held up, the later calls wait for that moment.

        Calls that start at once would all reach a cache before the first byte of a download does.
        """
        hold_begun = self._upstream.hold_begun
        if hold_begun is None or not awaitables:
            return [asyncio.ensure_future(each) for each in awaitables]

        first = asyncio.ensure_future(awaitables[0])
        later = [_start_after([first, hold_begun], each) for each in awaitables[1:]]
        return [first, *later]

    @contextlib.contextmanager
    def _counting(self) -> Iterator[None]:
        self._net.loop.after_iteration = self._after_iteration
        try:
            yield
        finally:
            self._net.loop.after_iteration = None

    def _after_iteration(self) -> None:
        plan = self._running
        plan.iterations += 1
        if plan.iterations == plan.stall_at:
            self._stall(plan.stall_s)
        if plan.task is not None and plan.cancelled is None:
            plan.cancelled = _task_to_cancel(plan)
            if plan.cancelled is not None:
                plan.cancelled.cancel()

    def _stall(self, seconds: float) -> None:
        """Block the event loop. As in a busy process, the kernel still receives and acknowledges packets."""
        self._excuses.on_stall(seconds)
        # The empty context belongs to no host, so the stall does not count as a blocking call of the model.
        contextvars.Context().run(self._net.threads.block, lambda: False, seconds)


def _start_after(events: list[asyncio.Future[Any]], call: Awaitable[Any]) -> asyncio.Future[Any]:
    """Return a task that awaits `call` once one of `events` is done, unless `call` is running already."""
    if not inspect.iscoroutine(call):
        return asyncio.ensure_future(call)

    async def wait_and_call() -> Any:
        __tracebackhide__ = True
        await asyncio.wait(events, timeout=_MOST_HEAD_START_S, return_when=asyncio.FIRST_COMPLETED)
        return await call

    task = asyncio.create_task(wait_and_call())
    task.add_done_callback(lambda _: call.close())  # after a cancellation, Python would warn of the coroutine
    return task


def _task_to_cancel(plan: _Plan) -> asyncio.Future[Any] | None:
    """Return the task whose cancellation is due after this iteration, if there is one.

    For a single call, only the iterations count in which it has begun to wait or was woken. So half of its
    cancellations come just after a wake-up, which a pool or a lock must then pass on to another call.
    """
    if plan.cancelled_call is None or not plan.calls:
        return plan.task if plan.iterations == plan.cancel_at else None

    call = plan.calls[plan.cancelled_call % len(plan.calls)]
    if call.done():
        return None
    future = getattr(call, "_fut_waiter", None)  # it is None after `sleep(0)`
    waits_for = future, future is None or future.done()
    if future is None or waits_for != plan.waits_for:
        plan.waits_for = waits_for
        plan.moments += 1
    return call if plan.moments == plan.cancel_at else None
