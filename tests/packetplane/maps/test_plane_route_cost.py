"""Route lookup towards another VPC in a large route table. `make limits` checks what it costs."""

from __future__ import annotations

import socket
from functools import partial
from ipaddress import IPv4Network
from pathlib import Path
from statistics import median
from time import perf_counter_ns

import pytest

from juneau.model.ids import TenantId
from juneau.node.networking.netns import run_inside
from tests.harness.measurements import effort, measure
from tests.packetplane.plane_harness import Pod, world
from tests.stand_ins import plane_objects as objects

pytestmark = pytest.mark.root

FEW, MANY, PEER = TenantId(2, 20), TenantId(3, 30), TenantId(4, 40)
SIZES = {FEW: 10, MANY: 10_000}
PAIRS, BATCH = effort(test=1, bench=2_000), 10
"""Short batches, so that both of a pair run under the same conditions: a busy machine changes its speed."""


@pytest.mark.measures
def test_the_one_right_route_among_ten_thousand_is_found() -> None:
    """All routes are neighbours of the one that is used, so that the search has to go deep."""
    with world() as found:
        neighbours = [IPv4Network((0x0B00_0000 + (number << 8), 24)) for number in range(10_000)]
        target = neighbours[5_000]
        peer = found.pod(found.subnet(PEER, f"{target[1]}/24"), str(target[10]))
        pods = [
            found.pod(found.subnet(vpc, f"10.{vpc.vpc_id}.0.1/24"), f"10.{vpc.vpc_id}.0.10") for vpc in SIZES
        ]
        for vpc, count in SIZES.items():
            chosen = neighbours[5_000 - count // 2 : 5_000 + count // 2]
            others = (objects.route(cidr, "blackhole") for cidr in chosen if cidr != target)
            found.view.put(objects.route_table(vpc, *others, objects.peering(target, PEER)))
        back = (objects.peering(f"10.{vpc.vpc_id}.0.0/24", vpc) for vpc in SIZES)
        found.view.put(objects.route_table(PEER, *back))
        found.apply()
        with udp_socket(peer) as server, udp_socket(pods[0]) as few, udp_socket(pods[1]) as many:
            server.bind(("", 9))
            server.settimeout(60)
            for client in (few, many):
                client.connect((peer.ip, 9))
                send(client)
            assert {server.recvfrom(9)[1][0] for _ in range(2 * BATCH)} == {pod.ip for pod in pods}
            costs = [(send(few), send(many)) for _ in range(PAIRS)]
    measure("routes.cost", median(many_ns / few_ns for few_ns, many_ns in costs))


def udp_socket(pod: Pod) -> socket.socket:
    return run_inside(Path("/run/netns") / pod.netns, partial(socket.socket, type=socket.SOCK_DGRAM))


def send(client: socket.socket) -> float:
    """Return the nanoseconds for a packet. The kernel carries each to the other Pod before `send` returns."""
    started = perf_counter_ns()
    for _ in range(BATCH):
        client.send(b"x")
    return (perf_counter_ns() - started) / BATCH
