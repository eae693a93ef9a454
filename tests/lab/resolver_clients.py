"""Runs in a Pod: resolves names with several programs at once. Prints JSON: [client, name, answer, seconds].

The first argument is JSON: the names, and the command of each client.
"""

from __future__ import annotations

import json
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import product

import dns.flags
import dns.message
import dns.query
import dns.rcode

SERVER = "10.80.0.2"


def answer(command: list[str], name: str) -> str:
    done = subprocess.run([*command, name], capture_output=True, text=True)
    if command[0] == "getent":  # a line for each address
        lines = done.stdout.splitlines()
        return " ".join(sorted({line.split()[0] for line in lines})) or "unknown"
    return " ".join(sorted(done.stdout.split()))


def python(name: str) -> str:
    try:
        return " ".join(sorted({str(row[4][0]) for row in socket.getaddrinfo(name, None)}))
    except socket.gaierror as error:
        return "failure" if error.errno == socket.EAI_AGAIN else "unknown"


def resolved(name: str) -> str:
    """Query as systemd-resolved does: with EDNS0 and DO, without DO, without EDNS0; if truncated, over
    TCP."""
    if not name.endswith("."):
        return "has no search list here"
    seen = set()
    for options in ({"want_dnssec": True, "payload": 1472}, {"use_edns": 0, "payload": 1472}, {}):
        query = dns.message.make_query(name, "A", **options)
        reply, _ = dns.query.udp_with_fallback(query, SERVER, timeout=60)
        if reply.rcode() == dns.rcode.SERVFAIL:
            seen.add("failure")
        else:
            found = sorted(str(row) for rrset in reply.answer for row in rrset)
            seen.add(" ".join(found) or "unknown")
    return " / ".join(sorted(seen))


def ask(job: tuple[tuple[str, list[str]], str]) -> tuple[str, str, str, float]:
    (client, command), name = job
    began = time.monotonic()
    functions = {"python": python, "resolved": resolved}
    found = functions[client](name) if client in functions else answer(command, name)
    return client, name, found, round(time.monotonic() - began, 2)


if __name__ == "__main__":
    names, clients = json.loads(sys.argv[1])
    with ThreadPoolExecutor(24) as pool:
        print(json.dumps(list(pool.map(ask, product(clients.items(), names)))))
