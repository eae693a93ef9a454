"""The source map lists the functions that start a Pod, in the order of their calls."""

from __future__ import annotations

import os
import pkgutil
import re
import signal
from pathlib import Path

import pytest

from tests.docs.doc_blocks import ROOT
from tests.lab.labcli import TWO_VPCS, pod
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.interpreted]

SECTION = (
    (ROOT / "docs/design/source-map.md")
    .read_text()
    .partition("## The start of a Pod")[2]
    .partition("\n## ")[0]
)
STEPS = re.findall(r"^\d+\. `([\w.]+)`(\\\*)?", SECTION, re.MULTILINE)
"""The function of each step, and its asterisk if only a cluster calls it."""


def test_each_function_exists():
    assert STEPS
    for function, _ in STEPS:
        assert callable(pkgutil.resolve_name(f"juneau.{function}"))


@pytest.mark.root
def test_a_lab_calls_its_steps_in_order(lab):
    lab_steps = [f"juneau.{function}" for function, asterisk in STEPS if not asterisk]
    record = Path(lab.write("", "calls"))
    lab.env |= {
        "PYTHONPATH": str(Path(__file__).with_name("call_recorder")),
        "RECORDED_FUNCTIONS": " ".join(lab_steps),
        "RECORDED_CALLS": str(record),
    }

    # Record the control plane and the daemon only once the Subnets exist, because those use IPAM too.
    status = lab.up(TWO_VPCS)
    pids = (status["pid"], status["nodePid"])
    for pid in pids:
        os.kill(pid, signal.SIGRTMIN)
    wait_until(lambda: record.read_text().count("recording") == len(pids))

    applied = lab.run("apply", "-f", lab.write(pod("client", "blue"), "client.yaml"))
    assert applied.returncode == 0, applied.stderr
    wait_until(lambda: lab_steps[-1] in record.read_text())

    # Each search consumes the iterator up to its match, so the next step must come later.
    calls = map(str.split, record.read_text().splitlines())
    remaining = (function for pid, function in calls if int(pid) in pids)
    for step in lab_steps:
        assert step in remaining, "it is not called after the steps before it"
