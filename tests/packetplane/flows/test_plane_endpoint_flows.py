"""Flows to VpcEndpoints: expired ones are removed, the others counted, and waiting clients reset."""

from __future__ import annotations

import asyncio
import random
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from ipaddress import IPv4Address
from itertools import product

import pytest

from juneau.model.ids import TenantId
from juneau.netstack.aio import AsyncStack
from juneau.netstack.stack import Stack
from juneau.packetplane import (
    EndpointFlow,
)
from juneau.packetplane.bpf import abi, prog_load
from juneau.packetplane.bpf.maps import BpfMap, MapInfo, create_map
from juneau.packetplane.flows import expired_flow_gc
from juneau.packetplane.maps import pinned_map_readers
from tests.harness.measurements import measure
from tests.packetplane.plane_harness import PYTHON, PlaneHarness, Pod, within, world
from tests.stand_ins import plane_objects as objects
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root

GUEST, PROVIDER = TenantId(7, 70), TenantId(8, 80)
ENDPOINT, CLUSTER_IP, NAT_SOURCE = IPv4Address("10.80.255.2"), IPv4Address("10.96.0.1"), "10.80.0.200"
OTHER_SOURCE, OTHER_CLUSTER_IP = IPv4Address("10.80.0.201"), IPv4Address("10.96.0.2")
PORT, TARGET = 7000, 7070
CAPACITY = 2_048
"""Flows that fit into the map."""

SILENT = f"""
import socket
server = socket.create_server(("0.0.0.0", {TARGET})); print("up", flush=True); held = []
while True: held.append(server.accept())
"""
"""Accepts connections and never answers."""
WAIT = f"""
import socket, time
link = socket.create_connection(("{ENDPOINT}", {PORT}), timeout=60); link.sendall(b"question"); print("sent")
link.settimeout(%s); input(); started = time.monotonic()
try: link.recv(1)
except OSError as error: print(type(error).__name__, time.monotonic() - started)
"""
SEND = f"""
import socket
for port in range(%d, %d):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as link:
        link.bind(("", port)); link.sendto(b"x", ("{ENDPOINT}", {PORT}))
"""


ECHO = f"""
import socket
with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as link:
    link.bind(("", {TARGET})); print("up")
    while True: link.sendto(*link.recvfrom(9))
"""
ASK = f"""
import socket
with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as link:
    link.bind(("", %d)); link.connect(("{ENDPOINT}", {PORT})); link.settimeout(60)
    for _ in range(%d): link.send(b"x"); link.recv(9)
"""


@dataclass
class Scene:
    world: PlaneHarness
    client: Pod
    backend: Pod
    flows: BpfMap
    replies: BpfMap
    loads: BpfMap

    def serve(self, *backends: Pod) -> None:
        self.world.put(*objects.service(PROVIDER, CLUSTER_IP, (PORT, TARGET), [pod.ip for pod in backends]))

    def permit(self, cluster_ip: IPv4Address = CLUSTER_IP) -> None:
        self.world.put(objects.endpoint(GUEST, ENDPOINT, cluster_ip))

    def send(self, first: int, last: int) -> None:
        """Send a datagram from each of these ports."""
        self.client.python(SEND % (first, last))

    def ports(self) -> set[int]:
        """Return the clients' ports of all flows."""
        return {abi.EndpointFlowKey.unpack(key).client_port for key in self.flows.items()}

    def upkeep(self) -> None:
        for _ in self.world.plane._upkeep.run():
            pass

    def source_ports(self) -> int:
        status = self.world.plane.endpoint_status(GUEST.vpc_id, ENDPOINT)
        assert status is not None
        return status.source_ports


@pytest.fixture(scope="module")
def made(request: pytest.FixtureRequest) -> Iterator[Scene]:
    """With the parameter "lru", the flow maps are those of an earlier release."""

    def create_lru(name: str, info: MapInfo) -> int:
        return create_map(name, info._replace(map_type=9, map_flags=0) if name in small else info)

    sizes = abi.map_sizes
    small = dict.fromkeys((abi.ENDPOINT_FLOW_MAP.name, abi.ENDPOINT_REPLY_MAP.name), CAPACITY)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(abi, "map_sizes", lambda flow_entries: sizes(flow_entries) | small)
        patch.setattr("juneau.packetplane.plane.VPC_SHARE", 4)  # a single VPC can fill the map
        if getattr(request, "param", "") == "lru":
            patch.setattr("juneau.packetplane.bpf.maps.create_map", create_lru)
        with world() as found:
            guest = found.subnet(GUEST, "10.80.0.1/24")
            provider = found.subnet(PROVIDER, "10.80.0.1/24", nat_source=NAT_SOURCE)
            found.put(objects.route_table(GUEST, objects.route("10.80.255.0/28", "vpcEndpoint")))
            found.put(*objects.service(PROVIDER, OTHER_CLUSTER_IP, (PORT, TARGET)))
            pods = found.pod(guest, "10.80.0.10"), found.pod(provider, "10.80.0.10")
            found.apply()
            specs = abi.ENDPOINT_FLOW_MAP, abi.ENDPOINT_REPLY_MAP, abi.ENDPOINT_LOAD_MAP
            maps = [pinned_map_readers.open_map(found.settings, spec) for spec in specs]
            yield Scene(found, *pods, *maps)
            for opened in maps:
                opened.close()


