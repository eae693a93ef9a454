"""A node of a `ServiceNetwork`: its instances of the services, and a stack for each VPC."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from ipaddress import IPv4Address
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple

from juneau.model.cluster import ClusterView, Item, Vpc
from juneau.model.ids import ServiceSpec
from juneau.model.pod_identity import PodIdentity
from juneau.netstack.aio import AsyncStack
from juneau.netstack.aio.cpu_account import TURN_S, CpuAccount
from juneau.netstack.stack import Stack
from juneau.netstack.types import AnyIp, Misuse, TxPacket, as_ip, format_ip
from juneau.services import Readiness, Registry, VirtualService, readiness
from juneau.services.awaitables import awaitable_of
from juneau.services.metrics import Metrics
from juneau.services.tcp_handler_runner import StreamHandler
from juneau.testing.handler_checks import watch
from juneau.testing.network import Host
from juneau.testing.network.hosts.host import REAP_ROUNDS
from juneau.testing.services.sources import ServiceSource
from juneau.worker.host import standalone
from juneau.worker.host.registry import Binding
from juneau.worker.host.service_manager import ServiceManager

_BYTES_PER_TURN: Final = 32 * 1024
"""Virtual time stands still while code runs. So a VPC's turn ends when it has read this much from Pods."""


class Cluster(NamedTuple):
    """The data and callbacks that a `ServiceNetwork` gives to all its nodes, such as the services' link-local
    addresses and the function that reads secrets.
    """

    link_local: Mapping[str, IPv4Address]
    read_secret: Callable[[str], bytes]
    secret_path: Callable[[str], Path]
    paths: Mapping[str, PodPath]
    """The `PodPath` of each Pod, by the name of the Pod's host. A `PodPath` tells services which Pod has sent
    a packet.
    """
    random_of: Callable[[str], Random]
    update: Callable[[Node], None]
    """The function that makes the services of a node listen in the Subnets that enable them."""


class Node(Host):
    """A host that runs the services for its Pods. Their connections to upstream servers start here."""

    def __init__(
        self,
        *args: Any,
        cluster: Cluster,
        state_dir: Path,
        view: ClusterView,
        sources: Sequence[ServiceSource],
        **kwargs: Any,
    ) -> None:
        super().__init__(*args, **kwargs)
        self.state_dir = state_dir
        """The directory in which the node's services keep files, and which they see as `self.state_dir`. It
        survives a crash.
        """
        self.metrics = Metrics()
        """The event counters of the node's services, by Subnet and service. A service increases them through
        its method `events_of`.
        """
        self._cluster = cluster
        self._view = view
        self._sources = sources
        self._stacks: dict[str, _VpcStack] = {}
        """The node's stack for each VPC, by the name of the VPC."""
        self._emptied_vpcs: set[int] = set()
        """The ids of the VPCs whose last Pod on this node `delete_pod` has deleted."""
        self._is_running = False
        """Whether the node has instances of the services. A crash ends them."""

    def crash(self) -> None:
        boot = self.boot
        super().crash()
        if self._is_running:
            self._is_running = False
            for stack in self._stacks.values():
                boot.run(stack.close)

    def restart(self) -> None:
        self._check_restart("restart the node")
        super().restart()
        self._cluster.update(self)

    def begin_drain(self) -> None:
        """Begin a drain, as an upgrade does: set `get_draining()` for this node's services, and let
        applications end their connections. Between two runs, it takes effect when the next one begins.

        No other worker takes over, so new connections reach the same services, and nothing is cut. This also
        means that a test cannot show what a successor changes, such as which worker gets the packets for a
        port that a handler has opened. Try that in a lab. `crash` and `restart` give the node new services.
        """
        if not self._is_running:
            raise Misuse(f"begin_drain: node {self.name} is down")
        if self.network.loop.is_running():
            self.boot.run(self._services.begin_drain)
        else:
            self.boot.run(self.network.loop.call_soon, self._services.begin_drain)

    def _check_restart(self, what: str) -> None:
        for source in self._sources:
            source.check_again(what, "keep its state from before the crash")

    def _host_services(self, services: Sequence[VirtualService]) -> None:
        """Create the parts of the node that a crash loses: the registry of the addresses and ports at which
        services listen, and the `ServiceManager` that runs `services`. Drop the node's old stacks.

        Call it inside the same `new_worker()` block in which `services` were constructed.
        """
        self._stacks = {}
        self._registry = _Registry(standalone.NoMaps(), self._stack, metrics=self.metrics)
        self._services = ServiceManager(
            self._registry,
            services,
            self._view,
            link_local=self._cluster.link_local,
            serves_vpc=lambda vpc_id: vpc_id not in self._emptied_vpcs,
            read_secret=self._cluster.read_secret,
            secret_path=self._cluster.secret_path,
        )
        self._is_running = True

    def _host_new_services(self) -> None:
        for vpc in self._stacks:
            self.network.wire.detach(self._interface(vpc))
        with new_worker():
            self._host_services([source.again() for source in self._sources])

    async def _bind(self, **options: Any) -> str:
        """Let the services listen in the Subnets in which the node's view of the cluster enables them. After
        a crash, create new instances first. Return their errors as one text, or "".
        """
        if not self._is_running:
            for _ in range(REAP_ROUNDS):  # the `finally` blocks of the old tasks run first
                await asyncio.sleep(0)
        if not self._is_running:
            self._host_new_services()
        return await standalone.bind(self._services, self._view, **options)

    async def _stop(self) -> None:
        await self._services.close()
        await self._registry.close()
        for stack in self._stacks.values():
            stack.close()

    def _interface(self, vpc: str) -> str:
        """Return the name that this node's stack for a VPC has on the wire, such as "node blue"."""
        return f"{self.name} {vpc}"

    def _stack(self, vpc_id: int) -> AsyncStack:
        """Return the node's stack for a VPC, and create it if necessary.

        The wire knows VPCs by name, so a VPC gets the stack of a removed one with its name.
        """
        vpc = self._view.vpc_by_id[vpc_id].name
        if vpc not in self._stacks:
            self._stacks[vpc] = _VpcStack(self, vpc)
        return self._stacks[vpc]

    def _remove_path(self, vpc: str, path: PodPath) -> None:
        """End the connections of a deleted Pod, as a worker does when the Pod's interface is removed."""
        if self._is_running and vpc in self._stacks:
            self.boot.run(self._stacks[vpc].remove_path, path)

    def _remove(self, item: Item) -> None:
        """Remove an object, such as a VPC or a Pod, from the node's view of the cluster.

        Within a run, services learn of a deleted VPC at once, because a new VPC may get its id before they
        are next updated.
        """
        removed = self._view.remove(item)
        if not isinstance(removed, Vpc):
            return
        self._emptied_vpcs.discard(removed.vpc_id)
        if self._is_running and self.network.loop.is_running():
            self.boot.run(self._services.view_changed, {removed})


