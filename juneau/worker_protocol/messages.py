"""What the node daemon and a process of services send each other on their channel.

Each message is JSON, after four bytes with its length. There are two exceptions. A captured packet is binary.
And the process of the built-in services, which is always of the daemon's release and gets every kind of
object, is sent pickles.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from ipaddress import IPv4Network
from struct import Struct
from typing import Any, Final, Literal, NamedTuple, TypeAlias, cast

from juneau.model.cluster import CLUSTER_DOMAIN, EndpointSlice, Item, Pod, RouteTable, Service, Subnet, Vpc
from juneau.model.ids import ServiceSpec, Vip
from juneau.model.pod_identity import PodIdentity, RevokedPod
from juneau.model.tenant_trust import Tenancy
from juneau.worker_protocol import codec
from juneau.worker_protocol.codec import Vocabulary

log = logging.getLogger(__name__)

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
KINDS: Final = {kind.__name__: kind for kind in (Vpc, Subnet, Service, EndpointSlice, RouteTable, Pod)}
"""The kinds of objects that a worker gets. `ClusterView.uses` needs the RouteTables, and `nameservers` the
EndpointSlices of the cluster DNS.
"""
_PACKET_MARK: Final = b"P"
_MOST_PACKET_BYTES: Final = 70_000
_LENGTH: Final = Struct("!I")


class ViewFields(NamedTuple):
    """The members of a `ClusterView` besides its objects."""

    tenancy: Tenancy
    namespaces: frozenset[str] = frozenset()
    node: str = ""
    service_cidr: IPv4Network | None = None
    only_used: bool = False
    domain: str = CLUSTER_DOMAIN


Change: TypeAlias = (
    # Begin a new ClusterView. "items" and "synced" follow.
    tuple[Literal["view"], ViewFields]
    # Some of the objects of the new view.
    | tuple[Literal["items"], Sequence[Item]]
    # The new view is complete.
    | tuple[Literal["synced"]]
    # An object was created or changed.
    | tuple[Literal["put"], Item]
    # An object was deleted.
    | tuple[Literal["remove"], Item]
    # New values of the view's fields with these names.
    | tuple[Literal["namespaces"], frozenset[str]]
    | tuple[Literal["tenancy"], Tenancy]
    # Takes the place of a change that only a later release knows, because it counts for "followed" too.
    | tuple[Literal["unknown"]]
)
"""A message from the daemon that updates the worker's replica of the view."""
_CHANGES: Final = Vocabulary(
    {
        "view": {"view": ViewFields},
        "items": {"items": list[Any]},
        "synced": {},
        "put": {"item": Any},
        "remove": {"item": Any},
        "namespaces": {"names": frozenset[str]},
        "tenancy": {"tenancy": Tenancy},
    }
)

Command: TypeAlias = (
    tuple[Literal["change"], Change]
    # Begin to read packets from the TAP.
    | tuple[Literal["serve"]]
    # Stop or resume writing to BPF maps. Only the process of the built-in services gets these two.
    | tuple[Literal["freeze", "thaw"]]
    # The identity of the Pod behind the interface with this ifindex, or None if it is unknown.
    | tuple[Literal["pod"], int, PodIdentity | None]
    # The Pod's interface with this ifindex was removed.
    | tuple[Literal["gone"], int]
    # The echo of the worker's report "barrier", with the same ifindex.
    | tuple[Literal["barrier"], int]
    # Whether to send the daemon a copy of each packet, for a capture.
    | tuple[Literal["observe"], bool]
    # A diagnostic request: its number, its name, such as "status", and its arguments.
    | tuple[Literal["ask"], int, str, tuple[object, ...]]
    # Reply with "pong".
    | tuple[Literal["ping"]]
)
"""A message from the daemon to a worker."""
_COMMANDS: Final = Vocabulary(
    {
        "change": {"change": Any},
        "serve": {},
        "pod": {"ifindex": int, "pod": PodIdentity | None},
        "revoked": {"ifindex": int, "pod": RevokedPod},
        "gone": {"ifindex": int},
        "barrier": {"ifindex": int},
        "observe": {"is_wanted": bool},
        "ask": {"number": int, "what": str, "arguments": tuple[Any, ...]},
        "ping": {},
    }
)

