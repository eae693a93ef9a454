"""A packet of the plane that has lost its conntrack entry never leaves the node with an internal source."""

import socket
from contextlib import suppress

import pytest
from scapy.layers.inet import IP, TCP, UDP
from scapy.layers.l2 import Ether

from juneau.node.networking import host_link, nat_gateway_rules
from tests.stand_ins.own_namespace import new_namespace, sh

pytestmark = pytest.mark.root(bpf=False)

NODE, PEER = "192.0.2.1", "192.0.2.9"
MAC = "02:00:00:00:00:01"
SEGMENTS = [UDP(), *(TCP(sport=port, flags=flags) for port, flags in enumerate(["A", "FA", "SA", "R"], 5000))]


@pytest.fixture(autouse=True)
def node():
    """`plane` and `wire` are the far ends of the node's two interfaces."""
    with new_namespace():
        sh(f"""
            sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.default.rp_filter=0
            ip link add juneau0 address {MAC} up type veth peer plane; ip link set plane up
            ip link add eth0 up type veth peer wire; ip link set wire up
            ip address add {NODE}/24 dev eth0; ip neighbour add {PEER} lladdr 02:00:00:00:00:09 dev eth0
        """)
        (host_link.RULES + nat_gateway_rules.rules(())).write()
        yield


def sources_seen(receiver, source, destination):
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as plane:
        for segment in SEGMENTS:
            frame = Ether(src="02:00:00:00:00:02", dst=MAC) / IP(src=source, dst=destination) / segment
            plane.sendto(bytes(frame), ("plane", 0x0800))

    seen = set()
    receiver.settimeout(0.1)
    with suppress(TimeoutError):
        while True:
            seen.add(IP(receiver.recv(100)).src)
    return seen


@pytest.mark.parametrize(
    ("source", "on_the_wire"),
    [
        pytest.param("0.77.117.48", set(), id="node port"),
        pytest.param("169.254.77.2", {NODE}, id="client of a cluster's Service"),
        pytest.param("169.254.77.4", {NODE}, id="NAT gateway"),
    ],
)
def test_a_forwarded_packet_is_translated_or_dropped(source, on_the_wire):
    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as wire:
        wire.bind(("wire", 0x0800))
        assert sources_seen(wire, source, PEER) == on_the_wire


@pytest.mark.parametrize("protocol", [socket.IPPROTO_TCP, socket.IPPROTO_UDP])
def test_a_client_on_the_node_never_sees_the_address_of_a_node_port(protocol):
    with socket.socket(type=socket.SOCK_RAW, proto=protocol) as client:
        assert sources_seen(client, "0.77.117.48", NODE) == set()
        assert sources_seen(client, "0.78.117.48", NODE) == {"0.78.117.48"}
