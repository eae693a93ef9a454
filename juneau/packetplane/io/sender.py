"""Writes packets of the stacks directly to the Pods' interfaces, with one system call each.

Each interface has its own packet socket, which is bound to it: passing the interface in each call would cost
CPython a look-up, 0.7 of 4 µs.
"""

from __future__ import annotations

import errno
import os
import socket
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Final, cast

from juneau.netstack.aio.io_scheduler import monotonic_us
from juneau.netstack.mypyc_attr import mypyc_attr
from juneau.netstack.observer import Observer, complete_pieces
from juneau.netstack.types import Path, TxPacket
from juneau.netstack.wire import vnet
from juneau.packetplane.bpf import abi
from juneau.packetplane.io import packet_socket
from juneau.packetplane.io.slow_pod_sender import FrameSocket, SlowCalls, SlowLink
from juneau.packetplane.types import PlaneSettings, ReturnPath

_ETHERNET_BYTES: Final = 14
_ETHERTYPE_IPV4: Final = b"\x08\x00"
_REASONS: Final = {
    errno.EAGAIN: "tx.would_block",
    errno.ENOBUFS: "tx.no_buffers",
    errno.EMSGSIZE: "tx.too_big",
    errno.ENETDOWN: "tx.link_down",
    errno.ENXIO: "tx.no_device",
    errno.ENODEV: "tx.no_device",
}

MacOf = Callable[[ReturnPath, bytes], bytes]
"""Returns the Ethernet source address for a path and an IPv4 source address (4 bytes)."""


