"""A server in a Pod, and a client on the node that calls it as the kubelet does."""

from __future__ import annotations

from tests.lab.labcli import LabCli

ADDRESS = "10.80.0.10"
SERVE = """
import socketserver, sys
class Handler(socketserver.BaseRequestHandler):
    def handle(self):
        self.request.sendall(f"{sys.argv[2]} {self.client_address[0]} {len(self.request.recv(9))}".encode())
        while self.request.recv(1 << 16): pass
socketserver.ThreadingTCPServer.allow_reuse_address = True
socketserver.ThreadingTCPServer(("", int(sys.argv[1])), Handler).serve_forever()
"""
CALL = """
import socket, sys
with socket.create_connection((sys.argv[1], int(sys.argv[2])), 3) as found:
    found.settimeout(60)  # the handshake needs only the kernel, the answer a process
    found.sendall(b"ping")
    print(found.recv(99).decode())
    found.sendall(bytes(300_000))
"""
SLEEP = ["sleep", "infinity"]


def call(lab: LabCli, name: str, address: str, port: int) -> str:
    done = lab.in_pod(name, "python3", "-c", CALL, address, str(port))
    return done.stdout.strip() or done.stderr.strip().splitlines()[-1]
