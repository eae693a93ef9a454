"""NetworkPolicy with real sockets in two VPCs with equal addresses and labels, on one node and across two."""

from __future__ import annotations

import select
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from ipaddress import IPv4Address

import pytest

from juneau.linux.namespaces import set_netns
from juneau.packetplane.flows.denials import read_denials
from tests.packetplane.plane_harness import Pod
from tests.packetplane.plane_policies import DENY_INGRESS, UDP, Policies, frame_to, new_port, reset, transport
from tests.packetplane.plane_two_nodes import ONE, TWO, cluster
from tests.stand_ins import plane_objects as objects
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root

FIRST, SECOND, NEAR, FAR = "10.80.0.10", "10.80.0.11", "10.80.0.20", "10.80.0.21"
PORT, WAIT_S = 8080, 120
CLUSTER_IPS = {
    (tenant, ip): IPv4Address("10.96.0.1") + number
    for number, (tenant, ip) in enumerate([(ONE, NEAR), (ONE, FAR), (TWO, NEAR), (TWO, FAR)])
}
CLIENT, SERVER = "{matchLabels: {app: client}}", "{matchLabels: {app: server}}"
ADMITS = f"{{podSelector: {SERVER}, ingress: [{{from: [{{podSelector: {CLIENT}}}]}}]}}"
CALLS = f"{{podSelector: {CLIENT}, policyTypes: [Egress], egress: [{{to: [{{podSelector: {SERVER}}}]}}]}}"

placements = pytest.mark.parametrize("at", [NEAR, FAR], ids=["one node", "two nodes"])


class Scene:
    def __init__(self, made) -> None:
        self.cluster, self.sockets = made, ExitStack()
        first, second = made.nodes
        self.pods = {
            (tenant, ip): (second if ip == FAR else first).pod(tenant, ip)
            for tenant in (ONE, TWO)
            for ip in (FIRST, SECOND, NEAR, FAR)
        }
        for node in made.nodes:
            for (tenant, ip), cluster_ip in CLUSTER_IPS.items():
                node.world.put(objects.vpc(tenant, consume=True))
                node.world.put(objects.route_table(tenant, objects.route("10.96.0.0/24", "service")))
                node.world.put(*objects.service(tenant, cluster_ip, (PORT, PORT), [ip]))
        made.apply()

    def start(self) -> None:
        """Both VPCs have a client and an unknown peer, in one namespace. Their addresses are exchanged."""
        for node in self.cluster.nodes:
            node.do(lambda node=node: reset(node.world))
        self.policies = Policies(*(node.world for node in self.cluster.nodes))
        for (tenant, ip), pod in self.pods.items():
            is_client = (tenant, ip) in ((ONE, FIRST), (TWO, SECOND))
            self.policies.pod(
                pod, {"app": "server" if ip in (NEAR, FAR) else "client" if is_client else "other"}
            )

    def open(self, pod: Pod, kind: int = socket.SOCK_STREAM) -> socket.socket:
        with ThreadPoolExecutor(1, initializer=set_netns, initargs=(f"/run/netns/{pod.netns}",)) as thread:
            made = self.sockets.enter_context(thread.submit(socket.socket, socket.AF_INET, kind).result())
        made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        made.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1" + bytes(7))  # nothing is sent again
        made.settimeout(WAIT_S)
        return made

    def serve(self, pod: Pod, kind: int = socket.SOCK_STREAM) -> socket.socket:
        server = self.open(pod, kind)
        server.bind(("", PORT))
        if kind == socket.SOCK_STREAM:
            server.listen()
        return server

    def connect(self, pod: Pod, server: socket.socket, to: str) -> tuple[socket.socket, socket.socket]:
        client = self.open(pod)
        client.connect((to, PORT))
        accepted = self.sockets.enter_context(server.accept()[0])
        accepted.settimeout(WAIT_S)
        for sender, receiver in ((client, accepted), (accepted, client)):
            sender.sendall(b"x")
            assert receiver.recv(1) == b"x"
        return client, accepted

    def denied(self, pod: Pod) -> int:
        """Return how many packets the policies of a Pod have dropped."""
        [made] = (node.world for node in self.cluster.nodes if pod in node.world.pods)
        return sum(each.packets for each in read_denials(made.settings) if each.ifindex == pod.nic.ifindex)

    def is_denied(self, by: Pod, send, receiver: socket.socket, packets: int = 1) -> bool:
        before = self.denied(by)
        send()
        wait_until(lambda: self.denied(by) >= before + packets or has_data(receiver))
        return not has_data(receiver)

    def is_refused(self, by: Pod, pod: Pod, server: socket.socket, to: str) -> bool:
        with self.open(pod) as client:
            client.setblocking(False)
            return self.is_denied(by, lambda: client.connect_ex((to, PORT)), server)


