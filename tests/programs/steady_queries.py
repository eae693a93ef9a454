"""Runs in a Pod: `RATE DOMAIN SERVER:PORT...`. It prints `started`, and its counts after a line on stdin.

Each server gets RATE DNS queries a second, half over UDP and half over TCP. Each name is new, and no query
is repeated. An echo server passes too. At most 200 are unanswered, so a busy machine overflows no queue.
"""

import itertools
import json
import os
import socket
import sys
import threading
import time

TIMEOUT_S, WINDOW, PER_CONNECTION = 60, 200, 20
NXDOMAIN = 3
rate, domain, servers = int(sys.argv[1]) / 2, sys.argv[2], [each.split(":") for each in sys.argv[3:]]
numbers, done, seconds, errors = itertools.count(), threading.Event(), {"udp": [], "tcp": []}, []


def query():
    labels = f"q{os.getpid()}-{(number := next(numbers))}.{domain}.".encode().split(b".")
    name = b"".join(bytes([len(each)]) + each for each in labels)
    return (number % 2**16).to_bytes(2, "big") + bytes.fromhex("01000001000000000000") + name + b"\0\1\0\1"


def note(proto, waiting, reply):
    asked, began = waiting.pop(reply[:2])
    assert reply == asked or reply[3] & 15 == NXDOMAIN, f"response code {reply[3] & 15}"
    seconds[proto].append(time.monotonic() - began)


def ticks(per_second):
    due = time.monotonic()
    while not done.wait(due - time.monotonic()):
        due = max(due + 1 / per_second, time.monotonic() - 0.1)
        yield


def udp(server):
    waiting, free, sent = {}, threading.Semaphore(WINDOW), threading.Semaphore(0)
    link = socket.socket(type=socket.SOCK_DGRAM)
    link.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
    link.settimeout(TIMEOUT_S)
    link.connect(server)

    def receive():
        while sent.acquire() and waiting:
            note("udp", waiting, link.recv(999))
            free.release()

    receiver = start(receive)
    for _ in ticks(rate):
        if free.acquire(timeout=1):
            asked = query()
            waiting[asked[:2]] = asked, time.monotonic()
            link.send(asked)
            sent.release()
    sent.release()
    receiver.join()
    assert not waiting, f"{len(waiting)} are lost"


def tcp(server):
    for _ in ticks(rate / PER_CONNECTION):
        began = time.monotonic()
        with socket.create_connection(server, TIMEOUT_S) as link, link.makefile("rb") as replies:
            waiting = {(asked := query())[:2]: (asked, began) for _ in range(PER_CONNECTION)}
            link.sendall(b"".join(len(each).to_bytes(2, "big") + each for each, _ in waiting.values()))
            while waiting:
                note("tcp", waiting, replies.read(int.from_bytes(replies.read(2), "big")))


def start(work, *arguments):
    thread = threading.Thread(target=work, args=arguments)
    thread.start()
    return thread


threading.excepthook = lambda failure: errors.append(f"{failure.thread.name}: {failure.exc_value!r}")
began = time.monotonic()
threads = [start(client, (host, int(port))) for host, port in servers for client in (udp, tcp)]
while not errors and not all(seconds.values()):
    time.sleep(0.01)
print("started", flush=True)
sys.stdin.readline()
done.set()
for thread in threads:
    thread.join()
times = [*seconds["udp"], *seconds["tcp"]]
figures = {
    "per_second": round(len(times) / (time.monotonic() - began)),
    "slowest_ms": round(max(times, default=0) * 1e3),
}
print(json.dumps({"errors": errors, "answered": len(times), **figures}))
