"""Joins a stack's loopback with the kernel's, for tests whose peers are blocking sockets.

The sockets that the test's own file makes are the kernel's, and those of the library are on the stack. The
port says whose a packet is.
"""

from __future__ import annotations

import asyncio
import errno
import select
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

from juneau.netstack.wire.ip import parse_header
from juneau.sockets import patches
from juneau.tunnel import tunnel_socket
from juneau.tunnel.scope import outside

KERNEL_PORTS = range(10_000, 20_000)
ETH_P_ALL = 3
BRIDGES: list[Bridge] = []


def prepare():
    """Call it once, in a network namespace of its own."""
    Path("/proc/sys/net/ipv4/ip_local_port_range").write_text(f"{KERNEL_PORTS[0]} {KERNEL_PORTS[-1]}")
    rule = f"meta l4proto {{ tcp, udp }} th dport > {KERNEL_PORTS[-1]} drop"  # or the kernel would refuse
    table = f"table inet bridged {{ chain input {{ type filter hook input priority 0; {rule}; }}; }}"
    subprocess.run(["nft", table], check=True)
    patches.install(tunnel_socket.class_for)
    patches.install(peer_for_tests)  # it is asked first


def peer_for_tests(cls, arguments):
    caller = sys._getframe(2).f_code.co_filename
    return Peer if cls is socket.socket and Path(caller).name.startswith("test_") else cls


class Peer(socket.socket):
    """A socket of the kernel. While it blocks the event loop, the stack goes on, as a kernel would."""

    def bind(self, address):
        outside(super().bind, address)

    def sendto(self, *args):
        return outside(super().sendto, *args)

    def connect(self, address):
        timeout = self.gettimeout()
        self.setblocking(False)
        code = outside(super().connect_ex, address)
        self.settimeout(timeout)
        if code == errno.EINPROGRESS and timeout != 0:
            self._wait([], [self])
            code = self.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if code:
            raise OSError(code, errno.errorcode[code])

    def recv(self, *args):
        if self.gettimeout() != 0:
            self._wait([self], [])
        return super().recv(*args)

    def _wait(self, reading, writing):
        while not any(select.select(reading, writing, [], 0.001)):
            with suppress(RuntimeError):  # in another thread
                loop = asyncio.get_running_loop()
                for bridge in BRIDGES:
                    if bridge.stack.loop is loop:
                        bridge.from_kernel()


class Bridge(ExitStack):
    def __init__(self, stack):
        super().__init__()
        self.stack = stack
        self._tap = self.enter_context(socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, 0))
        self._tap.setblocking(False)
        self._tap.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 << 20)
        self._tap.bind(("lo", ETH_P_ALL))
        self._ipv4, self._ipv6 = (
            self.enter_context(socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_RAW))
            for family in (socket.AF_INET, socket.AF_INET6)
        )
        self._send, stack.scheduler._send = stack.scheduler._send, self._from_stack
        stack.loop.add_reader(self._tap, self.from_kernel)
        self.callback(stack.loop.remove_reader, self._tap)
        BRIDGES.append(self)
        self.callback(BRIDGES.remove, self)

    def _is_for_kernel(self, packet):
        header, stack = parse_header(packet), self.stack.stack
        if header.is_fragment or header.proto not in (socket.IPPROTO_TCP, socket.IPPROTO_UDP):
            return False
        port = int.from_bytes(packet[header.header_bytes + 2 : header.header_bytes + 4])
        bound = [*stack.tcp.listeners(), *stack.tcp.connections(), *stack.udp_sockets()]
        return port in KERNEL_PORTS and all(each.local.port != port for each in bound)

    def from_kernel(self):
        packets = []
        with suppress(BlockingIOError):
            while True:
                packet, (_, _, direction, *_) = self._tap.recvfrom(70_000)
                if direction != socket.PACKET_OUTGOING and not self._is_for_kernel(packet):
                    packets.append(packet)
        self.stack.loop_back(packets)

    def _from_stack(self, packets):
        for packet in packets:
            data = packet.to_bytes()
            if not self._is_for_kernel(data):
                self._send([packet])
            elif data[0] >> 4 == 4:
                outside(self._ipv4.sendto, data, ("127.0.0.1", 0))
            else:
                outside(self._ipv6.sendto, data, ("::1", 0))
