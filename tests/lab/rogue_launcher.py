"""Misuses the socket of a package in a lab, as a faulty or hostile `juneau worker` would."""

import fcntl
import json
import os
import socket
import time
from contextlib import ExitStack, suppress

from juneau.worker_protocol import messages
from juneau.worker_protocol.attachment import PROTOCOL

TUNSETPERSIST = 0x400454CB


class Rogue(ExitStack):
    def __init__(self, path, *, timeout_s=60):
        super().__init__()
        self.link = self.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        self.link.settimeout(timeout_s)
        directory = os.open(path.parent, os.O_PATH)  # the whole path may be too long
        self.callback(os.close, directory)
        self.link.connect(f"/proc/self/fd/{directory}/{path.name}")

    def ask(self, message, *fds):
        """Send bytes or JSON. Return the reply and its descriptors, or None if the daemon has hung up."""
        socket.send_fds(
            self.link, [message if isinstance(message, bytes) else json.dumps(message).encode()], fds
        )
        return self.receive()

    def receive(self):
        body, given, _, _ = socket.recv_fds(self.link, 1 << 16, 253)
        for fd in given:
            self.callback(os.close, fd)
        return json.loads(body or "null"), given

    def hello(self, protocol=PROTOCOL, **fields):
        launcher = {"name": "rogue", "started": time.monotonic(), **fields}
        return self.ask({"type": "hello", "protocol": protocol, "launcher": launcher})[0]

    def attach(self, number, *queue):
        return self.ask({"type": "attach", "process": number, "status": {}}, *queue)

    def report(self, channel, *reports):
        os.write(channel, b"".join(map(messages.packed_report, reports)))


def abandon_taps(path, count):
    """Attach so many processes one after the other, and make the TAP of each persistent."""
    for _ in range(count):
        with Rogue(path) as rogue:
            rogue.hello()
            _, (_, queue, *_) = rogue.attach(1)
            fcntl.ioctl(queue, TUNSETPERSIST, 1)


def connect_often(path, count):
    """Say hello on so many connections, without waiting for a reply. Return how many were made."""
    made = 0
    for _ in range(count):
        with suppress(BlockingIOError), Rogue(path, timeout_s=0) as rogue:
            rogue.link.send(
                json.dumps(
                    {"type": "hello", "protocol": PROTOCOL, "launcher": {"name": "a", "started": 0}}
                ).encode()
            )
            made += 1
    return made
