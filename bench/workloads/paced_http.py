"""A quiet web service: the CPU time for a request that arrives alone.

Under full load, many requests share one wake-up of the server and find its caches warm. Here each request
pays for its own wake-ups, including those by timers, and for any busy polling that it starts.
"""

from __future__ import annotations

import subprocess
import sys
from functools import partial
from typing import Final

from bench.model import ROOT, BenchError, Peer, Workload, cpu_s_of
from bench.workloads.http import PEERS

PAUSE_S: Final = 0.02
_CLIENT: Final = (sys.executable, "-I", "-S", str(ROOT / "bench/load/paced_http.py"))
_WARM_UP_REQUESTS: Final = 50
"""More than Linux acknowledges at once at the start of a connection."""


def measure(service: str, peer: Peer, seconds: float) -> float:
    """Return µs of CPU time for a request and the pause after it. Raises BenchError."""
    requests = max(1, round(seconds / PAUSE_S))
    # No request passes a node's other processes. `bench.idle_node` measures their periodic jobs.
    worker = peer.server_pids()[-1]

    with peer.running(*_CLIENT, *peer.at(service)) as client:
        _send(client, _WARM_UP_REQUESTS, pause_s=0)
        _send(client, 2, PAUSE_S)  # the timers of the warm-up expire

        before_s = cpu_s_of(worker)
        _send(client, requests, PAUSE_S)
        return (cpu_s_of(worker) - before_s) * 1e6 / requests


def _send(client: subprocess.Popen[str], requests: int, pause_s: float) -> None:
    assert client.stdout is not None
    assert client.stderr is not None
    print(requests, pause_s, file=client.stdin, flush=True)
    if not client.stdout.readline():
        raise BenchError(f"the paced client has ended: {client.stderr.read().strip()}")


WORKLOADS: Final = tuple(
    Workload(
        name=f"{service}-paced",
        unit="µs of server CPU per request",
        better="lower",
        peers=PEERS,
        measure=partial(measure, service),
        what=f"as {service}, but on one connection with {PAUSE_S * 1e3:g} ms between requests",
    )
    for service in ("http", "fastapi", "asgi")
)
