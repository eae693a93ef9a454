"""Reports a worker's use of memory, threads and files to its parent, and when one of them is exhausted.

At a limit, a call fails but the process lives on. That is right for one oversized request. After a leak,
though, the worker would fail the requests of all VPCs for ever, so the parent must restart it.

High usage alone is no reason: a large cache may be intended. And usage need not reach the limit, because it
stops growing as soon as one request no longer fits. So the monitor also notes the errors that are logged.

Nor are the files and threads of open connections a leak. A restart for them would let one tenant's idle
sessions end those of all others.
"""

from __future__ import annotations

import asyncio
import errno
import gc
import logging
import os
import sys
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

from juneau.base import forced_collections
from juneau.supervision.control import Note
from juneau.supervision.memory_limit import MemoryLimit
from juneau.worker.process import sandbox
from juneau.worker_protocol.worker_metrics import FULL, NEAR_LIMIT, Resource, Usage

log = logging.getLogger(__name__)

CHECK_EVERY_S: Final = 2.0
CHECKS_TO_RECOVER: Final = 10
"""The time that a burst of load has to end."""
_REPEATED_FAILURES: Final = 3
_REMEMBERED_CHECKS: Final = 300
_MAX_CHAINED_ERRORS: Final = 32
_PER_CONNECTION: Final = {Resource.MEMORY: 0, Resource.THREADS: 1, Resource.FILES: 4}
"""How much an open connection of a client explains: for example a child process, its pipes and its pidfd."""


class Pressure:
    """The recent checks of one resource, since it has come near its limit."""

    def __init__(self) -> None:
        self._has_failed: deque[bool] = deque(maxlen=_REMEMBERED_CHECKS)

    def add(self, *, has_failed: bool) -> None:
        self._has_failed.append(has_failed)

    def clear(self) -> None:
        self._has_failed.clear()

    def is_lasting(self) -> bool:
        """Return whether calls have failed repeatedly, and still do after the time to recover."""
        checks = self._has_failed
        if checks.count(True) < _REPEATED_FAILURES or not checks[-1]:
            return False
        return len(checks) - checks.index(True) > CHECKS_TO_RECOVER


class ResourceMonitor:
    def __init__(
        self,
        measure: Callable[[Resource], Usage],
        tell: Callable[[Note], None],
        workers_of_user: int = 1,
        count_connections: Callable[[], int] = lambda: 0,
    ) -> None:
        """`workers_of_user` is the number of workers that share one limit of threads."""
        self._measure = measure
        self._tell = tell
        self._count_connections = count_connections
        self._logged_as_busy: set[Resource] = set()
        self._near_limit = dict.fromkeys(Resource, NEAR_LIMIT)
        self._near_limit[Resource.THREADS] /= workers_of_user
        self._pressure = {resource: Pressure() for resource in Resource}
        self._reported: dict[Resource, Usage] = {}
        self._has_logged_failure = dict.fromkeys(Resource, False)
        self._watches_log = False

    async def run(self, resources: Sequence[Resource] = tuple(Resource)) -> None:
        while True:
            for resource in resources:
                try:
                    self.check(resource)
                except MemoryError:
                    self._has_logged_failure[Resource.MEMORY] = True
                except OSError:
                    pass  # no descriptor is free, or the container does not permit /proc
            await asyncio.sleep(CHECK_EVERY_S)

    def check(self, resource: Resource) -> None:
        pressure = self._pressure[resource]
        has_logged_failure = self._has_logged_failure[resource]
        self._has_logged_failure[resource] = False

        usage = self._measure(resource)
        if usage != self._reported.get(resource):
            self._tell(("usage", usage))
            self._reported[resource] = usage
        if usage.share < self._near_limit[resource]:
            pressure.clear()
            self._logged_as_busy.discard(resource)
            return

        self._watch_log()
        failing_share = self._near_limit[resource] if has_logged_failure else FULL[resource]
        has_failed = usage.share >= failing_share

        connections = self._count_connections()
        unexplained = usage.used - connections * _PER_CONNECTION[resource]
        if unexplained >= self._near_limit[resource] * usage.limit:
            pressure.add(has_failed=has_failed)
        else:
            pressure.clear()  # so the time to recover begins when the clients have left
            if has_failed:
                self._log_busy(usage, connections)

        # Garbage may hold the resource. Before a restart, a collection is worth any time that it takes.
        if pressure.is_lasting():
            gc.collect()
            usage = self._measure(resource)
            if usage.share >= failing_share:
                self._tell(("exhausted", usage))
            pressure.clear()
        elif has_failed:
            forced_collections.request()

    def _log_busy(self, usage: Usage, connections: int) -> None:
        if usage.resource not in self._logged_as_busy:
            self._logged_as_busy.add(usage.resource)
            log.warning(
                "the worker is at its limit, with %s for %d open connections (lower tcp_limits.connections,"
                " so that one VPC cannot use all)",
                *(usage, connections),
            )

    def _watch_log(self) -> None:
        """From now on, note the error of each log record, whatever handlers the package has configured.

        `print` makes records too.
        """
        if self._watches_log:
            return
        self._watches_log = True
        make_record = logging.getLogRecordFactory()

        def make_and_note_record(*args: Any, **options: Any) -> logging.LogRecord:
            record = make_record(*args, **options)
            match record.exc_info:
                case _, error, _:
                    resource = lacking_resource(error)
                case _:  # the record may come from an `except` clause
                    resource = lacking_resource(sys.exception())
            if resource is not None:
                self._has_logged_failure[resource] = True
            return record

        logging.setLogRecordFactory(make_and_note_record)


def lacking_resource(error: BaseException | None) -> Resource | None:
    """Return the resource whose limit has caused `error`, or one of the errors behind it."""
    errors = [error]
    for each in errors:
        number = each.errno if isinstance(each, OSError) else None
        if isinstance(each, MemoryError) or number == errno.ENOMEM:
            return Resource.MEMORY
        if number == errno.EMFILE:
            return Resource.FILES
        # `fork` fails with EAGAIN. The error for a thread has neither a number nor a class of its own.
        if number == errno.EAGAIN or (type(each) is RuntimeError and str(each) == "can't start new thread"):
            return Resource.THREADS

        if isinstance(each, BaseException) and len(errors) < _MAX_CHAINED_ERRORS:  # a chain may be a cycle
            errors.append(each.__cause__ or each.__context__)
            if isinstance(each, BaseExceptionGroup):
                errors += each.exceptions
    return None


def measure(memory: MemoryLimit, resource: Resource) -> Usage:
    """Return this worker's usage, as the kernel counts it for the limit. Raises OSError."""
    if resource is Resource.MEMORY:
        return Usage(resource, memory.used_bytes(), memory.limit_bytes)
    if resource is Resource.THREADS:
        return Usage(resource, _count_threads(), sandbox.PROCESSES)
    return Usage(resource, _count_files(), sandbox.file_limit())


def _count_threads() -> int:
    """Count the threads of all processes in the worker's PID namespace, zombies included."""
    count = 0
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with suppress(FileNotFoundError, ProcessLookupError):  # it has just ended
            count += os.stat(f"/proc/{pid}/task").st_nlink - 2
    return count


def _count_files() -> int:
    try:
        return len(os.listdir("/proc/self/fd")) - 1  # the listing takes one
    except OSError as error:
        if error.errno != errno.EMFILE:
            raise
        return sandbox.file_limit()