@mypyc_attr(allow_interpreted_subclasses=True)
class Sender:
    """Sends packets to Pods.

    It counts dropped packets as `tx.would_block` (`send_buffer_bytes` are queued already), `tx.no_buffers`,
    `tx.too_big`, `tx.link_down`, `tx.no_device`, `tx.no_path` or `tx.error`.
    """

    def __init__(self, settings: PlaneSettings, counters: Counter[str], mac_of: MacOf) -> None:
        self._settings = settings
        self._offload = settings.offload
        self._counters = counters
        self._mac_of = mac_of
        self._sockets: dict[ReturnPath, FrameSocket] = {}
        self._slow_ns = settings.slow_send_us * 1_000  # a send that takes longer counts as slow
        self._slow_calls = SlowCalls()
        self.open_socket: Callable[[int], socket.socket] = partial(packet_socket.bound_to, settings)
        """The function that opens the socket for an ifindex. A process without CAP_NET_RAW replaces it."""
        self.observer: Observer | None = None
        """A callback that gets each dropped packet, with the direction `"out"`. The stack has reported it as
        sent before.
        """

    def send(self, packets: list[TxPacket]) -> None:
        """Send packets, or drop and count them. Never blocks or raises."""
        sockets = self._sockets
        offload = self._offload
        clock: Callable[[], int] = time.monotonic_ns

        began = clock()
        for packet in packets:
            path, header, payload, gso_size, csum_start, csum_offset = packet
            try:
                # `path` stands for the Pod's interface, whose socket is opened at its first packet.
                link = sockets.get(path) or self._open_alive(path)  # type: ignore[call-overload]
                if link is None:
                    self._drop(packet, "tx.no_path")
                    continue

                # The Ethernet header depends on the source address, and is cached in the path.
                source_ip = header[12:16]
                link_header = path.ether.get(source_ip) or self._cache_ethernet_header(path, source_ip)  # type: ignore[attr-defined, arg-type]
                if offload:  # a vnet header asks the kernel for segmentation and checksums
                    link_header = (
                        vnet.build(_ETHERNET_BYTES, len(header), gso_size, csum_start, csum_offset)
                        + link_header
                    )

                if gso_size:  # up to 64 KiB, which `sendmsg` takes without joining
                    link.sendmsg((link_header + header, *payload))
                elif len(payload) > 1:  # for one segment, joining costs less than an iovec for each piece
                    link.send(b"".join((link_header, header, *payload)))
                elif payload:
                    link.send(link_header + header + payload[0])
                else:
                    link.send(link_header + header)
            except OSError as err:
                self._drop(packet, _reason(err))

            # The kernel runs the Pod's receive path inside our system call, so a Pod can make it slow.
            ended = clock()
            if ended - began > self._slow_ns:
                self._on_slow_send(path, ended - began, ended)  # type: ignore[arg-type]
            began = ended

    def _on_slow_send(self, path: ReturnPath, took_ns: int, now: int) -> None:
        """Count a slow send to `path`, which took `took_ns` and ended at `now`.

        If slow sends are frequent, wrap the Pod's socket in a `SlowLink`, which measures whether the Pod
        causes them.
        """
        link = self._sockets.get(path)
        if link is None or isinstance(link, SlowLink):
            return

        are_frequent = self._slow_calls.add(took_ns, now)
        if are_frequent:
            self._sockets[path] = SlowLink(
                link,
                took_ns,
                self._settings,
                on_queued=lambda: self._counters.update(["tx.slow_pod"]),
                on_error=lambda error: self._counters.update([_reason(error)]),
                on_cheap=lambda: self._sockets.update({path: link}),  # unwrap the socket again
            )

    def _drop(self, packet: TxPacket, reason: str) -> None:
        self._counters[reason] += 1
        if self.observer is not None:
            self.observer("out", complete_pieces(packet), packet.path, monotonic_us(), reason)

    def _cache_ethernet_header(self, path: ReturnPath, source: bytes) -> bytes:
        ether = path.nic.mac + self._mac_of(path, source) + _ETHERTYPE_IPV4
        path.ether[source] = ether
        return ether

    def _open_alive(self, path: Path) -> FrameSocket | None:
        """Open the socket for the Pod's interface that `path` leads to. Return None if that interface is
        gone, or if `path` is not a `ReturnPath`, the packet plane's handle for such an interface.

        Raises OSError if the socket cannot be opened.
        """
        return self._open(path) if isinstance(path, ReturnPath) and path.alive else None

    def _open(self, path: ReturnPath) -> FrameSocket:
        link = self._sockets[path] = self.open_socket(path.ifindex)
        return link

    def forget(self, paths: list[ReturnPath]) -> None:
        """Mark the paths of removed interfaces as dead, so that packets to them are dropped, and close their
        sockets.

        Must run on the thread that sends, because the numbers of closed descriptors are soon used again.
        """
        for path in paths:
            path.alive = False
            link = self._sockets.pop(path, None)
            if link is not None:
                link.close()

    def close(self) -> None:
        self.forget(list(self._sockets))


class TapSender(Sender):
    """Writes packets to the TAP of a worker process. BPF checks them, and passes them to the Pods."""

    def __init__(self, settings: PlaneSettings, counters: Counter[str], fd: int) -> None:
        super().__init__(settings, counters, lambda path, source: b"")
        self._link: FrameSocket = cast("FrameSocket", _TapLink(fd))

    def _cache_ethernet_header(self, path: ReturnPath, source: bytes) -> bytes:
        stamp = abi.Stamp(abi.STAMP_TAG, path.subnet_id, abi.STAMP_TAG, path.ifindex)
        path.ether[source] = ether = stamp.pack() + _ETHERTYPE_IPV4
        return ether

    def _open(self, path: ReturnPath) -> FrameSocket:
        self._sockets[path] = self._link
        return self._link


class _TapLink:
    """A `FrameSocket` that writes to the descriptor of a TAP."""

    def __init__(self, fd: int) -> None:
        self.send = partial(os.write, fd)
        self.sendmsg = partial(os.writev, fd)

    def close(self) -> None:
        pass


def _reason(error: OSError) -> str:
    return _REASONS.get(error.errno or 0, "tx.error")
