"""Ports on the loopback interface, which tests in other processes use too."""

from __future__ import annotations

import errno
import socket
from collections.abc import Iterator
from contextlib import contextmanager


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
