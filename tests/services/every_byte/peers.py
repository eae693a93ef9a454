"""The client and the server of one transfer. The same code runs on the kernel's sockets and in the test kit.

It uses only sockets and OpenSSL, so no fault of asyncio's transports can hide one of the service.
"""

import asyncio
import errno
import json
import random
import socket
import ssl
import struct
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import NamedTuple

import h11

from juneau.services.built_in.proxy.service import PORT as PROXY_PORT
from tests.lab.real_worker import HOST, UPSTREAM
from tests.services.every_byte.forwarding_service import PORTS

DATA = random.Random(1).randbytes(5_000_000)
ANSWER = b"thanks"
CUT_BY_SERVICE = "service raises", "drain ends"


@dataclass(frozen=True)
class Transfer:
    way: str
    is_upload: bool = False
    client_tls: bool = False
    server_tls: bool = False
    size: int = 0
    framing: str = ""
    """How HTTP marks the end of the body: "length", "chunks" or "close". It is empty without HTTP."""
    ending: str = "closes"
    """What the sender does after its data: "stays", "closes", "half-closes", "omits close_notify", "resets",
    "dies in a record" of TLS, or "closes early", which is before the end of the body that HTTP has announced.
    With "service raises" and "drain ends", the sender has more to send, and waits.
    """
    long_pauses: tuple[float, ...] = ()
    """The receiver makes a long pause when it has read each of these fractions of the data."""
    is_receiver_slow: bool = False
    """Whether the receiver has a small socket buffer, and makes a short pause after each read."""
    is_service_slow: bool = False
    read_limit: int | None = None
    is_http_1_0: bool = False
    worker_pause: float | None = None
    """The worker is paused when the receiver has read this fraction of the data."""

    @property
    def is_complete(self):
        return self.ending not in ("resets", "closes early", "dies in a record", *CUT_BY_SERVICE)

    @property
    def is_abandoned(self):
        """Whether a client leaves an HTTP server before the answer. A server may then cancel the request, as
        uvicorn does also without juneau.
        """
        is_to_server = self.is_upload and self.way in ("web application", "credential proxy")
        return is_to_server and self.ending != "stays"

    @property
    def has_answer(self):
        """Whether the receiver answers the data. After a half-close with TLS, only `relay` delivers that."""
        if self.framing:
            return self.is_upload and self.ending == "stays"
        return self.ending == "half-closes" and (
            self.way == "relay" or not (self.client_tls or self.server_tls)
        )

    @property
    def read_size(self):
        return max(1000, self.size // 50)


class Place(NamedTuple):
    """A worker or the test kit."""

    addresses: dict[str, str]
    """The address of each service, by its name."""
    pod_socket: object
    listeners: dict[int, socket.socket]
    """The server's sockets, by port."""
    client_context: ssl.SSLContext
    server_context: ssl.SSLContext
    long_pause_s: float
    """Longer than the shutdown of TLS may take."""
    end_drain: object = None
    pause_worker: object = None
    """A function that pauses the worker for a while, and returns at once. Virtual time has no such pause."""

    @property
    def short_pause_s(self):
        return self.long_pause_s / 50


class Received(NamedTuple):
    data: bytes
    error: Exception | None


class Connection:
    def __init__(self, sock):
        sock.setblocking(False)
        self.sock = sock
        self._loop = asyncio.get_running_loop()
        self._tls = None

    async def start_tls(self, context, **options):
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, **options)
        await self._with_input(self._tls.do_handshake, 65536)
        await self._flush()

    async def _with_input(self, call, size):
        while True:
            try:
                return call()
            except ssl.SSLWantReadError:
                await self._flush()
            if data := await self._loop.sock_recv(self.sock, size):
                self._incoming.write(data)
            else:
                self._incoming.write_eof()

    async def _flush(self):
        if self._outgoing.pending:
            await self._loop.sock_sendall(self.sock, self._outgoing.read())

    async def send(self, data):
        if self._tls is None:
            await self._loop.sock_sendall(self.sock, data)
        elif data:
            self._tls.write(data)
            await self._flush()

    async def receive(self, size):
        """Return b"" at the end. With TLS, an end without close_notify raises SSLError."""
        if self._tls is None:
            return await self._loop.sock_recv(self.sock, size)

        pieces = []
        with suppress(ssl.SSLZeroReturnError, ssl.SSLWantReadError):
            pieces.append(await self._with_input(lambda: self._tls.read(size), size))
            while pieces[-1] and (self._incoming.pending or self._tls.pending()):
                pieces.append(self._tls.read(size))
        return b"".join(pieces)

    async def receive_head(self):
        head = b""
        while not head.endswith(b"\r\n\r\n"):
            head += await self.receive(1) or fail_with(ConnectionError(f"EOF after {head}"))
        return head

    async def end(self, ending):
        if self._tls is not None and ending in ("closes", "closes early", "half-closes"):
            with suppress(ssl.SSLWantReadError):
                self._tls.unwrap()
            await self._flush()

        if ending == "dies in a record":
            self._tls.write(bytes(1000))
            await self._loop.sock_sendall(self.sock, self._outgoing.read()[:500])
        if ending == "resets":
            self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        if ending == "half-closes":
            self._half_close()
        elif ending not in ("stays", *CUT_BY_SERVICE):
            self.sock.close()

    def _half_close(self):
        try:
            self.sock.shutdown(socket.SHUT_WR)
        except OSError as error:
            # An HTTP client closes as soon as it has the whole body. Its kernel then answers our
            # close_notify with a reset, which can arrive before this call.
            if error.errno != errno.ENOTCONN:
                raise


