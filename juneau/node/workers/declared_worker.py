"""A worker of a package that a ServicePackage declares. Its launchers are the Pods of the team's DaemonSet.

The admin applies the declaration and the team releases the code, so the two may differ for a while. The node
obeys the declaration, and reports the difference.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from typing import Final

from juneau.base.asyncio_helpers import in_thread
from juneau.model.service_declaration import DeclaredPackage
from juneau.node.address_table import AssignmentError
from juneau.node.workers.attached_worker import AttachedWorker, LauncherHandle
from juneau.node.workers.metrics_reader import MetricsReader
from juneau.node.workers.pod_confinement import PodConfinement
from juneau.node.workers.service_process_handle import ProcessHandle, Request
from juneau.node.workers.worker_lifecycle import WorkerContext
from juneau.node.workers.worker_state import WorkerState
from juneau.packetplane import PlaneError
from juneau.services.packages import ServicePackage
from juneau.supervision import state_directories
from juneau.worker_protocol.attachment import NodeSettings
from juneau.worker_protocol.shard import Shard

_MISSING: Final = "is missing"
_OTHER_OFFSET: Final = "has another offset"


class DeclaredWorker(AttachedWorker):
    def __init__(
        self,
        declared: DeclaredPackage,
        shard: Shard,
        context: WorkerContext,
        settings: NodeSettings,
        confinement: PodConfinement,
    ) -> None:
        package = _package_of(declared)
        super().__init__(package, shard, context, settings, exports_metrics=declared.exports_metrics)
        self._declared = declared
        self._checksums = {service.name: service.checksums() for service in declared.services}
        self._confinement = confinement
        self._told: dict[LauncherHandle, str] = {}
        """The difference that each launcher was last told."""
        self._replacement.objection = self._objection
        self._on_launchers_changed()  # so that nothing waits for a Pod that may not exist

    async def redeclare(self, declared: DeclaredPackage) -> None:
        """Apply a declaration with the same number of workers and link-local addresses. Raises PlaneError."""
        self._declared = declared
        self._checksums = {service.name: service.checksums() for service in declared.services}
        self._package = self.diagnostics.package = _package_of(declared)
        if declared.exports_metrics != (self.metrics is not None):
            self.metrics = MetricsReader(declared.name, self.shard) if declared.exports_metrics else None

        if self._may_serve:
            names = self.serving.services or () if self.serving else self._package.names
            self._assignments.services = self._context.claim(self._package, names)
            if self.serving:
                self._assign_all(self.serving)
            elif not self.waits_for_earlier:
                self._refuse()
        for process in self._processes:
            self._tell_difference(process)
        self._processes.notify()

        for launcher in list(self._launchers):
            if launcher in self._launchers:  # it may have hung up during an earlier one's turn
                await self._confinement.add(launcher.link, declared)

    @property
    def pod(self) -> str:
        launcher = self.shown_launcher
        return f"{self._declared.worker_namespace}/{launcher.name}" if launcher else ""

    async def state(self) -> WorkerState:
        state = await super().state()
        return state._replace(difference=self._difference(self.serving) if self.serving else "")

    # The Pod

    async def _admit(self, launcher: LauncherHandle) -> None:
        try:
            await self._confinement.add(launcher.link, self._declared)
        except PlaneError:
            await self._confinement.remove(launcher.link)
            raise

    async def _admit_process(self) -> None:
        if self._declared.has_state:
            directory = state_directories.ON_NODE / self._declared.name
            user = state_directories.user_of(self._declared.name)
            try:
                await in_thread(lambda: state_directories.prepare(directory, user))
            except OSError as error:
                raise PlaneError(f"prepare the node's directory {directory}: {error.strerror}") from error

    async def _listen_to(self, launcher: LauncherHandle) -> None:
        """If this is cancelled, the Pod serves on, and stays confined for the next daemon."""
        await super()._listen_to(launcher)
        self._told.pop(launcher, None)
        await self._confinement.remove(launcher.link)

    async def stop(self) -> None:
        links = [launcher.link for launcher in self._launchers]
        await super().stop()
        self._context.assignments.remove(self._assignments)
        for link in links:
            await self._confinement.remove(link)

    # Differences

    def on_progress(self, process: ProcessHandle) -> None:
        if not process.channel.is_ready:  # it names its services before it has applied the view
            self._tell_difference(process)
        super().on_progress(process)

    def _on_refused(self, process: ProcessHandle, request: Request, error: AssignmentError) -> None:
        """Keep the request, because a later declaration may allow it, and the process does not repeat it."""

    def _tell_difference(self, process: ProcessHandle) -> None:
        launcher, _ = self._origins[process]
        difference = self._difference(process)
        if process.checksums is not None and difference != self._told.get(launcher, ""):
            self._told[launcher] = difference
            launcher.tell(("differs", difference))

    def _objection(self, process: ProcessHandle) -> str:
        needs_other_addresses = any(how in (_MISSING, _OTHER_OFFSET) for _, how in self._compare(process))
        return self._difference(process) if needs_other_addresses else ""

    def _difference(self, process: ProcessHandle) -> str:
        """Return how a process's code differs from the declaration and how to cure that, or "" if it does
        not.
        """
        found = ", ".join(f"service {name} {how}" for name, how in self._compare(process))
        if not found:
            return ""
        declared = self._declared
        launcher, _ = self._origins[process]
        in_pod = "kubectl", "exec", f"--namespace={declared.worker_namespace}", launcher.name, "--"
        command = shlex.join((*in_pod, "juneau", "manifests", "admin", *declared.arguments()))
        return (
            f"its code differs from ServicePackage {declared.name}: {found:.200}"
            f" (run `{command} > new.yaml`, and let a cluster admin read and apply that file)"
        )

    def _compare(self, process: ProcessHandle) -> Iterator[tuple[str, str]]:
        """Yield the name of a service, and the rest of a sentence, for each difference."""
        if process.checksums is None:
            return
        for name, declared in self._checksums.items():
            own = process.checksums.get(name)
            if own is None:
                yield name, _MISSING
                continue
            for field, checksum in declared.items():
                if own.get(field, checksum) != checksum:  # a worker of an earlier release may lack a field
                    yield name, f"has another {field}"
        for name in sorted(process.checksums.keys() - self._checksums.keys()):
            yield "".join(filter(str.isprintable, name)), "is not declared"


def _package_of(declared: DeclaredPackage) -> ServicePackage:
    return ServicePackage(declared.name, (), tuple(service.name for service in declared.services))
