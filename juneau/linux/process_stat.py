"""Reads /proc/PID/stat. See proc_pid_stat(5)."""

from __future__ import annotations

import os
from typing import NamedTuple


class ProcessStat(NamedTuple):
    state: str
    """One letter, such as R (runnable), S (asleep), D (disk sleep), T (stopped) or Z (zombie)."""
    parent: int
    cpu_s: float
    """User and system time of all threads."""
    start_ticks: int
    """When the process started, in clock ticks since boot. It tells two processes with one pid apart."""


def read(pid: int) -> ProcessStat | None:
    """Return the state of a process, or None if it cannot be read, as after the process has been reaped."""
    try:
        with open(f"/proc/{pid}/stat", "rb", buffering=0) as file:
            line = file.read()
    except OSError:
        return None

    # The second field is the name in parentheses. It may contain any byte, also spaces and parentheses.
    _, _, after_name = line.rpartition(b")")
    fields = after_name.split()
    if not fields:
        return None

    user_ticks = int(fields[11])
    system_ticks = int(fields[12])
    return ProcessStat(
        state=fields[0].decode(),
        parent=int(fields[1]),
        cpu_s=(user_ticks + system_ticks) / os.sysconf("SC_CLK_TCK"),
        start_ticks=int(fields[19]),
    )
