"""Two busy services run side by side in two workers. `make limits` judges their speed and CPU time."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import Final

import pytest

from tests.harness.measurements import effort, measure

ROOT = Path(__file__).parents[2]
from bench.load import program  # noqa: E402
from tests.lab.labcli import TWO_VPCS, LabCli, pod  # noqa: E402

pytestmark = [pytest.mark.soak, pytest.mark.root]

_SECONDS: Final = 3
_ROUNDS: Final = effort(test=5, bench=25)  # a round's CPU time varies by a factor of two on a shared machine
_RUNS: Final = (("one", 40), ("one", 20), ("two", 40))
"""A lab, and the number of connections to it.

A worker with more connections gets more requests in each iteration of its event loop, so each request costs
less. The rate is therefore compared for the same connections in all, and the CPU time for the same
connections to each worker.
"""


@pytest.mark.measures
@pytest.mark.timeout(600)
def test_two_workers_share_the_load(tmp_path: Path, figure: Callable[[str], None]) -> None:
    source = ROOT / "tests/soak/busy_services.py"
    other = shutil.copy(source, tmp_path / "other.py")
    labs = {"one": LabCli(tmp_path / "one"), "two": LabCli(tmp_path / "two")}
    places = {"one": (source, source), "two": (source, other)}
    found: dict[tuple[str, int], list[tuple[float, float]]] = {run: [] for run in _RUNS}
    try:
        for name, lab in labs.items():
            first, second = places[name]
            pods = pod("a", "blue") + pod("b", "green")
            lab.up(TWO_VPCS + pods, "--service", f"{first}:First", "--service", f"{second}:Second")
        assert [len(lab.json("lab", "status")["workers"]) for lab in labs.values()] == [1, 2]

        for _ in range(_ROUNDS):
            for name, connections in _RUNS:
                found[name, connections].append(_measure(labs[name], connections))
    finally:
        for lab in labs.values():
            lab.run("lab", "down")

    rate, cost = {}, {}
    for run, rounds in found.items():
        rate[run], cost[run] = map(median, zip(*rounds, strict=True))
        figure(f"{run[0]}, {run[1]} connections: {rate[run]:.0f} requests/s, {cost[run]:.1f} µs of CPU each")
    measure("two_workers.cost", cost["two", 40] / cost["one", 20])
    measure("two_workers.time", rate["one", 40] / rate["two", 40])


def _measure(lab: LabCli, connections: int) -> tuple[float, float]:
    """Return requests per second, and the workers' CPU time for each in µs."""
    pids = [each["pid"] for each in lab.json("lab", "status")["workers"]]
    before = list(map(_cpu_s, pids))
    options = ("9000", str(_SECONDS), "-c", str(connections // 2))
    clients = [
        lab.start("lab", "exec", name, "--", str(program()), "many", address, *options)
        for name, address in (("a", "10.80.0.30"), ("b", "10.80.0.31"))
    ]
    answers = [json.loads(client.communicate(timeout=60)[0]) for client in clients]
    used_s = [_cpu_s(pid) - earlier for pid, earlier in zip(pids, before, strict=True)]

    assert all(answer["per_s"] > 0 for answer in answers), "both services answer"
    assert all(seconds > 0 for seconds in used_s), "each worker has had requests"
    requests = sum(answer["per_s"] * answer["seconds"] for answer in answers)
    return sum(answer["per_s"] for answer in answers), sum(used_s) / requests * 1e6


def _cpu_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
