"""The process that runs the service of `juneau serve --local`.

It reports to its parent, the command, in lines of JSON over a socket pair, and gets the listening sockets
over the same pair. It exits when the parent closes its end.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import select
import socket
import struct
import sys
import threading
import time
from contextlib import suppress
from ipaddress import IPv4Address
from pathlib import Path
from typing import Final, NamedTuple

from juneau.base import forced_collections, last_data, log_levels
from juneau.base.asyncio_helpers import first_of, until
from juneau.linux.libc import raise_file_limit
from juneau.model.ids import Protocol, ServiceSpec, VirtualAddr
from juneau.netstack.aio import monotonic_us
from juneau.netstack.aio.last_data import wait_for_readers
from juneau.netstack.capture import Capture
from juneau.netstack.observer import Observer
from juneau.serve_local import added_hosts, sandbox_warnings, task_socket
from juneau.serve_local.node import LocalNode, Loop
from juneau.serve_local.relay import KernelSocket, Relay, listen
from juneau.serve_local.sandbox_warnings import SandboxWarnings
from juneau.services import LoadError, ServiceError, VirtualService, draining, secret_files
from juneau.services.framework import USE_ASYNCIO
from juneau.services.limits import GRACE_S, STOP_GRACE_S
from juneau.services.packages import packages
from juneau.supervision import drain
from juneau.worker import members, reload
from juneau.worker.host import life_cycle, standalone
from juneau.worker.host.programs import StartStopProgram
from juneau.worker.load import ServiceReference, load_package
from juneau.worker.process import task_list
from juneau.worker.servers import own_log, process_exit
from juneau.worker.servers.process import prepare
from juneau.worker.servers.task_exits import contain_exits
from juneau.worker.setting_flags import vpc_settings

log = logging.getLogger(__name__)

VPC: Final = "serve"
PORT: Final = struct.Struct("!BH")
"""The format of the parent's message that accompanies a listening socket: the service's protocol and port.

A message of zeros without a socket means that a new worker has taken over, and this one should drain.
"""
DELIVER: Final = PORT.pack(0, 1)
"""The parent's message that the command of --exec has ended. The worker answers "moving" each second, until
the service has read the command's data ("done"), or has stopped reading it ("stalled").
"""
_START_S: Final = 40.0
_POLL_S: Final = 0.1
_COMMAND_S: Final = 2.0
"""The seconds that the worker blocks for its parent to send the listening socket for a port that the service
opens after its start.
"""
_OPEN_FILES: Final = 10_240
"""The limit of open files to ask for. macOS's default of 256 is below the connection limit of a service."""


class Config(NamedTuple):
    reference: ServiceReference
    reload: bool
    offload: bool
    state: str
    """The service's state directory."""
    readable: tuple[str, ...] = ()
    """The paths of --allow-read, which the service may read without a warning about a node's sandbox."""
    capture_fd: int | None = None
    """The descriptor of the capture file, which has its header already, or None if nothing is captured."""
    settings: tuple[str, ...] = ()
    """The service's settings, each in the form FIELD=VALUE."""
    secret: str = ""
    """The directory with the service's Secret, or "" if it has none."""
    hosts: tuple[tuple[str, str], ...] = ()
    """Pairs of a host name and the address that lookups return for it."""
    trial_s: float = 0
    """How long the service must run without a failure before it gets the ports."""
    tasks_fd: int | None = None
    """The descriptor of the listening socket for `juneau tasks`, or None if there is none."""


