"""Finds a Git repository's files from a worktree, a submodule or a subdirectory, and what Git has stored.

The command of an earlier run may have written each file that this module reads. So it runs no `git` with
their settings, which may name a program. Its results only restrict the command, or advise the user.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from juneau.run.git.config import Reader
from juneau.run.sandbox.paths import read_regular

_LARGEST_POINTER: Final = 1 << 20
_LARGEST_INDEX: Final = 1 << 28
_MOST_DIRECTORIES: Final = 500
_INNER: Final = ("worktrees", "modules")


def tops(path: Path) -> list[Path]:
    """Return the top directories of all working trees that contain the path, the innermost first."""
    return [each for each in (path, *path.parents) if os.path.lexists(each / ".git")]


def is_directory(path: str | Path) -> bool:
    """Return whether Git might take this for a Git directory, whatever its name is."""
    if not os.path.lexists(f"{path}/HEAD"):
        return False
    found = {name for name in ("commondir", "objects", "refs") if os.path.lexists(f"{path}/{name}")}
    return "commondir" in found or found == {"objects", "refs"}


def named_directory(top: Path) -> Path:
    """Return the Git directory of the working tree at `top` as `.git` names it, with its links unresolved."""
    return top / (text_of(top / ".git").removeprefix("gitdir: ") or ".git")


def repository_of(top: Path, reader: Reader) -> list[Path]:
    """Return a list with the main Git directory of the worktree or submodule at `top`.

    The list is empty for a plain clone, and if the Git directory does not name `top` as its working tree.
    """
    is_named = not (top / ".git").is_dir() and top in trees_of(directory_of(top), reader)
    return [main_of(top)] if is_named else []


def main_of(top: Path) -> Path:
    """Return the Git directory that has the hooks and the configuration of the working tree at `top`."""
    return common(directory_of(top))


def index_of(top: Path) -> Path:
    return directory_of(top) / "index"


def is_tracked(path: Path, reader: Reader) -> bool:
    """Return whether the index of the innermost repository around `path` lists this file, or one below it, so
    that `git commit -a` would record a change. Entries with skip-worktree or assume-unchanged do not count.
    """
    top = tops(path.parent)[0]
    if not reader.programs or not os.path.isfile(index_of(top)):
        return False
    with TemporaryDirectory() as ours:  # it takes the place of the repository's settings
        os.mkdir(f"{ours}/refs")
        extension = f"[extensions]\nobjectFormat = {_object_format(top, reader)}\n"
        Path(ours, "config").write_text(f"[core]\nrepositoryFormatVersion = 1\n{extension}")
        env = {"GIT_COMMON_DIR": ours, "GIT_OBJECT_DIRECTORY": main_of(top) / "objects"}
        env |= {"GIT_DIR": directory_of(top), "GIT_WORK_TREE": top, "GIT_LITERAL_PATHSPECS": "1"}
        listing = reader.ask(index_of(top), ["ls-files", "-vz", "--", str(path.relative_to(top))], env)
    return any(entry.startswith(("H", "M")) for entry in listing.split("\0"))  # cached, or unmerged


def stores_with(path: Path, content: bytes, reader: Reader) -> Iterator[Path]:
    """Yield the object directory of each repository around `path` that has stored a file with exactly this
    content, whether or not it still tracks the file. Finding other versions would need a reader of packs.
    """
    for top in tops(path.parent):
        store = main_of(top) / "objects"
        algorithm = _object_format(top, reader)
        versions = {content, content.replace(b"\r\n", b"\n")}  # for core.autocrlf
        ids = [hashlib.new(algorithm, b"blob %d\0%b" % (len(each), each)).digest() for each in versions]
        is_loose = any(os.path.lexists(store / each[:1].hex() / each[1:].hex()) for each in ids)
        packs = (read_regular(index, _LARGEST_INDEX) for index in store.glob("pack/*.idx"))
        if is_loose or any(each in pack for pack in packs for each in ids):  # an index has the plain ids
            yield store


def _object_format(top: Path, reader: Reader) -> str:
    """Return the name of the hash function from which the repository's object ids are made."""
    named = reader.values(main_of(top) / "config", "extensions.objectformat")
    return "sha256" if "sha256" in named else "sha1"


def directory_of(top: Path) -> Path:
    return Path(os.path.realpath(named_directory(top)))


def directories(top: Path) -> list[Path]:
    """Return the Git directories of the working tree at `top`, its repository, worktrees and submodules."""
    own = directory_of(top)
    return list(dict.fromkeys([own, common(own), *islice(_below(common(own)), _MOST_DIRECTORIES)]))


def common(directory: Path) -> Path:
    return _real(directory, text_of(directory / "commondir"))


def trees_of(directory: Path, reader: Reader) -> list[Path]:
    """Return the working trees that this Git directory of a worktree or submodule names."""
    trees = [_real(directory, named) for named in reader.values(directory / "config", "core.worktree")]
    if link := text_of(directory / "gitdir"):
        trees.append(_real(directory, link).parent)
    return trees


def _below(main: Path) -> Iterator[Path]:
    """Yield the Git directories of the worktrees and submodules in `main`, also nested ones."""
    for start in _INNER:
        for name, subdirectories, _ in os.walk(main / start):  # a submodule's name may contain slashes
            if os.path.lexists(f"{name}/HEAD"):
                yield Path(name)
                subdirectories[:] = [each for each in subdirectories if each in _INNER]


def _real(start: Path, named: str) -> Path:
    return Path(os.path.realpath(start / named))


def text_of(path: Path) -> str:
    """Return a file's text as Git takes a path from it: without its line end, and up to the first NUL."""
    return os.fsdecode(read_regular(path, _LARGEST_POINTER)).rstrip("\r\n").partition("\0")[0]
