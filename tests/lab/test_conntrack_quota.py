"""The entries of Vpcs in the node's conntrack table, and their quota, with real packets."""

from __future__ import annotations

import errno
import os
import signal
import socket
import struct
import time
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from juneau.control.api.resources import NetworkPolicy, Pod
from juneau.lab.network import namespaces
from juneau.lab.settings import NODE_ADDRESS
from juneau.node.networking import conntrack, conntrack_quota
from juneau.node.networking.netns import run_inside
from juneau.node.observe import client
from juneau.packetplane.bpf import abi
from juneau.packetplane.bpf.maps import _MAP_UPDATE_ELEM
from juneau.packetplane.flows import expired_flow_gc
from juneau.packetplane.maps import pinned_map_readers
from juneau.packetplane.maps.packet_dry_run import TracePacket
from tests.lab.endpoint_lab import BACKEND_PORT, TIMEOUT_S, EndpointLab, pod, received, service
from tests.lab.gateway_lab import PUBLIC, gateway, routes
from tests.manifests.manifest_text import subnet, vpc
from tests.timing.waiting import wait_until, wait_until_gone

pytestmark = pytest.mark.root

NODE, NODE_PORT, API = str(NODE_ADDRESS), 30_001, "10.96.0.1"
UDP_NODE_PORT = 30_002
TENANTS = "blue", "green", "red"
ISOLATION = """{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: closed},
  spec: {podSelector: {matchLabels: {app: blue}}, policyTypes: [Egress]}}"""
_BPF_EXIST = 2
_RESET = socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)


def objects():
    for name in TENANTS:
        provider = f"{{provider: {{natSourceSubnet: {name}, nodePorts: true}}}}"
        yield vpc(name, f"{{apiServer: true, service: {provider}}}")
        yield from (subnet(name, name), gateway(name), routes(name, "0.0.0.0/0"), pod(name, name, app=name))
    port = f"[{{port: 80, targetPort: {BACKEND_PORT}, nodePort: {NODE_PORT}}}]"
    yield service("blue", "blue", ports=port, more=", type: NodePort")
    port = f"[{{port: 80, protocol: UDP, targetPort: {BACKEND_PORT}, nodePort: {UDP_NODE_PORT}}}]"
    yield service("green", "green", ports=port, more=", type: NodePort")
    yield from (pod("ordinary"), pod("node", on_node=True))


class ConntrackLab:
    """A lab whose node has a link to a server, in a namespace of its own."""

    def __init__(self, lab, netns):
        self.lab, self.netns = lab, netns

    def entries(self):
        """As the kernel prints them, without those of the lab's own programs."""
        lines = self.lab.inside("node", Path("/proc/thread-self/net/nf_conntrack").read_text).splitlines()
        return [line for line in lines if "src=169.254.77." in line or "src=0.77." in line]

    def map(self, spec):
        return closing(pinned_map_readers.open_map(self.lab.cli.settings.plane, spec))

    def charged(self):
        with self.map(abi.CONNTRACK_MAP) as charged:
            return charged.items()

    def age(self, spec, struct_name, field, seconds=10**7):
        """Set a time to `seconds` ago, in all entries that have one."""
        earlier = struct.pack("=q", time.monotonic_ns() - seconds * 10**9)
        start, size = abi.place(struct_name, field)
        with self.map(spec) as opened:
            for key, value in opened.items().items():
                if any(value[start : start + size]):
                    aged = value[:start] + earlier + value[start + size :]
                    # `set` would bring back an entry that the daemon has deleted meanwhile.
                    opened._call(_MAP_UPDATE_ELEM, key, aged, _BPF_EXIST, unless=errno.ENOENT)

    def expire_flows(self, seconds=10**7):
        self.age(abi.ENDPOINT_FLOW_MAP, "endpoint_flow", "last_seen_ns", seconds)

    def flows(self):
        with self.map(abi.ENDPOINT_FLOW_MAP) as flows:
            return [abi.EndpointFlowValue.unpack(value) for value in flows.items().values()]

    def udp_server(self, port):
        made = run_inside(self.netns, partial(socket.socket, type=socket.SOCK_DGRAM))
        made.bind((PUBLIC, port))
        return made

    def wait_until_free(self):
        wait_until_gone(lambda: self.entries() or self.charged())

    @contextmanager
    def connections(self, name, count):
        """Yield both ends of established connections from a Pod through its gateway."""
        with ExitStack() as opened:
            listener = opened.enter_context(
                run_inside(self.netns, partial(socket.create_server, (PUBLIC, 0)))
            )
            pairs = []
            for _ in range(count):
                dial = partial(socket.create_connection, listener.getsockname(), TIMEOUT_S)
                pairs.append((self.lab.inside(name, dial), listener.accept()[0]))
                for end in pairs[-1]:
                    opened.enter_context(end).settimeout(TIMEOUT_S)
            yield pairs
            for end in (end for pair in pairs for end in pair if end.fileno() >= 0):
                end.setsockopt(*_RESET)

    def flood(self, name, to, count):
        """Send a datagram to each of `count` ports. Nobody answers."""
        with self.lab.receive(name) as sender:
            for port in range(count):
                sender.sendto(b"x", (to, 1_000 + port))


