"""Launches the processes of one worker, each with a TAP device, a uid and a cgroup of its own."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import asdict

from juneau.base import package_env
from juneau.base.asyncio_helpers import in_thread
from juneau.node.workers import egress_rules, kernel_object_names
from juneau.node.workers.service_process_handle import Connection, ProcessHandle, ProcessOwner
from juneau.packetplane.ifname_lookup import name_of
from juneau.packetplane.io.tap import Tap
from juneau.packetplane.plane import PacketPlane
from juneau.supervision import memory_limit
from juneau.supervision.cgroup import ControlGroup
from juneau.supervision.child_process import ChildProcess
from juneau.worker_protocol.messages import WorkerConfig


class ProcessLauncher:
    def __init__(
        self, owner: ProcessOwner, config: WorkerConfig, plane: PacketPlane, tap_names: asyncio.Lock
    ) -> None:
        """`config` is the template for the processes: the fields that depend on the TAP are filled in for
        each. All workers of a node share the lock `tap_names`, so that no two choose the same device name.
        """
        self.has_network = config.sandbox.has_network
        """Whether new processes get a network. They may have one only while the egress rules exist."""
        self.spare_tap: Tap | None = None
        """The TAP for the next process. If it is from a process that has exited, it queues packets meanwhile.
        """
        self._owner = owner
        self._config = config
        self._plane = plane
        self._tap_names = tap_names

    async def launch(self) -> ProcessHandle:
        """Start a process of a third-party package."""
        tap = await self.prepare_tap()

        # The egress rules recognise a worker by its uid.
        uid = egress_rules.uid_of(tap.ifindex)
        sandbox = self._config.sandbox._replace(uid=uid, has_network=self.has_network)

        # The cgroup is closed here only after a failure. Otherwise `spawn` passes it to the process's handle.
        with ExitStack() as resources:
            group = ControlGroup(tap.name)
            resources.callback(group.close)
            await in_thread(lambda: group.create(sandbox.memory_bytes))
            enforcement = asyncio.create_task(group.enforce_memory_limit(self._config.name))
            resources.callback(enforcement.cancel)
            config = self._config._replace(sandbox=sandbox)
            process = await self.spawn(config, tap, resources, on_started=group.add)
        process.cgroup = group
        return process

    async def prepare_tap(self, *preferred: str) -> Tap:
        """Return the TAP for the next process: the spare one if its device still exists, or else a new one.

        `preferred` has the device names to try first.
        """

        def make() -> None:
            if self.spare_tap is not None:  # somebody has deleted the device
                self.spare_tap.close()
            name = kernel_object_names.unused(self._plane.settings.tap_name, *preferred)
            self.spare_tap = self._plane.open_worker_tap(name)

        if self.spare_tap is None or not name_of(self.spare_tap.ifindex):
            async with self._tap_names:
                await in_thread(make)
        assert self.spare_tap is not None
        return self.spare_tap

    async def spawn(
        self, config: WorkerConfig, tap: Tap, resources: ExitStack, *, on_started: Callable[[int], None]
    ) -> ProcessHandle:
        """Start a process that reads `tap`, and return its handle, which takes over `resources`.

        `on_started` is called with the pid while the process still waits for `config`.
        """
        config = config._replace(link=asdict(self._plane.link_of(tap)), tap_fds=tuple(tap.fds))

        # We close the child's ends of the connection once it has inherited them.
        with ExitStack() as child_ends:
            connection, fds = await Connection.open(resources, child_ends)
            program = [sys.executable, "-u", "-P", "-m", config.profile.program, *map(str, fds)]
            child = ChildProcess(
                program,
                (*fds, *config.fds),
                limits_output=config.profile.has_limits,
                env=_environment(config),
                name=config.name,
            )
            resources.callback(child.kill)
            pid = await child.started
            on_started(pid)

        process = ProcessHandle(self._owner, child, connection, tap, resources.pop_all())
        process.has_network = config.sandbox.has_network
        self.spare_tap = None  # the process has it now
        process.channel.write(config)
        return process

    async def close(self) -> None:
        if self.spare_tap is not None:
            await in_thread(self.spare_tap.close)


def _environment(config: WorkerConfig) -> dict[str, str]:
    env = package_env.environment_for(config.package.name)
    if config.profile.has_limits:
        env |= memory_limit.variables(config.package.name)
    return env
