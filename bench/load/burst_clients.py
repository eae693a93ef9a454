"""The clients of `bench.bursts`. Arguments: ADDRESS and either a kind of burst, or "neighbour" and a port.

A burst's client sends its messages, waits until the service has processed them, and prints their number. The
neighbour makes round trips until its input ends, and prints their 99th percentile and their maximum in ms.
"""

from __future__ import annotations

import asyncio
import select
import socket
import ssl
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from ipaddress import IPv4Address
from typing import Final

TCP: Final = 9020
TLS: Final = 9021
WEB: Final = 9022
UDP: Final = 9023
ASYNC_UDP: Final = 9024
BLOCKS: Final = 9025
BLOCKS_WITH_TIMEOUT: Final = 9026
ANYIO: Final = 9027
PROTOCOL: Final = 9028
PROTOCOL_TLS: Final = 9029
FROM_UPSTREAM: Final = 9030
UPSTREAM_LINES: Final = 9031
UPSTREAM_ECHO: Final = 9032
POOL: Final = 9033
SLOW_REQUESTS: Final = 9034
QUERIES: Final = 9035
UPSTREAM_DATABASE: Final = 9036
PROXIED_HOST: Final = "api.example.com"

ASK: Final = b"ask\n"
"""The service answers this line with the number of messages that it has processed for the caller's VPC."""
MESSAGES: Final = 20_000
MESSAGE: Final = b"put 21.5 ok xyz\n"
LINES: Final = MESSAGE * MESSAGES
HANDSHAKES: Final = 200
REQUESTS: Final = 500
QUERIES_AT_ONCE: Final = 250
TINY_FRAME: Final = b"\x82\x01."
TINY_FRAMES: Final = 100_000
_BULK: Final = (bytes(65_535) + b"\n") * 128
_INTERVAL_S: Final = 0.002
_TIMEOUT_S: Final = 60
_DOWNLOAD: Final = b"GET /rows?%d HTTP/1.1\r\nHost: bursts\r\nConnection: close\r\n\r\n"
_UPGRADE: Final = (
    b"GET / HTTP/1.1\r\nHost: api.example.com\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Version: 13\r\n\r\n"
)


def _connect(address: str, port: int) -> socket.socket:
    return socket.create_connection((address, port), _TIMEOUT_S)


def _ask(connection: socket.socket) -> int:
    connection.sendall(ASK)
    return _read_reply(connection)


def _read_reply(connection: socket.socket) -> int:
    return int(connection.recv(16))  # each reply has 16 bytes


def _read_all(connection: socket.socket) -> bytes:
    return b"".join(iter(partial(connection.recv, 65_536), b""))


