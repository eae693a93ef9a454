"""The daemon's handle of one running process of services, with all that the process has requested.

It writes no map. So a process can start beside the one that it replaces, and can pass from one owner to the
next.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections import Counter
from contextlib import ExitStack
from math import inf
from typing import Any, Final, NamedTuple, Protocol, TypeAlias

from juneau.model.ids import ServiceSpec, Vip
from juneau.model.pod_identity import PodIdentity
from juneau.node.workers.channel_to_worker import ChannelToWorker
from juneau.node.workers.service_starts import ServiceStarts
from juneau.packetplane import ReturnPath
from juneau.packetplane.bpf import abi
from juneau.packetplane.io.tap import Tap
from juneau.services.limits import WORKER_STOP_S
from juneau.supervision import heartbeat, nameservers
from juneau.supervision.cgroup import ControlGroup
from juneau.supervision.child_process import AdoptedProcess, ChildProcess
from juneau.supervision.memory_limit import MemoryLimit
from juneau.worker_protocol import messages
from juneau.worker_protocol.worker_metrics import FULL, Counters, Resource, Usage, usage_from_json

_EXIT_S: Final = 0.3
_MOST_NAMES: Final = 256
_MEMORY_CHECK_S: Final = 2.0
_FULL_MEMORY_CHECKS: Final = 15
"""They take longer than the worker's own checks, which first try a garbage collection."""

Request: TypeAlias = Vip | ServiceSpec


class ProcessOwner(Protocol):
    name: str
    counters: Counter[str]
    kill_after_s: float
    profile: messages.Profile

    def path_of(self, ifindex: int) -> ReturnPath | None: ...
    def on_request(self, process: ProcessHandle, request: Request) -> None: ...
    def on_progress(self, process: ProcessHandle) -> None: ...
    def on_exit(self, process: ProcessHandle) -> None: ...


