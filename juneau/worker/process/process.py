"""The main module of a worker process, which runs the services of a third-party package for the node daemon.

A return path (`ReturnPath`) is the handle with which the worker sends packets to one Pod's interface.
"""

from __future__ import annotations

import asyncio
import codecs
import faulthandler
import io
import logging
import os
import pdb
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from ipaddress import IPv4Address
from typing import TYPE_CHECKING, Any, Final

from juneau.base import forced_collections, log_levels, package_env, python_gc_tuning
from juneau.base.asyncio_helpers import first_of
from juneau.model.cluster import ClusterView
from juneau.model.ids import Mac
from juneau.model.pod_identity import PodIdentity
from juneau.netstack.tcp.states import CLOSE_WAIT, ESTABLISHED
from juneau.packetplane import Nic, ReturnPath
from juneau.packetplane.io.dispatcher import Dispatcher
from juneau.packetplane.io.sender import Sender, TapSender
from juneau.services.framework import STATE_VARIABLE, VirtualService
from juneau.supervision import control, nameservers
from juneau.supervision.config import WorkerConfig
from juneau.supervision.heartbeat import BEAT_S, Heartbeat
from juneau.supervision.memory_limit import MemoryLimit
from juneau.supervision.settings import why_one_worker
from juneau.worker import reload
from juneau.worker.host.service_checks import ServiceError, check
from juneau.worker.load import LoadError, load_package
from juneau.worker.members import declaration_of
from juneau.worker.process import forks, sandbox, service_runner
from juneau.worker.process.resource_monitor import ResourceMonitor, measure
from juneau.worker.process.service_runner import ServiceRunner
from juneau.worker.servers import apps, own_log, unscoped_sockets, vpc_threads
from juneau.worker.servers.loop import new_loop
from juneau.worker.servers.process import prepare
from juneau.worker.servers.uvicorn_internals.check import log_missing_protections
from juneau.worker_protocol.messages import Command
from juneau.worker_protocol.pod_identities import PodIdentities
from juneau.worker_protocol.worker_metrics import Resource

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

log = logging.getLogger(__spec__.name)
_printed = logging.getLogger("print")
_LONGEST: Final = 8_000
"""The number of characters from which an unfinished line of stdout is logged without waiting for its end."""
MOST_DEFERRED_BYTES: Final = 256 << 10
"""The most bytes of frames from one Pod interface that are held back until the daemon has said which Pod is
behind it. Further frames are dropped, and counted as `rx.unknown_nic`.
"""


class StdoutLogger(io.BufferedIOBase):
    """The binary buffer behind `sys.stdout`. It turns each printed line into a log record, with a time and
    the name of the package.
    """

    name = "<stdout>"

    def __init__(self) -> None:
        _printed.setLevel(logging.INFO)  # whatever the level of other records
        self._decode = codecs.getincrementaldecoder("utf-8")("backslashreplace").decode
        self._unfinished = ""

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return sys.__stdout__.fileno()  # type: ignore[union-attr]

    def close(self) -> None:
        """Do nothing. A program that wraps the buffer anew drops the old wrapper, which would close it."""

    def write(self, data: ReadableBuffer, /) -> int:
        data = bytes(data)
        *lines, self._unfinished = (self._unfinished + self._decode(data)).split("\n")
        if len(self._unfinished) > _LONGEST:
            lines = [*lines, self._unfinished]
            self._unfinished = ""
        for line in lines:
            _printed.info("%s", line)
        return len(data)


