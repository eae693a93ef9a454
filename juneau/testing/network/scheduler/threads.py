"""Simulated threads: real threads that are scheduled cooperatively with the event loop.

Blocking clients (smtplib, http.client, `time.sleep`) need threads, but the kernel's scheduler would order
them differently in each run, and virtual time could not know when all of them wait. So only one thread runs
at a time. Each has a pair of locks with which the scheduler resumes it and waits for it. Its time slice ends
when it would block: the shims of sockets, locks and sleeps all call `ThreadScheduler.block`.

A thread that blocks on something outside the network, such as a kernel socket, stops the whole run: after
`SLICE_LIMIT`, a RuntimeError names it. A thread of a crashed host is ended by raising `Killed` in it.

A change must keep that no two threads run at once, also while one starts or exits, and that the scheduler's
own waits use the real functions and not the shims.
"""

from __future__ import annotations

import _thread
import asyncio
import contextlib
import sys
import threading
import time
import weakref
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, Final, TypeAlias

from juneau.base.stdlib_originals import library_of
from juneau.netstack.types import MILLISECOND, SECOND, Micros
from juneau.testing.network.errors import refuse
from juneau.testing.network.patching.shims import THIS_THREAD, outside_simulation
from juneau.testing.network.scheduler.executors import ExecutorTable
from juneau.testing.network.scheduler.host_crash_cleanup import Killed, discard_loop
from juneau.testing.network.scheduler.loop import (
    CURRENT_BOOT,
    OUTLASTS_RUN,
    TaskOwner,
    VirtualLoop,
    running_boot,
)

SLICE_LIMIT: Final = 30.0
"""The real seconds that a thread may run without blocking in the simulation. After that, RuntimeError ends
the run.
"""
INTERRUPT_LIMIT: Final = 1.0
"""The real seconds for which a KeyboardInterrupt is delayed, so that the running time slice can end."""
KILLS: Final = 100
"""How often `Killed` is raised in a thread that catches it, before the thread is abandoned."""
SPIN_CALLS: Final = 5_000
"""The number of non-blocking calls, such as reads of the clock, at one virtual instant after which code
counts as busy waiting. Virtual time then advances by `SPIN_PAUSE`.
"""
SPIN_AGAIN: Final = 100
SPIN_PAUSE: Final = MILLISECOND
"""The virtual microseconds that pass when code is busy waiting: after `SPIN_CALLS` non-blocking calls at one
instant, and again after every `SPIN_AGAIN` further calls.
"""

SPINNING: Final = "its next turn in a busy loop"
"""The text that stands in a deadlock or timeout report after "waits for", for a thread that is paused because
it was busy waiting.
"""

REAL_START: Final = threading.Thread.start
REAL_JOIN: Final = threading.Thread.join
LOCK_TYPE: Final = type(_thread.allocate_lock())  # gevent replaces the name `_thread.LockType`
_real_acquire: Final = LOCK_TYPE.acquire
_real_start_new_thread: Final = _thread.start_new_thread

Stall: TypeAlias = Callable[[], AbstractContextManager[Callable[[Micros | None], bool]]]


def _refuse_green_threads() -> None:
    library = library_of(_thread.allocate_lock)
    if library in ("gevent", "eventlet"):
        refuse(f"the green threads of {library}", "run this test without its monkey-patching")


