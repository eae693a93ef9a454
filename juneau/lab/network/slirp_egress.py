"""`--uplink`: egress from a lab's node through this machine's network.

slirp4netns turns the node's packets into calls of ordinary sockets. So the machine needs no forwarding, and
its routes and rules stay as they are.

Workers, the processes that run third-party services, are in the node's network too, and always have egress.
Without `--uplink`, the default route is in a routing table that only the workers' user ids look up.

slirp4netns can turn a reset into an ordinary end of the connection, in both directions. So a test of how a
service handles a reset must run the upstream server in a Pod of the lab.
"""

from __future__ import annotations

import asyncio
import logging
import os
import select
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from juneau.base.asyncio_helpers import in_thread
from juneau.base.backoff import RESTARTS
from juneau.control.api.admission import Refusal, Warnings
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.manifest.manifest_errors import Manifest
from juneau.control.api.resources import NATGateway, Resource
from juneau.lab.kube.pod_service_emulation import LabAdmission
from juneau.lab.state import LabError
from juneau.node.networking.netns import run_inside
from juneau.node.networking.nftables import Chain, Rules, Table
from juneau.supervision.config import FIRST_UID

log = logging.getLogger(__name__)

IFNAME: Final = "uplink0"
_PROGRAM: Final = "slirp4netns"
_OPTIONS: Final = (
    *("--mtu=1500", "--enable-seccomp"),
    "--cidr=192.0.0.0/24",  # no server has such an address (RFC 6890), and no NAT gateway forwards to it
    *("--disable-host-loopback", "--disable-dns"),
)
"""The options of slirp4netns.

`--enable-sandbox` is left out, because its unmounts propagate and remove all named network namespaces of the
machine.
"""
_IN_TURN: Final = f"oifname {IFNAME} meta l4proto tcp masquerade to :numgen inc mod 65535 offset 1"
_SOURCE_PORTS: Final = Rules(
    Table("ip", "juneau_uplink"), [Chain("source", "nat hook postrouting priority srcnat - 2", [_IN_TURN])]
)
"""The nftables rules that give outgoing TCP connections their source ports in turn.

slirp4netns ignores a SYN from a port that it has in TIME-WAIT, and a NAT gateway reuses a port after 2 s.
"""
# The address and the gateway that `slirp4netns --configure` would choose.
_ADDRESS: Final = "192.0.0.100/24"
_GATEWAY: Final = "192.0.0.2"
_WORKERS_TABLE: Final = 100
_AFTER_MAIN: Final = 40_000
"""The priority of the `ip rule` that gives worker processes their default route.

The rule comes after the main routing table, so that the routes to Pods and Services win.
"""
WORKERS_OUTSIDE: Final = (
    "services use this machine's network, and cannot reach the lab's Pods and Services"
    f" (apt install {_PROGRAM})"
)
_START_S: Final = 60.0
_POLL_S: Final = 0.25
_CLOSED: Final = Refusal(
    "it has no egress, because the lab has no uplink", "lab up --uplink connects it to this machine's network"
)


def unconnected(manifests: Sequence[Manifest]) -> Iterator[str]:
    """Yield a warning for each NATGateway in the manifests: without `--uplink`, it has no egress."""
    gateways = (manifest for manifest in manifests if isinstance(manifest.resource, NATGateway))
    return (str(manifest.problem(_CLOSED.cause, _CLOSED.hint)) for manifest in gateways)


class NoUplinkAdmission(LabAdmission):
    """The admission of a lab without an uplink, which also warns that a new NATGateway has no egress."""

    def complete(
        self, objects: Objects, new: Resource, old: Resource | None, warnings: Warnings = None
    ) -> Resource:
        if isinstance(new, NATGateway) and old is None and warnings is not None:
            warnings.append(_CLOSED)
        return super().complete(objects, new, old, warnings)


def is_installed() -> bool:
    return shutil.which(_PROGRAM) is not None


