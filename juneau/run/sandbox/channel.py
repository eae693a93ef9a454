"""Messages between the main process and the launcher: JSON, with descriptors."""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Sequence
from typing import Any

from juneau.linux.libc import memfd_create
from juneau.run import RunError

_MESSAGE_BYTES = 1 << 18
_MOST_FDS = 250


def send(channel: socket.socket, message: Any, fds: Sequence[int] = ()) -> None:
    socket.send_fds(channel, [json.dumps(message).encode()], fds)


def receive(channel: socket.socket) -> tuple[Any, list[int]]:
    """Return the next message and the descriptors that came with it.

    Raise EOFError if the other process has closed the channel, and RunError if it has sent an error.
    """
    try:
        data, fds, _, _ = socket.recv_fds(channel, _MESSAGE_BYTES, _MOST_FDS)
    except ConnectionResetError:
        raise EOFError from None
    for fd in fds:
        os.set_inheritable(fd, False)
    if not data:
        raise EOFError
    message = json.loads(data)
    if isinstance(message, dict) and "error" in message:
        raise RunError(message["error"])
    return message, fds


def pair() -> tuple[socket.socket, socket.socket]:
    return socket.socketpair(type=socket.SOCK_SEQPACKET)


def in_memory(content: bytes) -> int:
    """Return the descriptor of a new in-memory file (a memfd) with this content, positioned at its start."""
    fd = memfd_create("juneau run")
    with open(fd, "wb", closefd=False) as file:
        file.write(content)
        file.seek(0)
    return fd
