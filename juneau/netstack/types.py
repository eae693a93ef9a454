"""Types that the stack shares with its callers.

Time is integer microseconds, passed in as `now`; addresses are 32-bit integers in host order.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass
from enum import Enum
from typing import Final, NamedTuple, Protocol, TypeAlias

Micros: TypeAlias = int
MILLISECOND: Final[Micros] = 1_000
SECOND: Final[Micros] = 1_000_000

Buffer: TypeAlias = bytes | memoryview
COPY_BYTES: Final = 512
"""Up to this size, a copy of a part of a packet is cheaper than a view."""
Path: TypeAlias = Hashable
"""Identifies where a packet came from, such as a Pod's interface, so that the answer can be sent there.
The stack only stores and compares paths."""

new_tuple: Final = tuple.__new__
"""`new_tuple(Endpoint, (ip, port))` takes half the time of `Endpoint(ip, port)`, which is Python code."""


class Rng(Protocol):
    """A source of random numbers, such as `random.Random` or `random.SystemRandom`."""

    def getrandbits(self, k: int, /) -> int: ...


class Endpoint(NamedTuple):
    ip: int
    port: int

    def __str__(self) -> str:
        return f"{format_ip(self.ip)}:{self.port}"


class FourTuple(NamedTuple):
    """Identifies a connection within one stack."""

    local_ip: int
    local_port: int
    remote_ip: int
    remote_port: int


@dataclass(frozen=True, slots=True)
class Link:
    """Capabilities of the link that carries a stack's packets. Without offload, the stack does the work.

    A *superframe* is one packet of up to 64 KiB that the link cuts into several, as with TSO and GSO.
    """

    mtu: int = 1450
    """Largest IPv4 packet, bytes. TCP's MSS and UDP's limit follow from it."""
    checksum_offload: bool = False
    """The link completes L4 checksums of packets whose `csum_start` is not 0."""
    tso: bool = False
    """The link cuts TCP superframes into segments of `gso_size` bytes. Needs `checksum_offload`."""
    gso_max_size: int = 65_535
    """Largest IPv4 packet handed to a `tso` link, bytes."""
    uso: bool = False
    """The link cuts UDP superframes into datagrams of `gso_size` bytes, as UDP_SEGMENT does.
    Needs `checksum_offload`."""


class TxPacket(NamedTuple):
    """One IPv4 packet to send.

    `header`: the IPv4 header, with a complete checksum, and the L4 header.
    `payload`: immutable bytes or views of them, so they stay valid as long as the packet is kept.
    `gso_size`: 0, or for a superframe the payload bytes of each segment that the link must cut it into.
    `csum_start`: 0 if the L4 checksum is complete. Otherwise its field holds the pseudo-header sum, and the
    link must sum the packet from byte `csum_start` and write the checksum to `csum_start + csum_offset`.
    """

    path: Path
    header: bytes
    payload: tuple[Buffer, ...] = ()
    gso_size: int = 0
    csum_start: int = 0
    csum_offset: int = 0

    def to_bytes(self) -> bytes:
        """Return the packet in one piece. An incomplete checksum stays incomplete."""
        return b"".join((self.header, *self.payload))


class CloseReason(Enum):
    """Why a connection ended."""

    NORMAL = "normal"
    RESET = "reset"
    """The peer sent RST."""
    REFUSED = "refused"
    """The peer answered our SYN with RST."""
    TIMEOUT = "timeout"
    """The peer stopped answering retransmissions or keepalive probes, or the user timeout passed."""
    UNREACHABLE = "unreachable"
    ABORTED = "aborted"
    """This side ended the connection with `abort`, or because its address was removed."""
    QUOTA = "quota"
    """`Limits.send_queue_bytes`: the application wrote far more than the peer acknowledged."""


class Misuse(Exception):
    """The caller made an error."""


class Refused(Exception):
    """The stack refused a valid call, mostly because of a limit. `reason` is a name such as `udp.too_big`."""

    def __init__(self, reason: str, message: str = "") -> None:
        super().__init__(message or reason)
        self.reason = reason


class Malformed(ValueError):
    """Received data is invalid: the value `got` of `field` is outside `low`..`high`.

    The message is formatted only when printed, to keep dropping packets cheap.
    """

    def __init__(self, field: str, got: int, *, low: int | None = None, high: int | None = None) -> None:
        super().__init__(field, got, low, high)
        self.field, self.got, self.low, self.high = field, got, low, high

    def __str__(self) -> str:
        low = "" if self.low is None else self.low
        high = "" if self.high is None else self.high
        return f"{self.field}: got {self.got}, allowed {low}..{high}"


def format_ip(ip: int) -> str:
    return ".".join(map(str, ip.to_bytes(4, "big")))


def parse_ip(text: str) -> int:
    """Parse an address such as "10.0.0.1". Raises Misuse for any other notation."""
    parts = text.split(".")
    if len(parts) != 4 or not all(
        p.isascii() and p.isdigit() and len(p) <= 3 and int(p) < 256 for p in parts
    ):
        raise Misuse(f"{text!r} is not an IPv4 address (four numbers 0..255 with dots)")
    return int.from_bytes(bytes(map(int, parts)), "big")
