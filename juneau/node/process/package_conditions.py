"""Reports version and state of each package of third-party services, as conditions of the daemon's own Pod.

So they end with the daemon, no other node watches them, and `kubectl juneau audit` needs no `exec`.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from itertools import islice
from typing import Final

from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import Pod
from juneau.control.api.resources.core import NO_WORKER, PACKAGE_CONDITION
from juneau.control.store import paths
from juneau.control.store.api_requests import Connection, timestamp
from juneau.control.store.interface import StoreError
from juneau.node.workers.worker_state import WorkerState

log = logging.getLogger(__name__)

_POLL_S: Final = 5.0
_CRASH_LOOP: Final = 3
"""This many restarts of a package's workers within `_WINDOW_S` count as a failure, even if the package
answers in between.
"""
_WINDOW_S: Final = 300
_MOST_PROBLEMS: Final = 3
_LONGEST: Final = 600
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

    async def run(self, read: Callable[[], Awaitable[Sequence[WorkerState]]]) -> None:
        """Keep the conditions up to date until cancelled."""
        while True:
            await self.update(await read())
            await asyncio.sleep(_POLL_S)

    async def update(self, states: Sequence[WorkerState]) -> None:
        packages = dict.fromkeys(each.package for each in states)
        stored = self._stored()
        for package in packages:
            wanted = self._condition(package, [each for each in states if each.package == package])
            if wanted != self._logged.get(package):
                level = logging.WARNING if wanted["status"] == "False" else logging.INFO
                log.log(level, "package %s: %s", package, wanted["message"])
                self._logged[package] = wanted
            if wanted != stored.get(package):
                has_changed = wanted["status"] != stored.get(package, {}).get("status")
                await self._patch(
                    package, wanted | ({"lastTransitionTime": timestamp()} if has_changed else {})
                )

        for package in stored.keys() - packages.keys():
            self._logged.pop(package, None)
            self._restarts.pop(package, None)
            await self._patch(package, {"$patch": "delete"})

    def _stored(self) -> dict[str, dict[str, str]]:
        """Return `status`, `reason` and `message` of each package's condition on the daemon's Pod. They may
        differ from the latest writes: others may have changed them, or etcd was restored.
        """
        pod = self._find_pod()
        return {
            each.type.removeprefix(PACKAGE_CONDITION): {
                "status": each.status,
                "reason": each.reason,
                "message": each.message,
            }
            for each in (pod.status.conditions if pod else ())
            if each.type.startswith(PACKAGE_CONDITION)
        }

    def _condition(self, package: str, workers: Sequence[WorkerState]) -> dict[str, str]:
        counts = self._restarts.setdefault(package, deque(maxlen=int(_WINDOW_S / _POLL_S) + 1))
        counts.append(sum(each.restarts for each in workers))
        first = next((each for each in workers if each.is_attached), workers[0])
        version = f"version {first.version or 'unknown'}" + (f" in Pod {first.pod}" if first.pod else "")
        problems = _summary(text for each in workers for text in each.problems())
        reasons = _summary(text for each in workers for text in each.reasons_not_ready())
        of_reloads = _summary(each.reload_problem for each in workers if each.reload_problem)
        of_new_version = _summary(each.new_version_problem for each in workers if each.new_version_problem)
        if not first.is_attached:
            state = "False", NO_WORKER, "no Pod of its DaemonSet is attached"
        elif any(each.problem or each.failed for each in workers):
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
        elif first.difference:
            state = "False", "DeclarationDiffers", f"{version} runs, but {first.difference}"
        elif of_new_version:
            state = "False", "RolloutStopped", f"{version} runs, but cannot be replaced: {of_new_version}"
        elif reasons:
            state = "False", "NotReady", f"{version} runs, but {reasons}"
        elif all(each.is_serving for each in workers):
            state = "True", "Running", f"{version} runs"
        else:
            state = "Unknown", "Starting", f"{version} is starting"
        return dict(zip(("status", "reason", "message"), state, strict=True))

    async def _patch(self, package: str, fields: dict[str, str]) -> None:
        """Patch the package's condition in the Pod's status. The next poll repeats a patch that fails."""
        condition = {"type": PACKAGE_CONDITION + package, **fields}
        try:
            patch = {"status": {"conditions": [condition]}}
            await self._connection.request("PATCH", self._path, patch, content_type=_BY_TYPE)
        except StoreError as error:
            log.warning("report the state of package %s: %s", package, error)


def _summary(texts: Iterable[str]) -> str:
    return "; ".join(islice(dict.fromkeys(text[:_LONGEST] for text in texts), _MOST_PROBLEMS))
