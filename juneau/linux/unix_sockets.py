"""Non-blocking SOCK_SEQPACKET sockets at a path, which only root can open. Functions raise OSError."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


def listen(path: Path) -> socket.socket:
    """Return a socket that listens at `path`. It replaces any socket that is already there."""
    path.unlink(missing_ok=True)
    with _new_socket(path) as (listener, address):
        listener.bind(address)
        path.chmod(0o600)
        listener.listen(socket.SOMAXCONN)
        return listener


def connect(path: Path) -> socket.socket:
    with _new_socket(path) as (link, address):
        link.connect(address)
        return link


@contextmanager
def _new_socket(path: Path) -> Iterator[tuple[socket.socket, str]]:
    """Yield a socket, and a short address for `path`: sun_path has only 108 bytes."""
    directory = os.open(path.parent, os.O_PATH)
    made = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    try:
        yield made, f"/proc/self/fd/{directory}/{path.name}"
    except BaseException:
        made.close()
        raise
    finally:
        os.close(directory)


async def readable(fd: int) -> None:
    """Wait until a file descriptor is readable. Only one task may wait for it."""
    loop = asyncio.get_running_loop()
    event = asyncio.Event()
    loop.add_reader(fd, event.set)
    try:
        await event.wait()
    finally:
        loop.remove_reader(fd)
