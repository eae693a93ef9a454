"""Both families between the stack and Linux, over a lossy TAP device and a router with a smaller MTU.

    stack --- TAP, MTU 1500 --- router (namespace), MTU 1280 on its routes --- veth --- peer (namespace)

Both ends offer the MSS for 1500 bytes, so each needs the router's ICMP errors to find the path MTU.
"""

from __future__ import annotations

import asyncio
import fcntl
import hashlib
import os
import random
import secrets
import struct
import subprocess
import sys
from collections.abc import AsyncIterator
from typing import Any, NamedTuple

import pytest

from juneau.netstack.aio import AsyncStack, monotonic_us
from juneau.netstack.stack import Stack
from juneau.netstack.types import Link, TxPacket, parse_ip
from juneau.netstack.wire import vnet
from tests.netstack.tun_namespaces import (
    IFF_NO_PI,
    IFF_TAP,
    IFF_VNET_HDR,
    TUN_F_CSUM,
    TUNSETIFF,
    TUNSETOFFLOAD,
    ip,
    within,
)

pytestmark = pytest.mark.root

TUN_F_TSO4, TUN_F_TSO6 = 0x2, 0x4
STACK_MAC, ROUTER_MAC = "02:00:00:00:00:01", "02:00:00:00:00:02"
ETHERNET_BYTES = 14
PATH_MTU = 1280


class Family(NamedTuple):
    stack: str
    router: str
    gateway: str
    """The router's address towards the peer."""
    peer: str
    prefix: int
    ethertype: bytes
    gso_type: int


IPV4 = Family("10.99.0.1", "10.99.0.2", "10.99.1.1", "10.99.1.2", 24, b"\x08\x00", vnet.GSO_TCPV4)
IPV6 = Family("fd99::1", "fd99::2", "fd99:1::1", "fd99:1::2", 64, b"\x86\xdd", vnet.GSO_TCPV6)

TCP_CLIENT = """
import hashlib, random, socket, sys
host, size = sys.argv[1], int(sys.argv[2])
data, received = random.randbytes(size), hashlib.sha256()
with socket.create_connection((host, 80), timeout=120) as s:
    s.sendall(data)
    s.shutdown(socket.SHUT_WR)
    while chunk := s.recv(1 << 20):
        received.update(chunk)
print(hashlib.sha256(data).hexdigest(), received.hexdigest())
"""
UDP_CLIENT = """
import random, socket, sys
with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as s:
    s.settimeout(0.2)
    for size in (0, 1232, 1233, 1452, 1453, 9000, 65527):
        data = random.randbytes(size)
        while True:  # a packet above the path MTU is lost once in each direction
            s.sendto(data, (sys.argv[1], 7))
            try:
                while s.recv(70000) != data:
                    pass
                break
            except TimeoutError:
                pass
with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as s:
    s.settimeout(60)
    s.connect((sys.argv[1], 9))
    s.send(b"x")
    try:
        s.recv(10)
    except ConnectionRefusedError:
        print("refused")
"""


