"""The client in the standalone script that reproduces a finding of the fuzzer.

Its methods perform steps such as sending, receiving and pausing on a kernel socket, as `conversation.Client`
does on the simulated network.
"""

import contextlib
import socket
import ssl
import struct
import threading
import time
from collections.abc import Callable
from typing import Any

from juneau.testing.fuzz.reproducers.hosting import LONG_PAUSE_S, START_S, State, finish, pause


class Connection:
    """A client's connection to the server. It collects the server's data in `received` while it waits for a
    reply or pauses, unless `is_reading` is false. Once the connection is lost, steps that need it do nothing.
    """

    def __init__(self) -> None:
        self.sent = bytearray()
        self.received = bytearray()
        self.last_reply_start = 0
        self.end = ""
        """A description of how the server has ended the connection, or "" while it is open."""
        self.is_reading = True
        self.is_complete = True
        self._sock: Any = None
        self.connect()

    def connect(self) -> None:
        self.close()
        self._awaited = len(self.received)
        self._has_waited = False
        self.end = ""
        may_be_starting = State.is_hosted and not State.has_connected
        for _ in range(10 * START_S if may_be_starting else 1):
            self._sock = socket.socket(type=State.kind)
            self._peer = State.address
            if State.buffer_bytes:
                self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, State.buffer_bytes)
            try:
                if State.kind == socket.SOCK_STREAM:
                    self._sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    self._sock.settimeout(10)
                    self._sock.connect(self._peer)
                else:
                    self._sock.bind(("", 0))
            except OSError as error:
                self.close()
                self.end = repr(error)
                time.sleep(0.1)
            else:
                State.has_connected = True
                self.end = ""
                return
        if not State.has_connected:
            finish(2, f"No verdict: cannot connect to {State.address}: {self.end}")

    def send(self, data: bytes) -> None:
        if self._has_waited:
            self._has_waited = False
            self._awaited = len(self.received)
        self.sent += data
        self.last_reply_start = len(self.received)
        if State.kind == socket.SOCK_DGRAM:
            self._try(lambda: self._sock.sendto(data, self._peer))
        else:
            self._try(lambda: self._sock.sendall(data))

    def receive(self, size: int, timeout: float) -> None:
        """Wait up to `timeout` seconds for a reply of `size` bytes. It may be shorter, or missing."""
        start = self._awaited
        deadline = time.perf_counter() + timeout
        while len(self.received) < start + size and self._read(deadline - time.perf_counter()):
            pass
        self._has_waited = True
        self._awaited = min(start + size, len(self.received))

    def wait(self, seconds: float) -> None:
        if seconds > LONG_PAUSE_S:
            self.wait(0.5)
            pause(seconds)
            seconds = 0.1
        deadline = time.perf_counter() + seconds
        while self._read(deadline - time.perf_counter()):
            pass
        time.sleep(max(0, deadline - time.perf_counter()))

    def start_tls(self, name: str, alpn: str) -> None:
        def handshake() -> None:
            self._sock = context.wrap_socket(self._sock, server_hostname=name or None)

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        context.set_alpn_protocols([alpn] if alpn else [])
        self._try(handshake)

    def shutdown(self) -> None:
        if isinstance(self._sock, ssl.SSLSocket):
            with contextlib.suppress(OSError):  # it has sent close_notify, and waits for the server's
                self._sock.setblocking(False)
                self._sock.unwrap()
        self._try(lambda: socket.socket.shutdown(self._sock, socket.SHUT_WR))

    def reset(self) -> None:
        self._try(lambda: self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)))
        self.is_complete = False
        self.close()

    def close(self) -> None:
        if self._sock is not None:
            self._sock.close()
            self._sock = None

    def _try(self, call: Callable[[], object]) -> None:
        try:
            if self._sock is not None:
                self._sock.settimeout(10)
                call()
        except OSError as error:
            self.end = self.end or repr(error)

    def _read(self, timeout: float) -> bool:
        """Read once, for up to `timeout` seconds. Return whether data has come."""
        if self._sock is None or not self.is_reading or timeout <= 0:
            return False
        try:
            self._sock.settimeout(timeout)
            if State.kind == socket.SOCK_DGRAM:
                data, self._peer = self._sock.recvfrom(65_536)  # a server may answer from another port
            else:
                data = self._sock.recv(65_536)
                if not data:
                    self.end = self.end or "the server closes"
        except TimeoutError:
            return False
        except OSError as error:
            self.end = self.end or repr(error)
            return False
        self.received += data
        return bool(data)


def perform(steps: Callable[[Connection], None], count: int = 1) -> list[Connection]:
    """Let `count` clients perform the steps at once and then close. Return their connections."""

    def run() -> None:
        client = Connection()
        clients.append(client)
        steps(client)
        client.wait(0.3)
        client.close()

    clients: list[Connection] = []
    threads = [threading.Thread(target=run) for _ in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    for client in clients[:2]:
        shown = bytes(client.received[:400])
        print(f"{steps.__name__}: received {len(client.received)} bytes: {shown!r} {client.end}", flush=True)
    return clients
