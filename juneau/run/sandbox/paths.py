"""Which of the machine's files the command sees, and which it can change.

The command's HOME is the directory that /etc/passwd names. Both that directory and the caller's $HOME count
as a home that the working directory must not contain without an option.

The directories from which juneau's own Python loads code are read-only, such as a venv below the working
directory. That includes the working directory itself, if PYTHONPATH, LD_LIBRARY_PATH, an editable install or
`python -m juneau` without `-P` puts it on a search path. An empty entry, as a stray colon makes it, does so
too.
"""

from __future__ import annotations

import os
import pwd
from collections.abc import Iterator
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path
from typing import Final

SYSTEM: Final = tuple(
    map(Path, ("/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/libx32", "/opt", "/etc", "/sys"))
)
SYSTEM_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_SYSTEM_SET: Final = frozenset(SYSTEM)
_MOST_LINKS: Final = 40


class Access(Enum):
    READ = auto()
    WRITE = auto()
    HIDDEN = auto()


class Paths(dict[Path, Access]):
    """A map from real paths to the command's access to them in the sandbox. The directories of `SYSTEM`, such
    as /usr, are readable without an entry, and all other paths are invisible.

    For a file, the longest path that contains it decides. Each writable directory above a mount is a mount
    point too, so the command can rename none of them.
    """

    def access(self, path: Path) -> Access | None:
        for each in (path, *path.parents):
            if each in self:
                return self[each]
            if each in _SYSTEM_SET:
                return Access.READ
        return None

    def shows(self, path: Path) -> bool:
        return self.access(path) in (Access.READ, Access.WRITE)

    def is_writable(self, path: Path) -> bool:
        return self.access(path) is Access.WRITE

    def hidden(self) -> list[Path]:
        return [path for path, access in self.items() if access is Access.HIDDEN]

    def can_change(self, name: str | Path) -> bool:
        """Return whether the command can change or create the file, or replace an entry on the way to it."""
        steps = [step for step, _ in _steps(name)]
        if not steps:
            return False
        return self.is_writable(steps[-1]) or any(map(self._can_replace, steps))

    def can_redirect(self, name: str | Path) -> bool:
        """Return whether this path leads through a symbolic link in a writable directory."""
        return any(self.is_writable(link.parent) for link in links_in(name))

    def resolve_fixed(self, name: Path) -> Path:
        """Resolve the links in the path, up to the first entry that the command can replace."""
        found = (step.joinpath(*rest) for step, rest in _steps(name) if self._can_replace(step))
        return next(found, Path(os.path.realpath(name)))

    def _can_replace(self, entry: Path) -> bool:
        return self.is_writable(entry.parent) and not any(each.is_relative_to(entry) for each in self)


def callers_home() -> str:
    """Return the home directory of the user who has started juneau. Under sudo, which sets HOME to that of
    root, it is the directory of the user in SUDO_UID.
    """
    if not os.geteuid():
        with suppress(KeyError, ValueError):
            return pwd.getpwuid(int(os.environ["SUDO_UID"])).pw_dir
    return os.path.expanduser("~")


def is_direct(given: Path) -> bool:
    """Return whether the path contains no symbolic link."""
    return os.path.realpath(given) == os.path.abspath(given)


def read_untrusted(path: Path, most: int) -> bytes:
    """Return at most `most` bytes of a file that the command may have made. A pipe does not block. Raises
    OSError, also if the path's last component is a symbolic link.
    """
    fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW)
    try:
        return os.read(fd, min(most, os.fstat(fd).st_size))
    finally:
        os.close(fd)


def read_regular(path: str | Path, most: int) -> bytes:
    """Return at most `most` bytes of a regular file, even behind a link, or nothing if it cannot be read."""
    with suppress(OSError):
        if os.path.isfile(path):
            return read_untrusted(Path(os.path.realpath(path) if os.path.islink(path) else path), most)
    return b""


def links_in(name: str | Path) -> list[Path]:
    """Return the symbolic links that the kernel would follow to open the file."""
    return [step for step, _ in _steps(name) if os.path.islink(step)]


def _steps(name: str | Path) -> Iterator[tuple[Path, list[str]]]:
    """Yield each directory entry that the kernel would visit to open the file, with the rest of the path."""
    if not os.path.isabs(name):
        name = os.path.join(os.getcwd(), name)
    here = Path("/")
    links = 0
    rest = os.fspath(name).split("/")
    while rest and links < _MOST_LINKS:
        part = rest.pop(0)
        if part in ("", "."):
            continue
        step = here.parent if part == ".." else here / part
        yield step, rest
        try:
            target = os.readlink(step)
        except OSError:
            here = step
            continue
        links += 1
        rest = target.split("/") + rest
        if os.path.isabs(target):
            here = Path("/")
