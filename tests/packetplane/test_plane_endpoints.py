"""VpcEndpoints in BPF: real kernels on both sides, and frames that no kernel would send."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from ipaddress import IPv4Network
from struct import pack
from typing import Any

import pytest

from juneau.model.cluster import Subnet
from juneau.model.ids import TenantId
from juneau.packetplane.bpf import abi
from juneau.packetplane.maps import pinned_map_readers
from tests.packetplane.frames import ethernet, ipv4, udp
from tests.packetplane.plane_endpoints import ASK, PORT, TARGET, ask, echo, flows, hello, running, say
from tests.packetplane.plane_harness import GATEWAY_MAC, PlaneHarness, Pod, world
from tests.stand_ins import plane_objects as objects

pytestmark = pytest.mark.root

GUEST, PROVIDER = TenantId(7, 70), TenantId(8, 80)
"""Both VPCs have the Subnet 10.80.0.0/24, and Pods with the same addresses."""
POOL = IPv4Network("10.80.255.0/28")
TO_PROVIDER, TO_OWN, UNUSED = "10.80.255.2", "10.80.255.3", "10.80.255.9"
NAT_SOURCE = "10.80.0.200"
ROUTES = objects.route(POOL, "vpcEndpoint"), objects.route("10.80.0.64/26", "blackhole")
OWNERS = {"10.96.0.1": PROVIDER, "10.96.0.2": GUEST}
"""Of the Services."""


@dataclass
class Scene:
    world: PlaneHarness
    guest: Subnet
    client: Pod
    other_client: Pod
    """Also a second backend in the client's own VPC."""
    backend: Pod
    """In the provider's VPC, with the client's address."""
    neighbour: Pod
    """A backend in the client's own VPC."""

    def serve(self, cluster_ip: str, *backends: Pod, target: int = TARGET, **more: Any) -> None:
        """Put backends behind a Service. `more`: as in `objects.service`."""
        addresses = [pod.ip for pod in backends]
        self.world.put(*objects.service(OWNERS[cluster_ip], cluster_ip, (PORT, target), addresses, **more))

    def permit(self, ip: str, cluster_ip: str) -> None:
        self.world.put(objects.endpoint(GUEST, ip, cluster_ip))

    def revoke(self, ip: str) -> None:
        self.world.put(objects.endpoint(GUEST, ip, "10.96.0.2", accepted=False))

    def changes(self, *frames: bytes) -> dict[str, int]:
        """Send frames from the client, and return the counters that changed."""
        before = self.world.counts()
        self.client.emit(*frames)
        return dict(self.world.counts() - before)


@pytest.fixture(scope="module")
def made() -> Iterator[Scene]:
    with world() as found:
        guest = found.subnet(GUEST, "10.80.0.1/24")
        provider = found.subnet(PROVIDER, "10.80.0.1/24", nat_source=NAT_SOURCE)
        found.put(objects.route_table(GUEST, *ROUTES))
        client, other = found.pod(guest, "10.80.0.10"), found.pod(guest, "10.80.0.11", mtu=1500)
        backend, neighbour = found.pod(provider, "10.80.0.10"), found.pod(guest, "10.80.0.12")
        found.apply()
        with echo(client, "client"), echo(backend, "provider"), echo(neighbour, "own"), echo(other, "other"):
            yield Scene(found, guest, client, other, backend, neighbour)


@pytest.fixture
def scene(made: Scene) -> Scene:
    """Both endpoints forward to one backend each."""
    made.serve("10.96.0.1", made.backend)
    made.serve("10.96.0.2", made.neighbour)
    made.permit(TO_PROVIDER, "10.96.0.1")
    made.permit(TO_OWN, "10.96.0.2")
    return made


def test_client_and_backend_may_have_the_same_address_in_different_vpcs(scene: Scene) -> None:
    name, seen, port, _ = hello(scene.client, TO_PROVIDER)
    assert (name, seen) == ("provider", NAT_SOURCE)
    assert 1024 <= int(port) < 20_000
    assert ask(scene.client, TO_PROVIDER)[:2] == ["provider", NAT_SOURCE]


def test_backend_of_the_own_vpc_sees_the_client(scene: Scene) -> None:
    name, seen, port, _ = hello(scene.client, TO_OWN)
    assert (name, seen) == ("own", "10.80.0.10")
    assert int(port) >= 61_000


def test_a_backend_can_reach_itself_by_hairpin_nat(scene: Scene) -> None:
    assert hello(scene.neighbour, TO_OWN)[:2] == ["own", TO_OWN]
    assert ask(scene.neighbour, TO_OWN)[:2] == ["own", TO_OWN]


