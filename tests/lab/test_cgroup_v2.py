"""Containers on the kernel's cgroup v2. Where a machine has v1, `make test-kernels` runs these tests."""

import json
import os
import secrets
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from e2e.cluster import cgroups, cleanup
from tests.lab.labcli import TWO_VPCS, LabCli, pod
from tests.lab.workers_lab import SERVICES, begin, run
from tests.timing.waiting import wait_until, wait_until_gone

ROOT, CHECKOUT = Path("/sys/fs/cgroup"), Path(__file__).parents[2]
pytestmark = [
    pytest.mark.root,
    pytest.mark.slow,
    pytest.mark.skipif(not (ROOT / "cgroup.controllers").exists(), reason="no cgroup v2"),
]

_ALLOCATE = """
import mmap
kept = []
while True: kept.append(mmap.mmap(-1, 1 << 20, mmap.MAP_SHARED | mmap.MAP_POPULATE))
"""  # RLIMIT_DATA does not count shared memory
_NEW_WORKER = "from juneau.supervision.cgroup import ControlGroup; ControlGroup('%s').create(1 << 26)"


@pytest.fixture
def group(tmp_path):
    """As the kubelet configures that of a container."""
    name = f"juneau{secrets.token_hex(4)}"
    [made] = cgroups.make(f"{name}-container")
    (made / "memory.oom.group").write_text("1")
    yield made
    cleanup.remove(tmp_path / name, [ROOT])


def in_container(group, code):
    """Run Python below pid 1, in the root of a cgroup namespace."""
    join = f'echo 0 >{group}/cgroup.procs; exec unshare --cgroup "$@"'
    mount = f'umount {ROOT}; mount -t cgroup2 none {ROOT}; "$@"; exit'
    command = [
        "unshare",
        "--pid",
        "--kill-child",
        "--mount-proc",
        "sh",
        "-ec",
        join,
        "-",
        "sh",
        "-ec",
        mount,
        "-",
    ]
    env = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    subprocess.run([*command, sys.executable, "-c", code], env=env, check=True)


def ooms(group):
    return int(dict(map(str.split, (group / "memory.events.local").read_text().splitlines()))["oom"])


def exhaust_memory(folder):
    lab = LabCli(Path(folder))
    lab.up(TWO_VPCS + pod("blue1", "blue"), *SERVICES[:2])

    try:
        [own] = ROOT.glob("jw*")
        assert int((own / "memory.high").read_text()) == 1 << 30
        daemon, built_in, _ = lab.pids()
        for limited, setting in ((own, "memory.high"), (ROOT, "memory.max")):
            print(f"at the limit of {limited}", flush=True)
            victim = Path("/proc", (own / "cgroup.procs").read_text().strip())
            limit = int((limited / "memory.current").read_text()) + (32 << 20)
            (limited / setting).write_text(str(limit))
            begin(lab, _ALLOCATE)
            wait_until_gone(victim.exists)
            (ROOT / "memory.max").write_text("max")
            assert bool(ooms(ROOT)) == (limited == ROOT)
            wait_until(lambda: lab.log().count("its services run again") == 1 + bool(ooms(ROOT)))
        assert run(lab, "result = 'works'") == "works"
        assert lab.pids()[:2] == [daemon, built_in]
    finally:
        lab.run("lab", "down")


def test_a_worker_dies_alone_at_its_own_limit_and_at_that_of_the_container(group, tmp_path):
    if "nsdelegate" in Path("/proc/mounts").read_text():
        pytest.skip("a container cannot change its own limit")
    in_container(group, f"from {__name__} import exhaust_memory; exhaust_memory({str(tmp_path)!r})")
    assert "oom_kill 1\n" in (group / "memory.events").read_text()  # the daemon has killed the first
    assert not list(group.glob("jw*"))


def test_the_test_cluster_gets_its_controllers_in_a_container(group):
    in_container(group, "from e2e.cluster import cgroups; cgroups.make('a'); cgroups.make('b')")
    for name in "ab":
        assert (group / name / "cgroup.controllers").read_text() == (group / "cgroup.controllers").read_text()
        assert (group / name / "cgroup.type").read_text() == "domain\n"


@pytest.mark.skipif(not shutil.which("runc"), reason="no runc")
def test_exec_still_enters_the_container_and_a_second_daemon_finds_its_group(group, tmp_path):
    """A privileged container has no cgroup namespace."""
    shown = filter(
        os.path.exists, ("/usr", "/lib", "/lib64", "/sys", str(CHECKOUT), sys.prefix, sys.base_prefix)
    )
    mounts = [{"destination": each, "source": each, "options": ["rbind"]} for each in shown]
    spec = {
        "ociVersion": "1.0.2",
        "root": {"path": "root"},
        "process": {"args": ["sleep", "600"], "cwd": str(CHECKOUT), "env": ["PATH=/usr/bin"]},
        "mounts": [*mounts, {"destination": "/proc", "type": "proc", "source": "proc"}],
        "linux": {"cgroupsPath": f"/{group.name}", "namespaces": [{"type": "pid"}, {"type": "mount"}]},
    }
    (tmp_path / "root").mkdir()
    (tmp_path / "config.json").write_text(json.dumps(spec))
    runc = ["runc", f"--root={tmp_path}/state"]
    subprocess.run([*runc, "run", "--detach", f"--bundle={tmp_path}", "node"], check=True)
    for name in ("first", "second"):
        subprocess.run([*runc, "exec", "node", sys.executable, "-c", _NEW_WORKER % name], check=True)
        assert [int((group / name / each).read_text()) for each in ("memory.high", "cpu.weight")] == [
            1 << 26,
            100,
        ]
    subprocess.run([*runc, "delete", "--force", "node"], check=True)
    assert not group.exists()
