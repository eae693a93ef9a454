"""The files that a process of services can read and write."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Final

SYSTEM: Final = ("/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/libx32", "/nix")
ETC: Final = (
    ("ssl", "ca-certificates", "pki", "alternatives", "ld.so.cache", "localtime", "timezone", "mime.types")
    + ("passwd", "group", "hosts", "nsswitch.conf", "host.conf", "gai.conf", "services", "protocols")
    + ("os-release",)
)  # fmt: skip
ON_DISK: Final = (Path("/tmp"), Path("/var/tmp"))
WRITABLE: Final = (*ON_DISK, Path("/dev/shm"))


def real_paths(more: Iterable[Path]) -> dict[Path, Path]:
    """Map each of Python's paths and of `more` that exists to the same without symbolic links."""
    python = map(Path, (*sys.path, sys.prefix, sys.base_prefix, sys.exec_prefix))
    return {each.absolute(): each.resolve() for each in (*python, *more) if each.exists()}


def shown(more: Iterable[Path]) -> list[Path]:
    """Return the paths that the process may read: those of the system, those of Python, and `more`. Missing
    paths, and paths inside another one, are left out.
    """
    wanted = set(real_paths(more).values())
    wanted |= {Path(each) for each in SYSTEM if os.path.isdir(each) and not os.path.islink(each)}
    wanted.discard(Path("/"))
    return sorted(each for each in wanted if not wanted & set(each.parents))
