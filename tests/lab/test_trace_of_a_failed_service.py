"""`juneau trace` names a third-party service that cannot start again after a crash."""

from __future__ import annotations

import json
import os
import signal

import pytest

from tests.lab.labcli import TWO_VPCS, LabCli, pod
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]

SERVICE = """
from pathlib import Path
from juneau.services import VirtualService

class Note(VirtualService):
    tcp_ports = (80,)

    async def start(self):
        if Path(__file__).with_name("broken").exists():
            raise RuntimeError("the database refuses the password")

    async def handle_tcp(self, reader, writer):
        pass
"""


def test_the_trace_has_the_cause_until_the_service_runs_again(tmp_path):
    lab, folder = LabCli(tmp_path), tmp_path / "note"
    folder.mkdir()
    (folder / "note.py").write_text(SERVICE)

    def cause():
        done = lab.run("trace", "--from=client", "--to=note.juneau.cluster.local:80", "-o", "json")
        return json.loads(done.stdout)["cause"]

    lab.up(TWO_VPCS + pod("client", "blue"), "--service", f"{folder}/note.py:Note")
    try:
        assert cause() == ""
        (folder / "broken").touch()
        os.kill(wait_until(lambda: lab.status()["workers"][0]["pid"]), signal.SIGKILL)
        wait_until(lambda: "start note: the database refuses the password" in cause())
        assert cause().startswith("service note does not answer on node")
        (folder / "broken").unlink()
        wait_until(lambda: not cause())
    finally:
        lab.run("lab", "down")
