"""Reports version and state of each package of third-party services, as conditions of the daemon's own Pod.

So they end with the daemon, no other node watches them, and `kubectl juneau audit` needs no `exec`.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Final

from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import Pod
from juneau.control.api.resources.core import PACKAGE_CONDITION
from juneau.control.store import paths
from juneau.control.store.api_requests import Connection, timestamp
from juneau.control.store.interface import StoreError
from juneau.node.workers.worker_state import WorkerState
from juneau.supervision.settings import ServiceOptions, normalized

log = logging.getLogger(__name__)

_POLL_S: Final = 5.0
_CRASH_LOOP: Final = 3
"""This many restarts of a package's workers within `_WINDOW_S` count as a failure, even if the package
answers in between.
"""
_WINDOW_S: Final = 300
_MOST_PROBLEMS: Final = 3
_LONGEST: Final = 300
"""The most characters that are reported of one problem, whose text comes from the service."""
_BY_TYPE: Final = "application/strategic-merge-patch+json"


class PackageConditions:
    def __init__(self, connection: Connection, pod: str, objects: Objects) -> None:
        """`pod` is the daemon's own Pod, as NAMESPACE/NAME. `objects` is the informer cache."""
        namespace, _, name = pod.partition("/")
        self._find_pod = partial(objects.get, Pod, name, namespace)
        self._connection = connection
        self._path = f"{paths.item(Pod, name, namespace)}/status"
        self._logged: dict[str, dict[str, str]] = {}
        self._restarts: dict[str, deque[int]] = {}
        """For each package, its workers' total number of restarts as read at each poll of the last
        `_WINDOW_S` seconds, the oldest first.
        """

    async def run(
        self, read: Callable[[], Awaitable[Sequence[WorkerState]]], options: ServiceOptions | None = None
    ) -> None:
        """Keep the conditions up to date until cancelled. Return if no package is installed or named in
        `options`.
        """
        configured = _configured(options or ServiceOptions())
        while (states := await read()) or configured:
            await self.update(states)
            await self._report_absent(configured, states)
            await asyncio.sleep(_POLL_S)

    async def update(self, states: Sequence[WorkerState]) -> None:
        for package in dict.fromkeys(each.package for each in states):
            wanted = self._condition(package, [each for each in states if each.package == package])
            if wanted != self._logged.get(package):
                level = logging.WARNING if wanted["status"] == "False" else logging.INFO
                log.log(level, "package %s: %s", package, wanted["message"])
                self._logged[package] = wanted
            if wanted != self._stored(package):
                await self._write(package, wanted)

    async def _report_absent(
        self, configured: Mapping[str, list[str]], states: Sequence[WorkerState]
    ) -> None:
        installed = sorted({normalized(each.package) for each in states})
        for package, values in configured.items():
            message = f"it is not installed, but is named in {', '.join(values)} of the chart's values"
            message += f" (packages: {', '.join(installed) or 'none'})"
            wanted = {"status": "False", "reason": "NotInstalled", "message": message}
            if package not in installed and wanted != self._stored(package):
                await self._write(package, wanted)

    def _stored(self, package: str) -> dict[str, str]:
        """Return `status`, `reason` and `message` of the package's condition on the daemon's Pod, or {} if it
        has none. It may differ from the latest write: others may have changed it, or etcd was restored.
        """
        pod = self._find_pod()
        for each in pod.status.conditions if pod else ():
            if each.type == PACKAGE_CONDITION + package:
                return {"status": each.status, "reason": each.reason, "message": each.message}
        return {}

    def _condition(self, package: str, workers: Sequence[WorkerState]) -> dict[str, str]:
        counts = self._restarts.setdefault(package, deque(maxlen=int(_WINDOW_S / _POLL_S) + 1))
        counts.append(sum(each.restarts for each in workers))
        version = f"version {workers[0].version or 'unknown'}"
        problems = _summary(text for each in workers for text in each.problems())
        reasons = _summary(text for each in workers for text in each.reasons_not_ready())
        of_reloads = _summary(each.reload_problem for each in workers if each.reload_problem)
        if any(each.problem or each.failed for each in workers):
            state = "False", "Failed", f"{version} has failed: {problems}"
        elif problems:  # only in some Subnets, for example where a Pod has the service's address
            state = "False", "Failed", f"{version} runs, but {problems}"
        elif of_reloads:
            state = (
                "False",
                "ReloadFailed",
                f"{version} runs, but cannot start with its new Secret: {of_reloads}",
            )
        elif counts[-1] - counts[0] >= _CRASH_LOOP:
            often = f"at least {_CRASH_LOOP} times in {_WINDOW_S // 60} minutes"
            state = "False", "CrashLoop", f"{version} has crashed {often}"
        elif reasons:
            state = "False", "NotReady", f"{version} runs, but {reasons}"
        elif all(each.is_serving for each in workers):
            state = "True", "Running", f"{version} runs"
        else:
            state = "Unknown", "Starting", f"{version} is starting"
        return dict(zip(("status", "reason", "message"), state, strict=True))

    async def _write(self, package: str, state: dict[str, str]) -> None:
        """Patch the package's condition into the Pod's status. A failure is logged, and the next poll
        retries.
        """
        condition = {"type": PACKAGE_CONDITION + package, **state}
        if state["status"] != self._stored(package).get("status"):
            condition["lastTransitionTime"] = timestamp()
        try:
            patch = {"status": {"conditions": [condition]}}
            await self._connection.request("PATCH", self._path, patch, content_type=_BY_TYPE)
        except StoreError as error:
            log.warning("report the state of package %s: %s", package, error)


def _configured(options: ServiceOptions) -> dict[str, list[str]]:
    """Return the packages that the options name, each with the keys of the chart's values that name it, such
    as `serviceEnv`.
    """
    values: dict[str, Iterable[str]] = {
        "serviceSecrets": options.secrets,
        "serviceState": options.state,
        "serviceWorkers": options.workers,
        "serviceEnv": options.env,
        "serviceMemoryMiB": options.memory,
        "serviceTmpMiB": options.tmp,
        "serviceMetrics": options.metrics,
        "serviceReloadOnSecret": options.reload_on_secret,
    }
    found: dict[str, list[str]] = {}
    for value, packages in values.items():
        for package in packages:
            found.setdefault(package, []).append(value)
    return found


def _summary(texts: Iterable[str]) -> str:
    return "; ".join(islice(dict.fromkeys(text[:_LONGEST] for text in texts), _MOST_PROBLEMS))
