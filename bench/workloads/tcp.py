"""TCP: bulk transfers, connections and round trips. The client is `bench/load`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Literal

from bench.load import run_load
from bench.model import ASYNCIO, BEFORE, COMPILED, JUNEAU, NO_OFFLOAD, UVLOOP, Peer, Workload
from bench.peers.gvisor import SET_UPS
from bench.targets import PYTCP

KERNEL: Final = (ASYNCIO, JUNEAU, UVLOOP)
MAIN: Final = (ASYNCIO, JUNEAU, UVLOOP, COMPILED)
JUDGED: Final = (*MAIN, BEFORE, *SET_UPS)
GRACE_S: Final = 20.0


def load(service: str, reading: str, command: str, *options: str) -> Callable[[Peer, float], float]:
    """Return a function that runs `load COMMAND` against `service` and returns the result named `reading`."""

    def measure(peer: Peer, seconds: float) -> float:
        arguments = (command, *peer.at(service), f"{seconds:g}", *options)
        return float(run_load(peer, *arguments, timeout=seconds + GRACE_S)[reading])

    return measure


def _workload(
    name: str,
    unit: str,
    better: Literal["higher", "lower"],
    measure: Callable[[Peer, float], float],
    what: str,
    peers: tuple[str, ...] = KERNEL,
) -> Workload:
    return Workload(name=name, unit=unit, better=better, measure=measure, what=what, peers=peers)


WORKLOADS: Final[tuple[Workload, ...]] = (
    _workload(
        "up",
        "Mbit/s",
        "higher",
        load("streams", "mbit_s", "up"),
        "bulk Pod → VIP, a StreamReader reads 64 KiB at a time; counted by the server",
        (PYTCP, NO_OFFLOAD, *JUDGED),
    ),
    _workload(
        "down",
        "Mbit/s",
        "higher",
        load("streams", "mbit_s", "down"),
        "bulk VIP → Pod, a StreamWriter writes 64 KiB and drains",
        (PYTCP, NO_OFFLOAD, *JUDGED),
    ),
    _workload(
        "protocol-up",
        "Mbit/s",
        "higher",
        load("protocol", "mbit_s", "up"),
        "bulk Pod → VIP, an asyncio.Protocol",
    ),
    _workload(
        "protocol-down",
        "Mbit/s",
        "higher",
        load("protocol", "mbit_s", "down"),
        "bulk VIP → Pod, an asyncio.Protocol that obeys pause_writing",
    ),
    _workload(
        "connects",
        "/s",
        "higher",
        load("streams", "per_s", "crr"),
        "connect, one byte each way, close; one after another",
        (PYTCP, *JUDGED),
    ),
    _workload(
        "connects-8", "/s", "higher", load("streams", "per_s", "crr", "-c", "8"), "the same, eight at once"
    ),
    _workload(
        "rtt",
        "µs",
        "lower",
        load("streams", "p50_us", "rr"),
        "one-byte round trip, median",
        (PYTCP, *JUDGED),
    ),
    _workload(
        "many-100",
        "requests/s",
        "higher",
        load("streams", "per_s", "many", "-c", "100"),
        "64-byte requests on 100 connections, one in flight on each",
        JUDGED,
    ),
    _workload(
        "many-1000",
        "requests/s",
        "higher",
        load("streams", "per_s", "many", "-c", "1000"),
        "the same on 1,000 connections",
    ),
)
