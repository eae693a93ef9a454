"""Two nodes with equal objects and a virtual clock: one with the real BPF program, one without a cache."""

import asyncio
import shutil
from collections import Counter
from contextlib import contextmanager
from functools import partial
from ipaddress import IPv4Address
from struct import pack
from types import SimpleNamespace

import dns.message
import pytest

from juneau.netstack.aio import monotonic_us
from juneau.netstack.wire.checksum import checksum
from juneau.packetplane import PlaneSettings, ReturnPath
from juneau.packetplane.bpf import loader
from juneau.services.built_in.dns import kernel_cache, resolver, service
from juneau.services.built_in.dns.upstream_replies import build_upstream_query, parse_reply
from tests.node.served_node import ServedNode
from tests.packetplane import plane_prog_run
from tests.packetplane.frames import ethernet, ipv4
from tests.packetplane.plane_harness import GATEWAY_MAC, world
from tests.services.dns.dns_cluster import ALPHA, BARE, BETA, VIEW, changed
from tests.services.dns.upstream import reply_to
from tests.stand_ins.null_plane import NullPlane

CLIENT, SERVER = "10.80.0.10", "10.80.0.2"
TENANTS = (ALPHA, BETA, BARE)
SOA = "example. 40 SOA ns.example. root.example. 1 60 60 60 20"
UPSTREAM = {
    "short.example.": ["short.example. 3 A 192.0.2.{n}"],
    "long.example.": ["long.example. 600 CNAME cdn.example.", "cdn.example. 100 A 192.0.2.{n}"],
    "two.example.": ["two.example. 10 A 192.0.2.{n}", "two.example. 10 A 198.51.100.1"],
    "zero.example.": ["zero.example. 0 A 192.0.2.{n}"],
    "inside.example.": ["inside.example. 60 CNAME web.default.svc.cluster.local."],
    "large.example.": [f"large.example. 60 A 198.51.100.{n}" for n in range(40)],
}
"""`{n}` differs in each reply of the upstream server."""


def datagram(payload, *, port=40_000, check=None, length=None):
    header = pack("!HHH", port, 53, length or 8 + len(payload))
    right = udp_checksum(header + bytes(2) + payload) or 0xFFFF
    return header + pack("!H", right if check is None else check) + payload


def udp_checksum(udp):
    return checksum(IPv4Address(CLIENT).packed + IPv4Address(SERVER).packed + pack("!HH", 17, len(udp)) + udp)


def packet(payload):
    return ipv4(CLIENT, SERVER, datagram(payload))


class Side:
    def __init__(self, plane):
        self.sent = []
        self.forwarded = Counter()
        plane.send = self.sent.extend
        self.service = service.DnsService(upstreams=["127.0.0.1:9"], finds_loops=False)
        self.node = ServedNode(plane, [self.service])

    async def reset(self, nics):
        await self.node.sync(changed(VIEW), nics)
        await self.node.process.host.report.ask("dns", "flush")
        self.service._resolver.forwarder._try_next = self._try_next
        self.forwarded.clear()

    def _try_next(self, lookup):
        first = lookup.requests[0]
        lookup.last = self._upstream(first.query, first.source)
        asyncio.get_running_loop().call_soon(self.service._resolver.forwarder._finish, lookup)

    def _upstream(self, query, source):
        asked = dns.message.from_wire(build_upstream_query(query, 1))
        key = source.vpc_id, str(asked.question[0].name).lower()
        self.forwarded[key] += 1
        records = [each.format(n=self.forwarded[key] % 250) for each in UPSTREAM.get(key[1], ())]
        reply = reply_to(asked, *records) if records else reply_to(asked, rcode="NXDOMAIN", authority=(SOA,))
        return parse_reply(reply.to_wire(max_size=65535), query)

    async def through_stack(self, path, ip_packet):
        """Return the IP packet of the reply, if there is one."""
        stack = self.node.process.stacks.find(path.vpc_id)
        if stack is not None:
            stack.receive(ip_packet, path, monotonic_us(), False)
            stack.settle()
        for _ in range(20):  # the upstream server does no I/O
            await asyncio.sleep(0)
        packets = [b"".join((each.header, *each.payload)) for each in self.sent]
        self.sent.clear()
        return next((each for each in packets if each[9] == 17), None)


class Rig:
    def __init__(self, made, run):
        self.made, self.run = made, run
        self.now, self.hits = 1000.0, 0
        self.pods = {tenant: made.pod(made.subnet(tenant, "10.80.0.1/24"), CLIENT) for tenant in TENANTS}
        self.paths = {tenant: ReturnPath(pod.nic) for tenant, pod in self.pods.items()}
        self.cache = made.plane.dns_cache
        self.cache._clock = lambda: self.now

    async def start(self):
        without = NullPlane()
        without.settings = PlaneSettings(kernel_dns_cache=False)
        self.on, self.off = self.sides = Side(self.made.plane), Side(without)
        self.made.plane.stop()  # the test renews the lease

    def reset(self):
        for side in self.sides:
            self.run(side.reset([pod.nic for pod in self.pods.values()]))
        self.cache.set_bypass(False)
        self.advance(1)
        self.hits = 0

    def advance(self, seconds):
        """Let time pass while the service runs."""
        self.now += seconds
        self.on.service._admission.end_window()
        self.cache.renew_lease()

    def each_node(self, change):
        for side in self.sides:
            self.run(change(side.node))

    def from_bpf(self, ip_packet, tenant=ALPHA):
        """Return the IP packet with which BPF answers, if it does."""
        pod = self.pods[tenant]
        frame = ethernet(GATEWAY_MAC, pod.nic.mac, 0x0800, ip_packet)
        left = plane_prog_run.output(self.made, pod, frame, int(self.now * 1e9))
        if left[:6] != pod.nic.mac:
            assert left[14:] == ip_packet
            return None
        assert (checksum(left[14:34]), udp_checksum(left[34:])) == (0, 0)
        assert left[40:42] != bytes(2)
        self.hits += 1
        return left[14:]

    def ask(self, ip_packet, tenant=ALPHA):
        """Return the replies with the cache, and without it."""
        path = self.paths[tenant]
        with_cache = self.from_bpf(ip_packet, tenant) or self.run(self.on.through_stack(path, ip_packet))
        return with_cache, self.run(self.off.through_stack(path, ip_packet))


@contextmanager
def running(directory):
    source = shutil.copytree(loader.source_directory(), directory / "bpf")
    header = source / "lib/dns_cache.h"
    assert header.read_text().count("bpf_ktime_get_ns()") == 1
    header.write_text(header.read_text().replace("bpf_ktime_get_ns()", "barrier_ptr(skb)->tstamp"))
    with (
        world(bpf_source=source) as made,
        asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner,
        pytest.MonkeyPatch.context() as patch,
    ):
        rig = Rig(made, runner.run)
        patch.setattr(service, "Resolver", partial(resolver.Resolver, clock=lambda: rig.now))
        patch.setattr(resolver, "time", SimpleNamespace(time=lambda: 1))  # the serial of each SOA
        patch.setattr(kernel_cache, "WINDOW_S", 86_400)
        runner.run(rig.start())
        try:
            yield rig
        finally:
            rig.each_node(ServedNode.close)
            made.plane.close = lambda: None  # the node has done it
