"""pcapng blocks (draft-ietf-opsawg-pcapng), as far as needed to write captures for Wireshark and to read
these captures back.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from juneau.netstack.types import Buffer, Malformed

LINKTYPE_ETHERNET: Final = 1
LINKTYPE_RAW: Final = 101
"""The link type of a capture in which each packet starts with its IP header."""

_SECTION: Final = 0x0A0D0D0A
_INTERFACE: Final = 1
_STATISTICS: Final = 5
_ENHANCED_PACKET: Final = 6
_MAGIC: Final = 0x1A2B3C4D

_OPT_END: Final = 0
_OPT_COMMENT: Final = 1
_SHB_USERAPPL: Final = 4
_IF_NAME: Final = 2
_IF_DESCRIPTION: Final = 3
_IF_TSRESOL: Final = 9
_EPB_FLAGS: Final = 2
_ISB_IFRECV: Final = 4
_ISB_IFDROP: Final = 5

MAX_BLOCK_BYTES: Final = 16 * 1024 * 1024
"""The size of the largest block that the reader accepts. Wireshark has the same limit."""

INBOUND: Final = 1
OUTBOUND: Final = 2


def section_header(application: str = "juneau") -> bytes:
    """Return the block that starts a file. The section has no length, so any number of packets can follow."""
    body = struct.pack("<IHHq", _MAGIC, 1, 0, -1)
    return _block(_SECTION, body + _options([(_SHB_USERAPPL, application.encode())]))


def interface_description(
    name: str, *, linktype: int = LINKTYPE_RAW, tsresol: int = 6, description: str = ""
) -> bytes:
    """Return the block of an interface. Interfaces are numbered from 0 in the order of their blocks.

    `tsresol` is the unit of timestamps: 6 for µs, 9 for ns.
    """
    body = struct.pack("<HHI", linktype, 0, 0)  # snap length 0: no limit
    options = [(_IF_NAME, name.encode()), (_IF_TSRESOL, bytes([tsresol]))]
    if description:
        options.append((_IF_DESCRIPTION, description.encode()))
    return _block(_INTERFACE, body + _options(options))


def enhanced_packet(
    interface: int,
    timestamp: int,
    pieces: Iterable[Buffer],
    *,
    direction: int = 0,
    comment: str | None = None,
) -> bytes:
    """Return the Enhanced Packet Block of the packet that consists of `pieces`.

    `interface` is the number of its interface block, which sets the unit of `timestamp` (the time since 1970;
    by default in µs). `direction` is INBOUND, OUTBOUND, or 0 if it is unknown.
    """
    data = b"".join(pieces)
    body = struct.pack("<IIIII", interface, timestamp >> 32, timestamp & 0xFFFF_FFFF, len(data), len(data))
    options = [(_EPB_FLAGS, struct.pack("<I", direction))] if direction else []
    if comment is not None:
        options.append((_OPT_COMMENT, comment.encode()))
    return _block(_ENHANCED_PACKET, body + _padded(data) + _options(options))


def interface_statistics(interface: int, timestamp: int, *, received: int, dropped: int) -> bytes:
    """Return the block with an interface's counts.

    `received` is the number of packets that the interface has seen. `dropped` is how many of them are missing
    from the capture, because its consumer was too slow.
    """
    body = struct.pack("<III", interface, timestamp >> 32, timestamp & 0xFFFF_FFFF)
    counts = [(_ISB_IFRECV, struct.pack("<Q", received)), (_ISB_IFDROP, struct.pack("<Q", dropped))]
    return _block(_STATISTICS, body + _options(counts))


def _padded(data: bytes) -> bytes:
    return data + bytes(-len(data) % 4)


def _options(options: list[tuple[int, bytes]]) -> bytes:
    if not options:
        return b""
    packed = (struct.pack("<HH", code, len(value)) + _padded(value) for code, value in options)
    return b"".join(packed) + struct.pack("<HH", _OPT_END, 0)


def _block(kind: int, body: bytes) -> bytes:
    total = 12 + len(body)
    return struct.pack("<II", kind, total) + body + struct.pack("<I", total)


# Reading


class BlockCutter:
    """Splits a stream of bytes into whole blocks, and counts the packets in them."""

    def __init__(self) -> None:
        self.packets = 0
        self.dropped = 0
        """Packets missing from the file, according to its statistics blocks."""
        self._rest = b""

    def feed(self, data: bytes) -> bytes:
        """Add the next bytes of the stream, and return the blocks that are now complete, concatenated.

        An incomplete block is kept for the next call. Raises Malformed for an impossible block length.
        """
        data = self._rest + data
        at = 0
        while at + 8 <= len(data):
            kind, total = struct.unpack_from("<II", data, at)
            if not 12 <= total <= MAX_BLOCK_BYTES or total % 4:
                raise Malformed("pcapng.length", total, low=12, high=MAX_BLOCK_BYTES)
            if at + total > len(data):
                break
            if kind == _ENHANCED_PACKET:
                self.packets += 1
            elif kind == _STATISTICS:
                self.dropped += _count(_read_options(data[at + 20 : at + total - 4]), _ISB_IFDROP)
            at += total
        self._rest = data[at:]
        return data[:at]


class Statistics(NamedTuple):
    interface: str
    received: int
    dropped: int


def read_statistics(data: bytes) -> Iterator[Statistics]:
    """Yield the interface's name and its received and dropped packet counts for each statistics block of the
    file `data`. Raises Malformed at a bad block.
    """
    interfaces: list[str] = []
    for kind, body in _read_blocks(data):
        if kind == _INTERFACE:
            interfaces.append(_read_interface(body))
        elif kind == _STATISTICS:
            yield _read_statistics(body, interfaces)


class Packet(NamedTuple):
    interface: str
    timestamp: int
    """The time of the packet since 1970, in the unit that its interface block sets (if_tsresol), such as µs.
    """
    data: bytes
    direction: int
    comment: str | None


def read_packets(data: bytes) -> Iterator[Packet]:
    """Yield the packets of a little-endian file with one section. Raises Malformed at the first bad block."""
    interfaces: list[str] = []
    for index, (kind, body) in enumerate(_read_blocks(data)):
        if index == 0:
            _check_section(kind, body)
        elif kind == _INTERFACE:
            interfaces.append(_read_interface(body))
        elif kind == _ENHANCED_PACKET:
            yield _read_packet(body, interfaces)


def _read_blocks(data: bytes) -> Iterator[tuple[int, bytes]]:
    at = 0
    while at < len(data):
        left = len(data) - at
        if left < 12:
            raise Malformed("pcapng.block", left, low=12)
        kind, total = struct.unpack_from("<II", data, at)
        if not 12 <= total <= min(left, MAX_BLOCK_BYTES) or total % 4:
            raise Malformed("pcapng.length", total, low=12, high=min(left, MAX_BLOCK_BYTES))
        (trailer,) = struct.unpack_from("<I", data, at + total - 4)
        if trailer != total:
            raise Malformed("pcapng.trailer", trailer, low=total, high=total)
        yield kind, data[at + 8 : at + total - 4]
        at += total


def _check_section(kind: int, body: bytes) -> None:
    if kind != _SECTION:
        raise Malformed("pcapng.section", kind, low=_SECTION, high=_SECTION)
    if len(body) < 16 or struct.unpack_from("<I", body)[0] != _MAGIC:
        raise Malformed("pcapng.byte_order", len(body))


def _read_interface(body: bytes) -> str:
    if len(body) < 8:
        raise Malformed("pcapng.interface", len(body), low=8)
    return _text(_read_options(body[8:]).get(_IF_NAME, b""))


def _name(interfaces: list[str], number: int) -> str:
    if number >= len(interfaces):
        raise Malformed("pcapng.interface_id", number, low=0, high=len(interfaces) - 1)
    return interfaces[number]


def _read_statistics(body: bytes, interfaces: list[str]) -> Statistics:
    if len(body) < 12:
        raise Malformed("pcapng.statistics", len(body), low=12)
    name = _name(interfaces, struct.unpack_from("<I", body)[0])
    options = _read_options(body[12:])
    return Statistics(name, _count(options, _ISB_IFRECV), _count(options, _ISB_IFDROP))


def _count(options: dict[int, bytes], code: int) -> int:
    return int.from_bytes(options.get(code, b"")[:8], "little")


def _read_packet(body: bytes, interfaces: list[str]) -> Packet:
    # An Enhanced Packet Block begins with five words: the interface, the two halves of the timestamp, and the
    # captured and the original length.
    if len(body) < 20:
        raise Malformed("pcapng.packet", len(body), low=20)
    number, high, low, captured, _ = struct.unpack_from("<IIIII", body)
    name = _name(interfaces, number)
    if captured > len(body) - 20:
        raise Malformed("pcapng.captured", captured, low=0, high=len(body) - 20)

    padding = -captured % 4  # the options begin at a multiple of 4 bytes
    options = _read_options(body[20 + captured + padding :])
    flags = options.get(_EPB_FLAGS, b"").ljust(4, b"\0")
    direction = flags[0] & 3
    comment = _text(options[_OPT_COMMENT]) if _OPT_COMMENT in options else None
    return Packet(name, high << 32 | low, body[20 : 20 + captured], direction, comment)


def _read_options(data: bytes) -> dict[int, bytes]:
    options: dict[int, bytes] = {}
    at = 0
    while at + 4 <= len(data):
        code, size = struct.unpack_from("<HH", data, at)
        if code == _OPT_END:
            break
        if at + 4 + size > len(data):
            raise Malformed("pcapng.option", size, low=0, high=len(data) - at - 4)
        options[code] = data[at + 4 : at + 4 + size]
        at += 4 + size + -size % 4
    return options


def _text(data: bytes) -> str:
    return data.decode(errors="replace")
