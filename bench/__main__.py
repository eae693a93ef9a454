"""`make bench`: measure juneau and its peers in one run, interleaved in each round; print the ratios.

Needs root. A complete run also measures single features, and writes bench/results and the tables in the
documents. It fails unless the requirements of bench/targets.py hold. A partial run (--only, --peers,
--no-offload) writes files only if --results names a directory. Results are saved after each round and each
feature, and `python -m bench.document` writes the documents from what is saved.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import re
import signal
import sys
from collections.abc import Sequence
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any, Final

from bench import build, cpus, document, features, machine, report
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
_STOLEN: Final = "stolen CPU time, %"


def main(arguments: Sequence[str] | None = None) -> int:
    options = _parser().parse_args(arguments)
    if os.geteuid():
        print(
            "bench: needs root (to create network namespaces and load BPF): sudo make bench", file=sys.stderr
        )
        return 2
    for number in (signal.SIGTERM, signal.SIGHUP):  # exit by exception, so that peers stop
        signal.signal(number, lambda received, _: sys.exit(128 + received))

    load = os.getloadavg()[0]
    if load > BUSY:
        print(f"bench: the machine is busy (load {load:.1f}): results are unreliable", file=sys.stderr)

    try:
        return _repeat_features(options) if options.features else _measure(options, load)
    except BenchError as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1


def _measure(options: argparse.Namespace, load: float) -> int:
    workloads, peers = _choose(options)
    rounds = options.rounds or (QUICK_ROUNDS if options.quick else ROUNDS)
    seconds = options.seconds or (QUICK_SECONDS if options.quick else SECONDS)
    settings = Settings(pin=not options.no_pin, offload=not options.no_offload)
    directory = _results_directory(options)

    ticks_before = cpus.ticks()
    tables: dict[str, str] = {}
    about = {
        **machine.describe(),
        "seconds per measurement": seconds,
        "pinned": bool(settings.server()),
        "offload": settings.offload,
        "load average before": round(load, 2),
    }

    def save(results: RunResults) -> dict[str, Any]:
        about["rounds"] = results.rounds
        about[_STOLEN] = cpus.ticks().stolen_percent_since(ticks_before)
        contents = report.document(results, report.rows(results, TARGETS), about) | {"tables": tables}
        if directory:
            report.write(directory, contents)
        return contents

    with nullcontext(False) if options.let_cpus_sleep else cpus.awake() as is_awake:
        about["idle CPUs poll"] = is_awake
        limit_s = options.minutes * 60
        results = run(
            peers, workloads, settings, rounds=rounds, seconds=seconds, time_limit_s=limit_s, save=save
        )

    if not _is_partial(options):
        for name, table in features.measure(features.FEATURES, results.failed, quick=options.quick):
            tables[name] = table
            save(results)
    contents = save(results)

    _print_report(results, tables, about)
    if (stolen := about[_STOLEN]) > STOLEN_PERCENT:
        print(f"bench: the hypervisor took {stolen:g} % of the CPUs: results are unreliable", file=sys.stderr)

    if directory:
        if directory == RESULTS:
            document.write_pages(contents)
        document.draw_charts(contents, directory)
        print(f"\nwrote {directory}")
    return 1 if has_failed(results, is_complete=not _is_partial(options)) else 0


def _repeat_features(options: argparse.Namespace) -> int:
    """Replace the tables of some features in the saved results."""
    names = sorted(chosen(_names(options.features), features.FEATURES, "feature"))
    directory = options.results or RESULTS
    try:
        contents = json.loads((directory / document.RESULTS.name).read_text())
    except (OSError, ValueError) as error:
        raise BenchError(f"--features needs the results of an earlier run: {error}") from error

    # The manual names only the machine of the whole run.
    cpu = machine.describe()["cpu"]
    remark = "" if cpu == contents["machine"]["cpu"] else f"\nThis table was measured on {cpu}.\n"

    failed: list[str] = []
    for name, table in features.measure(names, failed, quick=options.quick):
        print(table)
        contents["tables"][name] = table + remark
        contents["failed"] = [line for line in contents["failed"] if not line.startswith(f"bench.{name}:")]
        report.write(directory, contents)

    if directory == RESULTS:
        document.write_pages(contents)
    return 1 if failed else 0


def has_failed(results: RunResults, *, is_complete: bool) -> bool:
    """A complete run must measure and meet every requirement."""
    if JUNEAU in results.missing or JUNEAU in results.failed_peers:
        return True
    return is_complete and bool(
        report.missed(results, REQUIREMENTS) or report.unmeasured(results, REQUIREMENTS)
    )


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="bench", description=__doc__)
    parser.add_argument("--rounds", type=_positive, help=f"default {ROUNDS}")
    parser.add_argument("--seconds", type=float, help=f"per measurement; default {SECONDS:g}")
    parser.add_argument(
        "--quick", action="store_true", help=f"{QUICK_ROUNDS} rounds of {QUICK_SECONDS:g} seconds"
    )
    parser.add_argument(
        "--minutes", type=_positive, default=math.inf, help="run only the rounds that fit into this time"
    )
    parser.add_argument(
        "--features",
        metavar="NAME,…",
        help="only replace these tables of the saved run: " + ", ".join(features.FEATURES),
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


def _print_report(results: RunResults, tables: dict[str, str], about: dict[str, object]) -> None:
    print(f"\n{machine.line(about)}; set-up and rounds took {results.seconds:.0f} s\n")
    print(report.table(report.rows(results, TARGETS)))
    for name, table in tables.items():
        print(f"\nbench.{name}:\n\n{table}", end="")
    for name, reason in results.missing.items():
        print(f"\nnot available: {name}: {reason}")
    for failure in results.failed:
        print(f"\nfailed: {failure}")
    for title, lines in (
        ("targets not checked in this run", report.unmeasured(results, TARGETS)),
        ("goals missed", report.missed(results, GOALS)),
        ("REQUIREMENTS MISSED", report.missed(results, REQUIREMENTS)),
    ):
        if lines:
            print(f"\n{title}:\n  " + "\n  ".join(lines))


if __name__ == "__main__":
    sys.exit(main())
