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


@pytest.mark.measures
@pytest.mark.timeout(600)
def test_two_workers_share_the_load(tmp_path: Path, figure: Callable[[str], None]) -> None:
    source = ROOT / "tests/soak/busy_services.py"
    other = shutil.copy(source, tmp_path / "other.py")
    labs = {"one": LabCli(tmp_path / "one"), "two": LabCli(tmp_path / "two")}
    places = {"one": (source, source), "two": (source, other)}
    found: dict[str, list[tuple[float, float]]] = {"one": [], "two": []}
    try:
        for name, lab in labs.items():
            first, second = places[name]
            pods = pod("a", "blue") + pod("b", "green")
            lab.up(TWO_VPCS + pods, "--service", f"{first}:First", "--service", f"{second}:Second")
        assert [len(lab.json("lab", "status")["workers"]) for lab in labs.values()] == [1, 2]

        for _ in range(_ROUNDS):
            for name, lab in labs.items():
                found[name].append(_measure(lab))
    finally:
        for lab in labs.values():
            lab.run("lab", "down")
    (one_rate, one_cost), (two_rate, two_cost) = (
        [median(values) for values in zip(*found[name], strict=True)] for name in ("one", "two")
    )
    figure(f"one worker: {one_rate:.0f} requests/s, {one_cost:.1f} µs of CPU time each")
    figure(f"two workers: {two_rate:.0f} requests/s, {two_cost:.1f} µs of CPU time each")
    measure("two_workers.cost", two_cost / one_cost)
    measure("two_workers.time", one_rate / two_rate)


def _measure(lab: LabCli) -> tuple[float, float]:
    """Return requests per second, and the workers' CPU time for each in µs."""
    pids = [each["pid"] for each in lab.json("lab", "status")["workers"]]
    before = list(map(_cpu_s, pids))
    clients = [
        lab.start(
            "lab", "exec", name, "--", str(program()), "many", address, "9000", str(_SECONDS), "-c", "20"
        )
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
