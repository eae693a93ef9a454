"""Which ports of a host are in use, by the rules of Linux's `bind`."""

from __future__ import annotations

import errno
from random import Random
from typing import Protocol

from juneau.netstack.aio.errors import os_error
from juneau.netstack.aio.sock import address
from juneau.netstack.stack import Stack
from juneau.netstack.types import Endpoint, FourTuple


class BoundSocket(Protocol):
    """A socket that has a port."""

    local: Endpoint

    @property
    def reuses(self) -> bool:
        """SO_REUSEADDR or SO_REUSEPORT is set."""


class PortTable:
    def __init__(self, stack: Stack, random: Random) -> None:
        self._tcp, self._random = stack.tcp, random
        self.streams: dict[int, list[BoundSocket]] = {}
        self.datagrams: dict[int, list[BoundSocket]] = {}
        self.exclusive: set[FourTuple] = set()
        """Connections of closed sockets without SO_REUSEADDR: they block their port until TIME-WAIT ends."""

    def free(self) -> int:
        """Return an ephemeral TCP port on which no socket is bound or listens."""
        ports = range(self._tcp.settings.ephemeral_low, self._tcp.settings.ephemeral_high + 1)
        listening = {listener.local.port for listener in self._tcp.listeners()}
        start = self._random.randrange(len(ports))
        for step in range(len(ports)):
            port = ports[(start + step) % len(ports)]
            if port not in self.streams and port not in listening:
                return port
        raise os_error(errno.EADDRINUSE, "bind: no ephemeral port is free")

    def check(self, local: Endpoint, *, reuse: bool, binder: BoundSocket | None = None) -> None:
        """Raise OSError (EADDRINUSE) unless a TCP socket may bind to `local`, or listen there."""
        if not local.port:
            return
        others = [(listener.local, False) for listener in self._tcp.listeners()]
        others += [(h.local, h.reuses) for h in self.streams.get(local.port, ()) if h is not binder]
        for entry in (*self._tcp.connections(), *self._tcp.time_waits()):
            flow = entry.flow
            if flow.local_port == local.port and getattr(entry, "user", None) not in self.streams.get(
                local.port, ()
            ):
                others.append((Endpoint(flow.local_ip, flow.local_port), flow not in self.exclusive))
        if any(overlap(local, other) and not (reuse and reuses) for other, reuses in others):
            raise os_error(errno.EADDRINUSE, f"bind {address(local)!r}")


def overlap(one: Endpoint, other: Endpoint) -> bool:
    return one.port == other.port and (one.ip == other.ip or not one.ip or not other.ip)


def release_port(table: dict[int, list[BoundSocket]], sock: BoundSocket) -> None:
    table[sock.local.port].remove(sock)
    if not table[sock.local.port]:
        del table[sock.local.port]