@pytest.fixture
def scene(made: Scene) -> Iterator[Scene]:
    """No flows, and an endpoint with one backend."""
    made.world.put(objects.nat_source(PROVIDER, NAT_SOURCE))
    made.world.plane.put_nic(made.backend.nic)
    made.serve(made.backend)
    made.permit()
    yield made
    for opened in (made.flows, made.replies, made.loads):
        for key in opened.items():
            opened.delete(key)


@contextmanager
def running(pod: Pod, code: str) -> Iterator[subprocess.Popen[str]]:
    """Run Python in a Pod until it prints its first line."""
    command = [*within(pod.netns), *PYTHON, "-u", "-c", code]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline()
            yield process
        finally:
            process.kill()


def aged(value: bytes, seconds: float, state: int | None = None) -> bytes:
    """Return a flow that nobody has used for some time."""
    start, size = abi.place("endpoint_flow", "last_seen_ns")
    last_seen = (time.monotonic_ns() - int(seconds * 1e9)) % 2**64  # the machine may have started since then
    value = value[:start] + last_seen.to_bytes(size, "little") + value[start + size :]
    return value if state is None else value[:4] + abi.u32(state) + value[8:]


def test_expired_flows_are_removed_and_the_others_counted(scene: Scene) -> None:
    scene.send(20_000, 20_200)
    for key, value in scene.flows.items().items():
        if abi.EndpointFlowKey.unpack(key).client_port >= 20_003:
            scene.flows.set(key, aged(value, 61))
    assert scene.loads.get(abi.LoadTable.ENDPOINT.key(GUEST.vpc_id)) == abi.u32(200)
    scene.upkeep()
    assert scene.ports() == {20_000, 20_001, 20_002}
    assert set(scene.replies.items().values()) == set(scene.flows.items())
    assert scene.loads.get(abi.LoadTable.ENDPOINT.key(GUEST.vpc_id)) == abi.u32(3)
    assert scene.source_ports() == 3


def test_user_space_and_bpf_agree_on_when_a_flow_expires(scene: Scene) -> None:
    scene.send(20_000, 20_001)
    [(key, value)] = scene.flows.items().items()
    limits = [
        value for name, value in vars(abi).items() if name.startswith("ENDPOINT_") and name.endswith("_S")
    ]
    results = set()
    states = [*range(32), 129, 145, 15 | 1 << abi.ENDPOINT_FIN_SHIFT]
    for proto, state, limit, more in product((1, 6, 17, 132), states, set(limits), (-2, 0.5)):
        at = abi.EndpointFlowKey.unpack(key)._replace(proto=proto).pack()
        began = time.monotonic()
        scene.flows.set(at, aged(value, limit + more, state))
        prog_load.run(scene.world.plane._program.removal_fd, bytes(14) + at)
        ages = limit + more, limit + more + time.monotonic() - began
        is_over = scene.flows.get(at) is None
        assert is_over in {expired_flow_gc.is_expired(proto, state, int(age * 1e9)) for age in ages}, (
            proto,
            state,
            limit,
        )
        results.add(is_over)
    assert results == {True, False}


@pytest.mark.parametrize(
    ("proto", "state", "seconds"),
    [
        (6, 0, 120),
        (6, abi.FlowState.ANSWERED, 5 * 24 * 3600),
        (6, abi.FlowState.ANSWERED | abi.FlowState.BACKEND_FIN, 3600),
        (17, abi.FlowState.ANSWERED | abi.FlowState.CONTINUED, 120),
        (17, abi.FlowState.ANSWERED, 30),
        (17, 0, 60),
        (1, abi.FlowState.ANSWERED, 30),
        (132, abi.FlowState.ANSWERED, 600),
    ],
)
def test_idle_flows_last_as_long_as_on_linux_and_with_kube_proxy(
    proto: int, state: int, seconds: int
) -> None:
    assert not expired_flow_gc.is_expired(proto, state, (seconds - 1) * 10**9)
    assert expired_flow_gc.is_expired(proto, state, (seconds + 1) * 10**9)


