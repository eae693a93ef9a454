"""Replaces a node daemon that has crashed, in a fraction of the time that a new container needs.

The first process imports all modules and then only waits. The daemon is a fork of it. The built-in services
go on meanwhile.
"""

from __future__ import annotations

import gc
import logging
import os
import signal
import time
from typing import Final

from juneau.linux.parent_death import exit_with

log = logging.getLogger(__name__)

CRASHED: Final = os.EX_TEMPFAIL
"""The exit status after an unexpected error in a daemon that has served. The parent then forks a new daemon,
as it does after a kill.
"""
_ENDING: Final = frozenset({signal.SIGTERM, signal.SIGINT})
_AWAITED: Final = _ENDING | {signal.SIGCHLD}
_WITHIN_S: Final = 60.0
_MOST_KILLS: Final = 5
"""After this many kills or crashes of the daemon within 60 s (`_WITHIN_S`), the container exits, so that
Kubernetes shows the failure.
"""


def continue_in_child() -> bool:
    """Fork and return in the child. Whenever the child is killed or crashes, fork again, unless that happens
    too often or the parent was told to exit.

    Return whether this child replaces an earlier one. No thread may run yet. The parent passes SIGTERM and
    SIGINT on, and exits with the status of the last child.
    """
    parent = os.getpid()
    kills: list[float] = []
    gc.freeze()  # otherwise the child's first collection would copy all memory
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _AWAITED)
    while child := os.fork():
        status, is_ending = _wait_for(child)
        now = time.monotonic()
        kills = [at for at in kills if now - at < _WITHIN_S] + [now]
        has_exited = status >= 0 and status != CRASHED
        if has_exited or is_ending or len(kills) >= _MOST_KILLS:
            raise SystemExit(status if status >= 0 else 128 - status)
        how = "has crashed" if status == CRASHED else f"was killed by signal {-status}"
        log.error("the node daemon %s: starting it again", how)
    exit_with(parent)
    signal.pthread_sigmask(signal.SIG_SETMASK, before)
    return bool(kills)


def _wait_for(child: int) -> tuple[int, bool]:
    """Return the child's exit status (-n for signal n), and whether SIGTERM or SIGINT has arrived."""
    is_ending = False
    while True:
        number = signal.sigwait(_AWAITED)
        if number in _ENDING:
            is_ending = True
            os.kill(child, number)
        while True:  # the first process of a container must also reap all orphans
            pid, status = os.waitpid(-1, os.WNOHANG)
            if not pid:
                break
            if pid == child:
                return os.waitstatus_to_exitcode(status), is_ending
