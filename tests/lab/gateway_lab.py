"""A lab whose node is plugged into a router, behind which servers are. All are namespaces made here.

    Pods ── node ── router ── servers

None of them has a route to the network of the machine that runs the test.
"""

import hashlib
import itertools
import random
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

from juneau.lab.network import namespaces
from juneau.lab.pods.launch_plan import node_netns
from juneau.lab.settings import NODE_ADDRESS
from juneau.node.networking.netns import run_inside
from juneau.node.observe.client import get
from tests.lab.isolated_host import isolated_host
from tests.lab.labcli import TWO_VPCS, pod
from tests.manifests.manifest_text import ours
from tests.timing.waiting import wait_until

WAIT_TIMEOUT_S = 60
NODE, ROUTER = str(NODE_ADDRESS), "203.0.113.254"
PUBLIC, NARROW, LISTED, UNLISTED = "11.0.0.10", "11.0.0.11", "192.168.7.10", "192.168.8.10"
"""Of the servers. The router passes only NARROW_MTU bytes to and from NARROW."""
NARROW_MTU = 1280
METADATA = "169.254.169.254"
CLIENT = "10.80.0.9"
"""Of the Pods blue and green."""
_PORTS = itertools.count(20_000)


def gateway(vpc, private="192.168.7.0/24"):
    return "---\n" + ours("NATGateway", vpc, f"{{vpc: {vpc}, allowedPrivateCIDRs: [{private}]}}")


def routes(vpc, *destinations):
    listed = ", ".join(
        f"{{dst: {dst}, via: {{type: natGateway, natGateway: {vpc}}}}}" for dst in destinations
    )
    return "---\n" + ours("RouteTable", vpc, f"{{vpc: {vpc}, routes: [{listed}]}}")


def egress_manifests(vpc):
    return gateway(vpc) + routes(vpc, "0.0.0.0/0")


MANIFESTS = TWO_VPCS + "".join(egress_manifests(vpc) + pod(vpc, vpc, CLIENT) for vpc in ("blue", "green"))


class GatewayLab:
    """Sockets can be opened in the Pods, `node`, `router` and `servers`."""

    def __init__(self, lab):
        self.lab = lab
        self.names = {name: f"{name}-{lab.settings.name}" for name in ("router", "servers")}
        self.names["node"] = node_netns(lab.settings.name)

    def inside(self, place, work):
        return run_inside(namespaces.path(self.names[place]), work)

    def shell(self, place, script):
        done = self.inside(
            place, lambda: subprocess.run(["sh", "-ec", script], capture_output=True, text=True, timeout=120)
        )
        assert done.returncode == 0, f"{script}: {done.stdout}{done.stderr}"
        return done.stdout

    def socket(self, place, kind=socket.SOCK_STREAM, at=("", 0)):
        made = self.inside(place, lambda: socket.socket(type=kind))
        made.settimeout(WAIT_TIMEOUT_S)
        made.bind(at)
        return made

    def udp(self, place, at=("", 0)):
        return self.socket(place, socket.SOCK_DGRAM, at)

    @contextmanager
    def connection(self, place, address):
        """Yield both ends of a TCP connection to the servers."""
        with self.socket("servers", at=(address, 0)) as listener, self.socket(place) as client:
            listener.listen()
            client.connect(listener.getsockname())
            with listener.accept()[0] as server:
                server.settimeout(WAIT_TIMEOUT_S)
                yield client, server

    def apply(self, text):
        """Return the warnings. As with kubectl, the change has not taken effect yet."""
        done = self.lab.run("apply", "-f", self.lab.write(text, "change.yaml"))
        assert done.returncode == 0, done.stderr
        return done.stderr

    def change(self, text):
        """Apply it, and wait until it has taken effect. Then sockets can be opened in its Pods."""
        self.apply(text)
        self.settle()
        self.names |= {row["name"]: row["netns"] for row in self.lab.status()["pods"]}

    def settle(self):
        """Wait until the controllers have reconciled all objects, and the node has applied them."""

        def is_applied():
            objects = self.lab.json("get", "vpc,subnet,routetable,natgateway,networkpolicy,pod")["items"]
            node = get(self.lab.state.control, "progress")
            return node["idle"] and all(
                _is_reconciled(each)
                and node["seen"][each["kind"]] >= int(each["metadata"]["resourceVersion"])
                for each in objects
            )

        wait_until(is_applied)

    def plug_in(self):
        self.shell(
            "router",
            f"""
            sysctl -qw net.ipv4.ip_forward=1 net.ipv4.icmp_ratelimit=0
            ip link add near type veth peer eth0 netns {self.names["node"]}
            ip link add far type veth peer eth0 netns {self.names["servers"]}
            ip addr add {ROUTER}/24 dev near; ip link set near up
            ip addr add 11.0.0.1/24 dev far; ip link set far up
            ip route add default via {PUBLIC}
            ip route add {NARROW} dev far mtu lock {NARROW_MTU}
            ip route add {NODE} dev near mtu lock {NARROW_MTU} table 7; ip rule add from {NARROW} table 7
            """,
        )
        others = "; ".join(f"ip addr add {each} dev eth0" for each in (NARROW, LISTED, UNLISTED, METADATA))
        up = "ip link set lo up; ip link set eth0 up"
        self.shell(
            "servers", f"ip addr add {PUBLIC}/24 dev eth0; {others}; {up}; ip route add default via 11.0.0.1"
        )
        self.shell("node", f"ip addr add {NODE}/24 dev eth0; {up}; ip route add default via {ROUTER}")
        # So a test may take its time, and get as many ICMP errors as it likes.
        self.shell("node", "sysctl -qw net.netfilter.nf_conntrack_udp_timeout=3600")
        self.shell("node", "sysctl -qw net.netfilter.nf_conntrack_udp_timeout_stream=3600")
        self.shell("servers", "sysctl -qw net.ipv4.icmp_ratelimit=0")


