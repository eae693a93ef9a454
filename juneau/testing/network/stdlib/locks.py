"""Waiting for locks, conditions, queues and threads in virtual time.

The shims replace methods of the C types, not the constructors. So they also apply to objects that were
created before the network, as at module level, and all objects keep working after it.
"""

from __future__ import annotations

import _thread
import contextlib
import functools
import queue
import re
import sys
import threading
from collections.abc import Callable
from types import BuiltinMethodType
from typing import Any, Final
from weakref import ref

from juneau.testing.network.hosts.shared_simulation_state import Simulation
from juneau.testing.network.patching.shims import THIS_THREAD, outside_simulation
from juneau.testing.network.scheduler.threads import LOCK_TYPE, REAL_JOIN

REAL_WAIT: Final = 2.0
"""The most real seconds to wait for a plain lock that was acquired outside the network, before waiting in
virtual time.
"""
_TRACERS: Final = frozenset({"coverage", "debugpy", "_pydevd_bundle"})
"""The packages that take locks in trace functions, which also run while the scheduler switches threads. They
therefore wait for a lock in real time.
"""

_RLock: Final[Any] = _thread.RLock
_real_new_lock: Final = _thread.allocate_lock
_real_acquire: Final = LOCK_TYPE.acquire
_real_reentrant_acquire: Final = _RLock.acquire
_real_acquire_restore: Final = _RLock._acquire_restore
_real_get: Final = queue.SimpleQueue.get
_real_start_new_thread: Final = _thread.start_new_thread
_real_is_alive: Final = threading.Thread.is_alive

_acquired_in_network: Final[set[ref[Any]]] = set()
"""Weak references to the `threading.Lock` objects that are waited for in virtual time at once: those that
were last acquired in a simulated network, and those for which a wait in real time has timed out. Unlike an
RLock, such a lock does not record its owner, so any other one may be held by a real thread.
"""


def forget_released() -> None:
    """Drop the released locks from `_acquired_in_network`.

    Call this when the shims are removed, because from then on real threads acquire locks unnoticed.
    """
    for each in list(_acquired_in_network):
        lock = each()
        if lock is None or not lock.locked():
            _acquired_in_network.discard(each)


def _caller() -> str:
    """Return the name of the module that has called a shim. That shim must call this function directly."""
    frame = sys._getframe(1).f_back
    return "" if frame is None else str(frame.f_globals.get("__name__"))


def _virtual_timeout(real: Callable[..., bool], new: Any, *args: Any, **kwargs: Any) -> float | None:
    """Return the most seconds that a lock's `acquire(*args, **kwargs)` waits, or None if there is no limit.

    `real` is the original `acquire`. It is called on the unused lock `new`, so that bad arguments raise
    CPython's errors.
    """
    real(new, *args, **kwargs)  # raises CPython's errors for bad arguments

    def parse(blocking: bool = True, timeout: float = -1) -> float | None:
        if not blocking:
            return 0
        return None if timeout < 0 else timeout

    return parse(*args, **kwargs)


@functools.wraps(_real_acquire)
def _acquire(lock: Any, /, *args: Any, **kwargs: Any) -> bool:
    simulation: Simulation | None = THIS_THREAD.simulation
    if simulation is None or (lock.locked() and _caller().partition(".")[0] in _TRACERS):
        _acquired_in_network.discard(ref(lock))
        acquired = _real_acquire(lock, *args, **kwargs)
        if acquired:
            _acquired_in_network.discard(ref(lock))  # a simulated thread may have had it meanwhile
        return acquired
    timeout = None
    if args or kwargs:
        timeout = _virtual_timeout(_real_acquire, _real_new_lock(), *args, **kwargs)
    while not _real_acquire(lock, False):
        if timeout == 0:
            simulation.threads.spin_on_threads()
            return False
        if ref(lock) not in _acquired_in_network:
            if _real_acquire(lock, True, REAL_WAIT if timeout is None else min(timeout, REAL_WAIT)):
                break
            _acquired_in_network.add(ref(lock, _acquired_in_network.discard))
        if not simulation.threads.block(lambda: not lock.locked(), timeout, "a lock"):
            return False
    _acquired_in_network.add(ref(lock, _acquired_in_network.discard))
    return True


def _owner(lock: Any) -> int:
    """Return the ident of the thread that holds an RLock, or 0 if it is free. Only the `repr` shows the
    owner.
    """
    found = re.search(r"^<locked .* owner=(\d+)", _RLock.__repr__(lock))
    return int(found[1]) if found else 0


