"""Run every workload on its peers in rounds: peers are interleaved, so that a busy minute affects all of
them."""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Final

from bench.model import GVISOR, JUNEAU, BenchError, Metric, Peer, PeerFactory, Settings, Unavailable, Workload
from bench.ratios import average, in_turn

Log = Callable[[str], None]

MEMORY: Final = (Metric("memory", "MiB", "lower"), Metric("memory-before", "MiB", "lower"))
_SETTLE_S: Final = 8.0
"""Juneau releases memory only some seconds after many connections have closed."""


@dataclass
class RunResults:
    """The results of a run. A sample is None if its measurement failed."""

    metrics: dict[str, Metric] = field(default_factory=dict)
    samples: dict[str, dict[str, list[float | None]]] = field(default_factory=dict)
    """By metric, then by peer; one sample per round."""
    missing: dict[str, str] = field(default_factory=dict)
    """Peers and client programs that are not available on this machine, with the reason."""
    failed: list[str] = field(default_factory=list)
    failed_peers: set[str] = field(default_factory=set)
    """The peers that `failed` has a line for."""
    rounds: int = 0
    """The rounds that are complete."""
    seconds: float = 0.0

    def add(self, metric: Metric, peer: str, value: float | None) -> None:
        self.metrics[metric.name] = metric
        self.samples.setdefault(metric.name, {}).setdefault(peer, []).append(value)

    def add_best(self, name: str) -> None:
        """Add the peer `name`. For each metric, it gets the samples of the "NAME, SET-UP" peer with the best
        average."""
        for metric, peers in self.samples.items():
            means = {
                peer: mean
                for peer, samples in peers.items()
                if peer.startswith(f"{name}, ") and (mean := average(samples)) is not None
            }
            if means:
                best = max if self.metrics[metric].better == "higher" else min
                peers[name] = peers[best(means, key=means.__getitem__)]


def run(
    factories: Mapping[str, PeerFactory],
    workloads: Sequence[Workload],
    settings: Settings,
    *,
    rounds: int,
    seconds: float,
    time_limit_s: float = math.inf,
    log: Log | None = None,
    save: Callable[[RunResults], object] = lambda _: None,
) -> RunResults:
    """Start the peers, run the workloads on them, stop the peers.

    `save` gets the results after each round. No further round starts if it would end after `time_limit_s`.
    """
    results = RunResults()
    start = time.monotonic()
    log = log or (lambda text: print(text, file=sys.stderr, flush=True))

    with ExitStack() as stack:
        peers = _bring_up(_wanted(factories, workloads), settings, stack, results, log)
        memory_before = _memory_mib(peers)

        def measure_all(selected: Iterable[Workload], number: int) -> None:
            for workload in selected:
                for name in in_turn(workload.peers, number):
                    if name in peers:
                        _measure(workload, peers[name], seconds, results, log, f"round {number + 1}/{rounds}")

        measure_all((workload for workload in workloads if workload.once), 0)
        for number in range(rounds):
            round_start = time.monotonic()
            measure_all((workload for workload in workloads if not workload.once), number)
            round_s = time.monotonic() - round_start

            results.add_best(GVISOR)
            results.rounds += 1
            results.seconds = time.monotonic() - start
            save(results)
            if results.seconds + round_s > time_limit_s:
                break

        if JUNEAU in peers:
            time.sleep(_SETTLE_S)
            results.add(MEMORY[0], JUNEAU, _memory_mib(peers))
            results.add(MEMORY[1], JUNEAU, memory_before)
            save(results)

        try:
            stack.close()
        except (BenchError, OSError) as error:  # the samples are valid even so
            results.failed.append(f"stopping the peers: {error}")
    return results


def _wanted(factories: Mapping[str, PeerFactory], workloads: Sequence[Workload]) -> dict[str, PeerFactory]:
    named = {name for workload in workloads for name in workload.peers}
    return {name: factory for name, factory in factories.items() if name in named}


def _bring_up(
    factories: Mapping[str, PeerFactory], settings: Settings, stack: ExitStack, results: RunResults, log: Log
) -> dict[str, Peer]:
    peers: dict[str, Peer] = {}
    for name, factory in factories.items():
        log(f"starting {name}")
        try:
            peers[name] = stack.enter_context(factory(settings))
        except (Unavailable, BenchError, OSError) as error:
            results.missing[name] = str(error)
            log(f"not available: {name}: {error}")
    return peers


def _memory_mib(peers: Mapping[str, Peer]) -> float | None:
    try:
        return peers[JUNEAU].rss_kib() / 1024
    except (KeyError, OSError):  # juneau was not started, or has exited
        return None


def _measure(
    workload: Workload, peer: Peer, seconds: float, results: RunResults, log: Log, where: str
) -> None:
    """Add a sample for each metric of the workload."""
    try:
        sample = workload.measure(peer, seconds)
    except Unavailable as error:  # the client program is missing, not the peer
        results.missing[f"{workload.name} on {peer.name}"] = str(error)
        return
    except Exception as error:  # noqa: BLE001 (a client's unexpected output must not end a long run)
        results.failed.append(f"{where}, {workload.name}, {peer.name}: {error}")
        results.failed_peers.add(peer.name)
        log(f"{where}  {workload.name:18} {peer.name:22} failed: {error}")
        sample = {metric.name: None for metric in workload.metrics()}  # type: ignore[misc]
    if sample is None:
        return
    values: Mapping[str, float | None] = sample if isinstance(sample, Mapping) else {workload.name: sample}
    for metric in workload.metrics():
        value = values[metric.name]
        results.add(metric, peer.name, value)
        if value is not None:
            log(f"{where}  {metric.name:18} {peer.name:22} {value:14,.1f} {metric.unit}")


def chosen(names: Iterable[str], available: Iterable[str], what: str) -> set[str]:
    """Return `names` as a set. Raises BenchError, with the available names, if one is unknown."""
    wanted, known = set(names), list(available)
    if unknown := sorted(wanted - set(known)):
        raise BenchError(f"no {what} {', '.join(unknown)} (available: {'; '.join(known)})")
    return wanted
