"""Writes the log lines of all VPCs of a worker, at a rate at which none is lost.

juneau drops a worker's output above 100 kB a second. So lines wait here, and the VPCs that have lines take
turns. A VPC that is busy alone gets the whole rate, and no tenant can displace the lines of another, or hide
a call of its own. A VPC with too many waiting lines must hold its further calls back.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from juneau_credential_proxy.rules_file import Limits

log = logging.getLogger("credential_proxy.calls")

_SAFE_BYTES_PER_S: Final = 64_000
"""The rest of the 100 kB is for other messages, and for lines that the node daemon reads late."""
_BYTES_PER_CALL: Final = 500
"""A usual line has about 450 bytes, with what the worker adds."""
MOST_LOGGED_CALLS_PER_S: Final = _SAFE_BYTES_PER_S // _BYTES_PER_CALL
_ADDED_BYTES: Final = 90
"""What the worker adds to a line: the time, the level, the package and the logger."""
_BATCH_S: Final = 0.05
"""Lines are collected for so long, because each write wakes the node daemon, which passes the line on."""
_BACKLOG_S: Final = 3.0
"""Only so many seconds of lines may wait, because a service that stops has 4 s to write them."""
_LAST_WRITES_S: Final = 3.7


@dataclass(slots=True)
class _Queue:
    lines: deque[str] = field(default_factory=deque)
    waiting_bytes: int = 0
    credit_bytes: int = 0
    """What the VPC may still write in its turn (deficit round robin)."""


class LogWriter:
    def __init__(self, limits: Callable[[], Limits]) -> None:
        self._limits = limits
        self._queues: dict[str, _Queue] = {}
        """The VPCs that have waiting lines, in the order of their turns."""
        self._has_lines = asyncio.Event()
        self._budget_bytes = 0.0

    @property
    def _bytes_per_s(self) -> int:
        # An operator who allows more calls than fit into the log gets those calls. `check` warns of that.
        return max(_SAFE_BYTES_PER_S, self._limits().calls_per_second * _BYTES_PER_CALL)

    def has_room_for(self, vpc: str) -> bool:
        queue = self._queues.get(vpc)
        return queue is None or queue.waiting_bytes < self._bytes_per_s * _BACKLOG_S / len(self._queues)

    def add(self, vpc: str, line: str) -> None:
        """Queue a line, whether or not the VPC has room."""
        if vpc not in self._queues:
            self._queues[vpc] = _Queue()
        queue = self._queues[vpc]
        queue.lines.append(line)
        queue.waiting_bytes += _size(line)
        self._has_lines.set()

    async def run(self) -> None:
        while True:
            await self._has_lines.wait()
            await self._write_all_within_rate()
            self._has_lines.clear()

    async def close(self) -> None:
        """Write all lines that wait. Cancel `run` first."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_LAST_WRITES_S):
                await self._write_all_within_rate()
        # The time is up, and the rest has a chance only if it is written at once.
        while self._queues:
            self._take_turn()

    async def _write_all_within_rate(self) -> None:
        loop = asyncio.get_running_loop()
        while self._queues:
            began = loop.time()
            await asyncio.sleep(_BATCH_S)
            # A busy loop wakes late. That time counts, but not so much of it that a large burst follows.
            elapsed_s = min(loop.time() - began, 4 * _BATCH_S)
            self._budget_bytes = min(self._budget_bytes, 0) + self._bytes_per_s * elapsed_s
            while self._queues and self._budget_bytes > 0:
                self._take_turn()

    def _take_turn(self) -> None:
        vpc = next(iter(self._queues))
        queue = self._queues.pop(vpc)
        queue.credit_bytes += _BYTES_PER_CALL
        while queue.lines and (size := _size(queue.lines[0])) <= queue.credit_bytes:
            log.info("%s", queue.lines.popleft(), extra={"juneau_vpc": vpc})
            queue.credit_bytes -= size
            queue.waiting_bytes -= size
            self._budget_bytes -= size
        if queue.lines:
            self._queues[vpc] = queue


def _size(line: str) -> int:
    return len(line) + _ADDED_BYTES
