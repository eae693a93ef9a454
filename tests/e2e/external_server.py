"""A web server outside the cluster: a network namespace behind the router of the nodes, and nothing else."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from e2e.cluster.client import Client, Host
from tests.timing.waiting import wait_until

_NETWORK: Final = "198.51.100"
ADDRESS: Final = f"{_NETWORK}.10"
_SERVER: Final = """
import hashlib, http.server, socketserver

class Handler(http.server.SimpleHTTPRequestHandler):
    def do_GET(self):
        key = hashlib.sha256(self.headers.get("Authorization", "").encode()).hexdigest()
        answers = {"/client": self.client_address[0], "/key-digest": key}
        if self.path not in answers:
            return super().do_GET()
        self.send_response(200)
        self.end_headers()
        self.wfile.write(answers[self.path].encode())

    def log_message(self, *_):
        pass

with socketserver.ThreadingTCPServer(("", 80), Handler) as server:
    print(flush=True)
    server.serve_forever()
"""


@contextmanager
def server(
    cluster: Client, folder: Path, *more: str, name: str = "outside", network: str = _NETWORK
) -> Iterator[Host]:
    """Serve `folder` on port 80 of ADDRESS and of `more` addresses.

    `/client` names the caller, and `/key-digest` returns the SHA-256 of the header Authorization. A further
    server needs its own `name` and `network`, a /24 in which it has `.10`.
    """
    own, gateway = f"{network}.10", f"{network}.1"
    router = cluster.router
    command = ["setpriv", "--pdeathsig", "KILL", "unshare", "--net", sys.executable, "-c", _SERVER]
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE) as process:
        try:
            process.stdout.readline()
            outside = Host(name, ["nsenter", f"--target={process.pid}", "--net"])
            _ip(
                router,
                f"link add {name} type veth peer name eth0 netns {process.pid}",
                f"address add {gateway}/24 dev {name}",
                f"link set {name} up",
                *(f"route add {address} via {own}" for address in more),
            )
            router.run("sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward")
            _ip(
                outside,
                *(f"address add {address} dev eth0" for address in (f"{own}/24", *more)),
                "link set lo up",
                "link set eth0 up",
                f"route add default via {gateway}",
            )
            wait_until(lambda: "state UP" in router.run("ip", "link", "show", name).stdout)
            yield outside
        finally:
            router.run("ip", "link", "delete", name, check=False)
            process.kill()


def _ip(host: Host, *commands: str) -> None:
    for command in commands:
        host.run("ip", *command.split())
