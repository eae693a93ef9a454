"""Measure bursts of Pods, and clusters of several sizes.

Write the results, also into bench/scale.md.
"""

from __future__ import annotations

import argparse
import json
import os
import resource
import sys
import time
from pathlib import Path
from typing import Final

import uvloop

from bench import machine
from bench.model import BenchError
from bench.scale import burst, burst_report, cluster_objects, load, report
from juneau.base.python_gc_tuning import rare_collections

_CLUSTERS: Final = "clusters"


def main() -> None:
    options = _options()
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))  # each watch is a connection
    bursts = [each for name, group in burst_report.GROUPS.items() if name in options.only for each in group]
    if bursts:
        uvloop.run(_measure_bursts(options.binaries, bursts))
    if _CLUSTERS in options.only:
        _measure_clusters(options)
    print(f"see {report.DOCUMENT}")


async def _measure_bursts(binaries: Path, bursts: list[burst.Burst]) -> None:
    """Replace the stored results of these bursts, and keep the others."""
    found = burst_report.read()
    described = machine.describe()
    began = time.monotonic()
    async for each, figures in burst.measure(binaries, bursts):
        print(f"{each}: done after {time.monotonic() - began:.0f} s", flush=True)
        found[str(each)] = {key: round(value, 5) for key, value in figures.items()}
        described["load in the last minute"] = round(os.getloadavg()[0], 1)
        burst_report.RESULTS.write_text(json.dumps({"machine": described, "bursts": found}, indent=1) + "\n")
    report.DOCUMENT.write_text(burst_report.with_tables(report.DOCUMENT.read_text(), found))


def _measure_clusters(options: argparse.Namespace) -> None:
    described = machine.describe()
    found = {}
    for nodes in sorted(set(options.nodes)):
        print(f"{nodes} nodes: ", end="", flush=True)
        began = time.monotonic()
        with rare_collections():
            figures = uvloop.run(load.measure(options.binaries, nodes, options.full))
        print(f"{time.monotonic() - began:.0f} s")
        found[nodes] = {key: round(value, 5) for key, value in figures.items()}
    described["load in the last 15 minutes"] = round(os.getloadavg()[2], 1)
    report.RESULTS.write_text(json.dumps({"machine": described, "nodes": found}, indent=1) + "\n")
    report.DOCUMENT.write_text(report.document(found))
    report.draw(found)


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.scale", description=__doc__)
    parser.add_argument("binaries", type=Path, help="the directory that e2e/binaries prints")
    parser.add_argument("--nodes", type=int, nargs="+", default=[10, 100, 1000], help="sizes of the cluster")
    parser.add_argument("--full", type=int, default=3, help="how many nodes run juneau's code (3)")
    parts = [*burst_report.GROUPS, _CLUSTERS]
    parser.add_argument("--only", nargs="+", choices=parts, default=parts, help="the parts to measure (all)")
    options = parser.parse_args()
    if len(set(options.nodes)) < 2 or any(nodes % cluster_objects.BLOCK for nodes in options.nodes):
        parser.error(f"--nodes: give at least two multiples of {cluster_objects.BLOCK}")
    if not 0 < options.full <= min(options.nodes):
        parser.error("--full: give a number from 1 to the size of the smallest cluster")
    return options


if __name__ == "__main__":
    try:
        main()
    except BenchError as error:
        sys.exit(f"scale: {error}")
