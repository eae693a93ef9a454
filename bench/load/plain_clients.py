"""The clients of `bench.plain_handlers`. Arguments: WORKLOAD ADDRESS UPSTREAM SERVER_PID SECONDS.

It prints the server's CPU time and the median duration of one operation, both in µs. The client itself reads
the server's CPU clock, so that neither its connections nor its warm-up count.
"""

from __future__ import annotations

import socket
import sys
import time
from collections.abc import Callable
from statistics import median
from typing import Final, NamedTuple

from bench.model import cpu_s_of

PORT: Final = 9010
MESSAGE_BYTES: Final = 1_000_000
_LINE: Final = b"x" * 99 + b"\n"
_SUBSCRIBERS: Final = 200
_DATAGRAM: Final = b"x" * 8_000
_BURST: Final = 5
"""The datagrams that are sent at once. Many more would overflow a kernel socket's receive buffer."""
_BURST_PAUSE_S: Final = 0.005
_WARM_UP_SHARE: Final = 0.2


class Cost(NamedTuple):
    server_cpu_us: float
    duration_us: float


class Client:
    """Each public method measures one workload."""

    def __init__(self, address: str, upstream: str, server_pid: int, seconds: float) -> None:
        self._address = address
        self._proxy = f"proxy {upstream}"
        self._relay = f"relay {upstream}"
        self._server_pid = server_pid
        self._seconds = seconds
        self._buffer = bytearray(MESSAGE_BYTES)
        self._operations = 0  # with those of the warm-up

    def request(self) -> Cost:
        return self._exchanges(["direct", "echo"], _LINE, len(_LINE))

    def read(self) -> Cost:
        return self._exchanges(["read"], b"x" * MESSAGE_BYTES, 1)

    def write(self) -> Cost:
        return self._exchanges(["write"], b"\n", MESSAGE_BYTES)

    def proxy_request(self) -> Cost:
        return self._exchanges([self._proxy, "direct", "echo"], _LINE, len(_LINE))

    def proxy_download(self) -> Cost:
        return self._download(self._proxy)

    def relay_request(self) -> Cost:
        return self._exchanges([self._relay, "direct", "echo"], _LINE, len(_LINE))

    def relay_download(self) -> Cost:
        return self._download(self._relay)

    def _download(self, proxy: str) -> Cost:
        with self._connect(proxy, "direct", f"down {1 << 40}") as connection:
            return self._measure(lambda: self._receive(connection, MESSAGE_BYTES))

    def publish(self) -> Cost:
        subscribers = []
        for _ in range(_SUBSCRIBERS):
            subscribers.append(self._connect("subscribe"))
            self._receive(subscribers[-1], 1)

        def publish_line() -> None:
            subscribers[0].sendall(_LINE)
            for subscriber in subscribers:
                self._receive(subscriber, len(_LINE))

        return self._measure(publish_line)

    def fragments(self) -> Cost:
        def send_burst() -> None:
            for _ in range(_BURST):
                sender.sendto(_DATAGRAM, (self._address, PORT))
            time.sleep(_BURST_PAUSE_S)

        received_before = self._datagrams_received()
        with socket.socket(type=socket.SOCK_DGRAM) as sender:
            burst = self._measure(send_burst)

        # A server that loses datagrams must not look cheaper.
        received = self._datagrams_received() - received_before
        if not received:
            sys.exit("the server has received no datagram")
        return Cost(*(each * self._operations / received for each in burst))

    def _datagrams_received(self) -> int:
        with self._connect("count") as connection:
            return int(connection.recv(100))

    def _exchanges(self, commands: list[str], request: bytes, reply_bytes: int) -> Cost:
        def exchange() -> None:
            connection.sendall(request)
            self._receive(connection, reply_bytes)

        with self._connect(*commands) as connection:
            return self._measure(exchange)

    def _connect(self, *commands: str) -> socket.socket:
        connection = socket.create_connection((self._address, PORT))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.sendall("".join(f"{command}\n" for command in commands).encode())
        return connection

    def _receive(self, connection: socket.socket, size: int) -> None:
        if connection.recv_into(self._buffer, size, socket.MSG_WAITALL) != size:
            sys.exit("the server has closed the connection too early")

    def _measure(self, operation: Callable[[], None]) -> Cost:
        self._repeat(operation, self._seconds * _WARM_UP_SHARE)

        before_s = cpu_s_of(self._server_pid)
        durations_s = self._repeat(operation, self._seconds)
        cpu_s = cpu_s_of(self._server_pid) - before_s
        return Cost(1e6 * cpu_s / len(durations_s), 1e6 * median(durations_s))

    def _repeat(self, operation: Callable[[], None], seconds: float) -> list[float]:
        """Run `operation` at least once, and until `seconds` have passed. Return the duration of each run."""
        durations_s = []
        now = time.monotonic()
        end = now + seconds
        while now <= end:
            began = now
            operation()
            now = time.monotonic()
            durations_s.append(now - began)
        self._operations += len(durations_s)
        return durations_s


def main(workload: str, address: str, upstream: str, server_pid: str, seconds: str) -> None:
    client = Client(address, upstream, int(server_pid), float(seconds))
    print(*getattr(client, workload)())


if __name__ == "__main__":
    main(*sys.argv[1:])
