"""The frames that the sender writes, and how it counts errors."""

from __future__ import annotations

import errno
from collections import Counter
from collections.abc import Sequence
from ipaddress import IPv4Address
from typing import Any

import pytest

from juneau.model.ids import Mac, TenantId
from juneau.netstack.types import Buffer, TxPacket
from juneau.netstack.wire import vnet
from juneau.packetplane import Nic, PlaneSettings, ReturnPath
from juneau.packetplane.io.sender import Sender

POD, SERVICE = Mac("02:00:00:00:00:0a"), Mac("02:00:00:00:00:03")
HEADER = bytes(12) + bytes([10, 80, 0, 3]) + bytes([10, 80, 0, 10]) + bytes(20)
ETHER = POD + SERVICE + b"\x08\0"


class RecordingSender(Sender):
    """A sender whose sockets record the frames, or fail with `error`."""

    def __init__(self, error: int = 0, **settings: Any) -> None:
        self.counters: Counter[str] = Counter()
        self.looked_up: list[bytes] = []
        self.frames: list[bytes] = []
        self.error = error
        super().__init__(PlaneSettings(**settings), self.counters, self._mac)

    def _mac(self, path: ReturnPath, source: bytes) -> bytes:
        self.looked_up.append(source)
        return SERVICE

    def _open(self, path: ReturnPath) -> Any:
        return _FakeSocket(self)


class _FakeSocket:
    """Replaces a packet socket."""

    def __init__(self, sender: RecordingSender) -> None:
        self._sender = sender

    def send(self, frame: bytes) -> None:
        if self._sender.error:
            raise OSError(self._sender.error, "")
        self._sender.frames.append(frame)

    def sendmsg(self, buffers: Sequence[Buffer]) -> None:
        self.send(b"".join(buffers))


@pytest.fixture
def path() -> ReturnPath:
    return ReturnPath(Nic(5, "veth5", TenantId(7, 1), IPv4Address("10.80.0.10"), POD))


def test_the_vnet_header_of_a_tcp_gso_packet(path: ReturnPath) -> None:
    sender = RecordingSender()
    sender.send([TxPacket(path, HEADER, (b"ab", memoryview(b"cd")), 1_398, 20, 16)])
    described = vnet.HEADER.pack(vnet.F_NEEDS_CSUM, vnet.GSO_TCPV4, 14 + len(HEADER), 1_398, 34, 16)
    assert sender.frames == [described + ETHER + HEADER + b"abcd"]


def test_the_vnet_header_of_a_udp_gso_packet(path: ReturnPath) -> None:
    sender = RecordingSender()
    sender.send([TxPacket(path, HEADER[:28], (b"ab", b"cd"), 2, 20, 6)])
    described = vnet.HEADER.pack(vnet.F_NEEDS_CSUM, vnet.GSO_UDP_L4, 14 + 28, 2, 34, 6)
    assert sender.frames == [described + ETHER + HEADER[:28] + b"abcd"]


def test_the_vnet_header_of_a_packet_with_a_partial_checksum(path: ReturnPath) -> None:
    sender = RecordingSender()
    sender.send([TxPacket(path, HEADER, (), 0, 20, 6)])
    assert sender.frames[0][:10] == vnet.HEADER.pack(vnet.F_NEEDS_CSUM, 0, 54, 0, 34, 6)


def test_the_vnet_header_of_a_complete_packet_is_empty(path: ReturnPath) -> None:
    sender = RecordingSender()
    sender.send([TxPacket(path, HEADER, (b"x",))])
    assert sender.frames == [bytes(10) + ETHER + HEADER + b"x"]


def test_without_offload_there_is_no_vnet_header(path: ReturnPath) -> None:
    sender = RecordingSender(offload=False)
    sender.send([TxPacket(path, HEADER, (b"x",))])
    assert sender.frames == [ETHER + HEADER + b"x"]


def test_macs_are_looked_up_once_per_path_and_source(path: ReturnPath) -> None:
    sender = RecordingSender()
    sender.send([TxPacket(path, HEADER)] * 3)
    assert sender.looked_up == [bytes([10, 80, 0, 3])]


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (errno.EAGAIN, "tx.would_block"),
        (errno.ENOBUFS, "tx.no_buffers"),
        (errno.EMSGSIZE, "tx.too_big"),
        (errno.ENETDOWN, "tx.link_down"),
        (errno.ENXIO, "tx.no_device"),
        (errno.EBADF, "tx.error"),
    ],
)
def test_errors_are_counted_and_do_not_stop_the_next_packets(
    path: ReturnPath, error: int, reason: str
) -> None:
    sender = RecordingSender(error)
    sender.send([TxPacket(path, HEADER)] * 2)
    assert sender.counters == {reason: 2}


def test_the_observer_sees_only_dropped_packets(path: ReturnPath) -> None:
    seen: list[tuple[str, bytes, str | None]] = []
    for sender in (RecordingSender(), RecordingSender(errno.EMSGSIZE)):
        sender.observer = lambda way, pieces, where, now, why: seen.append((way, b"".join(pieces), why))
        sender.send([TxPacket(path, HEADER, (b"x",))])
    assert seen == [("out", HEADER + b"x", "tx.too_big")]


def test_packets_for_removed_interfaces_or_unknown_paths_are_dropped(path: ReturnPath) -> None:
    sender = RecordingSender()
    sender.forget([path])
    sender.send([TxPacket(path, HEADER), TxPacket(("not", "ours"), HEADER)])
    assert (sender.counters, sender.frames) == ({"tx.no_path": 2}, [])
