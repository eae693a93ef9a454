"""A cgroup for a lab's worker and its child processes. See decision 0016.

On cgroup v2, the launcher and not the kernel kills at a worker's memory limit. The worker's cgroup lies below
that of the lab's container, whose systemd unit may have `OOMPolicy=kill`. systemd then ends the whole
container as soon as the kernel has killed any process in it, so one worker would stop the lab.

So the worker's limit is `memory.high`, at which the kernel reclaims and throttles, but does not kill. Twice a
second, the launcher checks whether the group is more than 1 MiB above that limit. Page cache and reclaimable
slabs do not count, because a worker that writes a large file fills its limit with them. If the group is above
the limit, the launcher kills the process with the most resident memory, as the kernel would.

`memory.max` is 1.5 times the limit. A worker hardly gets there, because from about 20 % above `memory.high`,
the kernel makes a thread sleep for 2 s after each 256 KiB. On cgroup v1, which has no `memory.high` and where
systemd does not watch for such kills, the kernel kills at the limit.

`cgroup.kill` is not used, because a child process that takes too much would end its worker, and the
connections of all VPCs in it.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import signal
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

from juneau.linux.libc import pidfd_open, pidfd_send_signal
from juneau.linux.unix_sockets import readable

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
_MEMORY_CHECK_S = 0.5
_TOLERATED_BYTES: Final = 1 << 20
"""How far a group may be above `memory.high`. The kernel first charges a batch of pages, and only then
reclaims or swaps out others, so a group that still fits is briefly above its limit.
"""
_RECLAIMABLE: Final = ("active_file", "inactive_file", "slab_reclaimable")
"""The entries of `memory.stat` that the kernel can free without killing. Shared memory is in none of them."""
_EXIT_S: Final = 5.0


class ControlGroup:
    def __init__(self, name: str) -> None:
        """`name` must be unique among the workers of the machine."""
        self._name = name
        self._directories = set[Path]()
        self.has_oom_killed = False
        """Whether a process of the group was killed for lack of memory. The kernel's own kills count only
        after `close`.
        """

    def create(self, memory_bytes: int) -> None:
        """Create the group with a memory limit and the default CPU weight, so that all its processes together
        compete for CPU like one. It blocks.

        If a setting fails, that is only logged, once for each cause.
        """
        # On cgroup v2, systemd may end the whole container if the kernel kills any process in it. So the
        # kernel only throttles the group at its limit (memory.high), and `enforce_memory_limit` kills. The
        # higher memory.max still holds while the launcher is too busy for that.
        memory_v2 = {"memory.max": memory_bytes * 3 // 2, "memory.high": memory_bytes}
        for controller, v1, v2 in (
            ("memory", {"memory.limit_in_bytes": memory_bytes}, memory_v2),
            ("cpu", {"cpu.shares": 1024}, {"cpu.weight": 100}),  # all its processes count as one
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
                for file, value in (v2 if is_v2 else v1).items():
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

    async def enforce_memory_limit(self, worker: str) -> None:
        """Kill the group's largest process whenever the group needs more than its limit, until cancelled.

        `worker` is the name for the log. On cgroup v1 this returns at once, because the kernel kills there.
        """
        group = next((each for each in self._directories if (each / "memory.high").exists()), None)
        if group is None:
            return

        while True:
            await asyncio.sleep(_MEMORY_CHECK_S)
            # After an error the next check tries again: a process may have exited, or descriptors are short.
            with suppress(OSError):
                if _is_out_of_memory(group):
                    await self._kill_largest_process(group, worker)

    async def _kill_largest_process(self, group: Path, worker: str) -> None:
        pid = max(_processes(group), key=_resident_bytes, default=None)
        if pid is None:
            return

        pidfd = pidfd_open(pid)
        try:
            if pid not in _processes(group):  # it has exited, and another process may have its id by now
                return
            size_mib = _resident_bytes(pid) >> 20
            pidfd_send_signal(pidfd, signal.SIGKILL)
            self.has_oom_killed = True
            log.warning("worker %s is out of memory: killed its largest process (%d MiB)", worker, size_mib)

            # Until the process has exited, its memory still counts, and a second process would be killed.
            with suppress(TimeoutError):
                async with asyncio.timeout(_EXIT_S):
                    await readable(pidfd)
        finally:
            os.close(pidfd)

    def close(self) -> None:
        """Remove the group. Its processes must have exited."""
        for directory in self._directories:
            self.has_oom_killed |= _count_oom_kills(directory) > 0
            with suppress(OSError):
                directory.rmdir()


def _is_out_of_memory(group: Path) -> bool:
    """Return whether a group of cgroup v2 would be above `memory.high` even without all its caches."""
    limit = (group / "memory.high").read_text().strip()
    if limit == "max":
        return False
    excess = int((group / "memory.current").read_text()) - int(limit) - _TOLERATED_BYTES
    if excess <= 0:
        return False
    sizes = _read_counts(group / "memory.stat")
    return excess > sum(sizes.get(name, 0) for name in _RECLAIMABLE)


def _processes(group: Path) -> list[int]:
    pids = map(int, (group / "cgroup.procs").read_text().split())
    return [pid for pid in pids if pid]  # a process outside our PID namespace is listed as 0


def _resident_bytes(pid: int) -> int:
    try:
        return int((_PROC / str(pid) / "statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except (FileNotFoundError, ProcessLookupError):  # it has just exited
        return 0


def _read_counts(file: Path) -> dict[str, int]:
    return {name: int(count) for name, count in map(str.split, file.read_text().splitlines())}


def _count_oom_kills(group: Path) -> int:
    for name in ("memory.events", "memory.oom_control"):  # of v2 and of v1
        with suppress(OSError):
            return _read_counts(group / name).get("oom_kill", 0)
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
