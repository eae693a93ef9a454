"""Warnings of a node about one object. They go to the log, and on a cluster also into an Event."""

from __future__ import annotations

import logging
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from juneau.control.api.resources import Key

log = logging.getLogger(__name__)

REPEAT_S: Final = 1800
"""The seconds for which further warnings with the same object and reason are suppressed. Events live for an
hour, so a problem that keeps being reported always has one.
"""


class NodeEvents:
    def __init__(self) -> None:
        self.sink: Callable[[Key, str, str], None] = lambda key, reason, message: None
        self._reported: OrderedDict[tuple[Key, str], float] = OrderedDict()

    def warn(self, key: Key, reason: str, message: str) -> None:
        """Log a warning about the object `key` and pass it to `sink`, at most once in REPEAT_S for each
        object and `reason` (in CamelCase).
        """
        now = time.monotonic()
        while self._reported and next(iter(self._reported.values())) <= now - REPEAT_S:
            self._reported.popitem(last=False)
        if (key, reason) not in self._reported:
            self._reported[key, reason] = now
            log.warning("%s: %s", key, message)
            self.sink(key, reason, message)
