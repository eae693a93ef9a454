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
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final

from juneau.testing.fuzz.clients.driver import is_timeout
from juneau.testing.fuzz.exceptions import summarize
from juneau.testing.network import Network
from juneau.testing.network.scheduler.uncaught import PROGRAMMING_ERRORS

LONG_STALL_S: Final = 2.0
"""The seconds from which a stall may end connections, because libraries' own timeouts expire. A shorter stall
is no worse than the fault "loss", after which TCP repeats a SYN only after 1 s.
"""
INTERRUPTED: Final = object()
"""The result of a rule that was cancelled, or that has raised a timeout which a stall has caused."""


class Interruptions:
    def __init__(self, net: Network, on_fault: Callable[[bool], None]) -> None:
        """`on_fault` is called just before a fault occurs, with whether that fault may end connections."""
        self._net = net
        self._on_fault = on_fault
        self._planned_stall: tuple[int, float] | None = None
        self._planned_cancel: int | None = None
        self._stalled_s = 0.0
        """The length of the stall that has occurred in the running rule, or 0."""
        self._has_cancelled = False

    def plan_stall(self, iteration: int, seconds: float) -> None:
        self._planned_stall = iteration, seconds

    def plan_cancel(self, iteration: int) -> None:
        self._planned_cancel = iteration

    @property
    def planned_stall_s(self) -> float:
        return self._planned_stall[1] if self._planned_stall else 0

    def stall_explains(self, error: BaseException) -> bool:
        """Return whether a stall in the running rule may have caused `error`."""
        if not self._stalled_s or isinstance(error, PROGRAMMING_ERRORS):
            return False
        return is_timeout(error) or (self._stalled_s >= LONG_STALL_S and summarize(error).is_expected)

    def run_rule(self, rule: Callable[[], Any], wait_for: Callable[[Any], Any]) -> Any:
        """Call `rule` with the planned faults, and return its result or `INTERRUPTED`.

        `wait_for` runs a coroutine to its end, and returns its result.
        """
        __tracebackhide__ = True
        stall, self._planned_stall = self._planned_stall, None
        cancel_at, self._planned_cancel = self._planned_cancel, None
        try:
            with self._counting(stall, None):  # a blocking rule runs the loop within this call
                returned = rule()
            if not inspect.iscoroutine(returned):
                return returned
            return wait_for(self._run_async(returned, None if self._stalled_s else stall, cancel_at))
        except Exception as error:
            if self.stall_explains(error):
                return INTERRUPTED
            raise
        finally:
            self._stalled_s = 0
            self._has_cancelled = False

    async def _run_async(
        self, rule: Awaitable[Any], stall: tuple[int, float] | None, cancel_at: int | None
    ) -> Any:
        """Await `rule`, and treat its cancellation as `asyncio.timeout` does."""
        __tracebackhide__ = True
        task = asyncio.current_task()
        assert task is not None
        earlier_cancellations = task.cancelling()
        try:
            with self._counting(stall, None if cancel_at is None else (cancel_at, task)):
                return await rule
        except asyncio.CancelledError:
            # A task group that spans rules may have cancelled the task too, which is a failure.
            if self._has_cancelled and task.cancelling() <= earlier_cancellations + 1:
                return INTERRUPTED
            raise
        finally:
            if self._has_cancelled:
                task.uncancel()

    @contextlib.contextmanager
    def _counting(
        self, stall: tuple[int, float] | None, cancel: tuple[int, asyncio.Task[Any]] | None
    ) -> Iterator[None]:
        """Count the loop's iterations during the block. Each fault is a tuple that begins with its number."""
        iteration = 0

        def after_iteration() -> None:
            nonlocal iteration
            iteration += 1
            if stall is not None and iteration == stall[0]:
                self._stall(stall[1])
            if cancel is not None and iteration == cancel[0]:
                self._on_fault(False)
                self._has_cancelled = True
                cancel[1].cancel()

        self._net.loop.after_iteration = after_iteration
        try:
            yield
        finally:
            self._net.loop.after_iteration = None

    def _stall(self, seconds: float) -> None:
        """Block the event loop. As in a busy process, the kernel still receives and acknowledges packets."""
        self._on_fault(seconds >= LONG_STALL_S)
        self._stalled_s = seconds
        # The empty context belongs to no host, so the stall does not count as a blocking call of the model.
        contextvars.Context().run(self._net.threads.block, lambda: False, seconds)
