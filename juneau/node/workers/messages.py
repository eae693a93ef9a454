"""What the node daemon and a worker send each other.

The daemon sends pickled objects. It never unpickles what a worker sends, which is JSON: the worker runs
third-party code.
"""

from __future__ import annotations

import asyncio
import json
import pickle
import socket
from collections.abc import AsyncIterator
from contextlib import suppress
from ipaddress import IPv4Address
from pathlib import Path
from struct import Struct
from typing import Any, Final, NamedTuple

from juneau.model.ids import Mac, Protocol, ServiceSpec, TenantId, Vip, VirtualAddr
from juneau.node.workers.service_options import Shard
from juneau.packetplane.bpf.abi import MapSpec
from juneau.packetplane.types import PlaneSettings
from juneau.services.load import ServicePackage

MOST_BYTES: Final = 32 << 10
"""Of a message from a worker. A longer one could take the daemon ten milliseconds."""
PACKET: Final = Struct("!cBIQ")
"""The header of a captured packet, which is not JSON: mark, whether it is outgoing, ifindex, time. The reason
of a drop follows, a zero byte, and the packet."""
_PACKET_MARK: Final = b"P"
_MOST_PACKET_BYTES: Final = 70_000
LONGEST_PROBLEM: Final = 1_000
_LENGTH: Final = Struct("!I")


class Sandbox(NamedTuple):
    uid: int
    """User and group id."""
    place: Path
    """A directory that the worker does not need: its own view of the file system is built there."""
    sources: tuple[Path, ...] = ()
    """The directories with the code of its services."""
    readable: tuple[Path, ...] = ()
    """Other files and directories that it may read, besides those of Python and the system."""
    memory_bytes: int = 1 << 30
    has_network: bool = True
    """False: its ordinary sockets reach nothing."""
    secret: Path | None = None
    """The directory with the Secret of its package."""
    hidden: tuple[Path, ...] = ()
    """Directories that look empty, also inside those that it may read: the Secrets of all packages."""


class BuiltInConfig(NamedTuple):
    """The file descriptors that only the process of the built-in services inherits."""

    listener: int
    """See `orphan_process_discovery`."""
    supervisor: int
    """A pidfd. The process exits with that one."""
    maps: tuple[tuple[MapSpec, int, int], ...]
    """Each with its descriptor and its size."""


class WorkerConfig(NamedTuple):
    """The first message to a new worker."""

    package: ServicePackage
    sandbox: Sandbox
    settings: PlaneSettings
    link: dict[str, Any]
    """The fields of a `Link`, which cannot be pickled when the stack is compiled."""
    tap_fds: tuple[int, ...]
    reload: bool = False
    """Ask for a successor when a source file of the services has changed."""
    shard: Shard = Shard()
    link_local: tuple[tuple[str, IPv4Address], ...] = ()
    """The link-local addresses of services, with their names."""
    built_in: BuiltInConfig | None = None

    @property
    def fds(self) -> tuple[int, ...]:
        """The file descriptors that it names."""
        if (given := self.built_in) is None:
            return self.tap_fds
        return *self.tap_fds, given.listener, given.supervisor, *(fd for _, fd, _ in given.maps)

    @property
    def name(self) -> str:
        return self.shard.worker_name(self.package.name)


class TooLong(Exception):
    """The worker sent a message that is too long."""


def packed(message: object) -> bytes:
    """Return a message to a worker."""
    return _framed(pickle.dumps(message))


def packed_json(message: object) -> bytes:
    """Return a message to the node daemon."""
    return _framed(json.dumps(message).encode())


def packed_packet(packet: bytes, ifindex: int, now: int, reason: str, *, is_outgoing: bool) -> bytes:
    return _framed(PACKET.pack(_PACKET_MARK, is_outgoing, ifindex, now) + reason.encode() + b"\0" + packet)


def _framed(body: bytes) -> bytes:
    return _LENGTH.pack(len(body)) + body


async def read(reader: asyncio.StreamReader) -> bytes:
    """Return the next message of a worker, still packed. Raises EOFError at the end."""
    (size,) = _LENGTH.unpack(await reader.readexactly(_LENGTH.size))
    if size <= _MOST_PACKET_BYTES:
        packed = await reader.readexactly(size)
        if size <= MOST_BYTES or is_packet(packed):
            return packed
    raise TooLong(f"{size} bytes, allowed {MOST_BYTES}, or {_MOST_PACKET_BYTES} for a captured packet")


def is_packet(packed: bytes) -> bool:
    return packed[:1] == _PACKET_MARK


async def read_all(reader: asyncio.StreamReader) -> AsyncIterator[Any]:
    """Yield messages from the node daemon until it exits."""
    with suppress(EOFError, ConnectionError):
        while True:
            (size,) = _LENGTH.unpack(await reader.readexactly(_LENGTH.size))
            yield pickle.loads(await reader.readexactly(size))


def read_config(channel: socket.socket) -> WorkerConfig:
    """Return the first message. Raises EOFError if the daemon has exited."""
    with channel.makefile("rb", buffering=0) as file:

        def exactly(size: int) -> bytes:
            taken = b""
            while len(taken) < size:
                if not (piece := file.read(size - len(taken))):
                    raise EOFError
                taken += piece
            return taken

        config = pickle.loads(exactly(*_LENGTH.unpack(exactly(_LENGTH.size))))
    assert isinstance(config, WorkerConfig)
    return config


# Addresses as JSON. Whatever is wrong with them raises ValueError, TypeError or KeyError.


def vip_to_json(vip: Vip) -> list[Any]:
    return [*vip.tenant, str(vip.ip), str(vip.mac)]


def vip_from_json(raw: Any) -> Vip:
    vpc_id, subnet_id, ip, mac = raw
    return Vip(TenantId(int(vpc_id), int(subnet_id)), IPv4Address(ip), Mac(str(mac)))


def spec_to_json(spec: ServiceSpec) -> list[Any]:
    return [
        spec.service_id,
        *spec.tenant,
        str(spec.addr.ip),
        spec.addr.port,
        spec.addr.proto,
        str(spec.service_mac),
    ]


def spec_from_json(raw: Any) -> ServiceSpec:
    service_id, vpc_id, subnet_id, ip, port, proto, mac = raw
    if not 1 <= port < 1 << 16 or not 0 <= service_id < 1 << 32:
        raise ValueError(f"port {port}, service {service_id}")
    at = VirtualAddr(IPv4Address(ip), int(port), Protocol(proto))
    return ServiceSpec(int(service_id), TenantId(int(vpc_id), int(subnet_id)), at, Mac(str(mac)))
