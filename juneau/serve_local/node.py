"""Runs virtual services as a node would, but within one process and without BPF.

Each VPC has two of juneau's userspace TCP/IP stacks, which exchange packets in memory: one on which the
services listen, and one that stands for the VPC's only Pod.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextvars import copy_context
from pathlib import Path
from typing import Final, NamedTuple, cast
from uuid import NAMESPACE_DNS, uuid4, uuid5

from juneau.model import addressing
from juneau.model.cluster import ClusterView, Pod, Vpc
from juneau.model.ids import VirtualAddr
from juneau.model.pod_identity import PodIdentity
from juneau.netstack.aio import AsyncStack
from juneau.netstack.aio.shared_loop import SharedLoop
from juneau.netstack.aio.transport import is_finished
from juneau.netstack.observer import complete_pieces
from juneau.netstack.tcp import TcpConnection
from juneau.netstack.types import Link, TxPacket
from juneau.serve_local import CIDR, POD, POD_ADDRESS
from juneau.services import Registry, ServiceError, VirtualService, secret_files
from juneau.services.draining import DrainEvent
from juneau.worker import members
from juneau.worker.host import standalone
from juneau.worker.host.service_manager import ServiceManager
from juneau.worker.host.vip_table import VipMaps
from juneau.worker.process import drain_cuts
from juneau.worker.process.stacks import Stacks
from juneau.worker.servers.kernel_tls import KernelTls
from juneau.worker.servers.loop import ServiceLoop
from juneau.worker.servers.open_servers import random_port

_NODE: Final = "local"
_FIRST_ID: Final = 2
"""The id of the first VPC and of its Subnet. On a cluster, 1 is the id of Vpc `default`."""


def _uid_of(vpc: str) -> str:
    """Return a uid for the Vpc with this name. It is the same in each run, so that a service finds the state
    that it has stored under the uid again after `--reload`.
    """
    return str(uuid5(NAMESPACE_DNS, f"{vpc}.{_NODE}"))


class Loop(ServiceLoop, KernelTls, asyncio.SelectorEventLoop):
    """The event loop on which a `LocalNode` runs."""


class _Interface(NamedTuple):
    """Identifies the link to one Pod: the ids of its VPC and Subnet, and the Pod's identity.

    Each packet carries it, so that the packet reaches the right VPC's stack and a service can tell which Pod
    is calling. On a real node, the packet plane's `ReturnPath` has this role.
    """

    vpc_id: int
    subnet_id: int
    pod: PodIdentity


class LocalNode:
    def __init__(
        self,
        services: Sequence[VirtualService],
        *,
        offload: bool = True,
        maps: VipMaps | None = None,
        offer_port: Callable[[], int] = random_port,
        read_secret: Callable[[str], bytes] = secret_files.missing,
        secret_path: Callable[[str], Path] = secret_files.missing,
        drain_event: DrainEvent | None = None,
    ) -> None:
        """Prepare a node for `services`. Raise ServiceError if they cannot be hosted.

        `maps` is told which ports are bound, in place of a node's BPF maps. `offer_port` chooses the port for
        a server that asks for any free one. `read_secret` returns the value of a key of the service's Secret,
        and `secret_path` its file. A drain or a stop sets `drain_event`.
        """
        self._loop = asyncio.get_running_loop()
        self._context = copy_context()
        self._claims = list(map(members.claim_of, services))
        self._interfaces: dict[int, _Interface] = {}
        link = Link(checksum_offload=offload, tso=offload)
        self.view = ClusterView()
        self.stacks: Stacks = Stacks(
            self._loop,
            lambda: link,
            lambda sent: self._send(self._pods, sent),
            lambda vpc_id, ip: None,
            shared_loop=SharedLoop(self._loop),
        )
        self._pods: Stacks = Stacks(
            self._loop,
            lambda: link,
            lambda sent: self._send(self.stacks, sent),
            lambda vpc_id, ip: self._interfaces[vpc_id],
        )
        self._registry = Registry(maps or standalone.NoMaps(), self.stacks.get)
        self._host = ServiceManager(
            self._registry,
            services,
            self.view,
            offer_port=offer_port,
            read_secret=read_secret,
            secret_path=secret_path,
            drain_event=drain_event,
        )

    def add_vpc(
        self,
        name: str,
        pod: str = POD,
        *,
        consume: bool = False,
        settings: Mapping[str, Mapping[str, object]] | None = None,
    ) -> AsyncStack:
        """Add a VPC with the Subnet 10.80.0.0/24 and one Pod, named `pod`, at 10.80.0.10. Return the Pod's
        stack.

        `consume` lets the VPC call shared Services, and `settings` is its `spec.virtualServices`.
        """
        number = _FIRST_ID + len(self._interfaces)
        ip = POD_ADDRESS
        self.view.put(Vpc(name, number, consume=consume, settings=settings or {}, uid=_uid_of(name)))
        self.view.put(standalone.subnet(name, name, number, CIDR, self._claims))
        self.view.put(Pod("default", pod, name, name, ip, addressing.pod_mac(ip), node=_NODE))
        identity = PodIdentity("default", pod, str(uuid4()), "default", _NODE)
        self._interfaces[number] = _Interface(number, number, identity)
        self.stacks.get(number).stack.answers_everywhere = True  # refuses while a service has no address
        stack = self._pods.get(number)
        stack.add_address(int(ip))
        return stack

    async def start(self, trial_s: float = 0) -> None:
        """Start the services in all VPCs. Raise ServiceError if one cannot be bound, or fails within
        `trial_s`.
        """
        errors = await standalone.bind(self._host, self.view)
        if trial_s and not errors:
            errors = await standalone.errors_within(self._host, trial_s)
        if errors:
            raise ServiceError(errors)

    def addresses(self) -> list[VirtualAddr]:
        """Return each address, port and protocol at which a service listens in any of the VPCs, once."""
        return list(dict.fromkeys(spec.addr for spec in self._registry.bound()[1]))

    def drain_applications(self) -> None:
        """Begin a drain, for services of every form."""
        self._host.begin_drain()

    def _on_replaced(self) -> None:
        self._host.on_replaced()

    def _accepted_work(self) -> list[tuple[str, int]]:
        return self._host.accepted_work()

    def _connection_rows(self) -> list[dict[str, bool]]:
        """Return a row for each TCP connection of the services, which says whether it is finished."""
        return [{"finished": is_finished(each)} for each in self._connections()]

    def _connections(self) -> list[TcpConnection]:
        return [each for _, stack in self.stacks for each in stack.stack.tcp.connections()]

    async def close(self) -> None:
        with drain_cuts.counted(self.view, self._registry, self.stacks):
            await self._host.close(has_grace=True)
        await self._registry.close()
        self.stacks.close()
        self._pods.close()

    def _send(self, to: Stacks, packets: list[TxPacket]) -> None:
        """Schedule the delivery of `packets` to the stacks `to`.

        It runs in the node's own context, so that the receiver does not inherit the sender's context
        variables.
        """
        self._loop.call_soon(_deliver, to, packets, context=self._context)


def _deliver(to: Stacks, packets: list[TxPacket]) -> None:
    """Hand the packets to their VPC's stack in `to`.

    As on a veth, GSO packets stay whole. Their checksums are computed only if a capture is running.
    """
    path = cast(_Interface, packets[0].path)
    receiver = to.find(path.vpc_id)
    if receiver is None:
        return
    now = receiver.clock()
    stack = receiver.stack
    for packet in packets:
        whole = b"".join(complete_pieces(packet)) if stack.observer else packet.to_bytes()
        receiver.receive(whole, path, now, stack.link.checksum_offload)
    receiver.settle()
