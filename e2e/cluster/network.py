"""The network between a cluster's machines. It has its own namespace, so clusters can use the same addresses.

The control plane is in the namespace of the switch, at the address of the nodes' default gateway.
"""

from __future__ import annotations

import subprocess
from collections.abc import Sequence
from ipaddress import IPv4Address, IPv4Network
from typing import Final

MACHINES: Final = IPv4Network("10.77.0.0/24")
CONTROL_PLANE: Final = MACHINES[1]
PODS: Final = IPv4Network("10.244.0.0/16")


def address(number: int) -> IPv4Address:
    """Return the address of a node; the first has number 1."""
    return MACHINES[10 + number]


def pods(number: int) -> IPv4Network:
    """Return a node's Pod CIDR."""
    return IPv4Network((PODS[256 * number], 24))


class Network:
    def __init__(self) -> None:
        command = [
            "setpriv",
            "--pdeathsig",
            "KILL",
            "unshare",
            "--net",
            "sh",
            "-c",
            "echo; exec sleep infinity",
        ]
        self._holder = subprocess.Popen(command, stdout=subprocess.PIPE)
        assert self._holder.stdout is not None
        self._holder.stdout.readline()
        self.enter = _enter(self._holder.pid)
        """Command prefix that runs a command in the control plane's network namespace."""
        _ip(
            self.enter,
            "link set lo up",
            "link add switch type bridge",
            f"address add {CONTROL_PLANE}/{MACHINES.prefixlen} dev switch",
            "link set switch up",
        )

    def connect(self, pids: Sequence[int]) -> None:
        """Connect the nodes, given the first process of each."""
        routes = {n: f"route add {pods(n)} via {address(n)}" for n in range(1, len(pids) + 1)}
        for number, pid in enumerate(pids, 1):
            port = f"node{number}"
            _ip(
                self.enter,
                f"link add {port} type veth peer name eth0 netns {pid}",
                f"link set {port} master switch up",
            )
            _ip(
                _enter(pid),
                "link set lo up",
                f"address add {address(number)}/{MACHINES.prefixlen} dev eth0",
                "link set eth0 up",
                f"route add default via {CONTROL_PLANE}",
                *(route for other, route in routes.items() if other != number),
            )
        _ip(self.enter, *routes.values())

    def add_tap(self, name: str) -> None:
        """Add a port for a virtual machine, whose emulator must run in this namespace."""
        _ip(self.enter, f"tuntap add {name} mode tap", f"link set {name} master switch up")

    def end(self) -> None:
        self._holder.kill()
        self._holder.communicate()


def _enter(pid: int) -> list[str]:
    return ["nsenter", f"--target={pid}", "--net"]


def _ip(enter: Sequence[str], *commands: str) -> None:
    subprocess.run([*enter, "ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)
