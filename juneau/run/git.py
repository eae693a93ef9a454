"""Finds a Git repository's files from a worktree, a submodule or a subdirectory, and reads its index.

The command of an earlier run may have written each file that this module reads. So it never runs `git`, which
would execute what they name, and its results serve only to restrict the command, or to advise the user.

Options and profiles are written for the top of a plain clone. `counterparts` finds what has the role of
`.git/NAME` in Git's other layouts:

- NAME in the Git directory of the repository and of its submodules, and the files that lead Git there, such
  as a worktree's `.git` and `commondir`;
- for `.git/hooks`, the directory that `core.hooksPath` names, and the targets of hooks that are links;
- for `.git/config`, each `config.worktree`, and the files that a configuration includes.
"""

from __future__ import annotations

import hashlib
import os
import re
import struct
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from juneau.run import git_config
from juneau.run.paths import callers_home, read_untrusted

CONFIGS: Final = ("config", "config.worktree")
_LARGEST_CONFIG: Final = 1 << 20
_LARGEST_INDEX: Final = 1 << 28
_MOST_DIRECTORIES: Final = 500
_MOST_CONFIGS: Final = 50
_HOOKS: Final = (
    *("applypatch-msg", "pre-applypatch", "post-applypatch", "pre-commit", "pre-merge-commit", "commit-msg"),
    *("prepare-commit-msg", "post-commit", "pre-rebase", "post-checkout", "post-merge", "pre-push"),
    *("pre-receive", "update", "proc-receive", "post-receive", "post-update", "reference-transaction"),
    *("push-to-checkout", "pre-auto-gc", "post-rewrite", "sendemail-validate", "post-index-change"),
    *("fsmonitor-watchman", "fsmonitor-watchmanv2"),
    *("p4-changelist", "p4-prepare-changelist", "p4-post-changelist", "p4-pre-submit"),
)
"""The names in githooks(5)."""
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
    return top / (text_of(top / ".git").removeprefix("gitdir: ") or ".git")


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


def configs_in(directory: Path) -> list[Path]:
    """Return the configuration files of a Git directory, and those that they include. They may be missing."""
    found = [directory / name for name in CONFIGS]
    for config in found:
        for line in git_config.lines(text_of(config)):
            key, value = line.setting
            if line.section in ("include", "includeif") and key == "path" and len(found) < _MOST_CONFIGS:
                found.append(config.parent / os.path.expanduser(value.strip('"')))
    return found


def all_configs(top: Path) -> Iterator[Path]:
    """Yield the configuration files of the working tree at `top`, its worktrees and its submodules."""
    for directory in _directories(top):
        yield from configs_in(directory)


def configured_hooks(top: Path) -> list[Path]:
    """Return the directories that `core.hooksPath` names for the working tree at `top`, in the repository's
    configuration or in the caller's own.
    """
    own = _directory_of(top)
    configs = [*configs_in(own), *configs_in(_common(own)), *callers_configs()]
    named = [_setting(config, "hooksPath") for config in dict.fromkeys(configs)]
    return [top / os.path.expanduser(each) for each in dict.fromkeys(named) if each]


def hooks_in(directory: Path) -> list[Path]:
    return [directory / name for name in _HOOKS if os.path.lexists(f"{directory}/{name}")]


def counterparts(top: Path, inner: Path) -> Iterator[Path]:
    """Yield the paths that have the role of `.git/INNER`, where `inner` is a path such as `hooks` or
    `config`, for the working tree at `top`, its worktrees and its submodules.

    Also yield the files that point Git to their Git directories, such as a worktree's `.git`. A command that
    changed one could make Git use other hooks.
    """
    found = [config_of(top).parent / inner]
    trees = [top]
    pointers = []
    for directory in _directories(top):
        is_of_worktree = os.path.isfile(directory / "commondir")
        if not is_of_worktree:
            found.append(directory / inner)
        pointers += [directory / "commondir", directory / "gitdir"]
        trees += _trees_of(directory)
    if inner == Path("config"):
        found += filter(os.path.lexists, all_configs(top))
    if inner == Path("hooks"):
        found += [hooks for tree in trees for hooks in configured_hooks(tree)]
        found += [hook for hooks in found for hook in hooks_in(hooks) if os.path.islink(hook)]
    yield from found
    yield from filter(os.path.isfile, [*pointers, *(tree / ".git" for tree in trees)])


