"""The daemon's side of the process of the built-in services. See decision 0058.

The daemon launches and supervises this process itself. Its TAP is the default one, it gets a packet socket
for each Pod and a few maps, and it outlives a crash of the daemon, whose successor adopts it.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import pickle
import socket
import threading
from contextlib import ExitStack
from dataclasses import asdict
from typing import Any, Final, NamedTuple

from juneau.linux import unix_sockets
from juneau.linux.libc import pidfd_open
from juneau.model.cluster import Item
from juneau.model.ids import Vip
from juneau.node.address_table import AssignmentError
from juneau.node.workers import dns_self_test, orphan_process_discovery
from juneau.node.workers.channel_to_worker import NoAnswer, Streams
from juneau.node.workers.service_process_handle import ProcessHandle, Request
from juneau.node.workers.worker_lifecycle import Worker, WorkerContext
from juneau.packetplane.bpf import abi
from juneau.packetplane.bpf.maps import ELEMENT_COMMANDS
from juneau.packetplane.ifname_lookup import name_of
from juneau.packetplane.io import packet_socket
from juneau.packetplane.io.tap import Tap
from juneau.services.framework import QuestionError
from juneau.services.metrics import Family
from juneau.services.packages import ServicePackage
from juneau.supervision import heartbeat
from juneau.supervision.child_process import AdoptedProcess
from juneau.supervision.config import BUILT_IN_UID, BuiltInConfig, Profile, WorkerConfig, sandbox_of
from juneau.supervision.settings import WorkerSettings
from juneau.supervision.supervised_process import SupervisedProcess
from juneau.supervision.supervisor import Supervisor
from juneau.worker_protocol import messages
from juneau.worker_protocol.shard import Shard
from juneau.worker_protocol.worker_metrics import MALFORMED, family_from_json

log = logging.getLogger(__name__)

WRITABLE_MAPS: Final = (
    abi.DNS_LEASE_MAP,
    abi.DNS_GENERATION_MAP,
    abi.DNS_REPLY_MAP,
    abi.DNS_HIT_MAP,
    *abi.NAME_GRANTS,
)
_FAILOVER_POLL_S: Final = 0.1
_QUEUE_BYTES: Final = 16 << 20
"""The size of the send buffer of the socket that passes descriptors to the process. It holds thousands of
messages, so the daemon never waits for the process.
"""
_PROFILE: Final = Profile(
    "juneau.worker.process.built_in_process",
    has_limits=False,
    reaches_node=True,
    bpf_commands=ELEMENT_COMMANDS,  # on the maps whose descriptors it has
    reads_default_tap=True,
    hung_s=4.0,  # resolvers retry after 5 s, and give up after 10
)


def packed(command: messages.Command) -> bytes:
    return messages.framed(pickle.dumps(command))


class Running(NamedTuple):
    """The process, and the daemon's channel to it."""

    process: SupervisedProcess
    handle: ProcessHandle


