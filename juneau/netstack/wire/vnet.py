"""struct virtio_net_hdr (virtio 1.2 section 5.1.6), the 10 bytes before each frame of a TAP device
(IFF_VNET_HDR) or an AF_PACKET socket (PACKET_VNET_HDR). Their byte order is the host's, here little endian.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from juneau.netstack.types import Buffer, Malformed

HEADER: Final = struct.Struct("<BBHHHH")
HEADER_BYTES: Final = 10

F_NEEDS_CSUM: Final = 1
"""The L4 checksum field holds the pseudo-header sum; the device that sends the frame must complete it."""
F_DATA_VALID: Final = 2
"""The L4 checksum has been verified."""
F_CSUM_OK: Final = F_NEEDS_CSUM | F_DATA_VALID
"""With one of these, the receiver need not verify the checksum."""

GSO_NONE: Final = 0
GSO_TCPV4: Final = 1
GSO_TCPV6: Final = 4
GSO_UDP_L4: Final = 5
GSO_ECN: Final = 0x80
"""A flag in `gso_type`: the GSO packet has the TCP flag CWR."""


class VnetHeader(NamedTuple):
    flags: int = 0
    gso_type: int = GSO_NONE
    hdr_len: int = 0
    """Link, IP and L4 headers together, bytes; a hint."""
    gso_size: int = 0
    """L4 payload bytes of each segment."""
    csum_start: int = 0
    """From the start of the frame, link header included."""
    csum_offset: int = 0

    @property
    def csum_ok(self) -> bool:
        """Whether the L4 checksum needs no verification: it was verified, or never left this host."""
        return bool(self.flags & (F_NEEDS_CSUM | F_DATA_VALID))

    def build(self) -> bytes:
        return HEADER.pack(*self)


PLAIN: Final = VnetHeader().build()
"""The header of a frame without any offload."""


def parse(data: Buffer) -> tuple[VnetHeader, memoryview]:
    """Split header and frame, which is a view of `data`. Raises Malformed if the header is incomplete.

    The fields are not validated, because the kernel wrote them.
    """
    if len(data) < HEADER_BYTES:
        raise Malformed("vnet.header", len(data), low=HEADER_BYTES)
    return VnetHeader._make(HEADER.unpack_from(data)), memoryview(data)[HEADER_BYTES:]
