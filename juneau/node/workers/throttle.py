"""Limits the time that the daemon spends on the messages of one worker, across all its connections."""

from __future__ import annotations

import asyncio
import time
from typing import Final

_SHARE: Final = 0.3
_TURN_S: Final = 0.001


class Throttle:
    def __init__(self) -> None:
        self.pauses = 0
        """How often a reader has had to wait."""
        self._spent_s = 0.0
        self._resume_at = 0.0

    async def charge(self, began: float) -> None:
        """Count the time since `began`, a value of `time.perf_counter`. Wait if the share is used up."""
        now = time.perf_counter()
        self._spent_s += now - began
        if self._spent_s > _TURN_S:
            self._resume_at = max(self._resume_at, began) + self._spent_s / _SHARE
            self._spent_s = 0.0
        if self._resume_at > now:
            self.pauses += 1
            await asyncio.sleep(self._resume_at - now)
