"""Ordinary files stand for cgroups. tests/lab/test_cgroup_v2.py uses the kernel's."""

import asyncio
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from juneau.supervision import cgroup
from tests.timing.waiting import until

MIB = 1 << 20


@pytest.fixture
def group(tmp_path, monkeypatch):
    monkeypatch.setattr(cgroup, "_ROOT", tmp_path)
    monkeypatch.setattr(cgroup, "_PROC", tmp_path)
    for name in ("self", "1", "7", "session"):
        (tmp_path / name).mkdir()
    (tmp_path / "self/cgroup").write_text("0::/session\n")
    (tmp_path / "1/cgroup").write_text("0::/init.scope\n")
    (tmp_path / "session/cgroup.controllers").write_text("cpu memory\n")
    return tmp_path / "session"


def test_a_worker_is_the_preferred_oom_victim_only_if_it_dies_alone(group):
    setting, score = group / "memory.oom.group", group.parent / "7/oom_score_adj"
    setting.mkdir()
    cgroup.ControlGroup("worker").add(7)
    assert not score.exists()
    setting.rmdir()
    setting.write_text("1\n")
    cgroup.ControlGroup("worker").add(7)
    assert (setting.read_text(), score.read_text()) == ("0", "500")


def test_a_group_of_systemd_is_left_alone_with_one_warning(group, caplog):
    for name in ("first", "second"):
        cgroup.ControlGroup(name).create(1 << 20)
    assert [each.name for each in group.iterdir()] == ["cgroup.controllers"]
    assert caplog.text.count(f"workers get no memory cgroup: {group} is not the cgroup of a container") == 1


@pytest.mark.parametrize(("mounted", "visible"), [("/", "pod/container"), ("/pod/container", "")])
def test_a_group_of_v1_is_found_on_a_host_and_in_a_container(group, tmp_path, mounted, visible):
    (tmp_path / "self/cgroup").write_text("4:memory:/pod/container\n")
    (tmp_path / "self/mountinfo").write_text(
        f"40 36 0:36 {mounted} {tmp_path}/memory rw - cgroup cgroup rw\n"
    )
    limit = tmp_path / "memory" / visible / "worker/memory.limit_in_bytes"
    limit.parent.mkdir(parents=True)
    limit.touch()
    cgroup.ControlGroup("worker").create(1 << 20)
    assert limit.read_text() == str(1 << 20)


@pytest.fixture
def limited(group, tmp_path, monkeypatch):
    """A worker's group of cgroup v2 with a limit of 64 MiB, and its directory. Its processes are real."""
    (tmp_path / "1/cgroup").write_text("0::/session\n")
    directory = group / "worker"
    directory.mkdir()
    for name in ("memory.high", "memory.max", "cpu.weight", "cgroup.procs"):
        (directory / name).touch()
    made = cgroup.ControlGroup("worker")
    made.create(64 * MIB)
    monkeypatch.setattr(cgroup, "_PROC", Path("/proc"))
    monkeypatch.setattr(cgroup, "_MEMORY_CHECK_S", 0.001)
    return made, directory


def set_usage(directory, **mib):
    (directory / "memory.stat").write_text("".join(f"{name} {size * MIB}\n" for name, size in mib.items()))
    (directory / "memory.current").write_text(str(sum(mib.values()) * MIB))


@contextmanager
def process_with(mib):
    code = f"kept = b'x' * {mib * MIB}; print(flush=True); input()"
    with subprocess.Popen([sys.executable, "-S", "-c", code], stdin=-1, stdout=-1) as process:
        process.stdout.readline()
        yield process
        process.kill()


def test_on_v2_the_kernel_throttles_at_the_limit_and_kills_only_above_it(limited):
    _, directory = limited
    limits = [int((directory / name).read_text()) for name in ("memory.high", "memory.max")]
    assert limits == [64 * MIB, 96 * MIB]


@pytest.mark.parametrize(
    ("usage", "is_out"),
    [
        ({"anon": 60}, False),
        ({"anon": 65}, False),  # the kernel may still swap this out
        ({"anon": 66}, True),
        ({"anon": 10, "shmem": 56}, True),
        ({"anon": 60, "active_file": 4, "inactive_file": 4, "slab_reclaimable": 4}, False),
        ({"anon": 66, "inactive_file": 4}, True),
    ],
)
def test_caches_do_not_put_a_group_out_of_memory(limited, usage, is_out):
    _, directory = limited
    set_usage(directory, **usage)
    assert cgroup._is_out_of_memory(directory) == is_out


async def test_the_daemon_kills_only_the_largest_process(limited, caplog, monkeypatch):
    group, directory = limited
    wait_for_exit = cgroup.readable

    async def free_memory_at_exit(pidfd):
        await wait_for_exit(pidfd)
        set_usage(directory, anon=10)

    monkeypatch.setattr(cgroup, "readable", free_memory_at_exit)
    with process_with(0) as small, process_with(20) as large, process_with(0) as gone:
        gone.kill()
        gone.wait()
        (directory / "cgroup.procs").write_text(f"0\n{small.pid}\n{large.pid}\n{gone.pid}\n")

        # Its first checks fail, because memory.current does not exist yet.
        enforcement = asyncio.create_task(group.enforce_memory_limit("shop"))
        await asyncio.sleep(0.01)
        assert not group.has_oom_killed

        set_usage(directory, anon=70)
        await until(large.poll)
        await asyncio.sleep(0.01)
        enforcement.cancel()
        await asyncio.wait([enforcement])

        assert (large.returncode, small.poll(), group.has_oom_killed) == (-signal.SIGKILL, None, True)
    assert caplog.text.count("worker shop is out of memory: killed its largest process") == 1


async def test_without_a_group_of_v2_nothing_is_watched():
    async with asyncio.timeout(60):
        assert await cgroup.ControlGroup("worker").enforce_memory_limit("shop") is None
