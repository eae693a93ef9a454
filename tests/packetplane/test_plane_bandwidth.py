"""Bandwidth limits on two nodes: which packets are charged to whom, and what an empty bucket drops.

The Pods' kernels send the packets. A Pod with `is_host` stands for the node's kernel and all behind it.
"""

from __future__ import annotations

import socket
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network
from struct import pack

import pytest

from juneau.linux.namespaces import set_netns
from juneau.model import policy
from juneau.model.bandwidth import UNLIMITED, Bandwidth
from juneau.model.ids import DEFAULT_VPC_ID, TenantId
from juneau.node.features.bandwidth_exemptions import OrdinaryPod
from juneau.node.features.bandwidth_limits import MIN_BURST_BYTES, LimitedPod
from juneau.node.features.nat_gateway_allowlists import Gateway
from juneau.packetplane.bpf import abi
from juneau.packetplane.bpf.abi_bandwidth import DIRECTIONS, KEY, LIMITED_VPC_BITS, NO_POD, Bucket
from juneau.packetplane.maps.packet_dry_run import TracePacket
from tests.packetplane.plane_harness import GATEWAY_MAC
from tests.packetplane.plane_policies import (
    DENY_INGRESS,
    TCP,
    UDP,
    Policies,
    frame_to,
    reset,
    send,
    transport,
)
from tests.packetplane.plane_two_nodes import ONE, PROVIDER, TWO, UPSTAIRS, cluster
from tests.stand_ins import plane_objects as objects
from tests.timing.waiting import WAIT_TIMEOUT_S, wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]

DEFAULT = TenantId(DEFAULT_VPC_ID, 1)
HIGH = Bandwidth(10**9, 10**9)
LOWEST = Bandwidth(1_000, 1_000)
HOST, OUTSIDE, ORDINARY_POD, VIP = "169.254.77.1", "203.0.113.7", "10.244.0.5", "10.80.0.3"
TO_NEAR, TO_FAR, TO_PROVIDER, TO_FAR_PROVIDER, TO_ORDINARY_POD = (f"10.96.0.{n}" for n in range(1, 6))
ENDPOINT = "10.80.255.2"
PORT, PROBE_PORT = 80, 30_080
HEADERS = 14 + 20 + 8
REQUEST, REPLY = 1_000, 300
"""Bytes of the frames. They differ, so that a counter tells which one it has counted."""
UDP_SEGMENT = 103


