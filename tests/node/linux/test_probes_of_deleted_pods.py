"""The kubelet's packets for a deleted Pod never reach another machine that has the Pod's address."""

import socket
import struct
from contextlib import nullcontext
from ipaddress import IPv4Address
from types import SimpleNamespace

import pytest

from juneau.node.networking.netns import run_inside
from tests.node.linux.host_link_topology import LINK, SERVER, run
from tests.node.linux.host_link_topology import connected as connected
from tests.node.linux.host_link_topology import keeper as keeper
from tests.node.linux.host_link_topology import network as network
from tests.node.linux.host_link_topology import world as world
from tests.timing.waiting import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.root

PROBED = (SERVER[0], 20_020)
POD = SimpleNamespace(ip=IPv4Address(PROBED[0]), probes=((PROBED[1], 80),))


@pytest.fixture
async def listeners(connected, network):
    """Of the Pod, and of the other machine. They have the same address."""
    run(connected.plane, "ip", "addr", "add", f"{PROBED[0]}/32", "dev", LINK)
    await network.probe(POD)
    made = [
        run_inside(netns, lambda: socket.create_server(PROBED))
        for netns in (connected.plane, connected.machine)
    ]
    with made[0], made[1]:
        for listener in made:
            listener.settimeout(WAIT_TIMEOUT_S)
        yield made


def connect(topology):
    client = run_inside(topology.node, lambda: socket.create_connection(PROBED, WAIT_TIMEOUT_S))
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    return client


async def test_a_route_outlasts_the_first_resync_after_its_pod(connected, network, keeper, listeners):
    """That resync may come at once, while the kubelet still probes."""
    pod, machine = listeners
    for nics, reached in (([], pod), ([POD], pod), ([], pod), ([], machine)):
        await network.set_probed(nics)
        with connect(connected):
            reached.accept()[0].close()
    assert await keeper.restore(nullcontext()) == []


async def test_a_pod_that_returns_and_is_deleted_again_gets_the_same_delay(connected, network, listeners):
    await network.set_probed([])
    await network.probe(POD)
    await network.set_probed([])
    with connect(connected):
        listeners[0].accept()[0].close()


async def test_a_connection_that_outlives_its_route_is_dropped_and_counted(connected, network, listeners):
    """The kernel retransmits for minutes, also after the kubelet has closed the socket."""
    leaving = f'oifname "out" tcp dport {PROBED[1]} counter name leaving'
    chain = f"chain last {{ type filter hook postrouting priority 1000; {leaving}; }}"
    connected.in_node("nft", f"table ip spy {{ counter leaving {{ }}; {chain}; }}")

    def has_left():
        return "packets 0 " not in connected.in_node("nft", "list counter ip spy leaving")

    async def is_decided():
        return has_left() or (await network.drops()).get("probe_unrouted")

    with connect(connected) as client:
        await network.set_probed([])
        await network.set_probed([])
        client.sendall(b"GET /healthz")
        await until(is_decided)
    assert not has_left()
    with connect(connected):  # root's own connections to that machine still work
        assert has_left()