@functools.wraps(_real_reentrant_acquire)
def _acquire_reentrant(lock: Any, /, *args: Any, **kwargs: Any) -> bool:
    simulation: Simulation | None = THIS_THREAD.simulation
    if simulation is None:
        return bool(_real_reentrant_acquire(lock, *args, **kwargs))
    timeout = _virtual_timeout(_real_reentrant_acquire, _RLock(), *args, **kwargs) if args or kwargs else None
    while not _real_reentrant_acquire(lock, False):
        if _is_real_thread(simulation, _owner(lock)) or _caller().partition(".")[0] in _TRACERS:
            return bool(_real_reentrant_acquire(lock, *args, **kwargs))
        if timeout == 0:
            simulation.threads.spin_on_threads()
            return False
        if not simulation.threads.block(lambda: not _owner(lock), timeout, "a lock"):
            return False
    return True


def _is_real_thread(simulation: Simulation, ident: int) -> bool:
    return not simulation.threads.schedules(ident) and ident in sys._current_frames()


@functools.wraps(_real_acquire_restore)
def _acquire_restore(lock: Any, state: Any, /) -> None:
    if THIS_THREAD.simulation is not None:
        _acquire_reentrant(lock)
        _RLock.release(lock)
    _real_acquire_restore(lock, state)


@functools.wraps(_real_get)
def _get(items: Any, /, block: bool = True, timeout: float | None = None) -> Any:
    simulation: Simulation | None = THIS_THREAD.simulation
    if simulation is None:
        return _real_get(items, block, timeout)
    if not block or (timeout is not None and timeout <= 0):
        simulation.threads.spin_on_threads()
        return _real_get(items, block, timeout)
    is_idle_worker = _caller() == "concurrent.futures.thread"
    simulation.threads.block(lambda: not items.empty(), timeout, None if is_idle_worker else "a queue")
    return _real_get(items, False)


OF_C_TYPES: Final[dict[tuple[type, str], Callable[..., Any]]] = {
    **{
        (LOCK_TYPE, name): _acquire
        for name in ("acquire", "acquire_lock", "__enter__")
        if hasattr(LOCK_TYPE, name)
    },
    (_RLock, "acquire"): _acquire_reentrant,
    (_RLock, "__enter__"): _acquire_reentrant,
    (_RLock, "_acquire_restore"): _acquire_restore,
    (queue.SimpleQueue, "get"): _get,
}
"""The shims for methods of C types, by type and name of the method."""


def rebound(method: Any) -> Any:
    """If `method` is a built-in bound method of a lock, such as a `lock.acquire` that was saved before the
    shims were installed, look it up on the lock again, which gives the shim. Return any other value as it is.
    """
    if isinstance(method, BuiltinMethodType) and isinstance(method.__self__, LOCK_TYPE | _RLock):
        return getattr(method.__self__, method.__name__)
    return method


class _Waiter:
    """Replaces the lock that `Condition.notify` releases to wake one waiter. Its `release` only sets
    `notified`.
    """

    def __init__(self) -> None:
        self.notified = False

    def release(self) -> None:
        self.notified = True


def wait(simulation: Simulation, condition: Any, timeout: float | None = None) -> bool:
    """Simulate `Condition.wait`, on which events, queues, semaphores and futures are built."""
    if not condition._is_owned():
        raise RuntimeError("cannot wait on un-acquired lock")
    waiter = _Waiter()
    condition._waiters.append(waiter)
    saved = condition._release_save()
    try:
        if timeout is not None and timeout <= 0:
            simulation.threads.spin_on_threads()
            return waiter.notified
        return simulation.threads.block(lambda: waiter.notified, timeout, "a threading primitive")
    finally:
        rebound(condition._acquire_restore)(saved)
        if not waiter.notified:
            with contextlib.suppress(ValueError):
                condition._waiters.remove(waiter)


def join(simulation: Simulation, thread: threading.Thread, timeout: float | None = None) -> None:
    if not simulation.threads.join(thread, timeout):
        with outside_simulation():
            REAL_JOIN(thread, timeout)


def is_alive(simulation: Simulation, thread: threading.Thread) -> bool:
    simulation.threads.spin_on_threads()
    with outside_simulation():
        return _real_is_alive(thread) and not simulation.threads.is_done(thread)


def start_new_thread(
    simulation: Simulation, function: Callable[..., object], args: tuple[Any, ...], kwargs: Any = None, /
) -> int:
    if not callable(function) or not isinstance(args, tuple) or not isinstance(kwargs, dict | None):
        _real_start_new_thread(function, args, kwargs or {})  # raises CPython's error
    return simulation.threads.start_without_object(lambda: function(*args, **(kwargs or {})))
