"""Starts, watches and replaces the process of one worker."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any, Final, TypeAlias

from juneau.model.backoff import HEALTHY_S, RESTARTS
from juneau.model.cluster import ClusterView, Subnet
from juneau.model.ids import Protocol, ServiceSpec, Vip
from juneau.model.pod_identity import PodIdentity
from juneau.node.workers import messages
from juneau.node.workers.address_assignments import AddressAssignments
from juneau.node.workers.cgroup import ControlGroup
from juneau.node.workers.channel_to_worker import CaptureSink, NoAnswer, Session
from juneau.node.workers.child_process import ChildProcess
from juneau.node.workers.cpu_aware_timeouts import HeartbeatTimeout
from juneau.node.workers.messages import BEAT_S, BLOCKED_S, PAUSED, WorkerConfig
from juneau.packetplane.io.tap import Tap
from juneau.packetplane.plane import PacketPlane
from juneau.services.load import ServicePackage
from juneau.services.runtime.registry import BindError, Registry

log = logging.getLogger(__name__)

START_S: Final = 60.0
"""Time to load the code of the services."""
_STOP_S: Final = 7.0
_EXIT_S: Final = 0.3
_OUTAGE_S: Final = 1.0
"""After this time without its services, the node daemon refuses connections to them."""
_NEW_POD_S: Final = 2.0
"""How long a new Pod waits for the worker to bind its services."""
_MOST_LOGGED: Final = 10
_LONGEST_PROBLEM: Final = 1_000
_MOST_NAMES: Final = 256
_MOST_COUNTERS: Final = 100_000

Source: TypeAlias = tuple[str, int, int, str]
"""The origin of counters: `plane`, `stack` or `service`; VPC id, Subnet id, and name of the service."""
Counters: TypeAlias = Mapping[Source, Counter[str]]


class Worker:
    def __init__(
        self,
        config: WorkerConfig,
        tap: Tap,
        plane: PacketPlane,
        registry: Registry,
        view: Callable[[], ClusterView],
        claim: Callable[[ServicePackage, Iterable[str]], frozenset[str]],
        *,
        kill_after_s: float,
        identities: Mapping[int, PodIdentity],
        all_assignments: list[AddressAssignments] | None = None,
    ) -> None:
        """`claim` returns the service names that a package may use. All workers share `all_assignments`."""
        self.name, self.shard = config.name, config.shard
        self.counters: Counter[str] = Counter()
        """How often the process was started again, was blocked or killed, and requested a foreign address."""
        self.problem = ""
        """Why the services do not run; "": they do."""
        self._config, self._tap, self._plane = config, tap, plane
        self._view, self._claim, self._kill_after_s = view, claim, kill_after_s
        self._identities = identities
        self._progress = asyncio.Event()
        self._is_late = False
        """A new Pod has waited in vain, and the worker has applied no change since."""
        self._group = ControlGroup(tap.name, config.sandbox.memory_bytes)
        all_assignments = [] if all_assignments is None else all_assignments
        self._assignments = AddressAssignments(registry, view, self.name, tap.ifindex, all_assignments)
        self._assignments.link_local = dict(config.link_local)
        all_assignments.append(self._assignments)
        self._session: Session | None = None
        self._child: ChildProcess | None = None
        self._watcher: CaptureSink | None = None
        self._was_ready = self._has_claimed = False
        self._outage_timer: asyncio.TimerHandle | None = None
        """Set from the exit of a process until the services of the next one run."""
        self._waking: asyncio.Task[None] | None = None
        self._past: Counters = {}
        """The counters of processes that have exited, as they were read the last time."""
        self._current: Counters = {}
        self._stopping = asyncio.Event()
        self._task = asyncio.create_task(self._run(), name=f"worker {self.name}")

    @property
    def pid(self) -> int:
        """0: there is no process."""
        return self._child.pid if self._child is not None else 0

    @property
    def is_idle(self) -> bool:
        """The services have applied all changes, or cannot start."""
        return bool(self.problem) or (self._session is not None and self._session.is_idle)

    # The cluster

    async def send_view(self) -> None:
        if self._session is not None:
            await self._session.send_view(self._view)

    def send_change(self, packed: bytes) -> None:
        if self._session is not None:
            self._session.send_change(packed)

    def subnet_changed(self, before: Subnet) -> None:
        self._assignments.subnet_changed(before)

    def identify(self, ifindex: int, pod: PodIdentity | None) -> None:
        if self._session is not None:
            self._session.write(("pod", ifindex, pod))

    async def wait_applied(self) -> None:
        """Wait until the services have applied the changes so far, unless they are failing or blocked."""
        first = self._session
        changes = first.sent if first else 0
        try:
            async with asyncio.timeout(_NEW_POD_S):
                while not self.problem and not self._is_late:
                    if self._session and self._session.has_applied(changes if self._session is first else 0):
                        return
                    self._progress.clear()
                    await self._progress.wait()
        except TimeoutError:
            self._is_late = True

    def path_removed(self, ifindex: int) -> None:
        if self._session is not None:
            self._session.write(("gone", ifindex))

    # Diagnostics

    async def ask(self, what: str) -> list[Any]:
        """Return the rows of a response. Raises NoAnswer."""
        if self._session is None or not self._was_ready:
            raise NoAnswer(self.problem or f"worker {self.name}: its services are being loaded")
        rows = await self._session.ask(what)
        # the worker assumes that they are bound
        if what == "status" and (refused := self._assignments.refused):
            for row in (row for row in rows if isinstance(row, dict)):
                place = str(row.get("subnet")), str(row.get("address")).partition(":")[0]
                row["error"] = refused.get(place, row.get("error"))
        return rows

    async def read_counters(self) -> Counters:
        """Return the counters of all processes so far. If the last one does not respond, they are older."""
        with suppress(NoAnswer, ValueError, TypeError, AttributeError, OverflowError):
            self._current = _counters_of(await self.ask("counters"))
        return sum_of(self._past, self._current)

    def overflows(self) -> int:
        """Return how many packets were lost because the worker did not read its TAP in time."""
        return self._tap.kernel_drops()

    def observe(self, watcher: CaptureSink | None) -> None:
        """Pass each packet of the worker's stacks to `watcher`."""
        self._watcher = watcher
        if self._session is not None:
            self._session.observe(watcher)

    # The process

    async def stop(self) -> None:
        self._stopping.set()
        if self._session is not None:
            self._session.write(("stop",))
            await asyncio.wait([self._task], timeout=_STOP_S)
        self._kill()
        self._task.cancel()
        await asyncio.wait([self._task])
        for step in (self._outage_timer, self._waking):
            if step is not None:
                step.cancel()
        self._assignments.clear()
        self._tap.close()
        self._group.close()

    def _kill(self) -> None:
        if self._child is not None:
            self._child.kill()

    async def _run(self) -> None:
        delay = 0.0
        while not self._stopping.is_set():
            began = time.monotonic()
            self._was_ready = self._has_claimed = False
            if self._outage_timer is None:
                self._outage_timer = asyncio.get_running_loop().call_later(_OUTAGE_S, self._pause)
            try:
                code = await self._live()
                how = f"ended with status {code}" if code >= 0 else f"was ended by signal {-code}"
            except Exception as error:  # it must be tried again
                code, how = -1, f"failed: {error!r}"
                log.debug("worker %s", self.name, exc_info=True)
            if self._stopping.is_set():
                return
            if self._was_ready and (not code or time.monotonic() - began > HEALTHY_S):
                delay = 0.0
            self.counters["worker.restarts"] += 1
            if not code and self._config.reload:
                log.info("worker %s: a source file has changed: loaded again", self.name)
            else:
                log.warning("worker %s %s: started again in %.1f s", self.name, how, delay)
            if not self._was_ready and not self.problem:
                self.problem = f"worker {self.name} {how} before its services ran (see the log)"
            await asyncio.sleep(delay)
            delay = RESTARTS.after(delay)

    async def _live(self) -> int:
        """Run one process until it exits, and return its exit status."""
        ours, theirs = socket.socketpair()
        beat, write_beat = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        arguments = [str(theirs.fileno()), str(write_beat)]
        program = [sys.executable, "-u", "-P", "-m", "juneau.node.workers.process", *arguments]
        try:
            self._child = child = ChildProcess(program, (theirs.fileno(), write_beat, *self._tap.fds))
            self._group.add(await child.started)  # it waits for its WorkerConfig
        except BaseException:
            ours.close()
            os.close(beat)
            raise
        finally:
            theirs.close()
            os.close(write_beat)
        watch = asyncio.create_task(self._watch(beat, child.pid))
        reader, writer = await asyncio.open_unix_connection(sock=ours)
        session = Session(self.name, reader, writer, self._handle, self._plane.path_of, child.pid)
        self._assignments.begin()
        try:
            session.write(self._config)
            session.observe(self._watcher)
            self._session = session
            for ifindex, pod in self._identities.items():
                self.identify(ifindex, pod)
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(session.send_view(self._view))
                tasks.create_task(session.listen())
            await asyncio.wait([child.ended], timeout=_EXIT_S)  # for its exit status
        finally:
            self._session = None
            session.close()
            watch.cancel()
            os.close(beat)
            self._past, self._current = sum_of(self._past, self._current), {}
            self._kill()
        return await child.ended

    def _pause(self) -> None:
        self._assignments.pause()
        self._wake_clients()

    def _handle(self, what: str, message: dict[str, Any]) -> None:
        match what:
            case "assign":
                try:
                    self._assignments.assign(_address(message))
                except BindError as error:
                    self.counters["worker.refused_addresses"] += 1
                    if self.counters["worker.refused_addresses"] <= _MOST_LOGGED:
                        log.error("worker %s: %s", self.name, error)
            case "unassign":
                self._assignments.unassign(_address(message))
            case "services":
                if self._has_claimed:
                    raise ValueError("a second claim")
                self._has_claimed = True
                names = [str(name) for name in message["names"]][:_MOST_NAMES]
                self._assignments.services = self._claim(self._config.package, names)
            case "problem":
                self.problem = f"worker {self.name}: {str(message['text'])[:_LONGEST_PROBLEM]}"
            case "followed":
                self._is_late = False
                self._progress.set()
                if not self._was_ready and self._session is not None and self._session.is_ready:
                    self._became_ready()
                    self._session.write(("serve",))

    def _became_ready(self) -> None:
        self._was_ready, self.problem = True, ""
        if self.counters["worker.restarts"]:
            log.info("worker %s: its services run again", self.name)
        if self._outage_timer is not None:
            self._outage_timer.cancel()
            self._outage_timer = None
        self._assignments.finish()
        self._wake_clients()  # also the first time: the last process may have been one of an earlier daemon

    def _wake_clients(self) -> None:
        """Reset the TCP connections that clients still have with the previous process."""
        specs = [spec for spec in self._assignments.specs if spec.addr.proto == Protocol.TCP]
        self._waking = asyncio.create_task(self._plane.wake_clients(specs))

    async def _watch(self, beat: int, pid: int) -> None:
        """Kill the process if its event loop is blocked for too long."""
        last, allowed, is_blocked = time.monotonic(), START_S, False
        silence: HeartbeatTimeout | None = None
        while True:
            await asyncio.sleep(BEAT_S)
            beats = b""
            with suppress(BlockingIOError):
                beats = os.read(beat, 1 << 16)
            now = time.monotonic()
            if beats:
                if is_blocked:
                    log.warning("worker %s was blocked for %.1f s", self.name, now - last)
                last, is_blocked, silence = now, False, None
                allowed = float("inf") if beats.endswith(PAUSED) else self._kill_after_s
            elif (silence := silence or HeartbeatTimeout(pid, allowed)).is_too_long(BEAT_S):
                log.error("worker %s: blocked for %.0f s, it is killed", self.name, now - last)
                self.counters["worker.killed"] += 1
                self._kill()
                return
            elif now - last > BLOCKED_S and allowed == self._kill_after_s and not is_blocked:
                is_blocked = True
                self.counters["worker.blocked"] += 1


def _counters_of(rows: list[Any]) -> Counters:
    """Parse a worker's counter rows. Malformed rows raise built-in errors such as TypeError or ValueError."""
    found = {}
    count = 0
    for source, vpc_id, subnet_id, service, events in rows:
        counted = Counter({str(event): int(number) % 2**63 for event, number in events.items()})
        found[str(source), int(vpc_id), int(subnet_id), str(service)] = counted
        count += len(counted)
        if count > _MOST_COUNTERS:
            raise ValueError("too many counters")
    return found


def sum_of(*counted: Counters) -> Counters:
    total: defaultdict[Source, Counter[str]] = defaultdict(Counter)
    for each in counted:
        for source, events in each.items():
            total[source].update(events)
    return total


def _address(message: dict[str, Any]) -> Vip | ServiceSpec:
    if "vip" in message:
        return messages.vip_from_json(message["vip"])
    return messages.spec_from_json(message["port"])