class _Worker(standalone.NoMaps):
    """Runs the service in this process.

    It takes the place of a node's BPF maps, so that it is told of each port that the service opens or closes.
    """

    _relay: Relay
    _node: LocalNode
    _service: VirtualService

    def __init__(self, config: Config, channel: socket.socket) -> None:
        self._config = config
        self._channel = channel
        [package] = packages([config.reference], installed=False)
        directory = config.reference.directory
        directories = [directory] if directory else []
        self._package = package
        self._sources = reload.Sources(directories, package.references)
        readable = [Path(each) for each in (*config.readable, config.secret) if each]
        self._warnings = SandboxWarnings(directories, readable, Path(config.state))
        if config.reload:
            sys.dont_write_bytecode = True  # a .pyc misses an edit of the same size in the same second
        self._ip = IPv4Address(0)
        self._offered: set[int] = set()
        """The TCP ports that were offered to servers that take any free port.

        If a server binds one after the service's start, this process listens locally itself, and does not
        report the port to its parent.
        """
        self._transient: set[VirtualAddr] = set()
        self._reported: list[tuple[Protocol, int]] = []
        self._is_replaced = asyncio.Event()

    def run(self) -> None:
        name = self._config.reference.name
        runner = asyncio.Runner(loop_factory=Loop)  # never closed: that would wait for the service's threads
        self._warnings.install()
        sandbox_warnings.log.addFilter(added_hosts.warning_filter(self._config.hosts))
        try:
            [service] = load_package(self._package, configures_log=True)
            runner.run(self._serve(service))
        except (LoadError, ServiceError, SystemExit) as error:
            self._tell("problem", f"load {name}: {error!r}" if isinstance(error, SystemExit) else str(error))
            self._sources.add_failed(error)
            runner.run(first_of(self._watch_sources(), self._next_message()))

    def _tell(self, *message: object) -> None:
        with suppress(ConnectionError):
            self._channel.sendall(json.dumps(message).encode() + b"\n")

    async def _next_message(self) -> tuple[bytes, list[int]]:
        loop = asyncio.get_running_loop()
        readable = asyncio.Event()
        loop.add_reader(self._channel, readable.set)
        try:
            while not self._peek(0)[1]:  # `bind_service` may have taken it
                readable.clear()
                await readable.wait()
            return socket.recv_fds(self._channel, PORT.size, 1)[:2]
        except ConnectionError:
            return b"", []
        finally:
            loop.remove_reader(self._channel)

    def _peek(self, seconds: float) -> tuple[bool, bool]:
        """Wait up to `seconds` for a message from the parent process, and leave it unread.

        Return whether the message has a socket, and whether there is a message at all. EOF counts as a
        message.
        """
        poll = select.poll()
        poll.register(self._channel, select.POLLIN)
        if not poll.poll(1000 * seconds):
            return False, False
        with suppress(ConnectionError):
            return any(self._channel.recv(1, socket.MSG_PEEK)), True
        return False, True

    def _add_socket(self, data: bytes, fds: list[int]) -> None:
        proto, port = PORT.unpack(data)
        os.set_inheritable(fds[0], False)
        self._relay.add(KernelSocket(fileno=fds[0]), VirtualAddr(self._ip, port, Protocol(proto)))

    def _offer_port(self) -> int:
        """Return a port that is free on this machine too: the service may tell its number to a client."""
        with listen(Protocol.TCP, 0) as sock:
            port = int(sock.getsockname()[1])
            self._offered.add(port)
            return port

    def bind_service(self, spec: ServiceSpec, /) -> None:
        """Start to relay a port that the service has just bound, and block until it is open on this machine,
        because the service may tell its number to a client.

        Ports that are bound during the service's start are left for later, and then reported to the parent
        together.
        """
        if not self._reported or spec.addr in self._relay.sockets:
            return
        if spec.addr.proto is Protocol.TCP and spec.addr.port in self._offered:
            self._relay.add(listen(Protocol.TCP, spec.addr.port), spec.addr)
            self._transient.add(spec.addr)
            return
        self._report_ports()
        while spec.addr not in self._relay.sockets and self._peek(_COMMAND_S)[0]:
            self._add_socket(*socket.recv_fds(self._channel, PORT.size, 1)[:2])

    def unbind_service(self, spec: ServiceSpec, /) -> None:
        self._offered.discard(spec.addr.port)
        if spec.addr in self._transient:
            self._transient.remove(spec.addr)
            self._relay.remove(spec.addr)

    def _report_ports(self) -> None:
        ports = [(each.proto, each.port) for each in self._node.addresses() if each not in self._transient]
        if ports and ports != self._reported:
            self._reported = ports
            self._tell("ports", self._service.name, ports, dict(members.claim_of(self._service).pod_env))

    def _secret_directory(self, key: str) -> Path:
        if not self._config.secret:
            secret_files.missing(key)
        return Path(self._config.secret)

    async def _serve(self, service: VirtualService) -> None:
        contain_exits(asyncio.get_running_loop())
        settings = vpc_settings(service, self._config.settings)
        node = LocalNode(
            [service],
            offload=self._config.offload,
            maps=self,
            offer_port=self._offer_port,
            read_secret=lambda key: secret_files.read(key, self._secret_directory(key)),
            secret_path=lambda key: secret_files.locate(key, self._secret_directory(key)),
            drain_event=draining.OF_PROCESS,
        )
        fd = self._config.capture_fd
        if fd is not None:
            node.stacks.on_new = lambda stack: stack.observe(_capture(fd))
        relay = Relay(node.add_vpc(VPC, settings=settings))
        self._node = node
        self._service = service
        self._relay = relay
        try:
            # The sources are watched from the beginning, as an edit may correct a start that hangs.
            with forced_collections.enabled():
                await first_of(
                    self._start(node, service),
                    self._watch_sources(),
                    self._follow(relay),
                    self._answer_tasks(node),
                    self._warnings.watch_loop(),
                )
        finally:
            await node.close()  # first, or handlers would log resets by their clients
            await relay.close()

    async def _start(self, node: LocalNode, service: VirtualService) -> None:
        life_cycle.log.addFilter(_has_traceback)
        watchdog = threading.Timer(_START_S, self._give_up)
        watchdog.daemon = True
        watchdog.start()
        try:
            await node.start(self._config.trial_s)
        finally:
            watchdog.cancel()
        life_cycle.log.removeFilter(_has_traceback)
        addresses = node.addresses()
        if not addresses:
            raise ServiceError(f"{service.name} opens no port in VPC {VPC} (see --setting, and applies_to)")
        self._ip = addresses[0].ip
        while not self._reported:
            await asyncio.sleep(_POLL_S)  # a program may open several servers, one after the other
            self._report_ports()
        await asyncio.Event().wait()

    def _give_up(self) -> None:
        """Tell the parent process that the service has not started within 40 seconds. A timer's thread calls
        this.

        It happens only if the event loop is blocked, because the node has a shorter deadline of its own.
        """
        self._tell(
            "problem", f"start {self._service.name}: it has not started in {_START_S:.0f} s ({USE_ASYNCIO})"
        )

    async def _watch_sources(self) -> None:
        while True:
            await asyncio.sleep(3 * _POLL_S)
            if self._config.reload and self._sources.changed():
                self._tell("outdated")
                await asyncio.Event().wait()  # the next process watches from here on

    async def _answer_tasks(self, node: LocalNode) -> None:
        """Answer `juneau tasks` until this process drains. Its successor has the same socket."""
        if self._config.tasks_fd is not None:
            with KernelSocket(fileno=self._config.tasks_fd) as listener:
                listener.set_inheritable(False)
                listener.setblocking(False)
                await first_of(self._accept_tasks(listener, node), self._is_replaced.wait())
        await asyncio.Event().wait()

    async def _accept_tasks(self, listener: socket.socket, node: LocalNode) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                client, _ = await loop.sock_accept(listener)
                with client:
                    rows = [row async for row in task_list.groups(node.view)]
                    answer = json.dumps({"package": self._package.name, "tasks": rows})
                    async with asyncio.timeout(task_socket.TIMEOUT_S):
                        await loop.sock_sendall(client, answer.encode())
            except OSError:  # the client has left, or the service has used up the descriptors
                await asyncio.sleep(_POLL_S)

    async def _follow(self, relay: Relay) -> None:
        while True:
            data, fds = await self._next_message()
            if not fds:
                break
            self._add_socket(data, fds)
        if data:
            await first_of((self._deliver if data == DELIVER else self._drain)(relay), self._next_message())

    async def _deliver(self, relay: Relay) -> None:
        async def wait() -> None:
            stalled = await last_data.wait_while_moving(relay.undelivered, last_data.STALL_S)
            await wait_for_readers(self._node._connections)
            self._tell("delivery", "stalled" if stalled else "done")

        async def show_life() -> None:
            while True:
                await asyncio.sleep(1)
                self._tell("delivery", "moving")

        await first_of(wait(), show_life())
        await asyncio.Event().wait()  # the parent ends this process

    async def _drain(self, relay: Relay) -> None:
        node = self._node
        self._is_replaced.set()
        node.drain_applications()
        node._on_replaced()
        with suppress(TimeoutError):
            async with asyncio.timeout(drain.DRAIN_S):
                await relay.drain(drain.DRAIN_S)
                await until(lambda: not node._accepted_work())

        connections = drain.count_unfinished(node._connection_rows())
        drain.log_end(self._service.name, drain.DRAIN_S, connections, node._accepted_work())


