"""`open_stack` against Linux, on TUN devices and packet sockets, with and without offload."""

import asyncio
import errno
import os
import random
import socket
from contextlib import ExitStack, closing

import pytest

from juneau.netstack import tun
from juneau.netstack.aio import open_stack, open_tun
from juneau.netstack.types import Misuse
from tests.stand_ins.own_namespace import new_namespace, sh
from tests.timing.waiting import until

pytestmark = pytest.mark.root

DATA = random.Random(1).randbytes(1_000_000)
FAR = ["10.7.0.9", "fd00::9"]
UP = "ip address add 10.7.0.1/24 dev k; ip address add fd00::1/64 dev k nodad; ip link set k up"
MAC = "02:00:00:00:00:01"


@pytest.fixture(autouse=True)
def undo():
    with new_namespace(), ExitStack() as stack:
        yield stack


@pytest.fixture(params=["tun", "tun offload", "veth", "veth offload"])
def link(request, undo):
    """The descriptor, and whether it has offload. The kernel's end is the device `k`."""
    offload = "offload" in request.param
    if "tun" in request.param:
        fd = open_tun("k", offload=offload)
        undo.callback(os.close, fd)
    else:
        sh(f"ip link add k address {MAC} arp off type veth peer s address {MAC}")
        sh("echo 1 >/proc/sys/net/ipv6/conf/s/disable_ipv6; echo 1 >/proc/sys/net/ipv4/conf/s/rp_filter")
        sh("ip link set s up" if offload else "ip link set s up; ethtool -K k tx off >/dev/null")
        sock = undo.enter_context(socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0))
        sock.setsockopt(263, 15, offload)  # PACKET_VNET_HDR
        sock.setsockopt(socket.SOL_SOCKET, 33, 8 << 20)  # SO_RCVBUFFORCE
        sock.bind(("s", 3))  # ETH_P_ALL
        fd = sock.fileno()
    sh(UP)
    return fd, offload


async def echo(reader, writer):
    with closing(writer):
        writer.write(await reader.read())


async def echoed(net, host):
    reader, writer = await net.open_connection(host, 7)
    with closing(writer):
        writer.write(DATA)
        writer.write_eof()
        return await reader.read()


@pytest.mark.parametrize("host", FAR)
async def test_the_kernel_connects_to_a_forwarder(link, host):
    async def accept(request):
        await echo(*await request.accept())

    sizes = {"in": 0, "out": 0}

    def observe(direction, pieces, *_):
        sizes[direction] = max(sizes[direction], sum(map(len, pieces)))

    fd, offload = link
    async with open_stack("10.7.0.2", "fd00::2", fd=fd) as stack, stack.forward(tcp=accept):
        assert await echoed(asyncio, host) == DATA
        stack.observe(observe)
        assert await echoed(asyncio, host) == DATA
        assert stack.stack.counters["tcp.drop.checksum"] == 0
    assert [size > 1_500 for size in sizes.values()] == [offload, offload]


@pytest.mark.parametrize("host", ["10.7.0.1", "fd00::1"])
async def test_the_stack_connects_to_the_kernel(link, host):
    async with (
        await asyncio.start_server(echo, host, 7),
        open_stack("10.7.0.2", "fd00::2", fd=link[0]) as stack,
    ):
        assert await echoed(stack, host) == DATA


@pytest.mark.parametrize("host", FAR)
async def test_a_udp_gso_packet_arrives_as_its_datagrams(link, host):
    async def answer(flow):
        async for data in flow:
            flow.send(data)

    async with open_stack("10.7.0.2", "fd00::2", fd=link[0]) as stack, stack.forward(udp=answer):
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.setblocking(False)
            client.setsockopt(socket.SOL_UDP, 103, 1_000)  # UDP_SEGMENT
            client.connect((host, 443))
            client.send(DATA[:2_500])
            replies = [await stack.loop.sock_recv(client, 9_000) for _ in range(3)]
    assert replies == [DATA[:1_000], DATA[1_000:2_000], DATA[2_000:2_500]]


@pytest.mark.parametrize("link", ["tun"], indirect=True)
@pytest.mark.parametrize(
    ("host", "reason", "code"),
    [
        (FAR[0], "closed", errno.ECONNREFUSED),
        (FAR[0], "unreachable", errno.EHOSTUNREACH),
        (FAR[0], "prohibited", errno.EHOSTUNREACH),
        (FAR[1], "unreachable", errno.EHOSTUNREACH),
        (FAR[1], "prohibited", errno.EACCES),
    ],
)
async def test_the_kernel_understands_a_refusal(link, host, reason, code):
    async def refuse(request):
        request.refuse(reason)

    async with open_stack("10.7.0.2", "fd00::2", fd=link[0]) as stack, stack.forward(tcp=refuse):
        with pytest.raises(OSError) as raised:
            await asyncio.open_connection(host, 80)
    assert raised.value.errno == code


@pytest.mark.slow
@pytest.mark.parametrize("link", ["tun offload"], indirect=True)
async def test_a_connection_outlasts_a_device_that_is_down(link, caplog):
    async with await asyncio.start_server(echo, "10.7.0.1", 7), open_stack("10.7.0.2", fd=link[0]) as stack:
        reader, writer = await stack.open_connection("10.7.0.1", 7)
        sh("ip link set k down")
        writer.write(b"x")
        writer.write_eof()
        await until(lambda: "Input/output error" in caplog.text)
        sh("ip link set k up")
        assert await reader.read() == b"x"


@pytest.mark.parametrize(
    ("flags", "text"), [(tun.IFF_TUN, "IFF_NO_PI"), (tun.IFF_TAP | tun.IFF_NO_PI, "TAP")]
)
async def test_a_device_with_another_framing_is_refused(undo, flags, text):
    fd = tun.open_queue("k", flags)
    undo.callback(os.close, fd)
    sh(UP)
    with pytest.raises(Misuse, match=text):
        async with open_stack("10.7.0.2", fd=fd):
            pass


@pytest.mark.parametrize("was_killed", [False, True])
async def test_a_persistent_device_is_left_usable_without_a_vnet_header(undo, was_killed):
    sh(f"ip tuntap add k mode tun; {UP}")
    fd = open_tun("k")
    if was_killed:
        tun.prepare(fd)
    else:
        async with open_stack(FAR[0], fd=fd):
            pass
        sh("ethtool -k k | grep -q 'tx-checksumming: off'")
    os.close(fd)
    fd = tun.open_queue("k", tun.IFF_TUN | tun.IFF_NO_PI)
    undo.callback(os.close, fd)
    async with open_stack(FAR[0], fd=fd) as stack, asyncio.timeout(20):
        await stack.start_server(echo, port=7)
        assert await echoed(asyncio, FAR[0]) == DATA
