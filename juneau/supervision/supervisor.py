"""Keeps one process of services running, by launching the next one whenever the latest needs a successor."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable

from juneau.base.asyncio_helpers import Changes
from juneau.supervision.restart_policy import Cause, Ending, Restart, plan_restart
from juneau.supervision.supervised_process import SupervisedProcess
from juneau.worker_protocol.attachment import LauncherStatus

log = logging.getLogger(__name__)


class Refused(Exception):
    """The node daemon does not attach a new process."""


class Supervisor:
    def __init__(
        self,
        name: str,
        launch: Callable[[], Awaitable[SupervisedProcess]],
        count: Callable[[str], None],
        changes: Changes,
    ) -> None:
        """`changes` must be notified of each change of a process, and is notified of those of `status`."""
        self.status = LauncherStatus()
        self.latest: SupervisedProcess | None = None
        """The process that needs no successor yet, whether it serves or not. It is None from the moment that
        a new process is needed until that process is launched.
        """
        self.on_status: Callable[[], None] = lambda: None
        self._name = name
        self._launch = launch
        self._count = count
        self._changes = changes

    def update(self, **changed: str) -> None:
        """Change fields of `status`."""
        status = self.status._replace(**changed)
        if status != self.status:
            self.status = status
            self.on_status()
            self._changes.notify()

    async def run(self) -> None:
        """Run until cancelled, which stops no process. If `latest` is set, begin with that process."""
        backoff_s = 0.0
        while True:
            began = time.monotonic()
            try:
                self.latest = self.latest or await self._launch()
                ending = await self._wait_for_end(self.latest)
            except Refused as error:
                ending = Ending(Cause.ENDED, f"was refused by the node daemon ({error})")
            except Exception as error:  # it must be tried again
                log.debug("worker %s", self._name, exc_info=True)
                ending = Ending(Cause.ENDED, f"failed: {error!r}")
            self.latest = None

            restart = plan_restart(ending._replace(ran_s=time.monotonic() - began), backoff_s)
            self._report(ending, restart)
            await asyncio.sleep(restart.delay_s)
            backoff_s = restart.next_backoff_s

    async def _wait_for_end(self, process: SupervisedProcess) -> Ending:
        """Wait until the process needs a successor. Stop it first, unless it can serve until then."""

        def must_end() -> bool:
            return process.has_exited or process.is_detached or process.exhausted is not None

        await self._changes.until(lambda: must_end() or process.outdated or process.problem)
        if process.problem:
            self.update(problem=f"worker {self._name}: {process.problem}")
            await self._changes.until(lambda: must_end() or process.outdated)

        if process.is_serving and not must_end():
            how, is_orderly = "is outdated", True
        else:
            await process.stop()
            status = await asyncio.shield(process.ended)
            how, limit_counter = process.explain_exit(status)
            is_orderly = status == 0 and not process.fault
            if limit_counter is not None:
                self._count(limit_counter)

        cause: Cause
        if process.outdated in (Cause.NODE_CHANGED, Cause.SECRET_CHANGED):
            cause = process.outdated
        elif is_orderly and process.config.reload and process.exhausted is None:
            cause = Cause.SOURCE_CHANGED
        else:
            cause = Cause.ENDED
        return Ending(cause, how, is_orderly, process.status.has_served, process.status.may_block_to_start)

    def _report(self, ending: Ending, restart: Restart) -> None:
        """Log and count a restart. After a failure, tell those who wait for the services, such as a new Pod,
        that the services will not come.
        """
        log.log(restart.log_level, "worker %s%s", self._name, restart.message)
        if restart.counter is not None:
            self._count(restart.counter)
        if ending.cause in (Cause.NODE_CHANGED, Cause.SECRET_CHANGED):
            return  # they say nothing about whether the services can start

        self.update(failed_start="")
        if restart.has_failed_in_start:
            failure = f"worker {self._name} {ending.how} during its start (see the log)"
            self.update(failed_start=failure, problem=failure)
        elif restart.has_failed_before_serving and not self.status.problem:
            self.update(problem=f"worker {self._name} {ending.how} before its services ran (see the log)")
