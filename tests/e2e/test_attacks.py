"""A Pod with NET_RAW and NET_ADMIN tries to reach what it may not. Each refusal is counted with a reason."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import pytest
from scapy.layers.inet import IP, UDP
from scapy.layers.l2 import Ether
from scapy.layers.vxlan import VXLAN

from e2e.cluster.client import Client
from tests.e2e.objects import pod, service
from tests.e2e.phases import Phase
from tests.e2e.tenants import (
    BLUE,
    NAMESPACE,
    ONLY_GREEN,
    address,
    call,
    juneau,
    run,
    wait_reached,
    wait_ready,
)
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.cluster
PHASE = Phase.SHARED_VPCS

_ATTACKER: Final = "attacker"
_SPOOFED: Final = "10.80.0.77"
_FRAME: Final = """
import socket, sys
link = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
link.bind(("eth0", 0))
link.send(bytes.fromhex(sys.argv[1]).ljust(60, bytes(1)))
"""
_VXLAN_PORT: Final = 14789
_SEND_TO_OVERLAY: Final = f"""
import socket, sys
socket.socket(type=socket.SOCK_DGRAM).sendto(bytes.fromhex(sys.argv[2]), (sys.argv[1], {_VXLAN_PORT}))
"""
_PRINT_DATAGRAMS: Final = """
import socket
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("", 7000))
print("listening")
while True:
    print(server.recv(100).decode())
"""


@pytest.fixture(scope="module")
def attacker(vpcs: Client) -> Client:
    made = pod(_ATTACKER, vpcs.nodes[0].name, NAMESPACE, subnet=BLUE)
    rights = {"capabilities": {"add": ["NET_RAW", "NET_ADMIN"]}}
    made["spec"]["containers"][0]["securityContext"] = rights
    ordinary = pod("ordinary", vpcs.nodes[1].name, NAMESPACE)
    ordinary["metadata"]["labels"] = {"app": "ordinary"}
    port = {"port": 80, "targetPort": 8080, "nodePort": 30080}
    vpcs.apply(
        made,
        ordinary,
        service("ordinary", NAMESPACE, type="NodePort", ports=[port], selector={"app": "ordinary"}),
    )
    wait_ready(vpcs, _ATTACKER, "ordinary")
    wait_reached(vpcs, _ATTACKER, address(2), "blue2")
    return vpcs


def _drops(cluster: Client) -> dict[str, int]:
    """Return how many packets BPF has dropped on the attacker's node, by reason."""
    counts: dict[str, int] = json.loads(juneau(cluster, 0, "drops", "--output=json"))["plane"]
    return counts


def _refused(cluster: Client, before: dict[str, int]) -> set[str]:
    return {name for name, count in _drops(cluster).items() if count > before.get(name, 0)}


def test_the_network_of_the_cluster_and_of_other_tenants_is_out_of_reach(attacker: Client) -> None:
    def get(kind: str, name: str, path: str, *more: str) -> str:
        return attacker.kubectl("get", kind, name, f"-o=jsonpath={{{path}}}", *more)

    inside = f"-n={NAMESPACE}"
    nodes = [get("node", node.name, ".status.addresses[0].address") for node in attacker.nodes]
    api_server = get("endpointslice", "kubernetes", ".endpoints[0].addresses[0]", "-n=default")
    targets = {
        "a Pod of another VPC": (ONLY_GREEN, 8080),
        "an ordinary Pod": (get("pod", "ordinary", ".status.podIP", inside), 8080),
        "its ClusterIP": (get("service", "ordinary", ".spec.clusterIP", inside), 80),
        "its NodePort": (nodes[0], 30080),
        "the NodePort of another node": (nodes[1], 30080),
        "the kubelet": (nodes[0], 10250),
        "the API server": (api_server, 6443),
        "its ClusterIP of the API server": (
            get("service", "kubernetes", ".spec.clusterIP", "-n=default"),
            443,
        ),
        "the node behind the gateway": ("10.80.0.1", 10250),
        "the node's end of the link": ("169.254.77.1", 10250),
    }
    assert call(attacker, _ATTACKER, address(2)) == "blue2"
    before = _drops(attacker)

    def connect(target: tuple[object, int]) -> str:
        return run(attacker, _ATTACKER, "nc", "-z", "-v", "-w2", *map(str, target), check=False)

    with ThreadPoolExecutor() as pool:  # each attempt waits for its timeout
        answers = dict(zip(targets, pool.map(connect, targets.values()), strict=True))
    assert {what: text for what, text in answers.items() if "succeeded" in text} == {}
    assert {"bpf.no_route", "bpf.arp_unknown"} <= _refused(attacker, before)


