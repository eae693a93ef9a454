"""The upstream servers of `bench.bursts`. Argument: a PEM file with a certificate and its key.

Two answer a connection with one burst: of lines, or of tiny WebSocket frames behind TLS. The third echoes,
and the fourth collects many connections and then answers them all at once.
"""

from __future__ import annotations

import socket
import ssl
import sys
import threading

from bench.load.burst_clients import (
    LINES,
    MESSAGE,
    QUERIES_AT_ONCE,
    TINY_FRAME,
    TINY_FRAMES,
    UPSTREAM_DATABASE,
    UPSTREAM_ECHO,
    UPSTREAM_LINES,
)

_SWITCH = b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n"


def _send_lines(listener: socket.socket) -> None:
    while True:
        with listener.accept()[0] as connection:
            connection.sendall(LINES)


def _echo(listener: socket.socket) -> None:
    while True:
        with listener.accept()[0] as connection:
            while data := connection.recv(16_384):
                connection.sendall(data)


def _answer_together(listener: socket.socket) -> None:
    while True:
        for connection in [listener.accept()[0] for _ in range(QUERIES_AT_ONCE)]:
            with connection:
                connection.sendall(MESSAGE)


def _send_frames(listener: socket.socket, context: ssl.SSLContext) -> None:
    while True:
        with context.wrap_socket(listener.accept()[0], server_side=True) as connection:
            connection.recv(16_384)  # the request
            connection.sendall(_SWITCH + TINY_FRAME * TINY_FRAMES)


def main(pem: str) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem)
    for_lines = socket.create_server(("", UPSTREAM_LINES))
    for_echo = socket.create_server(("", UPSTREAM_ECHO))
    for_queries = socket.create_server(("", UPSTREAM_DATABASE), backlog=QUERIES_AT_ONCE)
    for_frames = socket.create_server(("", 443))
    print("ready", flush=True)

    threading.Thread(target=_send_lines, args=(for_lines,), daemon=True).start()
    threading.Thread(target=_echo, args=(for_echo,), daemon=True).start()
    threading.Thread(target=_answer_together, args=(for_queries,), daemon=True).start()
    _send_frames(for_frames, context)


if __name__ == "__main__":
    main(sys.argv[1])
