"""Ports on the loopback interface, which tests in other processes use too."""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


def same_port() -> tuple[socket.socket, socket.socket]:
    """Return a listening TCP socket and a UDP socket with one port. The kernel chooses for one kind only."""
    while True:
        tcp, udp = socket.create_server(("127.0.0.1", 0)), socket.socket(type=socket.SOCK_DGRAM)
        try:
            udp.bind(tcp.getsockname())
        except OSError as error:
            tcp.close()
            udp.close()
            if error.errno != errno.EADDRINUSE:
                raise
        else:
            return tcp, udp


@contextmanager
def reserved_port() -> Iterator[int]:
    """Yield a TCP port that the kernel gives to nobody else meanwhile. A server needs SO_REUSEADDR for it."""
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("", 0))  # a port that is free at 127.0.0.1 may be in TIME_WAIT at another address
        yield holder.getsockname()[1]


def is_bound(port: int) -> bool:
    """Return whether a server has this TCP or UDP port, without contacting it."""
    tables = (Path("/proc/net", name).read_text().splitlines()[1:] for name in ("tcp", "tcp6", "udp", "udp6"))
    rows = (line.split() for table in tables for line in table)
    return any(row[1].endswith(f":{port:04X}") and row[3] in ("0A", "07") for row in rows)


def unused_ports(count: int) -> list[int]:
    """For servers that cannot take a reserved port. They are below the kernel's ephemeral range."""
    first = 10_000 + os.getpid() % 1000 * 20
    return [port for port in range(first, first + 20) if not is_bound(port)][:count]
