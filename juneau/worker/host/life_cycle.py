"""The one state machine that starts, restarts and stops the code of a service.

    WAITING ──► STARTING ──► RUNNING ──► STOPPING ──► STOPPED
                  ▲   │        │
                  │   ▼        │         (`stop` leads to STOPPING from each state before it)
                  FAILED ◄─────┘

A service has one life cycle for the whole worker, and may have one more in each VPC. What runs in it is a
`Program`: see `programs` and `per_vpc_objects`. docs/reference/services.md#the-life-cycle has the rules.
"""

from __future__ import annotations

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context
from enum import Enum, auto
from typing import Final
from weakref import WeakValueDictionary

from juneau.base import forced_collections
from juneau.base.backoff import RESTARTS
from juneau.services.framework import CannotRun
from juneau.services.limits import GRACE_S, STOP_GRACE_S
from juneau.worker.host.resource_cleanup import ScopeCleanup
from juneau.worker.servers import native_servers
from juneau.worker.servers.open_servers import OpenServers

log = logging.getLogger(__name__)

SLOW_S: Final = 30.0
"""A start that takes longer is reported as an error, but goes on."""
_NO_SERVER: Final = (
    "it has ended without an open server (open one at 0.0.0.0 with asyncio, or return an application)"
)
_START_LOCKS: Final[WeakValueDictionary[int, asyncio.Lock]] = WeakValueDictionary()
"""The lock that the life cycles of an event loop share, by the loop's `id`."""


class State(Enum):
    WAITING = auto()
    """The predecessor, such as the VPC's former object, has not stopped yet."""
    STARTING = auto()
    RUNNING = auto()
    FAILED = auto()
    """An attempt has ended, and the next one follows after a backoff."""
    STOPPING = auto()
    STOPPED = auto()


class Program(ABC):
    """One form of a service's code, as a life cycle runs it."""

    servers: OpenServers
    """The scope in which the code runs."""
    cleanup: ScopeCleanup
    step: str
    """What runs now, for messages: "start shop in VPC blue"."""
    start_timeout_s: float | None
    backoff = RESTARTS
    stop_timeout_s: float | None = GRACE_S + STOP_GRACE_S

    @abstractmethod
    async def run(self, started: Callable[[], None]) -> None:
        """Make one attempt: call `started` once clients can be served, and go on until `interrupt`."""

    @abstractmethod
    async def release(self, *, has_failed: bool) -> None:
        """Free what an attempt has left behind."""

    def interrupt(self, attempt: asyncio.Task[None]) -> None:
        attempt.cancel()

    def why_slow(self) -> str:
        return f"it has not returned after {SLOW_S:.0f} s (run a server in `serve`)"

    def describe(self, error: BaseException) -> str:
        return f"{type(error).__name__}: {error}"

    def log_line(self, error: BaseException) -> str:
        return f"{self.step} failed: {self.describe(error)} (tried again soon)"


