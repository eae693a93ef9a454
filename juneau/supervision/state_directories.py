"""The state directory of a package: it lasts across restarts and upgrades, and only its workers see it.

A worker's user changes with its TAP, and programs create files that only their owner may write. So all
workers of a package with such a directory have one user, which follows from the package's name.
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

INSIDE: Final = Path("/var/lib/service")
"""The path at which a worker sees its state directory."""
ON_NODE: Final = Path("/var/lib/juneau/state")
"""The directory of a cluster's node that has a subdirectory for each package."""
_USERS: Final = range(2_002_000_000, 2_003_000_000)
"""The user ids of workers with a state directory. They lie above those of other workers."""


def user_of(package: str) -> int:
    """Return the user id for the workers of a package with a state directory. It is a hash of the package's
    name.

    Two packages may get the same one. Their mount and PID namespaces still separate them.
    """
    return _USERS[zlib.crc32(package.encode()) % len(_USERS)]


def problem(directory: Path) -> str:
    """Return why this cannot be a state directory: it is unreadable, or is not empty and belongs to a user
    who is no worker. Return "" if it can, also if it does not exist yet.
    """
    try:
        if directory.exists() and any(directory.iterdir()) and directory.stat().st_uid not in _USERS:
            return f"{directory} has files of another user (use an empty directory, or chown {_USERS[0]} it)"
    except OSError as error:
        return f"{directory}: {str(error.strerror).lower()}"
    return ""


def existing(directories: Iterable[Path]) -> Iterator[Path]:
    """Yield those of the state `directories` that are usable, and create them if they are missing. Only a
    directory that exists can be hidden from other packages.
    """
    for directory in directories:
        if not problem(directory):
            with suppress(OSError):  # the worker of its package reports it
                directory.mkdir(parents=True, exist_ok=True)
                yield directory


def prepare(directory: Path, user: int) -> None:
    """Create the directory, and give it to `user` with all its files, such as those of a backup. Raises
    OSError.
    """
    directory.mkdir(parents=True, exist_ok=True)
    os.chown(directory, user, -1)
    directory.chmod(0o700)
    for _, directories, files, fd in os.fwalk(directory):  # it follows no link that a running worker makes
        for name in (*directories, *files):
            with suppress(FileNotFoundError):
                if os.stat(name, dir_fd=fd, follow_symlinks=False).st_uid != user:
                    os.chown(name, user, -1, dir_fd=fd, follow_symlinks=False)
