"""The daemon's side of the process of the built-in services. See decision 0058.

It is supervised like a worker. But its TAP is the default one, it gets a packet socket for each Pod
and a few maps, and it outlives a crash of the daemon, whose successor adopts it.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import socket
import threading
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final

from juneau.linux import unix_sockets
from juneau.linux.libc import pidfd_open
from juneau.model.ids import Vip
from juneau.node.address_table import AssignmentError
from juneau.node.workers import dns_self_test, egress_rules, orphan_process_discovery
from juneau.node.workers.channel_to_worker import NoAnswer
from juneau.node.workers.service_process_handle import Connection, ProcessHandle, Request
from juneau.node.workers.worker_lifecycle import Worker, WorkerContext
from juneau.packetplane.bpf import abi
from juneau.packetplane.bpf.maps import ELEMENT_COMMANDS
from juneau.packetplane.ifname_lookup import name_of
from juneau.packetplane.io import packet_socket
from juneau.services.framework import QuestionError
from juneau.services.metrics import Family
from juneau.supervision.child_process import AdoptedProcess
from juneau.supervision.settings import WorkerSettings
from juneau.worker_protocol.messages import BuiltInConfig, FdCommand, Profile, WorkerConfig, send_fds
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


class BuiltInWorker(Worker):
    def __init__(self, config: WorkerConfig, context: WorkerContext, settings: WorkerSettings) -> None:
        sandbox = config.sandbox._replace(uid=egress_rules.BUILT_IN_UID, has_network=True)
        config = config._replace(profile=_PROFILE, sandbox=sandbox, reload=False, link_local=())
        super().__init__(config, context, settings.kill_after_s)
        self._directory = settings.place
        self._supervisor = settings.supervisor or os.getpid()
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
        problem = await super().verify()
        process = self._processes.latest
        if problem or process is None:
            return problem
        process.channel.write(("serve",))
        return await dns_self_test.run(process, self._plane.settings, self._context.view().domain)

    take_over = Worker.serve  # `Workers` has called `verify`

    def _on_ready(self, process: ProcessHandle) -> None:
        """Promote the process without a trial. In a takeover, the self-test of `verify` takes its place."""
        self._promote(process)

    async def release(self) -> None:
        await super().release()
        if self.serving is not None:  # the next daemon's process will use the DNS cache
            self.serving.channel.write(("freeze",))

    def _move_addresses(self, process: ProcessHandle) -> None:
        _send(process, ("prune",))
        process.channel.write(("serve",))
        self._assign_all(process)
        self._plane.handover.set_default_tap(process.tap_ifindex)

    async def _refuse_during_outage(self) -> None:
        """Do nothing, because no other process could refuse connections. The TAP queues packets for the next
        one.
        """

    # Starting and adopting

    def _own(self, process: ProcessHandle) -> ProcessHandle:
        _send(process, ("maps",), [each.fd for each in self._maps])  # a migration may have replaced them
        process.channel.write(("thaw",))
        super()._own(process)
        for ifindex in self._plane.ifindexes:
            self._send_path(ifindex)
        self._in_background(self._fail_over_to(process))
        return process

    async def _fail_over_to(self, process: ProcessHandle) -> None:
        """While `process` is starting, make its TAP the default one if the current default TAP no longer
        exists, as after a crash.

        The process would otherwise get packets only once it serves, which may take long: that waits for the
        node's sync, and in a takeover for the other workers.
        """
        while process is self._processes.successor:
            if not name_of(self._plane.tap_ifindex):
                self._plane.handover.set_default_tap(process.tap_ifindex)
            await asyncio.sleep(_FAILOVER_POLL_S)

    async def _start_process(self) -> ProcessHandle:
        with ExitStack() as resources:
            found = orphan_process_discovery.find(self._directory, self._supervisor)
            if found is None:
                process, path = await self._start_new(resources)
                _connect(process, path)
                return process
            path, pid, tap_ifindex = found
            with ExitStack() as theirs:
                connection, fds = await Connection.open(resources, theirs)
                process = ProcessHandle(
                    self, AdoptedProcess(pid), connection, tap_ifindex, resources.pop_all()
                )
                process.has_served = True
                _connect(process, path)
                _send(process, ("attach",), fds)
        log.info("the built-in services go on in process %d", pid)
        return process

    async def _start_new(self, resources: ExitStack) -> tuple[ProcessHandle, Path]:
        tap = await self._launcher.prepare_tap(self._plane.settings.tap_name)
        path = orphan_process_discovery.path(self._directory, self._supervisor, 0, tap.ifindex)

        def publish(pid: int) -> None:
            nonlocal path
            path = path.replace(
                orphan_process_discovery.path(self._directory, self._supervisor, pid, tap.ifindex)
            )

        parent = pidfd_open(self._supervisor)
        resources.callback(os.close, parent)
        with unix_sockets.listen(path) as listener:
            maps = tuple((each.spec, each.fd, each.max_entries) for each in self._maps)
            config = self._config._replace(built_in=BuiltInConfig(listener.fileno(), parent, maps))
            return await self._launcher.spawn(config, tap, resources, on_started=publish), path

    def _send_path(self, ifindex: int) -> None:
        """Send the process a packet socket for a Pod's interface. If the packet plane no longer has that
        interface, tell the process to drop its socket. Any thread may call this.
        """
        with self._sending:
            process = self._processes.latest
            if process is None:
                return
            path = self._plane.path_of(ifindex)
            if path is None:
                _send(process, ("no path", ifindex))
                return
            try:
                link = packet_socket.bound_to(self._plane.settings, ifindex)
            except OSError as error:
                log.warning("open a packet socket for %s: %s", path.nic.ifname, error.strerror)
                return
            with link:
                packet_socket.forbid_receiving(link)
                _send(process, ("path", path.nic._replace(probes=())), [link.fileno()])


def _connect(process: ProcessHandle, path: Path) -> None:
    process.resources.callback(path.unlink, missing_ok=True)
    with suppress(OSError):  # it has exited already
        channel = process.resources.enter_context(unix_sockets.connect(path))
        process.fd_channel = channel
        channel.setsockopt(socket.SOL_SOCKET, packet_socket.SO_SNDBUFFORCE, _QUEUE_BYTES)


def _send(process: ProcessHandle, message: FdCommand, fds: Sequence[int] = ()) -> None:
    """Send a message with file descriptors to the process.

    If that fails, kill the process, because it must not go on after a lost message. Its replacement is sent
    everything.
    """
    try:
        if process.fd_channel is None:
            raise BrokenPipeError
        send_fds(process.fd_channel, message, fds)
    except OSError as error:
        if not isinstance(error, ConnectionError):
            log.error("send to the built-in services: %s (their process is replaced)", error.strerror)
        process.child.kill()