class LifeCycle:
    """Keeps a program running until `stop`."""

    def __init__(
        self,
        program: Program,
        context: Context,
        on_change: Callable[[], None],
        predecessor: asyncio.Future[None] | None = None,
    ) -> None:
        """Start a task that runs `program`, and makes a new attempt whenever it fails.

        The first attempt waits for `predecessor`, the stop of the program that this one replaces. Each
        attempt gets a copy of `context`. `on_change` is called when an attempt has started, has failed or is
        slow.
        """
        self.state = State.WAITING
        self.error = ""
        """Why the last attempt has failed, or that this one is slow. It stays until an attempt has
        started.
        """
        self.error_class: type[BaseException] = Exception

        self._program = program
        self._context = context
        self._on_change = on_change
        self._loop = asyncio.get_running_loop()
        self._start_lock = _START_LOCKS.setdefault(id(self._loop), asyncio.Lock())

        self._attempt: asyncio.Task[None] | None = None
        self._failure = ""
        """The error of the current attempt."""
        self._timers: list[asyncio.TimerHandle] = []
        self._must_end = asyncio.Event()  # set to end the current attempt
        self._skips_backoff = asyncio.Event()  # set to cut short the delay before the next attempt
        self._has_outcome = asyncio.Event()  # set once an attempt has started, has failed or is slow

        self._task = asyncio.create_task(self._run(predecessor), name="life cycle", context=context.copy())

    async def wait_for_outcome(self) -> None:
        """Wait until the attempt has started, has failed or is slow. After a failure, try again at once."""
        if self.state is State.FAILED:
            self._has_outcome.clear()
            self._skips_backoff.set()
        await self._has_outcome.wait()

    def stop(self, wait_for_users: Callable[[], Awaitable[object]]) -> asyncio.Task[None]:
        """Begin to stop the program, and return a task that is done when it has stopped.

        No further attempt is made. The current one goes on until `wait_for_users` returns, because other
        code, such as an open request, may still need it.
        """
        self.state = State.STOPPING
        self._cancel_timers()

        # Wake the callers of `wait_for_outcome`, and `_run` if it is in its backoff.
        self._has_outcome.set()
        self._skips_backoff.set()

        async def finish() -> None:
            await wait_for_users()
            self._must_end.set()  # makes `_task` interrupt the program and clean up
            await self._task
            self.state = State.STOPPED
            forced_collections.request()

        return asyncio.create_task(finish(), context=self._context.copy())

    def _is_stopping(self) -> bool:
        return self.state in (State.STOPPING, State.STOPPED)

    async def _run(self, predecessor: asyncio.Future[None] | None) -> None:
        """Run the program, and restart it with a backoff after each failure, until `stop` is called.

        First wait for `predecessor`, the stop of the program that this one replaces.
        """
        if predecessor is not None:
            await asyncio.wait([predecessor])

        delay_s = 0.0
        while not self._is_stopping():
            await self._wait_for_turn()
            if self._is_stopping():
                return

            began = self._loop.time()
            await self._make_attempt()
            if self._is_stopping():
                await self._program.release(has_failed=bool(self._failure))
                return

            # An attempt that ends without `stop` has failed. Free its ports, which the next one needs, and
            # then the tasks and connections that it has left behind.
            await self._program.servers.reset()
            self._report(State.FAILED, self._failure)
            await self._program.release(has_failed=True)
            self._program.cleanup.warn_if_piling_up(self._program.step)

            # Sleep before the next attempt. `stop` and `wait_for_outcome` can end the sleep early.
            ran_s = self._loop.time() - began
            delay_s = self._program.backoff.after(delay_s, ran_s)
            with suppress(TimeoutError):
                async with asyncio.timeout(delay_s):
                    await self._skips_backoff.wait()

    async def _wait_for_turn(self) -> None:
        """Let only one attempt begin in an iteration of the event loop.

        A new worker starts all its VPCs, and each may compute for a while. In between, it must send
        heartbeats and serve those that have started. The wait does not count towards `start_timeout_s`.
        """
        await self._start_lock.acquire()
        self._loop.call_soon(self._start_lock.release)

    async def _make_attempt(self) -> None:
        """Run the program once, until it fails, exceeds its time to start, or is stopped."""
        program = self._program
        self.state = State.STARTING
        # This is the default message. A successful start clears it, and any other error replaces it.
        self._failure = f"{program.step}: it was cancelled"
        self._skips_backoff.clear()
        must_end = asyncio.Event()  # set when the program ends, by the start timeout, or by `stop`
        self._must_end = must_end

        self._timers = [self._loop.call_later(SLOW_S, self._on_slow)]
        if program.start_timeout_s is not None:
            self._timers.append(self._loop.call_later(program.start_timeout_s, self._on_timeout))

        # The program gets its own task, so that its cancellation and context variables do not affect ours.
        attempt = asyncio.create_task(self._call_program(), name=program.step, context=self._context.copy())
        attempt.add_done_callback(lambda _: must_end.set())
        self._attempt = attempt
        try:
            await must_end.wait()
        finally:
            self._cancel_timers()
            self._attempt = None

        # After `stop` or a timeout, the program still runs.
        if not attempt.done():
            program.interrupt(attempt)
            await asyncio.wait([attempt], timeout=program.stop_timeout_s)
        if not attempt.done():
            log.error("%s: it does not end although it was cancelled", program.step)

    async def _call_program(self) -> None:
        """Run the program once. Report when it has started, and record a failure if it ends by itself."""
        attempt = asyncio.current_task()
        assert attempt is not None

        def is_current() -> bool:
            # Once this attempt was told to end, ignore what it reports: it may fail only because we have
            # closed its servers.
            return attempt is self._attempt and not self._must_end.is_set() and not self._is_stopping()

        def started() -> None:
            if is_current() and self.state is State.STARTING:
                self._cancel_timers()
                self._failure = ""
                self._program.cleanup.on_started()
                self._report(State.RUNNING, "")

        # Make libraries that listen in C code, such as grpcio, raise an error: no Pod could reach them.
        native_servers.refuse()
        try:
            await self._program.run(started)
        except GeneratorExit:
            raise  # the garbage collector closes this coroutine, which is no failure of the service
        except BaseException as error:  # noqa: BLE001 - one failing service must not stop the others
            if is_current():
                self._record_failure(error, is_cancelled=attempt.cancelling() > 0)
        else:  # a program should run until it is stopped, so returning is a failure too
            if is_current():
                self._record_failure(None, is_cancelled=attempt.cancelling() > 0)

    def _record_failure(self, error: BaseException | None, *, is_cancelled: bool = False) -> None:
        """Store and log why the program has ended although it was not stopped.

        `error` is the exception that is being handled, or None if the program has returned. `is_cancelled`
        tells whether its task has a pending request to cancel.
        """
        step = self._program.step  # such as "start shop in VPC blue"
        self.error_class = Exception if error is None else type(error)

        # Check the error too: in Python 3.11, a TaskGroup that has failed leaves its task marked as
        # cancelled.
        if is_cancelled and isinstance(error, asyncio.CancelledError | None):
            self._failure = f"{step}: its own code or one of its task groups has cancelled it"
            log.warning("%s (started again soon)", self._failure)
        elif error is None:
            self._failure = f"{step}: {_NO_SERVER}"
            log.error("%s", self._failure)
        elif isinstance(error, CannotRun):  # its message explains the problem, so log no traceback
            self.error_class = type(error.__cause__ or error)
            self._failure = f"{step}: {error}"
            log.error("%s", self._failure)
        else:
            cause = error
            while isinstance(cause, BaseExceptionGroup):  # a group's text only counts its members
                cause = cause.exceptions[0]
            self._failure = f"{step}: {self._program.describe(cause)}"
            log.error(
                "%s",
                self._program.log_line(cause),
                exc_info=error,
                extra={"juneau_program": type(self._program).__name__},
            )

    def _on_slow(self) -> None:
        problem = f"{self._program.step}: {self._program.why_slow()}"
        log.warning("%s", problem)
        self.error_class = TimeoutError
        self._report(State.STARTING, problem)

    def _on_timeout(self) -> None:
        """End an attempt that has not started within `start_timeout_s`, and record that as its failure."""
        limit_s = self._program.start_timeout_s
        # `raise from` sets the cause, so that the failure is classified as a TimeoutError.
        try:
            raise CannotRun(f"cancelled after {limit_s:g} s (see start_timeout_s)") from TimeoutError()
        except CannotRun as error:
            self._record_failure(error)
        self._must_end.set()

    def _report(self, state: State, error: str) -> None:
        if self._is_stopping():
            return
        self.state = state
        self.error = error
        self._has_outcome.set()
        self._on_change()

    def _cancel_timers(self) -> None:
        for timer in self._timers:
            timer.cancel()
