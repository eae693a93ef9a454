"""`make soak`: put a lab under load for JUNEAU_SOAK_S seconds (default 300).

No packet may be lost, no connection may remain, and memory may not grow, also while another service is
killed, blocked and loaded again all the time.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
from bench.load import program  # noqa: E402
from bench.netns import MANY_PORTS  # noqa: E402
from tests.lab.labcli import TWO_VPCS, LabCli, pod, resident  # noqa: E402
from tests.lab.workers_lab import CLIENTS, worker  # noqa: E402

pytestmark = [pytest.mark.soak, pytest.mark.root]

SECONDS = int(os.environ.get("JUNEAU_SOAK_S", "300"))
WARM_UP_S = max(SECONDS // 10, 5)
GROWTH = 0.05
PODS = pod("blue", "blue", "10.80.0.10") + pod("green", "green", "10.80.0.10")
MAY_DROP = {"bpf.ipv6", "bpf.broadcast"}
"""Drop counters for packets that a Pod's kernel sends on its own."""


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[LabCli]:
    program()  # is compiled once, before several threads need it
    lab = LabCli(tmp_path)
    lab.env["PYTHONPATH"] = str(ROOT)
    source = shutil.copy(ROOT / "tests/lab/eval_service.py", tmp_path)
    lab.up(TWO_VPCS + PODS, "--reload", "--service", "bench.service:Bench", "--service", f"{source}:Anything")
    for name in ("blue", "green"):
        lab.in_pod(name, "sh", "-c", MANY_PORTS)
    yield lab
    lab.run("lab", "down")


def load(lab: LabCli, name: str, workload: str, until: float) -> int:
    """Repeat a workload of the bench's load client; return how often. Every run must succeed."""
    rounds = 0
    while time.monotonic() < until:
        done = lab.in_pod(name, str(program()), workload, "10.80.0.3", "9000", "3")
        assert done.returncode == 0, f"{name} {workload}: {done.stderr}"
        rounds += 1
    return rounds


def resolve(lab: LabCli, name: str, until: float) -> int:
    rounds = 0
    while time.monotonic() < until:
        asked = ["dig", "+tries=1", "+time=5", "@10.80.0.2", "dns-version.cluster.local", "TXT", "+short"]
        done = lab.in_pod(name, *asked, *(["+tcp"] if rounds % 2 else []))
        assert '"1.1.0"' in done.stdout, f"{name}: {done.stdout}{done.stderr}"
        rounds += 1
    return rounds


def disturb(lab: LabCli, until: float) -> int:
    """Kill, block and reload the other service, one after the other."""
    rounds = 0
    while time.monotonic() < until:
        match rounds % 4:
            case 0:
                if pid := worker(lab, "eval_service.py")["pid"]:
                    os.kill(pid, signal.SIGKILL)
            case 1:
                lab.in_pod("blue", sys.executable, "-I", CLIENTS, "run", "import time; time.sleep(3)")
            case 2:
                lab.in_pod("blue", sys.executable, "-I", CLIENTS, "run", "import os; os._exit(1)")
            case 3:
                (lab.folder / "eval_service.py").touch()
        rounds += 1
        time.sleep(3)
    return rounds


def used(lab: LabCli) -> dict[str, tuple[int, int]]:
    """Return resident bytes and open files of the daemon, the built-in services and the bench's worker."""
    node, built_in, *_ = lab.pids()
    pids = {"node": node, "built-in": built_in, "worker": worker(lab, "bench")["pid"]}
    return {name: (resident(pid), len(os.listdir(f"/proc/{pid}/fd"))) for name, pid in pids.items()}


def run_all(lab: LabCli, seconds: float) -> None:
    until = time.monotonic() + seconds
    with ThreadPoolExecutor(7) as pool:
        jobs = [pool.submit(load, lab, "blue", w, until) for w in ("crr", "up")]
        jobs += [pool.submit(load, lab, "green", w, until) for w in ("crr", "down")]
        jobs += [pool.submit(resolve, lab, name, until) for name in ("blue", "green")]
        jobs.append(pool.submit(disturb, lab, until))
        for job in jobs:
            assert job.result() > 0


@pytest.mark.timeout(SECONDS * 2 + 120)
def test_no_loss_no_leftover_connections_no_memory_growth(lab: LabCli, figure: Callable[[str], None]):
    run_all(lab, WARM_UP_S)
    time.sleep(40)  # memory is returned some time after connections have closed
    before = used(lab)
    run_all(lab, SECONDS)
    time.sleep(40)
    after = used(lab)
    events = worker(lab, "eval_service.py")["events"]
    figure(f"after {SECONDS} s: {before} became {after} (bytes, files); the other service: {events}")
    for name, (size, files) in after.items():
        assert size <= before[name][0] * (1 + GROWTH)
        assert files <= before[name][1]
    assert lab.json("conns") == [], "all connections have ended"
    lost = {name: count for name, count in lab.json("drops")["plane"].items() if count}
    assert set(lost) <= MAY_DROP, lost
    assert "Traceback" not in lab.log()


def test_the_load_client_can_be_compiled():
    done = subprocess.run([program()], capture_output=True, check=False)
    assert b"load COMMAND ADDRESS PORT SECONDS" in done.stderr