def fail_with(error):
    raise error


class Run:
    """One transfer. Run `client` and `server` at once, and then look at `received` and `answer`."""

    def __init__(self, transfer, place):
        self.transfer = transfer
        self.place = place
        self.received = None
        self.answer = None
        self._is_connected = False
        self._has_first_byte = False

    async def client(self):
        transfer = self.transfer
        with closing(self.place.pod_socket()) as sock:
            if transfer.is_receiver_slow:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
            try:
                connection = await self._connect(sock)
            except OSError as error:
                if transfer.is_upload or transfer.is_complete:
                    raise
                self.received = Received(b"", error)  # the server's reset was faster
                return

            if transfer.is_upload:
                await self._send(connection, self._request_head("POST"))
            else:
                if transfer.framing:
                    await connection.send(self._request_head("GET") + b"\r\n")
                await self._receive(connection, h11.CLIENT)

    async def server(self):
        transfer = self.transfer
        listener = self.place.listeners[443 if transfer.server_tls else 80]
        sock, _ = await asyncio.get_running_loop().sock_accept(listener)
        with closing(sock):
            if transfer.is_receiver_slow:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
            connection = Connection(sock)
            if transfer.server_tls:
                await connection.start_tls(self.place.server_context, server_side=True)
            self._is_connected = True

            if transfer.is_upload:
                await self._receive(connection, h11.SERVER)
            else:
                if transfer.framing:
                    await connection.receive_head()
                await self._send(connection, b"HTTP/1.1 200 OK\r\n")

    async def _connect(self, sock):
        transfer = self.transfer
        if transfer.way in PORTS:
            service = "forwarding-with-h11" if transfer.is_http_1_0 else "forwarding"
            address = self.place.addresses[service], PORTS[transfer.way] + transfer.client_tls
        elif transfer.way == "credential proxy":
            address = self.place.addresses["credential-proxy"], 443
        else:
            address = self.place.addresses["proxy"], PROXY_PORT
        connection = Connection(sock)
        await asyncio.get_running_loop().sock_connect(sock, address)

        if transfer.way == "HTTP proxy's tunnel":
            target = f"{UPSTREAM}:{443 if transfer.server_tls else 80}"
            await connection.send(f"CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n\r\n".encode())
            head = await connection.receive_head()
            if not head.startswith(b"HTTP/1.1 200"):
                raise ConnectionError(head)
        if transfer.client_tls:
            await connection.start_tls(self.place.client_context, server_hostname=HOST)
        if transfer.way in PORTS and not transfer.framing:
            await connection.send(f"{self._plan()}\n".encode())
        return connection

    def _plan(self):
        transfer = self.transfer
        plan = {"server": UPSTREAM, "tls": transfer.server_tls, "is_upload": transfer.is_upload}
        plan["pause_s"] = self.place.short_pause_s if transfer.is_service_slow else 0
        plan["raises_after"] = transfer.size if transfer.ending == "service raises" else None
        return json.dumps(plan | {"read_size": transfer.read_size, "read_limit": transfer.read_limit})

    def _request_head(self, method):
        target = f"http://{UPSTREAM}/" if self.transfer.way == "HTTP proxy" else "/"
        version = "1.0" if self.transfer.is_http_1_0 else "1.1"
        return f"{method} {target} HTTP/{version}\r\nHost: {HOST}\r\nPlan: {self._plan()}\r\n".encode()

    def _message(self, head):
        transfer = self.transfer
        data = DATA[: transfer.size]
        if transfer.framing == "length":
            return b"%sContent-Length: %d\r\n\r\n%s" % (head, len(data) + (not transfer.is_complete), data)
        if transfer.framing == "chunks":
            pieces = [data[start : start + 50_000] for start in range(0, len(data), 50_000)]
            pieces += [b""] if transfer.is_complete else []
            body = b"".join(b"%x\r\n%s\r\n" % (len(piece), piece) for piece in pieces)
            return b"%sTransfer-Encoding: chunked\r\n\r\n%s" % (head, body)
        if transfer.framing == "close":
            return b"%s\r\n%s" % (head, data)
        return data

    async def _send(self, connection, head):
        transfer = self.transfer
        await connection.send(self._message(head))
        if transfer.is_abandoned or not transfer.is_complete:  # or the service might never connect
            await self._until(lambda: self._is_connected)
        if transfer.has_answer and not transfer.framing and (transfer.client_tls or transfer.server_tls):
            # Until `relay` is called, close_notify closes both directions.
            await self._until(lambda: self._has_first_byte)
        await connection.end(transfer.ending)
        if transfer.ending == "drain ends":
            self.place.end_drain()

        if transfer.has_answer:
            self.answer = b""
            while ANSWER not in self.answer and (data := await connection.receive(1000)):
                self.answer += data
        await self._until(lambda: self.received is not None)

    async def _until(self, condition):
        while not condition():  # noqa: ASYNC110 (in the test kit, the two peers are on different hosts)
            await asyncio.sleep(self.place.short_pause_s)

    async def _receive(self, connection, role):
        data = bytearray()
        pieces = self._pieces(connection, data)
        try:
            async for piece in self._body(pieces, role) if self.transfer.framing else pieces:
                data += piece
        except (OSError, h11.RemoteProtocolError) as error:
            self.received = Received(bytes(data), error)
            return

        self.received = Received(bytes(data), None)
        if self.transfer.has_answer:
            head = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(ANSWER)
            await connection.send(head + ANSWER if self.transfer.framing else ANSWER)

    async def _pieces(self, connection, so_far):
        """Yield what arrives, with the receiver's pauses."""
        transfer = self.transfer
        pauses = sorted(fraction * transfer.size for fraction in transfer.long_pauses)
        worker_pause = transfer.worker_pause if self.place.pause_worker else None
        is_counted = transfer.ending == "stays" and not transfer.framing
        while not (is_counted and len(so_far) >= transfer.size):
            if worker_pause is not None and worker_pause * transfer.size <= len(so_far):
                worker_pause = None
                self.place.pause_worker()
            while pauses and pauses[0] <= len(so_far):
                del pauses[0]
                await asyncio.sleep(self.place.long_pause_s)
            if transfer.is_receiver_slow:
                await asyncio.sleep(self.place.short_pause_s)

            piece = await connection.receive(transfer.read_size)
            if not piece:
                return
            self._has_first_byte = True
            yield piece

    async def _body(self, pieces, role):
        """Yield the body of the HTTP message in `pieces`. An error status raises ConnectionError."""
        parser = h11.Connection(role)
        if role is h11.CLIENT:
            parser.send(h11.Request(method="GET", target="/", headers=[("Host", HOST)]))
        while True:
            match parser.next_event():
                case h11.NEED_DATA:
                    parser.receive_data(await anext(pieces, b""))
                case h11.Response(status_code=status) if status != 200:
                    raise ConnectionError(f"status {status}")
                case h11.Data(data=data):
                    yield data
                case h11.ConnectionClosed():
                    raise ConnectionError("EOF before a message")
                case h11.EndOfMessage():
                    return
