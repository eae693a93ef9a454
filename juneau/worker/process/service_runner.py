"""What a worker and the process of the built-in services share: the TCP/IP stacks, the services that run on
them, the channel to the node daemon, and the orders of the parent process.

Without a daemon, a process serves from its last view, until its parent passes it a channel to the next one.
"""

from __future__ import annotations

import asyncio
import gc
import json
import logging
import os
import signal
import socket
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import AbstractContextManager, suppress
from typing import Any, Final, NoReturn

from juneau.base import python_gc_tuning
from juneau.base.asyncio_helpers import BackgroundTasks, first_of
from juneau.base.packet_event_counter import Counts
from juneau.base.time_slices import checkpoint, paced
from juneau.model.cluster import ClusterView
from juneau.model.ids import ServiceSpec, Vip
from juneau.netstack.aio.shared_loop import SharedLoop
from juneau.netstack.observer import Direction, Observer
from juneau.netstack.types import Buffer, Link, Micros, Path
from juneau.packetplane import ReturnPath
from juneau.packetplane.io.dispatcher import Dispatcher
from juneau.packetplane.io.reader import WorkerTapReader
from juneau.packetplane.io.sender import Sender
from juneau.packetplane.io.tap import ReceivedTap
from juneau.services import draining, secret_files
from juneau.services.framework import FIRST_FOREIGN_ID, VirtualService
from juneau.supervision import control, nameservers
from juneau.supervision.config import WorkerConfig
from juneau.supervision.heartbeat import Heartbeat
from juneau.supervision.settings import why_one_worker
from juneau.worker.host.hosted_service import NotRunning
from juneau.worker.host.registry import Registry
from juneau.worker.host.service_manager import ServiceManager
from juneau.worker.process import connections, drain_cuts, task_list
from juneau.worker.process.draining import wait_until_drained
from juneau.worker.process.metrics_collector import MetricsCollector
from juneau.worker.process.stacks import Stacks
from juneau.worker.process.view_replica import ViewReplica
from juneau.worker.servers import process_exit
from juneau.worker.servers.task_exits import contain_exits
from juneau.worker_protocol import messages
from juneau.worker_protocol.attachment import LONGEST_PROBLEM
from juneau.worker_protocol.messages import Command, Report
from juneau.worker_protocol.package_metrics import Quota
from juneau.worker_protocol.shard import Shard
from juneau.worker_protocol.worker_metrics import counter_row

log = logging.getLogger(__name__)

_ANSWER_BYTES: Final = messages.MOST_BYTES // 2
"""The most bytes of rows, as JSON, in one message. A longer response is sent in several messages, and a
single row that is longer is left out.
"""
_UNSENT_PACKETS: Final = 4 << 20
"""While more bytes than this wait to be sent to the node daemon, captured packets are dropped and counted as
`capture.lost`.
"""
_FAILED: Final = 1
_FLUSH_S: Final = 1.0


class _RemoteMaps:
    """Stands in for the BPF maps of virtual addresses and ports, which this process may not write: it asks
    the node daemon to add or remove each entry. It gets no reply, and the daemon logs the requests that it
    refuses.
    """

    def __init__(self, tell: Callable[[Report], None]) -> None:
        self._tell = tell
        self.is_ending = False
        """Whether the process is exiting. It then releases no address, so that they stay for the next
        process.
        """
        self.macs: dict[tuple[int, bytes], bytes] = {}
        """The MAC of each virtual address, by Subnet id and packed IPv4 address."""

    def add_vip(self, vip: Vip, /) -> None:
        self.macs[vip.tenant.subnet_id, vip.ip.packed] = vip.mac
        self._ask(("vip", vip, True))

    def remove_vip(self, vip: Vip, /) -> None:
        self.macs.pop((vip.tenant.subnet_id, vip.ip.packed), None)
        self._ask(("vip", vip, False))

    def bind_service(self, spec: ServiceSpec, /) -> None:
        self._ask(("port", spec, True))

    def unbind_service(self, spec: ServiceSpec, /) -> None:
        self._ask(("port", spec, False))

    def _ask(self, request: Report) -> None:
        if not self.is_ending:
            self._tell(request)


