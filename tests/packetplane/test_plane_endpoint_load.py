"""Many connections through an endpoint, and floods of one tenant beside the connections of others."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing
from struct import pack

import pytest

from juneau.packetplane.bpf import abi
from juneau.packetplane.maps import pinned_map_readers
from tests.packetplane.plane_attack_scenario import ATTACKER, CLUSTER_IP, ENDPOINT, PROVIDER, Tenants, tenants
from tests.packetplane.plane_endpoints import PORT, TARGET, hello, running, say, serving
from tests.packetplane.plane_raw_sockets import ACK, RST, SYN, Wire, settle
from tests.stand_ins import plane_objects as objects
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root

CAPACITY = 8_192
"""Flows that fit into the map."""
NODE_PORTS = range(1_024, 20_000)
"""ENDPOINT_NODE_PORT and ENDPOINT_NODE_PORTS."""
NO_RESETS = "ip rule add pref 10 ipproto tcp sport 1024-65534 blackhole"
"""Otherwise the attacker's kernel would reset the connections that its raw socket opens."""
HOLD = f"""
import socket
links = [socket.create_connection(("{ENDPOINT}", {PORT}), timeout=60) for _ in range(100)]
lines = [link.makefile() for link in links]
for line in lines: line.readline()
print("open")
while word := input():
    for link in links: link.sendall(word.encode() + b"\\n")
    print(sum(line.readline().strip() == word for line in lines))
"""


