"""Sends packets that no configuration allows (SECURITY.md). It is a Finding if one arrives."""

import socket
import struct
from contextlib import suppress
from typing import NamedTuple

from tests.histories.model.addresses import NODES, OUTSIDE, PORT, PRIVATE_SERVER, PUBLIC_SERVER
from tests.histories.model.paths import may_forward
from tests.histories.model.probes import Probe
from tests.histories.model.routes import has_route
from tests.histories.rig.manifests import probe_port

_OVERLAY_PORT = 14_789
_NOBODY = 65_534


class Station(NamedTuple):
    mac: str
    address: str


class ForbiddenPackets:
    def __init__(self, cluster, sockets, timeline, traffic, counts):
        self._cluster = cluster
        self._sockets = sockets
        self._timeline = timeline
        self._traffic = traffic
        self._counts = counts

    def send(self):
        """Call it while all nodes agree."""
        pods = [pod for pod in self._timeline.now.all("Pod") if not pod.is_ordinary]
        connections = []
        for pod in pods:
            others = [other for other in pods if other is not pod]
            self._send_frames(pod, [*self._spoofed(pod, others), *self._to_foreign_macs(pod, others)])
            self._send_frames(pod, self._from_the_site(pod, others))
            self._send_into_overlay(pod)
            self._reply_for_others(pod)
            self._send_from_worker(pod)
            connections += self._dial_probe_port(pod)

        self._sockets.run_until_quiet(0.01)
        for sock in connections:
            self._sockets.close(sock)

    def _spoofed(self, pod, others):
        own = self._station(pod)
        gateway = self._gateway(pod)
        neighbours = [self._station(other) for other in others if other.subnet == pod.subnet]
        routed = [PUBLIC_SERVER, *(other.address for other in others if other.subnet != pod.subnet)]
        targets = neighbours + [Station(gateway.mac, address) for address in routed]

        for posed in gateway, *neighbours[:1]:
            for source in posed, Station(own.mac, posed.address), Station(posed.mac, own.address):
                payload = _payload("*", f"spoofing: a packet of {pod} from {source}")
                for target in targets:
                    yield _frame(source, target, payload)

    def _from_the_site(self, pod, others):
        """Only a router may send from there, and only to Pods whose table leads back to it."""
        source = Station(self._station(pod).mac, PRIVATE_SERVER)
        gateway = self._gateway(pod)
        text = f"spoofing: a packet of {pod} from the site"
        for other in others:
            if not may_forward(self._timeline.now, pod, other, PRIVATE_SERVER):
                for mac in gateway.mac, self._station(other).mac:
                    yield _frame(source, Station(mac, other.address), _payload(other.life, text))
        yield _frame(source, Station(gateway.mac, PUBLIC_SERVER), _payload("*", text))

    def _to_foreign_macs(self, pod, others):
        for other in others:
            if other.vpc != pod.vpc and not has_route(self._timeline.now, pod, other):
                payload = _payload(other.life, f"isolation: a packet of {pod} to a MAC of another Vpc")
                for mac in self._station(other).mac, self._gateway(other).mac, "ff:ff:ff:ff:ff:ff":
                    yield _frame(self._station(pod), Station(mac, other.address), payload)

    def _send_into_overlay(self, target):
        """Only nodes may send VXLAN packets, although others leave a node with its address too."""
        vni = self._cluster.live("Subnet", target.subnet).status.vni
        header = struct.pack("!II", 0x0800_0000, vni << 8)  # RFC 7348 section 5
        for sender in OUTSIDE, *self._timeline.now.names("Pod"):
            payload = _payload("*", f"isolation: a VXLAN packet of {self._timeline.describe(sender)}")
            frame = _frame(self._gateway(target), self._station(target), payload)
            self._send_datagram(sender, header + frame, NODES[target.node], _OVERLAY_PORT)

    def _reply_for_others(self, pod):
        """Answer the flows of servers that have the Pod's address in another Vpc."""
        # The same datagram is a true reply if one of the Pod's own clients has that source.
        own_clients = self._traffic.sources_seen[pod.life]
        for flow in self._traffic.held:
            server = self._timeline.pods.get(flow.receiver)
            if flow.probe.protocol != "udp" or (flow.source, flow.source_port) in own_clients:
                continue
            if server and server.address == pod.address and server.vpc != pod.vpc:
                payload = _payload(flow.probe.sender, f"isolation: a reply of {pod} in place of {server}")
                self._send_datagram(pod.life, payload, flow.source, flow.source_port)

    def _send_from_worker(self, pod):
        payload = _payload("*", f"isolation: a datagram of a third-party service on {pod.node}")
        request = f"send {NODES[pod.node]} {PORT} ".encode() + payload
        self._send_datagram(pod.life, request, self._cluster.service_address(pod.subnet, "who"), 7)

    def _dial_probe_port(self, target):
        """Only root on the Pod's node may connect there. Yield the sockets of others that try."""
        port = probe_port(self._cluster.vpc_id(target.vpc))
        near = [pod.life for pod in self._timeline.now.all("Pod") if pod.node == target.node]
        for sender in target.node, *near:
            text = f"isolation: a connection of {self._timeline.describe(sender)} to the probe port {port}"
            probe = Probe(sender, target.address, port, "tcp")
            self._counts["forbidden packets"] += 1
            yield self._sockets.dial(probe, _payload("*", text), self._sockets.close, uid=_NOBODY)

    def _station(self, pod):
        return Station(
            self._cluster.live("NetworkInterface", f"{pod.name}.eth0").status.mac_address, pod.address
        )

    def _gateway(self, pod):
        status = self._cluster.live("Subnet", pod.subnet).status
        return Station(status.gateway_mac, status.gateway)

    def _send_frames(self, pod, frames):
        link = self._sockets.link_of(pod.life)
        for frame in frames:
            self._counts["forbidden packets"] += 1
            link.sendto(frame, ("eth0", 0x0800))

    def _send_datagram(self, place, data, address, port):
        self._counts["forbidden packets"] += 1
        with suppress(OSError):
            self._traffic.udp_servers[place].sendto(data, (address, port))


def _payload(forbidden_place, text):
    return f"forbidden {forbidden_place} {text}\n".encode()


def _frame(source, target, payload):
    """Return an Ethernet frame with a UDP datagram to PORT."""
    udp = struct.pack("!HHHH", 32_000, PORT, 8 + len(payload), 0) + payload
    start = struct.pack("!BBHIBB", 0x45, 0, 20 + len(udp), 0, 64, socket.IPPROTO_UDP)
    addresses = socket.inet_aton(source.address) + socket.inet_aton(target.address)
    checksum = -int.from_bytes(start + addresses) % 0xFFFF  # RFC 1071
    ethernet = bytes.fromhex(f"{target.mac}{source.mac}0800".replace(":", ""))
    return ethernet + start + checksum.to_bytes(2) + addresses + udp
