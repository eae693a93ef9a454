"""Run programs with requests, httpx, paho-mqtt and websockets.sync on the kernel and on a simulated host.

    python -m tests.foreign.clients [NAME…]

Each returns what happened, with the second of each event. The kernel's times need a machine that is not busy.
"""

from __future__ import annotations

import contextlib
import http.server
import logging
import socket
import sys
import threading
import time
from functools import partial

import httpx
import paho.mqtt.client as mqtt
import requests
import websockets.sync.client
import websockets.sync.server

from juneau.testing.network import Network

HERE = "127.0.0.1"
TOLERANCE = 0.3
"""Seconds by which an event on the kernel may differ."""
CONNACK, PINGREQ, PINGRESP = b"\x20\x02\0\0", b"\xc0\0", b"\xd0\0"


class Events(list):
    def __init__(self):
        self._start = time.monotonic()

    def note(self, what):
        self.append((what, round(time.monotonic() - self._start, 2)))

    def attempt(self, call, *args, **kwargs):
        """Record the class of the error that the call raises."""
        try:
            call(*args, **kwargs)
        except Exception as error:  # noqa: BLE001 (whichever it is, it is compared)
            self.note(type(error).__name__)


@contextlib.contextmanager
def serving(server):
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    try:
        yield server.socket.getsockname()[1]
    finally:
        server.shutdown()
        thread.join()


@contextlib.contextmanager
def overloaded():
    """Yield a port whose accept queue is full, so that a SYN gets no reply."""
    with (
        socket.create_server((HERE, 0), backlog=0) as listener,
        socket.create_connection(listener.getsockname()),
    ):
        yield listener.getsockname()[1]


def browse(client):
    events = Events()

    class Handler(http.server.BaseHTTPRequestHandler):
        protocol_version, timeout = "HTTP/1.1", 1

        def setup(self):
            events.note("connection")
            super().setup()

        def do_GET(self):
            if self.path == "/never":
                return
            self.send_response(200)
            self.send_header("Content-Length", "50000")
            if self.path == "/close":
                self.send_header("Connection", "close")
            self.end_headers()
            self.wfile.write(bytes(50_000))

        def log_message(self, *args):
            pass

    def get(port, path="/", timeout=5):
        assert len(client.get(f"http://{HERE}:{port}{path}", timeout=timeout).content) == 50_000

    with http.server.ThreadingHTTPServer((HERE, 0), Handler) as server, serving(server) as port, client:
        for path in ("/", "/", "/", "/close", "/", "/"):
            get(port, path)
        time.sleep(2)  # the server closes the idle connection
        get(port)
        events.attempt(get, port, "/never", 0.5)
        with overloaded() as silent:
            events.attempt(get, silent, timeout=1.5)
    return events


def with_requests():
    session = requests.Session()
    session.trust_env = False
    return browse(session)


def with_httpx():
    return browse(httpx.Client(trust_env=False, verify=False))


def with_paho():
    """The broker answers one ping only. The client notices that, and connects again."""
    events = Events()

    def accept(listener):
        sock, _ = listener.accept()
        events.note("connection")
        sock.recv(1000)
        sock.sendall(CONNACK)
        return sock

    def broker(listener):
        with accept(listener) as sock:
            for answer in (PINGRESP, b""):
                assert sock.recv(2) == PINGREQ
                events.note("ping")
                sock.sendall(answer)
            assert sock.recv(2) == b""
            events.note("closed")
        accept(listener).close()

    client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, "client")
    with socket.create_server((HERE, 0)) as listener:
        client.connect(*listener.getsockname(), keepalive=2)
        client.loop_start()
        broker(listener)
        client.disconnect()
        client.loop_stop()
    return events


def with_websockets():
    events = Events()
    connect = partial(websockets.sync.client.connect, proxy=None)

    def echo(connection):
        events.note("connection")
        with contextlib.suppress(websockets.ConnectionClosed):
            for message in connection:
                if message == "hang":
                    with connection.protocol_mutex:  # so no ping is answered
                        time.sleep(3)
                else:
                    connection.send(message)

    with serving(websockets.sync.server.serve(echo, HERE, 0)) as port:
        with connect(f"ws://{HERE}:{port}", ping_interval=1, ping_timeout=0.5, close_timeout=0.5) as client:
            for message in ("a", "b" * 100_000):
                client.send(message)
                assert client.recv() == message
            events.attempt(client.recv, timeout=1.5)
            client.send("hang")
            events.attempt(client.recv)
        with socket.create_server((HERE, 0)) as mute:
            events.attempt(connect, f"ws://{HERE}:{mute.getsockname()[1]}", open_timeout=2, close_timeout=0.5)
    return events


PROGRAMS = {
    "requests": with_requests,
    "httpx": with_httpx,
    "paho-mqtt": with_paho,
    "websockets": with_websockets,
}


def simulate(program, **options):
    with Network(**options) as net, net.entered(net.host("here")):
        return program()


def agree(ours, theirs):
    return len(ours) == len(theirs) and all(
        what == other and abs(when - then) <= TOLERANCE
        for (what, when), (other, then) in zip(ours, theirs, strict=True)
    )


def main() -> int:
    logging.disable(logging.CRITICAL)
    failed = False
    for name in sys.argv[1:] or PROGRAMS:
        simulated, real = simulate(PROGRAMS[name]), PROGRAMS[name]()
        failed |= not agree(simulated, real)
        print(f"{name}: {'as on the kernel' if agree(simulated, real) else 'DIFFERS'}")
        for side, events in (("simulated", simulated), ("kernel", real)):
            print(f"  {side:<10}", ", ".join(f"{when:.2f} {what}" for what, when in events), flush=True)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
