"""Ends a run that a handler would keep from ending: by blocking the event loop, or with a thread."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import time

from juneau.run import FAILED, exit_status, say
from juneau.run.sandbox.job import Job

_BLOCKED_S = 5.0
_START_S = 40.0
_STOP_S = 5.0
_BEAT_S = 0.25


class Watchdog:
    def __init__(self, job: Job, *, is_needed: bool) -> None:
        """Start a thread that watches the event loop if `is_needed`, which means that there are handlers of
        --serve. Call this in the event loop, before the handlers start.
        """
        self._job = job
        self._loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()
        self._stop_by = float("inf")
        if is_needed:
            self._beat()
            threading.Thread(target=self._watch, daemon=True).start()

    def expect_exit(self) -> None:
        """Set a deadline of `_STOP_S` from now, at which the watching thread, if there is one, ends the
        process with the command's exit status. Call this when all data of the command has been delivered.
        """
        self._stop_by = time.monotonic() + _STOP_S

    def _beat(self) -> None:
        self._beat_at = time.monotonic()
        self._loop.call_later(_BEAT_S, self._beat)

    def _watch(self) -> None:
        has_warned = False
        while time.monotonic() < self._stop_by:
            time.sleep(_BEAT_S)
            blocked_s = time.monotonic() - self._beat_at
            if blocked_s < _BLOCKED_S or self._stop_by < float("inf"):
                continue
            time.sleep(_BEAT_S)  # after Ctrl-Z, the loop needs a moment too
            if time.monotonic() - self._beat_at < _BLOCKED_S:
                continue
            frame = sys._current_frames().get(self._thread)
            if frame is not None and not has_warned:
                has_warned = True
                say(f"a handler blocks the command's network, in {frame.f_code.co_filename}:{frame.f_lineno}")
            start_is_blocked = not self._job.is_started and blocked_s > _START_S
            if self._job.status is not None or start_is_blocked:
                break
        say("a handler does not end, so it is killed")
        status = self._job.status
        may_have_lost_data = self._stop_by == float("inf")
        if status is None or (status == 0 and may_have_lost_data):
            os._exit(FAILED)
        os._exit(exit_status(status))
