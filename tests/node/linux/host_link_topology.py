"""Network namespaces for a node, its packet plane and a server, with fixtures that tests import."""

from __future__ import annotations

import secrets
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from types import SimpleNamespace

import pytest

from juneau.lab.network import namespaces
from juneau.model.cluster import ClusterView, Machine
from juneau.model.ids import Mac
from juneau.node.networking import host_link
from juneau.node.networking.host_network import HostNetwork
from juneau.node.networking.netns import run_inside
from juneau.node.networking.rule_keeper import RuleKeeper
from juneau.packetplane import PlaneSettings
from tests.timing.waiting import WAIT_TIMEOUT_S

LINK = "jhtest"
MTU = 1450
POOL = IPv4Network("10.9.0.0/24")
SERVER = ("192.0.2.2", 80)
NODE = "192.0.2.1"
PORT = 61234
IP_TRANSPARENT = 19


@dataclass
class HostLinkTopology:
    """A node between the packet plane, simulated by a kernel with two addresses, and another machine."""

    plane: Path
    node: Path
    machine: Path

    def connect(self) -> host_link.HostLink:
        return run_inside(self.plane, lambda: host_link.connect(LINK, self.node, MTU))

    def in_node(self, *command: str) -> str:
        return run(self.node, *command)

    @contextmanager
    def connection(self, source: str) -> Iterator[tuple[socket.socket, socket.socket, tuple[str, int]]]:
        """Connect from `source` to the other machine. Yields both ends, and the source that it sees."""
        listener = run_inside(self.machine, lambda: socket.create_server(SERVER))
        client = run_inside(
            self.plane, lambda: socket.create_connection(SERVER, WAIT_TIMEOUT_S, (source, PORT))
        )
        listener.settimeout(WAIT_TIMEOUT_S)
        server, seen = listener.accept()
        with listener, client, server:
            server.settimeout(WAIT_TIMEOUT_S)
            yield client, server, seen


def run(netns: Path, *command: str) -> str:
    inside = ["nsenter", f"--net={netns}", *command]
    done = subprocess.run(inside, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, f"{' '.join(command)}: {done.stderr}"
    return done.stdout


@pytest.fixture
def world() -> Iterator[HostLinkTopology]:
    names = [f"jtest.{secrets.token_hex(4)}.{name}" for name in ("plane", "node", "machine")]
    for name in names:
        namespaces.create(name)
    made = HostLinkTopology(*map(namespaces.path, names))
    for end in (made.plane, made.machine):  # a new namespace inherits the machine's value, which Docker sets
        run(end, "sysctl", "-qw", "net.ipv4.ip_forward=0")
    made.in_node("sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv4.conf.all.rp_filter=1")
    made.in_node("ip", "link", "add", "out", "type", "veth", "peer", "eth0", "netns", names[2])
    made.in_node("ip", "addr", "add", f"{NODE}/24", "dev", "out")
    made.in_node("ip", "link", "set", "out", "up")
    run(made.machine, "ip", "addr", "add", f"{SERVER[0]}/24", "dev", "eth0")
    run(made.machine, "ip", "link", "set", "eth0", "up")
    run(made.machine, "ip", "route", "add", "default", "via", NODE)
    yield made
    for name in names:
        namespaces.remove(name)


@pytest.fixture
def connected(world: HostLinkTopology) -> HostLinkTopology:
    """The packet plane's end gets addresses, so that its kernel can send through the link."""
    link = world.connect()
    run(
        world.plane, "ip", "link", "set", LINK, "address", str(link.mac)
    )  # `juneau0` sends everything to its own
    for address in ("169.254.77.2/30", f"{POOL[1]}/32"):
        run(world.plane, "ip", "addr", "add", address, "dev", LINK)
    run(world.plane, "ip", "neigh", "add", "169.254.77.1", "lladdr", str(link.mac), "dev", LINK)
    run(world.plane, "ip", "route", "add", "default", "via", "169.254.77.1")
    return world


def arrives(
    sender: Path, receiver: Path, to: tuple[str, int], source: str = "", wait_s: float = WAIT_TIMEOUT_S
) -> bool:
    """Send a datagram, perhaps with an address that the sender does not have.

    If it must not arrive, pass a short time. Otherwise it may need seconds: a new link can lose ARP requests.
    """
    with ExitStack() as opened:
        listener, client = (
            opened.enter_context(run_inside(at, lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM)))
            for at in (receiver, sender)
        )
        listener.bind(to)
        listener.settimeout(wait_s)
        client.setsockopt(socket.IPPROTO_IP, IP_TRANSPARENT, 1)
        client.bind((source, 0))
        client.sendto(b"x", to)
        with suppress(TimeoutError):
            return listener.recv(10) == b"x"
    return False


SOURCE = str(host_link.GATEWAY_SOURCE)
OTHER_NODE = "192.0.2.9"


@pytest.fixture
def keeper():
    with closing(RuleKeeper()) as made:
        yield made


@pytest.fixture
async def network(connected, keeper):
    run(connected.plane, "ip", "addr", "add", f"{SOURCE}/32", "dev", LINK)
    run(connected.machine, "ip", "addr", "add", f"{OTHER_NODE}/24", "dev", "eth0")
    plane = SimpleNamespace(settings=PlaneSettings(), put_nic=lambda _: None)
    made = HostNetwork(plane, host_link.HostLink(1, LINK, Mac("02:00:00:00:00:01")), connected.node, keeper)
    view = ClusterView(service_cidr=POOL)
    view.put(Machine("other", IPv4Address(OTHER_NODE)))
    await made.update(view, is_resync=True)
    await made.set_probed([])
    return made