class Scene:
    def __init__(self, nodes):
        self.here, self.there = self.nodes = nodes.nodes
        self.sockets = ExitStack()
        world = self.here.world
        self.here.subnets[DEFAULT] = world.subnet(DEFAULT, "169.254.77.6/29")
        self.pods = {
            "client": self.here.pod(ONE, "10.80.0.10"),
            "near": self.here.pod(ONE, "10.80.0.11"),
            "provider": self.here.pod(PROVIDER, "10.80.0.12"),
            "other tenant": self.here.pod(TWO, "10.80.0.10"),
            "far": self.there.pod(ONE, "10.80.0.20"),
            "far upstairs": self.there.pod(UPSTAIRS, "10.80.1.20"),
            "far provider": self.there.pod(PROVIDER, "10.80.0.22"),
            "far other tenant": self.there.pod(TWO, "10.80.0.20"),
        }
        self.client = self.pods["client"]
        self.client.nic = self.client.nic._replace(probes=((PROBE_PORT, PORT),))
        nodes.apply()

        host = self.pods["host"] = self.here.pod(DEFAULT, HOST)
        host.nic = host.nic._replace(is_host=True)
        for address in (OUTSIDE, ORDINARY_POD):
            host.exec("ip", "address", "add", address, "dev", "lo")
        for address in ("169.254.77.2", "169.254.77.4"):  # BPF's SNAT addresses
            host.exec("ip", "neigh", "add", address, "lladdr", str(GATEWAY_MAC), "dev", "eth0")

        world.vip(self.here.subnets[ONE], VIP)
        world.view.service_cidr = IPv4Network("10.96.0.0/24")
        services = objects.route(world.view.service_cidr, "service")
        egress = objects.route("0.0.0.0/0", "natGateway", "nat")
        world.put(
            objects.vpc(ONE, consume=True),
            objects.vpc(DEFAULT, is_provider=True, consume=True),
            Gateway("nat", objects.vpc_name(ONE), 5, (IPv4Network(OUTSIDE),)),
            objects.route_table(ONE, services, egress, objects.route("10.80.255.0/28", "vpcEndpoint")),
            objects.route_table(DEFAULT, services),
            *objects.service(DEFAULT, "10.96.0.9", (443, 6443), ["192.0.2.10"], name=policy.API_SERVER),
        )
        for ip, tenant, backend in (
            (TO_NEAR, ONE, "10.80.0.11"),
            (TO_FAR, ONE, "10.80.0.20"),
            (TO_PROVIDER, PROVIDER, "10.80.0.12"),
            (TO_FAR_PROVIDER, PROVIDER, "10.80.0.22"),
            (TO_ORDINARY_POD, DEFAULT, ORDINARY_POD),
        ):
            world.put(*objects.service(tenant, ip, (PORT, PORT), [backend], shared=True))
        world.put(objects.endpoint(ONE, ENDPOINT, TO_FAR_PROVIDER))
        self.here.do(world.apply)

    def limit(self, tenant, bandwidth):
        for node in self.nodes:
            node.world.put(replace(node.world.view.vpc_by_id[tenant.vpc_id], bandwidth=bandwidth))

    def limit_pod(self, name, bandwidth):
        nic = self.pods[name].nic
        node = self.there if name.startswith("far") else self.here
        node.world.put(LimitedPod("shop", name, objects.subnet_name(nic.tenant), nic.ip, bandwidth))

    def remove_limits(self):
        for tenant in (ONE, PROVIDER):
            self.limit(tenant, UNLIMITED)
        for node in self.nodes:
            node.world.remove(*node.world.view.all(LimitedPod).values())

    def _places(self):
        """Yield the map and the key of each bucket, with its name, such as `one here` or `client`."""
        for node, where in ((self.here, "here"), (self.there, "there")):
            owners = {f"one {where}": (ONE, NO_POD), f"provider {where}": (PROVIDER, NO_POD)}
            for name, pod in self.pods.items():
                if pod in node.world.pods:
                    owners[name] = pod.nic.tenant, pod.nic.ifindex

            buckets = node.world.plane.maps.opened[abi.BANDWIDTH_MAP]
            for owner, (tenant, ifindex) in owners.items():
                for direction, number in DIRECTIONS.items():
                    key = KEY.pack(tenant.vpc_id, ifindex, number)
                    if buckets.get(key):
                        yield (owner, direction), buckets, key

    def buckets(self):
        return {name: Bucket.unpack(buckets.get(key)) for name, buckets, key in self._places()}

    def charged(self):
        return {name: bucket.bytes_ for name, bucket in self.buckets().items() if bucket.bytes_}

    def empty(self, *names, for_s=3_600):
        for name, buckets, key in self._places():
            if name in names:
                bucket = Bucket.unpack(buckets.get(key))
                full_at_ns = time.monotonic_ns() + bucket.burst_ns + int(for_s * 10**9)
                buckets.set(key, bucket._replace(full_at_ns=full_at_ns).pack())

    def socket(self, pod, kind=socket.SOCK_DGRAM):
        netns = f"/run/netns/{self.pods[pod].netns}"
        with ThreadPoolExecutor(1, initializer=set_netns, initargs=(netns,)) as thread:
            end = self.sockets.enter_context(thread.submit(socket.socket, type=kind).result())
        end.settimeout(WAIT_TIMEOUT_S)
        return end

    def connect(self, client, address, server):
        """Exchange a request and a reply, and return the two connected sockets."""
        own_address = {OUTSIDE: OUTSIDE, TO_ORDINARY_POD: ORDINARY_POD}.get(address, self.pods[server].ip)
        answering = self.socket(server)
        answering.bind((own_address, PORT))
        asking = self.socket(client)
        asking.connect((address, PORT))

        asking.send(bytes(REQUEST - HEADERS))
        answering.connect(answering.recvfrom(REQUEST)[1])
        answering.send(bytes(REPLY - HEADERS))
        assert len(asking.recv(REPLY)) == REPLY - HEADERS
        return asking, answering

    def run(self, pod, *arguments, **options):
        """Return the program's verdict on a frame of a Pod of the first node."""
        frame = frame_to(self.pods[pod], *arguments, **options)
        return self.here.do(lambda: send(self.here.world, self.pods[pod], frame))

    def to_far(self, pod="client", size=REQUEST):
        return self.run(pod, self.pods["far"], UDP, transport(UDP, 40_000, PORT).ljust(size - 34))

    def metrics(self):
        families = self.here.world.features.collectors["bandwidth"]()
        return {family.name: family.values for family in families}


