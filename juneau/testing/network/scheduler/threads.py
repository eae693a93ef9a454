"""Threads that take turns with the event loop: only one of them runs at a time, until it would block.

So programs with blocking clients (smtplib, http.client, `time.sleep`) are reproducible too. A thread that
blocks on something outside the network, such as a kernel socket, stops the whole run: after `SLICE_LIMIT`, a
RuntimeError names it.
"""

from __future__ import annotations

import _thread
import contextvars
import sys
import threading
import weakref
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, Final, TypeAlias

from juneau.netstack.types import MILLISECOND, SECOND, Micros
from juneau.testing.network.patching.shims import THIS_THREAD, outside_simulation
from juneau.testing.network.scheduler.loop import CURRENT_BOOT, TaskOwner, VirtualLoop

SLICE_LIMIT: Final = 30.0
"""Real seconds that a thread's turn may last."""
KILLS: Final = 100
"""How often `Killed` is raised in a thread that catches it, before the thread is abandoned."""
SPIN_CALLS: Final = 5_000
"""Calls at one virtual instant after which code counts as busy waiting; see `ThreadScheduler.spin`."""
SPIN_AGAIN: Final = 100
SPIN_PAUSE: Final = MILLISECOND
"""From then on, each SPIN_AGAIN calls take this time."""

Stall: TypeAlias = Callable[[], AbstractContextManager[Callable[[Micros | None], bool]]]


class Killed(BaseException):
    """Raised in a waiting thread when its host crashes or the network is closed."""


class _Fiber:
    """A thread that takes turns. It can go on when `ready()` is true, or at once if `ready` is None."""

    def __init__(self, thread: threading.Thread) -> None:
        self.name = thread.name
        self._thread = weakref.ref(thread)
        self.boot = CURRENT_BOOT.get()
        self.ready: Callable[[], bool] | None = None
        self.deadline: Micros | None = None
        self.waits_for = ""
        self.done = self.abandoned = False
        self.killed = False
        self._kills = 0
        self._go = _thread.allocate_lock()
        self._back = _thread.allocate_lock()
        self._go.acquire()
        self._back.acquire()

    def turn(self) -> None:
        """Let the thread run until it blocks or ends. Called by the loop's thread."""
        self._go.release()
        if not self._back.acquire(timeout=SLICE_LIMIT):
            raise RuntimeError(
                f"thread {self.name} has been running or blocked outside the network for {SLICE_LIMIT:.0f} s"
                " (does it wait for a kernel socket, a process, or a lock held by the event loop's thread?)"
            )
        if self.done and not self.abandoned and (thread := self._thread()) is not None:
            REAL_JOIN(thread, SLICE_LIMIT)  # its last steps must not overlap with the next turn

    def can_go_on(self, now: Micros) -> bool:
        due = self.deadline is not None and self.deadline <= now
        return self.ready is None or due or self.killed or self.ready()

    def hand_over(self) -> None:
        if not self.done and self._kills >= KILLS:
            self.done = self.abandoned = True
        self._back.release()

    def wait_for_turn(self) -> None:
        self._go.acquire()
        if self.killed:
            self._kills += 1
            raise Killed


_here = threading.local()


