"""Decides when a new process of a worker may replace the process that serves.

If no process serves, as after a crash, the new one gets the addresses as soon as it has applied the whole
view of the cluster. Otherwise all of these conditions must hold too:

1. Its services have started wherever they work in the old process. A VPC in which both fail holds nothing
   back, or one broken tenant would block every upgrade. `service_starts` knows which starts a port needs.
2. When its trial begins, the package's Secret is still the one with which it was launched. A later change
   starts another replacement.
3. It passes a trial: for `TRIAL_S`, it does not exit, and the first condition stays true. A process that has
   served before, and was only adopted by this `Worker`, needs no trial.

The same rules apply after a changed source file, a changed Secret, or the arrival of the egress rules. In an
upgrade, the old process belongs to another daemon, and only the first and the last condition apply.

The process of the built-in services never has a trial. In an upgrade, it must pass a self-test of DNS
instead: see `built_in_lifecycle`.

Until then the old process goes on serving, without a time limit. Afterwards it drains: see `process_drain`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from typing import Final

from juneau.model.cluster import ClusterView
from juneau.model.ids import ServiceSpec
from juneau.node.workers.service_process_handle import ProcessHandle
from juneau.node.workers.service_starts import IN_PROGRESS, ServedPort
from juneau.node.workers.worker_processes import ProcessState, WorkerProcesses
from juneau.packetplane.plane import PacketPlane
from juneau.services.limits import TRIAL_S

log = logging.getLogger(__name__)

_POLL_S: Final = 0.25
_TAKEOVER_POLL_S: Final = 1.0
_MAX_NAMED_ERRORS: Final = 3


class Replacement:
    def __init__(
        self, worker: str, processes: WorkerProcesses, plane: PacketPlane, view: Callable[[], ClusterView]
    ) -> None:
        self._worker = worker
        self._processes = processes
        self._plane = plane
        self._view = view

    async def wait_to_replace_own(
        self, process: ProcessHandle, has_secret_changed: Callable[[ProcessHandle], Awaitable[bool]]
    ) -> bool:
        """Wait until `process` may replace this daemon's serving process, and return True.

        Return False if its trial ends otherwise: it has exited, or the old process has exited, so that it was
        promoted at once.
        """
        logged_errors = ""
        while self._is_on_trial(process):
            errors = self._errors_of(process)
            if errors and errors != logged_errors:
                log.error("worker %s: %s (the previous version still serves)", self._worker, errors)
                logged_errors = errors

            # A process with an outdated Secret will be replaced itself, so its clients would see a second
            # drain. And that Secret may be the only reason why its services have started.
            is_ready = self._runs_where_needed(process) and not await has_secret_changed(process)
            if is_ready and self._is_on_trial(process) and await self._passes_trial(process):
                return self._is_on_trial(process)
            await asyncio.sleep(_POLL_S)
        return False

    def _is_on_trial(self, process: ProcessHandle) -> bool:
        return self._processes.state_of(process) is ProcessState.ON_TRIAL

    async def wait_to_take_over(self, verify: Callable[[], Awaitable[str]]) -> None:
        """Wait until our latest process may replace that of the running daemon, in an upgrade. `verify`
        returns why it may not.
        """
        while True:
            problem = await verify()
            latest = self._processes.latest
            if not problem and latest is not None and await self._passes_trial(latest):
                return
            await asyncio.sleep(_TAKEOVER_POLL_S)  # the process may recover, or a new one may be launched

    async def wait_until_decided(self) -> None:
        """Wait until the latest process has started or failed wherever its predecessor serves."""
        processes = self._processes
        await processes.until(
            lambda: processes.problem or (processes.latest and not self._is_starting(processes.latest))
        )

    def regression(self) -> str:
        """Return why the latest process must not replace its predecessor: it has failed as a whole, or one of
        its services has failed where it works in the predecessor.

        The result is "" if nothing has failed so far. The process may still be starting then.
        """
        latest = self._processes.latest
        return self._processes.problem or (self._errors_of(latest) if latest else "")

    async def _passes_trial(self, process: ProcessHandle) -> bool:
        if process.has_served:
            return True  # an adopted process has had traffic already

        def has_failed() -> bool:
            return process is not self._processes.latest or bool(self._errors_of(process))

        with suppress(TimeoutError):
            await asyncio.wait_for(self._processes.until(has_failed), TRIAL_S)
        return not has_failed() and not self._is_starting(process)

    def _runs_where_needed(self, process: ProcessHandle) -> bool:
        return process.channel.is_ready and not process.starts.needed_for(self._served_ports())

    def _is_starting(self, process: ProcessHandle) -> bool:
        """Return whether the process still loads, or a service that it needs is in its first start."""
        return not process.channel.is_ready or IN_PROGRESS in process.starts.needed_for(self._served_ports())

    def _errors_of(self, process: ProcessHandle) -> str:
        """Return the errors of the services that fail in `process` but work in its predecessor, or ""."""
        incomplete = process.starts.needed_for(self._served_ports())
        errors = sorted(each for each in incomplete if each is not IN_PROGRESS)

        named = errors[:_MAX_NAMED_ERRORS]
        if len(errors) > _MAX_NAMED_ERRORS:
            named.append(f"and {len(errors) - _MAX_NAMED_ERRORS} more")
        return "; ".join(named)

    def _served_ports(self) -> Iterator[ServedPort]:
        """Yield the service ports that work now, and that a new process must therefore serve too."""
        serving = self._processes.serving
        if serving is not None:
            for spec in serving.requests:
                if isinstance(spec, ServiceSpec):
                    yield ServedPort(spec.service_id, spec.tenant.vpc_id, spec.addr.proto, spec.addr.port)
            return

        # No process of ours serves yet, so take the ports that the previous daemon has left in the BPF maps.
        view = self._view()
        for service_id, key in self._plane.handover.inherited_ports():
            subnet = view.subnet_by_vni.get(key.subnet_id)
            if subnet is not None and subnet.vpc in view.vpcs:
                yield ServedPort(service_id, view.tenant(subnet).vpc_id, key.proto, key.dst_port)