def _is_reconciled(found):
    status = found.get("status", {})
    if found["kind"] == "Pod":
        return status.get("phase") == "Running"
    observed = {each["observedGeneration"] for each in status.get("conditions", ())}
    return found["kind"] == "NetworkPolicy" or observed == {found["metadata"]["generation"]}


@contextmanager
def world_with(folder, manifests=MANIFESTS, *options):
    with isolated_host(folder) as lab, ExitStack() as made:
        world = GatewayLab(lab)
        for place in ("router", "servers"):
            namespaces.create(world.names[place])
            made.callback(namespaces.remove, world.names[place])
        world.names |= {row["name"]: row["netns"] for row in lab.up(manifests, *options)["pods"]}
        world.plug_in()
        yield world


def exchange(pairs, size):
    """Send `size` bytes from each socket of the pairs to the other, all at once, and compare the sha256."""

    def send(sender, seed):
        block, digest = random.Random(seed).randbytes(1 << 20), hashlib.sha256()
        for start in range(0, size, len(block)):
            part = (start.to_bytes(8) + block[8:])[: size - start]
            digest.update(part)
            sender.sendall(part)
        sender.shutdown(socket.SHUT_WR)
        return size, digest.hexdigest()

    def receive(receiver):
        digest, count = hashlib.sha256(), 0
        while part := receiver.recv(1 << 20):
            digest.update(part)
            count += len(part)
        return count, digest.hexdigest()

    ways = [way for one, other in pairs for way in ((one, other), (other, one))]
    with ThreadPoolExecutor(2 * len(ways)) as pool:
        running = [(pool.submit(send, a, n), pool.submit(receive, b)) for n, (a, b) in enumerate(ways)]
        for sent, received in running:
            assert received.result() == sent.result()


def both_at_once(world, address, size):
    """Blue and green connect to one server from the same address and port. Return the sources that it
    sees."""
    with ExitStack() as opened:
        listener = opened.enter_context(world.socket("servers", at=(address, 0)))
        listener.listen()
        port, pairs = next(_PORTS), []
        for vpc in ("blue", "green"):
            client = opened.enter_context(world.socket(vpc, at=(CLIENT, port)))
            client.connect(listener.getsockname())
            pairs.append((client, opened.enter_context(listener.accept()[0])))
            pairs[-1][1].settimeout(WAIT_TIMEOUT_S)
        seen = [server.getpeername() for _, server in pairs]
        exchange(pairs, size)
        return seen
