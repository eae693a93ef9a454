"""Searches the files that the command could read for the keys of --key and the proxy's password."""

from __future__ import annotations

import base64
import os
import re
import shlex
import time
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Final
from urllib.parse import unquote_to_bytes

from juneau.base.outbound_proxy import Proxies
from juneau.run import RunError, git, say
from juneau.run.keys import SHORTEST_KEY, Keys
from juneau.run.sandbox.confinement import Confinement
from juneau.run.sandbox.paths import SYSTEM, Paths, read_regular
from juneau.services.forwarding.masking import with_escaped_forms, with_stars

_OF_SHELLS: Final = ("etc/environment", "etc/profile", "etc/profile.d/*", "etc/bash.bashrc")
_AT_ANY_DEPTH: Final = (".env", "activate", "postactivate")
_LARGEST_FILE: Final = 1 << 20
_LARGEST_NOTEBOOK: Final = 1 << 26
_LARGEST_SETTINGS: Final = 1 << 16
"""A larger file is searched only if it has a name such as `.env`, so that data does not delay each run."""
_SEARCH_S: Final = 5


def check(keys: Keys, proxies: Proxies, confinement: Confinement) -> None:
    """Raise RunError, with the remedy, if a file that often has secrets would show the command one."""
    secrets = [(f"the key of {variable}", key) for variable, key in keys.by_variable().items()]
    forms = [(what, form) for what, secret in (*secrets, *_passwords(proxies)) for form in _forms(secret)]
    if not forms:
        return
    paths = confinement.paths
    directories = [each for top in git.tops(Path.cwd()) for each in git.directories(top)]
    configs = [config for each in directories for config in confinement.git.configs_of(each)]
    git_configs = [Path(os.path.realpath(config)) for config in configs]
    of_shells = [path for pattern in _OF_SHELLS for path in Path("/").glob(pattern)]

    exposed: dict[str, None] = {}
    found: dict[Path, str] = {}
    for path in chain(map(str, (*git_configs, *confinement.profiles, *of_shells)), _candidates(paths)):
        content = read_regular(path, _LARGEST_NOTEBOOK if path.endswith(".ipynb") else _LARGEST_FILE)
        text = _searchable(content)
        in_file = dict.fromkeys(what for what, form in forms if form in text)
        if not in_file:
            continue
        real = Path(os.path.realpath(path))
        if any(map(paths.shows, git.stores_with(real, content, confinement.git.reader))):
            problem = f"the command could read {' and '.join(in_file)} in Git's copy of {_for_shell(real)}"
            raise RunError(keys.without_keys(f"{problem} (Git keeps what was once added, so use a new one)"))
        if paths.shows(real):
            exposed |= in_file
            found[real] = _for_shell(real)
    if not found:
        return

    # Git needs its configuration, so hiding that is no remedy.
    remedies = [f"remove the secret from {name}" for real, name in found.items() if real in git_configs]
    options = [f"--hide {name}" for real, name in found.items() if real not in git_configs]
    if options:
        remedies.append(f"add {' '.join(options)}")
    problem = f"the command could read {' and '.join(exposed)} in {', '.join(found.values())}"
    raise RunError(keys.without_keys(f"{problem} ({', and '.join(remedies)})"))


def _passwords(proxies: Proxies) -> Iterator[tuple[str, bytes]]:
    for proxy in filter(None, (proxies.https, proxies.http)):
        login = base64.b64decode(proxy.credential)
        if password := login.partition(b":")[2]:  # a short one occurs by chance, so it needs its user
            yield "the proxy's password", password if len(password) >= SHORTEST_KEY else login


def _forms(secret: bytes) -> list[bytes]:
    return [mask.secret for mask in with_escaped_forms(with_stars(secret))] if secret.isascii() else [secret]


def _candidates(paths: Paths) -> Iterator[str]:
    """Yield the files to search. The *roots* are the working directory and the paths that options name.

    First come the roots themselves, the dot files directly in a root, and `*.env` and the names that begin
    with `_AT_ANY_DEPTH`, the upper ones first. Then come all notebooks, and the small files in a root, in its
    subdirectories and in conda's `activate.d`. A dot directory counts as a part of its parent, because
    programs keep their settings there, as in `.claude/settings.json` and `.config/gh/hosts.yml`.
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
        beginnings = (".", *_AT_ANY_DEPTH) if is_root else _AT_ANY_DEPTH
        with suppress(OSError), os.scandir(directory) as entries:
            for entry in entries:
                if not is_root and is_late(directory):
                    return
                if entry.is_dir(follow_symlinks=False):
                    if entry.path not in mounts:
                        waiting.append((entry.path, depth if entry.name.startswith(".") else depth + 1))
                elif entry.name.startswith(beginnings) or entry.name.endswith(".env"):
                    yield entry.path
                elif depth <= 1 or entry.name.endswith(".ipynb") or directory.endswith("/activate.d"):
                    others.append(entry.path)

    for path in others:
        if is_late(path):
            return
        with suppress(OSError):
            if path.endswith(".ipynb") or os.path.getsize(path) <= _LARGEST_SETTINGS:
                yield path


def _is_root(path: Path, paths: Paths) -> bool:
    if not paths.shows(path):
        return bool(git.tops(path.parent))  # Git may have a copy of a hidden file
    # A system directory such as /usr is large, and the command sees it without an option too.
    return path not in SYSTEM or path == Path.cwd()


def _for_shell(real: Path) -> str:
    """Return the path as the user would type it. The command of an earlier run may have chosen its name."""
    name = str(real.relative_to(Path.cwd()) if real.is_relative_to(Path.cwd()) else real)
    return shlex.quote(name) if name.isprintable() else ascii(name)


def _searchable(content: bytes) -> bytes:
    """Return a file's text, followed by the Basic credentials and the logins of URLs in it, decoded.

    The checkout step of a CI job may leave its token in the first form in `.git/config`.
    """
    text = content.replace(b"\0", b"")  # it may be UTF-16
    parts = [text, *map(unquote_to_bytes, re.findall(rb"://[^\s/]{1,500}@", text))]
    for encoded in re.findall(rb"(?i)basic ([a-z0-9+/]+=*)", text):
        with suppress(ValueError):
            parts.append(base64.b64decode(encoded))
    return b"\n".join(parts)
