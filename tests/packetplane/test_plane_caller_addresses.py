"""Caller addresses with real packets, on two nodes. Two tenants and the backends have the same addresses."""

import asyncio
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network
from itertools import count

import pytest

from juneau.model import cluster as model
from juneau.model.caller_addresses import NODES, RECENT_S, REUSE_DELAY_S
from juneau.model.ids import DEFAULT_VPC_ID, Protocol, TenantId
from juneau.node.features.node_ports import NodePortSpec, NodePortVpc, Port
from juneau.node.networking import node_port_rules
from juneau.packetplane.bpf import abi, abi_callers
from juneau.packetplane.bpf.abi import PlaneCounter
from juneau.packetplane.maps.callers import CallerMap
from juneau.packetplane.maps.packet_dry_run import TracePacket
from tests.packetplane.frames import ethernet, ipv4, udp
from tests.packetplane.plane_endpoints import PORT, TARGET, ask, echo, flows, hello, running, say
from tests.packetplane.plane_harness import GATEWAY_MAC
from tests.packetplane.plane_prog_run import Counting, opening, silenced
from tests.packetplane.plane_two_nodes import NAT_SOURCES, ONE, PROVIDER, TWO, cluster
from tests.stand_ins import plane_objects as objects
from tests.timing.waiting import until

pytestmark = pytest.mark.root

RANGES = {ONE: IPv4Network("240.1.16.0/20"), TWO: IPv4Network("243.200.0.0/20")}
NEAR, FAR = "10.80.255.2", "10.80.255.3"
"""The endpoints for the backend on the clients' node, and for that on the other node."""
CLUSTER_IPS = {NEAR: "10.96.0.1", FAR: "10.96.0.2"}

TALK = f"""
import socket, sys
link = socket.create_connection((sys.stdin.readline().strip(), {PORT}), 60); lines = link.makefile()
print(lines.readline().strip())
for line in sys.stdin:
    link.sendall(line.encode()); print(lines.readline().strip())
"""


class World:
    def __init__(self, made):
        self.cluster = made
        self.first, self.second = made.nodes
        self.clients = {tenant: self.first.pod(tenant, "10.80.0.10") for tenant in RANGES}
        self.client = self.clients[ONE]
        self.backends = {
            NEAR: self.first.pod(PROVIDER, "10.80.0.10"),
            FAR: self.second.pod(PROVIDER, "10.80.0.11"),
        }
        self.bystander = self.first.pod(PROVIDER, "10.80.0.12")
        made.apply()
        self.plane = self.first.world.plane

    def put(self, *items):
        for node in self.cluster.nodes:
            node.world.put(*items)

    def allow(self, is_allowed):
        self.put(objects.vpc(PROVIDER, is_provider=True, caller_addresses=is_allowed))

    def turn(self, is_on):
        for endpoint, backend in self.backends.items():
            ports = PORT, TARGET
            self.put(
                *objects.service(PROVIDER, CLUSTER_IPS[endpoint], ports, [backend.ip], caller_addresses=is_on)
            )

    def reset(self):
        self.allow(True)
        self.turn(True)
        self.put(objects.route_table(PROVIDER))
        for tenant, cidr in RANGES.items():
            self.put(objects.vpc(tenant, caller_range=cidr))
            self.put(objects.route_table(tenant, objects.route("10.80.255.0/28", "vpcEndpoint")))
            self.put(*(objects.endpoint(tenant, *pair) for pair in CLUSTER_IPS.items()))

    def new_client(self, ip):
        made = self.first.pod(ONE, ip)
        self.cluster.apply()
        return made

    def remove(self, pod):
        self.first.do(lambda: self.first.world.remove_pod(pod))
        self.cluster.apply()

    def outcome(self, pod, frame):
        with silenced(self.first.world.pods + self.second.world.pods):
            return self.first.do(lambda: Counting(self.first.world).of(pod, frame))


@pytest.fixture(scope="module")
def shared():
    with cluster() as made:
        found = World(made)
        with echo(found.backends[NEAR], "near"), echo(found.backends[FAR], "far"):
            yield found


@pytest.fixture
def world(shared):
    shared.reset()
    return shared


def source(client, endpoint):
    return IPv4Address(hello(client, endpoint)[1])


