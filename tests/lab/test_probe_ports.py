"""The node itself connects to Pods of VPCs at their probe ports, as the kubelet does."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab.labcli import TWO_VPCS, LabCli
from tests.lab.probe_lab import ADDRESS, CALL, SERVE, SLEEP, call
from tests.manifests.manifest_text import pod
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root


def probed(vpc: str, ports: str, *serves: int) -> str:
    """Return a Pod of a VPC that serves at `serves`, with `ports` as the webhook writes them."""
    containers = [
        {
            "name": f"port{port}",
            "image": "none",
            "command": ["python3", "-c", SERVE, str(port), f"{vpc}:{port}"],
        }
        for port in serves
    ]
    text = pod(f"{vpc}-server", vpc, ADDRESS, json.dumps({"containers": containers}))
    return text.replace("annotations: {", f"annotations: {{juneau.loutres.me/probe-ports: '{ports}', ", 1)


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LabCli]:
    lab = LabCli(tmp_path_factory.mktemp("shared"))
    client = json.dumps({"containers": [{"name": "main", "image": "none", "command": SLEEP}]})
    kubelet = json.dumps({"hostNetwork": True} | json.loads(client))
    pods = [
        probed("blue", "20020=8080,20021=9090", 8080, 9090),
        probed("green", "20030=8080", 8080),
        pod("kubelet", spec=kubelet),
        pod("client", spec=client),
    ]
    lab.up("---\n".join([TWO_VPCS, *pods]))
    for port in ("20020", "20021", "20030"):  # each server takes its own time to start
        wait_until(
            lambda port=port: not lab.in_pod("kubelet", "python3", "-c", CALL, ADDRESS, port).returncode
        )
    yield lab
    lab.ok("lab", "down")
    assert lab.leftovers() == []


def test_a_probe_port_maps_to_one_port_of_one_pod(shared: LabCli):
    """The Pod sees its gateway as the client."""
    assert call(shared, "kubelet", ADDRESS, 20020) == "blue:8080 10.80.0.1 4"
    assert call(shared, "kubelet", ADDRESS, 20021) == "blue:9090 10.80.0.1 4"
    assert call(shared, "kubelet", ADDRESS, 20030) == "green:8080 10.80.0.1 4"


def test_the_node_daemon_is_not_needed(shared: LabCli):
    """The lab would start another one at once, so it has to wait."""
    status = shared.status()
    os.kill(status["pid"], signal.SIGSTOP)
    try:
        os.kill(status["nodePid"], signal.SIGTERM)
        wait_until(lambda: Path(f"/proc/{status['nodePid']}/stat").read_text().split()[2] == "Z")
        enter = ("ip", "netns", "exec", f"juneau.{shared.env['JUNEAU_LAB']}.node")
        command = [*enter, "python3", "-c", CALL, ADDRESS, "20030"]
        assert subprocess.check_output(command, text=True, timeout=60) == "green:8080 10.80.0.1 4\n"
    finally:
        os.kill(status["pid"], signal.SIGCONT)
    wait_until(lambda: shared.status()["nodePid"] != status["nodePid"])


def test_only_the_node_itself_can_use_probe_ports(shared: LabCli):
    for client in ("client", "green-server"):
        assert "blue" not in call(shared, client, ADDRESS, 20020)


def test_a_pod_cannot_open_connections_to_the_node(shared: LabCli):
    """From the port at which it is probed; its gateway address represents the node."""
    code = (
        "import socket; s = socket.socket(); s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1);"
        "s.bind(('', 8081)); s.settimeout(30); s.connect(('10.80.0.1', 10250))"
    )
    done = shared.in_pod("blue-server", "python3", "-c", code)
    assert "ConnectionRefusedError" in done.stderr
