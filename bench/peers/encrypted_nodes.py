"""The nodes of `nodes.py`, with an encrypted overlay.

On a kernel without WireGuard, wireguard-go makes each interface first, and the daemon adopts it. `wg`
configures both implementations, so the daemon skips only the creation of the interface.
"""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Final

from bench.model import ROOT, BenchError, run
from bench.netns import within
from bench.peers.nodes import Nodes
from juneau.node.networking import wireguard
from juneau.packetplane import PlaneError

TUNNEL_MTU: Final = 1500 - wireguard.HEADER_BYTES
HANDOVER_FLAGS: Final = ("--take-over", "--respawn", "--drain=1")
"""Without --respawn, all daemons have this process as their supervisor. A new one would take the built-in
services of the running one for orphans, and kill them when they do not answer it.
"""
_TIMEOUT_S: Final = 180


@cache
def kernel_has_wireguard() -> bool:
    try:
        wireguard.check_kernel()
    except PlaneError:
        return False
    return True


@contextmanager
def wireguard_go(enter: Sequence[str], name: str) -> Iterator[None]:
    """Make the interface `name` where the command prefix `enter` leads."""
    # It pads packets by the MTU that it has seen before the interface leaves its namespace. A running daemon
    # adopts the interface at once, so that gets its name last.
    early_name = f"x{name}"
    control = f"/var/run/wireguard/{early_name}.sock"
    link = f"/var/run/wireguard/{name}.sock"
    command = [
        *enter,
        "setpriv",
        "--pdeathsig=TERM",
        "env",
        "LOG_LEVEL=debug",
        "wireguard-go",
        "-f",
        early_name,
    ]

    def wait_for(line: str) -> None:
        deadline = time.monotonic() + _TIMEOUT_S
        while line not in (logged := Path(log.name).read_text()):
            if process.poll() is not None or time.monotonic() > deadline:
                raise BenchError(f"start wireguard-go: {logged[-1000:]} (try: make setup-test)")
            time.sleep(0.02)

    with NamedTemporaryFile() as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        try:
            wait_for("UAPI listener started")
            run(*enter, "ip", "link", "set", early_name, "mtu", str(TUNNEL_MTU))
            wait_for(f"MTU updated: {TUNNEL_MTU}")

            run(*enter, "ln", "-sf", Path(control).name, link)
            run(*enter, "ip", "link", "set", early_name, "name", name)
            yield
        finally:
            process.terminate()
            run(*enter, "rm", "-f", control, link)


class EncryptedNodes(Nodes):
    def __init__(self, cleanup: ExitStack) -> None:
        super().__init__(cleanup)
        self._userspace: dict[str, ExitStack] = {}

    def tunnel(self, node: str) -> wireguard.Tunnel:
        return wireguard.Tunnel(self.plane(node), self.control(node))

    def provide_wireguard(self, node: str) -> None:
        """Call it whenever the node's daemon needs a new WireGuard interface."""
        if kernel_has_wireguard():
            return
        if node not in self._userspace:
            self._userspace[node] = self._cleanup.enter_context(ExitStack())
        self._userspace[node].close()
        self._userspace[node].enter_context(wireguard_go(within(self.netns[node]), self.tunnel(node).name))

    def start_in_mode(self, node: str, mode: str, checkout: Path = ROOT) -> None:
        """Start a daemon, which takes over from a running one. Do not wait for it."""
        flags = list(HANDOVER_FLAGS)
        if mode != "disabled":
            flags.append(f"--encryption={mode}")
            if not os.path.ismount(self.tunnel(node).netns):
                self.provide_wireguard(node)
        self.start_daemon(node, checkout, *flags)

    def replace_daemon(self, node: str, mode: str, checkout: Path = ROOT) -> None:
        """Do what a rollout of the DaemonSet does on one node."""

        def starts() -> int:
            return self.log(node).read_text().count("the services of this daemon answer")

        self._wait(node, lambda: starts() > 0)
        before = starts()
        with self.daemons[node] as old:
            try:
                self.start_in_mode(node, mode, checkout)
                self._wait(node, lambda: starts() > before)
                self.settle(node)
            finally:
                old.terminate()
