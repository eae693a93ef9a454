"""A worker resolves names as a Pod does. Both use glibc, and the worker has its nftables rules."""

import subprocess
import threading
from contextlib import ExitStack
from ipaddress import IPv4Address
from socketserver import BaseRequestHandler, UDPServer

import pytest
from dnslib import QTYPE, RCODE, RR, A, DNSRecord

from juneau.node.networking.netns import run_inside
from juneau.node.workers import egress_rules
from juneau.supervision.nameservers import ClusterDns, with_cluster_dns
from tests.node.linux.host_link_topology import NODE, SERVER
from tests.node.linux.host_link_topology import world as world

pytestmark = [pytest.mark.root, pytest.mark.slow]

DNS = ClusterDns(IPv4Address("10.96.0.10"), "cluster.local")
REDIS = "10.96.7.7"
WILDCARD = "10.0.0.80"
OF_NODE = f"nameserver {SERVER[0]}\nsearch wild.example\noptions timeout:1 attempts:5\n"
OF_WORKER = with_cluster_dns(OF_NODE, DNS)
OF_POD = f"""nameserver {DNS.address}
search a.svc.cluster.local svc.cluster.local cluster.local wild.example
options ndots:5 timeout:1 attempts:5
"""


class Handler(BaseRequestHandler):
    def handle(self):
        if self.server.queries_to_lose:
            self.server.queries_to_lose -= 1
            return

        query, sock = self.request
        reply = DNSRecord.parse(query).reply()
        name = str(reply.q.qname)
        address = WILDCARD if name.endswith(".wild.example.") else self.server.records.get(name)
        if address is None:
            reply.header.rcode = RCODE.NXDOMAIN
        elif reply.q.qtype == QTYPE.A:
            reply.add_answer(RR(name, rdata=A(address)))
        sock.sendto(reply.pack(), self.client_address)


@pytest.fixture
def serve(world):
    """Start the node's nameserver, and return a function that starts the cluster DNS on the node."""
    world.in_node("sh", "-ec", "ip link set lo up; ip route add default dev out")
    run_inside(world.node, egress_rules.rules("tap", 14_789, cluster_dns=[DNS.address]).write)

    with ExitStack() as stack:

        def start(netns, address, records):
            server = stack.enter_context(run_inside(netns, lambda: UDPServer(address, Handler)))
            server.records = records
            server.queries_to_lose = 0
            threading.Thread(target=server.serve_forever, args=(0.01,)).start()
            stack.callback(server.shutdown)
            return server

        start(world.machine, (SERVER[0], 53), {})
        yield lambda *address: start(world.node, address, {"redis.data.svc.cluster.local.": REDIS})


@pytest.fixture
def node_local_cache(world, serve):
    world.in_node("ip", "addr", "add", str(DNS.address), "dev", "lo")
    add_output_rule(world, "filter hook output priority raw", "notrack")
    return serve(str(DNS.address), 53)


@pytest.fixture
def resolve(world, tmp_path):
    def resolve(name, resolv_conf, gid=egress_rules.FIRST_UID):
        path = tmp_path / "resolv.conf"
        path.write_text(resolv_conf)
        script = f"mount --bind {path} /etc/resolv.conf; getent ahostsv4 {name} || echo nothing"
        return run_as(world, gid, "unshare", "--mount", "sh", "-ec", script).stdout.split()[0]

    return resolve


def run_as(world, gid, *command):
    return run_inside(
        world.node, lambda: subprocess.run(command, group=gid, capture_output=True, text=True, check=False)
    )


def add_output_rule(world, hook, rule):
    world.in_node("nft", f"table ip other {{ chain output {{ type {hook}; {rule}; }}; }}")


def test_a_worker_gets_the_answers_of_a_pod(node_local_cache, resolve):
    for name in ("redis.data.svc.cluster.local.", "redis.data.svc", "redis.data"):
        assert resolve(name, OF_WORKER) == resolve(name, OF_POD, gid=0) == REDIS
    assert resolve("intranet", OF_WORKER) == resolve("intranet", OF_POD, gid=0) == WILDCARD

    node_local_cache.queries_to_lose = 1
    assert resolve("redis.data.svc.cluster.local", OF_WORKER) == REDIS


def test_the_cluster_dns_may_have_a_backend_with_host_network(world, serve, resolve):
    serve(NODE, 5353)
    kube_proxy = f"ip daddr {DNS.address} udp dport 53 dnat to {NODE}:5353"
    add_output_rule(world, "nat hook output priority -100", kube_proxy)
    assert resolve("redis.data.svc", OF_WORKER) == REDIS


def test_while_the_cluster_dns_is_down_no_wildcard_answers_for_a_service(serve, resolve):
    resolv_conf = with_cluster_dns(OF_NODE, DNS._replace(is_ready=False))
    assert resolve("redis.data.svc", resolv_conf) == "nothing"
    assert resolve("intranet.wild.example", resolv_conf) == WILDCARD


def test_only_port_53_of_the_cluster_dns_is_open(world, node_local_cache):
    def can_send(address, port):
        sent = run_as(world, egress_rules.FIRST_UID, "bash", "-c", f"echo >/dev/udp/{address}/{port}")
        return sent.returncode == 0

    node_local_cache.queries_to_lose = 2  # they are no DNS messages
    assert can_send(DNS.address, 53)
    assert not can_send(DNS.address, 8080)
    assert not can_send(NODE, 53)

    # A daemon that takes over does not know the address yet.
    run_inside(world.node, egress_rules.rules("tap", 14_789).write)
    assert can_send(DNS.address, 53)

    run_inside(world.node, egress_rules.rules("tap", 14_789, cluster_dns=[]).write)
    assert not can_send(DNS.address, 53)
