"""Decides how soon a worker gets a new process, and what is counted and logged about the old process."""

from __future__ import annotations

import logging
from enum import Enum, auto
from typing import NamedTuple

from juneau.base.backoff import HEALTHY_S, RESTARTS


class Cause(Enum):
    """Why a worker needs a new process."""

    NODE_CHANGED = auto()
    """A new node daemon has other `NodeSettings`, such as the MTU."""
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
    if ending.cause is Cause.NODE_CHANGED:
        return Restart(0, backoff_s, None, logging.INFO, ": the node's settings have changed: started again")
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