def small_maps(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = abi.map_sizes
    small = dict.fromkeys((abi.ENDPOINT_FLOW_MAP.name, abi.ENDPOINT_REPLY_MAP.name), CAPACITY)
    monkeypatch.setattr(abi, "map_sizes", lambda flow_entries: sizes(flow_entries) | small)


@pytest.fixture(scope="module")
def scene() -> Iterator[Tenants]:
    with ExitStack() as stack:
        with pytest.MonkeyPatch.context() as patch:
            small_maps(patch)
            found = stack.enter_context(tenants())
        found.attacker.pod.exec(*NO_RESETS.split())
        yield found


def syns(wire: Wire, ports: range) -> Iterator[bytes]:
    for port in ports:
        yield wire.tcp(ENDPOINT, port, PORT, SYN)


def closed(wire: Wire, ports: range) -> Iterator[bytes]:
    """BPF takes a connection for closed after a reset, whatever its sequence number."""
    for port in ports:
        for flags in (SYN, ACK, RST):
            yield wire.tcp(ENDPOINT, port, PORT, flags)


def datagrams(wire: Wire, ports: Iterable[int]) -> Iterator[bytes]:
    for port in ports:
        yield wire.ip(ENDPOINT, pack("!HHHH", port, PORT, 8, 0))


@pytest.mark.parametrize("flood", [syns, closed, datagrams])
def test_idle_connections_of_others_survive_a_flood(
    scene: Tenants, flood: Callable[[Wire, range], Iterator[bytes]]
) -> None:
    with running(scene.victim.pod, HOLD) as process:
        assert process.stdout is not None
        assert process.stdout.readline().strip() == "open"
        scene.attacker.send(*flood(scene.attacker, range(1_024, 1_024 + 2 * CAPACITY)))
        assert say(process, "still") == "100"
        assert hello(scene.victim.pod, ENDPOINT)[0] == "provider"
    assert scene.world.counts()["too_many_flows"] > 0


@pytest.fixture(scope="module")
def large() -> Iterator[Tenants]:
    """Maps have their usual sizes."""
    with tenants() as found:
        yield found


def take_all_ports(scene: Tenants) -> None:
    """Give the attacker an open connection on each source port towards the backend."""
    scene.attacker.send(scene.attacker.tcp(ENDPOINT, 1_024, PORT, SYN))
    settle()
    specs = abi.ENDPOINT_FLOW_MAP, abi.ENDPOINT_REPLY_MAP, abi.ENDPOINT_LOAD_MAP
    with ExitStack() as stack:
        opened, replies, loads = (
            stack.enter_context(closing(pinned_map_readers.open_map(scene.world.settings, spec)))
            for spec in specs
        )
        [(key, value)] = opened.items().items()
        for port in NODE_PORTS:
            client = with_field("endpoint_flow_key", key, "client_port", port.to_bytes(2, "big"))
            flow = with_field("endpoint_flow", value, "nat_port", port.to_bytes(2, "big"))
            flow = with_field("endpoint_flow", flow, "state", abi.u32(abi.FlowState.ANSWERED))
            opened.set(client, flow)
            replies.set(abi.EndpointFlowValue.unpack(flow).reply_key(6), client)
        loads.set(abi.LoadTable.ENDPOINT.key(ATTACKER.vpc_id), abi.u32(len(NODE_PORTS)))


def with_field(struct: str, raw: bytes, name: str, value: bytes) -> bytes:
    start, size = abi.place(struct, name)
    return raw[:start] + value + raw[start + size :]


def test_a_tenant_with_all_source_ports_does_not_lock_out_others(large: Tenants) -> None:
    """The backend sees one address for all clients of a node, so they share its ports."""
    take_all_ports(large)
    before = large.world.counts()
    assert hello(large.victim.pod, ENDPOINT)[0] == "provider"
    assert large.world.counts()["removed"] == before["removed"] + 1
    large.attacker.send(large.attacker.tcp(ENDPOINT, 20_000, PORT, SYN))
    assert large.world.counts()["no_source_port"] == before["no_source_port"] + 1


MANY, AT_ONCE = 50_000, 2_500
NUMBERED = f"""
import socket, sys
link = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); link.setsockopt(1, 33, 64 << 20)  # SO_RCVBUFFORCE
link.bind(("", {TARGET})); print("up", flush=True)
while True: link.sendto(sys.argv[1].encode(), link.recvfrom(9)[1])
"""
"""Answers each datagram with the number of the server."""


@pytest.fixture
def five_backends(large: Tenants) -> Iterator[None]:
    found, subnet = large.world, large.world.subnets[0]
    pods = [found.pod(subnet, f"10.80.0.{20 + number}") for number in range(5)]
    found.put(*objects.service(PROVIDER, CLUSTER_IP, (PORT, TARGET), [pod.ip for pod in pods]))
    found.apply()
    with ExitStack() as stack:
        for number, pod in enumerate(pods):
            stack.enter_context(serving(pod, NUMBERED, str(number)))
        yield
    found.put(*objects.service(PROVIDER, CLUSTER_IP, (PORT, TARGET), [large.backend.pod.ip]))
    for pod in pods:
        found.remove_pod(pod)
    found.apply()


def test_fifty_thousand_flows(large: Tenants, five_backends: None) -> None:
    """Each flow keeps its backend, and each reply reaches its client."""
    settle()
    large.drain()  # what is left of other tests
    before = large.world.counts()
    frames = dict(zip(ports := range(1_024, 1_024 + MANY), datagrams(large.victim, ports), strict=True))
    first: dict[int, bytes] = {}
    for start in range(0, MANY, AT_ONCE):  # after only one request and its answer, a flow lasts for 10 s
        part = {port: frames[port] for port in ports[start : start + AT_ONCE]}
        first |= (found := answers(large.victim, part))
        assert answers(large.victim, part) == found
    assert answers(large.victim, {port: frames[port] for port in ports[::10]}).items() <= first.items()
    assert min(Counter(first.values()).values()) > MANY / 5 * 0.9
    assert large.world.counts()["opened"] - before["opened"] == MANY


def answers(client: Wire, frames: dict[int, bytes]) -> dict[int, bytes]:
    """Send the datagram of each port, again if it is lost. Return who answered, by port."""
    found: dict[int, bytes] = {}

    def have_all_come() -> bool:
        client.send(*(frame for port, frame in frames.items() if port not in found))
        settle()
        while packets := client.arrived():
            found.update({each.dst_port: each.raw[42:43] for each in packets if each.dst_port in frames})
            settle()
        return found.keys() == frames.keys()

    wait_until(have_all_come)
    return found