def has_data(receiver: socket.socket) -> bool:
    poll = select.poll()
    poll.register(receiver, select.POLLIN)
    return bool(poll.poll(0))


@pytest.fixture(scope="module")
def built() -> Iterator[Scene]:
    with cluster() as made:
        yield Scene(made)


@pytest.fixture
def scene(built: Scene) -> Iterator[Scene]:
    built.start()
    with built.sockets:
        yield built


@placements
def test_a_selector_matches_no_pod_of_another_vpc_with_the_same_address(scene: Scene, at: str) -> None:
    scene.policies.put(ADMITS)
    for tenant, allowed, denied in ((ONE, FIRST, SECOND), (TWO, SECOND, FIRST)):
        pod = scene.pods[tenant, at]
        server = scene.serve(pod)
        for to in (at, str(CLUSTER_IPS[tenant, at])):
            scene.connect(scene.pods[tenant, allowed], server, to)
            assert scene.is_refused(pod, scene.pods[tenant, denied], server, to)


@placements
def test_egress_is_checked_against_the_receiver_in_the_own_vpc(scene: Scene, at: str) -> None:
    scene.policies.put(CALLS)
    scene.policies.pod(scene.pods[TWO, at], {"app": "other"})
    one, two = (scene.serve(scene.pods[tenant, at]) for tenant in (ONE, TWO))
    client = scene.pods[TWO, SECOND]
    for of_one, of_two in ((at, at), (CLUSTER_IPS[ONE, at], CLUSTER_IPS[TWO, at])):
        scene.connect(scene.pods[ONE, FIRST], one, str(of_one))
        assert scene.is_refused(client, client, two, str(of_two))


@placements
@pytest.mark.parametrize("is_service", [False, True])
def test_a_connection_ends_with_its_permission_and_no_sooner(scene: Scene, at: str, is_service: bool) -> None:
    pod = scene.pods[ONE, at]
    to = str(CLUSTER_IPS[ONE, at]) if is_service else at
    client, accepted = scene.connect(scene.pods[ONE, FIRST], scene.serve(pod), to)
    scene.policies.put(ADMITS)
    scene.policies.put(CALLS, "second")
    for sender, receiver in ((accepted, client), (client, accepted)):
        sender.sendall(b"x")
        assert receiver.recv(1) == b"x"
    scene.policies.put(DENY_INGRESS)
    assert scene.is_denied(pod, lambda: accepted.send(b"y"), client)
    assert scene.is_denied(pod, lambda: client.send(b"y"), accepted)


@placements
@pytest.mark.parametrize("is_service", [False, True])
def test_large_datagrams_and_their_replies(scene: Scene, at: str, is_service: bool) -> None:
    scene.policies.put(ADMITS)
    scene.policies.put(f"{{podSelector: {CLIENT}}}", "second")
    pod, data = scene.pods[ONE, at], bytes(range(250)) * 16
    server, to = scene.serve(pod, socket.SOCK_DGRAM), (str(CLUSTER_IPS[ONE, at]) if is_service else at, PORT)
    client, unknown_peer = (scene.open(scene.pods[ONE, ip], socket.SOCK_DGRAM) for ip in (FIRST, SECOND))
    client.sendto(data, to)
    server.sendto(*server.recvfrom(9_000))
    assert client.recv(9_000) == data
    assert scene.is_denied(pod, lambda: unknown_peer.sendto(data, to), server, packets=3)


@placements
def test_the_mac_of_a_neighbour_bypasses_neither_direction(scene: Scene, at: str) -> None:
    def send(sender: Pod, to: str) -> None:
        sender.emit(frame_to(sender, to, UDP, transport(UDP, new_port(), PORT), mac=pod.nic.mac))

    pod, client, unknown_peer = (scene.pods[ONE, ip] for ip in (at, FIRST, SECOND))
    server = scene.serve(pod, socket.SOCK_DGRAM)
    scene.policies.put(ADMITS)
    assert scene.is_denied(pod, lambda: send(unknown_peer, FIRST), server)
    scene.policies.put(CALLS)
    scene.policies.pod(pod, {"app": "other"})
    assert scene.is_denied(client, lambda: send(client, NEAR if at == FAR else FAR), server)
