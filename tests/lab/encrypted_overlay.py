"""Three daemons with a Vpc that uses the overlay in every way, and a capture of what passes between them.

The Pods a, b and c are on the nodes one, two and three. They have the MTU of a cluster without encryption.
`plain` is an ordinary Pod on node one, which masquerades it. All nodes have a strict rp_filter.
"""

import socket
import struct
import threading
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress

from bench.netns import VethEnd, add_veth
from bench.peers.encrypted_nodes import EncryptedNodes
from bench.peers.nodes import NODES, SERVER
from juneau.control.api import generated_names
from juneau.control.api import resources as res
from juneau.node.observe import client
from tests.lab.router_nodes import via_gateway, via_router
from tests.timing.waiting import WAIT_TIMEOUT_S, wait_until, wait_until_gone

PODS = {"a": "10.80.0.11", "b": "10.80.0.12", "c": "10.80.0.13"}
EGRESS = "192.0.2.50"
CLUSTER_IP = "10.96.0.61"
SECRET = b"tenant-secret..."
CLEAR_PORT, WIREGUARD_PORT, INNER_PORT = 14789, 14790, 4789
_BEHIND_ROUTER = "192.168.7.10"
PATHS = {
    "pods": ("a", PODS["b"], 80),
    "service": ("a", CLUSTER_IP, 80),
    "node port": ("servers", NODES["one"], 30080),
    "egress": ("a", SERVER, 80),
    "egress of the holder": ("c", SERVER, 80),
    "routed Subnet": ("plain", "100.80.1.10", 80),
    "router": ("a", _BEHIND_ROUTER, 80),
}
MASQUERADE = (
    "nft 'table ip cluster { chain out { type nat hook postrouting priority srcnat;"
    " ip saddr 10.244.0.0/16 oifname eth0 masquerade; }; }'"
)
_ETH_P_ALL, _ETH_P_IP = 3, 0x800
_SO_RCVBUFFORCE, _SOL_PACKET, _PACKET_STATISTICS = 33, 263, 6


@contextmanager
def overlay_in_mode(mode):
    with ExitStack() as cleanup:
        overlay = Overlay(cleanup)
        overlay.build(mode)
        yield overlay
        for node in NODES:
            assert "Traceback" not in overlay.log(node).read_text()


