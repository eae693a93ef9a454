"""All hosts share one interpreter and one event loop, but each sees only its own tasks and threads.

A program's shutdown often cancels `asyncio.all_tasks()` or joins `threading.enumerate()`.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from typing import Any, Final

from juneau.testing.network.hosts.shared_simulation_state import Simulation
from juneau.testing.network.patching.shims import Shim, method_shim
from juneau.testing.network.scheduler.loop import VirtualLoop, running_boot

_real_all_tasks: Final = asyncio.all_tasks
_real_enumerate: Final = threading.enumerate


def all_tasks(simulation: Simulation, loop: Any = None) -> set[asyncio.Task[Any]]:
    tasks = _real_all_tasks(loop)
    boot = running_boot()
    if boot is None:
        return tasks
    return {task for task in tasks if simulation.loop.boot_of(task) in (None, boot)}


def enumerate_threads(simulation: Simulation) -> list[threading.Thread]:
    threads = _real_enumerate()
    boot = running_boot()
    if boot is None:
        return threads
    return [thread for thread in threads if simulation.threads.boot_of(thread) in (None, boot)]


def patch_anyio(lowlevel: Any) -> Iterator[tuple[Any, str, Any]]:
    """Give each host its own values of anyio's `RunVar`s, which otherwise belong to the event loop.

    These values hold anyio's worker threads, on which FastAPI runs plain functions. A host would otherwise
    get the threads of another host, even after that one has crashed.
    """

    def replace(real: Any) -> property:
        def of_host(simulation: Simulation, variable: Any) -> Any:
            values = real.fget(variable)
            is_shared = isinstance(asyncio._get_running_loop(), VirtualLoop)
            return values.setdefault(running_boot(), {}) if is_shared else values

        return property(Shim(real.fget, of_host))

    yield lowlevel.RunVar, "_current_vars", replace


def patch_anyio_pool(backend: Any) -> Iterator[tuple[Any, str, Any]]:
    """Keep anyio's worker threads in a `RunVar`. From 4.17 on, it has one pool for the whole process."""
    pool_of_host = backend.RunVar("worker thread pool")

    def replace(real: Any) -> Any:
        def submit(simulation: Simulation, pool: Any, *args: Any, **kwargs: Any) -> Any:
            if pool_of_host.get(None) is None:
                pool_of_host.set(type(pool)())
            return real(pool_of_host.get(), *args, **kwargs)

        return method_shim(real, submit)

    if hasattr(backend, "WorkerThreadPool"):
        yield backend.WorkerThreadPool, "submit", replace
