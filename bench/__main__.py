"""`make bench`: measure juneau and its peers in one run, interleaved in each round; print the ratios.

Needs root. A complete run also measures single features, and writes bench/results and the tables in the
documents. It fails unless the requirements of bench/targets.py hold. A partial run (--only, --peers,
--no-offload) writes files only if --results names a directory.
"""

from __future__ import annotations

import argparse
import os
import re
import signal
import sys
from collections.abc import Sequence
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Final

from bench import build, cpus, document, features, host, machine, plots, report
from bench.model import BEFORE, JUNEAU, ROOT, BenchError, PeerFactory, Settings, Workload
from bench.peers import PEERS
from bench.peers.juneau import before as earlier_wheel
from bench.run import RunResults, chosen, run
from bench.targets import GOALS, REQUIREMENTS, TARGETS
from bench.workloads import WORKLOADS

RESULTS: Final = ROOT / "bench" / "results"
ROUNDS, SECONDS = 15, 0.5
"""Many short rounds: the speed of a shared machine changes within seconds."""
QUICK_ROUNDS, QUICK_SECONDS = 5, 0.4
BUSY: Final = 1.0
"""Load average above which other processes disturb the measurements."""
STOLEN_PERCENT: Final = 5.0
"""If a hypervisor takes more of the CPU time than this, the results are unreliable."""


def main(arguments: Sequence[str] | None = None) -> int:
    options = _parser().parse_args(arguments)
    if os.geteuid():
        print(
            "bench: needs root (to create network namespaces and load BPF): sudo make bench", file=sys.stderr
        )
        return 2
    for number in (signal.SIGTERM, signal.SIGHUP):  # exit by exception, so that peers stop
        signal.signal(number, lambda received, _: sys.exit(128 + received))
    try:
        workloads, peers = _choose(options)
        load = os.getloadavg()[0]
        if load > BUSY:
            print(f"bench: the machine is busy (load {load:.1f}): results are unreliable", file=sys.stderr)
        rounds = options.rounds or (QUICK_ROUNDS if options.quick else ROUNDS)
        seconds = options.seconds or (QUICK_SECONDS if options.quick else SECONDS)
        settings = Settings(pin=not options.no_pin, offload=not options.no_offload)
        before = cpus.ticks()
        with (
            nullcontext(False) if options.let_cpus_sleep else cpus.awake() as is_awake,
            host.watching() as watchers,
        ):
            found = run(peers, workloads, settings, rounds=rounds, seconds=seconds, watchers=watchers)
        tables = {} if _is_partial(options) else features.measure(found.failed, quick=options.quick)
    except BenchError as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
    stolen = cpus.ticks().stolen_percent_since(before)
    about = {
        **machine.describe(),
        "rounds": rounds,
        "seconds per measurement": seconds,
        "pinned": bool(settings.server()),
        "offload": settings.offload,
        "idle CPUs poll": is_awake,
        "host watched": watchers is not None,
        "load average before": round(load, 2),
        "stolen CPU time, %": stolen,
    }
    _print_report(found, tables, about)
    if stolen > STOLEN_PERCENT:
        print(f"bench: the hypervisor took {stolen:g} % of the CPUs: results are unreliable", file=sys.stderr)
    if directory := _results_directory(options):
        _write(directory, found, tables, about)
        if not options.results:
            document.write()
    return 1 if has_failed(found, is_complete=not _is_partial(options)) else 0


def has_failed(found: RunResults, *, is_complete: bool) -> bool:
    """A complete run must measure and meet every requirement."""
    if JUNEAU in found.missing or JUNEAU in found.failed_peers:
        return True
    return is_complete and bool(report.missed(found, REQUIREMENTS) or report.unmeasured(found, REQUIREMENTS))


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="bench", description=__doc__)
    parser.add_argument("--rounds", type=_positive, help=f"default {ROUNDS}")
    parser.add_argument("--seconds", type=float, help=f"per measurement; default {SECONDS:g}")
    parser.add_argument(
        "--quick", action="store_true", help=f"{QUICK_ROUNDS} rounds of {QUICK_SECONDS:g} seconds"
    )
    parser.add_argument("--only", metavar="WORKLOAD,…", help=", ".join(w.name for w in WORKLOADS))
    parser.add_argument("--peers", metavar="NAME,…", help=f"in addition to {JUNEAU}: " + "; ".join(PEERS))
    parser.add_argument(
        "--before", type=build.wheel, metavar="WHEEL", help="an earlier build, as one more peer"
    )
    parser.add_argument("--results", type=Path, metavar="DIR", help="default bench/results")
    parser.add_argument("--no-pin", action="store_true", help="do not pin server and client to a CPU each")
    parser.add_argument("--let-cpus-sleep", action="store_true", help="do not keep idle CPUs polling")
    parser.add_argument("--no-offload", action="store_true", help="juneau segments in Python")
    return parser


def _positive(text: str) -> int:
    if (value := int(text)) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return value


def _choose(options: argparse.Namespace) -> tuple[list[Workload], dict[str, PeerFactory]]:
    workloads, peers = list(WORKLOADS), dict(PEERS)
    if options.only:
        only = chosen(_names(options.only), (w.name for w in WORKLOADS), "workload")
        workloads = [workload for workload in WORKLOADS if workload.name in only]
    if options.peers:
        named = chosen(_names(options.peers), PEERS, "peer") | {JUNEAU}
        peers = {name: factory for name, factory in PEERS.items() if name in named}
    if options.before:
        peers[BEFORE] = partial(earlier_wheel, options.before)
    return workloads, peers


def _names(text: str) -> list[str]:
    """Split `text` at commas. A comma followed by a space is part of a peer's name."""
    return [name.strip() for name in re.split(r",(?! )", text) if name.strip()]


def _results_directory(options: argparse.Namespace) -> Path | None:
    if options.results:
        return Path(options.results)
    return None if _is_partial(options) else RESULTS


def _is_partial(options: argparse.Namespace) -> bool:
    return bool(options.only or options.peers or options.no_offload)


def _print_report(found: RunResults, tables: dict[str, str], about: dict[str, object]) -> None:
    print(f"\n{machine.line(about)}; total time {found.seconds:.0f} s\n")
    print(report.table(report.rows(found, TARGETS)))
    if found.disturbed:
        print(f"\ndisturbed by the host, and not counted above:\n\n{report.disturbed_table(found)}")
    for name, table in tables.items():
        print(f"\nbench.{name}:\n\n{table}", end="")
    for name, reason in found.missing.items():
        print(f"\nnot available: {name}: {reason}")
    for failure in found.failed:
        print(f"\nfailed: {failure}")
    for title, lines in (
        ("targets not checked in this run", report.unmeasured(found, TARGETS)),
        ("goals missed", report.missed(found, GOALS)),
        ("REQUIREMENTS MISSED", report.missed(found, REQUIREMENTS)),
    ):
        if lines:
            print(f"\n{title}:\n  " + "\n  ".join(lines))


def _write(directory: Path, found: RunResults, tables: dict[str, str], about: dict[str, object]) -> None:
    rows = report.rows(found, TARGETS)
    written = [report.write(directory, report.document(found, rows, about) | {"tables": tables})]
    try:
        written += plots.draw(directory, found, rows)
    except ImportError:
        print("\nno charts: matplotlib is missing (bench/prepare installs it)")
    print("\nwrote " + ", ".join(str(path) for path in written))


if __name__ == "__main__":
    sys.exit(main())
