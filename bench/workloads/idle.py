"""Idle connections: the memory that each needs, and whether they cause the server any work."""

from __future__ import annotations

import json
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from bench.load import program
from bench.model import BEFORE, COMPILED, JUNEAU, ROOT, UVLOOP, BenchError, Metric, Peer, Sample, Workload
from bench.workloads import http

CONNECTIONS: Final = 10_000
TLS_CONNECTIONS: Final = 700
_HOLD_S: Final = 60
_QUIET_S: Final = 5.0
_SETTLE_S: Final = 1.0


def _idle(peer: Peer, seconds: float) -> Sample:
    """Observe the server without the connections, then with them; takes longer than `seconds`."""
    time.sleep(_SETTLE_S)
    before = peer.rss_kib()
    _, wakeups_without = _quiet(peer)
    command = (str(program()), "idle", *peer.at("streams"), str(_HOLD_S), "-c", str(CONNECTIONS))
    with peer.running(*command) as client:
        assert client.stdout is not None
        assert client.stdin is not None
        opened = client.stdout.readline()
        if not opened:
            raise BenchError(f"{peer.name}: {_error_of(client.stderr)}")
        time.sleep(_SETTLE_S)
        after = peer.rss_kib()
        cpu_ms, wakeups = _quiet(peer)
        client.stdin.close()
        client.wait(10)
    time.sleep(_SETTLE_S)
    return {
        "idle-memory": (after - before) / CONNECTIONS,
        "idle-wakeups": max(wakeups - wakeups_without, 0),
        "idle-cpu": cpu_ms,
        "idle-open": CONNECTIONS / json.loads(opened)["seconds"],
    }


def _idle_tls(peer: Peer, seconds: float) -> float:
    """Return KiB for each connection. Only the second half counts, because the first reuses freed memory."""
    rss_kib = []
    with peer.running(sys.executable, "-P", str(ROOT / "bench/load/idle_tls.py"), *peer.at("tls")) as client:
        assert client.stdout is not None
        for _ in range(2):
            print(TLS_CONNECTIONS, file=client.stdin, flush=True)
            if not client.stdout.readline():
                raise BenchError(f"{peer.name}: {_error_of(client.stderr)}")
            rss_kib.append(peer.rss_kib())
    return (rss_kib[1] - rss_kib[0]) / TLS_CONNECTIONS


def _quiet(peer: Peer) -> tuple[float, int]:
    """Return the server's CPU time in milliseconds and its wake-ups during _QUIET_S without requests."""
    cpu_s, wakeups = peer.cpu_s(), _wakeups(peer)
    time.sleep(_QUIET_S)
    return (peer.cpu_s() - cpu_s) * 1e3, _wakeups(peer) - wakeups


def _wakeups(peer: Peer) -> int:
    """Return how often the process with the connections has gone to sleep; each sleep ends in a wake-up.

    The node daemon is not counted: its periodic resync adds over a hundred wake-ups to some measurements.
    """
    count = 0
    for status in Path(f"/proc/{peer.server_pids()[-1]}/task").glob("*/status"):
        with suppress(FileNotFoundError, ProcessLookupError):  # the thread has ended
            found = [line for line in status.read_text().splitlines() if line.startswith("voluntary_")]
            count += sum(int(line.split()[1]) for line in found)
    return count


def _error_of(stream: object) -> str:
    return str(getattr(stream, "read", str)()).strip() or "the client ended without an error message"


WORKLOADS: Final = (
    Workload(
        name="idle-memory",
        unit="KiB",
        better="lower",
        peers=(JUNEAU, COMPILED, BEFORE, UVLOOP),
        measure=_idle,
        once=True,
        also=(
            Metric("idle-wakeups", "in 5 s", "lower"),
            Metric("idle-cpu", "ms in 5 s", "lower"),
            Metric("idle-open", "/s", "higher"),
        ),
        what="RSS per connection, with 10,000 idle ones; then the server's activity in 5 s without requests",
    ),
    Workload(
        name="tls-memory",
        unit="KiB",
        better="lower",
        peers=http.PEERS,
        measure=_idle_tls,
        once=True,
        what="RSS per idle TLS connection of uvicorn, after one request",
    ),
)