class ThreadScheduler:
    def __init__(self, loop: VirtualLoop, stall: Stall) -> None:
        """`stall`: see `Simulation.stall`."""
        self._loop, self._clock, self._stalled = loop, loop.clock, stall
        self._fibers: list[_Fiber] = []
        self._of_thread: weakref.WeakKeyDictionary[threading.Thread, _Fiber] = weakref.WeakKeyDictionary()
        self._spin_at: Micros = -1
        self._spin_left = 0
        loop.before_iteration = self.run_ready
        loop.owner_thread = self.is_simulated_thread
        loop.parked_threads = self.parked

    def is_simulated_thread(self) -> bool:
        """Return whether the calling thread is one of these threads."""
        fiber = getattr(_here, "fiber", None)
        return fiber is not None and fiber in self._fibers

    # Starting

    def start(self, thread: threading.Thread) -> None:
        """Start `thread`. It runs only in its turns."""
        if thread.ident is not None:
            raise RuntimeError("threads can only be started once")
        fiber = _Fiber(thread)
        context, simulation = contextvars.copy_context(), THIS_THREAD.simulation
        body, daemon = thread.run, thread.daemon
        thread.run = lambda: self._run(fiber, simulation, context, body)  # type: ignore[method-assign]
        thread.daemon = True  # it cannot end without its network, so Python must not wait for it at exit
        with outside_simulation():  # Thread.start waits for the new thread in real time
            REAL_START(thread)
        thread._daemonic = daemon  # type: ignore[attr-defined]
        self._fibers.append(fiber)
        self._of_thread[thread] = fiber

    def spawn(self, call: Callable[..., object], *args: Any) -> None:
        """Run `call` in a new thread."""
        thread = threading.Thread(target=call, args=args, daemon=True, name=f"executor of {call.__name__}")
        self.start(thread)

    def _run(
        self, fiber: _Fiber, simulation: Any, context: contextvars.Context, body: Callable[[], object]
    ) -> None:
        _here.fiber, THIS_THREAD.simulation = fiber, simulation
        try:
            fiber.wait_for_turn()
            context.run(body)
        except BaseException:  # noqa: BLE001 (reported as `threading` does, but within the turn)
            if not fiber.killed:
                threading.excepthook(threading.ExceptHookArgs((*sys.exc_info(), threading.current_thread())))
        finally:
            _here.fiber = THIS_THREAD.simulation = None
            del threading.current_thread().run  # a reference cycle
            fiber.done = True
            fiber.hand_over()

    # Turns

    def run_ready(self) -> bool:
        """Give a turn to each thread that can go on; return whether there was one."""
        ran = False
        for fiber in tuple(self._fibers):
            if fiber.can_go_on(self._clock.now):  # only now: the thread before it may have taken the lock
                fiber.turn()
                ran = True
                if fiber.done:
                    self._fibers.remove(fiber)
        return ran

    def parked(self) -> list[str]:
        return [f"thread {fiber.name} waits for {fiber.waits_for}" for fiber in self._fibers if fiber.ready]

    # Blocking

    def block(self, ready: Callable[[], bool], timeout: float | None, what: str = "") -> bool:
        """Block until `ready()` is true; return False after `timeout` virtual seconds. `what`: for messages.

        In a thread that takes turns, everything else goes on meanwhile. In the event loop's own thread, this
        runs the loop if it is not running. If it is running, it stands still, while packets, the stacks'
        timers and threads go on; RuntimeError if `ready()` can then never become true.
        """
        if ready():
            return True
        fiber: _Fiber | None = getattr(_here, "fiber", None)
        loop, clock = self._loop, self._clock
        deadline = None if timeout is None else clock.now + max(1, round(timeout * SECOND))
        alarm = None if deadline is None else clock.call_at(deadline, lambda: None)
        try:
            if fiber is None and (loop.is_running() or loop.is_closed()):
                self._stall(ready, deadline)
            elif fiber is None:
                loop.drive(lambda: ready() or (deadline is not None and clock.now >= deadline))
            else:
                fiber.ready, fiber.deadline, fiber.waits_for = ready, deadline, what
                fiber.hand_over()
                fiber.wait_for_turn()
                fiber.ready = fiber.deadline = None
        finally:
            if alarm is not None:
                alarm.cancel()
        if deadline is None and fiber is None and not ready():
            raise RuntimeError(
                f"blocking wait for {what or 'the network'} in the event loop's own thread would never end:"
                " the loop has to run first (use await or asyncio.to_thread)"
            )
        return ready()

    def _stall(self, ready: Callable[[], bool], deadline: Micros | None) -> None:
        """Let everything but the event loop go on until `ready()` is true or `deadline` has passed."""
        with self._stalled() as step:
            while not ready():
                if self.run_ready():
                    continue
                if (deadline is not None and self._clock.now >= deadline) or not step(deadline):
                    break

    def spin(self, *, in_callbacks: bool = True) -> None:
        """Count a call that does not wait, and let time pass after many of them: code that polls a socket or
        the clock would otherwise never see a change. `in_callbacks`: also count those of the event loop.
        """
        clock = self._clock
        if clock.now != self._spin_at:
            self._spin_at, self._spin_left = clock.now, SPIN_CALLS
        in_callback = getattr(_here, "fiber", None) is None and self._loop.is_running()
        if in_callback and not in_callbacks:
            return
        self._spin_left -= 1
        if self._spin_left > 0:
            return
        self._spin_left = SPIN_CALLS
        if in_callback:
            clock.now += SPIN_PAUSE  # as after a slow callback, timers and packets are late
        else:
            self.block(lambda: False, SPIN_PAUSE / SECOND, "time to pass")
        self._spin_at, self._spin_left = clock.now, SPIN_AGAIN

    def join(self, thread: threading.Thread, timeout: float | None) -> bool:
        """Wait until `thread` ends or `timeout` expires. Return False if it does not take turns here."""
        fiber = self._of_thread.get(thread)
        if fiber is None or thread is threading.current_thread():
            return False
        self.block(lambda: fiber.done, timeout, f"thread {thread.name}")
        return True

    def is_done(self, thread: threading.Thread) -> bool:
        fiber = self._of_thread.get(thread)
        return fiber is not None and fiber.done

    def crash(self, boot: TaskOwner) -> None:
        """Let the threads of a host end in their next turn."""
        for fiber in self._fibers:
            fiber.killed |= fiber.boot is boot

    def kill(self) -> None:
        """End every waiting thread, because the network is closed."""
        for fiber in self._fibers:
            fiber.killed = True
            while not fiber.done:
                fiber.turn()
        self._fibers.clear()


REAL_START: Final = threading.Thread.start
REAL_JOIN: Final = threading.Thread.join
