"""The files of /etc that differ in the sandbox, so that programs behave as they do outside.

/etc/passwd and /etc/group have the user and its primary group, also if LDAP or systemd-homed provides them on
the machine. Without sudo, the files of other users, root included, appear to belong to `nobody`. ssh would
therefore refuse the files that /etc/ssh/ssh_config includes, so the command gets copies of those.
"""

from __future__ import annotations

import glob
import grp
import os
import pwd
import re
import shlex
import socket
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from juneau.linux.user import User
from juneau.run import NAMESERVER
from juneau.run.sandbox.paths import Paths, read_regular

_RESOLV_CONF: Final = f"nameserver {NAMESERVER}\n"
_SSH: Final = Path("/etc/ssh")
_MOST_SSH_FILES: Final = 200


def for_names(user: User) -> dict[str, bytes]:
    """Return the contents of the sandbox's own files in /etc, by file name: `resolv.conf`, `hosts` and
    `nsswitch.conf`, which lead programs to our resolver, and `passwd` or `group` if the machine's file lacks
    the entry for `user`.
    """
    other_databases = re.sub(r"(?m)^\s*hosts:.*$", "", _read("/etc/nsswitch.conf"))
    files = {
        "resolv.conf": _RESOLV_CONF,
        "hosts": f"127.0.0.1 localhost\n::1 localhost ip6-localhost\n127.0.1.1 {socket.gethostname()}\n",
        "nsswitch.conf": f"{other_databases}\nhosts: files dns\n",
    }
    # The command cannot reach the daemons of LDAP, SSSD or systemd-homed, which may know the user.
    with suppress(KeyError):
        entry = pwd.getpwuid(user.uid)
        fields = [user.name, "x", user.uid, user.gid, entry.pw_gecos, user.home, entry.pw_shell]
        files |= _with_entry("passwd", user.uid, ":".join(map(str, fields)))
    with suppress(KeyError):
        files |= _with_entry("group", user.gid, f"{grp.getgrgid(user.gid).gr_name}:x:{user.gid}:")
    return {name: os.fsencode(text) for name, text in files.items()}


def is_in_a_sandbox() -> bool:
    """Return whether this process runs under `juneau run`."""
    return _read("/etc/resolv.conf") == _RESOLV_CONF


def for_ssh(paths: Paths) -> dict[str, bytes]:
    """Return the contents of the files that /etc/ssh/ssh_config includes, by real path. Only files count that
    root owns, that nobody else can write, and that `paths` makes visible and read-only in the sandbox.

    ssh refuses included files of another user, and in a user namespace root's files belong to nobody. So the
    sandbox gets copies, which belong to the command's user.
    """
    files: dict[str, bytes] = {}
    waiting = list(_included(_read(_SSH / "ssh_config")))
    while waiting and len(files) < _MOST_SSH_FILES:
        path = waiting.pop()
        if str(path) in files or not paths.shows(path) or paths.is_writable(path):
            continue
        with suppress(OSError):
            found = path.stat()
            if path.is_file() and not found.st_uid and not found.st_mode & 0o022:
                files[str(path)] = path.read_bytes()
                waiting += _included(os.fsdecode(files[str(path)]))
    return files


def _included(config: str) -> Iterator[Path]:
    for arguments in re.findall(r"(?im)^[ \t]*Include[ \t=]+(.*)$", config):
        with suppress(ValueError):  # an open quote, which ssh reports
            for pattern in shlex.split(arguments, comments=True):
                yield from (Path(os.path.realpath(each)) for each in glob.glob(str(_SSH / pattern)))


def _with_entry(name: str, number: int, line: str) -> dict[str, str]:
    text = _read(f"/etc/{name}")
    if re.search(rf"(?m)^[^:\n]*:[^:\n]*:{number}:", text):
        return {}
    return {name: f"{line}\n{text}"}


def _read(path: str | Path) -> str:
    return os.fsdecode(read_regular(path, sys.maxsize))
