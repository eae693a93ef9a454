"""The web workloads of `make bench` on the rig: the servers of `bench.web`, and eight HTTP clients."""

from __future__ import annotations

import re
import ssl
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from typing import ClassVar

from bench.handler import WEB_PORTS
from bench.rig.workloads import Client, Exchanges, Workload
from bench.web import Http, make_fastapi
from juneau.services import VirtualService, VpcService, load_service
from juneau.testing import packets


def _tcp_of(packet: bytes) -> packets.Tcp:
    return packets.Tcp.decode(packet[packets.Ipv4.decode(packet).header_length :])


class HttpClient(Client):
    def __init__(self, dport: int, sport: int) -> None:
        super().__init__(dport, sport)
        self.answer = b""

    def take(self, sent: Sequence[bytes]) -> list[bytes]:
        """Receive those packets that are for this client. Return the frames with its ACKs."""
        acks = []
        for packet in sent:
            tcp = _tcp_of(packet)
            if tcp.dport == self.sport:
                acks += [self.segment(ack=end) for end in self.receive([packet])]
                self.answer += self.decrypt(bytes(tcp.payload))
        return acks

    def request(self, text: bytes) -> bytes:
        self.answer = b""
        return self.segment(self.encrypt(text), "PA")

    def has_answer(self) -> bool:
        head, end, body = self.answer.partition(b"\r\n\r\n")
        if not end:
            return False
        assert head.startswith(b"HTTP/1.1 200 "), head
        return len(body) == int(re.findall(rb"(?i)content-length: (\d+)", head)[0])

    def encrypt(self, data: bytes) -> bytes:
        return data

    def decrypt(self, data: bytes) -> bytes:
        return data


class HttpsClient(HttpClient):
    def __init__(self, dport: int, sport: int) -> None:
        super().__init__(dport, sport)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing)

    def connect(self) -> Exchanges:
        yield from super().connect()
        self.decrypt(b"")  # begins the handshake
        while flight := self._outgoing.read():
            self.take((yield [self.segment(flight, "PA")]))

    def encrypt(self, data: bytes) -> bytes:
        self._tls.write(data)
        return self._outgoing.read()

    def decrypt(self, data: bytes) -> bytes:
        self._incoming.write(data)
        pieces = []
        with suppress(ssl.SSLWantReadError):
            while piece := self._tls.read(1 << 16):
                pieces.append(piece)
        return b"".join(pieces)


class Web(Workload):
    """Each client sends a request in the same event loop iteration."""

    share, units, warm_up = 8, 20, 10
    server: ClassVar[str]
    """A key of WEB_PORTS."""
    client_class: ClassVar[type[HttpClient]] = HttpClient
    text: ClassVar[bytes] = b"GET / HTTP/1.1\r\nHost: bench\r\n\r\n"

    def service(self) -> VirtualService:
        return Http()

    def make_clients(self, first_port: int) -> list[HttpClient]:
        return [self.client_class(WEB_PORTS[self.server], first_port + n) for n in range(self.share)]

    def start(self) -> Exchanges:
        yield []  # the servers start
        self.clients = self.make_clients(40_000)
        for client in self.clients:
            yield from client.connect()

    def unit(self) -> Exchanges:
        frames = [client.request(self.text) for client in self.clients]
        while True:
            sent = yield frames
            by_port = defaultdict(list)
            for packet in sent:
                by_port[_tcp_of(packet).dport].append(packet)
            frames = [ack for client in self.clients for ack in client.take(by_port[client.sport])]
            if all(client.has_answer() for client in self.clients):
                return  # the next request carries the ACK
            assert frames, "the server has stopped before the end of its answer"


class Aiohttp(Web):
    server = "http"


class FastApi(Web):
    server = "fastapi"


class FastApiWithCollector(FastApi):
    """So many requests are open at once that they reach Python's threshold for a garbage collection."""

    share, units, warm_up = 128, 8, 2


class FastApiAsApplication(FastApi):
    """A `VpcService` with the keyword `app`. A build that lacks the keyword runs the workload `FastApi`."""

    def service(self) -> VirtualService:
        port = WEB_PORTS[self.server]
        if not hasattr(VpcService, "_juneau_app"):
            return super().service()

        class Hello(VpcService, app=make_fastapi()):
            offset = 3
            tcp_ports = (port,)

        return load_service(Hello)


class Asgi(Web):
    server = "asgi"


class AsgiClose(Asgi):
    """Each request has its own connection, which the server closes."""

    text = b"GET / HTTP/1.1\r\nHost: bench\r\nConnection: close\r\n\r\n"

    def unit(self) -> Exchanges:
        clients = self.clients = self.make_clients(self.clients[-1].sport + 1)
        sent = yield [client.segment(flags="S", ack=0) for client in clients]
        sent = yield [
            frame for client in clients for frame in (*client.take(sent), client.request(self.text))
        ]
        for client in clients:
            client.take(sent)
            assert client.has_answer()
        assert len((yield [client.segment(flags="FA") for client in clients])) == self.share


class Tls(Web):
    server, client_class = "tls", HttpsClient


class TlsLarge(Tls):
    """One client, and an answer of 1 MiB."""

    share, units, warm_up = 1, 5, 3
    text = b"GET /large HTTP/1.1\r\nHost: bench\r\n\r\n"
