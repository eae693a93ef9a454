"""Finds a Git repository's files from a worktree, a submodule or a subdirectory, and reads its index.

The command of an earlier run may have written each file that this module reads. So it never runs `git`, which
would execute what they name, and its results serve only to restrict the command, or to advise the user.

A profile is written for the top of a plain clone. In Git's other layouts, its paths also make the following
read-only or hidden, even if --allow-write opens the repository. None of this makes anything visible.

- `.git/NAME` in `allow-read` covers NAME in the Git directory of each repository around the working directory
  and of its submodules, and the files that lead Git there, such as a worktree's `.git` and `commondir`.
- `.git/hooks` covers the directory that the repository's `core.hooksPath` names.
- `.git/config` covers each `config.worktree` that exists.
- In a subdirectory, another relative path in `allow-read` or `hide` covers that path at the top of the
  repository.

If the hooks or the configuration are missing, and the command could create them, juneau warns.
"""

from __future__ import annotations

import os
import re
import struct
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from juneau.run.paths import read_untrusted

_LARGEST_CONFIG: Final = 1 << 20
_LARGEST_INDEX: Final = 1 << 28
_MOST_DIRECTORIES: Final = 500
_STAT_BYTES: Final = 40
# Flags of an index entry (gitformat-index(5)).
_ASSUME_UNCHANGED: Final = 0x8000
_EXTENDED: Final = 0x4000
_SKIP_WORKTREE: Final = 0x4000  # in the second field of flags


def tops(path: Path) -> list[Path]:
    """Return the top directories of all working trees that contain the path, the innermost first."""
    return [each for each in (path, *path.parents) if os.path.lexists(each / ".git")]


def repository_of(top: Path) -> list[Path]:
    """Return a list with the main Git directory of the worktree or submodule at `top`.

    The list is empty for a plain clone, and if the Git directory does not name `top` as its working tree.
    """
    if (top / ".git").is_dir():
        return []
    own = _directory_of(top)
    if top not in _trees_of(own):
        return []
    return [_common(own)]


def config_of(top: Path) -> Path:
    """Return the file that has the role of `.git/config` for the working tree at `top`."""
    return _common(_directory_of(top)) / "config"


def counterparts(top: Path, inner: Path) -> Iterator[Path]:
    """Yield the paths that have the role of `.git/INNER`, where `inner` is a path such as `hooks` or
    `config`, for the working tree at `top`, its worktrees and its submodules.

    Also yield the files that point Git to their Git directories, such as a worktree's `.git`. A command that
    changed one could make Git use other hooks.
    """
    own = _directory_of(top)
    common = _common(own)
    yield common / inner
    pointers = [top / ".git"]
    for directory in dict.fromkeys([own, common, *_below(common)]):
        is_of_worktree = (directory / "commondir").is_file()
        if not is_of_worktree:
            yield directory / inner
        pointers += [directory / "commondir", directory / "gitdir"]
        pointers += [tree / ".git" for tree in _trees_of(directory)]
        if inner == Path("config"):
            pointers.append(directory / "config.worktree")
    yield from filter(os.path.isfile, pointers)
    hooks = _setting(common, "hooksPath")
    if inner == Path("hooks") and hooks:
        yield top / os.path.expanduser(hooks)


def is_tracked(path: Path) -> bool:
    """Return whether the index of the innermost repository around `path` lists this file, or one below it, so
    that `git commit -a` would record a change. Entries with skip-worktree or assume-unchanged do not count.
    """
    for top in tops(path.parent)[:1]:
        directory = _directory_of(top)
        name = os.fsencode(path.relative_to(top))
        hash_bytes = 32 if _setting(_common(directory), "objectFormat") == "sha256" else 20
        for index in (directory / "index", *directory.glob("sharedindex.*")):
            with suppress(OSError, ValueError, IndexError, struct.error):
                for entry in _entries(read_untrusted(index, _LARGEST_INDEX), hash_bytes):
                    if entry == name or entry.startswith(name + b"/"):
                        return True
    return False


def _entries(index: bytes, hash_bytes: int) -> Iterator[bytes]:
    """Yield the paths in the content of a Git index file, except those with skip-worktree or
    assume-unchanged. `hash_bytes` is the length of an object id: 20 for SHA-1, or 32 for SHA-256.
    """
    _, version, count = struct.unpack_from("!4sII", index)
    at = 12
    name = b""
    for _ in range(count):
        start = at
        at += _STAT_BYTES + hash_bytes
        flags, more_flags = struct.unpack_from("!HH", index, at)
        is_ignored = flags & _ASSUME_UNCHANGED or (flags & _EXTENDED and more_flags & _SKIP_WORKTREE)
        at += 4 if flags & _EXTENDED else 2
        prefix = b""
        if version == 4:  # a name begins with the previous one, without its last `removed` bytes
            removed = index[at] & 0x7F
            while index[at] & 0x80 and removed <= len(name):
                at += 1
                removed = (removed + 1) << 7 | index[at] & 0x7F
            at += 1
            prefix = name[: len(name) - removed]
        end = index.index(0, at)
        name = prefix + index[at:end]
        padded_end = start + (end - start + 8) // 8 * 8  # before version 4, NULs pad an entry to 8 bytes
        at = end + 1 if version == 4 else padded_end
        if not is_ignored:
            yield name


def _directory_of(top: Path) -> Path:
    named = _text(top / ".git").removeprefix("gitdir: ")
    return _real(top, named or ".git")


def _common(directory: Path) -> Path:
    return _real(directory, _text(directory / "commondir"))


def _trees_of(directory: Path) -> list[Path]:
    """Return a list with the working tree that this Git directory of a worktree or submodule names, or an
    empty list.
    """
    link = _text(directory / "gitdir")
    if link:
        return [_real(directory, link).parent]
    named = _setting(directory, "worktree")
    return [_real(directory, named)] if named else []


def _below(common: Path) -> list[Path]:
    """Return the Git directories of the worktrees and submodules below the main Git directory `common`, also
    nested ones. The search stops once it has found `_MOST_DIRECTORIES`. A submodule's name may contain
    slashes.
    """
    found: list[Path] = []
    waiting = [common / "worktrees", common / "modules"]
    while waiting and len(found) < _MOST_DIRECTORIES:
        with suppress(OSError), os.scandir(waiting.pop()) as entries:
            for path in [Path(each) for each in entries if each.is_dir(follow_symlinks=False)]:
                if os.path.lexists(path / "HEAD"):
                    found.append(path)
                    waiting += [path / "worktrees", path / "modules"]
                else:
                    waiting.append(path)
    return found


def _setting(directory: Path, key: str) -> str:
    values = re.findall(rf'(?im)^\s*{key}\s*=\s*"?([^"\n]*)', _text(directory / "config"))
    return str(values[-1]).strip() if values else ""


def _real(start: Path, named: str) -> Path:
    return Path(os.path.realpath(start / named))


def _text(path: Path) -> str:
    try:
        return os.fsdecode(read_untrusted(path, _LARGEST_CONFIG)).replace("\0", "").strip()
    except OSError:
        return ""