@pytest.mark.parametrize("endpoint", [NEAR, FAR])
def test_the_source_tells_the_tenant_for_tcp_udp_and_fragments(world, endpoint):
    for tenant, client in world.clients.items():
        seen = source(client, endpoint)
        assert seen in RANGES[tenant]
        assert ask(client, endpoint)[1] == str(seen)
        assert int(ask(client, endpoint, 3_000)[-1]) > 3_000


def test_a_pod_has_its_own_address_on_its_node_and_that_of_its_node_elsewhere(world):
    other = world.new_client("10.80.0.20")
    own = source(world.client, NEAR)
    assert own == source(world.client, NEAR) != source(other, NEAR)
    offset = int(NAT_SOURCES[0].rpartition(".")[2])
    assert source(world.client, FAR) == source(other, FAR) == RANGES[ONE][offset]
    world.remove(other)


def test_a_shared_service_uses_them_too(world):
    service = objects.service(
        PROVIDER, "10.96.0.9", (PORT, TARGET), ["10.80.0.11"], shared=True, caller_addresses=True
    )
    world.put(*service, objects.vpc(ONE, consume=True, caller_range=RANGES[ONE]))
    world.put(objects.route_table(ONE, objects.route("10.96.0.0/12", "service")))
    assert source(world.client, "10.96.0.9") in RANGES[ONE]


def test_both_the_vpc_and_the_service_must_turn_them_on(world):
    world.allow(False)
    assert str(source(world.client, NEAR)) == NAT_SOURCES[0]
    world.allow(True)
    world.turn(False)
    assert str(source(world.client, NEAR)) == NAT_SOURCES[0]


@pytest.mark.parametrize("endpoint", [NEAR, FAR])
@pytest.mark.parametrize("proto", [Protocol.TCP, Protocol.UDP])
def test_without_a_range_nothing_passes(world, endpoint, proto):
    world.put(objects.vpc(ONE))
    frame = opening(world.client, endpoint, PORT, proto)
    assert world.outcome(world.client, frame) is PlaneCounter.DROP_NO_CALLER_ADDRESS


def test_a_node_beyond_the_lower_half_of_a_range_cannot_call_other_nodes(world):
    large = objects.subnet(PROVIDER, "10.80.0.1/16")
    node = world.first.machine.name
    world.first.world.put(large, objects.nat_source(PROVIDER, large.cidr[NODES], node))
    try:
        frame = opening(world.client, FAR, PORT, Protocol.TCP)
        assert world.outcome(world.client, frame) is PlaneCounter.DROP_NO_CALLER_ADDRESS
    finally:
        world.first.world.put(
            world.first.subnets[PROVIDER], objects.nat_source(PROVIDER, NAT_SOURCES[0], node)
        )


def test_a_pod_takes_no_address_of_another_and_fails_if_all_are_taken(world):
    cidr = IPv4Network("241.0.0.0/20")
    world.put(objects.vpc(ONE, caller_range=cidr))
    callers = world.plane.maps.opened[abi.CALLER_MAP]
    keys = [cidr[offset].packed for offset in range(NODES, cidr.num_addresses)]
    of_another = abi_callers.CALLER.pack(world.bystander.nic.ifindex, b"")
    first_choice = cidr[NODES + world.client.nic.ifindex % NODES]
    callers.set(first_choice.packed, of_another)
    second_choice = source(world.client, NEAR)
    assert second_choice != first_choice
    callers.delete(first_choice.packed)
    assert source(world.client, NEAR) == second_choice
    for key in keys:
        callers.set(key, of_another)
    frame = opening(world.client, NEAR, PORT, Protocol.TCP)
    assert world.outcome(world.client, frame) is PlaneCounter.DROP_NO_CALLER_ADDRESS
    for key in keys:
        callers.delete(key)


def test_the_next_pod_with_a_pods_address_gets_another_caller_address(world):
    old = world.new_client("10.80.0.30")
    address = source(old, NEAR)
    world.remove(old)
    new = world.new_client("10.80.0.30")
    assert source(new, NEAR) != address
    world.remove(new)


def test_only_the_address_of_a_deleted_pod_is_freed_and_only_after_the_delay(world):
    now = 0
    callers = CallerMap(world.plane.maps.opened, lambda: now)
    old = world.new_client("10.80.0.31")
    gone = source(old, NEAR)
    kept = source(world.client, NEAR)
    list(callers.sweep())
    world.remove(old)
    for now, expected in ((500, [gone]), (500 + REUSE_DELAY_S - 11, [gone]), (500 + REUSE_DELAY_S, [])):
        list(callers.sweep())
        assert callers.addresses_of(old.nic.ifindex) == expected, now
    assert kept in callers.addresses_of(world.client.nic.ifindex)


