"""Runs the commands of a Pod's containers. The output of each goes to a file of its own."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import signal
import sys
import time
from asyncio.subprocess import DEVNULL, STDOUT, Process
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from juneau.base.asyncio_helpers import finish
from juneau.base.backoff import RESTARTS
from juneau.lab.kubelet import probes
from juneau.lab.network import namespaces
from juneau.lab.pods.launch_plan import ContainerPlan, PodPlan
from juneau.lab.pods.supported_pod_fields import Probe
from juneau.lab.state import POD_VARIABLE, pod_mark
from juneau.node.networking import exec_in_pod

log = logging.getLogger(__name__)

_KEPT_ENV: Final = ("PATH", "LANG", "LC_ALL", "TZ")
_RESTARTS: Final = RESTARTS._replace(first_s=1.0)
_PROBE_GRACE_S: Final = 2.0
"""The seconds between SIGTERM and SIGKILL for a container whose startup or liveness probe has failed."""


class PodContainers:
    """The containers of one Pod."""

    def __init__(self, plan: PodPlan, directory: Path, address: str) -> None:
        """Prepare the containers of `plan`. `directory` has the Pod's output, volumes and files for /etc, and
        `address` is the Pod's IP address.
        """
        self.address = address
        self.plan = plan
        self.has_started = False
        """Whether the init containers have finished, and the commands of the other containers were started.
        """
        self.restarts: Counter[str] = Counter()
        self.changed = asyncio.Event()
        """An event that is set when the containers have started, when one is restarted, or when the Pod's
        readiness or the reason for its absence changes.
        """
        self._folder = directory
        self._processes: dict[str, Process] = {}
        self._unready = {c.name: "it starts" for c in self._lasting() if c.argv}
        self._tasks: list[asyncio.Task[int]] = []

    @property
    def unready(self) -> str:
        """The reason why the Pod is not ready, or "" if it is ready."""
        return "; ".join(f"container {name}: {why}" for name, why in self._unready.items() if why)

    async def run(self) -> int:
        """Run the init containers one after another, then the ordinary containers together. Return the
        highest exit status of the ordinary ones, once all have exited and will not be restarted.

        Sidecars are not waited for. If an init container fails for good, its status is returned at once. An
        init container without a command is skipped. An ordinary container without a command never exits, so
        the call then runs until it is cancelled.
        """
        try:
            for container in (each for each in self.plan.init_containers if each.argv):
                if container.restart == "Always":
                    await self._launch(container, is_sidecar=True)
                    continue
                code = await self._keep(container)
                if code:
                    log.error("pod %s: init container %s exited with %d", self.plan.key, container.name, code)
                    return code
            ordinary = [await self._launch(each) for each in self.plan.containers if each.argv]
            self.has_started = True
            self.changed.set()
            if len(ordinary) < len(self.plan.containers) or not ordinary:
                await asyncio.Event().wait()
            return max([abs(await task) for task in ordinary])
        finally:
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

    def running(self) -> list[Process]:
        return [process for process in self._processes.values() if process.returncode is None]

    def states(self) -> dict[str, str]:
        return {c.name: self._state(c) for c in (*self.plan.init_containers, *self.plan.containers)}

    def _lasting(self) -> list[ContainerPlan]:
        return [*(c for c in self.plan.init_containers if c.restart == "Always"), *self.plan.containers]

    def _state(self, container: ContainerPlan) -> str:
        process = self._processes.get(container.name)
        if process is None:
            return "waiting" if container.argv else "no command"
        return "running" if process.returncode is None else f"exited {process.returncode}"

    async def _launch(self, container: ContainerPlan, *, is_sidecar: bool = False) -> asyncio.Task[int]:
        """Start the container, and return the task that restarts it and ends with its last exit status. For a
        sidecar, first wait until its startup probe has passed.
        """
        await self._start(container)
        probed = asyncio.Event()
        self._tasks.append(asyncio.create_task(self._keep(container, probed.set)))
        if is_sidecar:
            await probed.wait()
        return self._tasks[-1]

    async def _keep(self, container: ContainerPlan, on_started: Callable[[], None] = lambda: None) -> int:
        """Run the container, and restart it according to its restartPolicy. Return its last exit status."""
        name = container.name
        delay = 0.0
        if name not in self._processes:
            await self._start(container)
        while True:
            began = time.monotonic()
            code = await self._supervise(container, on_started)
            self._set_unready(name, f"exited with {code}")
            if container.restart == "Never" or (container.restart == "OnFailure" and code == 0):
                return code
            with suppress(ProcessLookupError):  # its children would keep its ports
                os.killpg(self._processes[name].pid, signal.SIGKILL)
            delay = _RESTARTS.after(delay, time.monotonic() - began)
            text = "pod %s: container %s exited with %d: restart in %g s (see juneau lab logs --pod %s)"
            log.warning(text, self.plan.key, name, code, delay, self.plan.key)
            await asyncio.sleep(delay)
            self.restarts[name] += 1
            self.changed.set()
            await self._start(container)

    async def _supervise(self, container: ContainerPlan, on_started: Callable[[], None]) -> int:
        """Wait for the container's exit status. Kill its process if a startup or liveness probe fails."""
        process = self._processes[container.name]

        async def probe() -> None:
            attempt = partial(self._probe, container)
            report = partial(self._set_unready, container.name)
            why = await probes.watch(container, attempt, report, on_started)
            log.warning("pod %s: container %s is killed: %s", self.plan.key, container.name, why)
            report(why)
            _signal([process], signal.SIGTERM)
            await asyncio.sleep(_PROBE_GRACE_S)
            _signal([process], signal.SIGKILL)

        async with asyncio.TaskGroup() as group:
            probing = group.create_task(probe())
            code = await process.wait()
            probing.cancel()
        return code

    def _set_unready(self, name: str, why: str) -> None:
        if self._unready.get(name, why) != why:
            self._unready[name] = why
            self.changed.set()

    async def _probe(self, container: ContainerPlan, probe: Probe, timeout_s: float) -> str:
        call = probe.http_get or probe.tcp_socket
        if call:
            return await probes.call(call, namespaces.path(self.plan.netns), self.address, timeout_s)
        assert probe.exec is not None
        started: list[Process] = []
        try:
            process = await finish(self._spawn(container, probe.exec.command, DEVNULL), then=started.append)
            code = await process.wait()
            return f"its command exited with {code}" if code else ""
        finally:
            _signal(started, signal.SIGKILL)
            if started:  # otherwise the event loop could close before it has seen the exit
                await finish(started[0].wait())

    async def _start(self, container: ContainerPlan) -> None:
        with (self._folder / f"{container.name}.log").open("ab") as output:
            spawn = self._spawn(container, container.argv, output.fileno())
            await finish(spawn, then=partial(self._processes.__setitem__, container.name))
        log.info("pod %s: container %s runs %s", self.plan.key, container.name, container.shown)
        if container.startup is None and container.readiness is None:
            self._set_unready(container.name, "")

    async def _spawn(self, container: ContainerPlan, argv: Sequence[str], output: int) -> Process:
        program = (sys.executable, "-I", "-S", exec_in_pod.__file__)
        entry = (
            str(namespaces.path(self.plan.netns)),
            str(self._folder / "resolv.conf"),
            self.plan.hostname,
            container.cwd,
            json.dumps(mounts(container, self._folder)),
        )
        return await asyncio.create_subprocess_exec(
            *program,
            *entry,
            *container.run_as,
            *argv,
            stdin=DEVNULL,
            stdout=output,
            stderr=STDOUT,
            env=self._env(container.env),
            start_new_session=True,
        )

    def _env(self, given: Iterable[tuple[str, str]]) -> dict[str, str]:
        kept = {name: os.environ[name] for name in _KEPT_ENV if name in os.environ}
        own = {"HOSTNAME": self.plan.hostname, "HOME": "/root", "POD_IP": self.address}
        own[POD_VARIABLE] = pod_mark(self.plan.netns, self.plan.key)
        return kept | own | dict(given)


