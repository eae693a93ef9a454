"""Measure workers in a lab: `python -m bench.workers {cores,identity} [--rounds N] [--seconds S]`.

cores: two VPCs call a handler that is bound by the CPU, with one worker and with two. The speed-up is
compared with that of two plain processes over one, which do the same work without a network.
identity: connections a second of a handler that asks for its caller, and of one that does not.

The cases alternate in short rounds, and `bench.ratios` compares them. The exit status is 1 if the ratio
misses its target.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from bench import cpus
from bench.model import ROOT, Peer, Settings
from bench.peers.juneau import MANIFESTS, lab, pod
from bench.ratios import RATIO_TITLE, Comparison, average, compare, in_turn
from bench.worker_handlers import OFFSET, PORTS
from bench.workloads.tcp import load

TARGETS: Final = {"cores": 0.9, "identity": 0.95}
_VPC: Final = "{apiVersion: juneau.loutres.me/v1alpha1, kind: Vpc, metadata: {name: bench}}"


@contextmanager
def clients(settings: Settings, workers: int) -> Iterator[list[Peer]]:
    """Run a lab, and yield a Pod of each of its two VPCs."""
    services, options = ["bench.worker_handlers:Measured"], [f"--service-workers=bench={workers}"]
    with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
        print(_VPC, file=file, flush=True)
        with lab(settings, MANIFESTS, services, also=[Path(file.name)], options=options) as up:
            yield [
                pod(up, name, settings, name, PORTS, vip=f"10.80.0.{OFFSET}")
                for name in ("client", "neighbour")
            ]


def alternate(cases: Mapping[str, Callable[[], float]], rounds: int) -> list[tuple[float, ...]]:
    """Return the rates of each round, after one to warm up. Print their averages."""
    rates: dict[str, list[float]] = {name: [] for name in cases}
    for number in range(rounds + 1):
        for name in in_turn(rates, number):
            rates[name].append(cases[name]())
    for name, found in rates.items():
        print(f"{name}: {average(found[1:]):,.0f} /s")
    return list(zip(*rates.values(), strict=True))[1:]


def cores(rounds: int, seconds: float) -> Comparison:
    requests = load("busy", "per_s", "many", "-c", "2")

    def plain(process: subprocess.Popen[str]) -> float:
        assert process.stdout is not None
        print(file=process.stdin, flush=True)
        return float(process.stdout.readline())

    def together(parts: Sequence[Callable[[], float]]) -> float:
        with ThreadPoolExecutor() as pool:
            return sum(each.result() for each in [pool.submit(part) for part in parts])

    command, pipe = [sys.executable, "-m", "bench.worker_handlers", str(seconds)], subprocess.PIPE
    cases: dict[str, Callable[[], float]] = {}
    with ExitStack() as stack:
        for count in (1, 2):
            peers = stack.enter_context(clients(Settings(pin=False), count))
            cases[f"workers={count}"] = partial(
                together, [partial(requests, peer, seconds) for peer in peers]
            )
            processes = [
                stack.enter_context(subprocess.Popen(command, cwd=ROOT, stdin=pipe, stdout=pipe, text=True))
                for _ in range(count)
            ]
            cases[f"processes={count}"] = partial(together, [partial(plain, each) for each in processes])
        speed_ups = [(w2 / w1, p2 / p1) for w1, p1, w2, p2 in alternate(cases, rounds)]
    speed_up = compare(*zip(*speed_ups, strict=True))
    print(f"speed-up: workers {speed_up.ours:.2f}, processes {speed_up.theirs:.2f}")
    return speed_up


def identity(rounds: int, seconds: float) -> Comparison:
    with clients(Settings(), 1) as (peer, _):
        cases = {
            name: partial(load(name, "per_s", "crr"), peer, seconds) for name in ("anonymous", "identified")
        }
        anonymous, identified = zip(*alternate(cases, rounds), strict=True)
    return compare(identified, anonymous)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", choices=TARGETS)
    parser.add_argument("--rounds", type=int, default=100)
    parser.add_argument("--seconds", type=float, default=0.5, help="for each measurement")
    options = parser.parse_args()
    if options.rounds < 1 or options.seconds <= 0:
        parser.error("--rounds and --seconds must be above 0")
    with cpus.awake():
        comparison = {"cores": cores, "identity": identity}[options.what](options.rounds, options.seconds)
    print(f"{RATIO_TITLE}: {comparison}, target: {TARGETS[options.what]}")
    return int(comparison.ratio is None or comparison.ratio < TARGETS[options.what])


if __name__ == "__main__":
    sys.exit(main())
