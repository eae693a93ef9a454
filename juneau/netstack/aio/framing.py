"""Finds, adds and removes the headers that a descriptor has before each IP packet, and diagnoses unexpected
ones.
"""

from __future__ import annotations

import os
import socket
import stat
import sys
from contextlib import ExitStack
from typing import Final

from juneau.base.stdlib_originals import original
from juneau.netstack import tun
from juneau.netstack.types import Buffer, Malformed, Misuse, TxPacket
from juneau.netstack.wire import ip, vnet

_SOL_PACKET = 263
_PACKET_VNET_HDR = 15
_PACKET_IGNORE_OUTGOING = 23
_ARPHRD_ETHER: Final = 1
_ETHERNET_BYTES: Final = 14
_ETHERTYPES: Final = {4: b"\x08\x00", 6: b"\x86\xdd"}
_PREFIXES: Final = {
    4: "packet information, as from a TUN device without IFF_NO_PI or from utun",
    10: "a vnet header",
    12: "a vnet header",
    14: "an Ethernet header",
    24: "a vnet header and an Ethernet header",
}


class Framing:
    """The headers before each IP packet of a link: a vnet header, an Ethernet header, both or none."""

    def __init__(self, vnet_bytes: int = 0, mac: bytes = b"") -> None:
        self.vnet_bytes = vnet_bytes
        self.ip_at = vnet_bytes + (_ETHERNET_BYTES if mac else 0)
        self._macs = mac + mac
        """The 12 bytes of the destination and source MAC addresses for outgoing frames, or empty without
        Ethernet. There is no ARP: the destination is the sender of the latest received IP frame, and at first
        our own address.
        """

    def unwrap(self, frame: bytes) -> memoryview:
        """Return the IP packet in a frame, and remember the MAC address of its sender."""
        if self._macs and frame[self.ip_at - 2 : self.ip_at] in _ETHERTYPES.values():
            self._macs = frame[self.ip_at - 8 : self.ip_at - 2] + self._macs[6:]
        return memoryview(frame)[self.ip_at :]

    def wrap(self, packet: TxPacket) -> bytes:
        """Return the bytes to write before the packet's payload: the link's headers, then `packet.header`."""
        _, header, _, gso_size, csum_start, csum_offset = packet
        link = self._macs + _ETHERTYPES[header[0] >> 4] if self._macs else b""
        if not self.vnet_bytes:
            return link + header
        offload = vnet.build(len(link), len(header), gso_size, csum_start, csum_offset)
        return offload.ljust(self.vnet_bytes, b"\0") + link + header


def framing_of(fd: int, undo: ExitStack) -> Framing:
    """Return the framing of `fd`, as the kernel reports it. On a TUN device with a vnet header, turn on its
    offloads until `undo` is closed.

    Raises Misuse for a stream socket, and for a packet socket that is not SOCK_RAW or not bound to an
    interface and a protocol.
    """
    mode = os.fstat(fd).st_mode
    if stat.S_ISCHR(mode) and sys.platform == "linux":
        vnet_bytes = tun.prepare(fd)
        if vnet_bytes:
            undo.callback(tun.turn_off_offloads, fd)
        return Framing(vnet_bytes)
    if not stat.S_ISSOCK(mode):
        return Framing()
    with original(socket, "socket")(fileno=os.dup(fd)) as sock:
        if sock.type == socket.SOCK_STREAM:
            raise Misuse(
                "open_stack: fd is a stream, which does not keep packets apart (pass read and write)"
            )
        if sock.family != getattr(socket, "AF_PACKET", None):
            return Framing()
        name, protocol, _, hardware, mac = sock.getsockname()
        if sock.type != socket.SOCK_RAW or not name or not protocol:
            raise Misuse("open_stack: a packet socket must be SOCK_RAW, and bound to interface and protocol")
        sock.setsockopt(_SOL_PACKET, _PACKET_IGNORE_OUTGOING, 1)
        has_vnet = sock.getsockopt(_SOL_PACKET, _PACKET_VNET_HDR)
        return Framing(vnet.HEADER_BYTES if has_vnet else 0, mac if hardware == _ARPHRD_ETHER else b"")


def is_ip_packet(data: Buffer, *, exactly: bool = False) -> bool:
    """Return whether `data` begins with a whole IP packet. With `exactly`, nothing may follow the packet."""
    try:
        length = ip.parse_header(data).total_length
    except Malformed:
        return False
    return length == len(data) or (length < len(data) and not exactly)


def check_prefix(data: Buffer) -> None:
    """Raise Misuse if `data` is an IP packet behind a well-known prefix: TUN packet information, a vnet
    header or an Ethernet header. The message names the prefix.
    """
    for size, what in _PREFIXES.items():
        if is_ip_packet(data[size:], exactly=True):
            raise Misuse(f"open_stack: the link has {size} bytes before each IP packet: {what}")
