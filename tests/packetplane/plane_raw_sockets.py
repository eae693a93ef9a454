"""Raw sockets in Pods: send frames that no kernel would send, and see everything that arrives."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from ipaddress import IPv4Address
from pathlib import Path
from struct import pack, unpack_from
from typing import NamedTuple

from juneau.netstack.wire.checksum import checksum
from juneau.node.networking.netns import run_inside
from tests.packetplane.frames import ethernet, ipv4
from tests.packetplane.plane_harness import GATEWAY_MAC, Pod

_ALL_PROTOCOLS = 3
_SETTLE_S = 0.02
FIN, SYN, RST, ACK, ECE, CWR = 1, 2, 4, 16, 64, 128


class Packet(NamedTuple):
    """The head of an IPv4 packet. Ports are those of UDP and TCP, or of the packet that an error is about."""

    src: str
    dst: str
    proto: int
    src_port: int
    dst_port: int
    ethernet: tuple[bytes, bytes]
    """Destination and source."""
    raw: bytes


class Wire:
    """The end of a Pod's interface."""

    def __init__(self, pod: Pod) -> None:
        self.pod = pod
        self._socket = run_inside(Path("/run/netns", pod.netns), self._open)

    def _open(self) -> socket.socket:
        link = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(_ALL_PROTOCOLS))
        link.bind(("eth0", _ALL_PROTOCOLS))
        link.setsockopt(socket.SOL_SOCKET, 33, 64 << 20)  # SO_RCVBUFFORCE
        link.setblocking(False)
        return link

    def close(self) -> None:
        self._socket.close()

    def send(self, *frames: bytes) -> None:
        for frame in frames:
            self._socket.send(frame)

    def ip(self, dst: str, payload: bytes, proto: int = 17, **fields: int) -> bytes:
        """Return a frame to the gateway."""
        packet = ipv4(self.pod.ip, dst, payload, proto=proto, **fields)
        return ethernet(GATEWAY_MAC, self.pod.nic.mac, 0x0800, packet)

    def tcp(self, dst: str, src_port: int, dst_port: int, flags: int = SYN, **fields: int) -> bytes:
        head = tcp(self.pod.ip, dst, src_port, dst_port, flags, fields.pop("seq", 1), fields.pop("ack", 0))
        return self.ip(dst, head, 6, **fields)

    def arrived(self) -> list[Packet]:
        """Return the IPv4 packets that have come since the last call."""
        return [found for frame in self._received() if (found := parsed(frame))]

    def _received(self) -> Iterator[bytes]:
        with suppress(BlockingIOError):
            while True:
                frame, (_, _, kind, _, _) = self._socket.recvfrom(65_536)
                if kind != socket.PACKET_OUTGOING:
                    yield frame


@contextmanager
def wires(*pods: Pod) -> Iterator[list[Wire]]:
    opened = [Wire(pod) for pod in pods]
    try:
        yield opened
    finally:
        for wire in opened:
            wire.close()


def settle() -> None:
    """Wait until frames that were sent have arrived, and kernels have answered."""
    time.sleep(_SETTLE_S)


def parsed(frame: bytes) -> Packet | None:
    """Return None for anything but IPv4."""
    if frame[12:14] != b"\x08\x00":
        return None
    head = frame[14:]
    proto, ports = head[9], head[(head[0] & 15) * 4 :][:4].ljust(4, b"\0")
    if proto == 1 and len(head) >= 52:
        ports = head[48:52]
    src, dst = (str(IPv4Address(head[at : at + 4])) for at in (12, 16))
    return Packet(src, dst, proto, *unpack_from("!HH", ports), (frame[:6], frame[6:12]), frame)


def tcp(src: str, dst: str, src_port: int, dst_port: int, flags: int, seq: int = 1, ack: int = 0) -> bytes:
    """Return a segment without data, with a correct checksum."""
    segment = pack("!HHIIBBHHH", src_port, dst_port, seq, ack, 0x50, flags, 1_000, 0, 0)
    pseudo = IPv4Address(src).packed + IPv4Address(dst).packed + pack("!HH", 6, len(segment))
    return segment[:16] + checksum(pseudo + segment).to_bytes(2, "big") + segment[18:]


def icmp(kind: int, code: int, about: bytes, rest: int = 0) -> bytes:
    """Return an ICMP error about the packet `about`."""
    message = pack("!BBHI", kind, code, 0, rest) + about
    return message[:2] + checksum(message).to_bytes(2, "big") + message[4:]