class Overlay(EncryptedNodes):
    def build(self, mode):
        self.connect()
        self._capture = self.inside(
            "router", lambda: socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(_ETH_P_ALL))
        )
        self._cleanup.enter_context(self._capture)
        self._capture.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 400 << 20)
        self._capture.setblocking(False)

        self.call(self.start_control_plane())
        self._add_networks()
        for node in NODES:
            self.shell(node, f"sysctl -qw net.ipv4.conf.all.rp_filter=1; {MASQUERADE}")
            self._cleanup.callback(self.uninstall, node)
            self.start_in_mode(node, mode)
        self.settle()

        self._add_pods()
        self.move_address(EGRESS, "three")
        for place in ("b", "c", "db", "servers"):
            self._serve(place)
        self.wait_for_paths()

    def _add_networks(self):
        self.add_vpc("blue", EGRESS)
        self.apply(res.Subnet, "nodes", vpc="blue", cidr="10.80.9.0/24")
        provider = {"natSourceSubnet": "nodes", "nodePorts": True}
        self.apply(res.Vpc, "blue", egressAddresses=[EGRESS], service={"consume": True, "provider": provider})

        of_default = {"provider": {"natSourceSubnet": "default"}}
        self.apply(res.Vpc, "default", service=of_default, routedCIDRs=["100.80.0.0/16"])
        self.apply(res.Subnet, "db", vpc="blue", cidr="100.80.1.0/24", clusterPorts=[80])

    def _add_pods(self):
        for (pod, address), node in zip(PODS.items(), NODES, strict=True):
            self.add_pod(pod, "blue", node, address)
        self.add_pod("db", "db", "three", "100.80.1.10")
        ports = [{"port": 80, "nodePort": 30080}]
        self._add_service("web", "b", "two", clusterIP=CLUSTER_IP, type="NodePort", ports=ports)

        self._add_service("vpn", "c", "three", clusterIP="None", ports=[{"port": 80}])
        routes = [via_gateway("blue"), via_router(f"{_BEHIND_ROUTER}/32", "vpn")]
        self.apply(res.RouteTable, "blue", vpc="blue", routes=routes)
        self.shell(
            "c", f"ip address add {_BEHIND_ROUTER} dev lo; sysctl -qw net.ipv4.conf.all.arp_announce=2"
        )

        plain = VethEnd("eth0", self.add_namespace("plain"), "10.244.1.2/24")
        add_veth(VethEnd("cni0", self.netns["one"], "10.244.1.1/24"), plain, mtu=1500)
        self.shell("plain", "ip route add default via 10.244.1.1")

    def _add_service(self, name, pod, node, **spec):
        metadata = {"name": name, "namespace": "default", "annotations": {f"{res.ANNOTATION}vpc": "blue"}}
        self._apply(res.Service.model_validate({"metadata": metadata, "spec": spec}))

        labels = {"kubernetes.io/service-name": name, f"{res.ANNOTATION}in-vpc": "blue"}
        endpoint = {
            "addresses": [PODS[pod]],
            "nodeName": node,
            "conditions": {"ready": True},
            "targetRef": {"kind": "Pod", "name": pod, "namespace": "default"},
        }
        endpoints = {
            "metadata": {"name": name, "namespace": "default", "labels": labels},
            "addressType": "IPv4",
            "endpoints": [endpoint],
            "ports": [{"port": 80}],
        }
        self._apply(res.EndpointSlice.model_validate(endpoints))

    # Traffic

    def socket(self, place, kind=socket.SOCK_DGRAM, timeout=WAIT_TIMEOUT_S):
        made = self.inside(place, lambda: socket.socket(type=kind))
        made.settimeout(timeout)
        return made

    def _serve(self, place):
        """Tell each client its address, and then echo."""

        def echo(connection, client_address):
            with connection, suppress(OSError):
                connection.sendall(socket.inet_aton(client_address[0]))
                while data := connection.recv(65536):
                    connection.sendall(data)

        def accept():
            with suppress(OSError):
                while True:
                    threading.Thread(target=echo, args=listener.accept(), daemon=True).start()

        listener = self._cleanup.enter_context(self.inside(place, lambda: socket.create_server(("", 80))))
        self._cleanup.callback(listener.shutdown, socket.SHUT_RDWR)
        threading.Thread(target=accept, daemon=True).start()

    @contextmanager
    def connection(self, path, timeout=WAIT_TIMEOUT_S):
        """Yield a connection, and the address that the server sees."""
        place, *server = PATHS[path]
        with self.socket(place, socket.SOCK_STREAM, timeout) as connection:
            connection.connect(tuple(server))
            yield connection, socket.inet_ntoa(connection.recv(4))

    def seen_as(self, path):
        """Return the client's address as the server sees it, or None if that does not answer promptly."""
        with suppress(OSError), self.connection(path, timeout=0.5) as (_, address):
            return address
        return None

    def wait_for_paths(self):
        wait_until_gone(lambda: [path for path in PATHS if not self.seen_as(path)])

    def check_paths(self, *paths):
        for path in paths or PATHS:
            with self.connection(path) as (connection, _):
                check_echo(connection)

    def resolves(self, pod, label=b"web"):
        """Return whether DNS has the address of the Service `web` under this name. No answer is an error."""
        name = bytes([len(label)]) + label + b"\7default\3svc\7cluster\5local\0"
        with self.socket(pod) as dns:
            dns.sendto(struct.pack("!6H", 1, 0x100, 1, 0, 0, 0) + name + b"\0\1\0\1", ("10.80.0.2", 53))
            return socket.inet_aton(CLUSTER_IP) in dns.recv(512)

    def send_clear_frame(self, place, port):
        """Send `clear` to this UDP port of Pod b, in a VXLAN packet to each port that the overlay has."""
        vni = self.call(self.store.get(res.Subnet, "blue")).status.vni
        interface = self.call(self.store.get(res.NetworkInterface, generated_names.interface("b"), "default"))
        ethernet = bytes.fromhex(interface.status.mac_address.replace(":", "") + "020000000001 0800")

        udp = struct.pack("!4H", 9, port, 13, 0) + b"clear"
        addresses = socket.inet_aton(PODS["a"]) + socket.inet_aton(PODS["b"])
        ip = bytearray(struct.pack("!BxH4xBB2x", 0x45, 20 + len(udp), 64, socket.IPPROTO_UDP) + addresses)
        ip[10:12] = (-int.from_bytes(ip) % 0xFFFF).to_bytes(2)

        packet = struct.pack("!II", 8 << 24, vni << 8) + ethernet + ip + udp
        with self.socket(place) as sender:
            for outer_port in (INNER_PORT, WIREGUARD_PORT, CLEAR_PORT):
                sender.sendto(packet, (NODES["two"], outer_port))

    @contextmanager
    def closed_port(self, node):
        chain = f"type filter hook input priority 0; udp dport {WIREGUARD_PORT} drop;"
        self.shell(node, f"nft 'table ip closed {{ chain input {{ {chain} }}; }}'")
        try:
            yield
        finally:
            self.shell(node, "nft delete table ip closed")

    # Observations

    def captured(self):
        """Count what the nodes have sent to each other since the last call: clear, encrypted and fragment."""
        found = Counter()
        with suppress(BlockingIOError):
            while True:
                packet, (sender, protocol, direction, *_) = self._capture.recvfrom(2000)
                if sender in NODES and protocol == _ETH_P_IP and direction != socket.PACKET_OUTGOING:
                    found.update(_kinds(packet))

        _, lost = struct.unpack("II", self._capture.getsockopt(_SOL_PACKET, _PACKET_STATISTICS, 8))
        assert lost == 0
        return found

    def claim(self, node):
        return self.call(self.store.get(res.Node, node)).wireguard_claim

    def without_handshake(self, node):
        return client.get(self.control(node), "encryption")["withoutHandshake"]

    def wait_for_handshakes(self):
        wait_until(lambda: all(map(self.claim, NODES)) and not any(map(self.without_handshake, NODES)))

    def metrics(self, node):
        return self.shell(node, "curl -s --noproxy '*' 127.0.0.1:9477/metrics").splitlines()


def check_echo(connection):
    data = SECRET * 2000
    connection.sendall(data)
    with connection.makefile("rb") as reader:
        assert reader.read(len(data)) == data


def _kinds(packet):
    if not socket.inet_ntoa(packet[16:20]).startswith("192.0.2."):
        return
    if int.from_bytes(packet[6:8]) & 0x3FFF:
        yield "fragment"

    port = int.from_bytes(packet[22:24]) if packet[9] == socket.IPPROTO_UDP else 0
    if SECRET in packet or port in (CLEAR_PORT, INNER_PORT):
        yield "clear"
    elif port == WIREGUARD_PORT:
        yield "encrypted"