@pytest.fixture(scope="module")
def built():
    with cluster() as nodes:
        yield Scene(nodes)


@pytest.fixture
def scene(built):
    with built.sockets:
        yield built
    built.remove_limits()


CLIENT_SIDE = ["one here", "client"]
FAR_PROVIDER_SIDE = ["provider there", "far provider"]
PATHS = {
    # client, address, server; who sends the request across a link; who receives it from one
    "switched": (("client", "10.80.0.20", "far"), CLIENT_SIDE, ["one there", "far"]),
    "routed": (("client", "10.80.1.20", "far upstairs"), CLIENT_SIDE, ["one there", "far upstairs"]),
    "Service": (("client", TO_FAR, "far"), CLIENT_SIDE, ["one there", "far"]),
    "endpoint": (("client", ENDPOINT, "far provider"), CLIENT_SIDE, FAR_PROVIDER_SIDE),
    "gateway": (("client", OUTSIDE, "host"), CLIENT_SIDE, []),
    "cluster network": (("client", TO_ORDINARY_POD, "host"), CLIENT_SIDE, []),
    "from outside": (("host", TO_PROVIDER, "provider"), [], ["provider here", "provider"]),
    "from outside, forwarded": (
        ("host", TO_FAR_PROVIDER, "far provider"),
        [],
        ["provider here", *FAR_PROVIDER_SIDE],
    ),
    "local Pod": (("client", "10.80.0.11", "near"), [], []),
    "local backend": (("client", TO_NEAR, "near"), [], []),
    "local backend of another Vpc": (("client", TO_PROVIDER, "provider"), [], []),
    "another tenant": (("other tenant", "10.80.0.20", "far other tenant"), [], []),
}


@pytest.mark.parametrize(("ends", "senders", "receivers"), PATHS.values(), ids=PATHS)
def test_a_packet_is_charged_and_dropped_where_it_crosses_a_link(scene, ends, senders, receivers):
    for tenant in (ONE, PROVIDER):
        scene.limit(tenant, HIGH)
    for name, pod in scene.pods.items():
        if pod.nic.tenant not in (TWO, DEFAULT):
            scene.limit_pod(name, HIGH)
    of_request = [(owner, "egress") for owner in senders] + [(owner, "ingress") for owner in receivers]
    of_reply = [(owner, "ingress") for owner in senders] + [(owner, "egress") for owner in receivers]

    # No other bucket matters.
    scene.empty(*scene.buckets().keys() - {*of_request, *of_reply})
    client, server = scene.connect(*ends)
    assert scene.charged() == Counter(of_request * REQUEST + of_reply * REPLY)

    def drops():
        return sum(bucket.drops + bucket.pod_drops for bucket in scene.buckets().values())

    for sender, receiver, names in ((client, server, of_request), (server, client, of_reply)):
        for name in names:
            expected = drops() + 1
            scene.empty(name)
            sender.send(b"dropped")
            wait_until(lambda expected=expected: drops() == expected)

            scene.empty(name, for_s=-1)
            sender.send(b"passed")
            assert receiver.recv(100) == b"passed"


def test_probes_and_virtual_services_are_exempt(scene):
    scene.limit(ONE, LOWEST)
    scene.limit_pod("client", LOWEST)
    scene.empty(*scene.buckets())

    assert scene.run("client", VIP, UDP, transport(UDP, 40_000, 123)) == "to_service"
    assert scene.run("host", scene.client.ip, TCP, transport(TCP, 40_000, PROBE_PORT)) == "probe"
    assert (
        scene.run("client", "10.80.0.1", TCP, transport(TCP, PORT, 40_000, 0x12), mac=GATEWAY_MAC) == "probe"
    )


def test_a_burst_passes_and_each_byte_postpones_the_refill(scene):
    scene.limit(ONE, LOWEST)
    assert scene.to_far() == "switched"
    first = scene.buckets()["one here", "egress"]

    verdicts = Counter(scene.to_far() for _ in range(200))
    bucket = scene.buckets()["one here", "egress"]
    assert bucket.bytes_ > MIN_BURST_BYTES
    assert bucket.drops == verdicts["vpc_bandwidth"] > 0

    # A frame takes 8 s at this rate, and only one may overdraw the bucket.
    assert bucket.full_at_ns - first.full_at_ns >= verdicts["switched"] * 8 * 10**9
    assert bucket.full_at_ns <= time.monotonic_ns() + bucket.burst_ns + 8 * 10**9


