"""The drain of a process that will exit: it waits for its open connections and its accepted work."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from typing import Final

from juneau.netstack.aio.transport import is_finished
from juneau.supervision import drain
from juneau.worker.process.stacks import Stacks

_POLL_S: Final = 0.25


async def wait_until_drained(
    who: str,
    stacks: Stacks,
    accepted_work: Callable[[], list[tuple[str, int]]],
    deadline: float,
    seconds: float,
) -> None:
    """Return once nothing is left that a reset would cut, or at `deadline`, and log what is left then.

    `deadline` is the value of `time.monotonic` at which the drain's `seconds` end.
    """

    def unfinished() -> Iterator[bool]:
        return (not is_finished(conn) for _, stack in stacks for conn in stack.stack.tcp.connections())

    while time.monotonic() < deadline and (any(unfinished()) or accepted_work()):  # noqa: ASYNC110
        await asyncio.sleep(min(_POLL_S, deadline - time.monotonic()))
    drain.log_end(who, seconds, sum(unfinished()), accepted_work())