@contextmanager
def scene_in(folder, *, has_process):
    with EndpointLab(folder, *objects(), has_process=has_process).running() as lab, ExitStack() as made:
        name = f"servers-{lab.cli.settings.name}"
        namespaces.create(name)
        made.callback(namespaces.remove, name)
        script = f"""
            ip link add out type veth peer eth0 netns {name}
            ip addr add 11.0.0.1/24 dev out; ip link set out up
            ip -n {name} addr add {PUBLIC}/24 dev eth0; ip -n {name} link set eth0 up
            sysctl -qw net.netfilter.nf_conntrack_udp_timeout=3600
            sysctl -qw net.netfilter.nf_conntrack_icmp_timeout=3600
            sysctl -qw net.netfilter.nf_conntrack_tcp_timeout_time_wait=3600
        """
        lab.run("node", "sh", "-ec", script).check_returncode()
        yield ConntrackLab(lab, namespaces.path(name))


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(conntrack_quota, "_EVERY_S", 0.05)
        with scene_in(tmp_path_factory.mktemp("conntrack"), has_process=False) as scene:
            yield scene


@pytest.fixture
def scene(running):
    yield running
    running.lab.apply(*objects())
    running.expire_flows()
    running.wait_until_free()


def established(scene):
    return sum("ESTABLISHED" in line for line in scene.entries())


def test_closed_connections_lose_their_entries_and_open_ones_keep_theirs(scene):
    with scene.connections("blue", 20) as pairs:
        assert established(scene) == len(scene.charged()) == 20
        for end in (end for pair in pairs[1:] for end in pair):
            end.close()
        wait_until(lambda: len(scene.entries()) == len(scene.charged()) == 1)
        assert scene.lab.send(pairs[0][1], pairs[0][0]) == "x"


def test_expired_flows_lose_their_entries(scene):
    with scene.connections("blue", 1), scene.lab.listen("blue") as listener:
        scene.flood("blue", PUBLIC, 3)
        scene.lab.run("blue", "ping", "-c1", PUBLIC).check_returncode()
        with (
            scene.lab.inside("green", partial(socket.create_connection, (API, 80), TIMEOUT_S)) as to_api,
            scene.lab.connection("ordinary", NODE, listener, port=NODE_PORT),
        ):
            to_api.setsockopt(*_RESET)
            assert len(scene.entries()) == len(scene.charged()) == 7
            scene.expire_flows()
            scene.wait_until_free()


def exchange(client, server, to, replies=1):
    """Send a request and its replies. Return the source that the server sees."""
    for end in (client, server):
        end.settimeout(TIMEOUT_S)
    client.sendto(b"?", to)
    source = server.recvfrom(1)[1]
    for _ in range(replies):
        server.sendto(b"!", source)
        assert client.recv(1) == b"!"
    return source


