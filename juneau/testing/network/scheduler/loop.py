"""An event loop with virtual time and a reproducible order of callbacks.

A test of timeouts and retries must not take their real time, and a failure must repeat with its seed. So this
loop has no selector and never waits: when no callback is ready, time jumps to the next timer or packet. If
there is none, it raises Deadlock. If callbacks keep it busy at one instant, it raises Livelock.

All hosts share the loop. A context variable, `CURRENT_BOOT`, says to which host a task or callback belongs.
Callbacks of one host run in the order that asyncio documents. Hosts are different machines, so the order
between their callbacks is random, and the seed decides it. Networking is in `aio` and `hosts`.

A change must not let anything but the seed decide an order: not a real clock, not an address in memory (see
`deterministic_task_hashes`), and not the garbage collector, which runs only at fixed iterations.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import gc
import math
import threading
from collections import deque
from collections.abc import Callable, Iterator
from random import Random
from typing import Any, Final, Protocol

from juneau.netstack.types import SECOND, Micros
from juneau.testing.clock import Timer, VirtualClock
from juneau.testing.network.errors import Deadlock, Livelock, OutOfTime
from juneau.testing.network.patching.shims import THIS_THREAD
from juneau.testing.network.scheduler.deterministic_task_hashes import SimFuture, SimTask, describe
from juneau.testing.network.scheduler.host_crash_cleanup import is_effect_of_crash
from juneau.testing.network.scheduler.signals import exceptions_of_handlers
from juneau.testing.network.scheduler.uncaught import UncaughtExceptions


class TaskOwner(Protocol):
    """The owner of tasks and callbacks: one start of a simulated host, which is `alive` until that host
    crashes. The class `Boot` implements it.
    """

    alive: bool
    host: Any


CURRENT_BOOT: Final[contextvars.ContextVar[TaskOwner | None]] = contextvars.ContextVar(
    "juneau_boot", default=None
)
"""The `Boot` (one start of a simulated host) whose code is running, or None. Tasks and callbacks inherit it,
like any context variable.
"""

OUTLASTS_RUN: Final = contextvars.ContextVar("juneau_lasting", default=False)
"""Whether the tasks that the running code creates survive the end of `Network.run`, instead of being
cancelled. It is true in a host's `boot` coroutine and in all that this starts.
"""

ITERATIONS_PER_INSTANT: Final = 100_000
"""The number of iterations without virtual time advancing after which Livelock is raised."""
ITERATIONS_AT_DEADLINE: Final = 1_000
"""The number of iterations without virtual time advancing after which the clock advances by one microsecond,
provided that a timer has fired at this instant. Otherwise, a program that polls until the clock is strictly
past its deadline would never finish.
"""
GC_ITERATIONS: Final = 20_000
"""The number of iterations between garbage collections. Finalizers thus run at the same point in every run.
"""
_STOP_WHEN_DONE: Final = asyncio.base_events._run_until_complete_cb  # type: ignore[attr-defined]


def running_boot() -> TaskOwner | None:
    """Return the `Boot` (one start of a host) whose code is running, or None outside any host. It also works
    if the program has entered an empty `Context`.
    """
    boot: TaskOwner | None = CURRENT_BOOT.get() or THIS_THREAD.boot
    return boot


def is_on_crashed_host() -> bool:
    boot = running_boot()
    return boot is not None and not boot.alive


class _Timer(asyncio.TimerHandle):
    __slots__ = ("entry",)

    entry: Timer


class VirtualLoop(asyncio.BaseEventLoop):
    """`asyncio.BaseEventLoop` with a virtual clock instead of a selector."""

    _ready: deque[asyncio.Handle]
    _current_handle: asyncio.Handle | None
    _stopping: bool
    _check_closed: Callable[[], None]

    def __init__(self, clock: VirtualClock, *, seed: int = 0) -> None:
        super().__init__()
        self.clock = clock
        self._clock_resolution = 1e-6
        self._order = Random(f"{seed}/order")
        self._serial = 0
        self._tasks: dict[asyncio.Task[Any], TaskOwner | None] = {}
        self._lasting: set[asyncio.Task[Any]] = set()
        self._task_number = 0
        self.uncaught = UncaughtExceptions(running_boot)
        self.iterations = 0
        """The number of iterations that the loop has run."""
        self._instant: Micros = -1
        self._instant_iterations = 0
        self._fired_at: Micros = -1
        self.deadline: Micros | None = None
        """The virtual time in microseconds past which the loop does not jump: it raises OutOfTime instead.
        None means no limit.
        """
        self.before_iteration: Callable[[], bool] | None = None
        """A hook that runs the ready threads in each iteration. It returns True if some ran, so that time
        must not jump yet.
        """
        self.before_jump: Callable[[], object] | None = None
        """A hook that is called when no callback is ready, just before virtual time jumps to the next timer
        or packet.
        """
        self.before_callback: Callable[[object], None] | None = None
        self.after_iteration: Callable[[], None] | None = None
        """A hook that is called at the end of each iteration that had callbacks to run. It is also called
        when a jump of time has made callbacks ready: a real loop reads a packet in an iteration of its own,
        and resumes the waiting task in the next.
        """
        self.on_created: Callable[[Any], None] | None = None
        """A hook that gets each new task, and each TCP connection that a host opens or that a socket accepts.
        It is called within the code that has asked for the task or connection.
        """
        self.until: Callable[[], bool] | None = None
        """A condition that is checked in each iteration. The loop stops when it is true."""
        self.owner_thread: Callable[[], bool] = lambda: False
        """A hook that returns whether the calling thread is a simulated thread of this loop; see `threads`.
        """
        self.parked_threads: Callable[[], list[str]] = list
        """A hook that returns a line of description for each waiting thread."""

    # Time

    def time(self) -> float:
        """Return the virtual seconds since the network was created."""
        return self.clock.now / SECOND

    def call_at(  # type: ignore[override]
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> asyncio.TimerHandle:
        if when is None:
            raise TypeError("when cannot be None")
        self._check_closed()
        if self.get_debug():
            self._check_thread()
            self._check_callback(callback, "call_at")  # type: ignore[attr-defined]
        self._assign_host(context)
        timer = _Timer(when, callback, args, self, context)
        if timer._source_traceback:  # type: ignore[attr-defined]
            del timer._source_traceback[-1]  # type: ignore[attr-defined]
        timer.entry = self.clock.call_at(self._micros(when), lambda: self._fire(timer))
        timer._scheduled = True  # type: ignore[attr-defined]
        return timer

    def _micros(self, when: float) -> Micros:
        """Convert the loop time `when` from seconds to the nearest microsecond, but never round a future time
        down to now: a program that sleeps until a deadline would never reach it.
        """
        if math.isinf(when):
            return 1 << 62
        micros = round(when * SECOND)
        if when > self.time():
            return max(micros, self.clock.now + 1)
        return micros

    def _fire(self, timer: _Timer) -> None:
        timer._scheduled = False  # type: ignore[attr-defined]
        self._fired_at = self.clock.now
        boot = _boot_of(timer)
        if boot is None or boot.alive:
            self._ready.append(timer)

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        assert isinstance(handle, _Timer)
        handle.entry.cancel()

    # One iteration

    def _run_once(self) -> None:
        self.iterations += 1
        if self.iterations % GC_ITERATIONS == 0:
            gc.collect()
        self.clock.run_until(self.clock.now)
        threads_ran = self.before_iteration is not None and self.before_iteration()
        self._poll()
        if self.until is not None and self.until():
            self.stop()
        if not self._ready and not threads_ran and not self._stopping:
            self._jump()
            if self._ready and self.after_iteration is not None:
                self.after_iteration()
        self._detect_livelock()
        batch = self._interleave()
        for handle in batch:
            if not handle.cancelled():
                self._current_handle = handle
                THIS_THREAD.boot = _boot_of(handle)
                if self.before_callback is not None:
                    self.before_callback(handle._callback)  # type: ignore[attr-defined]
                handle._run()
        self._current_handle = None
        THIS_THREAD.boot = None
        if batch and self.after_iteration is not None:
            self.after_iteration()

    def _poll(self) -> None:
        """Do nothing. The subclass `SocketLoop` overrides this to schedule, in each iteration, the callbacks
        of sockets that are readable or writable.
        """

    def _jump(self) -> None:
        """Advance to the next timer or packet and run everything that is due then. Raise Deadlock if there is
        none, and OutOfTime if it is after `deadline`.
        """
        if self.before_jump is not None:
            self.before_jump()
            if self._ready:  # it has cancelled a task
                return
        due = self.clock.next_deadline()
        if due is None or due >= 1 << 62:
            raise Deadlock(self.parked(), self.time())
        if self.deadline is not None and due > self.deadline:
            self.clock.now = self.deadline
            raise OutOfTime(self.parked(), self.time())
        self.clock.run_until(due)

    def _interleave(self) -> list[asyncio.Handle]:
        """Return this iteration's callbacks: in order for each host, the hosts interleaved at random."""
        batch = list(self._ready)
        self._ready.clear()
        if len(batch) < 2:
            return batch
        boots = [_boot_of(handle) for handle in batch]
        if boots.count(boots[0]) == len(boots):
            return batch
        queues: dict[TaskOwner | None, deque[asyncio.Handle]] = {}
        for boot, handle in zip(boots, batch, strict=True):
            queues.setdefault(boot, deque()).append(handle)
        self._order.shuffle(boots)
        return [queues[boot].popleft() for boot in boots]

    def _detect_livelock(self) -> None:
        if self.clock.now != self._instant:
            self._instant = self.clock.now
            self._instant_iterations = 0
        self._instant_iterations += 1
        if self._instant_iterations % ITERATIONS_AT_DEADLINE == 0 and self._fired_at == self.clock.now:
            # A real timer is always late, so a program may wait until its deadline has passed.
            self.clock.now += 1
            self._instant = self.clock.now  # the count goes on, so that a livelock is still reported
        if self._instant_iterations > ITERATIONS_PER_INSTANT:
            self._instant_iterations = 0
            raise Livelock(self.parked(), self.time(), ITERATIONS_PER_INSTANT)

    def tasks(self, boot: TaskOwner | None = None) -> list[asyncio.Task[Any]]:
        """Return the unfinished tasks of one host, or of all, oldest first."""
        return [t for t, owner in self._tasks.items() if not t.done() and boot in (None, owner)]

    def is_lasting(self, task: asyncio.Task[Any]) -> bool:
        return task in self._lasting

    def boot_of(self, task: asyncio.Task[Any]) -> TaskOwner | None:
        return self._tasks.get(task)

    def host_of(self, task: asyncio.Task[Any]) -> Any:
        """Return the host of an unfinished task, or None."""
        boot = self._tasks.get(task)
        return None if boot is None else boot.host

    def parked(self) -> list[str]:
        """Return a line of description for each unfinished task, oldest first, and for each waiting thread.
        The lines say where each one waits, for the report of a stuck run.
        """
        lines = [
            describe(task, "no host" if boot is None else boot.host.name)
            for task, boot in self._tasks.items()
            if not task.done()
        ]
        return lines + self.parked_threads()

    # Tasks

    def create_future(self) -> asyncio.Future[Any]:
        future = SimFuture(loop=self)
        self._serial += 1
        future.serial = self._serial
        return future

    def create_task(
        self, coro: Any, *, name: object = None, context: contextvars.Context | None = None, **kwargs: Any
    ) -> asyncio.Task[Any]:
        self._check_closed()
        if name is None:  # asyncio's own counter is global: names would depend on earlier loops
            self._task_number += 1
            name = f"Task-{self._task_number}"
        self._assign_host(context)
        factory = self.get_task_factory()
        task: Any
        if factory is not None:
            task = factory(self, coro, **({"context": context} if context is not None else {}), **kwargs)
            task.set_name(name)
        else:
            self._serial += 1
            task = SimTask(coro, loop=self, name=str(name), context=context, serial=self._serial, **kwargs)
            if task._source_traceback:
                del task._source_traceback[-1]
        self.adopt(task, context)
        return task  # type: ignore[no-any-return]

    def _assign_host(self, context: contextvars.Context | None) -> None:
        """Set `CURRENT_BOOT` in `context` to the running host, if it is unset there or names a dead host of
        another network.

        If `context` is None, the current context is changed. The program may have created the context, or
        kept it from another network. A host models a process, so switching contexts must not change the host.
        """
        boot = CURRENT_BOOT.get() if context is None else context.get(CURRENT_BOOT)
        if boot is not None and (boot.alive or boot.host.network.loop is self):
            return
        if context is None:
            if THIS_THREAD.boot is not None:
                CURRENT_BOOT.set(THIS_THREAD.boot)
            return
        running = running_boot()
        if running is not None:
            with contextlib.suppress(RuntimeError):  # the context is entered
                context.run(CURRENT_BOOT.set, running)
                context.run(OUTLASTS_RUN.set, OUTLASTS_RUN.get())

    def adopt(self, task: asyncio.Task[Any], context: contextvars.Context | None) -> None:
        """Record `task` as belonging to the host that `context` names, or the current context if that is
        None.

        The strong reference also matters: asyncio keeps only weak references to tasks, so that the garbage
        collector could otherwise destroy one that still waits.
        """
        if context is None:
            boot = CURRENT_BOOT.get()
            outlasts_run = OUTLASTS_RUN.get()
        else:
            boot = context.get(CURRENT_BOOT)
            outlasts_run = context.get(OUTLASTS_RUN, False)
        self._tasks[task] = boot
        if outlasts_run:
            self._lasting.add(task)
        task.add_done_callback(self._forget)
        if self.on_created is not None:
            self.on_created(task)

    def _forget(self, task: asyncio.Task[Any]) -> None:
        self.uncaught.on_task_done(task, self._tasks.pop(task, None), task in self._lasting)
        self._lasting.discard(task)

    # Overrides of BaseEventLoop

    def _call_soon(
        self, callback: Callable[..., object], args: tuple[Any, ...], context: contextvars.Context | None
    ) -> asyncio.Handle:
        if context is None or (context.get(CURRENT_BOOT) is None and not _is_of_future(callback, args)):
            self._assign_host(context)
        handle = asyncio.Handle(callback, args, self, context)
        if handle._source_traceback:  # type: ignore[attr-defined]
            del handle._source_traceback[-1]  # type: ignore[attr-defined]
        self._ready.append(handle)
        return handle

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if not is_effect_of_crash(context.get("exception"), on_crashed_host=is_on_crashed_host()):
            super().call_exception_handler(context)

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        self.uncaught.on_loop_error(context)
        super().default_exception_handler(context)

    def call_soon_threadsafe(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: contextvars.Context | None = None
    ) -> asyncio.Handle:
        in_loop_thread = self._thread_id in (None, threading.get_ident())  # type: ignore[attr-defined]
        if not in_loop_thread and not self.owner_thread():
            raise RuntimeError(
                "call_soon_threadsafe from a thread outside the network: the run would not be reproducible"
                " (start the thread while the network runs)"
            )
        self._check_closed()
        handle = self._call_soon(callback, args, context)
        if handle._source_traceback:  # type: ignore[attr-defined]
            del handle._source_traceback[-1]  # type: ignore[attr-defined]
        return handle

    def _check_thread(self) -> None:
        """Check the calling thread, in debug mode. Simulated threads are allowed."""
        if not self.owner_thread():
            super()._check_thread()  # type: ignore[misc]

    def _write_to_self(self) -> None:
        """Do nothing: there is no selector to wake."""

    async def shutdown_asyncgens(self) -> None:
        await super().shutdown_asyncgens()
        self._asyncgens_shutdown_called = False  # another run may follow, and asyncio would warn

    def _process_events(self, event_list: object) -> None:
        """Do nothing: there is no selector."""

    def run_forever(self) -> None:
        """Run as in asyncio, but with the garbage collector at fixed points only."""
        collecting = gc.isenabled()
        boot = THIS_THREAD.boot
        gc.disable()
        THIS_THREAD.boot = None
        try:
            with _real_loop_suspended(), self._ended_by_signals():
                super().run_forever()
        finally:
            THIS_THREAD.boot = boot
            if collecting:
                gc.enable()

    @contextlib.contextmanager
    def _ended_by_signals(self) -> Iterator[None]:
        """Stop the loop if a signal handler raises an exception during the block.

        Raise that exception at the end of the block, even if the program or asyncio has caught it.
        """
        raised: list[BaseException] = []

        def on_exception(error: BaseException) -> None:
            raised.append(error)
            self._stopping = True  # `stop` is ignored if the signal has interrupted a service

        try:
            with exceptions_of_handlers(on_exception):
                yield
        finally:
            if raised:
                self._stopping = False
                for handle in self._ready:
                    if handle._callback is _STOP_WHEN_DONE:  # type: ignore[attr-defined]
                        handle.cancel()  # it would stop the next run, which cleans up
                raise raised[0]

    def run_until_complete(self, future: Any) -> Any:
        with _real_loop_suspended():
            return super().run_until_complete(future)

    def drive(self, until: Callable[[], bool]) -> None:
        """Run the loop until `until()` is true, even if a program stops the loop earlier. Call it from
        blocking code, while the loop is not running.
        """
        self.until = until
        try:
            while not until():
                self.run_forever()
        finally:
            self.until = None