def test_an_empty_bucket_fills_again(scene):
    scene.limit(ONE, HIGH)
    scene.empty(("one here", "egress"), for_s=0.05)
    wait_until(lambda: scene.to_far() == "switched")
    assert scene.charged() == {("one here", "egress"): REQUEST}


@pytest.mark.parametrize("size", [1, 1_400])
def test_a_gso_packet_passes_the_lowest_limit_and_counts_as_its_segments(scene, size):
    client, server = scene.connect("client", "10.80.0.20", "far")
    scene.limit(ONE, LOWEST)

    client.setsockopt(socket.SOL_UDP, UDP_SEGMENT, size)
    client.send(bytes(45 * size))
    assert [len(server.recv(2_000)) for _ in range(45)] == [size] * 45
    total = 45 * (HEADERS + size)
    assert scene.charged() == {("one here", "egress"): total, ("one there", "ingress"): total}


def test_dropped_packets_are_not_charged(scene):
    name = "provider here", "ingress"
    payload = transport(TCP, 40_000, PORT).ljust(REQUEST - 34)
    scene.limit(PROVIDER, HIGH)
    scene.empty(name)
    for _ in range(3):
        assert scene.run("host", TO_PROVIDER, TCP, payload) == "vpc_bandwidth"

    scene.empty(name, for_s=-1)
    assert scene.run("host", TO_PROVIDER, TCP, payload) == "to_backend"
    assert scene.charged() == {name: REQUEST}


def test_a_bucket_of_0_7_0_keeps_its_counters_and_its_unpaid_bytes_are_ignored(scene):
    scene.limit(ONE, HIGH)
    stored = pack("=QQQQQQq", 10**9, 250_000_000, 0, 5_000, 7, 0, 200_000)
    key = KEY.pack(ONE.vpc_id, NO_POD, DIRECTIONS["egress"])
    scene.here.world.plane.maps.opened[abi.BANDWIDTH_MAP].set(key, stored)
    scene.here.do(scene.here.world.apply)

    assert scene.to_far() == "switched"
    bucket = scene.buckets()["one here", "egress"]
    assert (bucket.bytes_, bucket.drops) == (5_000 + REQUEST, 7)


@pytest.mark.parametrize(("owner", "drop"), [("one here", "vpc_bandwidth"), ("client", "pod_bandwidth")])
def test_small_packets_may_borrow_one_more_burst_and_are_charged(scene, owner, drop):
    if owner == "client":
        scene.limit_pod("client", LOWEST)
    else:
        scene.limit(ONE, LOWEST)

    # At this rate, a burst takes 524 s, and a frame of 512 bytes 4.1 s. The remaining 324 s are 80 frames.
    scene.empty((owner, "egress"), for_s=200)
    assert scene.to_far(size=513) == drop
    verdicts = Counter(scene.to_far(size=512) for _ in range(128))

    assert verdicts["switched"] >= 80
    assert verdicts[drop] > 0
    assert scene.charged() == {(owner, "egress"): verdicts["switched"] * 512}


def test_tcp_is_charged_the_headers_of_each_segment(scene):
    listener = scene.socket("far", socket.SOCK_STREAM)
    listener.bind(("", PORT))
    listener.listen()
    client = scene.socket("client", socket.SOCK_STREAM)
    client.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 100)
    client.connect(("10.80.0.20", PORT))
    scene.limit(ONE, HIGH)

    # A reset leaves no packets for later tests.
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, pack("ii", 1, 0))
    with listener.accept()[0] as server, client:
        client.sendall(bytes(8_800))
        assert len(server.recv(8_800, socket.MSG_WAITALL)) == 8_800

    # With timestamps, a segment has 88 bytes of data and 66 of headers.
    assert scene.charged()["one here", "egress"] >= 100 * (88 + 66)


def test_a_pod_cannot_raise_the_limit_of_its_vpc(scene):
    scene.limit(ONE, LOWEST)
    scene.limit_pod("client", HIGH)
    assert "vpc_bandwidth" in {scene.to_far() for _ in range(200)}
    assert scene.charged()["client", "egress"] == scene.charged()["one here", "egress"]


