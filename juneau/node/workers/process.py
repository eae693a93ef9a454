"""The main module of a worker process."""

from __future__ import annotations

import asyncio
import faulthandler
import json
import logging
import os
import pdb
import signal
import socket
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

from juneau.model.cluster import ClusterView
from juneau.model.ids import ServiceSpec, Vip
from juneau.model.packet_event_counter import Counts
from juneau.model.time_slices import paced_by_count
from juneau.netstack.observer import Direction
from juneau.netstack.types import Buffer, Link, Micros, Path
from juneau.node.base import log_levels, python_gc_tuning
from juneau.node.base.step_failure_handling import contain_exits
from juneau.node.observe import connections
from juneau.node.stacks import Stacks
from juneau.node.workers import messages, sandbox
from juneau.node.workers.messages import WorkerConfig
from juneau.node.workers.output_log import StdoutLogger
from juneau.node.workers.pod_paths import PodPaths
from juneau.node.workers.service_options import Shard, why_one_worker
from juneau.node.workers.view_replica import ViewReplica
from juneau.packetplane import ReturnPath
from juneau.packetplane.io.dispatcher import Dispatcher
from juneau.packetplane.io.reader import WorkerTapReader
from juneau.packetplane.io.sender import TapSender
from juneau.packetplane.io.tap import ReceivedTap
from juneau.services import secret_files
from juneau.services.framework import VirtualService
from juneau.services.load import LoadError, load_package
from juneau.services.runtime.asyncio_servers import ServiceLoop, ServiceSocket
from juneau.services.runtime.registry import Registry
from juneau.services.runtime.service_host import ServiceError, ServiceHost, check

log = logging.getLogger(__name__)

_ANSWER_BYTES: Final = messages.MOST_BYTES // 2
"""A longer response is sent in several messages."""
_UNSENT_PACKETS: Final = 4 << 20
"""Bytes of captured packets that may wait for the node daemon."""
_FAILED: Final = 1
_LONGEST_PROBLEM: Final = 1_000


class _RemoteMaps:
    """Requests address assignments from the node daemon, which logs those that it refuses."""

    def __init__(self, tell: Callable[..., None]) -> None:
        self._tell = tell
        self.is_ending = False
        """The addresses stay for the next process."""

    def add_vip(self, vip: Vip, /) -> None:
        self._ask("assign", vip=messages.vip_to_json(vip))

    def remove_vip(self, vip: Vip, /) -> None:
        self._ask("unassign", vip=messages.vip_to_json(vip))

    def bind_service(self, spec: ServiceSpec, /) -> None:
        self._ask("assign", port=messages.spec_to_json(spec))

    def unbind_service(self, spec: ServiceSpec, /) -> None:
        self._ask("unassign", port=messages.spec_to_json(spec))

    def _ask(self, what: str, **address: object) -> None:
        if not self.is_ending:
            self._tell(what, **address)


