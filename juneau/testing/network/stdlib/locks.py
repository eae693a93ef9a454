"""Locks, conditions and threads of `threading`: while one thread waits, the network goes on."""

from __future__ import annotations

import _thread
import contextlib
import queue
import threading
from collections.abc import Callable
from typing import Any

from juneau.testing.network.hosts.simulation import Simulation
from juneau.testing.network.patching.shims import THIS_THREAD
from juneau.testing.network.scheduler.threads import REAL_JOIN


class Lock:
    """A `threading.Lock`. It still works after its network is closed, in the next one or in real threads."""

    real_type = _thread.LockType

    def __init__(self) -> None:
        self._lock = _thread.allocate_lock()
        self.release, self.locked = self._lock.release, self._lock.locked
        self._at_fork_reinit = getattr(self._lock, "_at_fork_reinit", None)  # concurrent.futures uses it

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        simulation: Simulation | None = THIS_THREAD.simulation
        if simulation is None or not blocking or timeout == 0:
            return self._lock.acquire(blocking, timeout)
        if self._lock.locked():
            simulation.threads.block(lambda: not self.locked(), None if timeout < 0 else timeout, "a lock")
        return self._lock.acquire(False) or (timeout < 0 and self.acquire())

    __enter__ = acquire

    def __exit__(self, *_: object) -> None:
        self.release()


class SimpleQueue(queue._PySimpleQueue):  # type: ignore[name-defined,misc]
    """The version in Python, which waits with `threading`."""

    real_type = queue.SimpleQueue


def reentrant_lock(simulation: Simulation) -> Any:
    lock = threading._PyRLock()  # type: ignore[attr-defined]
    lock._block = Lock()
    return lock


class _Waiter:
    """Takes the place of the lock that `Condition.notify` releases."""

    def __init__(self) -> None:
        self.notified = False

    def release(self) -> None:
        self.notified = True


def wait(simulation: Simulation, condition: Any, timeout: float | None = None) -> bool:
    """`Condition.wait`, on which events, queues, semaphores and futures are built."""
    if not condition._is_owned():
        raise RuntimeError("cannot wait on un-acquired lock")
    waiter = _Waiter()
    condition._waiters.append(waiter)
    saved = condition._release_save()
    try:
        return simulation.threads.block(lambda: waiter.notified, timeout, "a threading primitive")
    finally:
        condition._acquire_restore(saved)
        if not waiter.notified:
            with contextlib.suppress(ValueError):
                condition._waiters.remove(waiter)


def join(simulation: Simulation, thread: threading.Thread, timeout: float | None = None) -> None:
    if not simulation.threads.join(thread, timeout):
        REAL_JOIN(thread, timeout)


_real_is_alive = threading.Thread.is_alive


def is_alive(simulation: Simulation, thread: threading.Thread) -> bool:
    simulation.threads.spin(in_callbacks=False)
    return _real_is_alive(thread) and not simulation.threads.is_done(thread)


def start_new_thread(
    simulation: Simulation, function: Callable[..., object], args: tuple[Any, ...], kwargs: Any = None, /
) -> int | None:
    thread = threading.Thread(target=function, args=args, kwargs=kwargs, daemon=True)
    simulation.threads.start(thread)
    return thread.ident
