"""The clients of `bench.bursts`. Arguments: ADDRESS and either a kind of burst, or "neighbour".

A burst's client sends its messages, waits until the service has processed them, and prints their number. The
neighbour makes round trips until its input ends, and prints their 99th percentile and their maximum in ms.
"""

from __future__ import annotations

import select
import socket
import ssl
import sys
import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack
from typing import Final

TCP: Final = 9020
TLS: Final = 9021
WEBSOCKET: Final = 9022
UDP: Final = 9023
ASYNC_UDP: Final = 9024

ASK: Final = b"ask\n"
"""The service answers this line with the number of messages that it has processed for the caller's VPC."""
MESSAGES: Final = 20_000
_MESSAGE: Final = b"put 21.5 ok\n"
_INTERVAL_S: Final = 0.002
_TIMEOUT_S: Final = 60
_UPGRADE: Final = (
    b"GET / HTTP/1.1\r\nHost: bursts\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Version: 13\r\n\r\n"
)


def _connect(address: str, port: int) -> socket.socket:
    return socket.create_connection((address, port), _TIMEOUT_S)


def _ask(connection: socket.socket) -> int:
    connection.sendall(ASK)
    return _read_reply(connection)


def _read_reply(connection: socket.socket) -> int:
    return int(connection.recv(16))  # each reply has 16 bytes


def _lines(address: str, opened: ExitStack, connections: int = 1) -> None:
    for connection in [opened.enter_context(_connect(address, TCP)) for _ in range(connections)]:
        connection.sendall(_MESSAGE * (MESSAGES // connections))


def _lines_with_tls(address: str, opened: ExitStack) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    opened.enter_context(context.wrap_socket(_connect(address, TLS))).sendall(_MESSAGE * MESSAGES)


def _frames(address: str, opened: ExitStack) -> None:
    connection = opened.enter_context(_connect(address, WEBSOCKET))
    connection.sendall(_UPGRADE)
    if not connection.recv(1_000).startswith(b"HTTP/1.1 101"):
        sys.exit("the service has refused the WebSocket")
    binary_frame = bytes([0x82, 0x80 | len(_MESSAGE), 0, 0, 0, 0]) + _MESSAGE  # its mask is zero
    connection.sendall(binary_frame * MESSAGES)


def _datagrams(address: str, port: int) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as sender:
        for _ in range(MESSAGES):
            sender.sendto(_MESSAGE, (address, port))


BURSTS: Final[dict[str, Callable[[str, ExitStack], object]]] = {
    "none": lambda *_: time.sleep(1),
    "tcp": _lines,
    "tcp-100": lambda address, opened: _lines(address, opened, 100),
    "tls": _lines_with_tls,
    "udp": lambda address, _: _datagrams(address, UDP),
    "udp-async": lambda address, _: _datagrams(address, ASYNC_UDP),
    "websocket": _frames,
}


def burst(address: str, kind: str) -> None:
    with ExitStack() as opened:
        counter = opened.enter_context(_connect(address, TCP))
        at_start = processed = _ask(counter)
        BURSTS[kind](address, opened)

        # Datagrams may have been dropped, so wait until the count stands still.
        while processed - at_start < MESSAGES:
            time.sleep(0.2)
            earlier, processed = processed, _ask(counter)
            if processed == earlier:
                break
    print(processed - at_start)


def neighbour(address: str) -> None:
    """Send each request when it is due, without waiting for the last reply. Otherwise a stall of seconds
    would delay only one request, and not show in a percentile.
    """
    durations_s = []
    sent_at: deque[float] = deque()
    with _connect(address, TCP) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        _ask(connection)
        print("ready", flush=True)

        due = time.monotonic()
        while not select.select([sys.stdin], [], [], 0)[0]:
            if time.monotonic() >= due:
                sent_at.append(time.monotonic())
                connection.sendall(ASK)
                due += _INTERVAL_S
            elif select.select([connection], [], [], max(0, due - time.monotonic()))[0]:
                _read_reply(connection)
                durations_s.append(time.monotonic() - sent_at.popleft())
        for began in sent_at:
            _read_reply(connection)
            durations_s.append(time.monotonic() - began)

    durations_s.sort()
    print(1e3 * durations_s[int(0.99 * len(durations_s))], 1e3 * durations_s[-1])


if __name__ == "__main__":
    if sys.argv[2] == "neighbour":
        neighbour(sys.argv[1])
    else:
        burst(*sys.argv[1:])
