"""Decides how soon a worker gets a new process, and what is counted and logged about the old process."""

from __future__ import annotations

import logging
import signal
from enum import Enum, auto
from typing import Final, NamedTuple

from juneau.base.backoff import HEALTHY_S, RESTARTS
from juneau.node.workers.service_process_handle import ProcessHandle
from juneau.worker_protocol.worker_metrics import NEAR_LIMIT, Resource

_EXHAUSTED: Final = {
    Resource.MEMORY: "worker.out_of_memory",
    Resource.THREADS: "worker.out_of_threads",
    Resource.FILES: "worker.out_of_files",
}
"""The counter of the restarts at each limit."""


class Cause(Enum):
    """Why a worker needs a new process."""

    NETWORK_ALLOWED = auto()
    """The process was started without a network, and the egress rules for workers exist now."""
    SECRET_CHANGED = auto()
    SOURCE_CHANGED = auto()
    """A source file has changed, under `--reload`."""
    ENDED = auto()
    """The process has exited, was stopped at a limit, or could not be launched."""


class Ending(NamedTuple):
    """What is known about a process that needs a successor."""

    cause: Cause
    how: str
    """The words for the log, such as "ended with status 1"."""
    is_orderly: bool = False
    """Whether it has exited with the status 0, or still runs."""
    has_served: bool = False
    was_in_start: bool = False
    """Whether a service's start was running in it."""
    ran_s: float = 0.0


class Restart(NamedTuple):
    delay_s: float
    next_backoff_s: float
    """The argument `backoff_s` for the next call of `plan_restart`."""
    counter: str | None
    log_level: int
    message: str
    """The end of a sentence for the log that begins with the worker's name."""
    has_failed_in_start: bool = False
    has_failed_before_serving: bool = False


def plan_restart(ending: Ending, backoff_s: float) -> Restart:
    """Return when to launch the next process. `backoff_s` is 0 at first, and grows with each failure."""
    if ending.cause is Cause.NETWORK_ALLOWED:
        return Restart(0, backoff_s, None, logging.INFO, ": its egress rules exist now: started again")
    if ending.cause is Cause.SECRET_CHANGED:
        return Restart(0, 0, "worker.new_secret", logging.INFO, ": its Secret has changed: started again")

    # A process that has worked is replaced at once.
    if ending.has_served and (ending.is_orderly or ending.ran_s > HEALTHY_S):
        backoff_s = 0.0

    if ending.cause is Cause.SOURCE_CHANGED:
        log_level, message = logging.INFO, ": a source file has changed: loaded again"
    else:
        log_level, message = logging.WARNING, f" {ending.how}: started again in {backoff_s:.1f} s"

    return Restart(
        backoff_s,
        RESTARTS.after(backoff_s),
        "worker.restarts",
        log_level,
        message,
        has_failed_in_start=ending.was_in_start and not ending.is_orderly,
        has_failed_before_serving=not ending.has_served,
    )


class Exit(NamedTuple):
    how: str
    limit_counter: str | None = None
    """The counter to raise if a limit has ended the process."""


def explain_exit(process: ProcessHandle, status: int | None, memory_bytes: int) -> Exit:
    """Return how a process has ended. `status` is None if it is unknown, because an earlier daemon has
    started the process. `memory_bytes` is the worker's memory limit.
    """
    if process.exhausted is not None:
        return Exit(f"stayed at its limit, with {process.exhausted}", _EXHAUSTED[process.exhausted.resource])

    if process.was_killed_as_blocked and process.may_block_to_start:
        return Exit("blocked its event loop beyond start_timeout_s")

    is_killed_by_others = status == -signal.SIGKILL and not process.was_killed_as_blocked
    if is_killed_by_others and process.cgroup is not None and process.cgroup.has_oom_killed:
        how = f"was OOM-killed, with a limit of {memory_bytes >> 20} MiB of memory (see serviceMemoryMiB)"
        return Exit(how, _EXHAUSTED[Resource.MEMORY])

    if status is None:
        how = "ended"
    elif status >= 0:
        how = f"ended with status {status}"
    else:
        how = f"was ended by signal {-status}"

    # At a limit, juneau's own code or a library in C can fail in any way.
    near_limits = [f", with {usage}" for usage in process.usage.values() if usage.share >= NEAR_LIMIT]
    return Exit(how + "".join(near_limits))
