"""Messages with file descriptors (SCM_RIGHTS), from the daemon to the process of the built-in services.

They use a socket of their own, because asyncio's streams cannot carry descriptors.
"""

from __future__ import annotations

import pickle
import socket
from collections.abc import Sequence
from typing import Any, Final

_MOST_BYTES, _MOST_FDS = 1 << 16, 32
QUEUE_BYTES: Final = 16 << 20
"""Room for thousands of messages, so that the daemon never waits for the process."""


def send(channel: socket.socket, message: tuple[object, ...], fds: Sequence[int] = ()) -> None:
    """Raises OSError."""
    socket.send_fds(channel, [pickle.dumps(message)], fds)


def receive(channel: socket.socket) -> tuple[tuple[Any, ...], list[int]]:
    """Raises BlockingIOError if no message is waiting, and EOFError if the daemon has exited."""
    try:
        data, fds, _, _ = socket.recv_fds(channel, _MOST_BYTES, _MOST_FDS)
    except ConnectionError:
        raise EOFError from None
    if not data:
        raise EOFError
    return pickle.loads(data), fds
