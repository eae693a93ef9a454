"""A web server outside the cluster: a network namespace behind the router of the nodes, and nothing else."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from e2e.cluster.client import Client, Host
from tests.waiting import wait_until

ADDRESS: Final = "198.51.100.10"
_ROUTER: Final = "198.51.100.1"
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
def server(cluster: Client, folder: Path, *more: str) -> Iterator[Host]:
    """Serve `folder` on port 80 of ADDRESS and of `more` addresses.

    `/client` names the caller, and `/key-digest` returns the SHA-256 of the header Authorization.
    """
    router = cluster.router
    command = ["setpriv", "--pdeathsig", "KILL", "unshare", "--net", sys.executable, "-c", _SERVER]
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE) as process:
        try:
            process.stdout.readline()
            outside = Host("outside", ["nsenter", f"--target={process.pid}", "--net"])
            _ip(
                router,
                f"link add outside type veth peer name eth0 netns {process.pid}",
                f"address add {_ROUTER}/24 dev outside",
                "link set outside up",
                *(f"route add {address} via {ADDRESS}" for address in more),
            )
            router.run("sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward")
            _ip(
                outside,
                *(f"address add {address} dev eth0" for address in (f"{ADDRESS}/24", *more)),
                "link set lo up",
                "link set eth0 up",
                f"route add default via {_ROUTER}",
            )
            wait_until(lambda: "state UP" in router.run("ip", "link", "show", "outside").stdout)
            yield outside
        finally:
            router.run("ip", "link", "delete", "outside", check=False)
            process.kill()


def _ip(host: Host, *commands: str) -> None:
    for command in commands:
        host.run("ip", *command.split())
