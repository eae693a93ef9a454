"""`--home DIR`: a directory that is mounted as the command's home, and is kept between runs.

Untrusted code has written it, and other mounts, such as the working directory, lie inside it. bubblewrap,
which may run as root, would follow a symbolic link on the way to their mount points. So this module creates
the mount points first, and refuses links.

DIR is created if it is missing. An allowed path below the real home, such as ~/.cargo/bin, appears at its
usual place, and leaves an empty mount point in DIR. If a link or a file is in the way there, juneau refuses
to start and names it.

The directory of `--home` must not contain the working directory, a profile, a handler, or the path of another
option.
"""

from __future__ import annotations

import os
import stat
from pathlib import Path

from juneau.linux.user import User
from juneau.run import RunError


def create(directory: Path, user: User) -> None:
    """Create the directory, with mode 0700 and `user` as its owner, and its parents, if they are missing.
    Raises ValueError if that fails, or the path is not a directory.
    """
    try:
        for each in reversed(directory.parents):
            if not os.path.lexists(each):
                above = each.parent.stat()
                _make_directory(each, 0o755, above.st_uid, above.st_gid)
        if not os.path.lexists(directory):
            _make_directory(directory, 0o700, user.uid, user.gid)
    except OSError as error:
        raise ValueError(f"--home {directory}: {error.strerror}") from None
    if not directory.is_dir():
        raise ValueError(f"--home {directory}: not a directory")


def _make_directory(path: Path, mode: int, uid: int, gid: int) -> None:
    path.mkdir(mode)
    if not os.geteuid():
        os.chown(path, uid, gid, follow_symlinks=False)


def make_mount_point(directory: Path, relative: Path, *, is_file: bool) -> None:
    """Create the file or directory `relative` below `directory`, with its parents, if it is missing.

    Raise RunError if that fails, or if an entry of another type, such as a symbolic link, is in the way.
    """
    path = directory
    for part in relative.parts:
        path /= part
        wants_file = is_file and path == directory / relative
        try:
            if os.path.lexists(path):
                wanted = stat.S_IFREG if wants_file else stat.S_IFDIR
                if stat.S_IFMT(path.lstat().st_mode) != wanted:
                    raise RunError(f"--home: {str(path)!r} is in the way of ~/{relative} (remove it)")
            elif wants_file:
                path.touch(exist_ok=False)
            else:
                path.mkdir()
        except OSError as error:
            raise RunError(f"--home: create {str(path)!r}: {error.strerror}") from None


def make_link(directory: Path, relative: Path, target: Path) -> None:
    """Create a symbolic link to `target` at the path `relative` below `directory`, and replace an existing
    link there. Raises RunError if that fails, as when a file or directory is in the way.
    """
    make_mount_point(directory, relative.parent, is_file=False)
    path = directory / relative
    try:
        if path.is_symlink():
            path.unlink()
        path.symlink_to(target)
    except OSError as error:
        raise RunError(f"--home: create {str(path)!r}: {error.strerror} (remove it)") from None
