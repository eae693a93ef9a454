"""The bench's types: a Workload measures a Peer (a running server), a Target bounds a result or a ratio.

Peers are defined in `bench.peers`, workloads in `bench.workloads`; this module imports neither.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Literal, TypeAlias

ROOT: Final = Path(__file__).resolve().parent.parent
"""The checkout."""
CACHE: Final = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "juneau" / "bench"
"""Programs that were built or downloaded for the bench, outside the checkout."""

JUNEAU: Final = "juneau"
COMPILED: Final = "juneau, compiled"
"""The same sources, compiled ahead of time."""
NO_KERNEL_CACHE: Final = "juneau, no kernel cache"
"""Interpreted, and the resolver answers every DNS query itself."""
NO_OFFLOAD: Final = "juneau, no offload"
"""Interpreted, and it segments and checksums in Python."""
GRANTS: Final = "juneau, compiled, grants"
BEFORE: Final = "juneau, before"
"""Another wheel, if `--before` names one."""
UVLOOP: Final = "kernel, uvloop"
ASYNCIO: Final = "kernel, asyncio"
GVISOR: Final = "gVisor"
"""In each workload, the best of the peers "gVisor, SET-UP"."""

SERVER_CPU: Final = 0
CLIENT_CPU: Final = 1


class BenchError(Exception):
    """A command failed; the text contains the command and its error output."""


class Unavailable(Exception):
    """A peer or program is not available on this machine. The text is the reason, for the report."""


@dataclass(frozen=True)
class Settings:
    """How to start the peers; the same for all of them."""

    pin: bool = True
    """Run servers on one CPU and clients on another."""
    offload: bool = True
    """False: juneau segments and checksums in Python."""
    kernel_dns_cache: bool = True
    busy_poll: bool = True

    def server(self) -> list[str]:
        """Return the command prefix for a server."""
        return _taskset(SERVER_CPU) if self.pin else []

    def client(self) -> list[str]:
        return _taskset(CLIENT_CPU) if self.pin else []


def _taskset(cpu: int) -> list[str]:
    """Return a command prefix; empty on a machine with a single CPU."""
    return ["taskset", "-c", str(cpu)] if (os.cpu_count() or 1) > max(SERVER_CPU, CLIENT_CPU) else []


@dataclass(kw_only=True)
class Peer:
    """A running server, and how to run clients for it."""

    name: str
    address: str
    ports: Mapping[str, int]
    """By service: "streams", "protocol", "udp", "dns", and those of `WEB_PORTS`."""
    addresses: Mapping[str, str] = field(default_factory=dict)
    """Addresses of the services that are not at `address`."""
    enter: Sequence[str] = ()
    """Command prefix that runs a client in its namespace and on its CPU."""
    pids: Callable[[], Sequence[int]] = tuple
    """Processes of the server. The last one has the connections of "streams"."""
    neighbour: Peer | None = None
    """A second tenant of the same server, with its own client."""
    pods: Sequence[str] = ()
    """Network namespaces of further clients of the same tenant."""
    lab: str = ""
    """The name of its lab, if it is juneau."""

    def at(self, service: str) -> tuple[str, str]:
        """Address and port of `service`, as words for a command."""
        return self.addresses.get(service, self.address), str(self.ports[service])

    def client(self, *command: str, timeout: float) -> str:
        """Run `command` in the client's namespace and return its stdout.

        Raises BenchError if the command fails or runs longer than `timeout` seconds.
        """
        with self.running(*command) as process:
            try:
                out, err = process.communicate(timeout=timeout)
            except subprocess.TimeoutExpired:
                raise BenchError(f"{self.name}: {_shown(command)}: timed out after {timeout:g} s") from None
        if process.returncode:
            raise BenchError(f"{self.name}: {_shown(command)}: exit {process.returncode}: {err.strip()}")
        return out

    @contextmanager
    def running(self, *command: str) -> Iterator[subprocess.Popen[str]]:
        """Run `command` during the body. If it is still running afterwards, kill its process group."""
        pipe = subprocess.PIPE
        process = subprocess.Popen(
            [*self.enter, *command], stdin=pipe, stdout=pipe, stderr=pipe, text=True, start_new_session=True
        )
        try:
            yield process
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
            for stream in (process.stdin, process.stdout, process.stderr):
                if stream is not None:
                    stream.close()
            process.wait()

    def server_pids(self) -> list[int]:
        return list(self.pids())

    def rss_kib(self) -> int:
        """Resident memory of the server, KiB."""
        return sum(_status_kib(pid, "VmRSS") for pid in self.server_pids())

    def cpu_s(self) -> float:
        """CPU time that the server has used so far, in seconds."""
        return sum(cpu_s_of(pid) for pid in self.server_pids())


PeerFactory: TypeAlias = Callable[[Settings], AbstractContextManager[Peer]]
"""Starts a peer, and stops it when the context ends. Raises Unavailable."""


@dataclass(frozen=True)
class Metric:
    name: str
    unit: str
    better: Literal["higher", "lower"]


Sample: TypeAlias = float | Mapping[str, float] | None
"""One measurement; a mapping by metric if the workload has several; None if the peer does not support it."""


@dataclass(frozen=True, kw_only=True)
class Workload:
    name: str
    unit: str
    better: Literal["higher", "lower"]
    peers: tuple[str, ...]
    """In the order of their measurements. The two sides of an important ratio should be neighbours."""
    measure: Callable[[Peer, float], Sample]
    """Measure the peer for about the given number of seconds. Raises BenchError."""
    what: str = ""
    """One line that describes the workload."""
    also: tuple[Metric, ...] = ()
    """Further metrics. If there are any, `measure` returns a mapping that contains them and `name`."""
    once: bool = False
    """Measure in the first round only, because a measurement takes too long for every round."""

    def metrics(self) -> tuple[Metric, ...]:
        return (Metric(self.name, self.unit, self.better), *self.also)


@dataclass(frozen=True, kw_only=True)
class Target:
    """Bounds for a metric; `workload` is the metric's name."""

    workload: str
    of: str = JUNEAU
    """The peer whose result is judged."""
    against: str = ""
    """A peer, or another metric of the same peer: the bounds apply to the ratio of the two results.

    Empty: the bounds apply to the result itself.
    """
    at_least: float | None = None
    at_most: float | None = None
    note: str = ""
    must: bool = False
    """A complete run fails unless it holds. Otherwise it is a goal."""

    def held(self, value: float) -> bool:
        low = self.at_least if self.at_least is not None else value
        high = self.at_most if self.at_most is not None else value
        return low <= value <= high

    def text(self) -> str:
        bounds = ((self.at_least, "≥"), (self.at_most, "≤"))
        return " and ".join(f"{sign} {bound:g}" for bound, sign in bounds if bound is not None)


def run(*command: str, timeout: float = 60) -> str:
    """Run a command and return its stdout. Raises BenchError, with its stderr, if it fails."""
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=timeout)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise BenchError(f"{_shown(command)}: {error}") from error
    if done.returncode:
        raise BenchError(f"{_shown(command)}: exit {done.returncode}: {done.stderr.strip()}")
    return done.stdout


def python_module(name: str) -> list[str]:
    """Return the command that runs a module of the checkout, from any directory."""
    path = os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH"))))
    return ["env", f"PYTHONPATH={path}", sys.executable, "-m", name]


def _shown(command: Sequence[str]) -> str:
    return " ".join([Path(command[0]).name, *command[1:]])


def _status_kib(pid: int, field: str) -> int:
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith(field + ":"):
            return int(line.split()[1])
    return 0


def cpu_s_of(pid: int) -> float:
    """CPU time of all threads, including those that have ended."""
    return time.clock_gettime(~pid << 3 | 2)  # the clock id that clock_getcpuclockid(3) returns


def pss_kib_of(pid: int) -> int:
    """Resident memory, in which a page that several processes share counts in equal parts."""
    rollup = Path(f"/proc/{pid}/smaps_rollup").read_text()
    return int(rollup.split("Pss:")[1].split()[0])
