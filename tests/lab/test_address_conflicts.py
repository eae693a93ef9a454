"""Pods and services of a Subnet never get the same address."""

from __future__ import annotations

import pytest

from tests.lab.labcli import TWO_VPCS, LabCli, pod

pytestmark = pytest.mark.root

SERVICE = """
from juneau.services import VirtualService


class Fourth(VirtualService):
    offset, tcp_ports = 4, (7,)

    async def handle_tcp(self, reader, writer):
        writer.write(b"from .4")
"""
CLIENT = "import socket; print(socket.create_connection(('10.80.0.4', 7), 60).recv(99).decode())"


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory):
    lab = LabCli(tmp_path_factory.mktemp("shared"))
    pods = pod("first", "blue") + pod("old", "green", "10.80.0.30") + pod("neighbour", "green")
    lab.up(TWO_VPCS + pods, "--service", f"{lab.write(SERVICE, 'fourth.py')}:Fourth")
    yield lab
    lab.run("lab", "down")
    assert lab.leftovers() == []


def test_a_service_at_offset_4_does_not_collide_with_the_first_pod(shared: LabCli):
    status = shared.status()
    assert [row["ip"] for row in status["pods"] if row["name"] == "first"] == ["10.80.0.5"]
    assert not [row["error"] for row in status["services"] if row["error"]]
    done = shared.in_pod("first", "python3", "-c", CLIENT)
    assert (done.returncode, done.stdout) == (0, "from .4\n"), done.stderr


def test_a_pod_cannot_request_the_address_of_a_service(lab: LabCli):
    service = lab.write(SERVICE, "fourth.py")
    manifest = lab.write(TWO_VPCS + pod("first", "blue", "10.80.0.4"))
    done = lab.run("lab", "up", "-f", manifest, "--detach", "--service", f"{service}:Fourth")
    assert done.returncode == 2
    assert "10.80.0.4: reserved in Subnet blue for service fourth" in done.stderr


def test_a_new_pod_at_a_used_address_is_reached_at_once(shared: LabCli):
    """The ARP caches of its neighbours still have the MAC of the old one."""
    ping = "ping", "-c1", "-W60", "10.80.0.30"
    assert shared.in_pod("neighbour", *ping).returncode == 0
    assert shared.run("delete", "pod", "old").returncode == 0
    assert shared.run("apply", "-f", shared.write(pod("second", "green", "10.80.0.30"))).returncode == 0
    assert shared.run("wait", "pod", "second").returncode == 0
    assert shared.in_pod("neighbour", *ping).returncode == 0