class BuiltInWorker(Worker):
    """Call `start` once, and `stop` in any case."""

    def __init__(self, package: ServicePackage, context: WorkerContext, settings: WorkerSettings) -> None:
        super().__init__(package, Shard(), context)
        sandbox = sandbox_of(settings, package, ())._replace(uid=BUILT_IN_UID)
        memory_bytes = settings.memory_of(package)
        self._config = WorkerConfig(
            package, sandbox, self._plane.settings, {}, (), memory_bytes, profile=_PROFILE
        )
        self._kill_after_s = settings.kill_after_s
        self._directory = settings.place
        self._container = settings.supervisor or os.getpid()
        self._supervisor = Supervisor(self.name, self._launch, self.count, self._processes)
        self._supervisor.on_status = self._on_status
        self._running: Running | None = None
        self._tap: Tap | None = None
        """The TAP of the process, unless that was adopted. After a crash, it queues packets for the next one.
        """
        self._assignments.is_built_in = True
        self._maps = [self._plane.maps.opened[spec] for spec in WRITABLE_MAPS]
        self._maps.append(self._plane.read_only_callers())
        self._refused: dict[Request, str] = {}
        """The error text for each virtual address or port that the process requested but did not get, for
        example because a map was full. Each resync retries these.
        """
        self._sending = threading.Lock()
        self._plane.on_path_changed = self._send_path

    async def sync(self) -> None:
        await super().sync()
        refused = self._refused
        self._refused = {}
        for request in refused:
            if self.serving is not None:
                self.on_request(self.serving, request)

    def _is_wanted(self, item: Item) -> bool:
        return True

    def _on_refused(self, process: ProcessHandle, request: Request, error: AssignmentError) -> None:
        self._refused[request] = str(error)

    def _refusals(self) -> dict[tuple[str, str], str]:
        subnets = self._context.view().subnet_by_vni
        wanted = self.serving.requests if self.serving else {}
        refusals = {}
        for request, why in reversed(self._refused.items()):
            subnet = subnets.get(request.tenant.subnet_id)
            if request in wanted and subnet:
                address = request.ip if isinstance(request, Vip) else request.addr.ip
                refusals[subnet.name, str(address)] = why
        return refusals

    # Diagnostics

    async def call(self, what: str, *arguments: object) -> Any:
        """Send the request `what`, such as "families", to the process, and return its response, parsed from
        JSON.

        Raises NoAnswer if the process does not run or respond in time. An invalid response raises ValueError
        or TypeError.
        """
        return json.loads("".join(await self.diagnostics.ask(what, *arguments)))

    async def families(self) -> list[Family]:
        """Return the services' own metrics, or an empty list if the process does not respond."""
        try:
            return list(map(family_from_json, await self.call("families")))
        except (NoAnswer, *MALFORMED):
            return []

    async def fetch_flow_reports(self) -> None:
        """Fetch the flow log records that the built-in services have collected, and merge them into the
        daemon's own. If the process does not respond validly, a warning is logged and those records are lost.
        """
        try:
            if self.serving is not None:
                self._context.flow_reports.merge(await self.call("flow reports"))
        except (NoAnswer, *MALFORMED) as error:
            log.warning("read the flow records of the built-in services: %s (they are lost)", error)

    async def question(self, **query: str) -> Any:
        """Send a diagnostic query to a built-in service, like `StatusReport.ask`, and return its answer.

        Raises QuestionError if the query is refused, or the process does not respond.
        """
        try:
            error, answer = await self.call("question", query)
        except NoAnswer as cause:
            error = f"the built-in services do not respond: {cause}"
        if error:
            raise QuestionError(error)
        return answer

    # Handover

    async def verify(self) -> str:
        """Wait until the process is ready to serve, or has failed. Return why it must not replace that of the
        running daemon in a takeover, or "" if it may.
        """
        await self._processes.until(
            lambda: (
                self.problem or (self._running and not self._replacement.is_starting(self._running.handle))
            )
        )
        if self.problem or self._running is None:
            return self.problem
        process, handle = self._running
        problem = self._replacement.regression(handle)
        if problem:
            return problem
        handle.channel.write(("serve",))
        return await dns_self_test.run(
            handle, process.link, self._plane.settings, self._context.view().domain
        )

    def _choose(self) -> None:
        """Promote the process without a trial. In a takeover, the self-test of `verify` takes its place."""
        latest = self._processes.latest
        if self._may_serve and self.serving is None and latest is not None and latest.channel.is_ready:
            self._promote(latest)

    def _move_addresses(self, process: ProcessHandle) -> None:
        assert self._running is not None
        self._running.process.update(has_served=True)
        self._supervisor.update(problem="")
        self._running.process.send(("prune",))
        process.channel.write(("serve",))
        self._assign_all(process)
        self._plane.handover.set_default_tap(process.tap_ifindex)

    async def release(self) -> None:
        """Keep the process only if it has the traffic."""
        await super().release()
        if self._running is None:
            self._close_unused_tap()
            return
        process, handle = self._running
        if handle.has_served:
            self._processes.serving = self._processes.latest  # one that was adopted may not be promoted yet
            handle.channel.write(("freeze",))  # the next daemon's process will use the DNS cache
        else:
            await process.stop()

    def pass_on(self) -> tuple[Running | None, Tap | None]:
        """Give up the process and its TAP, for the `start` of another worker. Call it after `release`."""
        passed = self._running, self._tap
        self._running = self._tap = None
        for handle in self._processes:
            self._processes.remove(handle)
        return passed

    async def stop(self) -> None:
        await super().release()
        if self._running is not None:
            await self._running.process.stop()
        self._close_unused_tap()
        self._assignments.clear()

    # Starting and adopting

    def start(self, earlier: BuiltInWorker | None = None) -> None:
        """Keep a process running from now on. Continue with that of `earlier`, which was released."""
        running, self._tap = earlier.pass_on() if earlier else (None, None)
        if running is not None:
            running.handle.channel.forget_view()
            self._supervisor.latest = running.process
            self._adopt(running)
        self._tasks.start(self._supervisor.run())

    def count(self, event: str) -> None:
        self.counters[event] += 1

    def _on_status(self) -> None:
        self._processes.parent = self._supervisor.status

    def on_change(self, process: SupervisedProcess) -> None:
        if self._running is not None and self._running.process is process:
            handle = self._running.handle
            handle.status = process.status
            if process.has_exited:
                self._running = None
                handle.channel.hang_up()
                if self._is_released:
                    self._close_unused_tap()
        self._processes.notify()

    def _close_unused_tap(self) -> None:
        if self._tap is not None and self._running is None:
            self._tap.close()
            self._tap = None

    def on_exit(self, process: ProcessHandle) -> None:
        if process in self._processes:
            super().on_exit(process)
        if self._running is not None and self._running.handle is process:
            self._running.process.on_detached(process.channel.fault)

    def _adopt(self, running: Running) -> None:
        process, handle = self._running = running
        process.parent = self
        process.send(("maps",), [each.fd for each in self._maps])  # a migration may have replaced them
        handle.channel.write(("thaw",))
        self._own(handle)
        for ifindex in self._plane.ifindexes:
            self._send_path(ifindex)
        self._tasks.start(self._fail_over_to(handle))

    async def _fail_over_to(self, process: ProcessHandle) -> None:
        """While `process` is starting, make its TAP the default one if the current default TAP no longer
        exists, as after a crash.

        The process would otherwise get packets only once it serves, which may take long: that waits for the
        node's sync, and in a takeover for the other workers.
        """
        while process in self._processes and process is not self.serving:
            if not name_of(self._plane.tap_ifindex):
                self._plane.handover.set_default_tap(process.tap_ifindex)
            await asyncio.sleep(_FAILOVER_POLL_S)

    async def _launch(self) -> SupervisedProcess:
        with ExitStack() as resources, ExitStack() as theirs:
            streams = await Streams.open(theirs)
            resources.callback(streams.writer.transport.abort)
            found = orphan_process_discovery.find(self._directory, self._container)
            if found is None:
                process, tap_ifindex = await self._start_new(resources)
                fds = [streams.other_end]
            else:
                path, pid, tap_ifindex = found
                resources.callback(path.unlink, missing_ok=True)
                link = resources.enter_context(unix_sockets.connect(path))
                beat, other_beat = heartbeat.open_pipe(resources, theirs)
                process = SupervisedProcess(
                    self,
                    self._config,
                    AdoptedProcess(pid),
                    link,
                    beat,
                    resources.pop_all(),
                    self._kill_after_s,
                )
                process.update(has_served=True)
                fds = [streams.other_end, other_beat]
                log.info("the built-in services go on in process %d", pid)
            process.link.setsockopt(socket.SOL_SOCKET, packet_socket.SO_SNDBUFFORCE, _QUEUE_BYTES)
            process.send(("attach",), fds)

        self._adopt(Running(process, ProcessHandle(self, streams, tap_ifindex, process.status, pack=packed)))
        return process

    async def _start_new(self, resources: ExitStack) -> tuple[SupervisedProcess, int]:
        if self._tap is None or not name_of(self._tap.ifindex):  # somebody may have deleted the device
            self._close_unused_tap()
            self._tap = await self._taps.open((), self._plane.settings.tap_name)
        tap = self._tap
        path = orphan_process_discovery.path(self._directory, self._container, 0, tap.ifindex)
        resources.callback(lambda: path.unlink(missing_ok=True))

        def publish(pid: int) -> None:
            nonlocal path
            path = path.replace(
                orphan_process_discovery.path(self._directory, self._container, pid, tap.ifindex)
            )

        parent = pidfd_open(self._container)
        resources.callback(os.close, parent)
        with unix_sockets.listen(path) as listener:
            maps = tuple((each.spec, each.fd, each.max_entries) for each in self._maps)
            config = self._config._replace(
                link=asdict(self._plane.link_of(tap)),
                tap_fds=tuple(tap.fds),
                built_in=BuiltInConfig(listener.fileno(), parent, maps),
            )
            process = await SupervisedProcess.launch(self, config, resources, self._kill_after_s, publish)
        return process, tap.ifindex

    def _send_path(self, ifindex: int) -> None:
        """Send the process a packet socket for a Pod's interface. If the packet plane no longer has that
        interface, tell the process to drop its socket. Any thread may call this.
        """
        with self._sending:
            running = self._running
            if running is None:
                return
            path = self._plane.path_of(ifindex)
            if path is None:
                running.process.send(("no path", ifindex))
                return
            try:
                link = packet_socket.bound_to(self._plane.settings, ifindex)
            except OSError as error:
                log.warning("open a packet socket for %s: %s", path.nic.ifname, error.strerror)
                return
            with link:
                packet_socket.forbid_receiving(link)
                running.process.send(("path", path.nic._replace(probes=())), [link.fileno()])
