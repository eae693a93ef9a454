"""What a process of services and its parent send each other, on a socket that can pass file descriptors.

Both are of the same release. The parent sends pickles, of which the first is the `WorkerConfig`. The process
sends JSON, because it runs third-party code.
"""

from __future__ import annotations

import json
import pickle
import socket
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, Literal, TypeAlias

from juneau.linux import unix_sockets
from juneau.packetplane.types import Nic
from juneau.supervision.config import WorkerConfig
from juneau.supervision.nameservers import Texts
from juneau.worker_protocol.codec import Vocabulary
from juneau.worker_protocol.worker_metrics import Usage

_MOST_BYTES: Final = 128 << 10
_MOST_FDS: Final = 32

Order: TypeAlias = (
    # A channel to a node daemon comes with it. A daemon that adopts the built-in services adds a pipe for the
    # heartbeats.
    tuple[Literal["attach"]]
    # New contents for the sandbox's resolv.conf.
    | tuple[Literal["nameservers"], Texts]
    # Another process gets the new clients of the services.
    | tuple[Literal["replaced"]]
    # Tell the services that this process will exit.
    | tuple[Literal["leave"]]
    # Exit when nothing is left to finish, or at this `time.monotonic` value, which ends so many seconds.
    | tuple[Literal["drain"], float, float]
    # Stop the services, and exit.
    | tuple[Literal["stop"]]
    # The rest is for the built-in services. The BPF maps come with "maps", and the packet socket of a Pod's
    # interface with "path". "prune" removes all interfaces that were not sent again since "maps".
    | tuple[Literal["maps", "prune"]]
    | tuple[Literal["path"], Nic]
    | tuple[Literal["no path"], int]
)
"""A message from the parent."""
Note: TypeAlias = (
    # Why the process cannot run its services.
    tuple[Literal["problem"], str]
    # A source file of the services has changed, so `--reload` should start a successor.
    | tuple[Literal["outdated"]]
    # "exhausted" asks for a restart.
    | tuple[Literal["usage", "exhausted"], Usage]
)
"""A message to the parent."""
NOTES: Final = Vocabulary(
    {"problem": {"text": str}, "outdated": {}, "usage": {"usage": Usage}, "exhausted": {"usage": Usage}}
)


def send_order(link: socket.socket, order: Order | WorkerConfig, fds: Sequence[int] = ()) -> None:
    """Raises OSError."""
    socket.send_fds(link, [pickle.dumps(order)], fds)


def receive_order(link: socket.socket) -> tuple[Any, list[int]]:
    """Return the next message of the parent, and the file descriptors that came with it.

    Raises BlockingIOError if no message is waiting, and EOFError if the parent has exited.
    """
    data, fds = unix_sockets.receive(link, _MOST_BYTES, _MOST_FDS)
    return pickle.loads(data), fds


def send_note(link: socket.socket, note: Note) -> None:
    with suppress(BlockingIOError, ConnectionError):  # the parent is stopped, or has exited
        link.send(json.dumps(NOTES.to_json(note)).encode())