@contextlib.contextmanager
def new_worker() -> Iterator[None]:
    """Give the services that are constructed in this block a fresh `Readiness` object, as in a new worker
    process.

    They then do not inherit a reason for not being ready from earlier instances.
    """
    token = readiness.outside_scopes.set(Readiness("the package"))
    try:
        yield
    finally:
        readiness.outside_scopes.reset(token)


class PodPath(str):
    """The name of a Pod's endpoint on the wire, which a node's stack uses as the return path of that Pod's
    packets.

    As on a real node, services read from it the Pod's identity (`pod`), its Subnet, and whether it is still
    `alive`.
    """

    alive = True
    subnet_id: int
    identify: Callable[[], PodIdentity | None]

    @property
    def pod(self) -> PodIdentity | None:
        return self.identify()


class _VpcStack(AsyncStack):
    """The node's stack for one VPC, connected to the wire of this VPC."""

    def __init__(self, node: Node, vpc: str) -> None:
        network = node.network
        self._network = network
        self._node = node.name
        self._boot = node.boot
        self._paths = node._cluster.paths
        self._interface = node._interface(vpc)
        random = node._cluster.random_of(self._interface)
        stack = Stack(
            link=network.link_type,
            limits=network.limits,
            tcp=network.tcp,
            rng=random,
            secret=random.randbytes(32),
        )
        super().__init__(
            stack,
            self._to_wire,
            loop=network.loop,
            clock=lambda: network.clock.now,
            name=self._interface,
            route=format_ip,
        )
        account = CpuAccount(network.loop, network.loop.call_soon, self._work_s, node.boot.context)
        self.scheduler.use_account(account)
        network.wire.attach(self._interface, self._from_wire, vpc=vpc)

    def _work_s(self) -> float:
        """The clock of the account. It advances when a callback takes received data from the stack."""
        return -self.stack.tcp.buffered * TURN_S / _BYTES_PER_TURN

    def add_address(self, ip: AnyIp) -> None:
        super().add_address(ip)
        if self._boot.alive:
            self._network.wire.add_address(self._interface, as_ip(ip), node=self._node)

    def remove_address(self, ip: AnyIp) -> None:
        super().remove_address(ip)
        if self._boot.alive:
            self._network.wire.remove_address(self._interface, as_ip(ip))

    def _to_wire(self, packets: list[TxPacket]) -> None:
        if not self._boot.alive:
            return
        for packet in packets:
            self._network.wire.send_tx(self._interface, packet)

    def _from_wire(self, packet: bytes, source: str, csum_ok: bool) -> None:
        if self._network.stalled:  # a node's stacks stall too while its event loop is blocked
            self.loop.call_soon(self._from_wire, packet, source, csum_ok)
        elif self._boot.alive:
            self._boot.run(self._take, packet, source, csum_ok)

    def _take(self, packet: bytes, source: str, csum_ok: bool) -> None:
        self.receive(packet, self._paths.get(source, source), self.clock(), csum_ok=csum_ok)
        self.settle()


class _Registry(Registry):
    """The registry of the addresses and ports at which a node's services listen. It also tracks the task that
    handles each TCP connection.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.running: dict[asyncio.Task[Any], asyncio.StreamWriter] = {}
        """The tasks in which services are handling a TCP connection, each with the writer of that connection.
        """

    async def listen_tcp(self, spec: ServiceSpec, handle: StreamHandler, **options: Any) -> Binding:
        async def watched(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            task = asyncio.current_task()
            assert task is not None
            self.running[task] = writer
            task.add_done_callback(self.running.pop)
            watch(reader, writer)
            await awaitable_of(handle(reader, writer), "a TCP handler")

        return await super().listen_tcp(spec, watched, **options)
