"""Each client command in a new interpreter. Elsewhere they start with their modules imported already."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from tests.lab.labcli import TWO_VPCS, LabCli, pod

pytestmark = pytest.mark.root

COMMANDS = {
    "lab up -f {lab} --service {handlers}:Handlers --detach": "take it down: juneau lab down",
    "lab status": "default/a",
    "lab logs": "node lab runs",
    "apply -f {more}": "pod/b created",
    "wait pod b": "pod/b",
    "get pods -o yaml": "name: b",
    "describe vpc blue": "blue",
    "audit": "",
    "services": "10.80.0.3",
    "dns query kubernetes.default.svc.cluster.local --pod a": "for 10.80.0.10 in Subnet blue",
    "dns cache": "",
    "trace --from a --to 10.80.0.11": "",
    "flows": "",
    "tasks": "",
    "conns": "",
    "drops": "",
    "denials": "",
    "capture --duration 0.01 -w {folder}/a.pcapng": "",
    "delete pod b": "pod/b deleted",
    "lab down": "removed lab",
}
"""In this order, and a part of what each prints."""


def test_each_command_imports_what_it_needs(lab: LabCli):
    files = {
        "lab": lab.write(TWO_VPCS + pod("a", "blue", "10.80.0.10")),
        "handlers": Path(__file__).with_name("handlers.py"),
        "more": lab.write(pod("b", "blue", "10.80.0.11"), "more.yaml"),
    }
    for command, printed in COMMANDS.items():
        done = lab.run_cold(*command.format(folder=lab.folder, **files).split())
        assert done.returncode == 0, done
        assert printed in done.stdout, done


@pytest.mark.parametrize(
    ("command", "stdin", "status"),
    [("explain vpc.spec", "", 0), ("lab status", "", 1), ("validate -f -", "kind: Nothing", 2)],
)
def test_a_forked_command_has_the_same_result(lab: LabCli, command: str, stdin: str, status: int):
    forked, cold = (run(*command.split(), input=stdin) for run in (lab.run, lab.run_cold))
    assert (forked.returncode, forked.stdout, forked.stderr) == (status, cold.stdout, cold.stderr)
    assert cold.returncode == status


def test_a_forked_command_is_killed_at_its_timeout(lab: LabCli):
    never_written = lab.folder / "fifo.yaml"
    os.mkfifo(never_written)
    with pytest.raises(subprocess.TimeoutExpired):
        lab.run("validate", "-f", str(never_written), timeout=0.1)