@pytest.mark.slow
def test_a_running_plane_frees_the_addresses_of_deleted_pods(world, monkeypatch):
    old = world.new_client("10.80.0.32")
    address = source(old, NEAR)
    world.remove(old)
    callers = world.plane.callers
    assert callers.addresses_of(old.nic.ifindex) == [address]
    monkeypatch.setattr(callers, "_clock", count(step=REUSE_DELAY_S / 2).__next__)
    for job in world.plane._background:
        monkeypatch.setattr(job, "_interval_s", 0.05)

    async def run_until_freed():
        world.plane.start(asyncio.get_running_loop(), lambda vpc_id: None)
        try:
            await until(lambda: not callers.addresses_of(old.nic.ifindex), 30)
        finally:
            world.plane.stop()

    world.first.do(lambda: asyncio.run(run_until_freed()))  # in the node's network namespace


def test_the_lookup_can_read_caller_addresses_but_not_change_them(world):
    key = source(world.client, NEAR).packed
    of_lookup = world.plane.read_only_callers()
    assert abi_callers.CALLER.unpack(of_lookup.get(key))[0] == world.client.nic.ifindex
    with pytest.raises(PermissionError):
        of_lookup.set(key, abi_callers.CALLER.pack(world.bystander.nic.ifindex, b""))
    with pytest.raises(PermissionError):
        of_lookup.delete(key)


def test_a_call_is_recorded_only_for_its_backend_and_only_for_a_while(world):
    address = source(world.client, NEAR)
    callers = world.plane.callers
    backend = world.backends[NEAR].nic.ifindex
    assert callers.recent_caller(address, backend) == world.client.nic.ifindex
    assert callers.recent_caller(address, world.bystander.nic.ifindex) is None
    later = CallerMap(world.plane.maps.opened, lambda: callers._clock() + RECENT_S + 1)
    assert later.recent_caller(address, backend) is None


def test_each_packet_of_an_old_connection_renews_the_record(world):
    with running(world.client, TALK) as client:
        address = IPv4Address(say(client, NEAR).replace(":", " ").split()[1])
        without_calls = abi_callers.CALLER.pack(world.client.nic.ifindex, b"")
        world.plane.maps.opened[abi.CALLER_MAP].set(address.packed, without_calls)
        assert say(client, "again") == "again"
        assert world.plane.callers.recent_caller(address, world.backends[NEAR].nic.ifindex)


@pytest.mark.parametrize("endpoint", [NEAR, FAR])
def test_a_connection_survives_other_changes(world, endpoint):
    with running(world.client, TALK) as client:
        say(client, endpoint)
        world.cluster.apply()
        world.put(objects.vpc(TWO))
        assert say(client, "still here") == "still here"


@pytest.mark.parametrize("endpoint", [NEAR, FAR])
def test_a_waiting_client_is_woken_only_once_its_connection_has_ended(world, endpoint):
    """It is woken only twice, so none of these may be spent before."""

    def is_lost():
        return world.plane._wakeups._is_lost(key, flow)

    with running(world.client, TALK) as client:
        say(client, endpoint)
        key, flow = max(flows(world.first.world), key=lambda entry: entry[1].first_seen_ns)
        assert not is_lost()
        world.turn(False)
        assert is_lost()
        world.put(objects.route_table(ONE))
        assert not is_lost(), "without a route, its ACK would be dropped"


def udp_source(world, frame):
    """Send a frame through BPF, and return the source of its flow."""
    assert world.outcome(world.client, frame) is PlaneCounter.PASS_TO_BACKEND
    port = int.from_bytes(frame[34:36])
    [flow] = (flow for key, flow in flows(world.first.world) if (key.client_port, key.proto) == (port, 17))
    return IPv4Address(flow.nat_ip)


@pytest.mark.parametrize("endpoint", [NEAR, FAR])
def test_a_udp_flow_follows_the_service_and_the_range(world, endpoint):
    frame = opening(world.client, endpoint, PORT, Protocol.UDP)
    assert udp_source(world, frame) in RANGES[ONE]
    world.turn(False)
    assert str(udp_source(world, frame)) == NAT_SOURCES[0]
    world.turn(True)
    assert udp_source(world, frame) in RANGES[ONE]
    recreated = IPv4Network("242.0.0.0/20")
    world.put(objects.vpc(ONE, caller_range=recreated))
    assert udp_source(world, frame) in recreated


