"""Under sudo, the process with the stack and the handlers becomes the command's user."""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Iterable
from pathlib import Path

import juneau
from juneau.linux import mounts, namespaces
from juneau.linux.capabilities import missing_privilege
from juneau.linux.user import User
from juneau.run import RunError
from juneau.run.sandbox.confinement import Confinement
from juneau.run.sandbox.paths import links_in


def can_make_namespaces() -> bool:
    """Return whether we may make namespaces without a user namespace. Root in a container often may not."""
    return not missing_privilege()


def drop(confinement: Confinement, own_files: Iterable[Path]) -> None:
    """Become the command's user if this process is root, and otherwise do nothing.

    If root may make namespaces, Python's directories, the sandbox's paths and `own_files` (such as the
    directories of the handlers of --serve) stay reachable, even below a directory such as /root. Raises
    RunError if the change fails.
    """
    if os.geteuid():
        return
    user = confinement.user
    try:
        if can_make_namespaces():
            python = [Path(each) for each in (sys.prefix, sys.base_prefix, *sys.path, *juneau.__path__)]
            needed = [*python, *own_files, *confinement.paths, *confinement.profiles]
            if confinement.home is not None:
                needed.append(confinement.home)

            existing = [each for each in needed if each.exists()]
            links = [link for each in existing for link in links_in(each)]
            reveal([each.resolve() for each in existing] + links, user)
            os.chdir(confinement.cwd)
        user.become()
    except OSError as error:
        raise RunError(
            f"become user {user.name}: {error.strerror} (run juneau as an ordinary user)"
        ) from None
    os.environ.update(HOME=user.home, USER=user.name, LOGNAME=user.name)


def reveal(paths: list[Path], user: User) -> None:
    """Let this process reach these paths once it has become `user`, even below directories that the user
    cannot enter, such as /root. Nothing else in those directories becomes reachable.

    It mounts a tmpfs over each such directory, in a new mount namespace of this process, and bind-mounts the
    paths into it. A path that is a symbolic link is copied.
    """
    closed: dict[Path, Path] = {}  # for each path, the first directory above it that the user cannot enter
    for path in paths:
        for directory in reversed(path.parents):
            if not _can_enter(directory, user):
                closed[path] = directory
                break
    wanted = sorted(path for path in closed if closed.keys().isdisjoint(path.parents))
    if not wanted:
        return
    namespaces.unshare(namespaces.CLONE_NEWNS)
    mounts.keep_mounts_here()
    opened = {path: os.open(path, os.O_PATH | os.O_NOFOLLOW) for path in wanted}
    mask = os.umask(0o022)
    for directory in {closed[path] for path in wanted}:
        mounts.mount("tmpfs", str(directory), "tmpfs", 0, "mode=755,size=1m")
    for path, fd in opened.items():
        mode = os.fstat(fd).st_mode
        if stat.S_ISLNK(mode):
            # Its target stays as written, because `WriteGuard` checks each link on the way to a file.
            path.parent.mkdir(parents=True, exist_ok=True)
            path.symlink_to(os.readlink("", dir_fd=fd))
        else:
            mounts.make_entry(str(path), is_file=not stat.S_ISDIR(mode))
            mounts.mount(f"/proc/self/fd/{fd}", str(path), "none", mounts.MS_BIND | mounts.MS_REC)
        os.close(fd)
    os.umask(mask)


def _can_enter(directory: Path, user: User) -> bool:
    found = directory.stat()
    if found.st_uid == user.uid:
        return bool(found.st_mode & stat.S_IXUSR)
    if found.st_gid == user.gid:
        return bool(found.st_mode & stat.S_IXGRP)
    return bool(found.st_mode & stat.S_IXOTH)