Report: TypeAlias = (
    # The names of the services that the worker has loaded.
    tuple[Literal["services"], list[str]]
    # `DeclaredService.checksums` of each of them, by its name. It comes first, but not from a sandbox.
    | tuple[Literal["declaration"], dict[str, dict[str, int]]]
    # The worker requests (True) or releases (False) a virtual address or a port. The daemon chooses the TAP.
    | tuple[Literal["vip"], Vip, bool]
    | tuple[Literal["port"], ServiceSpec, bool]
    # How many changes the worker has applied so far.
    | tuple[Literal["followed"], int]
    # A service is starting, has started or has failed in a VPC. `ServiceStarts.update` explains the fields.
    | tuple[Literal["start"], int, int, str | None, Sequence[tuple[int, int]]]
    # Some rows of the response to the "ask" with this number, or None after the last row. The number
    # `LAST_COUNTERS` belongs to no request.
    | tuple[Literal["answer"], int, list[Any] | None]
    # A packet has come from an unknown interface with this ifindex. The daemon echoes this message, and the
    # echo tells the worker that it has read every earlier "pod" message.
    | tuple[Literal["barrier"], int]
    # An ifindex, and how many of that interface's packets the worker has left out of a capture.
    | tuple[Literal["missed"], int, int]
    | tuple[Literal["pong"]]
)
"""A message from a worker to the daemon."""
REPORTS: Final = Vocabulary(
    {
        "services": {"names": list[str]},
        "declaration": {"checksums": dict[str, dict[str, int]]},
        "vip": {"address": Vip, "is_wanted": bool},
        "port": {"port": ServiceSpec, "is_wanted": bool},
        "followed": {"changes": int},
        "start": {
            "service_id": int,
            "vpc_id": int,
            "error": str | None,
            "other_ports": list[tuple[int, int]],
        },
        "answer": {"number": int, "rows": list[Any] | None},
        "barrier": {"ifindex": int},
        "missed": {"ifindex": int, "packets": int},
        "pong": {},
    }
)
LAST_COUNTERS: Final = 0
"""The number under which a process that exits sends its counters, although the daemon has not asked."""


class TooLong(Exception):
    """The worker sent a message that is too long."""


# From the daemon


def is_for_workers(item: Item) -> bool:
    if isinstance(item, EndpointSlice):
        return item.namespace == "kube-system"
    return type(item).__name__ in KINDS


def packed(command: Command) -> bytes:
    """Return a command for a worker. Its objects must pass `is_for_workers`."""
    message: tuple[Any, ...] = command
    match command:
        case "change", ("items", items):
            message = "change", _CHANGES.to_json(("items", list(map(_with_kind, items))))
        case "change", ("put" | "remove" as verb, item):
            message = "change", _CHANGES.to_json((verb, _with_kind(item)))
        case "change", change:
            message = "change", _CHANGES.to_json(change)
        case "pod", ifindex, RevokedPod() as pod:
            message = "revoked", ifindex, pod
    return framed(json.dumps(_COMMANDS.to_json(message)).encode())


def _with_kind(item: object) -> dict[str, object]:
    return {type(item).__name__: item}


def unpacked(body: bytes) -> Command | None:
    """Return the command in a message from the daemon, or None if only a later release knows it."""
    match _COMMANDS.from_json(json.loads(body)):
        case "change", raw:
            return "change", _change_of(raw)
        case "revoked", ifindex, pod:
            return "pod", ifindex, pod
        case command:
            return cast(Command | None, command)


def _change_of(raw: object) -> Change:
    match _CHANGES.from_json(raw):
        case "items", items:
            return "items", [item for item in map(_item_of, items) if item is not None]
        case "put" | "remove" as verb, with_kind:
            item = _item_of(with_kind)
            return cast(Change, ("unknown",) if item is None else (verb, item))
        case change:
            return cast(Change, change or ("unknown",))


def _item_of(with_kind: dict[str, object]) -> Item | None:
    for name in with_kind.keys() & KINDS.keys():
        try:
            return cast(Item, codec.from_json(KINDS[name], with_kind[name]))
        except ValueError as error:  # such as the protocol of a port
            log.warning("a %s is left out, because only a later juneau understands it: %s", name, error)
    return None


async def read_all(
    reader: asyncio.StreamReader, unpack: Callable[[bytes], Command | None] = unpacked
) -> AsyncIterator[Command]:
    """Yield messages from the node daemon until it hangs up."""
    with suppress(EOFError, ConnectionError):
        while True:
            (size,) = _LENGTH.unpack(await reader.readexactly(_LENGTH.size))
            command = unpack(await reader.readexactly(size))
            if command is not None:
                yield command


# From a worker


def packed_report(report: Report) -> bytes:
    return framed(json.dumps(REPORTS.to_json(report)).encode())


def packed_packet(packet: bytes, ifindex: int, now: int, reason: str, *, is_outgoing: bool) -> bytes:
    return framed(PACKET.pack(_PACKET_MARK, is_outgoing, ifindex, now) + reason.encode() + b"\0" + packet)


def framed(body: bytes) -> bytes:
    return _LENGTH.pack(len(body)) + body


async def read(reader: asyncio.StreamReader) -> bytes:
    """Return the next message of a worker, still packed. Raises EOFError if the worker has closed the
    channel, and TooLong if the message exceeds the size limit.
    """
    (size,) = _LENGTH.unpack(await reader.readexactly(_LENGTH.size))
    if size <= _MOST_PACKET_BYTES:
        body = await reader.readexactly(size)
        if size <= MOST_BYTES or is_packet(body):
            return body
    raise TooLong(f"{size} bytes, allowed {MOST_BYTES}, or {_MOST_PACKET_BYTES} for a captured packet")


def is_packet(body: bytes) -> bool:
    return body[:1] == _PACKET_MARK
