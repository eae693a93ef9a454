"""NTP packets (RFC 5905 section 7.3). Times are nanoseconds since 1970."""

from __future__ import annotations

from enum import IntEnum
from struct import Struct
from typing import Final, NamedTuple

SECOND: Final = 10**9
SIZE: Final = 48
VERSION: Final = 4
UNSYNCHRONISED: Final = 3
"""Leap indicator of a server whose clock is not synchronised."""
MAX_STRATUM: Final = 15
MAX_DISPERSION: Final = 16 * SECOND
PRECISION: Final = -20
"""The precision of our clock in seconds, as a power of two. It is about 1 µs."""

_PACKET: Final = Struct("!BBbbII4sQQQQ")
_FROM_1900: Final = 2_208_988_800
_ERA: Final = 2**32


class Mode(IntEnum):
    UNDEFINED = 0
    CLIENT = 3
    SERVER = 4


class Packet(NamedTuple):
    """An NTP packet. Root delay and dispersion are in nanoseconds, and the last four fields are NTP
    timestamps.
    """

    leap: int
    version: int
    mode: int
    stratum: int
    poll: int = 0
    precision: int = PRECISION
    root_delay: int = 0
    root_dispersion: int = 0
    reference_id: bytes = bytes(4)
    reference: int = 0
    originate: int = 0
    receive: int = 0
    transmit: int = 0

    def encode(self) -> bytes:
        flags = self.leap << 6 | self.version << 3 | self.mode
        delay = _short(self.root_delay)
        dispersion = _short(self.root_dispersion)
        return _PACKET.pack(flags, *self[3:6], delay, dispersion, *self[8:])


def parse(data: bytes) -> Packet | None:
    """Return the packet without extension fields and MAC, or None if it is too short."""
    if len(data) < SIZE:
        return None
    flags, stratum, poll, precision, delay, dispersion, *rest = _PACKET.unpack_from(data)
    delay = delay * SECOND >> 16
    dispersion = dispersion * SECOND >> 16
    return Packet(flags >> 6, flags >> 3 & 7, flags & 7, stratum, poll, precision, delay, dispersion, *rest)


def _short(ns: int) -> int:
    """Convert nanoseconds to the NTP short format, rounded up. It has 16 bits each for seconds and their
    fraction.
    """
    return min(-(-(ns << 16) // SECOND), _ERA - 1)


def to_timestamp(ns: int) -> int:
    seconds, rest = divmod(ns, SECOND)
    return (seconds + _FROM_1900) % _ERA << 32 | (rest << 32) // SECOND


def from_timestamp(timestamp: int) -> int:
    """Convert an NTP timestamp to nanoseconds since 1970, as a time between 1970 and 2106."""
    return ((timestamp >> 32) - _FROM_1900) % _ERA * SECOND + ((timestamp % _ERA) * SECOND >> 32)
