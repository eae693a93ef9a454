"""The mounts of a lab's Pod."""

import json
import shutil
import subprocess
import sys

import pytest

from juneau.node.networking import exec_in_pod


@pytest.mark.root(bpf=False)
@pytest.mark.parametrize(("read_only", "access"), [(False, "rw"), (True, "ro")])
def test_a_program_in_a_volume_runs_although_its_source_is_mounted_noexec(tmp_path, read_only, access):
    """Debian and Ubuntu mount /run like this."""
    run, tools = tmp_path / "run", tmp_path / "tools"
    run.mkdir()
    tools.mkdir()
    prepare = f'mount -t tmpfs -o nosuid,nodev,noexec run {run}; cp {shutil.which("cat")} {run}; exec "$@"'
    volumes = json.dumps([[str(run), str(tools), read_only]])
    enter = [sys.executable, "-IS", exec_in_pod.__file__, "/proc/self/ns/net", "", "pod", "", volumes]

    command = [
        "unshare",
        "--mount",
        "--net",
        "sh",
        "-ec",
        prepare,
        "-",
        *enter,
        tools / "cat",
        "/proc/mounts",
    ]
    mounts = [line.split() for line in subprocess.check_output(command, text=True).splitlines()]

    flags = {mount[1]: mount[3].split(",") for mount in mounts}
    assert {access, "nosuid", "nodev"} <= set(flags[str(tools)])
    assert "noexec" in flags[str(run)]
