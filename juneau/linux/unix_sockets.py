"""Non-blocking SOCK_SEQPACKET sockets with file descriptors. Functions raise OSError."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path


def listen(path: Path, mode: int = 0o600) -> socket.socket:
    """Return a socket that listens at `path`. It replaces any socket that is already there."""
    path.unlink(missing_ok=True)
    with _new_socket(path) as (listener, address):
        listener.bind(address)
        path.chmod(mode)
        listener.listen(socket.SOMAXCONN)
        return listener


def connect(path: Path) -> socket.socket:
    with _new_socket(path) as (link, address):
        link.connect(address)
        return link


def receive(link: socket.socket, most_bytes: int, most_fds: int) -> tuple[bytes, list[int]]:
    """Return the next message and the file descriptors that came with it. What exceeds a limit is lost.

    Raises BlockingIOError if no message is waiting, and EOFError if the other side has hung up.
    """
    try:
        data, fds, _, _ = socket.recv_fds(link, most_bytes, most_fds)
    except ConnectionError:
        raise EOFError from None
    for fd in fds:
        os.set_inheritable(fd, False)
    if not data:
        close_all(fds)
        raise EOFError
    return data, fds


def close_all(fds: Iterable[int]) -> None:
    for fd in fds:
        os.close(fd)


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
