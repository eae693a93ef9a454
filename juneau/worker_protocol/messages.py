"""What the node daemon and a worker send each other.

The daemon sends a pickled `Command`. A `Report` is JSON, and the daemon checks each field: the worker runs
third-party code. Both sides are of the same release, so the messages need no version: a daemon of a new
release starts processes of its own, and a daemon adopts only those of its own supervisor.
"""

from __future__ import annotations

import asyncio
import json
import pickle
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from ipaddress import IPv4Address
from math import inf
from pathlib import Path
from struct import Struct
from typing import Any, Final, Literal, NamedTuple, TypeAlias, cast

from juneau.model.cluster import Item
from juneau.model.ids import Mac, Protocol, ServiceSpec, TenantId, Vip, VirtualAddr
from juneau.model.pod_identity import PodIdentity
from juneau.model.tenant_trust import Tenancy
from juneau.packetplane.bpf.abi import MapSpec
from juneau.packetplane.types import Nic, PlaneSettings
from juneau.services.packages import ServicePackage
from juneau.supervision import state_directories
from juneau.supervision.nameservers import Texts
from juneau.supervision.settings import Shard

MOST_BYTES: Final = 32 << 10
"""The most bytes of a JSON message from a worker. A longer one could block the daemon's event loop for ten
milliseconds. A message with a captured packet has a higher limit.
"""
PACKET: Final = Struct("!cBIQ")
"""The header of a worker's message with a captured packet. Its fields are the byte "P", which tells it from
JSON, whether the packet is outgoing, the ifindex, and the time in microseconds.

The header is followed by the reason why the packet was dropped (empty if it was not), a zero byte, and the
packet.
"""
_PACKET_MARK: Final = b"P"
_MOST_PACKET_BYTES: Final = 70_000
LONGEST_PROBLEM: Final = 1_000
_LENGTH: Final = Struct("!I")
_MOST_FD_MESSAGE_BYTES = 1 << 16
_MOST_FDS = 32

Change: TypeAlias = (
    # Begin a new ClusterView with these fields. "items" and "synced" follow.
    tuple[Literal["view"], dict[str, Any]]
    # Some of the objects of the new view.
    | tuple[Literal["items"], Sequence[Item]]
    # The new view is complete.
    | tuple[Literal["synced"], None]
    # An object was created or changed.
    | tuple[Literal["put"], Item]
    # An object was deleted.
    | tuple[Literal["remove"], Item]
    # New values of the view's fields with these names.
    | tuple[Literal["namespaces"], frozenset[str]]
    | tuple[Literal["tenancy"], Tenancy]
)
"""A message from the daemon that updates the worker's replica of the view."""
Command: TypeAlias = (
    Change
    # Begin to read packets from the TAP.
    | tuple[Literal["serve"]]
    # Tell the services that this process will exit.
    | tuple[Literal["drain"]]
    # Another process gets the new clients of the services.
    | tuple[Literal["replaced"]]
    # Stop the services, and exit.
    | tuple[Literal["stop"]]
    # Stop or resume writing to BPF maps. Only the process of the built-in services gets these two.
    | tuple[Literal["freeze", "thaw"]]
    # The identity of the Pod behind the interface with this ifindex, or None if it is unknown.
    | tuple[Literal["pod"], int, PodIdentity | None]
    # The Pod's interface with this ifindex was removed.
    | tuple[Literal["gone"], int]
    # The echo of the worker's report "barrier", with the same ifindex.
    | tuple[Literal["barrier"], int]
    # New contents for the sandbox's resolv.conf.
    | tuple[Literal["nameservers"], Texts]
    # Whether to send the daemon a copy of each packet, for a capture.
    | tuple[Literal["observe"], bool]
    # A diagnostic request: its number, its name, such as "status", and its arguments.
    | tuple[Literal["ask"], int, str, tuple[object, ...]]
)
"""A message from the daemon to a worker."""
FdCommand: TypeAlias = (
    tuple[Literal["attach", "maps", "prune"]] | tuple[Literal["path"], Nic] | tuple[Literal["no path"], int]
)
"""A message from the daemon to the process of the built-in services, on a separate socket, because asyncio's
streams cannot pass file descriptors.

"attach" passes a new daemon's channel and heartbeat pipe, "maps" the BPF maps, and "path" the packet socket
of a Pod's interface. "no path" removes the interface with this ifindex, and "prune" all interfaces that were
not sent again since "maps".
"""
Report: TypeAlias = (
    # The names of the services that the worker has loaded.
    tuple[Literal["services"], list[str]]
    # The worker requests (True) or releases (False) a virtual address or a port.
    | tuple[Literal["vip", "port"], list[Any], bool]
    # How many `Change` messages the worker has applied so far.
    | tuple[Literal["followed"], int]
    # A service is starting, has started or has failed in a VPC. `ServiceStarts.update` explains the fields.
    | tuple[Literal["start"], int, int, str | None, list[Any]]
    # Some rows of the response to the "ask" with this number, or None after the last row.
    | tuple[Literal["answer"], int, list[object] | None]
    # A packet has come from an unknown interface with this ifindex. The daemon echoes this message, and the
    # echo tells the worker that it has read every earlier "pod" message.
    | tuple[Literal["barrier"], int]
    # An ifindex, and how many of that interface's packets the worker has left out of a capture.
    | tuple[Literal["missed"], int, int]
    # Why the worker cannot run its services.
    | tuple[Literal["problem"], str]
    # A source file of the services has changed, so `--reload` should start a successor.
    | tuple[Literal["outdated"]]
    # A resource's name, the amount in use, and the limit. "exhausted" asks for a restart. See `Usage`.
    | tuple[Literal["usage", "exhausted"], str, int, int]
)
"""A message from a worker to the daemon."""


