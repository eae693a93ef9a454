"""The workloads: services, and the frames that a Pod's kernel exchanges with them.

A GSO packet is one buffer of up to 64 KiB that the kernel splits into segments, as with TSO/GSO.
"""

from __future__ import annotations

import asyncio
import select
import socket
from collections.abc import Callable, Generator, Sequence
from struct import Struct
from typing import Any, ClassVar, Final, TypeAlias

from bench.rig.rig import DNS_VIP, NIC, POD_IP, VIP
from juneau.model.ids import Protocol
from juneau.netstack.wire import vnet
from juneau.packetplane.bpf import abi
from juneau.services import Listener, VirtualService
from juneau.services.built_in.dns.service import DnsService
from juneau.testing import packets

MSS: Final = 1450 - 20 - 32
GSO_BYTES: Final = 46 * MSS
"""Payload bytes of a GSO packet: as many whole segments as fit into 64 KiB."""
BLOCK: Final = 65_536
_BLOCK: Final = bytes(BLOCK)
STREAMS, PROTOCOL, DATAGRAMS = 7, 8, 9
_WINDOW_SHIFT: Final = 7
_WINDOW: Final = 4 * GSO_BYTES >> _WINDOW_SHIFT
"""As in the TCP header: shifted right by _WINDOW_SHIFT."""
_STAMP: Final = (
    abi.Stamp(abi.STAMP_TAG, NIC.tenant.subnet_id, abi.STAMP_TAG, NIC.ifindex).pack() + b"\x08\x00"
)
_TCP_CHECKSUM_AT: Final = 16
_DNS: Final = Struct("!6H")
_ANSWER: Final = bytes.fromhex("c00c 0001 0001 0000001e 0004 c0000201")
"""The name of the question has the address 192.0.2.1, for 30 s."""

Exchanges: TypeAlias = Generator[Sequence[bytes], list[bytes], None]
"""Yields frames for the service, and is sent the IPv4 packets with which the service responded."""


def frame(packet: bytes, payload: int = 0) -> bytes:
    """Return the frame as the TAP delivers it: without a TCP or UDP checksum, GSO packets not segmented."""
    gso = MSS if payload > MSS else 0
    kind = vnet.GSO_TCPV4 if gso else vnet.GSO_NONE
    csum = _TCP_CHECKSUM_AT if packet[9] == packets.TCP else 6
    header = vnet.HEADER.pack(vnet.F_NEEDS_CSUM, kind, 14 + len(packet) - payload, gso, 14 + 20, csum)
    return header + _STAMP + packet


class Client:
    """The TCP of a Pod's kernel, reduced to what a connection without packet loss needs."""

    def __init__(self, dport: int, sport: int) -> None:
        self.dport, self.sport = dport, sport
        self.seq = self.acked = 1_000_000
        self.ack, self.now, self.echo = 0, 1, 0

    def segment(self, payload: bytes = b"", flags: str = "A", *, ack: int | None = None) -> bytes:
        options, wnd = packets.NOP * 2 + packets.timestamps(self.now, self.echo), _WINDOW
        if "S" in flags:
            options = packets.mss(1410) + packets.SACK_OK + packets.timestamps(self.now, 0) + packets.NOP
            options, wnd = options + packets.wscale(_WINDOW_SHIFT), 65_535
        packet = packets.tcp(
            payload, src=POD_IP, dst=VIP, sport=self.sport, dport=self.dport, seq=self.seq, checksum=0,
            ack=self.ack if ack is None else ack, flags=flags, wnd=wnd, options=options,
        )  # fmt: skip
        self.seq = (self.seq + len(payload) + ("S" in flags) + ("F" in flags)) % 2**32
        return frame(packet, len(payload))

    def receive(self, sent: Sequence[bytes]) -> list[int]:
        """Process the service's packets. Return the ACK number for each segment that needs one."""
        ends = []
        self.now += 1  # the clock of timestamps ticks once per millisecond, not once per segment
        for packet in sent:
            ip = packets.Ipv4.decode(packet)
            tcp = packets.Tcp.decode(packet[ip.header_length :])
            assert tcp.dport == self.sport
            assert "R" not in tcp.flag_text
            if tcp.payload or set(tcp.flag_text) & set("SF"):
                self.ack = (tcp.seq + len(tcp.payload) + len(set(tcp.flag_text) & set("SF"))) % 2**32
                ends.append(self.ack)
            self.echo = (tcp.timestamps or (0, 0))[0]
            self.acked = tcp.ack
        return ends

    def connect(self) -> Exchanges:
        self.receive((yield [self.segment(flags="S", ack=0)]))
        self.receive((yield [self.segment()]))


