"""What a worker reports for `juneau services`, the metrics and the daemon Pod's conditions.

Nothing here changes a process or a map.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from juneau.node.workers.address_assignments import AddressAssignments
from juneau.node.workers.channel_to_worker import NoAnswer
from juneau.node.workers.replacement import Replacement
from juneau.node.workers.service_process_handle import ProcessHandle
from juneau.node.workers.worker_processes import WorkerProcesses
from juneau.node.workers.worker_state import WorkerState
from juneau.packetplane.ifname_lookup import name_of
from juneau.packetplane.io.tap import kernel_drops
from juneau.services.packages import BUILT_IN, ServicePackage
from juneau.supervision.settings import normalized
from juneau.worker_protocol.shard import Shard
from juneau.worker_protocol.status import NOT_READY
from juneau.worker_protocol.worker_metrics import MALFORMED, Counters, counters_of, sum_of


class WorkerDiagnostics:
    def __init__(
        self,
        package: ServicePackage,
        shard: Shard,
        processes: WorkerProcesses,
        *,
        replacement: Replacement,
        assignments: AddressAssignments,
        refusals: Callable[[], dict[tuple[str, str], str]],
        events: Counter[str],
    ) -> None:
        """`refusals` returns why the daemon has refused addresses, by Subnet name and address. `events` has
        the worker's own counters, such as `worker.restarts`.
        """
        self.is_attached = package.name == BUILT_IN
        """Whether anybody is there to start a process."""
        self._name = shard.worker_name(package.name)
        self.not_attached = f"worker {self._name} is not attached to this node"
        self.package = package
        self._shard = shard
        self._processes = processes
        self._replacement = replacement
        self._assignments = assignments
        self._refusals = refusals
        self._events = events
        self._exited_counters: Counters = {}
        """The counters of processes that have exited."""

    @property
    def _shown(self) -> ProcessHandle | None:
        """The process that stands for the worker: the serving one, or else the one that will serve next."""
        return self._processes.serving or self._processes.latest

    @property
    def pid(self) -> int:
        """The pid of the serving process, or else of the latest one, or 0 if there is none."""
        return self._shown.status.pid if self._shown else 0

    @property
    def tap_name(self) -> str:
        """The name of the TAP of the serving process, or else of the latest one, or "" if there is none."""
        return name_of(self._shown.tap_ifindex) if self._shown else ""

    @property
    def why_not_serving(self) -> str:
        latest = self._processes.latest
        names = ", ".join(latest.services) if latest and latest.services else "its services"
        starting = (
            f"worker {self._name} is still starting {names:.200}" if self.is_attached else self.not_attached
        )
        return self._processes.parent.problem or self._replacement.regression(latest) or starting

    @property
    def new_version_problem(self) -> str:
        """Why the newest process does not serve, or "" if it does, or nothing has failed so far."""
        latest = self._processes.latest
        regression = "" if self._processes.serving in (None, latest) else self._replacement.regression(latest)
        return self._processes.parent.problem or (regression and f"its new version waits: {regression}")

    @property
    def unfinished_start(self) -> str:
        """Which services are loaded, but have neither started nor failed, or "" if there are none."""
        process = self._shown
        if process is None or not (process.status.may_block_to_start or process.starts.is_starting()):
            return ""
        return self._processes.parent.failed_start or self.why_not_serving

    async def ask(self, what: str, *arguments: object) -> list[Any]:
        """Send the request `what`, such as "status", to the serving process, and return the rows of its
        response.

        Raises NoAnswer if no process serves, or it does not respond in time.
        """
        process = self._processes.serving
        if process is None:
            loading = (
                f"worker {self._name}: its services are being loaded"
                if self.is_attached
                else self.not_attached
            )
            raise NoAnswer(self._processes.parent.problem or loading)
        try:
            rows = await process.channel.ask(what, *arguments)
        except NoAnswer:
            if process.status.may_block_to_start:  # that says more than a blocked event loop
                raise NoAnswer(self._processes.parent.failed_start or self.why_not_serving) from None
            raise

        # The worker assumes that all its addresses are bound. Only the daemon knows which it has refused.
        refusals = self._refusals() if what == "status" else {}
        if refusals:
            for row in rows:
                if isinstance(row, dict):  # third-party code may send anything
                    subnet = str(row.get("subnet"))
                    ip, _, _ = str(row.get("address")).partition(":")
                    row["error"] = refusals.get((subnet, ip), row.get("error"))
        return rows

    async def state(self) -> WorkerState:
        """Return a snapshot of the worker's health, with the errors that its serving process reports now."""
        package = self.package
        process = self._shown
        problem = self._processes.parent.problem
        rows = []
        is_serving = self._processes.serving is not None
        if is_serving:
            try:
                rows = await self.ask("status")
                problem = ""  # a process answers, even if its successor has failed
            except NoAnswer as error:
                if process is not None and process.status.may_block_to_start:
                    is_serving = False
                    problem = self._processes.parent.failed_start
                else:
                    problem = str(error)

        return WorkerState(
            normalized(package.name),
            frozenset(package.names) | self._assignments.services,
            self._assignments.link_local,
            self._shard,
            self._events["worker.restarts"],
            is_serving,
            problem,
            process.starts.errors_for_all_vpcs() if process else (),
            _column(rows, "error"),
            _column(rows, NOT_READY),
            self._processes.parent.reload_problem,
            self.is_attached,
            self.new_version_problem if is_serving else "",
        )

    async def read_counters(self) -> Counters:
        """Fetch the counters of the running processes that have served, and return their sum with those of
        all exited ones. A process that does not respond in time counts with its previous values.
        """
        served = [process for process in self._processes if process.has_served]
        for process in served:
            with suppress(NoAnswer, *MALFORMED):
                process.counters = counters_of(await process.channel.ask("counters"))
        return sum_of(self._exited_counters, *(process.counters for process in self._processes))

    def keep_counters_of(self, exited: ProcessHandle) -> None:
        self._exited_counters = sum_of(self._exited_counters, exited.counters)

    def overflows(self) -> int:
        """Return how many packets the kernel has dropped at the worker's current TAP, because it was not read
        in time.
        """
        return kernel_drops(self.tap_name)


def _column(rows: list[Any], key: str) -> dict[tuple[str, str], str]:
    """Return the non-empty values of the column `key`, such as "error", in a worker's status rows, by service
    name and Subnet name.
    """
    with_value = (row for row in rows if isinstance(row, dict) and row.get(key))
    return {(str(row.get("service")), str(row.get("subnet"))): str(row[key]) for row in with_value}