def _route_workers() -> None:
    """Add a default route through slirp4netns that only the user ids of worker processes use.

    It is added in the calling thread's network namespace. Raise LabError if the kernel refuses.
    """
    from pyroute2 import IPRoute
    from pyroute2.netlink.exceptions import NetlinkError

    try:
        with IPRoute() as ipr:
            [index] = ipr.link_lookup(ifname=IFNAME)
            ipr.link("set", index=index, state="up")
            ipr.addr("replace", index=index, address=_ADDRESS)
            ipr.route("replace", dst="0.0.0.0/0", gateway=_GATEWAY, table=_WORKERS_TABLE)
            if not any(rule.get("priority") == _AFTER_MAIN for rule in ipr.get_rules()):
                users = f"{FIRST_UID}:{2**32 - 2}"
                ipr.rule("add", priority=_AFTER_MAIN, table=_WORKERS_TABLE, uid_range=users)
    except (OSError, NetlinkError, ValueError) as error:
        raise LabError(f"connect the uplink: add the route for workers: {error}") from error


def use_ports_in_turn(netns: Path) -> None:
    """Add nftables rules to the network namespace `netns` that give the TCP connections through the uplink
    consecutive source ports, so that a port is reused as late as possible. Call it once.

    It blocks, and raises PlaneError if the kernel refuses the rules.
    """
    run_inside(netns, _SOURCE_PORTS.write)


class Uplink:
    """The slirp4netns process, which exits when the lab's process does. `connect` and `close` block."""

    def __init__(self, *, only_workers: bool = False) -> None:
        """Prepare an uplink. With `only_workers`, Pods and NAT gateways get no egress through it."""
        self._only_workers = only_workers
        self._process: subprocess.Popen[bytes] | None = None
        self.problem = ""
        """The reason why slirp4netns does not run at the moment, or "" if there is no problem."""

    async def keep_connected(self, netns: Path) -> None:
        """Restart slirp4netns whenever it exits. Return at once if `connect` has not been called."""
        delay = 0.0
        started = time.monotonic()
        while self._process is not None:
            await asyncio.sleep(_POLL_S)
            status = self._process.poll()
            if status is None and not self.problem:
                continue
            self.problem = self.problem or f"{_PROGRAM} exited with {status}"
            delay = RESTARTS.after(delay, time.monotonic() - started)
            log.warning("%s: restart in %.1f s", self.problem, delay)
            await in_thread(self.close)
            await asyncio.sleep(delay)
            started = time.monotonic()
            try:
                await in_thread(partial(self.connect, netns))
                self.problem = ""
            except LabError as error:
                self.problem = str(error)

    def connect(self, netns: Path) -> None:
        """Start slirp4netns, which gives the network namespace `netns` an interface with a default route.

        Raise LabError if the program is missing or does not start, or if the route cannot be added.
        """
        program = shutil.which(_PROGRAM)
        if program is None:
            raise LabError(f"connect the uplink: {_PROGRAM} not found (apt install {_PROGRAM})")
        reader, writer = os.pipe()
        with open(reader, "rb", buffering=0) as ready, tempfile.TemporaryFile() as printed:
            place = ("--netns-type=path", str(netns), IFNAME)
            options = _OPTIONS if self._only_workers else ("--configure", *_OPTIONS)
            try:
                self._process = subprocess.Popen(
                    [program, *options, f"--ready-fd={writer}", "--exit-fd=0", *place],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.DEVNULL,
                    stderr=printed,
                    pass_fds=[writer],
                    start_new_session=True,  # survives Ctrl-C, so that Pods can close their connections
                )
            except OSError as error:
                raise LabError(f"connect the uplink: run {program}: {error}") from error
            finally:
                os.close(writer)
            if not (select.select([ready], [], [], _START_S)[0] and ready.read(1)):
                printed.seek(0)
                cause = "; ".join(printed.read().decode(errors="replace").splitlines()) or "no answer"
                raise LabError(f"connect the uplink: {_PROGRAM}: {cause}")
        if self._only_workers:
            run_inside(netns, _route_workers)

    def close(self) -> None:
        if self._process is not None:
            with self._process:
                self._process.kill()