class Connection(NamedTuple):
    """The daemon's ends of the channel and of the heartbeat pipe."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    beat: int

    @classmethod
    async def open(cls, ours: ExitStack, theirs: ExitStack) -> tuple[Connection, tuple[int, int]]:
        """Return a new connection, and the descriptors of the process's ends.

        `ours` closes the daemon's ends, and `theirs` closes those of the process.
        """
        channel, other = socket.socketpair()
        theirs.enter_context(other)
        reader, writer = await asyncio.open_unix_connection(sock=channel)
        ours.callback(writer.close)
        beat, write_beat = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        ours.callback(os.close, beat)
        theirs.callback(os.close, write_beat)
        return cls(reader, writer, beat), (other.fileno(), write_beat)


class ProcessHandle:
    def __init__(
        self,
        owner: ProcessOwner,
        child: ChildProcess | AdoptedProcess,
        connection: Connection,
        tap: Tap | int,
        resources: ExitStack,
    ) -> None:
        """`tap` is the process's TAP, or only its ifindex if the daemon has none of its queues.

        `resources` are closed when the process exits.
        """
        self.owner = owner
        self.child = child
        self.resources = resources
        self.tap = None if isinstance(tap, int) else tap
        self.tap_ifindex = tap if isinstance(tap, int) else tap.ifindex
        self.fd_channel: socket.socket | None = None
        """The socket for `messages.FdCommand`. Only the process of the built-in services has one."""
        self.services: list[str] | None = None
        self.requests: dict[Request, None] = {}
        """The virtual addresses and ports that the process requests now, as an ordered set. An address comes
        before its ports.
        """
        self.starts = ServiceStarts()
        self.problem = ""
        """Why the package could not be loaded, or ""."""
        self.is_outdated = False
        """Whether the process has reported that a source file has changed since it was loaded, as with
        `--reload`.
        """
        self.secret_digest: bytes | None = None
        """Of the package's Secret when the process was started, if a change is to replace the process."""
        self.has_old_secret = False
        self.may_block_to_start = False
        """Whether its last heartbeat has asked for the time of a start."""
        self.usage: dict[Resource, Usage] = {}
        """What the process has last reported."""
        self.exhausted: Usage | None = None
        """The limit at which the process stays, so that it must be restarted."""
        self.cgroup: ControlGroup | None = None
        self.was_killed_as_blocked = False
        self.has_served = False
        self.has_network = True
        """False if it was started in an empty network namespace, because its egress rules were missing."""
        self.identified: set[int] = set()
        """The ifindexes for which the process has been sent a Pod's identity that has not been withdrawn
        since.
        """
        self.counters: Counters = {}
        """The process's counters, as they were last read."""
        reader, writer, beat = connection
        self.channel = ChannelToWorker(owner.name, reader, writer, self._handle, self._path_of, child.pid)
        self.ended = asyncio.create_task(self._run(beat), name=f"process of {owner.name}")
        """A task that ends after the process has exited. Its result is the exit status (-n after signal n),
        or None for a process that an earlier daemon started.
        """

    def identify(self, ifindex: int, pod: PodIdentity | None) -> None:
        if pod is None:
            self.identified.discard(ifindex)
        else:
            self.identified.add(ifindex)
        self.channel.write(("pod", ifindex, pod))

    async def stop(self) -> None:
        """Tell the process to reset its connections and exit, and kill it if that takes too long."""
        self.channel.write(("stop",))
        await asyncio.wait([self.ended], timeout=WORKER_STOP_S)
        self.child.kill()
        await asyncio.wait([self.ended], timeout=WORKER_STOP_S)

    async def _run(self, beat: int) -> int | None:
        """Handle the process's messages until it ends, clean up, and return its exit status.

        If this is cancelled, the daemon is exiting, and leaves the process to the next daemon.
        """
        watch = asyncio.create_task(self._watch(beat))
        watch_memory = asyncio.create_task(self._watch_memory())
        relay = asyncio.create_task(
            nameservers.watch(lambda texts: self.channel.write(("nameservers", texts)))
        )
        try:
            await self.channel.listen()
        finally:
            watch.cancel()
            watch_memory.cancel()
            relay.cancel()
            self.channel.close()
        await asyncio.wait([self.child.ended], timeout=_EXIT_S)  # for its exit status
        self.child.kill()
        status = await self.child.ended
        heartbeat.read_last(beat, self._set_starting)
        self.resources.close()
        self.owner.on_exit(self)
        return status

    async def _watch(self, beat: int) -> None:
        name = self.owner.name
        hung_s = self.owner.profile.hung_s
        limit_s = min(self.owner.kill_after_s, hung_s)
        pid = self.child.pid
        on_beat = self.channel.on_beat
        await heartbeat.watch(
            name,
            beat,
            pid,
            limit_s,
            self._count,
            kills_stopped=hung_s < inf,
            on_beat=on_beat,
            set_starting=self._set_starting,
        )
        self.was_killed_as_blocked = True
        self.child.kill()

    def _set_starting(self, is_starting: bool) -> None:
        self.may_block_to_start = is_starting

    async def _watch_memory(self) -> None:
        """Measure a worker's memory from outside. One that is full to the last byte cannot report that."""
        full_checks = 0
        while full_checks < _FULL_MEMORY_CHECKS:
            await asyncio.sleep(_MEMORY_CHECK_S)
            reported = self.usage.get(Resource.MEMORY)
            if reported is None:
                continue  # it is still loading, or has no limit
            try:
                used = MemoryLimit(reported.limit, most_threads=0).used_bytes(self.child.pid)
            except OSError:
                continue  # it has just exited

            usage = reported._replace(used=used)
            self.usage[Resource.MEMORY] = usage
            if usage.share >= FULL[Resource.MEMORY]:
                full_checks += 1
            else:
                full_checks = 0

        self.exhausted = self.usage[Resource.MEMORY]
        self.owner.on_progress(self)

    def _count(self, event: str) -> None:
        self.owner.counters[event] += 1

    def _path_of(self, ifindex: int) -> ReturnPath | None:
        return self.owner.path_of(ifindex)

    def _handle(self, report: Any) -> None:
        match report:
            case "vip" | "port" as kind, raw, bool(is_wanted):
                request = messages.vip_from_json(raw) if kind == "vip" else messages.spec_from_json(raw)
                self._request(request, is_wanted=is_wanted)
                return
            case "services", list(names) if self.services is None:
                self.services = [str(name) for name in names][:_MOST_NAMES]
            case "problem", str(text):
                self.problem = text[: messages.LONGEST_PROBLEM]
            case ("outdated",):
                self.is_outdated = True
            case "usage", str(resource), int(used), int(limit):
                usage = usage_from_json(resource, used, limit)
                self.usage[usage.resource] = usage
                return
            case "exhausted", str(resource), int(used), int(limit):
                self.exhausted = usage_from_json(resource, used, limit)
            case "start", int(service_id), int(vpc_id), str() | None as error, list(other_ports):
                self.starts.update(service_id, vpc_id, error, other_ports)
            case "followed", int():
                pass  # the channel has recorded the count
            case _:
                raise ValueError(f"{report!r:.150}")
        self.owner.on_progress(self)

    def _request(self, request: Request, *, is_wanted: bool) -> None:
        if not is_wanted:
            self.requests.pop(request, None)
        elif len(self.requests) >= abi.VIRTUAL_SERVICE_MAP.max_entries:
            raise ValueError("more addresses and ports than the node's map has entries")
        else:
            self.requests[request] = None
        self.owner.on_request(self, request)
