"""The drain of a process that was replaced: it keeps its open connections for a while, and is then stopped.

`juneau.node.process.handover` has the drain of a whole daemon, and `juneau.supervision.drain` has what
both drains share.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from juneau.node.workers.channel_to_worker import NoAnswer
from juneau.node.workers.service_process_handle import ProcessHandle
from juneau.supervision import drain

log = logging.getLogger(__name__)

IN_FLIGHT_S: Final = 5.0
"""A replaced process stays for at least this many seconds, to answer the datagrams that it has received."""
_POLL_S: Final = 0.25


class ProcessDrain:
    def __init__(self, worker: str, seconds: float) -> None:
        """A process may drain for `seconds`, if that is more than `DRAIN_S`."""
        self._who = f"worker {worker}"
        self._seconds = max(seconds, drain.DRAIN_S)

    async def run(self, process: ProcessHandle) -> None:
        """Tell the process to drain. Return once it has no unfinished connection and no accepted work, or its
        time is over, and log what is left then.
        """
        process.channel.write(("drain",))
        process.channel.write(("replaced",))
        try:
            async with asyncio.timeout(self._seconds):
                await asyncio.sleep(IN_FLIGHT_S)
                while await self._is_busy(process):  # noqa: ASYNC110 - another process has the state
                    await asyncio.sleep(_POLL_S)
        except TimeoutError:
            pass
        except asyncio.CancelledError:
            log.warning("%s: its drain ends early, because this daemon hands over or exits", self._who)
            raise

        try:
            connections = drain.count_unfinished(await process.channel.ask("conns"))
            drain.log_end(self._who, self._seconds, connections, await self.work_of(process))
        except NoAnswer as error:
            log.warning("%s (the drain cuts any connections that are left)", error)

    async def _is_busy(self, process: ProcessHandle) -> bool:
        try:
            # The list of all connections can be long, so ask for it only if the oldest ones are finished.
            for connections in ("oldest", "conns"):
                if drain.count_unfinished(await process.channel.ask(connections)):
                    return True
            return bool(await self.work_of(process))
        except NoAnswer:
            return not process.ended.done()  # a handler may block for some seconds

    async def work_of(self, process: ProcessHandle) -> set[tuple[str, str]]:
        """Return the handlers and requests that run in the process. Raises NoAnswer."""
        return drain.work_of(await process.channel.ask("work"))
