"""The main module of the process of the built-in services. See decision 0058.

It also answers at the gateways, and rejects packets without a backend: the daemon parses no packet of a Pod.
Without a daemon it serves from its last view, until another one attaches or the supervisor exits.

A return path, or path, is the handle with which the process sends packets to one Pod's interface.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import pickle
import socket
import sys
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, Final

from juneau.base import log_levels, python_gc_tuning
from juneau.base.time_slices import paced, run_paced
from juneau.linux import unix_sockets
from juneau.model.ids import Vip
from juneau.netstack.observer import Observer
from juneau.packetplane import Nic, ReturnPath
from juneau.packetplane.bpf.maps import BpfMap
from juneau.packetplane.io.sender import Sender
from juneau.packetplane.maps.callers import CallerMap
from juneau.packetplane.maps.dns_cache import SWEEP_SHARE, DnsCache
from juneau.packetplane.maps.name_grants import NameGrantMaps
from juneau.packetplane.periodic_job import BackgroundJob
from juneau.services.framework import QuestionError, VirtualService
from juneau.supervision.config import BuiltInConfig, WorkerConfig
from juneau.supervision.control import Order
from juneau.supervision.heartbeat import Heartbeat
from juneau.worker import library_logs
from juneau.worker.host.registry import Registry
from juneau.worker.host.service_checks import ServiceError, check
from juneau.worker.load import LoadError, load_package, own_services
from juneau.worker.process import sandbox, service_runner
from juneau.worker.process.recent_calls import RecentCalls
from juneau.worker.process.service_runner import ServiceRunner
from juneau.worker.servers.process import prepare
from juneau.worker_protocol.messages import Command
from juneau.worker_protocol.pod_identities import PodIdentities
from juneau.worker_protocol.worker_metrics import family_to_json

log = logging.getLogger("juneau.worker.process.built_in_process")  # __name__ is __main__

_PIECE: Final = 4096
"""The most characters in one row of a response to the daemon. A JSON text is cut into rows of this length,
because the size of a message is limited.
"""


class PodSockets:
    """The return paths to Pods, each with the packet socket that the daemon has opened."""

    def __init__(self, paths: dict[int, ReturnPath], on_removed: Callable[[ReturnPath], None]) -> None:
        """`paths` has the return paths by ifindex. This object fills it, and the code that dispatches
        received packets reads it. `on_removed` is called with each path that is removed.
        """
        self.identities = PodIdentities(paths.get)
        self._paths = paths
        self._on_removed = on_removed
        self._sockets: dict[int, socket.socket] = {}
        self._unconfirmed: set[int] = set()
        self._closing = ThreadPoolExecutor(1)
        """The thread that closes packet sockets, since that waits 10 to 30 ms for an RCU grace period."""

    def socket_of(self, ifindex: int) -> socket.socket:
        """Return a duplicate of an interface's packet socket, which the caller must close."""
        return self._sockets[ifindex].dup()

    def put(self, nic: Nic, link: socket.socket) -> None:
        """Add or replace a Pod's interface, and take ownership of its packet socket `link`. If the interface
        is unchanged, `link` is closed and the old return path stays, because connections refer to it.
        """
        self._unconfirmed.discard(nic.ifindex)
        old = self._paths.get(nic.ifindex)
        if old is not None and old.nic == nic:
            self._closing.submit(link.close)
            return
        self.remove(nic.ifindex)
        link.setblocking(False)
        self._paths[nic.ifindex] = ReturnPath(nic)
        self._sockets[nic.ifindex] = link
        self.identities.copy_to_path(nic.ifindex)

    def remove(self, ifindex: int) -> None:
        path = self._paths.pop(ifindex, None)
        if path is not None:
            self._on_removed(path)
            self._closing.submit(self._sockets.pop(ifindex).close)

    def expect_all(self) -> None:
        """Mark all paths as unconfirmed, because a new daemon is about to send them again."""
        self._unconfirmed = set(self._paths)

    def prune(self) -> None:
        """Remove the paths that the daemon has not sent again since `expect_all`."""
        while self._unconfirmed:
            ifindex = self._unconfirmed.pop()
            self.remove(ifindex)
            self.identities.set(ifindex, None)


