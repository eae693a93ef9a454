"""Runs the node daemon of a lab as a child process, and restarts it when it exits."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import sys
import time
from asyncio.subprocess import DEVNULL, Process
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from ipaddress import IPv4Network
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from juneau.base.asyncio_helpers import finish
from juneau.base.backoff import RESTARTS
from juneau.control.api.resources import BY_KIND
from juneau.lab.kube.pod_service_emulation import NODE
from juneau.lab.network import namespaces
from juneau.lab.pods.launch_plan import node_netns
from juneau.lab.settings import LabSettings
from juneau.lab.state import LabError, StateDir
from juneau.node.observe import client
from juneau.supervision.settings import NETNS_VARIABLE, WorkerSettings

if TYPE_CHECKING:
    from juneau.control.store.embedded import EmbeddedStore

log = logging.getLogger(__name__)

_STOP_S: Final = 10.0


class NodeProcess:
    def __init__(
        self,
        settings: LabSettings,
        state: StateDir,
        services: Sequence[str],
        service_cidr: IPv4Network,
        workers: WorkerSettings | None = None,
        places: Mapping[str, int] | None = None,
    ) -> None:
        """Prepare the daemon without starting it.

        `services` are the values of --service (FILE:NAME), which run beside the installed services. `places`
        maps package names to process numbers: packages with the same number share a process.
        """
        self._places = places
        self._service_cidr = service_cidr
        self._workers = workers
        self._settings = settings
        self._state = state
        self._services = services
        self._process: Process | None = None
        self._watch: asyncio.Task[None] | None = None

    async def start(self) -> None:
        await self._spawn()
        self._watch = asyncio.create_task(self._restart())

    async def wait_for(self, is_done: Callable[[Mapping[str, Any]], bool]) -> None:
        """Wait until `is_done` accepts the node daemon's progress. Raise LabError if it has exited."""
        while not is_done(await self._get("progress")):
            process = self._process
            if process is not None and process.returncode is not None:
                raise LabError(f"the node daemon exited with {process.returncode}: {self._last_line()}")
            await asyncio.sleep(0.01)

    async def stop(self) -> None:
        if self._watch is not None:
            self._watch.cancel()  # first, because it would start the next daemon
            await asyncio.wait([self._watch])
        process = self._process
        if process is not None and process.returncode is None:
            process.terminate()
            with suppress(TimeoutError):
                await asyncio.wait_for(process.wait(), _STOP_S)
        if process is not None and process.returncode is None:
            process.kill()
            await process.wait()

    @property
    def _log(self) -> Path:
        return self._state.node_log

    async def _spawn(self) -> None:
        plane = self._settings.plane
        arguments = ["--api", str(self._state.api), "--control", str(self._state.control), "--name", NODE]
        arguments += ["--tap", plane.tap_name, "--pins", plane.pin_path, "--parent", str(os.getpid())]
        arguments += ["--busy-poll-us", str(plane.busy_poll_us), "--slow-send-us", str(plane.slow_send_us)]
        arguments += ["--host-netns", str(namespaces.path(node_netns(self._settings.name)))]
        arguments += ["--service-cidr", str(self._service_cidr)]
        arguments += [part for service in self._services for part in ("--service", service)]
        if self._workers is not None:
            # The others concern only the program that launches the workers.
            options = replace(self._workers.options, memory={}, tmp={}, reload_on_secret=frozenset())
            arguments += replace(self._workers, options=options, reload=False).arguments()
        if self._places:
            arguments += ["--places", json.dumps(self._places)]
        arguments += replace(self._settings.tenancy, allow_subnet_overlap=False).arguments()
        if not plane.offload:
            arguments.append("--no-offload")
        if plane.audit_policies:
            arguments.append("--audit-policies")
        if not plane.kernel_dns_cache:
            arguments.append("--no-kernel-dns-cache")
        netns = self._workers.netns if self._workers is not None else None
        env = os.environ | {NETNS_VARIABLE: str(netns or "")}
        with self._log.open("ab") as output:
            spawn = asyncio.create_subprocess_exec(
                sys.executable, "-P", "-m", "juneau.cli.main", "node", *arguments,
                stdin=DEVNULL, stdout=output, stderr=output, start_new_session=True, env=env,
            )  # fmt: skip
            await finish(spawn, then=self._started)

    def _started(self, process: Process) -> None:
        self._process = process

    async def _restart(self) -> None:
        delay = RESTARTS.first_s
        while True:
            assert self._process is not None
            started = time.monotonic()
            code = await self._process.wait()
            delay = RESTARTS.after(delay, time.monotonic() - started)
            log.warning("the node daemon exited with %d: restart in %.1f s (see %s)", code, delay, self._log)
            await asyncio.sleep(delay)
            try:
                await self._spawn()
            except OSError as error:  # the next iteration retries
                log.error("start the node daemon: %s", error)

    async def service_rows(self) -> list[Mapping[str, Any]]:
        return list((await self._get("status")).get("services", ()))

    async def _get(self, route: str) -> Mapping[str, Any]:
        try:
            found: Mapping[str, Any] = await asyncio.to_thread(client.get, self._state.control, route)
        except (client.NodeError, json.JSONDecodeError):
            return {}
        return found

    def _last_line(self) -> str:
        """Return the last non-empty line of the daemon's log, for an error message: a lab that cannot start
        removes its logs.
        """
        lines = self._log.read_text(errors="replace").split("\n")
        return next((line.removeprefix("error: ") for line in reversed(lines) if line.strip()), "no output")


def follows(progress: Mapping[str, Any], store: EmbeddedStore) -> bool:
    """Return whether the node daemon is idle, and has applied all changes in `store` to the kinds that it
    watches.

    `progress` is the daemon's report, with the latest resource version that it has seen of each kind. Raise
    LabError if it says that the kernel has refused the daemon's rules or routes.
    """
    problem = progress.get("problem")
    if problem:
        raise LabError(f"the node is not ready: {problem}")
    if not progress.get("idle"):
        return False
    return all(version >= store.latest(BY_KIND[kind]) for kind, version in progress["seen"].items())