class Profile(NamedTuple):
    """How a process is started, confined and supervised. The defaults are for third-party code."""

    program: str = "juneau.worker.process.process"
    has_limits: bool = True
    """Whether the process's CPU, memory, open files and output are limited. A process with limits also ends
    when the daemon does.
    """
    reaches_node: bool = False
    """Whether the process's resolv.conf keeps the nameservers on the node's loopback, and its sandbox has the
    daemon's TLS certificate files. It is True for the built-in services.
    """
    bpf_commands: Sequence[int] = ()
    reads_default_tap: bool = False
    """Whether the process reads the node's default TAP, as that of the built-in services does. BPF also sends
    the packets for Services without a backend to that TAP, so that the process can reject them.
    """
    hung_s: float = inf
    """The seconds without a heartbeat after which the process is killed, unless the setting `kill_after_s` is
    lower. A process that is starved of CPU gets longer.

    If it is finite, a process that a signal has stopped is killed as soon as a blocked one.
    """


class Sandbox(NamedTuple):
    uid: int
    """The group id of the process. It is also its user id, unless the worker has a state directory."""
    place: Path
    """The mount point at which the sandbox's root file system is built. The worker cannot see this
    directory's original content.
    """
    sources: tuple[Path, ...] = ()
    """The directories with the code of the worker's services."""
    readable: tuple[Path, ...] = ()
    """Further files and directories that the worker may read, besides those of Python and the system."""
    memory_bytes: int = 1 << 30
    has_network: bool = True
    """Whether the worker's kernel sockets have a network. If not, it gets an empty network namespace."""
    secret: Path | None = None
    """The directory with the Secret of the worker's package, or None."""
    hidden: tuple[Path, ...] = ()
    """Directories that look empty to the worker, even inside readable ones: the Secrets and the state of all
    packages.
    """
    state: Path | None = None
    """The persistent state directory of the worker's package, or None."""
    state_user: int = 0
    """The user id that the process gets instead of `uid` if it has a state directory. Its group id stays
    `uid`, because nftables recognises workers by their group.
    """
    tmp_bytes: int = 0
    """The disk space in bytes for the worker's temporary files. With 0, or for the built-in services, they
    are in a small tmpfs instead.
    """
    netns: Path | None = None
    """The path of the network namespace for the worker's kernel sockets, or None for the daemon's."""
    cluster_dns: IPv4Address | None = None
    """The nameserver that the operator has named for workers, or None."""

    @property
    def state_inside(self) -> Path | None:
        """The path of the state directory inside the sandbox, or None if there is none."""
        return None if self.state is None else state_directories.INSIDE


class BuiltInConfig(NamedTuple):
    """The file descriptors that only the process of the built-in services inherits."""

    listener: int
    """The Unix socket on which later daemons reach the process. See `orphan_process_discovery`."""
    supervisor: int
    """A pidfd of the supervisor: the parent process that restarts a crashed daemon, or the daemon itself if
    it has no such parent. The process of the built-in services exits when the supervisor does.
    """
    maps: tuple[tuple[MapSpec, int, int], ...]
    """The BPF maps that the process may use, each as its spec, its descriptor and its maximum number of
    entries.
    """


