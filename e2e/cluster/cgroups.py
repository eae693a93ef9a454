"""Control groups of machines, with version 1 and 2.

With version 1, each kind of resource has its own hierarchy of groups; with version 2, there is one for all.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from juneau.supervision.cgroup import enable_controllers

_ROOT: Final = Path("/sys/fs/cgroup")
_NEEDED: Final = {"cpu", "cpuset", "io", "memory", "pids"}


def hierarchies() -> list[Path]:
    """Return the folders of this machine's hierarchies."""
    if (_ROOT / "cgroup.procs").exists():
        return [_ROOT]
    return [folder for folder in _ROOT.iterdir() if not folder.is_symlink()]


def make(name: str) -> list[Path]:
    """Make a group with this name in each hierarchy."""
    return [_make(hierarchy, name) for hierarchy in hierarchies()]


def for_programs(group: Path) -> Path:
    """Return the cgroup for a machine's own processes, like systemd's system.slice. `machine.sh` creates it.

    In cgroup v2, a group with processes cannot limit its children. In v1 it can, but each runnable thread of
    containerd and runc would then have a CPU weight like that of all Pods together, and starve them.
    """
    return group / "init"


def _make(hierarchy: Path, name: str) -> Path:
    group = hierarchy / name
    group.mkdir()
    controllers = hierarchy / "cgroup.controllers"
    if controllers.exists():
        enable_controllers(hierarchy, _NEEDED & set(controllers.read_text().split()))
    for setting in ("cpuset.cpus", "cpuset.mems"):  # with version 1, they are empty at first
        if (hierarchy / setting).exists():
            (group / setting).write_text((hierarchy / setting).read_text())
    return group
