"""The source map lists the functions between a Service and its DNS answer, each with its process."""

from __future__ import annotations

import os
import re
import signal
from pathlib import Path

import pytest

from tests.docs.doc_blocks import ROOT
from tests.lab.labcli import TWO_VPCS, pod
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.interpreted]

SERVICE = """---
apiVersion: v1
kind: Service
metadata: {name: web, annotations: {juneau.loutres.me/vpc: blue}}
spec: {clusterIP: 10.96.0.7, ports: [{port: 80}]}
"""
DIG = ("dig", "+short", "@10.80.0.2", "web.default.svc.cluster.local")


def documented() -> list[tuple[str, str]]:
    """Return the process and the function of each step."""
    page = (ROOT / "docs/design/source-map.md").read_text()
    rows = re.findall(r"^\| \d+ \| ([\w ]+) \| `([\w.]+)`", page, re.MULTILINE)
    return [(process, f"juneau.{function}") for process, function in rows]


def test_each_step_runs_in_its_process_and_in_order(lab):
    steps, record = documented(), Path(lab.write("", "calls"))
    lab.env |= {
        "PYTHONPATH": str(Path(__file__).with_name("call_recorder")),
        "RECORDED_FUNCTIONS": " ".join(function for _, function in steps),
        "RECORDED_CALLS": str(record),
    }
    status = lab.up(pod("first", "default"))
    processes = {
        status["pid"]: "control plane",
        status["nodePid"]: "daemon",
        status["servicesPid"]: "services",
    }
    for pid in processes:
        os.kill(pid, signal.SIGRTMIN)
    wait_until(lambda: record.read_text().count("recording") == len(processes))

    apply = lab.start("apply", "-f", lab.write(TWO_VPCS + SERVICE + pod("client", "blue"), "web.yaml"))
    output = apply.communicate()
    assert apply.returncode == 0, output
    wait_until(lambda: lab.run("lab", "exec", "client", "--", *DIG).stdout == "10.96.0.7\n")

    processes[apply.pid] = "command"
    lines = map(str.split, record.read_text().splitlines())
    calls = [(processes.get(int(pid)), function) for pid, function in lines]
    assert {process for process, _ in steps} == set(processes.values())
    later = iter(calls)
    for step in steps:
        assert step in later, "it is not called after the steps before it"
    assert {process for process, function in calls if ".dns." in function} == {"services"}
