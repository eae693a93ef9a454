"""Where a daemon finds the process of the built-in services that a crashed daemon has left.

The process listens on a Unix socket. The name has its pid, its TAP and its supervisor: only daemons of one
supervisor have the same version and settings. The process itself cannot reach the directory.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from juneau.linux import unix_sockets

PATTERN: Final = "services-*.sock"


def path(directory: Path, supervisor: int, pid: int, tap_ifindex: int) -> Path:
    return directory / f"{_prefix(supervisor)}{pid}-{tap_ifindex}.sock"


def find(directory: Path, supervisor: int) -> tuple[Path, int, int] | None:
    """Return the socket's path, the pid and the TAP's ifindex of this supervisor's process, or None.

    The sockets of processes that have exited are removed.
    """
    for each in directory.glob(PATTERN):
        try:
            unix_sockets.connect(each).close()
        except (ConnectionRefusedError, FileNotFoundError):
            each.unlink(missing_ok=True)
        else:
            if each.name.startswith(_prefix(supervisor)):
                pid, tap_ifindex = map(int, each.stem.split("-")[-2:])
                if pid:  # otherwise it never got its configuration, and exits
                    return each, pid, tap_ifindex
    return None


def _prefix(supervisor: int) -> str:
    """Return the start of the socket's file name for the supervisor process with this pid.

    The name includes the PID namespace, because the supervisor has pid 1 in every container.
    """
    return f"services-{os.stat('/proc/self/ns/pid').st_ino}-{supervisor}-"
