"""Decides whether a new process of a worker may replace the process that serves.

If no process serves, as after a crash, the new one gets the addresses as soon as it has applied the whole
view of the cluster. Otherwise all of these conditions must hold too:

1. Its services have started wherever they work in the old process. A VPC in which both fail holds nothing
   back, or one broken tenant would block every upgrade. `service_starts` knows which starts a port needs.
2. Each service that is ready in the old process is ready in the new one. For the same reason, reports for
   single VPCs count only if the service is ready in none (`StatusReport.unready`).
3. Its launcher does not hold it back because of an outdated Secret, and it has each service that its
   ServicePackage declares, at the declared offset.
4. It passes a trial: for `TRIAL_S`, it does not exit, and the other conditions stay true. A process that has
   served before needs no trial.

The old process may also be one that an earlier daemon has left in the BPF maps, and that has not attached.
Its services then count as ready.

The process of the built-in services never has a trial. In an upgrade, it must pass a self-test of DNS
instead: see `built_in_lifecycle`.

Until then the old process goes on serving, without a time limit.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from juneau.model.cluster import ClusterView
from juneau.model.ids import ServiceSpec
from juneau.node.workers.channel_to_worker import NoAnswer
from juneau.node.workers.service_process_handle import ProcessHandle
from juneau.node.workers.service_starts import IN_PROGRESS, ServedPort
from juneau.node.workers.worker_processes import WorkerProcesses
from juneau.packetplane.plane import PacketPlane
from juneau.services.limits import TRIAL_S
from juneau.services.packages import foreign_service_id

_MAX_NAMED_ERRORS: Final = 3


class Replacement:
    def __init__(
        self, processes: WorkerProcesses, plane: PacketPlane, view: Callable[[], ClusterView]
    ) -> None:
        self._processes = processes
        self._plane = plane
        self._view = view
        self.objection: Callable[[ProcessHandle], str] = lambda process: ""
        """Returns why a process would not get the addresses that it needs, or ""."""

    async def passes_trial(self, process: ProcessHandle) -> bool:
        def has_failed() -> bool:
            return (
                process not in self._processes
                or process.status.is_held_back
                or bool(self._errors_of(process))
            )

        async def is_fit() -> bool:
            if has_failed() or self.is_starting(process):
                return False
            try:
                process.unready = await self._unready(process)
            except NoAnswer:
                return False
            return not process.unready

        if not await is_fit():
            return False
        return process.has_served or (not await self._processes.until(has_failed, TRIAL_S) and await is_fit())

    async def _unready(self, process: ProcessHandle) -> str:
        """Return which services are ready only in the old process, or "". Raises NoAnswer."""
        reasons = await _reasons_not_ready(process)
        serving = self._processes.serving
        if reasons and serving is not None:
            try:
                ready_before = set(serving.services or ()) - (await _reasons_not_ready(serving)).keys()
            except NoAnswer:  # the old process does not work either
                return ""
        else:
            served = {port.service_id for port in self._served_ports()} if reasons else set()
            ready_before = {name for name in reasons if foreign_service_id(name) in served}
        return _summary(
            [f"service {name} is not ready: {reasons[name]}" for name in ready_before & reasons.keys()]
        )

    def regression(self, process: ProcessHandle | None) -> str:
        """Return why a process must not replace its predecessor: one of its services has failed or is not
        ready where it works in the predecessor.

        The result is "" if nothing has failed so far. The process may still be starting then.
        """
        return "" if process is None else self._errors_of(process) or process.unready

    def is_starting(self, process: ProcessHandle) -> bool:
        """Return whether the process still loads, or a service that it needs is in its first start."""
        return not process.channel.is_ready or IN_PROGRESS in process.starts.needed_for(self._served_ports())

    def _errors_of(self, process: ProcessHandle) -> str:
        """Return the errors of the services that fail in `process` but work in its predecessor, or ""."""
        incomplete = process.starts.needed_for(self._served_ports())
        return self.objection(process) or _summary([each for each in incomplete if each is not IN_PROGRESS])

    def _served_ports(self) -> Iterator[ServedPort]:
        """Yield the service ports that work now, and that a new process must therefore serve too."""
        serving = self._processes.serving
        if serving is None:
            yield from (port for port, _ in self.inherited_ports())
            return
        for spec in serving.requests:
            if isinstance(spec, ServiceSpec):
                yield ServedPort(spec.service_id, spec.tenant.vpc_id, spec.addr.proto, spec.addr.port)

    def inherited_ports(self) -> Iterator[tuple[ServedPort, int]]:
        """Yield each port that an earlier daemon has left in the BPF maps, with the ifindex of its TAP."""
        view = self._view()
        for key, value in self._plane.handover.inherited_ports():
            subnet = view.subnet_by_vni.get(key.subnet_id)
            if subnet is not None and subnet.vpc in view.vpcs:
                port = ServedPort(value.service_id, view.tenant(subnet).vpc_id, key.proto, key.dst_port)
                yield port, value.tap_ifindex


async def _reasons_not_ready(process: ProcessHandle) -> dict[str, str]:
    rows = [row for row in await process.channel.ask("unready") if isinstance(row, dict)]
    return {f"{row.get('service')!s:.100}": f"{row.get('reason')!s:.200}" for row in rows}


def _summary(texts: list[str]) -> str:
    named = sorted(texts)[:_MAX_NAMED_ERRORS]
    if len(texts) > _MAX_NAMED_ERRORS:
        named.append(f"and {len(texts) - _MAX_NAMED_ERRORS} more")
    return "; ".join(named)