@pytest.mark.parametrize(("replies", "idle_s"), [(1, 11), (2, 61)], ids=["one reply", "a stream of replies"])
@pytest.mark.parametrize("path", ["gateway", "node port"])
def test_an_idle_udp_flow_outlasts_a_dns_query(scene, path, replies, idle_s):
    """TURN, SIP and WireGuard need their source port, and what the server sends between two keepalives."""
    lab, is_egress = scene.lab, path == "gateway"
    to = (PUBLIC, 3_478) if is_egress else (NODE, UDP_NODE_PORT)
    with (
        scene.udp_server(53) as dns,
        lab.receive("blue") as resolver,
        scene.udp_server(to[1]) if is_egress else lab.receive("green", BACKEND_PORT) as server,
        lab.receive("blue" if is_egress else "ordinary") as client,
    ):
        exchange(resolver, dns, (PUBLIC, 53), replies)
        source = exchange(client, server, to, replies)
        scene.expire_flows(idle_s)
        wait_until(lambda: 53 not in [flow.backend_port for flow in scene.flows()])
        assert lab.fate(lambda: server.sendto(b"x", source), lambda: received(client)) == "x"
        assert exchange(client, server, to) == source


def test_a_closed_connection_lasts_until_its_last_data_is_acknowledged(scene):
    lose = "add table ip loss; add chain ip loss inbound { type filter hook input priority 0; policy drop; }"
    with scene.connections("blue", 1) as [(client, server)]:
        client.shutdown(socket.SHUT_WR)
        assert server.recv(1) == b""
        scene.lab.run("blue", "nft", lose).check_returncode()
        try:
            server.sendall(b"last")
            server.shutdown(socket.SHUT_WR)
            wait_until(lambda: scene.flows()[0].state & abi.FlowState.CLOSED)
            assert not expired_flow_gc.is_expired(socket.IPPROTO_TCP, scene.flows()[0].state, 119 * 10**9)
        finally:
            scene.lab.run("blue", "nft", "delete table ip loss").check_returncode()
        assert client.recv(4) == b"last"
        scene.wait_until_free()


def test_evicted_flows_lose_their_entries(scene):
    with scene.connections("blue", 5), scene.map(abi.ENDPOINT_FLOW_MAP) as flows:
        for key in flows.items():
            flows.delete(key)
        scene.wait_until_free()


def test_a_deleted_pod_leaves_no_entries(scene):
    with scene.connections("green", 5):
        assert established(scene) == 5
        scene.lab.delete(Pod, "green")
        scene.wait_until_free()


@pytest.mark.parametrize("change", [ISOLATION, routes("blue")], ids=["policy", "route"])
def test_idle_flows_that_stay_revoked_lose_their_entries(scene, change):
    def revoked():
        return sum(any(value[8:]) for value in scene.charged().values())

    def permit():
        scene.lab.apply(*objects())
        if change == ISOLATION:
            scene.lab.delete(NetworkPolicy, "closed")

    with scene.connections("blue", 3) as pairs, scene.connections("green", 1):
        scene.lab.apply(change)
        wait_until(lambda: revoked() == 3)
        permit()
        wait_until(lambda: revoked() == 0)
        assert scene.lab.send(pairs[0][1], pairs[0][0]) == "x"
        with scene.map(abi.POLICY_DENIAL_MAP) as denials:
            assert denials.items() == {}
        scene.lab.apply(change)
        wait_until(lambda: revoked() == 3)
        scene.age(abi.CONNTRACK_MAP, "conntrack_entry", "revoked_ns")
        wait_until(lambda: established(scene) == len(scene.charged()) == 1)
        permit()


@pytest.fixture
def small_table(scene, monkeypatch):
    """nf_conntrack_max is the machine's, so only the daemon assumes 4,096."""
    monkeypatch.setattr(conntrack, "table_size", lambda: 4_096)
    with scene.map(abi.CONFIG_MAP) as config:
        wait_until(lambda: abi.PlaneConfig.unpack(config.get(abi.u32(0))).max_conntrack == 2_048)


