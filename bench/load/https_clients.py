"""The client of `bench.credential_proxy`. Arguments: WORKLOAD ADDRESS CA_FILE SECONDS SERVER_PID….

It prints the CPU time of the server's processes for one request, in µs. It sends no key, and fails unless the
upstream server has got one.
"""

from __future__ import annotations

import socket
import ssl
import sys
import time
from http.client import HTTPResponse
from typing import Final

from bench.model import cpu_s_of

HOST: Final = "api.example.com"
ANSWER: Final = b"x" * 1000
_HEADERS: Final = f"Host: {HOST}\r\nUser-Agent: bench\r\nAccept: */*\r\nContent-Type: application/json\r\n"
_WARM_UP_SHARE: Final = 0.2


def connect(address: str, context: ssl.SSLContext) -> ssl.SSLSocket:
    plain = socket.create_connection((address, 443), timeout=30)
    plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return context.wrap_socket(plain, server_hostname=HOST)


def call(connection: ssl.SSLSocket, path: str, body: bytes = b"") -> HTTPResponse:
    """Send a GET, or a POST with `body`. Return the answer once its header has arrived."""
    start = f"POST {path} HTTP/1.1\r\nContent-Length: {len(body)}" if body else f"GET {path} HTTP/1.1"
    # In one write, because nginx would otherwise answer before the body, which ends the connection.
    connection.sendall(f"{start}\r\n{_HEADERS}\r\n".encode() + body)
    answer = HTTPResponse(connection)
    answer.begin()
    return answer


def repeat(workload: str, address: str, context: ssl.SSLContext, seconds: float) -> int:
    """Send one request after the other for this long, and return their number."""
    connection = connect(address, context)
    requests = 0
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        with call(connection, "/v1/small", ANSWER if workload == "post" else b"") as answer:
            if (answer.status, answer.read()) != (200, ANSWER):
                sys.exit(f"the answer has the status {answer.status}, or another body")
        requests += 1

        if workload == "connect":
            connection.close()
            connection = connect(address, context)
    connection.close()
    return requests


def main() -> None:
    workload, address, ca_file, seconds, *pids = sys.argv[1:]
    context = ssl.create_default_context(cafile=ca_file)
    repeat(workload, address, context, float(seconds) * _WARM_UP_SHARE)

    before = sum(cpu_s_of(int(pid)) for pid in pids)
    requests = repeat(workload, address, context, float(seconds))
    print((sum(cpu_s_of(int(pid)) for pid in pids) - before) / requests * 1e6)


if __name__ == "__main__":
    main()
