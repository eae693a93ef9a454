"""Checks `Tunnel` on the kernel's WireGuard, without daemons or BPF.

`make check-kernels` runs it in an emulated machine, where pytest would take minutes to start. It leaves its
namespaces there.
"""

import base64
import socket
import subprocess
from contextlib import suppress
from ipaddress import IPv4Address
from pathlib import Path

from juneau.linux import mounts
from juneau.model.wireguard_claims import Peer
from juneau.node.networking import wireguard
from juneau.node.networking.netns import run_inside
from juneau.packetplane import PlaneError, PlaneSettings
from tests.timing.waiting import wait_until


class End:
    def __init__(self, number, link_mtu, tunnel_port):
        self.number = number
        self.address = IPv4Address(f"192.0.2.{number}")
        self._link_mtu = link_mtu
        settings = PlaneSettings(mtu=link_mtu - 110, tunnel_port=tunnel_port)
        self.tunnel = wireguard.Tunnel(settings, Path(f"/run/k{number}/node.sock"))
        self.key = self.open()

    def inside(self, work):
        return run_inside(Path(f"/run/netns/k{self.number}"), work)

    def open(self):
        _, key = self.inside(self.tunnel.open)
        return key

    def connect(self, other):
        """A route does what BPF does on a node: it addresses the VXLAN packets."""
        commands = f"""
            link set eth0 mtu {self._link_mtu} up
            address replace {self.address}/24 dev eth0
            link set juneau-nodes1 address 02:00:00:00:00:0{self.number}
            address replace 10.80.0.{self.number} dev juneau-nodes1
            neighbour replace 10.80.0.{other.number} lladdr 02:00:00:00:00:0{other.number} dev juneau-nodes1
            route replace 10.80.0.{other.number} encap ip id 5 dst {other.address} dev juneau-nodes1
        """
        subprocess.run(["ip", "-n", f"k{self.number}", "-batch", "-"], input=commands, text=True, check=True)
        self.tunnel.set_addresses(self.address, ())
        self.tunnel.set_peers({other.key: peer_at(other.address)})


def peer_at(address):
    return Peer(address, frozenset([address]))


def check_a_full_packet_is_encrypted_and_fits(one, two, link_mtu):
    payload = b"secret".ljust(link_mtu - 110 - 28)  # less the overlay's headers, and its own IP and UDP
    with (
        two.inside(lambda: socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)) as capture,
        two.inside(lambda: socket.socket(type=socket.SOCK_DGRAM)) as receiver,
        one.inside(lambda: socket.socket(type=socket.SOCK_DGRAM)) as sender,
    ):
        capture.bind(("eth0", 0x800))
        capture.settimeout(60)
        receiver.bind(("", 7))
        receiver.settimeout(60)

        sender.sendto(payload, ("10.80.0.2", 7))
        assert receiver.recv(9999) == payload
        packet = b""
        while len(packet) < 1000:  # handshakes and keepalives
            packet = capture.recv(9999)

    has_more_fragments = packet[6] & 0x20
    assert len(packet) == link_mtu
    assert not has_more_fragments
    assert b"secret" not in packet


def check_many_peers(one, two):
    peers = {two.key: peer_at(two.address)}
    for number in range(1, 1001):  # the namespace has no route to them
        peers[base64.b64encode(number.to_bytes(32)).decode()] = peer_at(IPv4Address("198.18.0.0") + number)
    one.tunnel.set_peers(peers)

    assert one.tunnel.of_peers("allowed-ips").keys() == peers.keys()
    assert one.tunnel.connected() == {two.key}


def check_the_key_lives_as_long_as_the_namespace(one, two):
    assert one.open() == one.key
    one.inside(one.tunnel.remove)
    assert one.open() != one.key

    def try_to_open():
        with suppress(PlaneError):  # the port is in use until the kernel has destroyed the namespace
            return two.open()

    mounts.umount(str(two.tunnel.netns))
    assert wait_until(try_to_open) != two.key


def check_a_taken_port_leaves_no_tunnel(end):
    end.inside(end.tunnel.remove)
    with end.inside(lambda: socket.socket(type=socket.SOCK_DGRAM)) as other_program:
        other_program.bind(("", end.tunnel.port))
        try:
            outcome = end.open()
        except PlaneError as error:
            outcome = str(error)

    assert f"is UDP port {end.tunnel.port} in use?" in outcome
    assert not end.tunnel.netns.exists()
    assert [name for _, name in end.inside(socket.if_nameindex)] == ["lo", "eth0"]


def main():
    wireguard.check_kernel()
    script = "ip netns add k1; ip netns add k2; ip -n k1 link add eth0 type veth peer eth0 netns k2"
    subprocess.run(["sh", "-ec", script], check=True)

    # Later rounds change the MTU and the port of a tunnel that exists.
    for link_mtu, tunnel_port in ((1500, 14789), (1460, 14789), (9001, 24789)):
        one = End(1, link_mtu, tunnel_port)
        two = End(2, link_mtu, tunnel_port)
        one.connect(two)
        two.connect(one)
        check_a_full_packet_is_encrypted_and_fits(one, two, link_mtu)

    check_many_peers(one, two)
    check_the_key_lives_as_long_as_the_namespace(one, two)
    check_a_taken_port_leaves_no_tunnel(one)
    print("the encrypted overlay works on the kernel's WireGuard")


if __name__ == "__main__":
    main()
