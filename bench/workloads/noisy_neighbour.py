"""Two tenants on one server: the latency of one's small requests during a bulk transfer of the other."""

from __future__ import annotations

import json
import subprocess
import time
from collections.abc import Callable
from typing import Final

from bench.load import program, run_load
from bench.model import BEFORE, COMPILED, JUNEAU, UVLOOP, BenchError, Metric, Peer, Sample, Workload
from bench.workloads.tcp import GRACE_S

RATE: Final = 1_000
_LEAD_S: Final = 0.3
"""Time for the bulk transfer to reach full speed before the small requests start."""


def _small(peer: Peer, seconds: float) -> float:
    """Return the 99th percentile of the small requests' latency in ms."""
    tenant = peer.neighbour or peer
    arguments = ("paced", *tenant.at("streams"), f"{seconds:g}", "-r", str(RATE))
    return float(run_load(tenant, *arguments, timeout=seconds + GRACE_S)["p99_us"]) / 1e3


def _beside(direction: str) -> Callable[[Peer, float], Sample]:
    def measure(peer: Peer, seconds: float) -> Sample:
        length = f"{seconds + 2 * _LEAD_S:g}"
        with peer.running(str(program()), direction, *peer.at("streams"), length) as bulk:
            time.sleep(_LEAD_S)
            p99_ms = _small(peer, seconds)
            # A server that starves the requests answers them after the transfer; that latency is valid.
            if bulk.poll() == 0 and p99_ms < 1e3 * _LEAD_S:
                raise BenchError("the bulk client ended too early: the latency would be too good")
            return {
                f"small-beside-{direction}": p99_ms,
                f"bulk-beside-{direction}": _speed(bulk, seconds + GRACE_S),
            }

    return measure


def _speed(bulk: subprocess.Popen[str], timeout: float) -> float:
    """Return the bulk transfer's Mbit/s."""
    try:
        out, err = bulk.communicate(timeout=timeout)
    except subprocess.TimeoutExpired:
        raise BenchError("the bulk client timed out") from None
    if bulk.returncode:
        raise BenchError(f"the bulk client: {err.strip()}")
    return float(json.loads(out)["mbit_s"])


def _with_bulk(direction: str, what: str) -> Workload:
    return Workload(
        name=f"small-beside-{direction}",
        unit="ms",
        better="lower",
        peers=(JUNEAU, UVLOOP, COMPILED, BEFORE),
        measure=_beside(direction),
        also=(Metric(f"bulk-beside-{direction}", "Mbit/s", "higher"),),
        what=f"the same while another tenant {what} as fast as it can",
    )


WORKLOADS: Final = (
    Workload(
        name="small-alone",
        unit="ms",
        better="lower",
        peers=(JUNEAU, UVLOOP, COMPILED),
        measure=_small,
        what=f"99th percentile latency of {RATE:,} 64-byte requests per second, timed from when each was due",
    ),
    _with_bulk("up", "uploads"),
    _with_bulk("down", "downloads"),
)