def _tls_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def _lines(address: str, opened: ExitStack, *, port: int, connections: int = 1) -> None:
    for connection in [opened.enter_context(_connect(address, port)) for _ in range(connections)]:
        connection.sendall(MESSAGE * (MESSAGES // connections))


def _lines_with_tls(address: str, opened: ExitStack, *, port: int) -> None:
    opened.enter_context(_tls_context().wrap_socket(_connect(address, port))).sendall(LINES)


def _lines_after_bulk(address: str, opened: ExitStack) -> None:
    opened.enter_context(_connect(address, PROTOCOL)).sendall(_BULK + LINES)


def _requests(address: str, opened: ExitStack) -> None:
    connections = [opened.enter_context(_connect(address, SLOW_REQUESTS)) for _ in range(REQUESTS // 2)]
    for _ in range(2):
        for connection in connections:
            connection.sendall(MESSAGE)
        for connection in connections:
            _read_reply(connection)


def _queries(address: str, opened: ExitStack) -> None:
    for connection in [opened.enter_context(_connect(address, QUERIES)) for _ in range(QUERIES_AT_ONCE)]:
        _read_reply(connection)


def _downloads(address: str, opened: ExitStack, *, count: int) -> int:
    connections = [opened.enter_context(_connect(address, WEB)) for _ in range(count)]
    for connection in connections:
        connection.sendall(_DOWNLOAD % (MESSAGES // count))
    return sum(_read_all(connection).count(MESSAGE) for connection in connections)


def _lines_after_query(address: str, opened: ExitStack) -> None:
    _ask(opened.enter_context(_connect(address, POOL)))
    _lines(address, opened, port=TCP, connections=200)


def _wrk(address: str, _: ExitStack) -> None:
    command = ["wrk", "-t1", "-c200", "-d2s", f"http://{address}:{WEB}/endpoint"]
    subprocess.run(command, check=True, capture_output=True, timeout=_TIMEOUT_S)


def _handshakes(address: str, _: ExitStack) -> None:
    async def fill_pool() -> None:
        opening = (asyncio.open_connection(address, TLS, ssl=context) for _ in range(HANDSHAKES))
        for reader, writer in await asyncio.gather(*opening):
            writer.write(MESSAGE + ASK)  # the service counts one message for each handshake
            await reader.readline()
            writer.transport.abort()

    context = _tls_context()
    asyncio.run(fill_pool())


def _frames_through_proxy(address: str, opened: ExitStack) -> int:
    """Receive the upstream server's frames through the credential proxy, and return their number."""
    plain = _connect(str(IPv4Address(address) + 1), 443)
    connection = opened.enter_context(_tls_context().wrap_socket(plain, server_hostname=PROXIED_HOST))
    connection.sendall(_UPGRADE)
    return _read_all(connection).count(TINY_FRAME)


def _frames(address: str, opened: ExitStack) -> None:
    connection = opened.enter_context(_connect(address, WEB))
    connection.sendall(_UPGRADE)
    if not connection.recv(1_000).startswith(b"HTTP/1.1 101"):
        sys.exit("the service has refused the WebSocket")
    binary_frame = bytes([0x82, 0x80 | len(MESSAGE), 0, 0, 0, 0]) + MESSAGE  # its mask is zero
    connection.sendall(binary_frame * MESSAGES)


def _datagrams(address: str, port: int) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as sender:
        for _ in range(MESSAGES):
            sender.sendto(MESSAGE, (address, port))


BURSTS: Final[dict[str, Callable[[str, ExitStack], object]]] = {
    "none": lambda *_: time.sleep(1),
    "requests": _requests,
    "streamed": partial(_downloads, count=1),
    "downloads": partial(_downloads, count=40),
    "shared-pool": _lines_after_query,
    "wrk": _wrk,
    "tcp": partial(_lines, port=TCP),
    "tcp-100": partial(_lines, port=TCP, connections=100),
    "tls": partial(_lines_with_tls, port=TLS),
    "blocks": partial(_lines, port=BLOCKS),
    "wait-for": partial(_lines, port=BLOCKS_WITH_TIMEOUT),
    "anyio": partial(_lines, port=ANYIO),
    "protocol": partial(_lines, port=PROTOCOL),
    "protocol-50": partial(_lines, port=PROTOCOL, connections=50),
    "websocket": _frames,
    "upstream": lambda address, opened: opened.enter_context(_connect(address, FROM_UPSTREAM)),
    "handshakes": _handshakes,
    "credential-proxy": _frames_through_proxy,
    "protocol-tls": partial(_lines_with_tls, port=PROTOCOL_TLS),
    "after-bulk": _lines_after_bulk,
    "queries": _queries,
    "udp": lambda address, _: _datagrams(address, UDP),
    "udp-async": lambda address, _: _datagrams(address, ASYNC_UDP),
}


def burst(address: str, kind: str) -> None:
    with ExitStack() as opened:
        counter = opened.enter_context(_connect(address, TCP))
        at_start = processed = _ask(counter)
        counted_by_client = BURSTS[kind](address, opened)
        if isinstance(counted_by_client, int):
            print(counted_by_client)
            return

        # Datagrams may have been dropped, so wait until the count stands still.
        while processed - at_start < MESSAGES:
            time.sleep(0.2)
            earlier, processed = processed, _ask(counter)
            if processed == earlier:
                break
    print(processed - at_start)


def neighbour(address: str, port: int) -> None:
    """Send each request when it is due, without waiting for the last reply. Otherwise a stall of seconds
    would delay only one request, and not show in a percentile.
    """
    durations_s = []
    sent_at: deque[float] = deque()
    with _connect(address, port) as connection:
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
        neighbour(sys.argv[1], int(sys.argv[3]))
    else:
        burst(*sys.argv[1:])
