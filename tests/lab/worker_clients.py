"""Clients that run in Pods. Their first argument is the name of a function."""

import json
import select
import socket
import sys
import time
from contextlib import suppress

DNS = ("10.80.0.2", 53)
NEIGHBOUR = ("10.80.0.21", 7200)
ANYTHING = ("10.80.0.20", 7100)
QUERY = b"\1\2\1\0\0\1\0\0\0\0\0\0\12kubernetes\7default\3svc\7cluster\5local\0\0\1\0\1"
LOST_S = 60.0


def run(code):
    """Let the service run some code, and print its answer."""
    with socket.create_connection(ANYTHING, timeout=60) as link, suppress(ConnectionResetError):
        link.sendall(code.encode())
        link.shutdown(socket.SHUT_WR)
        with link.makefile() as answer:
            print(answer.read())


def begin(code):
    """Let the service run some code, and do not wait for its end."""
    with socket.create_connection(ANYTHING, timeout=60) as link:
        link.sendall(code.encode())


def measure():
    """Query DNS and the well-behaved service until stdin is closed. Print their answers' median, p99 and
    maximum, in ms.

    It fails if an answer is lost.
    """
    asked = {"dns": (DNS, QUERY), "neighbour": (NEIGHBOUR, b"x")}
    times = {name: [] for name in asked}
    print("ready", flush=True)
    while len(times["dns"]) < 10 or not select.select([sys.stdin], [], [], 0.002)[0]:
        for name, (address, question) in asked.items():
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as link:
                link.settimeout(LOST_S)
                link.connect(address)
                began = time.monotonic()
                link.send(question)
                link.recv(512)
                times[name].append(time.monotonic() - began)
    for each in times.values():
        each.sort()
    found = {
        name: [each[len(each) // 2], each[len(each) * 99 // 100], each[-1]] for name, each in times.items()
    }
    print(json.dumps({name: [round(1000 * s, 2) for s in row] for name, row in found.items()}))


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