class BuiltInProcess(ServiceRunner):
    _unpack = staticmethod(pickle.loads)

    def __init__(
        self,
        config: WorkerConfig,
        given: BuiltInConfig,
        services: list[VirtualService],
        beat: Heartbeat,
    ) -> None:
        self._bpf_maps = {spec: BpfMap(fd, spec, max_entries=size) for spec, fd, size in given.maps}
        self._dns_cache = DnsCache(self._bpf_maps, config.settings.mtu)
        self._grants = NameGrantMaps(self._bpf_maps)
        self._calls = RecentCalls(CallerMap(self._bpf_maps))
        super().__init__(config, services)
        self._beat = beat
        self._loop = asyncio.get_running_loop()
        self._pods = PodSockets(self._dispatcher.paths, self._path_removed)
        self._pods.identities.on_change = self._calls.on_pod
        self._sender.open_socket = self._pods.socket_of
        self._dispatcher.new_path = self._new_path
        self._dispatcher.receiver = self._receiver
        self._gateways: dict[str, Callable[[], None]] = {}
        """A function for each Subnet that removes its gateway from the stack. The daemon writes the map
        entries.
        """
        self.replica.on_subnets = self._update_gateways
        self._listener = socket.socket(fileno=given.listener)
        self._loop.add_reader(given.listener, self._accept)
        cache = self._dns_cache
        self._jobs = [BackgroundJob(each, SWEEP_SHARE) for each in (cache.renew_lease, cache.begin_sweep)]
        for job in self._jobs:
            job.start(self._loop)

    def _new_sender(self, config: WorkerConfig) -> Sender:
        return Sender(config.settings, self._counters, self._source_mac)

    def _new_registry(self, config: WorkerConfig) -> Registry:
        cache = self._dns_cache if config.settings.kernel_dns_cache else None
        return Registry(
            self._maps, self.stacks.get, kernel_dns_cache=cache, name_grants=self._grants, calls=self._calls
        )

    # Packets

    def _receiver(self, vpc_id: int) -> Any:
        stack = self.stacks.find(vpc_id)
        if stack is None and vpc_id in self.view.vpc_by_id:
            return self.stacks.get(vpc_id)
        return stack

    def _new_path(self, ifindex: int, subnet_id: int) -> ReturnPath | None:
        """Return the path for a packet from an unknown interface, after reading the daemon's messages.

        The daemon sends a path before it connects the interface, so that message is already waiting.
        """
        self._read_orders()
        path = self._dispatcher.paths.get(ifindex)
        return path if path is not None and path.subnet_id == subnet_id else None

    def _source_mac(self, path: ReturnPath, source: bytes) -> bytes:
        """Return the source MAC for a reply from the packed IP address `source`: that of the virtual address,
        if it is bound in the Pod's Subnet, or else the gateway's. If the Subnet is unknown, it is the MAC of
        the Pod's interface.
        """
        bound = self._maps.macs.get((path.subnet_id, source))
        if bound:
            return bound
        subnet = self.view.subnet_by_vni.get(path.subnet_id)
        return subnet.gateway_mac if subnet else path.nic.mac

    def _update_gateways(self, subnets: Collection[str] | None) -> None:
        view = self.view
        for name in {*view.subnets, *self._gateways} if subnets is None else subnets:
            subnet = view.subnets.get(name)
            remove_old = self._gateways.pop(name, None)
            if subnet is not None and subnet.vpc in view.vpcs and view.uses(subnet.vpc):
                gateway = Vip(view.tenant(subnet), subnet.gateway, subnet.gateway_mac)
                self._gateways[name] = self.registry.add_to_stack(gateway)
            if remove_old is not None:
                remove_old()

    # The daemon

    def _on_daemon_lost(self) -> None:
        super()._on_daemon_lost()
        self._set_frozen(True)
        log.warning("the node daemon has exited: the built-in services go on with its last view")

    async def handle(self, message: Command) -> None:
        match message:
            case "pod", ifindex, pod:
                self._pods.identities.set(ifindex, pod)
            case "gone", _:
                pass  # paths come and go in order on the other socket
            case ("freeze",):
                self._set_frozen(True)
            case ("thaw",):
                self._thaw()
            case _:
                await super().handle(message)

    def _set_frozen(self, is_frozen: bool) -> None:
        """Stop (True) or resume (False) writing to the BPF maps of the DNS cache and of the addresses that
        egress rules allow by domain name.
        """
        self._dns_cache.is_frozen = is_frozen
        self._grants.is_frozen = is_frozen

    def _thaw(self) -> None:
        self._read_orders()  # for the maps
        if self._dns_cache.is_frozen:
            self._set_frozen(False)
            self._dns_cache.clear()

    def _accept(self) -> None:
        with suppress(BlockingIOError):
            self.take_orders(self._listener.accept()[0])

    def obey(self, order: Order, fds: list[int]) -> None:
        match order:
            case "path", nic:
                self._pods.put(nic, socket.socket(fileno=fds[0]))
            case "no path", ifindex:
                self._pods.remove(ifindex)
            case ("prune",):
                self._pods.prune()
            case ("attach",) if len(fds) > 1:  # from a daemon that adopts this process
                os.close(self._beat.fd)
                self._beat.fd = fds[1]
                super().obey(order, fds)
            case ("maps",):  # the first message of each new owner
                self._pods.expect_all()
                for opened, fd in zip(self._bpf_maps.values(), fds, strict=True):
                    opened.close()
                    opened.fd = fd
            case _:
                super().obey(order, fds)

    async def close(self) -> None:
        self._reader.stop()  # clients retry a lost query, but not a rejected one
        for job in self._jobs:
            job.stop()
        self._dns_cache.renew_lease(0)
        await super().close()

    # Diagnostics

    def _observe(self, observer: Observer | None) -> None:
        super()._observe(observer)
        self._dispatcher.observer = observer
        self._sender.observer = observer
        self._dns_cache.set_bypass(observer is not None)

    def _answers(self) -> Mapping[str, Callable[..., Any]]:
        own = {
            "counters": self._all_counters,
            "families": self._families,
            "question": self._question,
            "flow reports": lambda: _in_pieces(self.registry.flow_reports.take()),
        }
        return {**super()._answers(), **own}  # type: ignore[dict-item]

    async def _all_counters(self) -> AsyncIterator[object]:
        if not self._dns_cache.is_frozen:
            await run_paced(self._dns_cache.report_hits())
        async for row in paced(self._counter_rows()):
            yield row

    def _families(self) -> Iterator[str]:
        collectors = self.registry.metrics.collectors.values()
        return _in_pieces([family_to_json(family) for collect in collectors for family in collect()])

    async def _question(self, query: dict[str, str]) -> AsyncIterator[str]:
        try:
            result = "", await self.host.report.ask(**query)
        except QuestionError as error:
            result = str(error), None
        async for piece in paced(_in_pieces(result)):
            yield piece