async def stop(pods: Collection[PodContainers], *, grace_s: float) -> None:
    """Terminate every process inside these Pods, including children of the commands. SIGKILL follows SIGTERM
    after `grace_s` seconds.
    """
    running = [process for pod in pods for process in pod.running()]
    _signal(running, signal.SIGTERM)
    await asyncio.to_thread(namespaces.end_processes, partial(_processes, pods), grace_s=grace_s)
    _signal(running, signal.SIGKILL)  # those that left the Pod's netns and cleared their environment
    await asyncio.gather(*(process.wait() for process in running))


def _processes(pods: Iterable[PodContainers]) -> list[int]:
    """Return the ids of the processes of these Pods.

    Pods with hostNetwork share the node's network namespace, so their processes are recognized only by an
    environment variable.
    """
    plans = [pod.plan for pod in pods]
    marks = {pod_mark(plan.netns, plan.key) for plan in plans}
    return namespaces.processes((plan.netns for plan in plans if not plan.on_node), marks.__contains__)


def _signal(processes: Iterable[Process], number: signal.Signals) -> None:
    for process in processes:
        if process.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, number)


def mounts(container: ContainerPlan, directory: Path) -> list[tuple[str, str, bool]]:
    """Return the container's volume mounts. Each has the source path below the Pod's `directory`, the target
    path in the container, and whether it is read-only.
    """
    volumes = directory / "volumes"
    return [(str(volumes / m.volume / m.sub_path), m.target, m.read_only) for m in container.mounts]