class WorkerProcess:
    """Services of one package, with their stacks."""

    def __init__(
        self,
        config: WorkerConfig,
        services: list[VirtualService],
        channel: asyncio.StreamWriter,
    ) -> None:
        """`channel`: to the node daemon."""
        loop, settings = asyncio.get_running_loop(), config.settings
        tap = ReceivedTap(config.tap_fds)
        self._channel = channel
        self._counters: Counter[str] = Counts()
        self._missed: Counter[int] = Counter()
        """Packets that were left out of the captures and not reported yet, by ifindex."""
        self._count = 0
        self._sender = TapSender(settings, self._counters, tap.fds[0])
        self.stacks = Stacks(loop, lambda: Link(**config.link), self._sender.send, lambda vpc_id, ip: None)
        self._maps = _RemoteMaps(self._tell)
        self.registry = Registry(self._maps, self.stacks.get)
        shard = Shard() if why_one_worker(services) else config.shard
        self.host = ServiceHost(
            self.registry,
            services,
            link_local=dict(config.link_local),
            serves_vpc=shard.has,
            read_secret=secret_files.read,
        )
        self.host.on_settled = self._report
        self.replica = ViewReplica(self.host, self.stacks, self._followed)
        dispatcher = Dispatcher(
            self.stacks.find,
            self._counters,
            vnet_header=settings.offload,
            quick_us=settings.quick_us,
            turn_us=settings.turn_us,
        )
        self._paths = PodPaths(
            dispatcher, lambda: self.view, lambda ifindex: self._tell("barrier", ifindex=ifindex)
        )
        self._reader = WorkerTapReader(tap, dispatcher, settings, self._counters, lambda tap: None)  # type: ignore[arg-type]
        self._tell("services", names=[service.name for service in services])

    def _followed(self, count: int) -> None:
        self._count = count
        self._report()

    def _report(self) -> None:
        """Report to the daemon how many changes the services have applied, once their servers are open."""
        if not self.host.is_starting:
            self._tell("followed", count=self._count)

    def _tell(self, what: str, **values: object) -> None:
        self._send(messages.packed_json({"what": what} | values))

    def _send(self, packed: bytes) -> None:
        """After the daemon has exited, asyncio would ignore a write, but uvloop raises RuntimeError."""
        if not self._channel.is_closing():
            self._channel.write(packed)

    @property
    def view(self) -> ClusterView:
        return self.replica.view

    async def handle(self, message: tuple[Any, ...]) -> None:
        match message:
            # Read the TAP only after this message. Until then BPF may drop our replies, because during a
            # worker's outage its addresses point to the daemon.
            case ("serve",):
                self._reader.start(asyncio.get_running_loop())
            case "pod", ifindex, pod:
                self._paths.identify(ifindex, pod)
            case "barrier", ifindex:
                self._paths.release(ifindex)
            case "gone", ifindex:
                if (path := self._paths.remove(ifindex)) is not None:
                    self._sender.forget([path])
                    self.stacks.path_removed(path)
            case "observe", is_wanted:
                observer = self._see if is_wanted else None
                if not is_wanted:
                    self._missed.clear()
                self.stacks.on_new = lambda stack: stack.observe(observer)
                for _, stack in self.stacks:
                    stack.observe(observer)
            case "ask", number, what:
                await self._answer(number, what)
            case kind, change:
                self.replica.add(kind, change)

    async def close(self) -> None:
        """Reset all connections. The next process takes over the addresses."""
        self._maps.is_ending = True
        await self.host.close()
        await self.registry.close()
        await asyncio.sleep(0)  # the stacks send their last RSTs and FINs in this loop iteration
        self.stacks.close()

    # Diagnostics

    def _see(
        self, direction: Direction, pieces: tuple[Buffer, ...], path: Path, now: Micros, reason: str | None
    ) -> None:
        """Send a packet to the captures in the node daemon."""
        ifindex = path.ifindex if isinstance(path, ReturnPath) else 0
        if self._channel.transport.get_write_buffer_size() > _UNSENT_PACKETS:
            self._counters["capture.lost"] += 1
            self._missed[ifindex] += 1
            return
        self._tell_missed()
        packed = messages.packed_packet(
            b"".join(pieces), ifindex, now, reason or "", is_outgoing=direction == "out"
        )
        self._send(packed)

    def _tell_missed(self) -> tuple[()]:
        """Report how many packets the captures have lost. As a response, this has no rows."""
        while self._missed:
            ifindex, count = self._missed.popitem()
            self._tell("missed", ifindex=ifindex, count=count)
        return ()

    async def _answer(self, number: int, what: str) -> None:
        """Respond in chunks: neither process should be busy for long."""
        piece: list[object] = []
        size = 0
        found = self._answers()[what]()
        async for row in found if isinstance(found, AsyncIterator) else paced_by_count(found):
            length = len(json.dumps(row))
            if length > _ANSWER_BYTES:
                continue  # the daemon would refuse it
            if size + length > _ANSWER_BYTES:
                self._tell("answer", number=number, rows=piece)
                piece, size = [], 0
            piece.append(row)
            size += length
        self._tell("answer", number=number, rows=piece)
        self._tell("answer", number=number, rows=None)

    def _answers(self) -> Mapping[str, Callable[[], Any]]:
        node: Any = self
        return {
            "status": lambda: [row._asdict() for row in self.host.status()],
            "counters": self._counter_rows,
            "captured": self._tell_missed,
            "conns": lambda: connections.established(node),
            "oldest": lambda: connections.oldest(node),
            "open": lambda: connections.open_counts(node),
            "listeners": lambda: connections.listeners(node),
            "remnants": lambda: connections.remnants(node),
        }

    def _counter_rows(self) -> Iterator[tuple[str, int, int, str, dict[str, int]]]:
        """Yield source, VPC, Subnet, service, and counters."""
        yield "plane", 0, 0, "", dict(self._counters)
        for vpc_id, stack in self.stacks:
            yield "stack", vpc_id, 0, "", stack.stack.counters.snapshot()
        for labels, events in self.registry.metrics.snapshot().items():
            yield "service", *labels.tenant, labels.service, events