@pytest.mark.parametrize("ip", [TO_PROVIDER, TO_OWN])
@pytest.mark.parametrize("size", [1_000, 1_422, 1_423, 9_000, 60_000])
def test_datagrams_of_any_size_pass_both_ways(scene: Scene, ip: str, size: int) -> None:
    """Larger ones are fragmented: only the first fragment has ports."""
    name, seen, length = ask(scene.client, ip, size)
    assert int(length) == len(f"{name} {seen} ") + size


def test_the_mss_is_clamped_to_the_mtu_of_the_vpc(scene: Scene) -> None:
    """This client's interface has an MTU of 1500, the plane one of 1450."""
    assert int(hello(scene.other_client, TO_PROVIDER)[3]) <= 1450 - 40


def test_only_permitted_addresses_answer(scene: Scene) -> None:
    syn = tcp_frame(scene.client, UNUSED, 40_000)
    assert scene.changes(syn) == {"no_endpoint": 1}
    scene.revoke(TO_OWN)
    assert scene.changes(tcp_frame(scene.client, TO_OWN, 40_001)) == {"no_endpoint": 1}


def test_a_port_that_the_service_lacks_is_refused_by_the_stack(scene: Scene) -> None:
    assert scene.changes(tcp_frame(scene.client, TO_OWN, 40_002, port=81)) == {"to_service": 1}


def test_a_service_without_ready_backend_is_refused_by_the_stack(scene: Scene) -> None:
    scene.serve("10.96.0.2", not_ready=[scene.neighbour.ip])
    assert scene.changes(tcp_frame(scene.client, TO_OWN, 40_003)) == {"to_service": 1}


def test_blackhole_beats_the_shorter_route_to_the_subnet(scene: Scene) -> None:
    """Pods of the same Subnet reach each other directly, without any route."""
    frame = ethernet(GATEWAY_MAC, scene.client.nic.mac, 0x0800, ipv4(scene.client.ip, "10.80.0.70", udp()))
    assert scene.changes(frame) == {"blackhole": 1}


@pytest.mark.parametrize(
    ("reason", "fields"),
    [("ttl_exceeded", {"ttl": 1}), ("lost_fragment", {"fragment": 0x00B9})],
)
def test_packets_that_cannot_be_forwarded_are_counted(
    scene: Scene, reason: str, fields: dict[str, int]
) -> None:
    packet = ipv4(scene.client.ip, TO_PROVIDER, udp(dst_port=PORT), **fields)
    frame = ethernet(GATEWAY_MAC, scene.client.nic.mac, 0x0800, packet)
    assert scene.changes(frame)[reason] == 1


def test_ip_options_and_short_headers_are_refused(scene: Scene) -> None:
    """With a source route, a packet would go elsewhere than its address says."""
    with_options = ipv4(scene.client.ip, TO_PROVIDER, b"\x83\x07\x04\x0a\x50\x00\x0c\x00" + udp(), first=0x47)
    short = ipv4(scene.client.ip, TO_PROVIDER, pack("!HH", 40_000, PORT), proto=6)
    for packet, reason in ((with_options, "ip_options"), (short, "malformed")):
        frame = ethernet(GATEWAY_MAC, scene.client.nic.mac, 0x0800, packet)
        assert scene.changes(frame) == {reason: 1}


def test_a_wrong_checksum_stays_wrong(scene: Scene) -> None:
    before = scene.backend.snmp("Tcp", "InCsumErrors")
    scene.client.emit(tcp_frame(scene.client, TO_PROVIDER, 40_004, checksum=0x1234))
    assert scene.backend.snmp("Tcp", "InCsumErrors") == before + 1


def test_an_icmp_error_of_the_backend_reaches_the_client(scene: Scene) -> None:
    """No socket listens on this port of the backend, so its kernel sends an ICMP error."""
    scene.serve("10.96.0.1", scene.backend, target=7171)
    code = ASK.replace('b"x" * %d); answer', 'b"x" * %d)\ntry: answer') % (TO_PROVIDER, PORT, 1)
    found = scene.client.python(code + "\nexcept OSError as error: print(error.errno)")
    assert found.stdout.strip() == "111"


def test_an_icmp_error_of_the_client_reaches_the_backend(scene: Scene) -> None:
    """The client closes its socket before the answer comes."""
    late = """
import socket
link = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); link.bind(("0.0.0.0", 7272)); print("up")
data, peer = link.recvfrom(99); link.connect(peer); input(); input(); link.send(b"late")
link.settimeout(60)
try: link.recv(9)
except OSError as error: print(error.errno)
"""
    scene.serve("10.96.0.1", scene.backend, target=7272)
    with running(scene.backend, late) as process:
        assert say(process) == "up"
        scene.client.python(
            "import socket\nlink = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)\n"
            f'link.sendto(b"x", ("{TO_PROVIDER}", {PORT}))'
        )
        assert say(process) == "111"


