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


def find() -> list[str]:
    """Return the directories to add to `sys.path`. There are none unless a package has started us."""
    text = os.environ.get(VARIABLE) or _read(FILE)
    return text.split(":") if text else []


def _read(path: str) -> str:
    try:
        with open(path, "rb") as file:
            return os.fsdecode(file.read())
    except OSError:
        return ""
