"""A cgroup for a worker and its child processes. See decision 0016."""

from __future__ import annotations

import errno
import logging
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

log = logging.getLogger(__name__)

LEAF: Final = "init"
"""The child group to which a container's processes move. With cgroup v2, a group that has processes cannot
limit its children.
"""
_ROOT: Final = Path("/sys/fs/cgroup")
_PROC: Final = Path("/proc")
_OOM_SCORE: Final = "500"
"""A worker's `oom_score_adj`, so that it is killed before the node daemon when memory runs out."""
_TRIES = 20
_PAUSE_S = 0.05


class ControlGroup:
    def __init__(self, name: str) -> None:
        """`name` must be unique among the workers of the machine."""
        self._name = name
        self._directories = set[Path]()
        self.has_oom_killed = False
        """Whether the kernel has killed a process of the group for lack of memory. `close` sets it."""

    def create(self, memory_bytes: int) -> None:
        """Create the group with a memory limit and the default CPU weight, so that all its processes together
        compete for CPU like one. It blocks.

        If a setting fails, that is only logged, once for each cause.
        """
        for controller, v1, v2 in (
            ("memory", ("memory.limit_in_bytes", memory_bytes), ("memory.max", memory_bytes)),
            ("cpu", ("cpu.shares", 1024), ("cpu.weight", 100)),  # all its processes count as one
        ):
            try:
                parent = _group_of("self", controller)
                is_v2 = (parent / "cgroup.controllers").exists()
                if is_v2:
                    if parent != _group_of("1", controller):
                        raise OSError(f"{parent} is not the cgroup of a container")
                    enable_controllers(parent, {"memory", controller})  # cpu alone would make it threaded
                directory = parent / self._name
                directory.mkdir(exist_ok=True)
                self._directories.add(directory)
                file, value = v2 if is_v2 else v1
                with (directory / file).open("r+") as limit:
                    limit.write(str(value))
            except OSError as error:
                _warn_once(controller, error.strerror or str(error))

    def add(self, pid: int) -> None:
        """Move a process into the group. Call it before the process starts others."""
        for directory in self._directories:
            with suppress(OSError):  # it has just exited
                (directory / "cgroup.procs").write_text(str(pid))
        _prefer_as_oom_victim(pid)

    def close(self) -> None:
        """Remove the group. Its processes must have exited."""
        for directory in self._directories:
            self.has_oom_killed |= _count_oom_kills(directory) > 0
            with suppress(OSError):
                directory.rmdir()


def _count_oom_kills(group: Path) -> int:
    for name in ("memory.events", "memory.oom_control"):  # of v2 and of v1
        with suppress(OSError):
            counts = dict(line.split() for line in (group / name).read_text().splitlines())
            return int(counts.get("oom_kill", 0))
    return 0


@cache
def _warn_once(controller: str, cause: str) -> None:
    log.warning("workers get no %s cgroup: %s (only the limits for each process apply)", controller, cause)


def enable_controllers(group: Path, names: Iterable[str]) -> None:
    """Enable the cgroup v2 controllers `names`, such as "memory", for the children of a container's group.

    If the group has processes, they are first moved to its child `LEAF`. It blocks, and raises OSError.
    """
    for tries_left in reversed(range(_TRIES)):  # processes fork, and exec probes enter
        try:
            (group / "cgroup.subtree_control").write_text(" ".join(f"+{name}" for name in names))
            return
        except OSError as error:
            if error.errno != errno.EBUSY or not tries_left:
                raise
        pids = (group / "cgroup.procs").read_text().split()
        if "0" not in pids:  # a process outside our PID namespace
            (group / LEAF).mkdir(exist_ok=True)
            for pid in pids:
                with suppress(ProcessLookupError):
                    (group / LEAF / "cgroup.procs").write_text(pid)
        time.sleep(_PAUSE_S)


def _prefer_as_oom_victim(pid: int) -> None:
    """Make the OOM killer prefer this process to the node daemon, and kill only the process that it chooses.

    On cgroup v2, the kubelet sets a container's `memory.oom.group`, with which all its processes would be
    killed together. So that setting is turned off.
    """
    with suppress(OSError):
        setting = _group_of("self", "memory") / "memory.oom.group"
        if setting.exists() and setting.read_text().strip() == "1":
            setting.write_text("0")
        (_PROC / str(pid) / "oom_score_adj").write_text(_OOM_SCORE)


def remove(prefix: str) -> None:
    """Remove the groups whose names begin with `prefix`. Their processes must have exited."""
    for controller in ("memory", "cpu"):
        for directory in _group_of("self", controller).glob(f"{prefix}*"):
            with suppress(OSError):
                directory.rmdir()


def _group_of(process: str, controller: str) -> Path:
    """Return the directory of a process's cgroup, as it was before `enable_controllers` moved the process."""
    unified = _ROOT
    for line in (_PROC / process / "cgroup").read_text().splitlines():
        _, names, path = line.split(":", 2)
        if controller in names.split(","):
            return _ROOT / names / path.removeprefix(_mounted_at(_ROOT / names)).lstrip("/")
        if not names:
            unified = _ROOT / path.removesuffix(f"/{LEAF}")[1:]
    return unified


def _mounted_at(directory: Path) -> str:
    """Return the path of the cgroup that is mounted at `directory`, or "/" if nothing is mounted there.

    With cgroup v1, a container has its own group there.
    """
    mounts = [line.split() for line in (_PROC / "self/mountinfo").read_bytes().splitlines()]
    return next((each[3].decode() for each in reversed(mounts) if each[4] == bytes(directory)), "/")