def test_path_mtu_discovery_passes_an_endpoint(scene: Scene) -> None:
    """A router behind the backend's side reports that the packet was too big."""
    code = f"""
import socket
link = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); link.setsockopt(0, 10, 2)
link.bind(("0.0.0.0", 41000)); link.connect(("{TO_PROVIDER}", {PORT})); link.send(b"x" * 1400); print("sent")
input()
try: link.send(b"x" * 1400)
except OSError: pass
print(link.getsockopt(0, 14))
"""
    with running(scene.client, code) as process:
        assert process.stdout is not None
        assert process.stdout.readline().strip() == "sent"
        [value] = [value for key, value in flows(scene.world) if (key.client_port, key.proto) == (41_000, 17)]
        sent = pack("!HHHH", value.nat_port, value.backend_port, 1408, 0)
        about = ipv4(NAT_SOURCE, scene.backend.ip, sent, total=1428)
        too_big = b"\x03\x04\0\0" + pack("!HH", 0, 1300) + about
        checked = too_big[:2] + checksum(too_big) + too_big[4:]
        packet = ipv4(scene.backend.ip, NAT_SOURCE, checked, proto=1)
        scene.backend.emit(ethernet(GATEWAY_MAC, scene.backend.nic.mac, 0x0800, packet))
        assert say(process) == "1300"


def test_a_flow_keeps_its_backend_while_that_is_listed(scene: Scene) -> None:
    """TCP stays on a backend that is not ready; UDP and new connections go to the others."""
    code = f"""
import socket
tcp = socket.create_connection(("{TO_OWN}", {PORT}), timeout=60); lines = tcp.makefile()
udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); udp.settimeout(60); udp.connect(("{TO_OWN}", {PORT}))
name = lines.readline().split()[0]
while True:
    input()
    tcp.sendall(b"still\\n"); udp.send(b"x")
    print(name, lines.readline().strip(), udp.recv(99).split()[0].decode())
"""
    with running(scene.client, code) as process:
        assert say(process) == "own still own"
        scene.serve("10.96.0.2", scene.neighbour, scene.other_client)
        assert say(process) == "own still own"
        scene.serve("10.96.0.2", scene.other_client, not_ready=[scene.neighbour.ip])
        assert say(process) == "own still other"
        assert hello(scene.client, TO_OWN)[0] == "other"


def test_a_connection_ends_when_its_backend_is_removed(scene: Scene) -> None:
    """Its next segment goes to the VPC's stack, which resets the connection."""
    code = f"""
import socket
tcp = socket.create_connection(("{TO_OWN}", {PORT}), timeout=60); tcp.makefile().readline(); print("open")
input(); tcp.sendall(b"x"); print("sent")
"""
    with running(scene.client, code) as process:
        assert process.stdout is not None
        process.stdout.readline()
        scene.serve("10.96.0.2", scene.other_client)
        before = scene.world.counts()
        assert say(process) == "sent"
        after = scene.world.counts()
    assert after["to_service"] > before["to_service"]
    assert after["removed"] == before["removed"] + 1


def test_pointing_an_endpoint_elsewhere_ends_flows_to_the_old_service(scene: Scene) -> None:
    code = f"""
import socket
udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); udp.settimeout(60); udp.connect(("{TO_OWN}", {PORT}))
while True: input(); udp.send(b"x"); print(udp.recv(99).split()[0].decode())
"""
    with running(scene.client, code) as process:
        assert say(process) == "own"
        scene.permit(TO_OWN, "10.96.0.1")
        assert say(process) == "provider"


def test_a_datagram_of_an_open_flow_needs_the_route_and_the_gateway(scene: Scene) -> None:
    """BPF looks up no route for it, as long as nothing changes."""
    unanswered = udp(dst_port=PORT)[:6] + b"\1\1hello"  # has a wrong checksum
    packet = ipv4(scene.client.ip, TO_PROVIDER, unanswered)
    to_gateway, to_neighbour = (
        ethernet(mac, scene.client.nic.mac, 0x0800, packet) for mac in (GATEWAY_MAC, b"\2" * 6)
    )
    assert scene.changes(to_gateway, to_gateway)["to_backend"] == 2
    assert scene.changes(to_neighbour)["unknown_mac"] == 1
    scene.world.put(objects.route_table(GUEST))
    try:
        changes = scene.changes(to_gateway)
        assert "no_route" in changes
        assert "to_backend" not in changes
    finally:
        scene.world.put(objects.route_table(GUEST, *ROUTES))


def test_flows_do_not_use_an_old_address_of_the_node(scene: Scene) -> None:
    """A Pod of the provider may have it by now, and would get the replies."""
    code = f"""
import socket
udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); udp.settimeout(60)
udp.connect(("{TO_PROVIDER}", {PORT}))
while True: input(); udp.send(b"x"); print(udp.recv(99).split()[1].decode())
"""
    with running(scene.client, code) as process:
        assert say(process) == NAT_SOURCE
        scene.world.put(objects.nat_source(PROVIDER, "10.80.0.201"))
        try:
            assert say(process) == "10.80.0.201"
        finally:
            scene.world.put(objects.nat_source(PROVIDER, NAT_SOURCE))