def test_a_pod_above_its_limit_takes_nothing_from_its_vpc(scene):
    scene.limit(ONE, HIGH)
    scene.limit_pod("client", LOWEST)
    scene.empty(("client", "egress"))

    assert (scene.to_far(), scene.to_far("near")) == ("pod_bandwidth", "switched")
    assert scene.metrics() == {
        "bandwidth_limit_bytes_per_second": {("vpc-7", "egress"): HIGH.egress / 8},
        "bandwidth_bytes_total": {("vpc-7", "egress"): REQUEST},
        "bandwidth_drops_total": {("vpc-7", "egress", "pod"): 1, ("vpc-7", "egress", "vpc"): 0},
    }

    scene.limit(ONE, UNLIMITED)
    assert (scene.to_far(), scene.to_far("near")) == ("pod_bandwidth", "switched")
    assert scene.metrics()["bandwidth_drops_total"] == {("vpc-7", "egress", "pod"): 2}


def test_a_denied_sender_cannot_use_up_the_receivers_limit(scene):
    scene.limit(ONE, Bandwidth(ingress=10**9))
    world = scene.there.world
    policies = Policies(world)
    policies.pod(scene.pods["far"], {})
    policies.put(DENY_INGRESS)
    try:
        scene.socket("client").sendto(b"denied", ("10.80.0.20", PORT))
        wait_until(lambda: scene.there.do(world.counts)["policy_ingress"])
        assert scene.charged() == {}
    finally:
        scene.there.do(lambda: reset(world))


def test_a_trace_neither_takes_tokens_nor_needs_any(scene):
    scene.limit(ONE, LOWEST)
    scene.empty(("one here", "egress"))
    before = scene.buckets()

    packet = TracePacket(scene.client.nic.ifindex, scene.client.nic.ip, scene.pods["far"].nic.ip)
    assert not scene.here.do(lambda: scene.here.world.plane.predict(packet)).counter.is_drop
    assert scene.buckets() == before


def test_a_new_limit_applies_at_once_and_keeps_the_counters(scene):
    scene.limit(ONE, LOWEST)
    scene.empty(("one here", "egress"))
    assert scene.to_far() == "vpc_bandwidth"

    scene.limit(ONE, HIGH)
    assert scene.to_far() == "switched"
    assert scene.buckets()["one here", "egress"].drops == 1

    scene.limit(ONE, UNLIMITED)
    assert scene.buckets() == {}
    assert scene.here.world.plane.maps.config.limited_vpcs == 0


def test_vpcs_that_share_a_bit_do_not_share_a_limit(scene):
    without_pods = objects.vpc(TenantId(ONE.vpc_id + LIMITED_VPC_BITS, 0), bandwidth=LOWEST)
    scene.here.world.put(without_pods)
    assert {scene.to_far() for _ in range(100)} == {"switched"}

    scene.limit(ONE, LOWEST)
    scene.empty(("one here", "egress"))
    scene.here.world.remove(without_pods)
    assert scene.to_far() == "vpc_bandwidth"


def test_a_resync_corrects_a_changed_limit(scene):
    scene.limit(ONE, LOWEST)
    before = scene.buckets()
    key = KEY.pack(ONE.vpc_id, NO_POD, DIRECTIONS["egress"])
    scene.here.world.plane.maps.opened[abi.BANDWIDTH_MAP].set(key, Bucket(0, 0).pack())

    scene.here.do(scene.here.world.apply)
    assert scene.buckets() == before


def test_buckets_survive_a_resync_and_a_restart(scene):
    world = scene.here.world
    scene.limit(ONE, LOWEST)
    scene.limit_pod("near", LOWEST)
    scene.empty(*scene.buckets())

    def restart():
        world.plane.close(keep_pins=True)
        world.open()

    for step in (world.apply, restart, world.apply):
        before = scene.buckets()
        scene.here.do(step)
        assert scene.buckets() == before
        assert (scene.to_far(), scene.to_far("near")) == ("vpc_bandwidth", "pod_bandwidth")


def test_an_ordinary_pod_of_the_same_node_is_exempt(scene):
    backend = OrdinaryPod("shop", "backend", IPv4Address(ORDINARY_POD))
    client = OrdinaryPod("shop", "client", IPv4Address(HOST))
    scene.here.world.put(backend, client)
    scene.sockets.callback(scene.here.world.remove, backend, client)
    for tenant in (ONE, PROVIDER):
        scene.limit(tenant, HIGH)

    scene.connect("client", TO_ORDINARY_POD, "host")
    scene.connect("host", TO_PROVIDER, "provider")
    assert scene.charged() == {}

    # Towards another node, each packet crosses this node's link once.
    scene.connect("host", TO_FAR_PROVIDER, "far provider")
    charged = scene.charged()
    assert (charged["provider here", "egress"], charged["provider here", "ingress"]) == (REQUEST, REPLY)