class _SimulatedThread:
    """The scheduler's state of a thread. It is runnable if `ready` is None or `ready()` is true, if its
    `deadline` has come, or if it is `killed`.
    """

    def __init__(self, thread: threading.Thread | None) -> None:
        _refuse_green_threads()
        self.name = "of _thread" if thread is None else thread.name
        self.thread: Callable[[], threading.Thread | None] = (
            (lambda: None) if thread is None else weakref.ref(thread)
        )
        self.ident = 0
        self.boot = running_boot()
        self.outlasts_run = OUTLASTS_RUN.get()
        self.ready: Callable[[], bool] | None = None
        self.deadline: Micros | None = None
        self.waits_for: str | None = None
        self.done = self.abandoned = False
        self.killed = self.boot is not None and not self.boot.alive
        self.interrupted_loops: list[asyncio.AbstractEventLoop] = []
        """The program's own event loops, such as that of `asyncio.run`, in which `Killed` was raised."""
        self._kills = 0
        self._is_running = False
        self._resumed = _thread.allocate_lock()
        self._suspended = _thread.allocate_lock()
        _real_acquire(self._resumed)
        _real_acquire(self._suspended)

    def run_slice(self) -> None:
        """Run the thread until it blocks or exits. The calling thread waits meanwhile."""
        try:
            if not self._is_running and not self.done:
                self._is_running = True
                self._resumed.release()
            has_ended = self._wait_for_end_of_slice(SLICE_LIMIT)
        except BaseException:  # of a signal handler, such as KeyboardInterrupt; the caller will clean up
            self._wait_for_end_of_slice(INTERRUPT_LIMIT)
            raise
        if not has_ended:
            raise RuntimeError(
                f"thread {self.name} has been running or blocked outside the network for {SLICE_LIMIT:.0f} s"
                " (does it wait for a kernel socket or a process, or in C code?)"
            )
        if self.done and not self.abandoned:
            with outside_simulation():
                self._join()  # its last steps must not overlap with the next time slice

    def _wait_for_end_of_slice(self, timeout: float) -> bool:
        while self._is_running:
            if not _real_acquire(self._suspended, True, timeout):
                return False
        return True

    def _join(self) -> None:
        thread = self.thread()
        if thread is not None:
            REAL_JOIN(thread, SLICE_LIMIT)
            return
        deadline = time.monotonic() + SLICE_LIMIT
        while self.ident in sys._current_frames() and time.monotonic() < deadline:
            time.sleep(0)

    def is_runnable(self, now: Micros) -> bool:
        due = self.deadline is not None and self.deadline <= now
        return self.ready is None or due or self.killed or self.ready()

    def end_slice(self) -> None:
        if not self.done and self._kills >= KILLS:
            self.done = self.abandoned = True
        self._is_running = False
        if self._suspended.locked():  # not if the caller has seen `_is_running` without waiting
            self._suspended.release()

    def wait_for_slice(self) -> None:
        _real_acquire(self._resumed)
        if self.killed:
            self._kills += 1
            loop = asyncio._get_running_loop()
            if loop is not None and loop not in self.interrupted_loops:
                self.interrupted_loops.append(loop)
            raise Killed


class _Current(threading.local):
    thread: _SimulatedThread | None = None


_CURRENT: Final = _Current()