def test_another_pod_with_the_backends_address_gets_nothing_of_its_flows(scene: Scene) -> None:
    """The node gets the event of the new Pod before the old one is removed from the backends."""
    found = scene.world
    first = found.pod(scene.guest, "10.80.0.30")
    found.plane.put_nic(first.nic)
    scene.serve("10.96.0.2", first)
    sender = f"""
import socket
udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); udp.bind(("0.0.0.0", 42000))
while True: input(); udp.sendto(b"secret", ("{TO_OWN}", {PORT})); print("sent")
"""
    try:
        with running(scene.client, sender) as process:
            say(process)
            opened = {value.backend_ifindex for key, value in flows(found) if key.client_port == 42_000}
            assert opened == {first.nic.ifindex}
            found.plane.remove_nic(first.nic.ifindex)
            found.remove_pod(first)
            unknown_peer = found.pod(scene.guest, "10.80.0.30")
            found.plane.put_nic(unknown_peer.nic)
            scene.serve("10.96.0.2")  # the old Pod is gone from the list
            say(process)
            assert unknown_peer.snmp("Udp", "NoPorts") == 0
            found.plane.remove_nic(unknown_peer.nic.ifindex)
            found.remove_pod(unknown_peer)
    finally:
        found.pods[:] = [pod for pod in found.pods if pod.ip != "10.80.0.30"]


def test_affinity_keeps_a_client_on_its_backend(scene: Scene) -> None:
    scene.serve("10.96.0.2", scene.neighbour, scene.other_client, affinity_s=60)
    names = {hello(scene.client, TO_OWN)[0] for _ in range(8)}
    assert len(names) == 1
    gone, left = (scene.neighbour, "other") if names == {"own"} else (scene.other_client, "own")
    others = [pod for pod in (scene.neighbour, scene.other_client) if pod is not gone]
    scene.serve("10.96.0.2", *others, affinity_s=60)
    assert hello(scene.client, TO_OWN)[0] == left


def test_without_affinity_connections_are_spread(scene: Scene) -> None:
    scene.serve("10.96.0.2", scene.neighbour, scene.other_client)
    names = (hello(scene.client, TO_OWN)[0] for _ in range(64))
    first = next(names)
    assert {first, next((name for name in names if name != first), first)} == {"own", "other"}


def test_when_no_source_port_is_free_it_is_counted_and_ends_by_itself(scene: Scene) -> None:
    """Datagrams from 65,000 ports of two Pods to one backend, which has 18,976 source ports for them."""
    before = scene.world.counts()
    flood(scene.client, TO_PROVIDER, range(500, 20_500))
    after = scene.world.counts()
    assert after["no_source_port"] > before["no_source_port"]
    opened = pinned_map_readers.open_map(scene.world.settings, abi.ENDPOINT_FLOW_MAP)
    at = abi.place("endpoint_flow", "last_seen_ns")[0]
    for key, value in opened.items().items():  # as if a minute had passed
        opened.set(key, value[:at] + bytes(8) + value[at + 8 :])
    opened.close()
    flood(scene.other_client, TO_PROVIDER, range(500, 1_000))
    assert scene.world.counts()["no_source_port"] == after["no_source_port"]
    assert hello(scene.client, TO_PROVIDER)[0] == "provider"


def flood(client: Pod, ip: str, ports: range) -> None:
    """Send one datagram from each of `ports`, as fast as possible."""
    head = ethernet(GATEWAY_MAC, client.nic.mac, 0x0800, ipv4(client.ip, ip, bytes(9)))
    client.python(
        "import socket, struct\n"
        "link = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0); link.bind(('eth0', 0))\n"
        f"head = bytes.fromhex('{head[:34].hex()}')\n"
        f"for port in range({ports.start}, {ports.stop}):\n"
        f"    link.send(head + struct.pack('!HHHHB', port, {PORT}, 9, 0, 120))",
        timeout=180,
    )


def tcp_frame(client: Pod, ip: str, source_port: int, *, port: int = PORT, checksum: int = 0) -> bytes:
    """A SYN."""
    segment = pack("!HHIIBBHHH", source_port, port, 1, 0, 0x50, 0x02, 1000, checksum, 0)
    return ethernet(GATEWAY_MAC, client.nic.mac, 0x0800, ipv4(client.ip, ip, segment, proto=6))


def checksum(data: bytes) -> bytes:
    from juneau.netstack.wire import checksum as wire

    return wire.checksum(data).to_bytes(2, "big")
