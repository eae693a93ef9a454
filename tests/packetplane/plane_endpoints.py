"""Clients and servers in Pods, for tests of VpcEndpoints."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

from juneau.packetplane.bpf import abi
from juneau.packetplane.maps import pinned_map_readers
from tests.packetplane.plane_harness import PYTHON, PlaneHarness, Pod, within

PORT, TARGET = 7000, 7070
"""Of the Services in these tests, and of their backends."""

ECHO = """
import contextlib, socket, sys, threading
def tcp():
    server = socket.create_server(("0.0.0.0", 7070), backlog=500)
    print("up", flush=True)
    while True:
        threading.Thread(target=serve, args=server.accept(), daemon=True).start()
def serve(link, peer):
    with link, contextlib.suppress(ConnectionError):
        link.sendall(f"{sys.argv[1]} {peer[0]}:{peer[1]} {link.getsockopt(6, 2)}\\n".encode())
        while data := link.recv(65536):
            link.sendall(data)
def udp(link):
    while True:
        data, peer = link.recvfrom(65536)
        link.sendto(sys.argv[1].encode() + b" " + peer[0].encode() + b" " + data, peer)
datagrams = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
datagrams.bind(("0.0.0.0", 7070))
threading.Thread(target=udp, args=[datagrams], daemon=True).start()
tcp()
"""
"""Tells a TCP client the server's name, the client's address and port as seen there, and the MSS."""

HELLO = """
import socket
link = socket.create_connection(("%s", %d), timeout=60)
link.shutdown(socket.SHUT_WR)
print(link.makefile().read().strip())
"""
"""It waits for the server's end, which would otherwise be counted in the next test."""
ASK = """
import socket
link = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); link.settimeout(60); link.connect(("%s", %d))
link.send(b"x" * %d); answer = link.recv(65536); print(answer.decode().rstrip("x"), len(answer))
"""


@contextmanager
def serving(pod: Pod, code: str, *arguments: str) -> Iterator[None]:
    """Run a server in a Pod. It prints a line when it is ready."""
    command = [*within(pod.netns), *PYTHON, "-c", code, *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline()
            yield
        finally:
            process.kill()


def echo(pod: Pod, name: str) -> AbstractContextManager[None]:
    return serving(pod, ECHO, name)


@contextmanager
def running(pod: Pod, code: str) -> Iterator[subprocess.Popen[str]]:
    """Run Python in a Pod; it gets lines on stdin and answers with lines."""
    command = [*within(pod.netns), *PYTHON, "-u", "-c", code]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def say(process: subprocess.Popen[str], line: str = "") -> str:
    assert process.stdin is not None
    assert process.stdout is not None
    process.stdin.write(line + "\n")
    process.stdin.flush()
    return process.stdout.readline().strip()


def hello(client: Pod, ip: str, port: int = PORT) -> list[str]:
    """Connect, and return what the server says: its name, the client's address, its port, the MSS."""
    return client.python(HELLO % (ip, port)).stdout.replace(":", " ").split()


def ask(client: Pod, ip: str, size: int = 1) -> list[str]:
    return client.python(ASK % (ip, PORT, size)).stdout.split()


def flows(found: PlaneHarness) -> list[tuple[abi.EndpointFlowKey, abi.EndpointFlowValue]]:
    opened = pinned_map_readers.open_map(found.settings, abi.ENDPOINT_FLOW_MAP)
    try:
        raw = opened.items()
    finally:
        opened.close()
    return [(abi.EndpointFlowKey.unpack(k), abi.EndpointFlowValue.unpack(v)) for k, v in raw.items()]
