"""Pods and services of a Subnet never get the same address."""

from __future__ import annotations

import pytest
from labcli import TWO_VPCS, LabCli, pod

pytestmark = pytest.mark.root

SERVICE = """
from juneau.services import VirtualService


class Fourth(VirtualService):
    offset, tcp_ports = 4, (7,)

    async def handle_tcp(self, reader, writer):
        writer.write(b"from .4")
"""
CLIENT = "import socket; print(socket.create_connection(('10.80.0.4', 7), 60).recv(99).decode())"


def test_a_service_at_offset_4_does_not_collide_with_the_first_pod(lab: LabCli):
    service = lab.write(SERVICE, "fourth.py")
    status = lab.up(TWO_VPCS + pod("first", "blue"), "--service", f"{service}:Fourth")
    assert [row["ip"] for row in status["pods"]] == ["10.80.0.5"]
    assert not [row["error"] for row in status["services"] if row["error"]]
    done = lab.in_pod("first", "python3", "-c", CLIENT)
    assert (done.returncode, done.stdout) == (0, "from .4\n"), done.stderr


def test_a_pod_cannot_request_the_address_of_a_service(lab: LabCli):
    service = lab.write(SERVICE, "fourth.py")
    manifest = lab.write(TWO_VPCS + pod("first", "blue", "10.80.0.4"))
    done = lab.run("lab", "up", "-f", manifest, "--detach", "--service", f"{service}:Fourth")
    assert done.returncode == 2
    assert "10.80.0.4: reserved in Subnet blue for service fourth" in done.stderr


def test_a_new_pod_at_a_used_address_is_reached_at_once(lab: LabCli):
    """The ARP caches of its neighbours still have the MAC of the old one."""
    lab.up(TWO_VPCS + pod("first", "blue", "10.80.0.30") + pod("neighbour", "blue"))
    ping = "ping", "-c1", "-W60", "10.80.0.30"
    assert lab.in_pod("neighbour", *ping).returncode == 0
    assert lab.run("delete", "pod", "first").returncode == 0
    assert lab.run("apply", "-f", lab.write(pod("second", "blue", "10.80.0.30"))).returncode == 0
    assert lab.run("wait", "pod", "second").returncode == 0
    assert lab.in_pod("neighbour", *ping).returncode == 0