class PodPaths:
    """The return paths to Pods, each with the Pod's identity.

    The daemon sends an identity before it connects the interface, but a busy worker may read its TAP first.
    So frames of an unknown interface wait until the worker has read all that the daemon sent before.
    """

    def __init__(
        self, dispatcher: Dispatcher, view: Callable[[], ClusterView], ask_barrier: Callable[[int], None]
    ) -> None:
        """`ask_barrier(ifindex)` asks the daemon to echo a marker behind all messages that it has sent so
        far. Call `release` when that marker arrives.
        """
        self._dispatcher = dispatcher
        self._view = view
        self._ask_barrier = ask_barrier
        self._paths = dispatcher.paths
        self._identities = PodIdentities(self._paths.get)
        self._deferred: dict[int, list[bytes]] = {}
        self._deferred_bytes: dict[int, int] = {}
        self._releasing: int | None = None
        self._unconfirmed: set[int] = set()
        dispatcher.new_path = self._new_path
        dispatcher.defer = self._defer

    def identify(self, ifindex: int, pod: PodIdentity | None) -> None:
        self._unconfirmed.discard(ifindex)
        self._identities.set(ifindex, pod)
        self.release(ifindex)

    def release(self, ifindex: int) -> None:
        """Deliver the frames that wait for an interface, even if the daemon has not said which Pod is behind
        it.

        They are processed before this returns.
        """
        self._deferred_bytes.pop(ifindex, None)
        frames = self._deferred.pop(ifindex, [])[::-1]
        self._releasing = ifindex
        while frames:
            self._dispatcher.read_one(frames.pop)
        self._releasing = None

    def release_all(self) -> None:
        for ifindex in list(self._deferred):
            self.release(ifindex)

    def expect_all(self) -> None:
        """Mark all identities as unconfirmed, because a new daemon is about to send them again."""
        self._unconfirmed = set(self._identities.by_ifindex)

    def prune(self) -> Iterator[ReturnPath]:
        """Forget the Pods that were deleted while no daemon could say so, and yield their paths."""
        while self._unconfirmed:
            ifindex = self._unconfirmed.pop()
            self._identities.set(ifindex, None)
            if path := self.remove(ifindex):
                yield path

    def remove(self, ifindex: int) -> ReturnPath | None:
        return self._paths.pop(ifindex, None)

    def _must_wait(self, ifindex: int) -> bool:
        return ifindex not in self._identities.by_ifindex and ifindex != self._releasing

    def _new_path(self, ifindex: int, subnet_id: int) -> ReturnPath | None:
        """Create and return the return path to a Pod that has sent its first packet. BPF has verified its
        source.

        Return None if its Subnet or Vpc is unknown, or the frame must wait for the Pod's identity.
        """
        view = self._view()
        subnet = view.subnet_by_vni.get(subnet_id)
        if subnet is None or subnet.vpc not in view.vpcs or self._must_wait(ifindex):
            return None
        nic = Nic(ifindex, str(ifindex), view.tenant(subnet), IPv4Address(0), Mac(bytes(6)))
        path = ReturnPath(nic)
        self._paths[ifindex] = path
        self._identities.copy_to_path(ifindex)
        return path

    def _defer(self, ifindex: int, frame: bytes) -> bool:
        size = self._deferred_bytes.get(ifindex, 0) + len(frame)
        if not self._must_wait(ifindex) or size > MOST_DEFERRED_BYTES:
            return False
        if ifindex not in self._deferred:
            self._ask_barrier(ifindex)
        self._deferred.setdefault(ifindex, []).append(frame)
        self._deferred_bytes[ifindex] = size
        return True


class WorkerProcess(ServiceRunner):
    """The runner of third-party services. It writes its replies to its TAP, where BPF checks them."""

    def __init__(self, config: WorkerConfig, services: list[VirtualService]) -> None:
        super().__init__(config, services)
        self._paths = PodPaths(
            self._dispatcher, lambda: self.view, lambda ifindex: self._tell(("barrier", ifindex))
        )
        self.replica.on_view = self._find_cluster_dns
        self._heartbeat: Heartbeat | None = None

    def _collect_garbage(self) -> None:
        forced_collections.request()

    def _on_start_deadline(self) -> None:
        if self._heartbeat is not None:
            self._heartbeat.beat()  # tells the parent how long the start may block

    def _tune_collections(self) -> AbstractContextManager[None]:
        return python_gc_tuning.ordinary_collections()

    async def monitor_resources(self, memory: MemoryLimit) -> None:
        confinement = self._config.sandbox
        # Linux limits the threads of a user, and the workers of a package with a state directory have one.
        workers_of_user = self._config.shard.of if confinement and confinement.state_user else 1
        monitor = ResourceMonitor(
            partial(measure, memory), self._note, workers_of_user, self._count_connections
        )
        limited = [each for each in Resource if confinement or each is not Resource.THREADS]
        await first_of(monitor.run(limited), memory.follow_threads())

    def _note(self, note: control.Note) -> None:
        for parent in self._parents:
            control.send_note(parent, note)

    def own_descriptors(self) -> list[int]:
        """Return those of the TAP, and of the sockets to the parent and the daemon."""
        links = [*self._parents, *([self._channel.get_extra_info("socket")] if self._channel else [])]
        return [*self._config.tap_fds, *(link.fileno() for link in links if link is not None)]

    def allow_blocking_starts(self, beat: Heartbeat) -> None:
        """Let a lifespan block, as when it loads a model, while that delays no client of another service."""
        loop = asyncio.get_running_loop()

        def time_to_start_s() -> float | None:
            deadline = self.host.report.start_deadline()
            if deadline is None or (self._reads_tap and self.registry.bindings()):
                return None
            return deadline - loop.time()

        beat.time_to_start_s = time_to_start_s
        self._heartbeat = beat

    def _count_connections(self) -> int:
        """Count the TCP connections that no service has closed yet."""
        states = (conn.state for _, stack in self.stacks for conn in stack.stack.tcp.connections())
        return sum(state in (ESTABLISHED, CLOSE_WAIT) for state in states)

    def _find_cluster_dns(self, view: ClusterView) -> None:
        if self._config.sandbox is None:
            return  # the process has the resolv.conf of its parent
        is_in_lab = self._config.sandbox.netns is not None
        nameservers.COPY.set_cluster_dns(nameservers.cluster_dns(view, is_in_lab=is_in_lab))

    def _new_sender(self, config: WorkerConfig) -> Sender:
        return TapSender(config.settings, self._counters, config.tap_fds[0])

    async def handle(self, message: Command) -> None:
        match message:
            case "pod", ifindex, pod:
                self._paths.identify(ifindex, pod)
            case "barrier", ifindex:
                self._paths.release(ifindex)
            case "gone", ifindex:
                path = self._paths.remove(ifindex)
                if path is not None:
                    self._path_removed(path)
            case "change", ("synced",):  # the daemon knows all its Pods by now
                for path in self._paths.prune():
                    self._path_removed(path)
                self._paths.release_all()  # an earlier daemon may have owed the echo of a barrier
                await super().handle(message)
            case _:
                await super().handle(message)

    def _on_attached(self) -> None:
        self._paths.expect_all()

    def watch_sources(self, changed: Callable[[], bool]) -> None:
        """Poll `changed`, and ask the parent for a replacement process once it reports a changed source file.
        This process serves until the replacement does.
        """
        if changed():
            self._note(("outdated",))
        else:
            asyncio.get_running_loop().call_later(BEAT_S, self.watch_sources, changed)


