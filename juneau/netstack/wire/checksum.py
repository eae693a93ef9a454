"""The Internet checksum (RFC 1071), computed modulo 0xffff.

The interpreter is fastest if it treats the data as one large integer. Compiled code adds the bytes in a loop,
which takes a sixth of that time.

A sum is a one's complement number 0..0xffff; it is 0 only if all bytes are zero. The sum of adjacent
pieces is `fold` of the total of their sums, if every piece but the last has an even length.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from juneau.netstack.mypyc_attr import i64
from juneau.netstack.types import Buffer
from juneau.netstack.wire.compiled_header_reader import IS_COMPILED

_WIDTHS: Final = [(1_536 << step, (1 << (1_536 << step)) - 1) for step in range(9)]
_HALVINGS: Final = [_WIDTHS[:count][::-1] for count in range(10)]
"""The steps by which `ones_sum` repeatedly halves a large number: pairs of a width in bits and its mask,
widest first. The index is the bit length of the data's size in bytes, minus 8.

Adding the two halves of a number keeps its remainder modulo 0xffff, and is faster than dividing.
"""


def fold(total: int) -> int:
    """Reduce a total of sums to 0..0xffff."""
    return total % 0xFFFF or (0xFFFF if total else 0)


def ones_sum(data: Buffer) -> int:
    if IS_COMPILED:
        return _sum_by_bytes(data if type(data) is bytes else bytes(data))

    total = int.from_bytes(data, "big")
    size = len(data)
    if 512 <= size < 131_072:
        for width, mask in _HALVINGS[size.bit_length() - 8]:
            total = (total >> width) + (total & mask)
    if size & 1:
        total <<= 8
    return total % 0xFFFF or (0xFFFF if total else 0)  # this is `fold`, without the cost of a call


def _sum_by_bytes(data: bytes) -> int:
    """Return `ones_sum`, computed in machine integers."""
    last: i64 = len(data) - 1
    high: i64 = 0
    low: i64 = 0
    at: i64 = 0
    while at < last:
        high += data[at]
        low += data[at + 1]
        at += 2
    if at == last:  # an odd length is padded with a zero
        high += data[at]
    return fold((high << 8) + low)


def ones_sum_of(pieces: Iterable[Buffer]) -> int:
    """Return the sum of adjacent pieces without joining them; odd lengths are allowed (RFC 1071 2(B))."""
    total = 0
    odd = False
    for piece in pieces:
        part = ones_sum(piece)
        total += part << 8 if odd else part
        odd ^= bool(len(piece) & 1)
    return fold(total)


def checksum(data: Buffer) -> int:
    """Return the value for the checksum field, or 0 if `data` contains its own correct checksum."""
    return 0xFFFF - ones_sum(data)


def pseudo_sum(src: int, dst: int, proto: int, length: int) -> int:
    """Return the sum of the TCP or UDP pseudo-header; `length` is L4 header plus payload, bytes."""
    return (src + dst + proto + length) % 0xFFFF or 0xFFFF