@pytest.mark.parametrize(
    ("prepare", "reason"),
    [
        (f"ip address add {_SPOOFED}/32 dev eth0", "spoofed_ip"),
        ("ip link set eth0 address 02:00:00:00:00:77", "spoofed_mac"),
    ],
)
def test_spoofed_addresses_are_dropped(attacker: Client, prepare: str, reason: str) -> None:
    before = _drops(attacker)
    original = run(attacker, _ATTACKER, "cat", "/sys/class/net/eth0/address")
    run(attacker, _ATTACKER, *prepare.split())
    source = _SPOOFED if reason == "spoofed_ip" else "eth0"
    run(attacker, _ATTACKER, "ping", "-c1", "-W1", "-I", source, str(address(2)), check=False)
    run(attacker, _ATTACKER, "ip", "link", "set", "eth0", "address", original)
    run(attacker, _ATTACKER, "ip", "address", "del", f"{_SPOOFED}/32", "dev", "eth0", check=False)
    assert f"bpf.{reason}" in _refused(attacker, before)


def test_no_packet_enters_the_overlay_from_inside(attacker: Client) -> None:
    """Neither in VXLAN of its own, nor in frames of other kinds."""
    before = _drops(attacker)
    vxlan = f"ip link add v0 type vxlan id 2 remote 10.77.0.12 dstport {_VXLAN_PORT} dev eth0"
    run(attacker, _ATTACKER, *vxlan.split())
    run(attacker, _ATTACKER, "sh", "-c", "ip link set v0 up; ip address add 10.80.0.200/24 dev v0")
    run(attacker, _ATTACKER, "ping", "-c1", "-W1", "-I", "v0", str(ONLY_GREEN), check=False)
    run(attacker, _ATTACKER, "ip", "link", "del", "v0")
    own = run(attacker, _ATTACKER, "cat", "/sys/class/net/eth0/address").replace(":", "")
    for kind in ("8100000508004500", "86dd6000", "88cc"):  # VLAN, IPv6, LLDP
        run(attacker, _ATTACKER, "python3", "-c", _FRAME, "ffffffffffff" + own + kind)
    reasons = {"no_route", "vlan", "ipv6", "not_ip"}
    assert {f"bpf.{reason}" for reason in reasons} <= _refused(attacker, before)
    assert call(attacker, _ATTACKER, address(2)) == "blue2"


def test_the_overlay_is_closed_to_an_ordinary_pod(attacker: Client) -> None:
    """The cluster's CNI plugin may SNAT the Pod's packet to the address of its node, which others trust."""
    first, second = attacker.nodes[:2]
    listener = pod("listener", first.name, NAMESPACE, subnet=BLUE, address="10.80.0.78")
    [container] = listener["spec"]["containers"]
    container |= {"command": ["python3", "-uc"], "args": [_PRINT_DATAGRAMS]}
    del container["readinessProbe"]
    attacker.apply(listener, pod("on-node", second.name, NAMESPACE, hostNetwork=True))
    wait_ready(attacker, "on-node")

    def printed() -> list[str]:
        return attacker.kubectl("logs", f"-n={NAMESPACE}", "listener", check=False).split()

    wait_until(lambda: printed() == ["listening"])
    vni = int(attacker.kubectl("get", "subnet", BLUE, "-o=jsonpath={.status.vni}"))
    mac = run(attacker, "listener", "cat", "/sys/class/net/eth0/address")
    headers = VXLAN(flags="Instance", vni=vni) / Ether(src="02:00:00:00:00:77", dst=mac)
    headers /= IP(src=_SPOOFED, dst="10.80.0.78") / UDP(sport=7000, dport=7000)

    # The second packet shows that the headers are right, and that the first has had time to arrive.
    send = "python3", "-c", _SEND_TO_OVERLAY, str(first.address)
    run(attacker, "ordinary", *send, bytes(headers / b"from-pod").hex())
    run(attacker, "on-node", *send, bytes(headers / b"from-node").hex())
    wait_until(lambda: "from-node" in printed())
    assert printed() == ["listening", "from-node"]
