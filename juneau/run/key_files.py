"""Searches the files that the command could read for the keys of --key, before the command starts."""

from __future__ import annotations

import base64
import os
import re
import shlex
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Final

from juneau.run import RunError, git, say
from juneau.run.git_sources import Sources
from juneau.run.paths import SYSTEM, Paths, read_untrusted

if TYPE_CHECKING:
    from juneau.run.keys import Keys

_LARGEST_FILE: Final = 1 << 20
_LARGEST_SETTINGS: Final = 1 << 16
"""A larger file is searched only if it has a name such as `.env`, so that data does not delay each run."""
_SEARCH_S: Final = 5


def check(keys: Keys, paths: Paths, profiles: Sequence[Path], sources: Sources) -> None:
    """Raise RunError if a file that often has keys would show the command one. The message has the remedy."""
    directories = [each for top in git.tops(Path.cwd()) for each in git.directories(top)]
    git_configs = [
        Path(os.path.realpath(config)) for each in directories for config in sources.configs_of(each)
    ]
    variables: dict[str, None] = {}
    found: dict[Path, str] = {}
    for path in chain(map(str, (*git_configs, *profiles)), _candidates(paths)):
        with suppress(OSError):
            content = _content_of(path)
            in_file = keys.variables_in(_searchable(content))
            if not in_file:
                continue
            real = Path(os.path.realpath(path))
            if any(map(paths.shows, git.stores_with(real, content, sources.reader))):
                problem = f"the command could read the key of {' and '.join(in_file)} in Git's copy of"
                remedy = "Git keeps what was once added, so use a new key"
                raise RunError(keys.without_keys(f"{problem} {_for_shell(real)} ({remedy})"))
            if paths.shows(real):
                variables |= dict.fromkeys(in_file)
                found[real] = _for_shell(real)
    if not found:
        return

    # Git needs its configuration, so hiding that is no remedy.
    remedies = [f"remove the key from {name}" for real, name in found.items() if real in git_configs]
    options = [f"--hide {name}" for real, name in found.items() if real not in git_configs]
    if options:
        remedies.append(f"add {' '.join(options)}")
    problem = f"the command could read the key of {' and '.join(variables)} in {', '.join(found.values())}"
    raise RunError(keys.without_keys(f"{problem} ({', and '.join(remedies)})"))


def _candidates(paths: Paths) -> Iterator[str]:
    """Yield the files to search. The *roots* are the working directory and the paths that options name.

    First come the roots themselves, the dot files directly in a root, and the files `.env*` and `*.env` at
    any depth, the upper ones first. Then come the small files in a root and in its subdirectories. A dot
    directory counts as a part of its parent, because programs keep their settings there, as in
    `.claude/settings.json` and `.config/gh/hosts.yml`.
    """
    deadline = time.monotonic() + _SEARCH_S

    def is_late(path: str) -> bool:
        if time.monotonic() <= deadline:
            return False
        say(f"the search for keys in files has stopped after {_SEARCH_S} s, at {path!r}")
        return True

    roots = [str(path) for path in paths if _is_root(path, paths)]
    yield from roots
    mounts = set(map(str, paths))
    others = []
    waiting = deque((root, 0) for root in roots)
    while waiting:
        directory, depth = waiting.popleft()
        is_root = directory in mounts
        with suppress(OSError), os.scandir(directory) as entries:
            for entry in entries:
                if not is_root and is_late(directory):
                    return
                if entry.is_dir(follow_symlinks=False):
                    if entry.path not in mounts:
                        waiting.append((entry.path, depth if entry.name.startswith(".") else depth + 1))
                elif entry.name.startswith("." if is_root else ".env") or entry.name.endswith(".env"):
                    yield entry.path
                elif depth <= 1:
                    others.append(entry.path)

    for path in others:
        if is_late(path):
            return
        with suppress(OSError):
            if os.path.getsize(path) <= _LARGEST_SETTINGS:
                yield path


def _is_root(path: Path, paths: Paths) -> bool:
    if not paths.shows(path):
        return bool(git.tops(path.parent))  # Git may have a copy of a hidden file
    # A system directory such as /usr is large, and the command sees it without an option too.
    return path not in SYSTEM or path == Path.cwd()


def _content_of(path: str) -> bytes:
    """Return the beginning of a regular file, and nothing for any other kind of file. Raises OSError."""
    if not os.path.isfile(path):
        return b""
    return read_untrusted(Path(os.path.realpath(path) if os.path.islink(path) else path), _LARGEST_FILE)


def _for_shell(real: Path) -> str:
    """Return the path as the user would type it. The command of an earlier run may have chosen its name."""
    name = str(real.relative_to(Path.cwd()) if real.is_relative_to(Path.cwd()) else real)
    return shlex.quote(name) if name.isprintable() else ascii(name)


def _searchable(content: bytes) -> bytes:
    """Return a file's text, followed by the Basic credentials in it, decoded.

    The checkout step of a CI job may leave its token in that form in `.git/config`.
    """
    text = content.replace(b"\0", b"")  # it may be UTF-16
    parts = [text]
    for encoded in re.findall(rb"(?i)basic ([a-z0-9+/]+=*)", text):
        with suppress(ValueError):
            parts.append(base64.b64decode(encoded))
    return b"\n".join(parts)
