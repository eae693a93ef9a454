"""A network namespace with `juneau0` and a default route, for tests that ask the kernel for routes."""

import secrets
import subprocess

import pytest

from juneau.lab.network import namespaces
from juneau.node.networking import host_link
from juneau.node.networking.netns import run_inside


def shell(node, script):
    return subprocess.check_output(["nsenter", f"--net={node}", "sh", "-ec", script], text=True)


@pytest.fixture
def node():
    name = f"jtest.{secrets.token_hex(4)}.node"
    namespaces.create(name)
    path = namespaces.path(name)
    shell(path, "ip link add eth0 up type bridge; ip address add 192.0.2.1/24 dev eth0")
    shell(path, "ip route add default via 192.0.2.254; echo 1 >/proc/sys/net/ipv4/ip_forward")
    run_inside(path, lambda: host_link.connect("jhtest", None, 1450))
    yield path
    namespaces.remove(name)