def test_a_request_after_a_reply_makes_a_flow_a_stream(scene: Scene) -> None:
    with running(scene.backend, ECHO):
        for requests in (1, 2):
            scene.client.python(ASK % (20_000 + requests, requests))
    states = {
        abi.EndpointFlowKey.unpack(key).client_port: int.from_bytes(value[4:8], sys.byteorder)
        for key, value in scene.flows.items().items()
    }
    answered = abi.FlowState.ANSWERED
    assert states == {20_001: answered, 20_002: answered | abi.FlowState.CONTINUED}


def test_a_flow_that_is_used_again_stays(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    """The client sends when the pass has already read the flow, and is about to remove it."""
    scene.send(20_000, 20_001)
    [(key, value)] = scene.flows.items().items()
    scene.flows.set(key, aged(value, 61))

    def run(fd: int, frame: bytes) -> None:
        scene.send(20_000, 20_001)
        frames.append(frame)
        bpf_run(fd, frame)

    frames: list[bytes] = []
    bpf_run = prog_load.run
    monkeypatch.setattr(prog_load, "run", run)
    scene.upkeep()
    assert [frame[14:] for frame in frames] == [key]
    assert scene.ports() == {20_000}
    assert len(scene.replies.items()) == 1


def test_wrong_flow_counts_are_corrected(scene: Scene) -> None:
    """BPF counts below 0 if the node has deleted an entry in between."""
    scene.send(20_000, 20_010)
    account = abi.LoadTable.ENDPOINT.key(GUEST.vpc_id)
    for wrong in (0xFFFF_FFFE, 65_536):
        scene.loads.set(account, abi.u32(wrong))
        scene.upkeep()
        assert scene.loads.get(account) == abi.u32(10)


def test_flows_of_a_deleted_pod_are_removed(scene: Scene) -> None:
    """An open TCP connection would otherwise keep its source port for two hours."""
    found = scene.world
    pod = found.pod(found.subnets[0], "10.80.0.30")
    found.plane.put_nic(pod.nic)
    with running(scene.backend, SILENT), running(pod, WAIT % 5):
        scene.send(20_000, 20_001)
        found.plane.remove_nic(pod.nic.ifindex)
        found.remove_pod(pod)
        scene.upkeep()
        assert scene.loads.get(abi.LoadTable.ENDPOINT.key(GUEST.vpc_id)) == abi.u32(2)
        assert len(scene.ports()) == 2
        scene.upkeep()
        assert scene.ports() == {20_000}


def test_a_flow_that_the_kernel_cannot_add_holds_neither_a_port_nor_quota(scene: Scene) -> None:
    for number in range(CAPACITY - 5):
        scene.flows.set(number.to_bytes(abi.ENDPOINT_FLOW_MAP.key_size), scene.flows.zero())
    before = scene.world.counts().get("too_many_flows", 0)
    scene.send(20_000, 20_020)
    assert scene.world.counts()["too_many_flows"] == before + 15
    assert len(scene.replies.items()) == 5
    assert scene.loads.get(abi.LoadTable.ENDPOINT.key(GUEST.vpc_id)) == abi.u32(5)


@pytest.mark.parametrize("made", ["lru"], indirect=True)
def test_flows_that_a_full_map_has_evicted_are_counted(scene: Scene) -> None:
    counters = scene.world.plane.counters
    scene.upkeep()
    before, most = counters["flows.evicted"], CAPACITY // 2
    scene.send(20_000, 20_000 + most)
    scene.upkeep()
    assert counters["flows.evicted"] == before
    scene.send(30_000, 33_000)
    scene.upkeep()
    assert counters["flows.evicted"] - before == most + 3_000 - len(scene.ports())
    assert scene.world.plane.drops()["flows.evicted"] == counters["flows.evicted"]
    flows = scene.flows.items()
    assert not [key for key in scene.replies.items().values() if key not in flows]


def test_records_show_both_sides_of_the_nat(scene: Scene) -> None:
    with running(scene.backend, SILENT), running(scene.client, WAIT % 5):
        scene.send(20_000, 20_001)
        plane = scene.world.plane
        datagram, connection = plane.endpoint_flows((GUEST.vpc_id, ENDPOINT))
        assert [flow.client_port for flow in plane.endpoint_flows(limit=1)] == [20_000]
        assert plane.endpoint_flows((PROVIDER.vpc_id, ENDPOINT)) == []
    assert (datagram.proto, datagram.state, datagram.packets, datagram.bytes) == (17, "unanswered", 1, 29)
    varying = dict.fromkeys(("source_port", "client_port", "bytes", "reply_bytes", "age_s", "idle_s"), 0)
    assert connection._replace(**varying) == EndpointFlow(
        ifindex=scene.client.nic.ifindex, client=scene.client.nic.ip, client_port=0,
        vpc_id=GUEST.vpc_id, endpoint=ENDPOINT, endpoint_port=PORT, proto=6, cluster_ip=CLUSTER_IP,
        backend_vpc_id=PROVIDER.vpc_id, backend=scene.backend.nic.ip, backend_port=TARGET,
        source=IPv4Address(NAT_SOURCE), source_port=0, state="open",
        packets=3, bytes=0, reply_packets=2, reply_bytes=0, age_s=0, idle_s=0,
    )  # fmt: skip
    assert 0 <= connection.idle_s <= connection.age_s < 60


@asynccontextmanager
async def refusing(scene: Scene) -> AsyncIterator[None]:
    """Run the packet plane with a stack that has the endpoint's address, as the node does."""
    plane, loop = scene.world.plane, asyncio.get_running_loop()
    rng = random.Random(1)
    stack = AsyncStack(Stack(link=plane.link, rng=rng, secret=bytes(32)), plane.send, loop=loop)
    stack.add_address(int(ENDPOINT))
    plane.start(loop, {GUEST.vpc_id: stack}.get)
    try:
        yield
    finally:
        plane.stop()
        stack.close()


async def wait(scene: Scene, change: Callable[[Scene], None], most_s: float) -> tuple[str, float]:
    """Change something while a client waits for a response. Return its error, and after how many seconds."""
    with running(scene.backend, SILENT), running(scene.client, WAIT % most_s) as client:
        async with refusing(scene):
            change(scene)
            out, _ = await asyncio.to_thread(client.communicate, "\n")
    error, seconds = out.split()
    return error, float(seconds)


@pytest.mark.measures
@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda scene: scene.serve(), id="the backend leaves the Service"),
        pytest.param(lambda scene: scene.permit(OTHER_CLUSTER_IP), id="the endpoint leads elsewhere"),
        pytest.param(
            lambda scene: scene.world.plane.remove_nic(scene.backend.nic.ifindex), id="the backend dies"
        ),
        pytest.param(
            lambda scene: scene.world.put(objects.nat_source(PROVIDER, OTHER_SOURCE)),
            id="the node gets another address in the backend's VPC",
        ),
    ],
)
async def test_a_client_that_only_waits_is_reset(scene: Scene, change: Callable[[Scene], None]) -> None:
    """It sends nothing by itself, so BPF would never look at its connection."""
    error, seconds = await wait(scene, change, 60)
    assert error == "ConnectionResetError"
    measure("change.waiting_client", seconds)