def real_loop() -> asyncio.AbstractEventLoop | None:
    """Return the event loop that runs in this thread, unless it is a simulated one."""
    running = asyncio._get_running_loop()
    return None if isinstance(running, VirtualLoop) else running


@contextlib.contextmanager
def _real_loop_suspended() -> Iterator[None]:
    """Let a simulated loop run in a coroutine of a real one, for which this is one blocking call."""
    outer = real_loop()
    if outer is None:
        yield
        return
    task = asyncio.current_task(outer)
    if task is not None:  # since Python 3.14, a thread has one current task for all of its loops
        asyncio._leave_task(outer, task)
    asyncio._set_running_loop(None)
    try:
        yield
    finally:
        asyncio._set_running_loop(outer)
        if task is not None:
            asyncio._enter_task(outer, task)


def _is_of_future(callback: Callable[..., object], args: tuple[Any, ...]) -> bool:
    """Return whether `callback` is a step of a task or a done callback of a future.

    Such a callback may belong to a different host than the one that is running when it is scheduled.
    """
    return asyncio.isfuture(args[0] if args else getattr(callback, "__self__", None))


def _boot_of(handle: asyncio.Handle) -> TaskOwner | None:
    context: contextvars.Context = handle._context  # type: ignore[attr-defined]
    return context.get(CURRENT_BOOT)
