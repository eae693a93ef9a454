"""Profile the server: `python -m bench.profile [WORKLOAD…]` prints a Markdown table of µs per unit of work.

While a workload runs, py-spy (which `bench/prepare` installs) samples the lab's process 1,000 times per
second. The process's CPU time is divided among components in proportion to their samples. Needs root.
"""

from __future__ import annotations

import re
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, NamedTuple

from bench.model import BenchError, Peer, Settings, run
from bench.peers.juneau import juneau
from bench.report import markdown
from bench.workloads import WORKLOADS

RATE: Final = 1_000
SECONDS: Final = 3.0
SLEEPING: Final = "epoll"

_SYSTEM_CALLS: Final = {"send": "kernel: send", "read": "kernel: read", "epoll": SLEEPING}
_COMPONENTS: Final = (
    ("juneau/packetplane/", "packetplane"),
    ("juneau/netstack/aio/", "netstack.aio"),
    ("juneau/netstack/tcp/", "netstack: TCP"),
    ("juneau/netstack/", "netstack: IP, UDP"),
    ("juneau/services/", "services"),
    ("juneau/worker/", "services"),
    ("asyncio/runners.py", "uvloop"),
    ("asyncio/", "asyncio"),
    (".py", "handler, libraries"),
)
COMPONENTS: Final = (*_SYSTEM_CALLS.values(), *dict.fromkeys(component for _, component in _COMPONENTS))
_PER_UNIT: Final[dict[str, tuple[str, Callable[[float], float]]]] = {
    "up": ("64 KiB", lambda mbit_s: mbit_s * 1e6 / 8 / 65_536),
    "down": ("64 KiB", lambda mbit_s: mbit_s * 1e6 / 8 / 65_536),
    "connects": ("connection", float),
    "rtt": ("round trip", lambda us: 1e6 / us),
    "http": ("request", float),
    "udp": ("datagram", float),
    "dns": ("answer", float),
}


class Profile(NamedTuple):
    workload: str
    unit: str
    cpu_us: float
    """CPU time of the server per unit."""
    shares: dict[str, float]
    """By component: its share of the samples in which the process was not waiting in epoll."""


def component_of(stack: str) -> str:
    """Return the component of one sampled stack: frames separated by semicolons, outermost first."""
    frames = stack.split(";")
    leaf = frames[-1]
    if ".py" not in leaf:
        for call, component in _SYSTEM_CALLS.items():
            if re.match(rf"_*(libc_)?{call}", leaf):
                return component
    for frame in reversed(frames):
        for part, component in _COMPONENTS:
            if part in frame:
                return component
    return "uvloop"


def shares(lines: Iterable[str]) -> dict[str, float]:
    """Return each component's share of the samples, from py-spy's raw format: a stack, a space, a count.

    Worker threads are left out, because they only wait.
    """
    found: Counter[str] = Counter()
    for line in lines:
        stack, _, count = line.rpartition(" ")
        if "concurrent/futures/thread.py" not in stack and stack:
            found[component_of(stack)] += int(count)
    found.pop(SLEEPING, None)
    total = sum(found.values()) or 1
    return {component: count / total for component, count in found.items()}


def profile(peer: Peer, workload: str, seconds: float) -> Profile:
    measure = next(each.measure for each in WORKLOADS if each.name == workload)
    unit, per_second = _PER_UNIT[workload]
    _, built_in, worker = peer.server_pids()
    pid = built_in if workload.startswith("dns") else worker
    with tempfile.TemporaryDirectory() as directory, ThreadPoolExecutor(1) as background:
        raw = Path(directory, "raw")
        started, before = time.monotonic(), peer.cpu_s()
        measured = measure(peer, seconds)  # without py-spy, which would add to the CPU time
        cpu_s, elapsed = peer.cpu_s() - before, time.monotonic() - started
        sampling = background.submit(_sample, pid, raw, seconds)
        measure(peer, seconds)
        sampling.result()
        found = shares(raw.read_text().splitlines())
    figure = measured[workload] if isinstance(measured, Mapping) else measured
    assert figure is not None  # juneau supports every workload
    return Profile(workload, unit, cpu_s * 1e6 / (per_second(figure) * min(seconds, elapsed)), found)


def _sample(pid: int, raw: Path, seconds: float) -> None:
    spy = str(Path(sys.executable).with_name("py-spy"))
    command = [spy, "record", "-p", str(pid), "-r", str(RATE), "-n", "-f", "raw", "-o", str(raw)]
    run(*command, "-d", str(max(1, round(seconds))), timeout=seconds + 30)


def table(profiles: Iterable[Profile]) -> str:
    columns = list(profiles)
    rows = [
        [component, *(f"{p.cpu_us * p.shares.get(component, 0):.1f}" for p in columns)]
        for component in COMPONENTS
        if component != SLEEPING
    ]
    rows.append(["**total**", *(f"**{p.cpu_us:.1f}**" for p in columns)])
    return markdown(["µs", *(f"{p.workload}, per {p.unit}" for p in columns)], rows)


def main(names: list[str]) -> None:
    for name in names:
        if name not in _PER_UNIT:
            raise SystemExit(f"bench.profile: no workload {name!r} (available: {', '.join(_PER_UNIT)})")
    try:
        with juneau(Settings()) as peer:
            print(table(profile(peer, name, SECONDS) for name in names or _PER_UNIT))
    except BenchError as error:
        raise SystemExit(f"bench.profile: {error}") from None


if __name__ == "__main__":
    main(sys.argv[1:])