@pytest.mark.usefixtures("small_table")
def test_tenants_cannot_fill_the_table_or_lock_each_other_out(scene):
    lab = scene.lab
    with scene.connections("red", 2) as pairs, lab.listen("blue"):
        scene.flood("blue", PUBLIC, 3_000)
        assert len(scene.entries()) == pytest.approx(768, abs=8)
        scene.flood("green", PUBLIC, 3_000)
        assert len(scene.entries()) == pytest.approx(768 + 384, abs=8)
        assert lab.ask("blue", API) == "bpf.conntrack_quota"
        found = client.get(
            lab.lab.state.control, "trace", {"source": "default/blue", "target": f"{PUBLIC}:80"}
        )
        assert found["counter"] == "bpf.conntrack_quota"
        assert "conntrack" in found["cause"]
        assert lab.ask("ordinary", NODE, NODE_PORT) == "answered", "ingress has an account of its own"
        assert lab.ask("red", API) == "answered"
        assert lab.send(*pairs[0]) == "x"
    scene.expire_flows()
    wait_until(lambda: lab.ask("blue", API) == "answered")


def test_a_flood_on_a_node_port_locks_out_neither_other_vpcs_nor_the_pods_of_its_own(scene):
    lab, plane = scene.lab, scene.lab.lab.node.plane

    async def correct_counts():  # on the daemon's loop, because a scan is not thread-safe
        list(plane._upkeep.run())

    wait_until_gone(scene.flows)  # those of earlier tests would use up the quota
    maps = plane.maps
    share = maps.config.max_flows
    maps.configure(max_flows=50)
    try:
        with lab.listen("blue"), lab.receive("green", BACKEND_PORT) as backend, ExitStack() as clients:
            for _ in range(60):
                clients.enter_context(lab.receive("ordinary")).sendto(b"x", (NODE, UDP_NODE_PORT))
            assert [received(backend) for _ in range(51)] == ["x"] * 50 + [""]
            lab.do(correct_counts())
            assert lab.ask_udp("ordinary", NODE, UDP_NODE_PORT, backend) == "bpf.too_many_flows"
            addresses = IPv4Address(PUBLIC), IPv4Address(abi.NODE_PORT_BASE + UDP_NODE_PORT)
            traced = TracePacket(maps.config.host_ifindex, *addresses, UDP_NODE_PORT, socket.IPPROTO_UDP)
            assert plane.predict(traced).counter is abi.PlaneCounter.DROP_TOO_MANY_FLOWS
            assert lab.ask("ordinary", NODE, NODE_PORT) == "answered"
            assert lab.ask("green", API) == "answered"
    finally:
        maps.configure(max_flows=share)
        # Dropped packets have opened no flow, so their entries are left to the kernel's timeout.
        lab.inside("node", lambda: conntrack.delete(conntrack.entries(socket.IPPROTO_UDP, UDP_NODE_PORT)))


def test_a_new_daemon_deletes_stale_entries_and_those_of_an_earlier_version(tmp_path):
    with (
        scene_in(tmp_path, has_process=True) as scene,
        scene.connections("blue", 5),
        scene.connections("green", 2) as kept,
        scene.lab.listen("blue") as listener,
        scene.lab.connection("ordinary", NODE, listener, port=NODE_PORT),
        scene.map(abi.ENDPOINT_FLOW_MAP) as flows,
        scene.map(abi.CONNTRACK_MAP) as charged,
    ):
        os.kill(old := scene.lab.daemon(), signal.SIGSTOP)
        ports = {caller.getsockname()[1] for caller, _ in kept}
        server = kept[0][1].getsockname()[1]
        for key in flows.items():
            found = abi.EndpointFlowKey.unpack(key)
            if found.client_port not in ports or found.endpoint_port != server:
                flows.delete(key)
        for key in [*charged.items()]:  # as of 129327f, but for the flows with an even source port
            if key[9] % 2 or key[10:12] == server.to_bytes(2):
                charged.delete(key)
        assert established(scene) == 8
        os.kill(old, signal.SIGKILL)
        scene.lab.do(scene.lab.restarted(old))
        wait_until(lambda: len(scene.entries()) == len(scene.charged()) == 2)
        assert scene.lab.send(kept[0][1], kept[0][0]) == "x"
