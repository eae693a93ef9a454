"""The conversation between the node daemon and a launcher, the parent process of `juneau worker`.

The daemon listens at a Unix socket for each package. Whoever can connect to it may serve that package's
services. A launcher says `hello`, and gets a `welcome`. For each of its processes it then sends `attach`, and
gets a TAP and the process's own channel to the daemon, which `messages` describes.

The daemon never starts or stops a process. It only tells the launcher which one has the addresses.
"""

from __future__ import annotations

import json
import socket
from collections.abc import Mapping, Sequence
from contextlib import suppress
from ipaddress import IPv4Address
from pathlib import Path
from types import MappingProxyType
from typing import Any, Final, Literal, NamedTuple, TypeAlias

from juneau.base.package_env import normalized
from juneau.linux import unix_sockets
from juneau.netstack.types import Link
from juneau.worker_protocol.codec import Vocabulary
from juneau.worker_protocol.shard import Shard
from juneau.worker_protocol.worker_metrics import Usage

PROTOCOL: Final = 1
LONGEST_PROBLEM: Final = 1_000
"""The most characters in the text of a problem."""
_MOST_BYTES: Final = 32 << 10
_MOST_FDS: Final = 253  # the limit of Linux


class Hello(NamedTuple):
    name: str
    """The launcher's name, for messages. On a cluster, it is that of its Pod."""
    started: float
    """When the launcher was started, by the node's monotonic clock. The one that was started last is taken
    for the newest version.
    """
    shard: Shard = Shard()
    version: str = ""
    """That of its package, or "" for a file."""


class NodeSettings(NamedTuple):
    """What a process must know of its node. If a later daemon has other values, the process is replaced."""

    mtu: int
    offload: bool
    busy_poll_us: int = 100
    slow_send_us: int = 200
    link_local: Mapping[str, IPv4Address] = MappingProxyType({})
    """The link-local address that the operator allows a service, by its name."""


class TapInfo(NamedTuple):
    name: str
    ifindex: int
    link: Link


class ProcessStatus(NamedTuple):
    """What the parent of a process knows about it."""

    pid: int = 0
    is_silent: bool = True
    """Whether it sends no heartbeats now, as while it loads, waits for a CPU or stands in a debugger."""
    is_blocked: bool = False
    """Whether it has computed or slept for a second without a heartbeat."""
    may_block_to_start: bool = False
    """Whether its last heartbeat has asked for the time of a start."""
    has_served: bool = False
    is_held_back: bool = False
    """Whether it must not replace another process, because it was launched with an outdated Secret."""
    is_leaving: bool = False
    """Whether it was told that it will exit. Any other process that works then replaces it."""
    usage: tuple[Usage, ...] = ()


class LauncherStatus(NamedTuple):
    problem: str = ""
    """Why a new process has failed before it served, or "". It stays during further attempts, until a process
    serves.
    """
    failed_start: str = ""
    """How the previous process has ended, if that was during the start of a service. Otherwise ""."""
    reload_problem: str = ""
    """Why no process with today's Secret can replace the serving one, or "" if nothing prevents that."""


FromLauncher: TypeAlias = (
    # The protocol's number, and who attaches.
    tuple[Literal["hello"], int, Hello]
    # Attach the process with this number. A queue may come with the message, and proves that a TAP is ours.
    | tuple[Literal["attach"], int, ProcessStatus]
    # The status of an attached process has changed.
    | tuple[Literal["process"], int, ProcessStatus]
    | tuple[Literal["status"], LauncherStatus]
    # Count one of `EVENTS` so many times.
    | tuple[Literal["count"], str, int]
)
FROM_LAUNCHER: Final = Vocabulary(
    {
        "hello": {"protocol": int, "launcher": Hello},
        "attach": {"process": int, "status": ProcessStatus},
        "process": {"process": int, "status": ProcessStatus},
        "status": {"status": LauncherStatus},
        "count": {"event": str, "times": int},
    }
)
EVENTS: Final = frozenset(
    {
        "worker.blocked",
        "worker.killed",
        "worker.new_secret",
        "worker.out_of_files",
        "worker.out_of_memory",
        "worker.out_of_threads",
        "worker.reload_failed",
        "worker.restarts",
    }
)

ToLauncher: TypeAlias = (
    tuple[Literal["welcome"], int, NodeSettings]
    # Why the daemon refuses to attach the process with this number, or with None the launcher.
    | tuple[Literal["refused"], int | None, str]
    # The process's channel comes with the message. If the TAP is new, its queues follow.
    | tuple[Literal["attached"], int, TapInfo | None]
    # This process has the addresses now, or has lost them to another.
    | tuple[Literal["serving", "replaced"], int]
    # The channel of this process is closed. The text is the fault for which the daemon has hung up, or "".
    | tuple[Literal["detached"], int, str]
    # Why the launcher's newest process must not replace the one that serves, or "".
    | tuple[Literal["regression"], str]
    # How the code of one of its processes differs from the package's declaration, for its log.
    | tuple[Literal["differs"], str]
    # The number of workers that the package must have. It precedes the refusal of another number.
    | tuple[Literal["workers"], int]
)
TO_LAUNCHER: Final = Vocabulary(
    {
        "welcome": {"protocol": int, "settings": NodeSettings},
        "refused": {"process": int | None, "reason": str},
        "attached": {"process": int, "tap": TapInfo | None},
        "serving": {"process": int},
        "replaced": {"process": int},
        "detached": {"process": int, "fault": str},
        "regression": {"reason": str},
        "differs": {"difference": str},
        "workers": {"count": int},
    }
)


def socket_paths(directory: Path, packages: Sequence[str]) -> list[Path]:
    """Return the path of each package's socket below `directory`.

    In a lab, files in different folders can have one name. The later ones then get a number.
    """
    names = list(map(normalized, packages))
    numbered = (f"{name}.{n}" if (n := names[:at].count(name)) else name for at, name in enumerate(names))
    return [directory / name / "worker.sock" for name in numbered]


def send(link: socket.socket, message: dict[str, Any], fds: Sequence[int] = ()) -> None:
    """Raises OSError, also if the other side does not read."""
    socket.send_fds(link, [json.dumps(message).encode()], fds)


def send_or_hang_up(link: socket.socket, message: dict[str, Any], fds: Sequence[int] = ()) -> None:
    """Hang up if the message cannot be sent. The launcher then attaches anew, so no side misses a message."""
    try:
        send(link, message, fds)
    except OSError:
        with suppress(OSError):
            link.shutdown(socket.SHUT_RDWR)


async def receive(link: socket.socket, most_fds: int = _MOST_FDS) -> tuple[bytes, list[int]]:
    """Return the next message, still packed, and the descriptors that came with it, which the caller must
    close. Raises EOFError if the other side has hung up.
    """
    while True:
        with suppress(BlockingIOError):
            return unix_sockets.receive(link, _MOST_BYTES, most_fds)
        await unix_sockets.readable(link.fileno())