def _debug_with(beat: Heartbeat) -> None:
    """Make `breakpoint()` pause the heartbeats, so that the parent does not kill the worker as blocked. Do
    nothing if PYTHONBREAKPOINT is set.

    In a detached lab and on a cluster, the debugger would read EOF and raise BdbQuit. There `breakpoint()`
    only logs a warning.
    """

    class Debugger(pdb.Pdb):
        def interaction(self, *args: Any, **kwargs: Any) -> None:
            beat.pause()
            super().interaction(*args, **kwargs)

    def stop(*_: Any, **options: Any) -> None:
        Debugger(stdout=sys.__stdout__, **options).set_trace(sys._getframe(1))

    def skip(*_: Any, **__: Any) -> None:
        caller = sys._getframe(1)
        where = f"{caller.f_code.co_filename}:{caller.f_lineno}"
        log.warning("breakpoint() at %s is skipped: no terminal (debug with `juneau serve`)", where)

    if "PYTHONBREAKPOINT" not in os.environ:
        reads_dev_null = os.fstat(0).st_rdev == os.stat(os.devnull).st_rdev
        sys.breakpointhook = skip if reads_dev_null else stop


def _start_processes_by_spawn() -> None:
    """Keep `multiprocessing` from using a fork server, its default from Python 3.14.

    That server needs a Unix socket, which the sandbox refuses.
    """
    if sys.version_info >= (3, 14):
        import multiprocessing

        multiprocessing.set_start_method("spawn")


def _unblock_sigint() -> None:
    """Let a service interrupt its child processes, which would inherit that SIGINT is blocked."""
    if os.isatty(0):
        return  # the debugger needs the terminal's process group, all of which gets Ctrl-C

    os.setpgid(0, 0)
    signal.signal(signal.SIGINT, lambda *_: None)  # unlike SIG_IGN, a handler ends at `exec`
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})


def main(config: WorkerConfig, parent: socket.socket, beat: Heartbeat) -> int:
    form = f"%(asctime)s %(levelname)s [{config.name}] %(name)s: %(message)s"
    log_levels.configure(form)
    if config.sandbox is None:
        sandbox.restrict()
    else:
        sandbox.enter(config.sandbox, config.profile)
    memory = MemoryLimit(config.memory_bytes, sandbox.PROCESSES)
    memory.install()
    package_env.set_variables(config.package.name)
    log_levels.set_levels()
    faulthandler.enable()
    _start_processes_by_spawn()
    _unblock_sigint()
    _debug_with(beat)
    prepare(config.sandbox.state_inside if config.sandbox else os.environ.get(STATE_VARIABLE))
    own_log.separate("juneau", _printed.name)  # a handler of the package that writes to stdout would recurse
    sys.stdout = io.TextIOWrapper(StdoutLogger(), "utf-8", "backslashreplace", write_through=True)
    references = config.package.references
    directories = (
        config.sandbox.sources
        if config.sandbox
        else [each.directory for each in references if each.directory]
    )
    sources = reload.Sources(directories, references)
    python_gc_tuning.freeze_own_objects()
    try:
        services = load_package(config.package, configures_log=True)
        check(services)
        why = why_one_worker(services) if config.shard.number else ""
        if why:
            raise ServiceError(f"{why} (give the package one worker)")
        checksums = (
            None if config.sandbox else {each.name: declaration_of(each).checksums() for each in services}
        )
    except (LoadError, ServiceError) as error:
        status = service_runner.report_problem(parent, error)
        if not config.reload:
            return status
        sources.add_failed(error)
        while not sources.changed():  # the developer is about to correct it
            beat.beat()
            time.sleep(BEAT_S)
        return 0
    if apps.will_use_uvicorn(services):
        log_missing_protections()

    async def serve() -> None:
        process = WorkerProcess(config, services)
        process.checksums = checksums
        process.take_orders(parent)
        forks.separate_from_loop(process.own_descriptors)
        unscoped_sockets.watch(process.host.on_sent_to_node)
        if config.reload:
            process.watch_sources(sources.changed)
        process.allow_blocking_starts(beat)
        beat.reports_task_switches = True
        await process.run(beat, process.monitor_resources(memory))
        await vpc_threads.wait_until_ended()  # as asyncio waits for its default executor

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(serve())
    return 0


if __name__ == "__main__":
    service_runner.run_program(main, *sys.argv[1:])