class WorkerConfig(NamedTuple):
    """The first message to a new worker."""

    package: ServicePackage
    sandbox: Sandbox
    settings: PlaneSettings
    link: dict[str, Any]
    """The keyword arguments for `Link`, which tells the worker's TCP/IP stacks the MTU and the offloads of
    the TAP. A `Link` itself cannot be pickled when the stack's code is compiled.
    """
    tap_fds: tuple[int, ...]
    reload: bool = False
    """Whether the process asks for a successor when a source file of its services has changed."""
    shard: Shard = Shard()
    link_local: tuple[tuple[str, IPv4Address], ...] = ()
    """The link-local addresses that the operator allows, as pairs of service name and address."""
    profile: Profile = Profile()
    built_in: BuiltInConfig | None = None
    exports_metrics: bool = False
    """Whether the operator lets the package's own metrics appear at the node's `/metrics`."""
    reloads_on_secret: bool = False
    """Whether the daemon starts a successor when the package's Secret has changed."""

    @property
    def fds(self) -> tuple[int, ...]:
        """All file descriptors that this configuration names, and that the process must inherit."""
        given = self.built_in
        if given is None:
            return self.tap_fds
        return *self.tap_fds, given.listener, given.supervisor, *(fd for _, fd, _ in given.maps)

    @property
    def name(self) -> str:
        return self.shard.worker_name(self.package.name)


class TooLong(Exception):
    """The worker sent a message that is too long."""


def packed(message: Command | WorkerConfig) -> bytes:
    return _framed(pickle.dumps(message))


def packed_json(message: Report) -> bytes:
    return _framed(json.dumps(message).encode())


def packed_packet(packet: bytes, ifindex: int, now: int, reason: str, *, is_outgoing: bool) -> bytes:
    return _framed(PACKET.pack(_PACKET_MARK, is_outgoing, ifindex, now) + reason.encode() + b"\0" + packet)


def _framed(body: bytes) -> bytes:
    return _LENGTH.pack(len(body)) + body


async def read(reader: asyncio.StreamReader) -> bytes:
    """Return the next message of a worker, still packed. Raises EOFError if the worker has closed the
    channel, and TooLong if the message exceeds the size limit.
    """
    (size,) = _LENGTH.unpack(await reader.readexactly(_LENGTH.size))
    if size <= _MOST_PACKET_BYTES:
        packed = await reader.readexactly(size)
        if size <= MOST_BYTES or is_packet(packed):
            return packed
    raise TooLong(f"{size} bytes, allowed {MOST_BYTES}, or {_MOST_PACKET_BYTES} for a captured packet")


def is_packet(packed: bytes) -> bool:
    return packed[:1] == _PACKET_MARK


async def read_all(reader: asyncio.StreamReader) -> AsyncIterator[Command]:
    """Yield messages from the node daemon until it exits."""
    with suppress(EOFError, ConnectionError):
        while True:
            (size,) = _LENGTH.unpack(await reader.readexactly(_LENGTH.size))
            yield pickle.loads(await reader.readexactly(size))


def read_config(channel: socket.socket) -> WorkerConfig:
    """Wait for the daemon's first message, the worker's configuration, and return it. Raises EOFError if the
    daemon has exited.
    """

    def exactly(size: int) -> bytes:
        taken = channel.recv(size, socket.MSG_WAITALL)
        if len(taken) < size:
            raise EOFError
        return taken

    (size,) = _LENGTH.unpack(exactly(_LENGTH.size))
    return cast(WorkerConfig, pickle.loads(exactly(size)))


def send_fds(channel: socket.socket, message: FdCommand, fds: Sequence[int] = ()) -> None:
    """Send a message together with file descriptors. Raises OSError."""
    socket.send_fds(channel, [pickle.dumps(message)], fds)


def receive_fds(channel: socket.socket) -> tuple[FdCommand, list[int]]:
    """Return the next message and the file descriptors that came with it.

    Raises BlockingIOError if no message is waiting, and EOFError if the daemon has exited.
    """
    try:
        data, fds, _, _ = socket.recv_fds(channel, _MOST_FD_MESSAGE_BYTES, _MOST_FDS)
    except ConnectionError:
        raise EOFError from None
    if not data:
        raise EOFError
    return pickle.loads(data), fds


# Addresses as JSON. Whatever is wrong with them raises ValueError, TypeError or KeyError.


def vip_to_json(vip: Vip) -> list[Any]:
    return [*vip.tenant, int(vip.ip), str(vip.mac)]


def vip_from_json(raw: Any) -> Vip:
    vpc_id, subnet_id, ip, mac = raw
    return Vip(TenantId(int(vpc_id), int(subnet_id)), IPv4Address(ip), Mac(str(mac)))


def spec_to_json(spec: ServiceSpec) -> list[Any]:
    at = spec.addr
    return [spec.service_id, *spec.tenant, int(at.ip), at.port, at.proto, str(spec.service_mac)]


def spec_from_json(raw: Any) -> ServiceSpec:
    service_id, vpc_id, subnet_id, ip, port, proto, mac = raw
    if not 1 <= port < 1 << 16 or not 0 <= service_id < 1 << 32:
        raise ValueError(f"port {port}, service {service_id}")
    at = VirtualAddr(IPv4Address(ip), int(port), Protocol(proto))
    return ServiceSpec(int(service_id), TenantId(int(vpc_id), int(subnet_id)), at, Mac(str(mac)))