def test_a_silenced_pod_changes_no_counter(world):
    forged = ethernet(GATEWAY_MAC, world.client.nic.mac, 0x0800, ipv4("10.80.0.99", NEAR, udp(dst_port=PORT)))
    before = world.first.world.counts()["spoofed_ip"]
    with silenced([world.client]), pytest.raises(AssertionError, match="No buffer space"):
        world.client.emit(forged)
    assert world.first.world.counts()["spoofed_ip"] == before


def test_no_pod_can_send_from_a_caller_address(world):
    forged = str(source(world.client, NEAR))
    for pod, target in ((world.clients[TWO], NEAR), (world.bystander, "10.80.0.10")):
        frame = ethernet(GATEWAY_MAC, pod.nic.mac, 0x0800, ipv4(forged, target, udp(dst_port=PORT)))
        assert world.outcome(pod, frame) is PlaneCounter.DROP_SPOOFED_IP


def test_nor_can_a_pod_of_a_subnet_that_was_stored_without_admission(world):
    tenant = TenantId(PROVIDER.vpc_id, 81)
    subnet = world.first.world.subnet(tenant, "240.1.24.1/24")
    pod = world.first.do(lambda: world.first.world.pod(subnet, "240.1.24.9"))
    world.first.do(world.first.world.apply)
    frame = opening(pod, "10.80.0.10", TARGET, Protocol.UDP)
    assert world.outcome(pod, frame) is PlaneCounter.DROP_SPOOFED_IP
    world.first.do(lambda: world.first.world.remove_pod(pod))
    world.first.world.remove(subnet)


def test_a_backend_cannot_open_a_flow_to_a_caller_address_by_any_route(world):
    of_pod = source(world.client, NEAR)
    world.put(objects.route_table(PROVIDER, objects.peering("240.0.0.0/4", TWO)))
    of_this_node = RANGES[ONE][201]
    of_a_pods_offset = RANGES[ONE][11]
    for address in (of_pod, of_this_node, of_a_pods_offset):
        frame = opening(world.bystander, str(address), 80, Protocol.TCP)
        assert world.outcome(world.bystander, frame) is PlaneCounter.DROP_NO_FLOW
    before = world.plane.drops()["bpf.no_flow"]
    assert not world.backends[FAR].pings(str(of_this_node), "-W1")
    assert world.plane.drops()["bpf.no_flow"] > before


def test_a_client_of_a_node_port_cannot_present_a_caller_address(world):
    first = world.first
    default = first.world.subnet(TenantId(DEFAULT_VPC_ID, 1), "198.51.100.1/24")
    host = first.do(lambda: first.world.pod(default, "198.51.100.7"))
    host.nic = host.nic._replace(is_host=True)
    first.do(first.world.apply)
    found, service = objects.service(PROVIDER, "10.96.0.3", (PORT, TARGET), caller_addresses=True)
    found = replace(
        found, addresses=(model.SliceAddress(IPv4Address("10.80.0.10"), node=first.machine.name),)
    )
    ports = (Port(PORT, Protocol.UDP, 30_001),)
    spec = NodePortSpec(service.namespace, service.name, ports, (), (), service.vpc, is_local=True)
    first.world.put(NodePortVpc(service.vpc), found, service, spec)
    for client, seen in (("203.0.113.5", "203.0.113.5"), ("240.1.24.9", NAT_SOURCES[0])):
        packet = ipv4(client, str(node_port_rules.RANGE[30_001]), udp(dst_port=30_001))
        frame = ethernet(GATEWAY_MAC, host.nic.mac, 0x0800, packet)
        assert world.outcome(host, frame) is PlaneCounter.PASS_TO_BACKEND
        [flow] = (flow for key, flow in flows(first.world) if key.client_ip == IPv4Address(client).packed)
        assert str(IPv4Address(flow.nat_ip)) == seen
    first.do(lambda: first.world.remove_pod(host))


@pytest.mark.parametrize("endpoint", [NEAR, FAR])
def test_a_trace_predicts_the_address(world, endpoint):
    probe = TracePacket(
        world.client.nic.ifindex, world.client.nic.ip, IPv4Address(endpoint), PORT, Protocol.TCP
    )
    predicted = world.first.do(lambda: world.plane.predict(probe))
    assert predicted.caller_addresses == (source(world.client, endpoint),)
