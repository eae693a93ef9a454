"""Makes a worker's allocations fail with MemoryError at its limit, also where it has no cgroup.

RLIMIT_DATA does that, but counts the whole stack of each thread, of which a thread touches little. Small
stacks would let a deeply nested document from a Pod crash the worker. So stacks keep their size, and the soft
limit grows and shrinks with the number of threads.
"""

from __future__ import annotations

import asyncio
import os
import resource
import threading
from functools import wraps
from typing import Final

from juneau.base import package_env

TUNABLE: Final = "glibc.pthread.stack_cache_size=0"
"""The setting for GLIBC_TUNABLES without which the stacks of ended threads stay mapped, and count as used."""
POOL_SIZES: Final = {
    "OMP_NUM_THREADS": "1",  # also read by numpy's OpenBLAS, which maps 40 MiB for each thread
    "RAYON_NUM_THREADS": "4",
    "TOKIO_WORKER_THREADS": "4",
    "POLARS_MAX_THREADS": "4",
    "MALLOC_ARENA_MAX": "16",  # glibc allows 8 for each CPU, and each counts with the largest size it has had
}
"""Default variables for libraries that would size a pool by the node's CPUs, whatever the worker's limits."""
_USED_STACK: Final = 256 << 10
"""The bytes of each thread's stack that count towards the limit."""
_DEFAULT_STACK: Final = 8 << 20
_POLL_S: Final = 1.0


def variables(package: str) -> dict[str, str]:
    """Return the environment variables that a process of `package` needs from its start."""
    found = {"GLIBC_TUNABLES": ":".join(filter(None, (os.environ.get("GLIBC_TUNABLES"), TUNABLE)))}

    # The process sets its package's variables itself, but that is too late for glibc.
    of_package = package_env.variables().get(package_env.normalized(package), {})
    for name, default in POOL_SIZES.items():
        found[name] = of_package.get(name, os.environ.get(name, default))
    return found


class MemoryLimit:
    def __init__(self, memory_bytes: int, most_threads: int) -> None:
        stack, _ = resource.getrlimit(resource.RLIMIT_STACK)  # glibc gives each thread as much
        if stack == resource.RLIM_INFINITY:
            stack = _DEFAULT_STACK
        self.limit_bytes = memory_bytes
        self._unused_stack = max(stack - _USED_STACK, 0)
        self._hard = memory_bytes + most_threads * self._unused_stack
        self._lock = threading.RLock()

    def install(self) -> None:
        """Set RLIMIT_DATA, and patch `Thread.start` to first raise the soft limit for the new stack."""
        self._adjust()
        start = threading.Thread.start

        @wraps(start)
        def start_with_room(thread: threading.Thread) -> None:
            with self._lock:
                self._adjust(new_threads=1)
                start(thread)

        threading.Thread.start = start_with_room  # type: ignore[method-assign,assignment]
        os.register_at_fork(after_in_child=self._after_fork)

    async def follow_threads(self) -> None:
        """Adjust the soft limit to the number of threads once a second, forever. That lowers it after threads
        have ended, and raises it after C code has started some.
        """
        while True:
            await asyncio.sleep(_POLL_S)
            with self._lock:
                self._adjust()

    def used_bytes(self, pid: int | str = "self") -> int:
        """Return how much memory counts towards the limit now. Raises OSError."""
        with open(f"/proc/{pid}/status", "rb", buffering=0) as file:
            status = dict(line.split(b":", 1) for line in file.read().splitlines())
        data_bytes = int(status.get(b"VmData", b"0").removesuffix(b"kB")) << 10  # a zombie has none
        stacks = int(status[b"Threads"]) - 1
        return max(data_bytes - stacks * self._unused_stack, 0)  # C code may choose smaller stacks

    def _after_fork(self) -> None:
        self._lock = threading.RLock()

    def _adjust(self, new_threads: int = 0) -> None:
        stacks = _threads() - 1 + new_threads  # the stack of the main thread does not count
        soft = min(self.limit_bytes + stacks * self._unused_stack, self._hard)
        resource.setrlimit(resource.RLIMIT_DATA, (soft, self._hard))


def _threads() -> int:
    try:
        return os.stat("/proc/self/task").st_nlink - 2
    except OSError:  # some containers do not permit /proc
        return threading.active_count()
