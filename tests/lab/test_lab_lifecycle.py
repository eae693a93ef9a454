"""A lab removes everything that it made, however it ends."""

from __future__ import annotations

import json
import os
import resource
import secrets
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from juneau.lab.network import namespaces
from tests.lab.labcli import TWO_VPCS, LabCli, pod
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root

# `setsid` puts a child into another session, so that only its network namespace tells that it is the Pod's.
STRAY = ["sh", "-c", "setsid sleep 987654 & sleep 987655"]
SLEEPS = {"name": "first", "image": "none", "command": ["sleep", "987657"]}
NEVER_STARTS = pod("slow", "blue").replace(
    '"containers"', f'"initContainers": {json.dumps([SLEEPS])}, "containers"'
)
PODS = TWO_VPCS + pod("a", "blue", "10.80.0.10", STRAY) + pod("b", "green", "10.80.0.10")


def processes_of(lab: LabCli) -> list[int]:
    return namespaces.processes(namespaces.names(f"juneau.{lab.settings.name}."))


def alive(pid: int) -> bool:
    """Return whether the process runs. A zombie does not: init may reap it later."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError:
        return False


def test_kill_9_then_down_leaves_nothing(lab: LabCli):
    status = lab.up(PODS)
    wait_until(lambda: len(processes_of(lab)) >= 3)
    inside = processes_of(lab)
    os.kill(status["pid"], signal.SIGKILL)
    wait_until(lambda: not lab.state.busy)
    assert lab.leftovers(), "a killed lab leaves things behind"
    wait_until(lambda: not alive(status["servicesPid"]))
    wait_until(lambda: f"interface {status['tap']}" not in lab.leftovers())  # it goes with that process

    late = lab.run("lab", "status")
    assert late.returncode == 1
    assert "died without cleaning up (clean up: juneau lab down" in late.stderr

    removed = lab.json("lab", "down")["removed"]
    assert lab.leftovers() == []
    assert not [pid for pid in inside if alive(pid)]
    kinds = {what.split()[0] for what in removed}
    assert {"veth", "network", "pin"} <= kinds, removed


def sleeping(seconds: int) -> list[int]:
    """Return the ids of the processes `sleep SECONDS`."""
    wanted = f"sleep\0{seconds}\0".encode()
    return [int(path.parent.name) for path in Path("/proc").glob("[0-9]*/cmdline") if read(path) == wanted]


def read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError:  # the process has ended
        return b""


@pytest.fixture
def escaped() -> Iterator[int]:
    """A number for `sleep`, whose processes end with the test."""
    seconds = secrets.randbelow(10**8) + 10**8
    yield seconds
    for pid in sleeping(seconds):
        os.kill(pid, signal.SIGKILL)


@pytest.mark.parametrize("end", ["down", "kill -9, down", "delete"])
def test_daemons_that_left_their_pods_network_end_with_it(lab: LabCli, escaped: int, end: str):
    daemon = f"unshare -n setsid sleep {escaped} >/dev/null 2>&1 &"
    status = lab.up(TWO_VPCS + pod("a", "blue", command=["sh", "-c", f"{daemon} sleep 987654"]))
    assert lab.in_pod("a", "sh", "-c", daemon).returncode == 0
    wait_until(lambda: len(sleeping(escaped)) == 2)
    if end == "delete":
        lab.ok("delete", "pod", "a")
        wait_until(lambda: not sleeping(escaped))
        return
    if end != "down":
        os.kill(status["pid"], signal.SIGKILL)
        wait_until(lambda: not lab.state.busy)
    lab.ok("lab", "down")
    assert sleeping(escaped) == []


@pytest.mark.parametrize("verb", [["up"], ["run"]])
def test_more_signals_do_not_stop_the_tear_down(lab: LabCli, escaped: int, verb: list[str]):
    stubborn = f"trap '' TERM INT; unshare -n setsid sleep {escaped} & while :; do sleep 1; done"
    command = ["--", "sh", "-c", "trap '' TERM INT; while :; do sleep 1; done"] if verb == ["run"] else []
    path = lab.write(TWO_VPCS + pod("a", "blue", command=["sh", "-c", stubborn]))
    process = lab.start("lab", *verb, "-f", path, *command)
    wait_until(lambda: sleeping(escaped))
    while process.poll() is None:
        process.send_signal(signal.SIGINT)
        time.sleep(0.05)
    process.communicate(timeout=60)
    assert lab.leftovers() == []
    assert sleeping(escaped) == []


def test_ctrl_c_ends_serve_while_its_handler_is_blocked(lab: LabCli):
    lab.write(
        "import time\nasync def handle(*_):\n  print('blocks', flush=True)\n  while True: time.sleep(1)",
        "h.py",
    )
    command = ["--tcp", "80", "--name", lab.settings.name, "--exec", "curl -s http://10.80.0.3"]
    process = lab.start("serve", f"{lab.folder}/h.py:handle", *command)
    assert process.stderr is not None
    assert any("blocks" in line for line in iter(process.stderr.readline, ""))
    process.send_signal(signal.SIGINT)
    process.communicate(timeout=60)
    assert lab.leftovers() == []


def test_ctrl_c_ends_a_lab_whose_event_loop_is_blocked(lab: LabCli):
    blocked = f"""
import time
from juneau.lab import run_in_process
from juneau.lab.lab import Lab
from juneau.lab.settings import lab_settings

async def main(lab):
    print("blocks", flush=True)
    while True:
        time.sleep(1)

