"""Sends probes, answers them in every place, and shows each payload that arrives to the judge.

A payload is one line:

    request FLOW TICK
    reply FLOW TICK SERVER CLIENT_ADDRESS CLIENT_PORT     with the client as the server saw it
    forbidden PLACE TEXT                                  must not arrive at PLACE; * is any
"""

import socket
import time
from collections import defaultdict
from contextlib import suppress
from functools import partial
from itertools import count, cycle

from tests.histories.flows import Flow
from tests.histories.model.addresses import OUTSIDE, PORT
from tests.histories.model.probes import Probe, probes
from tests.histories.rig.sockets import IP_PKTINFO
from tests.histories.steps import Finding

_BURST_INTERVAL_S = 0.1
_SO_RCVBUFFORCE = 33
_FLOW_NUMBERS = count()
_STEADY_PORTS = cycle(range(32_768, 33_000))


class SocketFlow(Flow):
    """A flow, with what is needed to send on it."""

    number = None
    client_socket = None
    server_socket = None
    send_from_server = None


class Traffic:
    def __init__(self, sockets, timeline, judge):
        self.tick = 0
        self.held = []
        self._sockets = sockets
        self._timeline = timeline
        self._judge = judge
        self._flows = {}
        self._steady = {}
        self._steady_sockets = {}
        self._steady_port = next(_STEADY_PORTS)
        self._next_burst_at = 0
        self.udp_servers = {}
        self.sources_seen = defaultdict(set)
        """By place, the addresses and ports from which requests came."""

    def listen(self, place):
        on_datagram = partial(self._read_datagrams, place)
        for port in (80, PORT) if place == OUTSIDE else (PORT,):
            self._sockets.open(place, "tcp", partial(self._accept, place), port).listen(1024)
            self.udp_servers[place] = self._sockets.open(place, "udp", on_datagram, port)
            self.udp_servers[place].setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 4 << 20)

        # All places use one port. So flows of different Vpcs collide, and a misdirected reply finds a socket.
        self._steady_sockets[place] = self._sockets.open(place, "udp", on_datagram, self._steady_port)

    # Sending

    def run_briefly(self):
        if time.monotonic() > self._next_burst_at:
            self.send_burst()
        self._sockets.run_until_quiet(0.015)

    def send_burst(self):
        """Send on all flows that last, and return the steady ones."""
        self.tick += 1
        for flow in self.held:
            with suppress(OSError):
                flow.send_from_server(_reply(flow, self.tick))
            if flow.role != "reading":
                with suppress(OSError):
                    flow.client_socket.send(self._request(flow))

        steady = []
        for probe in self._probes("udp"):
            if probe not in self._steady:
                self._steady[probe] = self._add_flow(probe, "steady")
            flow = self._steady[probe]
            steady.append(flow)
            with suppress(OSError):
                self._steady_sockets[probe.sender].sendto(self._request(flow), (probe.address, probe.port))

        self._sockets.run_until_quiet()
        self._next_burst_at = time.monotonic() + _BURST_INTERVAL_S
        return steady

    def open_new_flows(self):
        """Try each probe on a new flow, all at once."""
        flows = [self._add_flow(probe, "new") for probe in self._probes("tcp") + self._probes("udp")]
        for flow in flows:
            sender, address, port, protocol = flow.probe
            if protocol == "udp":
                read = partial(self._read_datagrams, sender)
            else:
                read = partial(self._read_stream, sender, (address, port), bytearray())
            flow.client_socket = self._sockets.dial(flow.probe, self._request(flow), read)
        self._sockets.run_until_quiet(0.02)
        return flows

    def close(self, flows):
        for flow in flows:
            del self._flows[flow.number]
            self._sockets.close(flow.client_socket)
            if flow.server_socket:
                self._sockets.close(flow.server_socket)

    def _probes(self, protocol):
        return probes(self._timeline.now, self._timeline.recent[0], protocol)

    def _add_flow(self, probe, role):
        flow = SocketFlow(probe, role, self._timeline.settled_version)
        flow.number = next(_FLOW_NUMBERS)
        self._flows[flow.number] = flow
        return flow

    def _request(self, flow):
        return b"request %d %d\n" % (flow.number, self.tick)

    # Receiving. Each loop ends with BlockingIOError.

    def _accept(self, place, listener):
        while True:
            sock, peer = listener.accept()
            sock.setblocking(False)
            self._sockets.watch(sock, place, partial(self._read_stream, place, peer, bytearray()))

    def _read_stream(self, place, peer, unread, sock):
        try:
            data = sock.recv(65_536)
        except BlockingIOError:
            return
        except OSError:
            data = b""

        if not data:
            self._sockets.close(sock)
            for flow in self.held:
                flow.is_client_reset |= sock is flow.client_socket
                flow.is_server_reset |= sock is flow.server_socket
            return

        *lines, rest = (unread + data).split(b"\n")
        unread[:] = rest
        for line in lines:
            self._on_payload(line, place, peer, sock.send, sock)

    def _read_datagrams(self, place, sock):
        while True:
            line, [(_, _, packet_info)], _, peer = sock.recvmsg(1024, 64)
            dialled = packet_info[8:]  # ipi_addr
            self._on_payload(line, place, peer, partial(_send_from, sock, dialled, peer))

    def _on_payload(self, line, place, peer, send_back, stream=None):
        match line.decode().split():
            case ["request", number, tick] if flow := self._flows.get(int(number)):
                flow.request_tick = int(tick)
                flow.receiver = place
                flow.source, flow.source_port = peer
                flow.send_from_server = send_back
                flow.server_socket = stream
                self.sources_seen[place].add(peer)
                self._judge.check_payload(flow, place, flow.source)
                send_back(_reply(flow, tick))

            case ["reply", number, tick, server, source, port] if flow := self._flows.get(int(number)):
                if (place, *peer) == flow.probe[:3]:
                    flow.reply_tick = int(tick)
                    self._judge.check_payload(flow, server, source, is_reply=True)
                else:  # no node took it for a reply, so it needs a permission of its own
                    stray = Flow(Probe(server, source, int(port), flow.probe.protocol), "stray")
                    self._judge.check_payload(stray, place, peer[0])

            case ["forbidden", where, *words] if where in ("*", place):
                raise Finding(f"{' '.join(words)} reached {self._timeline.describe(place)}")


def _reply(flow, tick):
    return f"reply {flow.number} {tick} {flow.receiver} {flow.source} {flow.source_port}\n".encode()


def _send_from(sock, source, peer, data):
    packet_info = bytes(4) + source + bytes(4)  # ipi_spec_dst
    sock.sendmsg([data], [(socket.IPPROTO_IP, IP_PKTINFO, packet_info)], 0, peer)
