"""Runs in the Pods of traffic.py: `serve`, or `call PEER ENDPOINT NAMES`."""

import hashlib
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

enough, sent = threading.Event(), []


class Handler(BaseHTTPRequestHandler):
    """/download sends random bytes until /enough is called. /sha256 has their checksum."""

    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        if self.path == "/download":
            enough.clear()
            sent.append(hashlib.sha256())
            while not enough.wait(0.02):
                sent[-1].update(data := os.urandom(50_000))
                self.wfile.write(data)
        elif self.path == "/enough":
            enough.set()
        else:
            text = sent[-1].hexdigest() if self.path == "/sha256" else socket.gethostname()
            self.wfile.write(f"{text}\n".encode())

    def log_message(self, *_):
        pass


def start(command):
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    return subprocess.Popen(["sh", "-c", command], stdin=subprocess.DEVNULL, start_new_session=True, **output)


def note(process, lines):
    for line in process.stdout:
        lines.append((time.monotonic(), line.strip()))


def resolve(name):
    """Return the addresses of a name. A new cookie keeps the kernel's cache from answering."""
    labels = b"".join(bytes([len(each)]) + each for each in f"{name}.".encode().split(b"."))
    question = bytes.fromhex("0001 0100 0001 0000 0000 0001") + labels + b"\0\1\0\1"
    with socket.socket(type=socket.SOCK_DGRAM) as link:
        link.settimeout(1)
        link.connect(("10.80.0.2", 53))
        link.send(question + bytes.fromhex("00 0029 04d0 00000000 000c 000a 0008") + os.urandom(8))
        reply = link.recv(999)
    records = reply[len(question) :]  # 16 bytes each, with a compressed name
    return [socket.inet_ntoa(records[16 * n + 12 : 16 * n + 16]) for n in range(reply[7])]


def look_up(names, lines):
    """Ask ten times a second, also during an outage. Starting dig that often costs too much CPU."""

    def once():
        with suppress(TimeoutError, ConnectionRefusedError):
            found = " ".join(address for name in names for address in resolve(name))
            lines.append((time.monotonic(), found))

    while True:
        threading.Thread(target=once, daemon=True).start()
        time.sleep(0.1)


def call(peer, endpoint, names):
    """Run all clients until a line comes on stdin. Then print each line of theirs with its time."""
    curl = "curl -sSN --max-time 30"
    # Five take turns, so that requests go on while one waits a second to repeat a lost SYN.
    curls = f"for n in 1 2 3 4 5; do {curl} --rate 2/s 'http://%s/[1-99999]' & sleep 0.1; done; wait"
    clients = {
        "ping": start(f"ping -n -i 0.1 {peer} | sed -un 's/.*bytes from \\(.*\\):.*/\\1/p'"),
        "curl to a Pod": start(curls % f"{peer}:8080"),
        "curl to an endpoint": start(curls % endpoint),
    }
    download = start(f"curl -sS http://{endpoint}/download | sha256sum")
    seen = {kind: [] for kind in (*clients, "DNS")}
    threading.Thread(target=look_up, args=(names.split(), seen["DNS"]), daemon=True).start()
    for kind, process in clients.items():
        threading.Thread(target=note, args=(process, seen[kind]), daemon=True).start()
    while not all(seen.values()):
        time.sleep(0.1)
    print("started", flush=True)
    sys.stdin.readline()
    over = time.monotonic()
    while any(lines[-1][0] < over for lines in seen.values()):  # a pause ends with an answer
        time.sleep(0.1)
    found = {"end": time.monotonic(), "seen": {kind: list(lines) for kind, lines in seen.items()}}
    for process in clients.values():
        os.killpg(process.pid, signal.SIGKILL)
    start(f"{curl} http://{endpoint}/enough").wait()
    found["received"] = download.communicate(timeout=60)[0].removesuffix("  -\n")
    found["sent"] = start(f"{curl} http://{endpoint}/sha256").communicate()[0].strip()
    print(json.dumps(found))


if sys.argv[1] == "serve":
    socket.getfqdn = str  # the server would ask DNS for its own name
    ThreadingHTTPServer.request_queue_size = 128
    ThreadingHTTPServer(("", 8080), Handler).serve_forever()
else:
    call(*sys.argv[2:])
