"""A Pod that reads its interface with AF_PACKET, as gVisor does, gets single datagrams."""

import os
import signal
import socket
import struct

import dns.message
import pytest

from juneau.netstack.wire.checksum import checksum
from tests.lab.gateway_lab import WAIT_TIMEOUT_S, GatewayLab
from tests.lab.isolated_host import isolated_host
from tests.lab.labcli import NO_DNS_CACHE, TWO_VPCS, pod
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]

ADDRESSES = {"raw": "10.80.0.10", "kernel": "10.80.0.11", "sender": "10.80.0.12"}
UDP_SEGMENT, UDP_GRO, ETH_P_IP, BURST = 103, 104, 0x0800, 8
SERVICE = """
from juneau.services import VirtualService

class Burst(VirtualService):
    offset, udp_ports = 3, (7,)

    def handle_udp(self, request, responder):
        for _ in range(8):
            responder.write_response(request.payload)
"""


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    with isolated_host(tmp_path_factory.mktemp("gso")) as lab:
        made, pods = GatewayLab(lab), "".join(pod(name, "blue", ip) for name, ip in ADDRESSES.items())
        status = lab.up(TWO_VPCS + pods, NO_DNS_CACHE, "--service", lab.write(SERVICE, "burst.py") + ":Burst")
        made.names |= {row["name"]: row["netns"] for row in status["pods"]}
        made.interfaces = {row["name"]: row["interface"] for row in status["pods"]}
        made.shell("raw", "ip address flush dev eth0")
        yield made


def packet_socket(world, place):
    """Like any stack, it begins with an ARP request."""
    link = world.inside(place, lambda: socket.socket(socket.AF_PACKET, socket.SOCK_RAW))
    link.settimeout(WAIT_TIMEOUT_S)
    link.bind(("eth0", ETH_P_IP))
    mac, own, gateway = link.getsockname()[4], *map(socket.inet_aton, (ADDRESSES[place], "10.80.0.1"))
    arp = struct.pack("!HHHBBH6s4s6x4s", 0x0806, 1, ETH_P_IP, 6, 4, 1, mac, own, gateway)
    link.sendto(b"\xff" * 6 + mac + arp, ("eth0", 0x0806))
    return link


def send(link, address, port, payload):
    ends = map(socket.inet_aton, (ADDRESSES["raw"], address))
    ip = bytearray(struct.pack("!BxH4xBB2x4s4s", 0x45, 28 + len(payload), 64, socket.IPPROTO_UDP, *ends))
    ip[10:12] = checksum(bytes(ip)).to_bytes(2)
    ether = struct.pack("!6s6sH", b"\x02" * 6, link.getsockname()[4], ETH_P_IP)
    link.send(ether + ip + struct.pack("!HHH2x", 4000, port, 8 + len(payload)) + payload)


def payloads(link):
    return (link.recv(65_536)[42:] for _ in range(BURST))


def send_burst(world, to):
    with world.udp("sender") as sender:
        sender.setsockopt(socket.SOL_UDP, UDP_SEGMENT, 100)
        sender.sendto(bytes(100 * BURST), (ADDRESSES[to], 4000))


def test_dns_replies(world):
    query, pid = dns.message.make_query("a.cluster.local", "A"), world.lab.status()["servicesPid"]
    with packet_socket(world, "raw") as link:
        os.kill(pid, signal.SIGSTOP)  # so it reads the queries together
        try:
            for _ in range(BURST):
                send(link, "10.80.0.2", 53, query.to_wire())
        finally:
            os.kill(pid, signal.SIGCONT)
        assert all(query.is_response(dns.message.from_wire(each)) for each in payloads(link))


def test_replies_of_a_worker(world):
    with packet_socket(world, "raw") as link:
        send(link, "10.80.0.3", 7, b"echo")
        assert all(each == b"echo" for each in payloads(link))


def test_datagrams_of_another_pod(world):
    with packet_socket(world, "raw") as link:
        send_burst(world, "raw")
        assert all(each == bytes(100) for each in payloads(link))


def test_a_pod_gets_gso_packets_while_it_uses_the_kernel(world):
    def feature_is(state):
        return f"tx-udp-segmentation: {state}" in world.lab.shell(f"ethtool -k {world.interfaces['kernel']}")

    with world.udp("kernel", ("", 4000)) as receiver:
        receiver.setsockopt(socket.SOL_UDP, UDP_GRO, 1)
        world.shell("kernel", "ping -c1 -W60 10.80.0.1")
        send_burst(world, "kernel")
        assert receiver.recv(65_536) == bytes(100 * BURST)
    wait_until(lambda: feature_is("on"))
    world.shell("kernel", "ip address flush dev eth0")
    with packet_socket(world, "kernel") as link:
        wait_until(lambda: feature_is("off"))
        send_burst(world, "kernel")
        assert all(each == bytes(100) for each in payloads(link))