run_in_process.run(Lab(lab_settings({lab.settings.name!r}), []), main)
"""
    command = [sys.executable, "-P", "-c", blocked]
    pipes: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, env=lab.env, **pipes) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "blocks\n"
        deadline = time.monotonic() + 60
        while process.poll() is None and time.monotonic() < deadline:
            process.send_signal(signal.SIGINT)
            time.sleep(0.3)
        process.kill()
        assert "the event loop is blocked" in process.communicate(timeout=60)[1]
    assert lab.leftovers() == []


def test_kill_9_then_up_cleans_up_first(lab: LabCli):
    os.kill(lab.up(PODS)["pid"], signal.SIGKILL)
    wait_until(lambda: not lab.state.busy)
    process = lab.start("lab", "up", "-f", lab.write(PODS))
    assert process.stderr is not None
    assert process.stderr.readline().startswith(f"WARNING: lab {lab.settings.name} (pid ")
    assert "loading the packet plane" in process.stderr.readline()
    process.send_signal(signal.SIGINT)
    process.communicate(timeout=60)
    assert lab.leftovers() == []


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_takes_a_foreground_lab_down(lab: LabCli, number: signal.Signals):
    process = lab.start("lab", "up", "-f", lab.write(PODS))
    assert process.stdout is not None
    for line in process.stdout:
        if line.startswith("take it down:"):
            break
    process.send_signal(number)
    process.communicate(timeout=60)
    assert process.returncode == 0
    assert lab.leftovers() == []


def test_a_lab_that_cannot_write_its_record_still_cleans_up(lab: LabCli):
    lab.up(PODS)
    resource.prlimit(lab.state.read().pid, resource.RLIMIT_FSIZE, (0, 0))  # stands for a full disk
    removed = lab.json("lab", "down")["removed"]
    assert [what.split()[0] for what in removed] == ["lab"], "the lab removed everything itself"
    assert lab.leftovers() == []


def test_a_signal_while_starting_leaves_nothing(lab: LabCli):
    process = lab.start("lab", "up", "-f", lab.write(PODS + NEVER_STARTS))
    assert process.stderr is not None
    assert "loading the packet plane" in process.stderr.readline()
    process.send_signal(signal.SIGINT)
    process.communicate(timeout=60)
    assert process.returncode == 128 + signal.SIGINT
    assert lab.leftovers() == []


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_a_detached_lab_ends_if_its_starter_is_killed_before_it_is_up(lab: LabCli, number: signal.Signals):
    """A starter that ends later leaves the lab up: test_cli_cold_start.py shows that."""
    process = lab.start("lab", "up", "-f", lab.write(TWO_VPCS + NEVER_STARTS), "--detach")
    assert process.stderr is not None
    for line in process.stderr:
        if "waiting for the init containers" in line:
            break
    assert lab.leftovers()
    process.send_signal(number)
    process.communicate(timeout=60)
    wait_until(lambda: not lab.state.busy)
    assert lab.leftovers() == []


def test_run_exits_with_the_commands_status(lab: LabCli):
    path = lab.write(PODS)
    done = lab.run("lab", "run", "-f", path, "--", "sh", "-c", "juneau lab exec a hostname; exit 5")
    assert (done.returncode, done.stdout) == (5, "a\n"), done.stderr
    assert lab.leftovers() == []
    assert lab.run("lab", "run", "-f", path, "--", "no-such-command").returncode == 127
    assert lab.leftovers() == []


def test_terminated_run_ends_its_command(lab: LabCli):
    process = lab.start("lab", "run", "-f", lab.write(PODS), "--", "sh", "-c", "echo $$; exec sleep 987656")
    assert process.stdout is not None
    pid = int(process.stdout.readline())
    process.send_signal(signal.SIGTERM)
    process.communicate(timeout=60)
    assert process.returncode == 128 + signal.SIGTERM
    assert not alive(pid)
    assert lab.leftovers() == []


BAD = {
    "unknown kind": "---\napiVersion: v1\nkind: Gateway\nmetadata: {name: x}\n",
    "overlap": "---\napiVersion: juneau.loutres.me/v1alpha1\nkind: Subnet\nmetadata: {name: x}\n"
    "spec: {vpc: blue, cidr: 10.80.0.128/25}\n",
    "a /30": "---\napiVersion: juneau.loutres.me/v1alpha1\nkind: Subnet\nmetadata: {name: x}\n"
    "spec: {vpc: blue, cidr: 10.81.0.0/30}\n",
    "no subnet": pod("x", "missing"),
    "address taken": pod("x", "blue", "10.80.0.10"),
}


VERBS = [(["up"], kind) for kind in BAD] + [(["up", "--detach"], "a /30"), (["run"], "a /30")]


@pytest.mark.parametrize(("verb", "kind"), VERBS)
def test_invalid_manifests_are_one_error_line_and_change_nothing(lab: LabCli, verb: list[str], kind: str):
    tail = ["--", "touch", str(lab.folder / "ran")] if verb == ["run"] else []
    done = lab.run("lab", *verb, "-f", lab.write(PODS + BAD[kind]), *tail)
    assert (done.returncode, done.stdout) == (2, "")
    (line,) = done.stderr.splitlines()
    assert line.startswith(f"error: {lab.folder}/lab.yaml:")
    assert " x: " in line.replace("default/x", "x")
    assert lab.leftovers() == []
    assert not (lab.folder / "ran").exists()


def test_down_and_exec_without_a_lab(lab: LabCli):
    assert lab.json("lab", "down") == {"lab": lab.settings.name, "removed": []}
    done = lab.run("lab", "exec", "a", "--", "true")
    assert done.returncode == 1
    assert done.stderr.startswith(f"error: lab {lab.settings.name!r} is not up (start it: juneau lab up")


def test_a_service_that_cannot_be_loaded_changes_nothing(lab: LabCli):
    done = lab.run("lab", "up", "-f", lab.write(PODS), "--service", "nowhere.py:X")
    assert (done.returncode, len(done.stderr.splitlines())) == (2, 1)
    assert lab.leftovers() == []