class _Heartbeat:
    """Shows the node daemon that the event loop is running."""

    def __init__(self, fd: int) -> None:
        self._fd, self._armed_at = fd, 0.0

    async def run(self, changed: Callable[[], bool]) -> None:
        """Send heartbeats until `changed` returns True."""
        while not changed():
            self.beat()
            await asyncio.sleep(messages.BEAT_S)

    def beat(self) -> None:
        self._write(messages.BEAT)
        if (now := time.monotonic()) - self._armed_at >= messages.BLOCKED_S:
            self._armed_at = now
            # A thread in C writes the dump, also if Python code never lets other threads run.
            faulthandler.dump_traceback_later(2 * messages.BLOCKED_S)

    def pause(self) -> None:
        """A debugger stops the event loop."""
        faulthandler.cancel_dump_traceback_later()
        self._armed_at = 0.0
        self._write(messages.PAUSED)

    def _write(self, byte: bytes) -> None:
        with suppress(BlockingIOError):  # the daemon is busy: there are bytes for it already
            os.write(self._fd, byte)


def _debug_with(beat: _Heartbeat) -> None:
    """Make `breakpoint()` stop without being taken for a blocked event loop."""

    class Debugger(pdb.Pdb):
        def interaction(self, *args: Any, **kwargs: Any) -> None:
            beat.pause()
            super().interaction(*args, **kwargs)

    def stop(*_: Any, **options: Any) -> None:
        Debugger(stdout=sys.__stdout__, **options).set_trace(sys._getframe(1))

    if "PYTHONBREAKPOINT" not in os.environ:
        sys.breakpointhook = stop


def _changes_of(config: WorkerConfig) -> Callable[[], bool]:
    """Return a function that returns whether a source file of the services has changed.

    Call it before they are loaded: a file may be saved again meanwhile.
    """
    roots = tuple(f"{directory}{os.sep}" for directory in config.sandbox.sources)
    named = {str(reference.source) for reference in config.package.references if reference.source}

    def times() -> dict[str, int]:
        files = named | {str(getattr(module, "__file__", "")) for module in list(sys.modules.values())}
        found = {}
        for file in files:
            if file.startswith(roots):
                with suppress(OSError):  # an editor is just replacing it
                    found[file] = os.stat(file).st_mtime_ns
        return found

    began, known = time.time_ns(), times()

    def changed() -> bool:
        now = times()
        is_changed = any(
            at != known[file] if file in known else began < at <= time.time_ns() for file, at in now.items()
        )
        known.update(now)  # modules may be loaded later
        return is_changed

    return changed


async def _main(
    config: WorkerConfig,
    services: list[VirtualService],
    channel: socket.socket,
    beat: _Heartbeat,
    changed: Callable[[], bool],
) -> None:
    contain_exits(asyncio.get_running_loop())
    reader, writer = await asyncio.open_unix_connection(sock=channel)
    process = WorkerProcess(config, services, writer)

    async def follow() -> None:
        async for message in messages.read_all(reader):
            if message == ("stop",):
                return
            await process.handle(message)

    with python_gc_tuning.rare_collections():
        jobs = follow(), process.replica.run(), python_gc_tuning.trim_regularly(), beat.run(changed)
        tasks = [asyncio.create_task(each) for each in jobs]
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in tasks[:-1]:
            task.cancel()
        for task in done:
            task.result()  # raises what ended it
        await process.close()


def _new_loop() -> asyncio.AbstractEventLoop:
    import uvloop

    class Loop(ServiceLoop, uvloop.Loop):  # type: ignore[misc]
        pass

    return Loop()


def main(channel_fd: str, beat_fd: str) -> int:
    # Ctrl-C is for the program in the foreground. Blocked, because servers may install a handler for it.
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    channel, beat = socket.socket(fileno=int(channel_fd)), _Heartbeat(int(beat_fd))
    try:
        config = messages.read_config(channel)
    except EOFError:
        return _FAILED
    form = f"%(asctime)s %(levelname)s [{config.name}] %(name)s: %(message)s"
    log_levels.configure(form)
    sandbox.enter(config.sandbox)
    _debug_with(beat)
    socket.socket = ServiceSocket  # type: ignore[misc]
    sys.stdout = StdoutLogger()
    changed = _changes_of(config) if config.reload else lambda: False
    try:
        services = load_package(config.package)
        check(services)
        if config.shard.number and (why := why_one_worker(services)):
            raise ServiceError(f"{why} (remove the package from serviceWorkers)")
    except (LoadError, ServiceError) as error:
        log.error("%s", error, exc_info=error.__cause__)
        channel.sendall(messages.packed_json({"what": "problem", "text": str(error)[:_LONGEST_PROBLEM]}))
        if not config.reload:
            return _FAILED
        while not changed():  # the developer is about to correct it
            beat.beat()
            time.sleep(messages.BEAT_S)
        return 0
    with asyncio.Runner(loop_factory=_new_loop) as runner:
        runner.run(_main(config, services, channel, beat, changed))
    return 0


if __name__ == "__main__":
    status = main(*sys.argv[1:])
    logging.shutdown()
    os._exit(status)  # threads of services must not delay the next process