def _has_traceback(record: logging.LogRecord) -> bool:
    """Return whether a log record has a traceback to show.

    While the service starts, this filters out other error records, because the parent reports a failed start.
    For a `VirtualService.start`, that report is the command's whole output.
    """
    return bool(record.exc_info) and getattr(record, "juneau_program", "") != StartStopProgram.__name__


def _capture(fd: int) -> Observer:
    """Return an observer that appends each packet to the capture file `fd`.

    Each packet is a single write, because two processes share the file during a reload.
    """
    is_on = False

    def write(block: bytes) -> None:
        nonlocal is_on
        try:
            if is_on:
                os.write(fd, block)
        except OSError as error:
            is_on = False
            log.error("write the capture: %s (it ends here)", error.strerror)

    observer = Capture(write, epoch_offset=time.time_ns() // 1000 - monotonic_us()).observer(VPC)
    is_on = True
    return observer


def _exit_after(parent: int) -> None:
    """Exit if the parent was killed, even if an import or a handler blocks the main thread."""
    while os.getppid() == parent:
        time.sleep(1)
    time.sleep(GRACE_S + STOP_GRACE_S)  # the parent would have allowed that for an orderly stop
    os._exit(1)


def main(config: str, channel_fd: str, parent: str) -> None:
    threading.Thread(target=_exit_after, args=[int(parent)], daemon=True).start()
    log_levels.configure()
    own_log.separate("juneau")
    raise_file_limit(_OPEN_FILES)
    channel = socket.socket(fileno=int(channel_fd))
    channel.set_inheritable(False)
    (name, tcp, udp, *more), *rest = json.loads(config)
    settings = Config(ServiceReference(name, tuple(tcp), tuple(udp), *more), *rest)
    added_hosts.install(settings.hosts)
    prepare(settings.state)
    process_exit.end_forks_with_this_process()
    _Worker(settings, channel).run()
    process_exit.end(0)


if __name__ == "__main__":
    main(*sys.argv[1:])
