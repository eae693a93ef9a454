"""Finds the processes of a real server in /proc, and reads whether all their threads are asleep."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterable
from functools import lru_cache
from typing import Final, NamedTuple

from juneau.linux import process_stat

FORWARDERS: Final = frozenset(
    {"docker-proxy", "rootlesskit", "rootlessport", "conmon", "slirp4netns", "pasta", "pasta.avx2"}
    | {"kubectl", "ssh", "socat"}
)
"""The programs that only forward a port. They sleep while the server behind them works."""

_ASLEEP: Final = frozenset("SZX")
"""The states of an idle thread: interruptible sleep, or exited. A thread that waits for a CPU (R) or for the
disk (D) is busy.
"""
_STATUS: Final = re.compile(
    rb"Name:\t(.*)\n(?s:.*?)State:\t(.)(?s:.*)\nvoluntary_ctxt_switches:\t(\d+)\n\w+:\t(\d+)"
)


class ThreadState(NamedTuple):
    tid: int
    name: str
    state: str
    context_switches: int

    @property
    def is_asleep(self) -> bool:
        return self.state in _ASLEEP


class ProcessTree:
    """Some processes and all their descendants."""

    def __init__(self, roots: Iterable[int]) -> None:
        self.pids = set(roots)
        self._others: set[int] = set()
        self.refresh()

    def refresh(self) -> None:
        """Add new descendants, and remove processes that have exited."""
        present = _all_pids()
        self.pids &= present
        self._others &= present
        parents = {pid: _parent(pid) for pid in present - self.pids - self._others}
        while children := {pid for pid, parent in parents.items() if parent in self.pids} - self.pids:
            self.pids |= children
        self._others = present - self.pids

    def threads(self) -> list[ThreadState]:
        """Return the state of each thread.

        If two calls return the same, and all threads are asleep, none has run in between.
        """
        found = []
        for pid in sorted(self.pids):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                for tid in os.listdir(f"/proc/{pid}/task"):
                    found.append(_thread(pid, int(tid)))
        return found


@lru_cache(maxsize=64)
def owners(inode: int, uid: int) -> frozenset[int]:
    """Return the ids of the processes that have the socket with this inode open. `uid` is the socket's owner.

    Only root can read the descriptors of another user. If no process is found, return all processes of the
    user `uid`, unless that is root or the current user.
    """
    link = f"socket:[{inode}]"
    pids = _all_pids()
    found = frozenset(pid for pid in pids if link in _descriptors(pid))
    if found or uid in (0, os.geteuid()):
        return found
    return frozenset(pid for pid in pids if _user(pid) == uid)


def name_of(pid: int) -> str:
    return _read(f"/proc/{pid}/comm").decode(errors="replace").strip()


def _all_pids() -> set[int]:
    return {int(name) for name in os.listdir("/proc") if name.isdigit()}


def _parent(pid: int) -> int:
    stat = process_stat.read(pid)
    return stat.parent if stat else 0


def _thread(pid: int, tid: int) -> ThreadState:
    found = _STATUS.match(_read(f"/proc/{pid}/task/{tid}/status"))
    if found is None:
        return ThreadState(tid, "", "X", 0)
    name, state, voluntary, preempted = found.groups()
    return ThreadState(tid, name.decode(errors="replace"), state.decode(), int(voluntary) + int(preempted))


def _descriptors(pid: int) -> list[str]:
    links = []
    with contextlib.suppress(OSError):
        for number in os.listdir(f"/proc/{pid}/fd"):
            with contextlib.suppress(OSError):
                links.append(os.readlink(f"/proc/{pid}/fd/{number}"))
    return links


def _user(pid: int) -> int | None:
    try:
        return os.stat(f"/proc/{pid}").st_uid
    except OSError:
        return None


def _read(path: str) -> bytes:
    """Return the content of a file in /proc, or b"" if its process has exited or is hidden."""
    try:
        with open(path, "rb", buffering=0) as file:
            return file.read(1 << 16)
    except (FileNotFoundError, ProcessLookupError, PermissionError):
        return b""
