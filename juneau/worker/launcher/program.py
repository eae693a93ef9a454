"""The program `juneau worker`: its signals and its readiness."""

from __future__ import annotations

import asyncio
import logging
import signal
import time

from juneau.base import log_levels
from juneau.base.asyncio_helpers import first_of
from juneau.linux.libc import raise_file_limit
from juneau.linux.parent_death import exit_with
from juneau.supervision.worker_program import REPLACED, ProgramPlan
from juneau.worker.launcher.launcher import Launcher
from juneau.worker_protocol.attachment import Hello

log = logging.getLogger(__name__)

_FILES = 2**16
"""Each process has a TAP with 32 queues, which its launcher keeps open."""


def run(plan: ProgramPlan) -> None:
    """Serve until SIGTERM or SIGINT, and then drain. A second signal, or SIGHUP, stops at once."""
    if plan.parent:
        exit_with(plan.parent)
    log_levels.configure()
    raise_file_limit(_FILES)
    asyncio.run(_serve(plan))


async def _serve(plan: ProgramPlan) -> None:
    started = time.monotonic()
    launchers = [Launcher(each, Hello(plan.name, started, each.shard), plan.drain_s) for each in plan.workers]
    must_drain, must_stop = asyncio.Event(), asyncio.Event()

    def on_replaced() -> None:
        for launcher in launchers:
            launcher.on_replaced()

    async def drain() -> None:
        await must_drain.wait()
        if plan.drain_s:
            log.info("exiting after a drain of up to %g s, or at a second signal", plan.drain_s)
            await asyncio.gather(*(launcher.drain() for launcher in launchers))

    async def report_readiness() -> None:
        """Stay ready afterwards, even without a daemon. Kubernetes would delete an old Pod that is not ready,
        whatever its successor does.
        """
        await asyncio.gather(*(launcher.wait_serving() for launcher in launchers))
        if plan.ready_file is not None:
            plan.ready_file.touch()
        await asyncio.Future()

    loop = asyncio.get_running_loop()
    for number in signal.SIGTERM, signal.SIGINT:
        loop.add_signal_handler(number, lambda: (must_stop if must_drain.is_set() else must_drain).set())
    loop.add_signal_handler(signal.SIGHUP, must_stop.set)
    loop.add_signal_handler(REPLACED, on_replaced)

    for launcher in launchers:
        launcher.start()
    try:
        await first_of(must_stop.wait(), drain(), report_readiness())
    finally:
        await asyncio.gather(*(launcher.stop() for launcher in launchers))
