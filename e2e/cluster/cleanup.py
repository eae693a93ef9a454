"""Removes a cluster's leftover processes, cgroups and directory.

A cluster starts this as a program, and keeps its standard input open. So all is removed even if the process
that uses the cluster is killed. It needs the standard library only.
"""

from __future__ import annotations

import os
import shutil
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

_TIMEOUT_S = 30.0
_PAUSE_S = 0.05


def remove(folder: Path, hierarchies: list[Path]) -> None:
    """Remove `folder`, and the control groups that begin with its name."""
    end = time.monotonic() + _TIMEOUT_S
    while groups := [group for each in hierarchies for group in each.glob(f"{folder.name}-*")]:
        for group in groups:
            _remove_group(group)
        if time.monotonic() > end:
            raise TimeoutError(f"processes do not end: {', '.join(map(str, _processes(groups)))}")
        time.sleep(_PAUSE_S)
    while folder.exists():
        shutil.rmtree(folder, ignore_errors=True)


def _remove_group(group: Path) -> None:
    for pid in _processes([group]):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    for folder, _, _ in os.walk(group, topdown=False):
        with suppress(OSError):  # busy until its processes have ended
            os.rmdir(folder)


def _processes(groups: list[Path]) -> Iterator[int]:
    for group in groups:
        for folder, _, _ in os.walk(group):
            with suppress(OSError):  # the group is gone
                yield from map(int, Path(folder, "cgroup.procs").read_text().split())


def main() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    folder, *hierarchies = map(Path, sys.argv[1:])
    sys.stdin.read()
    remove(folder, hierarchies)


if __name__ == "__main__":
    main()