class ServiceRunner:
    """The services of one process, with their stacks."""

    _unpack: Callable[[bytes], Command | None] = staticmethod(messages.unpacked)

    def __init__(self, config: WorkerConfig, services: list[VirtualService]) -> None:
        """Connect `services` to the TAP device in `config`, through one TCP/IP stack for each VPC."""
        loop = asyncio.get_running_loop()
        shared_loop = SharedLoop(loop)
        settings = config.settings
        tap = ReceivedTap(config.tap_fds)

        self._config = config
        self._channel: asyncio.StreamWriter | None = None
        self._next_channels: asyncio.Queue[socket.socket] = asyncio.Queue()
        self._parents: list[socket.socket] = []
        """The sockets on which orders arrive. Only the built-in services can have more than one."""
        self._must_stop = asyncio.Event()
        self._drains = BackgroundTasks("drain")
        self._reported_starts: dict[tuple[int, int], NotRunning] = {}
        self._counters: Counter[str] = Counts()
        self._missed: Counter[int] = Counter()
        """Packets that were left out of the captures and not reported yet, by ifindex."""
        self._changes_applied = 0
        self._reads_tap = False
        self._names = [service.name for service in services]
        self.checksums: dict[str, dict[str, int]] | None = None
        """Those of the services' declarations, if the daemon may have a ServicePackage to compare."""
        self._answering: set[asyncio.Task[None]] = set()
        self._collector = MetricsCollector(Quota().share(config.shard.of))

        # Packets out
        self._sender = self._new_sender(config)
        self.stacks = Stacks(
            loop,
            lambda: Link(**config.link),
            self._sender.send,
            lambda vpc_id, ip: None,  # no route lookup for connections that a stack opens
            answers_everywhere=config.profile.reads_default_tap,
            shared_loop=shared_loop,
            memory_bytes=config.memory_bytes,
        )

        # The services, and their view of the cluster
        self._maps = _RemoteMaps(self._tell)
        self.registry = self._new_registry(config)
        # Services that cannot be spread over several workers get the default shard, which has all VPCs.
        shard = Shard() if why_one_worker(services) else config.shard
        self.host = ServiceManager(
            self.registry,
            services,
            link_local=dict(config.link_local),
            serves_vpc=shard.has,
            read_secret=secret_files.read,
            secret_path=secret_files.locate,
            drain_event=draining.OF_PROCESS,
            collect_garbage=self._collect_garbage,
            on_settled=self._report,
            on_start_deadline=self._on_start_deadline,
        )
        self.replica = ViewReplica(self.host, self.stacks, self._on_changes_applied)

        # Packets in
        self._dispatcher = Dispatcher(
            self.stacks.find,
            self._counters,
            vnet_header=settings.offload,
            quick_us=settings.quick_us,
            turn_us=settings.turn_us,
        )
        self._reader = WorkerTapReader(tap, self._dispatcher, settings, self._counters, lambda tap: None)  # type: ignore[arg-type]
        shared_loop.read_queued = self._reader.read_queued

    def _new_sender(self, config: WorkerConfig) -> Sender:
        raise NotImplementedError

    def _new_registry(self, config: WorkerConfig) -> Registry:
        return Registry(self._maps, self.stacks.get)

    def _tune_collections(self) -> AbstractContextManager[None]:
        return python_gc_tuning.rare_collections()

    def _collect_garbage(self) -> None:
        gc.collect()

    def _on_start_deadline(self) -> None:
        """React before a start that may block the event loop. Only a worker allows such starts."""

    async def run(self, beat: Heartbeat, until: Awaitable[object]) -> None:
        """Apply the cluster's changes and send heartbeats until `until` completes, or the parent says so.
        Then stop the services.
        """
        contain_exits(asyncio.get_running_loop())
        beating = asyncio.create_task(beat.run())
        with self._tune_collections():
            await first_of(
                until,
                self._must_stop.wait(),
                self._follow_daemons(),
                self.replica.run(),
                python_gc_tuning.trim_regularly(),
            )
            await self._drains.cancel()
            await self.close()
            await self._send_last_counters()
        beating.cancel()

    # The parent

    def take_orders(self, parent: socket.socket) -> None:
        parent.setblocking(False)
        self._parents.append(parent)
        asyncio.get_running_loop().add_reader(parent.fileno(), self._read_orders)

    def _read_orders(self) -> None:
        for parent in list(self._parents):
            try:
                while True:
                    self.obey(*control.receive_order(parent))
            except BlockingIOError:
                pass
            except EOFError:
                if self._config.built_in is None:  # only the built-in services can be adopted
                    self._must_stop.set()
                asyncio.get_running_loop().remove_reader(parent.fileno())
                self._parents.remove(parent)
                parent.close()

    def obey(self, order: control.Order, fds: list[int]) -> None:
        match order:
            case ("attach",):
                self._next_channels.put_nowait(socket.socket(fileno=fds[0]))
            case "nameservers", texts:
                if nameservers.COPY.update(texts):
                    self.host.view_changed(set(self.view.vpcs.values()))  # cached answers may be outdated
            case ("replaced",):
                self.host.on_replaced()
            case ("leave",):
                self.host.begin_drain()
            case "drain", deadline, seconds:
                self._drains.start(self._drain(deadline, seconds))
            case ("stop",):
                self._must_stop.set()

    async def _drain(self, deadline: float, seconds: float) -> None:
        who = f"worker {self._config.name}"
        await wait_until_drained(who, self.stacks, self.host.accepted_work, deadline, seconds)
        self._must_stop.set()

    # The daemon

    async def _follow_daemons(self) -> None:
        while True:
            reader, writer = await asyncio.open_unix_connection(sock=await self._next_channels.get())
            self.attach(writer)
            async for message in messages.read_all(reader, self._unpack):
                await self.handle(message)
                await checkpoint()
            writer.close()
            self._on_daemon_lost()

    def _on_attached(self) -> None:
        """React before a new daemon's first message."""

    def _on_daemon_lost(self) -> None:
        self._observe(None)

    def attach(self, channel: asyncio.StreamWriter) -> None:
        """Use `channel` to a new daemon from now on, and send that daemon the names of the services and all
        addresses and ports that they have bound.
        """
        self._channel = channel
        self._changes_applied = 0
        self._reported_starts = {}
        self.replica.restart_count()
        self._on_attached()
        for task in self._answering:
            task.cancel()  # these answer requests of the previous daemon

        if self.checksums is not None:
            self._tell(("declaration", self.checksums))
        self._tell(("services", self._names))
        vips, ports = self.registry.bound()
        for vip in vips:
            self._maps.add_vip(vip)
        for spec in ports:
            self._maps.bind_service(spec)

    def _on_changes_applied(self, count: int) -> None:
        self._changes_applied = count
        self._report()

    def _report(self) -> None:
        """Report to the daemon how many changes the services have applied, and which are not running."""
        self._report_starts()  # first, or the daemon could take the process for ready
        self._tell(("followed", self._changes_applied))

    def _report_starts(self) -> None:
        """Tell the daemon what has changed in the set of services that are still starting, or have failed, in
        a VPC.

        The daemon does not wait for the start of a built-in service, so it is told only of its failure.
        """
        not_running = {
            (start.service_id, start.vpc_id): start
            for start in self.host.report.not_running()
            if start.service_id >= FIRST_FOREIGN_ID or start.error  # third-party, or failed
        }

        # Additions go before removals. Otherwise the daemon could see an empty set, and think that all run.
        for key, start in not_running.items():
            if self._reported_starts.get(key) != start:
                self._tell(("start", *key, start.error[:200], list(start.other_ports)))
        for key in self._reported_starts.keys() - not_running.keys():
            self._tell(("start", *key, None, []))  # None removes the entry
        self._reported_starts = not_running

    def _tell(self, report: Report) -> None:
        self._send(messages.packed_report(report))

    def _send(self, packed: bytes) -> None:
        """Write to the daemon unless it has exited. asyncio would ignore that write, but uvloop raises an
        error.
        """
        if self._channel is not None and not self._channel.is_closing():
            self._channel.write(packed)

    @property
    def view(self) -> ClusterView:
        return self.replica.view

    async def handle(self, message: Command) -> None:
        """Carry out one command of the node daemon, or queue a change of the cluster's objects."""
        match message:
            # Read the TAP only after this message. Until then BPF may drop our replies, because during a
            # worker's outage its addresses point to the default TAP.
            case ("serve",) if not self._reads_tap:
                self._reader.start(asyncio.get_running_loop())
                self._reads_tap = True
            case ("ping",):
                self._tell(("pong",))
            case "observe", is_wanted:
                self._observe(self._capture_packet if is_wanted else None)
            case "ask", number, what, arguments:
                # A task answers, so that a long response does not delay the next messages.
                task = asyncio.create_task(self._answer(number, what, *arguments))
                self._answering.add(task)
                task.add_done_callback(self._answering.discard)
            case "change", change:
                self.replica.add(change)

    def _path_removed(self, path: ReturnPath) -> None:
        self._sender.forget([path])
        self.stacks.path_removed(path)

    async def close(self) -> None:
        """Give open requests a limited time to finish, then reset all connections. The addresses are not
        released, because the next process takes them over.
        """
        self._maps.is_ending = True
        with drain_cuts.counted(self.view, self.registry, self.stacks):
            await self.host.close(has_grace=True)
        await self.registry.close()
        await asyncio.sleep(0)  # the stacks send their last RSTs and FINs in this loop iteration
        self.stacks.close()

    async def _send_last_counters(self) -> None:
        """Without them, the last requests and what the end of the process has cut would be missing."""
        if self._channel is not None and not self._channel.is_closing():
            await self._answer(messages.LAST_COUNTERS, "counters")
            with suppress(
                ConnectionError, TimeoutError, RuntimeError
            ):  # the last is uvloop's for a closed one
                self._channel.transport.set_write_buffer_limits(0)
                await asyncio.wait_for(self._channel.drain(), _FLUSH_S)

    # Diagnostics

    def _observe(self, observer: Observer | None) -> None:
        if observer is None:
            self._missed.clear()
        self.stacks.on_new = lambda stack: stack.observe(observer)
        for _, stack in self.stacks:
            stack.observe(observer)

    def _capture_packet(
        self, direction: Direction, pieces: tuple[Buffer, ...], path: Path, now: Micros, reason: str | None
    ) -> None:
        """Send a packet to the captures in the node daemon, or count it as missed if the daemon reads too
        slowly.

        `reason` is why the stack has dropped the packet, if it has.
        """
        ifindex = path.ifindex if isinstance(path, ReturnPath) else 0
        if self._channel is not None and self._channel.transport.get_write_buffer_size() > _UNSENT_PACKETS:
            self._counters["capture.lost"] += 1
            self._missed[ifindex] += 1
            return

        self._tell_missed()
        packed = messages.packed_packet(
            b"".join(pieces), ifindex, now, reason or "", is_outgoing=direction == "out"
        )
        self._send(packed)

    def _tell_missed(self) -> tuple[()]:
        """Tell the daemon how many packets were left out of the captures. Return an empty tuple, because this
        also serves as a request handler whose response has no rows.
        """
        while self._missed:
            ifindex, count = self._missed.popitem()
            self._tell(("missed", ifindex, count))
        return ()

    async def _answer(self, number: int, what: str, *arguments: object) -> None:
        """Run the handler for the daemon's request `what`, and send its rows under the request's id `number`.
        They go in chunks, so that neither process is busy for long.
        """
        answers = self._answers()
        rows = answers[what](*arguments) if what in answers else ()  # a later daemon may know further ones
        if not isinstance(rows, AsyncIterator):
            rows = paced(rows)

        chunk: list[object] = []
        chunk_bytes = 0
        async for row in rows:
            row_bytes = len(json.dumps(row))
            if row_bytes > _ANSWER_BYTES:
                continue  # the daemon would refuse it
            if chunk_bytes + row_bytes > _ANSWER_BYTES:
                self._tell(("answer", number, chunk))
                chunk = []
                chunk_bytes = 0
            chunk.append(row)
            chunk_bytes += row_bytes

        self._tell(("answer", number, chunk))
        self._tell(("answer", number, None))  # the end of the response

    def _answers(self) -> Mapping[str, Callable[..., Any]]:
        """Return the handlers of the daemon's diagnostic requests, by request name. Each returns rows."""
        return {
            "status": self.host.report.rows,
            "tasks": lambda vpc="": task_list.groups(self.view, vpc),
            "in progress": lambda: task_list.in_progress(self.view),
            "counters": self._counter_rows,
            "metrics": self._collector.rows,
            "captured": self._tell_missed,
            "conns": lambda: connections.established(self),
            "oldest": lambda: connections.oldest(self),
            "unready": self.host.report.unready,
            "work": self.host.accepted_work,
            "open": lambda: connections.open_counts(self),
            "listeners": lambda: connections.listeners(self),
            "remnants": lambda: connections.remnants(self),
        }

    def _counter_rows(self) -> Iterator[dict[str, Any]]:
        yield counter_row(("plane", 0, 0, ""), self._counters)
        for vpc_id, stack in self.stacks:
            yield counter_row(("stack", vpc_id, 0, ""), stack.stack.counters.snapshot())
            if (account := stack.scheduler.account) is not None:
                yield counter_row(("busy", vpc_id, 0, ""), {"us": int(account.busy_s * 1e6)})
        for labels, events in self.registry.metrics.snapshot().items():
            yield counter_row(("service", *labels.tenant, labels.service), events)
        for service, durations in list(self.registry.metrics.request_durations.items()):
            yield counter_row(("durations", 0, 0, service), durations)


def report_problem(parent: socket.socket, error: Exception) -> int:
    """Log `error`, and send it to the parent as the reason why the services cannot be loaded. Return 1, the
    exit status for this process.
    """
    log.error("%s", error, exc_info=error.__cause__)
    control.send_note(parent, ("problem", str(error)[:LONGEST_PROBLEM]))
    return _FAILED


def run_program(
    main: Callable[[WorkerConfig, socket.socket, Heartbeat], int], parent_fd: str, beat_fd: str
) -> NoReturn:
    """Run a service process: read its configuration from its parent, call `main`, and exit with its result.

    `parent_fd` and `beat_fd` are command-line arguments: the inherited descriptors for the messages of
    `control` and for the heartbeat.
    """
    # Ctrl-C is for the program in the foreground. Blocked, because servers may install a handler for it.
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    parent = socket.socket(fileno=int(parent_fd))
    try:
        config, _ = control.receive_order(parent)
    except EOFError:
        os._exit(_FAILED)
    status = main(config, parent, Heartbeat(int(beat_fd)))
    process_exit.end(status)
