"""Tells the child processes of a package where its modules are: see `juneau.services.isolation`.

In juneau's image, each Python calls `find` at its start (deploy/image/services.pth). PYTHONPATH would not do:
it comes before juneau's own libraries, and a package may start a child without any variable.
"""

from __future__ import annotations

import os

VARIABLE = "JUNEAU_SERVICE_SITES"
"""Has the directories, separated by colons."""
FILE = "/etc/juneau-sites"
"""Has the same text, and exists only in a worker's sandbox."""
ARGUMENT = "--juneau-sites="
"""Precedes the same text in the command line of a describer, which has no file system of its own."""


def find() -> list[str]:
    """Return the directories to add to `sys.path`. There are none unless a package has started us."""
    text = os.environ.get(VARIABLE) or _read(FILE) or _of_describer()
    return text.split(":") if text else []


def _of_describer() -> str:
    leader = os.getsid(0)  # a describer leads a session
    if leader == os.getpid():
        return ""  # it adds its sites itself, once it is confined
    _, _, text = _read(f"/proc/{leader}/cmdline").partition(f"\0{ARGUMENT}")
    return text.removesuffix("\0")


def _read(path: str) -> str:
    try:
        with open(path, "rb") as file:
            return os.fsdecode(file.read())
    except OSError:
        return ""
