"""Lets Git read a file of settings, and tells the settings that cannot run a program from those that might.

The command may have written the file. So Git gets only its content, on stdin. It runs outside any repository
and without the caller's variables, so that it has no settings of its own and follows no include.

Git has many settings that name a program, and gains more. So only those on a list count as harmless.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from juneau.linux.user import User
from juneau.run import RunError
from juneau.run.sandbox.paths import SYSTEM_PATH, Paths, read_regular

_LARGEST_FILE: Final = 1 << 24
_TIMEOUT_S: Final = 10
_HARMLESS: Final = {
    "branch": "remote pushremote merge rebase description vscode-merge-base gh-merge-base",
    "core": "repositoryformatversion filemode bare logallrefupdates ignorecase precomposeunicode symlinks"
    " autocrlf eol longpaths quotepath sparsecheckout sparsecheckoutcone",
    "extensions": "objectformat worktreeconfig partialclone relativeworktrees",
    "advice": "detachedhead",
    "commit": "gpgsign",
    "gc": "auto",
    "index": "sparse",
    "init": "defaultbranch",
    "lfs": "repositoryformatversion access locksverify",
    "pull": "rebase ff",
    "push": "default autosetupremote",
    "remote": "url pushurl fetch push mirror tagopt promisor partialclonefilter gh-resolved",
    "submodule": "url active",
    "user": "name email",
}
"""The keys that name no program, by section. `git init`, `clone`, `push -u` and `submodule` write them."""


class Setting(NamedTuple):
    key: str
    """The key as Git lists it, such as `remote.Origin.url`. Only the subsection may have capital letters."""
    value: str | None

    @property
    def name(self) -> str:
        """The key without its subsection, such as `remote.url`."""
        return re.sub(r"\..*\.", ".", self.key)

    @property
    def is_harmless(self) -> bool:
        if self.key == "extensions.refstorage":  # any other value can name another repository
            return self.value in ("files", "reftable")
        section, _, variable = self.name.partition(".")
        return variable in _HARMLESS.get(section, "").split()


class Reader:
    def __init__(self, paths: Paths, user: User) -> None:
        """Choose a Git that the command cannot change, preferably the system's. Root runs it as `user`."""
        directories = dict.fromkeys([*SYSTEM_PATH.split(":"), *os.get_exec_path()])
        found = [Path(each, "git") for each in directories if os.path.isabs(each)]
        self.programs = [each for each in found if os.path.isfile(each) and not paths.can_change(each)]
        self._as_user = {"user": user.uid, "group": user.gid, "extra_groups": []}
        self._known: dict[bytes, list[Setting]] = {b"": []}

    def values(self, config: Path, name: str) -> list[str]:
        """Return all values in the file for this `Setting.name`, except empty ones. Raises RunError."""
        content = content_of(config)
        if name.partition(".")[2].encode() not in content.lower():  # so most files need no process
            return []
        return [each.value for each in self.settings(config, content) if each.name == name and each.value]

    def settings(self, config: Path, content: bytes) -> list[Setting]:
        """Return the settings in `content`, which is from the file `config`. Raises RunError."""
        if content not in self._known:
            command = "config", "--file=-", "--no-includes", "--list", "-z"
            ids = {} if os.geteuid() else self._as_user
            listing = self.ask(config, command, {"GIT_DIR": os.devnull}, input=content, **ids)
            entries = [each.partition("\n") for each in listing.split("\0")[:-1]]
            self._known[content] = [Setting(key, value if has else None) for key, has, value in entries]
        return self._known[content]

    def ask(self, file: Path, arguments: Iterable[str], env: Mapping[str, Any], **options: Any) -> str:
        """Return the output of a Git command that reads `file`. `env` must keep it out of any repository's
        settings. `options` are for `subprocess.run`. Raises RunError.
        """
        failure = f"let Git read {str(file)!r}"
        if not self.programs:
            raise RunError(f"{failure}: git not found outside the writable directories (apt install git)")
        command = [str(self.programs[0]), "--no-pager", *arguments]
        options |= {"env": {"GIT_CONFIG_NOSYSTEM": "1", **env}, "cwd": "/", "timeout": _TIMEOUT_S}
        try:
            done = subprocess.run(command, capture_output=True, check=False, **options)
        except (OSError, subprocess.TimeoutExpired) as error:
            raise RunError(f"{failure}: {error}") from None
        if done.returncode:
            raise RunError(f"{failure}: {os.fsdecode(done.stderr).strip()!r} (repair the file)")
        return os.fsdecode(done.stdout)


def content_of(path: Path) -> bytes:
    """Return the content of a regular and readable file, or else nothing. Raises RunError if it is huge."""
    content = read_regular(path, _LARGEST_FILE + 1)
    if len(content) > _LARGEST_FILE:
        raise RunError(f"read Git's file {str(path)!r}: it is larger than 16 MiB (remove it)")
    return content


def as_file(settings: Iterable[Setting]) -> bytes:
    """Return the content of a file with these settings."""
    lines = []
    for key, value in [each for each in settings if "." in each.key]:  # Git ignores a key without a section
        section, _, rest = key.partition(".")
        subsection, has_subsection, variable = rest.rpartition(".")
        lines.append(f"[{section} {_quoted(subsection)}]\n" if has_subsection else f"[{section}]\n")
        lines.append(f"\t{variable}\n" if value is None else f"\t{variable} = {_quoted(value)}\n")
    return os.fsencode("".join(lines))


def _quoted(text: str) -> str:
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n") + '"'