def _in_pieces(value: object) -> Iterator[str]:
    text = json.dumps(value)
    return (text[at : at + _PIECE] for at in range(0, len(text), _PIECE))


async def _main(
    config: WorkerConfig, services: list[VirtualService], parent: socket.socket, beat: Heartbeat
) -> None:
    assert config.built_in is not None
    process = BuiltInProcess(config, config.built_in, services, beat)
    process.take_orders(parent)
    await process.run(beat, unix_sockets.readable(config.built_in.supervisor))


def main(config: WorkerConfig, parent: socket.socket, beat: Heartbeat) -> int:
    import uvloop

    log_levels.configure()
    has_packages = bool(config.package.references)  # only a lab runs third-party packages here
    assert config.sandbox is not None
    sandbox.enter(config.sandbox, config.profile)
    prepare(config.sandbox.state_inside, patches_sockets=False)
    if has_packages:
        library_logs.limit_to_warnings(config.package.references)
    try:
        with python_gc_tuning.no_collections():
            services = own_services() + load_package(config.package)
        check(services)
    except (LoadError, ServiceError) as error:
        return service_runner.report_problem(parent, error)
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(_main(config, services, parent, beat))
    return 0


if __name__ == "__main__":
    service_runner.run_program(main, *sys.argv[1:])
