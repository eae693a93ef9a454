"""Finds a Git repository's files from a worktree, a submodule or a subdirectory, and reads its index.

The command of an earlier run may have written each file that this module reads. So it runs no `git` in the
repository, which would execute what they name. Its results only restrict the command, or advise the user.
"""

from __future__ import annotations

import hashlib
import os
import struct
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from juneau.run.git_config import Reader
from juneau.run.paths import read_regular

_LARGEST_POINTER: Final = 1 << 20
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


def is_directory(path: str | Path) -> bool:
    """Return whether Git might take this for a Git directory, whatever its name is."""

    def has(name: str) -> bool:
        return os.path.lexists(f"{path}/{name}")

    return has("HEAD") and (has("commondir") or (has("objects") and has("refs")))


def named_directory(top: Path) -> Path:
    """Return the Git directory of the working tree at `top` as `.git` names it, with its links unresolved."""
    return top / (_text_of(top / ".git").removeprefix("gitdir: ") or ".git")


def repository_of(top: Path, reader: Reader) -> list[Path]:
    """Return a list with the main Git directory of the worktree or submodule at `top`.

    The list is empty for a plain clone, and if the Git directory does not name `top` as its working tree.
    """
    if (top / ".git").is_dir():
        return []
    own = directory_of(top)
    if top not in trees_of(own, reader):
        return []
    return [common(own)]


def main_of(top: Path) -> Path:
    """Return the Git directory that has the hooks and the configuration of the working tree at `top`."""
    return common(directory_of(top))


def index_of(top: Path) -> Path:
    return directory_of(top) / "index"


def is_tracked(path: Path, reader: Reader) -> bool:
    """Return whether the index of the innermost repository around `path` lists this file, or one below it, so
    that `git commit -a` would record a change. Entries with skip-worktree or assume-unchanged do not count.
    """
    for top in tops(path.parent)[:1]:
        directory = directory_of(top)
        name = os.fsencode(path.relative_to(top))
        hash_bytes = hashlib.new(_object_format(top, reader)).digest_size
        for index in (directory / "index", *directory.glob("sharedindex.*")):
            with suppress(ValueError, IndexError, struct.error):
                for entry in _entries(read_regular(index, _LARGEST_INDEX), hash_bytes):
                    if entry == name or entry.startswith(name + b"/"):
                        return True
    return False


def stores_with(path: Path, content: bytes, reader: Reader) -> Iterator[Path]:
    """Yield the object directory of each repository around `path` that has stored a file with exactly this
    content, whether or not it still tracks the file. Finding other versions would need a reader of packs.
    """
    for top in tops(path.parent):
        store = main_of(top) / "objects"
        algorithm = _object_format(top, reader)
        versions = {content, content.replace(b"\r\n", b"\n")}  # for core.autocrlf
        ids = [hashlib.new(algorithm, b"blob %d\0%b" % (len(each), each)).digest() for each in versions]
        if any(_has_object(store, each) for each in ids):
            yield store


def _object_format(top: Path, reader: Reader) -> str:
    """Return the name of the hash function from which the repository's object ids are made."""
    return (
        "sha256" if "sha256" in reader.values(main_of(top) / "config", "extensions.objectformat") else "sha1"
    )


def _has_object(store: Path, object_id: bytes) -> bool:
    if os.path.lexists(store / object_id[:1].hex() / object_id[1:].hex()):
        return True
    # The index of a pack lists the ids of its objects as they are.
    return any(object_id in read_regular(index, _LARGEST_INDEX) for index in store.glob("pack/*.idx"))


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


def directory_of(top: Path) -> Path:
    return Path(os.path.realpath(named_directory(top)))


def directories(top: Path) -> list[Path]:
    """Return the Git directories of the working tree at `top`, its repository, worktrees and submodules."""
    own = directory_of(top)
    return list(dict.fromkeys([own, common(own), *_below(common(own))]))


def common(directory: Path) -> Path:
    return _real(directory, _text_of(directory / "commondir"))


def trees_of(directory: Path, reader: Reader) -> list[Path]:
    """Return a list with the working tree that this Git directory of a worktree or submodule names, or an
    empty list.
    """
    link = _text_of(directory / "gitdir")
    if link:
        return [_real(directory, link).parent]
    return [_real(directory, named) for named in reader.values(directory / "config", "core.worktree")[-1:]]


def _below(main: Path) -> list[Path]:
    """Return the Git directories of the worktrees and submodules below the main Git directory `main`, also
    nested ones. The search stops once it has found `_MOST_DIRECTORIES`. A submodule's name may contain
    slashes.
    """
    found: list[Path] = []
    waiting = [main / "worktrees", main / "modules"]
    while waiting and len(found) < _MOST_DIRECTORIES:
        with suppress(OSError), os.scandir(waiting.pop()) as entries:
            for path in [Path(each) for each in entries if each.is_dir(follow_symlinks=False)]:
                if os.path.lexists(path / "HEAD"):
                    found.append(path)
                    waiting += [path / "worktrees", path / "modules"]
                else:
                    waiting.append(path)
    return found


def _real(start: Path, named: str) -> Path:
    return Path(os.path.realpath(start / named))


def _text_of(path: Path) -> str:
    """Return a file's text as Git takes a path from it: without its line end, and up to the first NUL."""
    return os.fsdecode(read_regular(path, _LARGEST_POINTER)).rstrip("\r\n").partition("\0")[0]
