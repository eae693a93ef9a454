"""What the life cycles of a `VirtualService` run. A factory and a `main` run as its `serve`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from juneau.base.backoff import RESTARTS
from juneau.model.cluster import Vpc
from juneau.services.awaitables import awaitable_of
from juneau.services.framework import USE_DAEMONSET, VirtualService
from juneau.sockets.scope import as_start
from juneau.worker import members
from juneau.worker.host.inherited_context import context_for_vpcs
from juneau.worker.host.life_cycle import Program, log
from juneau.worker.host.resource_cleanup import ScopeCleanup
from juneau.worker.servers import own_tasks
from juneau.worker.servers.open_servers import OpenServers

NO_SERVER_YET: Final = (
    "it has not opened a server yet (its startup still waits, or it binds loopback instead of 0.0.0.0, or a"
    f" thread or C code listens, which no Pod can reach; if so, {USE_DAEMONSET})"
)


class WorkerWideProgram(Program):
    """Code that runs once for all VPCs of a worker."""

    backoff = RESTARTS._replace(first_s=1.0)

    def __init__(self, service: VirtualService, cleanup: ScopeCleanup) -> None:
        self.servers = cleanup.servers
        self.step = f"start {service.name}"
        self.start_timeout_s = members.start_timeout_of(service)
        self._service = service
        self.cleanup = cleanup
        self._context_before_start = self.servers.handler_context
        self._told_to_stop: asyncio.Event | None = None

    async def _run_until_stop(self, started: Callable[[], None]) -> None:
        """Report that the start has succeeded, and wait for `interrupt`."""
        assert self._context_before_start is not None
        self.servers.handler_context = context_for_vpcs(self._context_before_start, self._service.name)
        self._told_to_stop = asyncio.Event()
        started()

        try:
            with own_tasks.hidden():  # or a service that waits for `all_tasks()` would wait for this one
                await self._told_to_stop.wait()
        finally:
            self._told_to_stop = None

    def interrupt(self, attempt: asyncio.Task[None]) -> None:
        """Let a program that has started end normally, so that its clean-up is not cancelled."""
        if self._told_to_stop is None:
            attempt.cancel()
        else:
            self._told_to_stop.set()


class StartStopProgram(WorkerWideProgram):
    async def run(self, started: Callable[[], None]) -> None:
        """Call the service's `start`, report success with `started`, and call its `stop` at shutdown."""
        # Servers that `start` opens are recorded in `self.servers`. Its outgoing sockets reach no Pod.
        with self.servers.entered(), as_start():
            await awaitable_of(self._service.start(), "`start`")
        # `listeners` may need a key that the Secret does not have yet. If it fails here, it is tried again.
        self._service.listeners()

        # Once the service has started, its `stop` may take as long as the process lives.
        self.stop_timeout_s = None
        await self._run_until_stop(started)

        try:
            await awaitable_of(self._service.stop(), "`stop`")
        except Exception:  # noqa: BLE001 - the other services must stop too
            log.exception("stop %s", self._service.name)

    async def release(self, *, has_failed: bool) -> None:
        if has_failed:
            await self.cleanup.free_unused()

    def describe(self, error: BaseException) -> str:
        return str(error) or repr(error)

    def log_line(self, error: BaseException) -> str:
        return f"{self.step}: {self.describe(error)} (tried again soon)"


class ServeProgram(Program):
    """A service's `serve` in one VPC. It has started when its first server is open."""

    def __init__(
        self, service: VirtualService, vpc: Vpc, cleanup: ScopeCleanup, *, has_other_ports: bool
    ) -> None:
        """Prepare to run `service.serve(vpc)`. `cleanup` cleans up tasks and sockets after a failure.

        `has_other_ports` tells whether the service also listens at ports that `serve` does not open.
        """
        self.servers = cleanup.servers
        self.step = f"serve {service.name} in VPC {vpc.name}"
        # The timeout limits the time until `serve` opens a server. With other ports, `serve` may be only
        # background work that never opens one, so it gets no timeout.
        self.start_timeout_s = None if has_other_ports else members.start_timeout_of(service)
        self._service = service
        self._vpc = vpc
        self.cleanup = cleanup

    async def run(self, started: Callable[[], None]) -> None:
        """Run the service's `serve` for this VPC, and keep the servers that it opens until cancelled."""
        # The service counts as started as soon as `serve` has opened a port.
        self.servers.opened = started
        try:
            # Inside this block, asyncio opens servers in the VPC, and not on the node.
            with self.servers.entered():
                await awaitable_of(self._service.serve(self._vpc), "`serve`")
            await keep_servers_open(self.servers)
        finally:
            # If the service is leaving the VPC for good, run the shutdown hooks of its web applications. If
            # it has only failed, the caller runs these hooks before the restart.
            if self.servers.is_closed:
                with self.servers.entered():
                    await self.servers.shutdowns.run()

    async def release(self, *, has_failed: bool) -> None:
        if has_failed:
            await self.cleanup.free_unused()

    def why_slow(self) -> str:
        return NO_SERVER_YET


async def keep_servers_open(servers: OpenServers) -> None:
    """If `serve` has returned with an open server, wait to be cancelled, as `loop.run_forever()` would."""
    if servers.listeners or servers.has_idle_server:
        with own_tasks.hidden():
            await asyncio.Event().wait()
