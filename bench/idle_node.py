"""Measure the CPU and memory of an idle node with 100 VPCs: `python -m bench.idle_node`.

Each VPC has a Subnet, a Pod that sends nothing, the built-in services, and one service in a worker. The node
is that of a lab, with default settings; the lab's controller and Pods do not count. Memory is PSS.

With --before, a node of that build runs at the same time, so that both are measured in the same seconds.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final, TypeAlias

from bench import build
from bench.model import Settings, Unavailable, cpu_s_of, pss_kib_of
from bench.peers import subnets
from bench.peers.juneau import lab, node_pids, unpacked
from bench.ratios import RATIO_TITLE, average, compare
from bench.report import markdown, number

_PROCESSES: Final = ("daemon", "built-in services", "worker")
"""In the order of `node_pids`."""
_SETTLE_S: Final = 5.0

NodeSamples: TypeAlias = dict[str, list[float]]
"""By the title of their row."""


@contextmanager
def idle_node(vpcs: int, package: Path | None) -> Iterator[list[int]]:
    """Run a lab, and yield the pids of its node."""
    with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
        pods = {f"p{subnet}": subnet for subnet in range(vpcs)}
        file.write(subnets.manifests(vpcs, per_vpc=1, pods=pods))
        file.flush()

        with lab(Settings(pin=False), Path(file.name), ["bench.service:Bench"], package=package) as up:
            pids = node_pids(up)
            print(f"lab {up.name}: {dict(zip(_PROCESSES, pids, strict=True))}", file=sys.stderr)
            yield pids


def measure(nodes: Sequence[Sequence[int]], rounds: int, seconds: float) -> list[NodeSamples]:
    """Return the samples of each node. A node is given by its pids."""
    by_node: list[NodeSamples] = [defaultdict(list) for _ in nodes]
    for _ in range(rounds):
        before_s = {pid: cpu_s_of(pid) for pids in nodes for pid in pids}
        time.sleep(seconds)
        millicores = {pid: (cpu_s_of(pid) - before_s[pid]) * 1e3 / seconds for pid in before_s}

        for pids, samples in zip(nodes, by_node, strict=True):
            _add(samples, "CPU, millicores", [millicores[pid] for pid in pids])
            _add(samples, "memory, MiB", [pss_kib_of(pid) / 1024 for pid in pids])
    return by_node


def _add(samples: NodeSamples, metric: str, by_process: Sequence[float]) -> None:
    samples[f"{metric}: the node"].append(sum(by_process))
    for process, value in zip(_PROCESSES, by_process, strict=True):
        samples[f"{metric}: {process}"].append(value)


def table(title: str, ours: NodeSamples, before: NodeSamples | None = None) -> str:
    if before is None:
        return markdown((title, "juneau"), ((row, number(average(ours[row]))) for row in ours))

    rows = []
    for row in ours:
        comparison = compare(ours[row], before[row])
        rows.append((row, number(comparison.ours), number(comparison.theirs), str(comparison)))
    return markdown((title, "juneau", "before", RATIO_TITLE), rows)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--vpcs", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=30, help="of a round; some jobs run every 30 s")
    parser.add_argument("--interpreted", action="store_true", help="the checkout, not its compiled build")
    parser.add_argument("--before", type=build.wheel, metavar="WHEEL", help="an earlier build")
    options = parser.parse_args(arguments)
    if min(options.vpcs, options.rounds, options.seconds) <= 0:
        parser.error("--vpcs, --rounds and --seconds must be above 0")

    try:
        packages = [None if options.interpreted else build.package()]
    except Unavailable as error:
        parser.error(f"{error}; or give --interpreted")

    with ExitStack() as stack:
        if options.before:
            packages.append(stack.enter_context(unpacked(options.before)))
        nodes = [stack.enter_context(idle_node(options.vpcs, package)) for package in packages]
        if not options.interpreted:
            build.require_compiled(nodes[0])

        time.sleep(_SETTLE_S)
        samples = measure(nodes, options.rounds, options.seconds)

    kind = "interpreted" if options.interpreted else "compiled"
    print(table(f"{options.vpcs} VPCs, {kind}", *samples))


if __name__ == "__main__":
    main()