# Services


class Handlers(VirtualService):
    """The first line of a TCP connection is the client's command."""

    offset = 3
    tcp_ports, udp_ports = (STREAMS,), (DATAGRAMS,)

    async def handle_tcp(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        match await reader.readline():
            case b"up\n":
                while await reader.read(BLOCK):
                    pass
            case b"down\n":
                while True:
                    writer.write(_BLOCK)
                    await writer.drain()
            case b"echo\n":
                while data := await reader.read(BLOCK):
                    writer.write(data)
                    await writer.drain()
            case request:
                writer.write(request)
                await writer.drain()
                await reader.read()

    def handle_udp(self, request: Any, responder: Any) -> None:
        responder.write_response(request.payload)

    def listeners(self) -> tuple[Listener, ...]:
        return (*super().listeners(), Listener(Protocol.TCP, PROTOCOL, protocol_factory=Bulk))


class Bulk(asyncio.Protocol):
    """Discards received data. After the command `down`, sends blocks without end."""

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        self._paused = False

    def data_received(self, data: bytes) -> None:
        if data == b"down\n":
            self._send()

    def pause_writing(self) -> None:
        self._paused = True

    def resume_writing(self) -> None:
        self._paused = False
        self._send()

    def _send(self) -> None:
        while not self._paused:
            self._transport.write(_BLOCK)


# Workloads


class Workload:
    """A workload: `unit` is run `warm_up` times, then measured `units` times."""

    units: ClassVar[int] = 100
    warm_up: ClassVar[int] = 60
    share: ClassVar[int] = 1
    """Number of GSO packets or packets in a unit; costs are reported for one of them."""
    payload: ClassVar[int] = GSO_BYTES
    """Bytes that a copy of one of them would allocate. Copies of small packets are not detected."""

    def __init__(self) -> None:
        self.client = Client(STREAMS, 40_000)

    def service(self) -> VirtualService:
        return Handlers()

    def start(self) -> Exchanges:
        yield from ()

    def unit(self) -> Exchanges:
        raise NotImplementedError

    def close(self) -> None: ...


class Upload(Workload):
    """The Pod sends one GSO packet."""

    port = STREAMS

    def __init__(self) -> None:
        self.client = Client(self.port, 40_000)
        self.body = bytes(GSO_BYTES)

    def start(self) -> Exchanges:
        yield from self.client.connect()
        self.client.receive((yield [self.client.segment(b"up\n", "PA")]))
        # after this GSO packet the service advertises a window that is large enough for a batch
        self.client.receive((yield [self.client.segment(self.body, "PA")]))

    def unit(self) -> Exchanges:
        self.client.receive((yield [self.client.segment(self.body, "PA") for _ in range(self.share)]))
        assert self.client.acked == self.client.seq, "the service reads and acknowledges everything at once"


class UploadProtocol(Upload):
    port = PROTOCOL


class UploadBatch(Upload):
    """The service reads eight GSO packets in one event loop iteration."""

    share = 8
    units = 40
    warm_up = 20


class Download(Workload):
    """The Pod acknowledges one GSO packet, and the service sends the next."""

    port = STREAMS
    slow_start = 20

    def __init__(self) -> None:
        self.client = Client(self.port, 40_000)
        self.ends: list[int] = []

    def start(self) -> Exchanges:
        yield from self.client.connect()
        self.ends += self.client.receive((yield [self.client.segment(b"down\n", "PA")]))
        for _ in range(self.slow_start):
            yield from self.acknowledge()

    def unit(self) -> Exchanges:
        acked = self.ends[0]
        yield from self.acknowledge()
        assert (self.ends[0] - acked) % 2**32 >= GSO_BYTES - MSS, "only full GSO packets are in flight"

    def acknowledge(self) -> Exchanges:
        self.ends += self.client.receive((yield [self.client.segment(ack=self.ends.pop(0))]))


class DownloadProtocol(Download):
    port = PROTOCOL


class RoundTrip(Workload):
    """A one-byte round trip; the Pod sends its ACK with the next byte."""

    def start(self) -> Exchanges:
        yield from self.client.connect()
        self.client.receive((yield [self.client.segment(b"echo\n", "PA")]))

    def unit(self) -> Exchanges:
        sent = yield [self.client.segment(b"x", "PA")]
        assert len(self.client.receive(sent)) == 1


class Requests(Workload):
    """Sixteen connections each send a request of 64 bytes in one event loop iteration."""

    share, units, warm_up = 16, 20, 10

    def start(self) -> Exchanges:
        self.clients = [Client(STREAMS, 40_000 + number) for number in range(self.share)]
        for client in self.clients:
            yield from client.connect()
        for client in self.clients:
            client.receive((yield [client.segment(b"echo\nx", "PA")]))

    def unit(self) -> Exchanges:
        sent = yield [client.segment(bytes(64), "PA") for client in self.clients]
        for client, packet in zip(self.clients, sent, strict=True):
            assert len(client.receive([packet])) == 1


class Connect(Workload):
    """Connect, request, answer, close. The Pod sends SYN; ACK and request; FIN; the last ACK."""

    def unit(self) -> Exchanges:
        client = self.client = Client(STREAMS, self.client.sport + 1)
        assert len(client.receive((yield [client.segment(flags="S", ack=0)]))) == 1
        assert len(client.receive((yield [client.segment(), client.segment(b"?\n", "PA")]))) == 1
        assert len(client.receive((yield [client.segment(flags="FA")]))) == 1
        assert not client.receive((yield [client.segment()]))


class Datagram(Workload):
    """The service echoes one datagram."""

    def unit(self) -> Exchanges:
        packet = packets.udp(b"x" * 18, src=POD_IP, dst=VIP, dport=DATAGRAMS)
        sent = yield [frame(packet) for _ in range(self.share)]
        assert sent


class DatagramBatch(Datagram):
    """The service echoes 16 datagrams of one client in one event loop iteration."""

    share = 16


class DnsQuery(Workload):
    """A query for a name whose answer is cached."""

    number = 0

    def service(self) -> VirtualService:
        return DnsService(upstreams=())

    def unit(self) -> Exchanges:
        questions = []
        for _ in range(self.share):
            self.number += 1
            questions.append(_query(self.number, "web.default.svc.cluster.local", 5300))
        sent = yield questions
        assert all(packet[-4:] == bytes((10, 96, 0, 10)) for packet in sent)


class DnsBatch(DnsQuery):
    share = 16


class DnsForwarded(Workload):
    """Sixteen queries for new names, from eight sockets. The upstream server is on the loopback interface."""

    share, units, warm_up = 16, 20, 10
    number = 0

    def service(self) -> VirtualService:
        self.upstream = socket.socket(type=socket.SOCK_DGRAM)
        self.upstream.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{self.upstream.getsockname()[1]}"
        return DnsService(upstreams=(address,), cache_entries=100)  # so that each reply evicts another

    def unit(self) -> Exchanges:
        first, self.number = self.number, self.number + self.share
        yield [_query(n, f"name-{n}.new.example.com", 5300 + n % 8) for n in range(first, self.number)]
        while select.select([self.upstream], (), (), 0)[0]:
            query, sender = self.upstream.recvfrom(512)
            end = query.index(0, _DNS.size) + 5
            header = query[:2] + _DNS.pack(0, 0x8180, 1, 1, 0, 1)[2:]
            self.upstream.sendto(header + query[_DNS.size : end] + _ANSWER + query[end:], sender)
        sent = yield []
        assert b"".join(sent).count(_ANSWER[-4:]) == self.share

    def close(self) -> None:
        self.upstream.close()


def _query(ident: int, name: str, port: int) -> bytes:
    labels = b"".join(bytes((len(label),)) + label for label in f"{name}.".encode().split(b"."))
    query = _DNS.pack(ident, 0x0100, 1, 0, 0, 0) + labels + b"\0\1\0\1"
    return frame(packets.udp(query, src=POD_IP, dst=DNS_VIP, sport=port))


WORKLOADS: Final[dict[str, Callable[[], Workload]]] = {
    "GSO packet up, streams": Upload,
    "GSO packet up, Protocol": UploadProtocol,
    "GSO packet up, batch of 8": UploadBatch,
    "GSO packet down, streams": Download,
    "GSO packet down, Protocol": DownloadProtocol,
    "1-byte round trip": RoundTrip,
    "connect-request-close": Connect,
    "datagram echo": Datagram,
    "datagram echo, batch of 16": DatagramBatch,
    "DNS cached answer": DnsQuery,
    "DNS cached answer, batch of 16": DnsBatch,
}