def index_of(top: Path) -> Path:
    return _directory_of(top) / "index"


def is_tracked(path: Path) -> bool:
    """Return whether the index of the innermost repository around `path` lists this file, or one below it, so
    that `git commit -a` would record a change. Entries with skip-worktree or assume-unchanged do not count.
    """
    for top in tops(path.parent)[:1]:
        directory = _directory_of(top)
        name = os.fsencode(path.relative_to(top))
        hash_bytes = hashlib.new(_object_format(top)).digest_size
        for index in (directory / "index", *directory.glob("sharedindex.*")):
            with suppress(OSError, ValueError, IndexError, struct.error):
                for entry in _entries(read_untrusted(index, _LARGEST_INDEX), hash_bytes):
                    if entry == name or entry.startswith(name + b"/"):
                        return True
    return False


def stores_with(path: Path, content: bytes) -> Iterator[Path]:
    """Yield the object directory of each repository around `path` that has stored a file with exactly this
    content, whether or not it still tracks the file. Finding other versions would need a reader of packs.
    """
    for top in tops(path.parent):
        store = _common(_directory_of(top)) / "objects"
        algorithm = _object_format(top)
        versions = {content, content.replace(b"\r\n", b"\n")}  # for core.autocrlf
        ids = [hashlib.new(algorithm, b"blob %d\0%b" % (len(each), each)).digest() for each in versions]
        if any(_has_object(store, each) for each in ids):
            yield store


def _object_format(top: Path) -> str:
    """Return the name of the hash function from which the repository's object ids are made."""
    return "sha256" if _setting(config_of(top), "objectFormat") == "sha256" else "sha1"


def _has_object(store: Path, object_id: bytes) -> bool:
    if os.path.lexists(store / object_id[:1].hex() / object_id[1:].hex()):
        return True
    for index in store.glob("pack/*.idx"):  # it lists the ids of a pack's objects as they are
        with suppress(OSError):
            if object_id in read_untrusted(index, _LARGEST_INDEX):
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
    return Path(os.path.realpath(named_directory(top)))


def callers_configs() -> list[Path]:
    """Return the caller's own configuration files. The second overrides the first."""
    return [Path(callers_home(), name) for name in (".config/git/config", ".gitconfig")]


def _directories(top: Path) -> list[Path]:
    """Return the Git directories of the working tree at `top`, its repository, worktrees and submodules."""
    own = _directory_of(top)
    return list(dict.fromkeys([own, _common(own), *_below(_common(own))]))


def _common(directory: Path) -> Path:
    return _real(directory, text_of(directory / "commondir"))


def _trees_of(directory: Path) -> list[Path]:
    """Return a list with the working tree that this Git directory of a worktree or submodule names, or an
    empty list.
    """
    link = text_of(directory / "gitdir")
    if link:
        return [_real(directory, link).parent]
    named = _setting(directory / "config", "worktree")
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


def _setting(config: Path, key: str) -> str:
    values = re.findall(rf'(?im)^\s*{key}\s*=\s*"?([^"\n]*)', text_of(config))
    return str(values[-1]).strip() if values else ""


def _real(start: Path, named: str) -> Path:
    return Path(os.path.realpath(start / named))


def text_of(path: Path) -> str:
    """Return a file's text as Git takes a path from it: without its line end, and up to the first NUL."""
    try:
        real = Path(os.path.realpath(path))
        content = read_untrusted(real, _LARGEST_CONFIG) if real.is_file() else b""
        return os.fsdecode(content).rstrip("\r\n").partition("\0")[0]
    except OSError:
        return ""
