"""Two busy services in two workers use both cores, and no more CPU time for each request."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import Final

import pytest

ROOT = Path(__file__).parents[2]
from bench.load import program  # noqa: E402
from tests.lab.labcli import TWO_VPCS, LabCli, pod  # noqa: E402

pytestmark = [pytest.mark.soak, pytest.mark.root]

_SECONDS: Final = 3
_ROUNDS: Final = 5


def test_two_workers_use_both_cores(tmp_path: Path, figure: Callable[[str], None]) -> None:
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
    assert two_cost <= one_cost * 1.05
    assert two_rate >= one_rate * 1.2


def _measure(lab: LabCli) -> tuple[float, float]:
    """Return requests per second, and the workers' CPU time for each in µs."""
    pids = [each["pid"] for each in lab.json("lab", "status")["workers"]]
    before = _cpu_s(pids)
    clients = [
        lab.start(
            "lab", "exec", name, "--", str(program()), "many", address, "9000", str(_SECONDS), "-c", "20"
        )
        for name, address in (("a", "10.80.0.30"), ("b", "10.80.0.31"))
    ]
    answers = [json.loads(client.communicate(timeout=60)[0]) for client in clients]
    requests = sum(answer["per_s"] * answer["seconds"] for answer in answers)
    return sum(answer["per_s"] for answer in answers), (_cpu_s(pids) - before) / requests * 1e6


def _cpu_s(pids: list[int]) -> float:
    ticks = 0
    for pid in pids:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        ticks += int(fields[11]) + int(fields[12])
    return ticks / os.sysconf("SC_CLK_TCK")
