"""Output of ICMP and UDP: IP headers, fragmentation, and a bounded queue.

TCP packets do not pass through this queue: `Stack.take_packets` asks TCP for them when they can be sent. A
*batch* is a group of queued UDP datagrams of one flow that leave as one GSO packet, which the kernel splits.
A *path* identifies the network interface on which a packet leaves.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from typing import Final, TypeAlias

from juneau.netstack.counters import Counters
from juneau.netstack.limits import Limits
from juneau.netstack.observer import Observer, complete_pieces
from juneau.netstack.path_mtu import PathMtuCache
from juneau.netstack.types import Buffer, Link, Micros, Path, Rng, TxPacket, is_ipv6, new_tuple
from juneau.netstack.wire import ip, ipv4, udp

MAX_GSO_SEGMENTS: Final = 64
"""The most datagrams in one GSO packet (one buffer that the kernel splits into packets).

This is UDP_MAX_SEGMENTS of the oldest kernels that support UDP GSO.
"""
DATAGRAM_HEADERS: Final = ipv4.HEADER_BYTES + udp.HEADER_BYTES

Flow: TypeAlias = tuple[Path, int, int, int, int]
"""A validated destination: path, source address, destination address, source port and destination port."""


class _GsoBatch:
    """Queued datagrams of one flow that are sent as one GSO packet, in one system call.

    All have the same length, only the last may be shorter. A `mixed` batch has datagrams of any length;
    `_split` splits it into batches that follow this rule before they are sent.
    """

    __slots__ = ("flow", "gso_size", "mixed", "payloads", "space")

    def __init__(self, flow: Flow, payloads: list[bytes], space: int, mixed: bool = False) -> None:
        self.flow = flow
        self.gso_size = len(payloads[0])
        self.payloads = payloads
        self.space = space
        """The number of payload bytes that can still be added."""
        self.mixed = mixed


class IpOutput:
    def __init__(
        self, link: Link, limits: Limits, counters: Counters, rng: Rng, tcp_path_mtus: PathMtuCache
    ) -> None:
        self._rng = rng
        self._tcp_path_mtus = tcp_path_mtus
        self.path_mtus = PathMtuCache(link.mtu)
        """The path MTUs learned from ICMPv6 errors that quote a UDP datagram or an echo reply.

        Any peer can forge such errors, so TCP ignores these values (RFC 5927).
        """
        self._link = link
        self._max_packets = limits.output_packets
        self._max_bytes = limits.output_bytes
        self._counters = counters
        self.queue: deque[TxPacket | _GsoBatch] = deque()
        self._open: dict[Flow, _GsoBatch] = {}
        """The queued batches that can still take datagrams, by flow."""
        self._datagrams = 0
        """The number of queued packets, in which each datagram of a batch counts."""
        self._ident = rng.getrandbits(16)
        self.queued_bytes = 0
        self.observer: Observer | None = None
        self.now: Micros = 0
        """The time of the latest `Stack.take_packets` or `Stack.handle_timeout`, or with an observer also of
        `Stack.receive`.

        Captures show this time for packets that are dropped here, and `Stack.next_timeout` returns it if
        packets are ready.
        """

    def send(
        self,
        path: Path,
        src: int,
        dst: int,
        proto: int,
        header: bytes,
        payload: Buffer = b"",
        *,
        tos: int = 0,
    ) -> None:
        """Queue one datagram, fragmented if it exceeds the MTU. Drop it if the queue is full.

        `header` is the L4 header with a complete checksum.
        """
        # IPv4 packets are sent without DF, so routers fragment them further. In IPv6 only the source does.
        if is_ipv6(dst):
            mtu = min(self.path_mtus.get(dst, self.now), self._tcp_path_mtus.get(dst, self.now))
            ident = 0
        else:
            mtu = self._link.mtu
            ident = self._take_idents(1)
        size = len(header) + len(payload)
        if size <= mtu - ip.header_bytes(dst):
            head = ip.build_header(src, dst, proto, size, ident=ident, tos=tos) + header
            packet = TxPacket(path, head, (payload,) if payload else ())
            self._enqueue([packet])
        else:
            if is_ipv6(dst):
                ident = self._rng.getrandbits(32)  # unpredictable (RFC 7739 5.2)
            self._enqueue(self._fragments(path, src, dst, proto, ident, tos, mtu, header, payload))

    def send_datagram(self, flow: Flow, payload: bytes, unordered: bool = False) -> None:
        """Queue an IPv4 UDP datagram that fits the MTU, or drop it if the queue is full. The link adds the
        checksum.

        If the link has UDP segmentation offload (`Link.uso`), the datagram can join a queued GSO packet of
        its flow whose datagrams are at least as long. `unordered` allows reordering within the flow, so that
        datagrams of any length can join.
        """
        size = len(payload)
        if (
            self._datagrams >= self._max_packets
            or self.queued_bytes + DATAGRAM_HEADERS + size > self._max_bytes
        ):
            self._drop([self._build_packet(_GsoBatch(flow, [payload], 0), size)])
            return
        self._datagrams += 1
        batch = self._open.get(flow)
        if (
            batch is not None
            and 0 < size <= batch.space
            and (size <= batch.gso_size or unordered)
            and batch.mixed is unordered
        ):
            batch.payloads.append(payload)
            batch.space -= size
            # A mixed batch may need up to one header for each datagram; `_split` corrects the count.
            self.queued_bytes += size + DATAGRAM_HEADERS if unordered else size
            if len(batch.payloads) == MAX_GSO_SEGMENTS or (size < batch.gso_size and not unordered):
                del self._open[flow]
            return
        space = self._link.gso_max_size - DATAGRAM_HEADERS - size
        batch = _GsoBatch(flow, [payload], space, unordered)
        self.queue.append(batch)
        self.queued_bytes += DATAGRAM_HEADERS + size
        if self._link.uso and self.observer is None and size:  # captures must show single datagrams
            self._open[flow] = batch
        else:
            self._open.pop(flow, None)

    def send_batch(self, flow: Flow, payloads: list[bytes], longest: int) -> bool:
        """Queue UDP datagrams of `flow` as one batch, within which they may be reordered.

        Return False, and queue none, if the queue is full or they cannot share a batch, for example because
        one is empty or has more than `longest` bytes.
        """
        count = len(payloads)
        size = sum(map(len, payloads))
        space = self._link.gso_max_size - DATAGRAM_HEADERS - size
        charge = size + DATAGRAM_HEADERS * count

        if not self._link.uso or self.observer is not None:
            return False  # the link or the observer needs each datagram as a packet of its own
        if not 0 < count <= MAX_GSO_SEGMENTS or space < 0:
            return False
        if not all(payloads):
            return False  # GSO cannot make an empty datagram
        if size > longest and max(map(len, payloads)) > longest:  # the first test often saves the loop
            return False
        if self._datagrams + count > self._max_packets or self.queued_bytes + charge > self._max_bytes:
            return False

        # Joining the flow's last batch saves a system call. Only a mixed one may be reordered.
        batch = self._open.pop(flow, None)
        if batch and batch.mixed and size <= batch.space and len(batch.payloads) + count <= MAX_GSO_SEGMENTS:
            batch.payloads += payloads
            batch.space -= size
        else:
            batch = _GsoBatch(flow, payloads[:], space, True)
            self.queue.append(batch)
        if len(batch.payloads) < MAX_GSO_SEGMENTS:
            self._open[flow] = batch

        self._datagrams += count
        self.queued_bytes += charge
        return True

    def _build_packet(self, batch: _GsoBatch, size: int) -> TxPacket:
        """Return the packet for a batch whose payloads have `size` bytes in total."""
        path, src, dst, src_port, dst_port = batch.flow
        payloads = batch.payloads
        ident = self._take_idents(len(payloads))
        header = udp.build_offloaded(src, dst, src_port, dst_port, size, ident)
        gso_size = batch.gso_size if len(payloads) > 1 else 0
        pieces = tuple(payloads) if size else ()
        return new_tuple(TxPacket, (path, header, pieces, gso_size, ipv4.HEADER_BYTES, udp.CHECKSUM_OFFSET))

    def _split(self, mixed: _GsoBatch) -> list[_GsoBatch]:
        """Split a mixed batch into at most as many batches as there are different lengths.

        Each new batch takes all datagrams of the greatest remaining length, and the shortest datagram as its
        last.
        """
        payloads = sorted(mixed.payloads, key=len)
        sizes = [*map(len, payloads)]
        first = 0
        end = len(sizes)
        batches = []
        while first < end:
            start = bisect_left(sizes, sizes[end - 1], first, end)
            pieces = payloads[start:end]
            end = start
            if first < end:
                pieces.append(payloads[first])
                first += 1
            batches.append(_GsoBatch(mixed.flow, pieces, 0))
        self.queued_bytes -= DATAGRAM_HEADERS * (len(sizes) - len(batches))
        return batches

    def _take_idents(self, count: int) -> int:
        """Reserve `count` consecutive values for the IPv4 Identification field, and return the first.

        Datagrams that may be fragmented need different values (RFC 6864 4.2).
        """
        ident = (self._ident + 1) & 0xFFFF
        self._ident = (self._ident + count) & 0xFFFF
        return ident

    def _fragments(
        self,
        path: Path,
        src: int,
        dst: int,
        proto: int,
        ident: int,
        tos: int,
        mtu: int,
        header: bytes,
        payload: Buffer,
    ) -> list[TxPacket]:
        space = ip.fragment_payload_bytes(dst, mtu)
        view = memoryview(payload)
        size = len(header) + len(view)
        packets = []
        for start in range(0, size, space):
            end = min(start + space, size)
            head = ip.build_fragment_headers(
                src, dst, proto, end - start, ident=ident, tos=tos, offset=start, more=end < size
            )
            piece = view[max(0, start - len(header)) : end - len(header)]
            packets.append(TxPacket(path, head if start else head + header, (piece,)))
        return packets

    def _enqueue(self, packets: list[TxPacket]) -> None:
        """Queue all fragments or none: a receiver cannot use an incomplete datagram."""
        size = sum(map(packet_bytes, packets))
        if self._datagrams + len(packets) > self._max_packets or self.queued_bytes + size > self._max_bytes:
            self._drop(packets)
            return
        self.queue.extend(packets)
        self._datagrams += len(packets)
        self.queued_bytes += size

    def _drop(self, packets: list[TxPacket]) -> None:
        self._counters.add("ip.output_full")  # not `drop`, which is for the packet being received
        if self.observer is not None:
            for packet in packets:
                self.observer("out", complete_pieces(packet), packet.path, self.now, "ip.output_full")

    def take(self, count: int) -> list[TxPacket]:
        queue = self.queue
        packets: list[TxPacket] = []
        while queue and len(packets) < count:
            entry = queue.popleft()
            if not isinstance(entry, _GsoBatch):
                packets.append(entry)
                self._datagrams -= 1
                self.queued_bytes -= packet_bytes(entry)
                continue

            payloads = entry.payloads
            datagrams = len(payloads)
            if entry.mixed and datagrams > 1:
                # GSO needs datagrams of one length; only the last may be shorter.
                payloads.sort(key=len, reverse=True)
                entry.gso_size = len(payloads[0])
                if len(payloads[-2]) < entry.gso_size:
                    queue.extendleft(reversed(self._split(entry)))
                    continue

                # A mixed batch was charged headers for each datagram, and any other only once.
                self.queued_bytes -= DATAGRAM_HEADERS * (datagrams - 1)

            size = entry.gso_size * (datagrams - 1) + len(payloads[-1])
            packets.append(self._build_packet(entry, size))
            self._datagrams -= datagrams
            self.queued_bytes -= DATAGRAM_HEADERS + size

        # No datagram may join a batch that has left the queue.
        self._open.clear()
        return packets


def packet_bytes(packet: TxPacket) -> int:
    return len(packet.header) + sum(map(len, packet.payload))