class ThreadScheduler:
    def __init__(self, loop: VirtualLoop, stall: Stall) -> None:
        """Attach to `loop`. `stall` returns a context for a call that blocks the loop. That context yields a
        function which advances the network to its next packet or timer.
        """
        self._loop = loop
        self._clock = loop.clock
        self._stalled = stall
        self._threads: dict[int, _SimulatedThread] = {}
        """The threads that have not exited, oldest first, by `Thread.ident`."""
        self._of_thread: weakref.WeakKeyDictionary[threading.Thread, _SimulatedThread] = (
            weakref.WeakKeyDictionary()
        )
        self._spin_at: Micros = -1
        self._spin_left = 0
        self.spun: Micros = 0
        """The total virtual microseconds of the pauses that were inserted because code was busy waiting."""
        self.stalls: Counter[str] = Counter()
        """The total virtual microseconds for which calls have blocked the running loop, by host name."""
        self.executors = ExecutorTable(self.run_first_slice)
        self.loop_thread = threading.get_ident()
        """The ident of the last thread that has entered the network and is not a simulated one. That thread
        runs the event loop.
        """
        self.enter_network: Callable[[], AbstractContextManager[None]] | None = None
        """A function that returns a context in which the shims are installed; None if the network uses no
        shims.
        """
        loop.before_iteration = self.run_ready
        loop.owner_thread = self.is_simulated_thread
        loop.parked_threads = self.parked

    def is_simulated_thread(self) -> bool:
        """Return whether the calling thread is one of this scheduler's."""
        return threading.get_ident() in self._threads

    def schedules(self, ident: int) -> bool:
        """Return whether a thread runs only in its time slices: it is simulated, or runs the event loop."""
        return ident in self._threads or ident == self.loop_thread

    def is_killed(self) -> bool:
        """Return whether the calling thread is a simulated one that is being ended, because its host has
        crashed or the network is closed.
        """
        return _CURRENT.thread is not None and _CURRENT.thread.killed

    # Starting

    def start(self, thread: threading.Thread) -> None:
        """Start `thread` on the running host. Its first time slice begins when the caller blocks."""
        if not thread._initialized or thread.ident is not None:  # type: ignore[attr-defined]
            REAL_START(thread)  # raises
        state = _SimulatedThread(thread)
        daemon = thread.daemon
        overrides = {"run": partial(self._run, state, THIS_THREAD.simulation, thread.run)}
        if self.enter_network is not None and type(thread).join is threading.Thread.join:
            overrides["join"] = partial(self._join_also_between_runs, thread)
        before = {name: vars(thread)[name] for name in overrides if name in vars(thread)}
        vars(thread).update(overrides)
        thread._daemonic = True  # type: ignore[attr-defined]  # without its network, it would block the exit
        try:
            with outside_simulation():  # Thread.start waits for the new thread in real time
                REAL_START(thread)
        except BaseException:
            _remove_overrides(thread)
            vars(thread).update(before)
            raise
        finally:
            thread._daemonic = daemon  # type: ignore[attr-defined]
        assert thread.ident is not None
        state.ident = thread.ident
        self._threads[state.ident] = self._of_thread[thread] = state

    def start_without_object(self, body: Callable[[], object]) -> int:
        """Start a thread that `threading` has no record of, as `_thread` does. Return its ident."""
        state = _SimulatedThread(None)
        state.ident = _real_start_new_thread(self._run, (state, THIS_THREAD.simulation, body))
        self._threads[state.ident] = state
        return state.ident

    def run_first_slice(self, thread: threading.Thread) -> None:
        """Run a thread that was just started until it blocks, before the caller continues."""
        self._run_slice(self._of_thread[thread])

    def _run(self, state: _SimulatedThread, simulation: Any, body: Callable[[], object]) -> None:
        """Run `body` in the new thread, from its first time slice on. First set the thread's host and
        simulation; the program's own context variables are left to CPython.
        """
        thread = state.thread()
        CURRENT_BOOT.set(state.boot)
        OUTLASTS_RUN.set(state.outlasts_run)
        _CURRENT.thread = state
        THIS_THREAD.simulation = simulation
        THIS_THREAD.boot = state.boot
        try:
            state.wait_for_slice()
            body()
        except BaseException as error:
            if not state.killed:
                self._loop.uncaught.add(error)
                if thread is None:
                    raise
                with contextlib.suppress(Killed):  # as `threading` does, but within the time slice
                    thread._invoke_excepthook(thread)  # type: ignore[attr-defined]
        finally:
            while state.interrupted_loops:
                discard_loop(state.interrupted_loops.pop())
            _CURRENT.thread = THIS_THREAD.simulation = None
            if thread is not None:
                _remove_overrides(thread)
            state.done = True
            state.end_slice()

    # Scheduling

    def run_ready(self) -> bool:
        """Give a time slice to each runnable thread; return whether there was one."""
        ran = False
        for state in tuple(self._threads.values()):
            if state.is_runnable(self._clock.now):  # checked late: an earlier thread may take the lock
                self._run_slice(state)
                ran = True
        return ran

    def _run_slice(self, state: _SimulatedThread) -> None:
        try:
            state.run_slice()
        finally:
            if state.done and self._threads.get(state.ident) is state:
                del self._threads[state.ident]

    def parked(self) -> list[str]:
        return [
            f"{'no host' if state.boot is None else state.boot.host.name}: thread {state.name} waits for"
            f" {state.waits_for}"
            for state in self._threads.values()
            if state.ready and state.waits_for is not None
        ]

    # Blocking

    def block(self, ready: Callable[[], bool], timeout: float | None, what: str | None = "") -> bool:
        """Block until `ready()` is true, and return True; return False after `timeout` virtual seconds.

        `what` says in reports of a stuck run what the thread waits for. With None, these omit the thread.

        In a simulated thread, everything else continues meanwhile. In the event loop's own thread, this runs
        the loop if it is not running. A running loop is blocked instead, while packets, the stacks' timers
        and threads continue. Raise RuntimeError if there is no timeout and `ready()` can then never become
        true.
        """
        if ready():
            return True
        state = _CURRENT.thread
        loop = self._loop
        clock = self._clock
        deadline = None if timeout is None else clock.now + max(1, round(timeout * SECOND))
        alarm = None if deadline is None else clock.call_at(deadline, lambda: None)
        try:
            if state is None and (loop.is_running() or loop.is_closed()):
                self._stall(ready, deadline)
            elif state is None:
                loop.drive(lambda: ready() or (deadline is not None and clock.now >= deadline))
            else:
                state.ready = ready
                state.deadline = deadline
                state.waits_for = what
                state.end_slice()
                state.wait_for_slice()
                state.ready = state.deadline = None
        finally:
            if alarm is not None:
                alarm.cancel()
        if deadline is None and state is None and not ready():
            raise RuntimeError(
                f"blocking wait for {what or 'the network'} in the event loop's own thread would never end:"
                " the loop has to run first (use await or asyncio.to_thread)"
            )
        return ready()

    def _stall(self, ready: Callable[[], bool], deadline: Micros | None) -> None:
        """Run packets, the stacks' timers and threads, but not the event loop, until `ready()` is true,
        `deadline` has come, or nothing is pending.
        """
        boot, began = running_boot(), self._clock.now
        try:
            with self._stalled() as step:
                while not ready():
                    if self.run_ready():
                        continue
                    if (deadline is not None and self._clock.now >= deadline) or not step(deadline):
                        break
        finally:
            if boot is not None:
                self.stalls[boot.host.name] += self._clock.now - began

    def spin(self, *, in_callbacks: bool = True) -> None:
        """Count a non-blocking call, and advance time after many of them.

        The result of polling a socket or the clock would otherwise never change. Calls from the event loop's
        callbacks count only with `in_callbacks`.
        """
        in_callback = _CURRENT.thread is None and self._loop.is_running()
        if in_callbacks or not in_callback:
            self._count_call(run_threads=not in_callback)

    def spin_on_threads(self) -> None:
        """Count a non-blocking call whose result only another thread can change. After many such calls at one
        instant, pause the caller briefly in virtual time and let threads run, even if the caller is a
        callback of the event loop.
        """
        self._count_call(run_threads=True)

    def _count_call(self, *, run_threads: bool) -> None:
        clock = self._clock
        if clock.now != self._spin_at:
            self._spin_at = clock.now
            self._spin_left = SPIN_CALLS
        self._spin_left -= 1
        if self._spin_left > 0:
            return
        self._spin_left = SPIN_CALLS
        self.spun += SPIN_PAUSE
        if not run_threads:
            clock.now += SPIN_PAUSE  # as after a slow callback, timers and packets are late
        else:
            self.block(lambda: False, SPIN_PAUSE / SECOND, SPINNING)
        self._spin_at = clock.now
        self._spin_left = SPIN_AGAIN

    def join(self, thread: threading.Thread, timeout: float | None) -> bool:
        """Wait until `thread` exits or `timeout` virtual seconds have passed, and return True.

        Return False at once if `thread` is not a simulated thread of this scheduler, or is the calling
        thread.
        """
        state = self._of_thread.get(thread)
        if state is None or thread is threading.current_thread():
            return False
        self.block(lambda: state.done, timeout, f"thread {thread.name}")
        return True

    def _join_also_between_runs(self, thread: threading.Thread, timeout: float | None = None) -> None:
        """Join the thread, and run the network meanwhile if it is between two runs.

        There are no shims then, and a real wait would never end.
        """
        is_between_runs = (
            THIS_THREAD.simulation is None
            and threading.get_ident() == self.loop_thread
            and not (self._loop.is_running() or self._loop.is_closed() or sys.is_finalizing())
        )
        assert self.enter_network is not None
        with self.enter_network() if is_between_runs else contextlib.nullcontext():
            threading.Thread.join(thread, timeout)

    def boot_of(self, thread: threading.Thread) -> TaskOwner | None:
        state = self._of_thread.get(thread)
        return None if state is None else state.boot

    def is_done(self, thread: threading.Thread) -> bool:
        state = self._of_thread.get(thread)
        return state is not None and state.done

    # Ending

    def crash(self, boot: TaskOwner) -> None:
        """Raise `Killed` in the threads of a host, in their next time slice."""
        for state in self._threads.values():
            state.killed |= state.boot is boot

    def kill(self) -> None:
        """End every thread, because the network is closed."""
        while self._threads:
            for state in self._threads.values():
                state.killed = True
            self.run_ready()
        self.executors.close()


def _remove_overrides(thread: threading.Thread) -> None:
    """Remove the replacements of `run` and `join` that the scheduler has set on `thread` when it started it.
    They are reference cycles.
    """
    for name in ("run", "join"):
        vars(thread).pop(name, None)