class Testbed:
    """The stack on its TAP device, and the two namespaces."""

    __test__ = False

    def __init__(self, family: Family, *, offload: bool) -> None:
        self.family = family
        self.router = f"jr{secrets.token_hex(4)}"
        self.peer = f"{self.router}p"
        self.loss = 0.0
        """Probability that a frame is dropped, in each direction."""
        self.lost = {"in": 0, "out": 0}
        self._random = random.Random(1)
        self._ethernet = bytes.fromhex((ROUTER_MAC + STACK_MAC).replace(":", "")) + family.ethertype
        self._fd = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        request = struct.pack("16sH22x", self.router.encode(), IFF_TAP | IFF_NO_PI | IFF_VNET_HDR)
        fcntl.ioctl(self._fd, TUNSETIFF, request)
        fcntl.ioctl(self._fd, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4 | TUN_F_TSO6 if offload else 0)
        link = Link(1500, checksum_offload=offload, tso=offload)
        stack = Stack(link=link, rng=random.Random(1), secret=os.urandom(16))
        stack.add_address(parse_ip(family.stack))
        self.counters = stack.counters
        self.aio = AsyncStack(stack, self._send)

    def start(self) -> None:
        family, tap = self.family, self.router
        version, options = ("6", " nodad") if family is IPV6 else ("4", "")
        for name in (self.router, self.peer):
            ip("netns", "add", name)
        ip("link", "set", tap, "netns", self.router)
        ip("link", "add", "downlink", "type", "veth", "peer", "uplink", "netns", self.peer, netns=self.router)
        router = f"""
            ip link set {tap} address {ROUTER_MAC} up
            ip link set dev downlink up
            ip addr add {family.router}/{family.prefix} dev {tap}{options}
            ip addr add {family.gateway}/{family.prefix} dev downlink{options}
            ip neigh add {family.stack} lladdr {STACK_MAC} dev {tap}
            ip route add {family.stack} dev {tap} mtu lock {PATH_MTU}
            ip route add {family.peer} dev downlink mtu lock {PATH_MTU}
            echo 1 > /proc/sys/net/ipv{version}/conf/all/forwarding
        """
        peer = f"""
            ip link set uplink up
            ip addr add {family.peer}/{family.prefix} dev uplink{options}
            ip route add default via {family.gateway}
        """
        for name, script in ((self.router, router), (self.peer, peer)):
            subprocess.run([*within(name), "sh", "-ec", script], check=True, timeout=60)
        self.aio.loop.add_reader(self._fd, self._read)

    def close(self) -> None:
        self.loss = 1.0
        self.aio.close()
        self.aio.loop.remove_reader(self._fd)
        os.close(self._fd)
        for name in (self.router, self.peer):
            subprocess.run(["ip", "netns", "del", name], check=False, timeout=60)

    async def run(self, *command: str) -> str:
        """Run `command` on the peer, and return its output."""
        pipe, out = subprocess.PIPE, subprocess.STDOUT
        process = await asyncio.create_subprocess_exec(*within(self.peer), *command, stdout=pipe, stderr=out)
        try:
            output, _ = await asyncio.wait_for(process.communicate(), 240)
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()
        assert process.returncode == 0, output
        return output.decode()

    def _is_lost(self, direction: str) -> bool:
        is_lost = self._random.random() < self.loss
        self.lost[direction] += is_lost
        return is_lost

    def _read(self) -> None:
        now = monotonic_us()
        for _ in range(64):
            try:
                header, frame = vnet.parse(os.read(self._fd, 70_000))
            except BlockingIOError:
                break
            if frame[12:ETHERNET_BYTES] == self.family.ethertype and not self._is_lost("in"):
                self.aio.receive(frame[ETHERNET_BYTES:], "tap", now, header.csum_ok)
        self.aio.settle()

    def _send(self, packets: list[TxPacket]) -> None:
        for packet in packets:
            header = vnet.VnetHeader()
            if packet.csum_start:
                gso_type = self.family.gso_type if packet.gso_size else vnet.GSO_NONE
                header = vnet.VnetHeader(
                    vnet.F_NEEDS_CSUM, gso_type, ETHERNET_BYTES + len(packet.header), packet.gso_size,
                    ETHERNET_BYTES + packet.csum_start, packet.csum_offset,
                )  # fmt: skip
            if not self._is_lost("out"):
                os.writev(self._fd, [header.build(), self._ethernet, packet.header, *packet.payload])


@pytest.fixture
async def testbed(family: Family, offload: bool) -> AsyncIterator[Testbed]:
    made = Testbed(family, offload=offload)
    try:
        made.start()
        yield made
    finally:
        made.close()


@pytest.mark.parametrize("megabytes", [2, pytest.param(100, marks=pytest.mark.soak)])
@pytest.mark.parametrize("offload", [True, False], ids=["offload", "no-offload"])
@pytest.mark.parametrize("family", [IPV4, IPV6], ids=["ipv4", "ipv6"])
async def test_a_transfer_in_each_direction_under_loss(testbed: Testbed, megabytes: int):
    size, received = megabytes * 10**6, hashlib.sha256()
    data = random.randbytes(size)

    async def handle(reader: asyncio.StreamReader, writer: Any) -> None:
        while chunk := await reader.read(1 << 20):
            received.update(chunk)
        for start in range(0, size, 1 << 20):
            writer.write(data[start : start + (1 << 20)])
            await writer.drain()
        writer.close()

    await testbed.aio.start_server(handle, None, 80)
    testbed.loss = 0.02
    output = await testbed.run(sys.executable, "-c", TCP_CLIENT, testbed.family.stack, str(size))
    assert output.split() == [received.hexdigest(), hashlib.sha256(data).hexdigest()]
    assert sum(testbed.lost.values()) > 0
    assert testbed.aio.stack.tcp.path_mtu(parse_ip(testbed.family.peer)) == PATH_MTU
    assert f"mtu {PATH_MTU}" in await testbed.run("ip", "route", "get", testbed.family.stack)
    assert testbed.counters["tcp.drop.checksum"] == 0


class Echo(asyncio.DatagramProtocol):
    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def datagram_received(self, data: bytes, addr: Any) -> None:
        self.transport.sendto(data, addr)


@pytest.mark.parametrize(("family", "offload"), [(IPV6, True)], ids=["ipv6"])
async def test_udp_of_any_size_and_a_closed_port(testbed: Testbed):
    await testbed.aio.create_datagram_endpoint(Echo, ("::", 7))
    assert await testbed.run(sys.executable, "-c", UDP_CLIENT, IPV6.stack) == "refused\n"
    assert testbed.counters["ip.reassembled"] >= 5
    assert testbed.counters["tcp.path_mtu_lowered"] == 1


@pytest.mark.parametrize(("family", "offload"), [(IPV6, False)], ids=["ipv6"])
async def test_ping_of_any_size(testbed: Testbed):
    for size in (0, 1232, 1452, 65_000):
        # Until both ends have the path MTU, requests or replies are lost.
        script = f"until ping -c 1 -W 0.3 -s {size} {IPV6.stack}; do :; done"
        output = await testbed.run("sh", "-c", script)
        assert f"{size + 8} bytes from {IPV6.stack}" in output
        assert "wrong" not in output  # printed by ping if the payload came back changed
    assert testbed.counters["tcp.path_mtu_lowered"] == 1
