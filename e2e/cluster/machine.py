"""A machine for tests: processes in their own namespaces (network, mount, PID, UTS, IPC) and cgroups."""

from __future__ import annotations

import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from e2e.cluster import cgroups
from e2e.cluster.client import Host

_SCRIPT: Final = Path(__file__).with_name("machine.sh")
_JOIN: Final = 'while [ "$1" != -- ]; do echo 0 >"$1/cgroup.procs"; shift; done; shift; exec "$@"'
_PATH: Final = "PATH=/opt/programs:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_NEW: Final = ("--mount", "--net", "--pid", "--uts", "--ipc", "--cgroup")


class Machine(Host):
    def __init__(self, name: str, folder: Path, programs: Path) -> None:
        """`folder` holds the machine's logs, and its files in `root`. `programs`: a directory on its PATH."""
        self.folder = folder
        self.root = folder / "root"
        self.root.mkdir(parents=True)
        made = cgroups.make(f"{folder.parent.name}-{name}")
        with (folder / "machine.log").open("wb") as log:
            self._first = subprocess.Popen(
                ["setpriv", "--pdeathsig", "KILL", *_joining(made)]
                + ["unshare", *_NEW, "--fork", "--kill-child", "sh", _SCRIPT, name, self.root, programs],
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            )
        assert self._first.stdout is not None
        first = self._first.stdout.readline().strip()
        if not first:
            raise RuntimeError(f"make {name}: {(folder / 'machine.log').read_text().strip()}")
        self.pid = int(first)
        joined = _joining(cgroups.for_programs(group) for group in made)
        super().__init__(name, [*joined, "nsenter", f"--target={first}", "--all", "env", "--chdir=/", _PATH])
        self._programs: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, program: str, *arguments: str, variables: Iterable[str] = ()) -> None:
        """Start a program that runs until `stop`. It writes into a log with its name.

        Each of `variables` is NAME=VALUE. If it was started before, that process must have ended.
        """
        if program in self._programs:
            self._programs[program].wait(timeout=60)
        with (self.folder / f"{program}.log").open("ab") as log:
            self._programs[program] = subprocess.Popen(
                [*self.enter, *variables, program, *arguments],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def is_running(self, program: str) -> bool:
        return self._programs[program].poll() is None

    def end(self) -> None:
        """End everything that runs on the machine."""
        self._first.kill()
        self._first.communicate()
        for process in self._programs.values():
            process.wait()


def _joining(made: Iterable[Path]) -> list[str]:
    """Return the command prefix that runs a command in these cgroups."""
    return ["sh", "-c", _JOIN, "sh", *map(str, made), "--"]