STREAM = f"""
import socket
server = socket.create_server(("0.0.0.0", {TARGET})); print("up"); link, _ = server.accept()
input(); link.send(b"event"); input()
"""
"""Sends to its first client when it gets a line."""


def give_the_address_to_another_pod(scene: Scene) -> None:
    """Only in arp_table, so the old Pod can still send, as one on another node could."""
    table = scene.world.plane.maps.opened[abi.ARP_TABLE]
    key = abi.ArpKey(PROVIDER.subnet_id, scene.backend.nic.ip.packed).pack()
    table.set(key, abi.ArpValue.unpack(table.get(key))._replace(ifindex=2**31 - 1).pack())
    scene.world.plane.maps._raise_epoch()


def move_the_service_to_another_vpc(scene: Scene) -> None:
    scene.world.put(*objects.service(GUEST, CLUSTER_IP, (PORT, TARGET), [scene.backend.ip]))


@pytest.mark.slow
@pytest.mark.parametrize(
    "change", [Scene.serve, give_the_address_to_another_pod, move_the_service_to_another_vpc]
)
async def test_a_reader_is_reset_also_if_its_former_backend_sends_first(scene: Scene, change) -> None:
    def dropped() -> int:
        return scene.world.counts()["no_flow"]

    with running(scene.backend, STREAM) as server, running(scene.client, WAIT % 60) as client:
        change(scene)
        before = dropped()
        print(file=server.stdin, flush=True)
        wait_until(lambda: dropped() > before)

        async with refusing(scene):  # only now does the node look for waiting clients
            out, _ = await asyncio.to_thread(client.communicate, "\n")
    scene.world.apply()
    assert out.startswith("ConnectionResetError")


async def test_clients_of_a_revoked_endpoint_get_no_packet(scene: Scene) -> None:
    before = scene.world.plane.counters["flows.woken"]
    permission = objects.endpoint(GUEST, ENDPOINT, CLUSTER_IP)
    revoke = lambda scene: scene.world.remove(permission)  # noqa: E731
    assert (await wait(scene, revoke, 2.5))[0] == "TimeoutError"
    assert scene.world.plane.counters["flows.woken"] == before
